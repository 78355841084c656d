//! The backup file format.
//!
//! ```text
//! "WHARFBAK" | format u32
//! length u32 | crc32c u32 | bytes     a frame; the first holds a `BackupHeader`
//! ...                                 the others hold one zstd stream of the state's canonical form
//! 0 u32      | 0 u32      | BLAKE3 of all earlier bytes
//! ```
//!
//! Integers are little endian. The canonical form (`snapshot.proto`) has every payload inline, a shared one only once.
//!
//! Invariants: a frame is checked before it is decompressed. A file counts only once its final hash has been checked.

mod rebuild;
pub mod rewrite;
pub mod seed;
mod survivor;

use std::io::{self, BufWriter, Read, Write};

use prost::Message;
pub use wharf_base::proto::internal::BackupHeader as Header;
use wharf_base::types::limits::BACKUP_FRAME_BYTES;
use wharf_machine::{Frozen, Machine, version};
use wharf_storage::payloads::PayloadFiles;

use self::rewrite::{Change, Extract, Rewriter};

const MAGIC: &[u8; 8] = b"WHARFBAK";
pub const FORMAT: u32 = 1;

#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("it is not a Wharf backup")]
    NotABackup,
    #[error("it is truncated after {0} bytes")]
    Truncated(u64),
    #[error("it is damaged: {0}")]
    Damaged(String),
    #[error("its state is inconsistent: {0}")]
    Inconsistent(String),
    #[error("it was made by a newer release of Wharf ({0}); upgrade this binary")]
    Newer(String),
    #[error(transparent)]
    Io(#[from] io::Error),
}

/// Writes a backup, with payloads that are in files inlined by `payloads`. `progress` gets the uncompressed bytes so far.
pub fn write(
    header: &Header,
    state: &Frozen,
    payloads: impl Change,
    to: impl Write,
    progress: impl FnMut(u64),
) -> io::Result<()> {
    let compressed =
        zstd::Encoder::new(BufWriter::with_capacity(BACKUP_FRAME_BYTES, FrameWriter::begin(header, to)?), 1)?;
    // Records are small, and zstd has a cost per call.
    let records = BufWriter::with_capacity(BACKUP_FRAME_BYTES, Counted { to: compressed, bytes: 0, progress });
    let mut records = Rewriter::new(records, payloads);
    state.write(&mut records)?;
    let compressed = records.into_parts().0.into_inner().map_err(io::IntoInnerError::into_error)?.to;
    compressed.finish()?.into_inner().map_err(io::IntoInnerError::into_error)?.end()
}

/// Reads a backup's state without the payloads that could be in files.
pub fn read(from: impl Read) -> Result<(Header, Machine), Error> {
    read_with(from, Some(Extract::default()), |state| Machine::restore(state))
}

/// Reads a backup's state, and writes the payloads of one queue, or of all, to `files`.
pub fn read_into(from: impl Read, files: &PayloadFiles, queue: Option<&str>) -> Result<(Header, Machine), Error> {
    let payloads = queue.into_iter().fold(Extract::to(files), Extract::only);
    read_with(from, Some(payloads), |state| Machine::restore_with(state, version::CURRENT, &mut |at| files.resolve(at)))
}

/// Without `payloads`, the state must refer to payload files instead of containing payloads.
fn read_with(
    from: impl Read,
    payloads: Option<Extract>,
    restore: impl FnOnce(&mut dyn Read) -> Result<Machine, wharf_machine::Broken>,
) -> Result<(Header, Machine), Error> {
    let (header, mut frames) = FrameReader::open(from)?;
    if header.machine_version > version::CURRENT {
        let (needs, knows) = (header.machine_version, version::CURRENT);
        return Err(Error::Newer(format!("machine version {needs}; this binary supports {knows}")));
    }
    // A seed from `cluster recover` refers to its directory's payload files, so it is unusable as a backup.
    if header.keeps_payload_files != payloads.is_none() {
        return Err(Error::NotABackup);
    }
    let mut decoder = zstd::Decoder::new(&mut frames)?;
    let restored = match payloads {
        None => restore(&mut decoder),
        Some(payloads) => {
            let mut records = Rewriter::new(&mut decoder, payloads);
            let restored = restore(&mut records);
            // A failure to store a payload is not the backup's fault.
            records.into_parts().1.finish().map(|_| restored)?
        }
    };
    drop(decoder);
    // Report damage to the file first, because it is the cause of any error in the content.
    frames.finish()?;
    Ok((header, restored.map_err(|broken| Error::Damaged(broken.to_string()))?))
}

/// Returns a backup's state if it satisfies the invariants.
pub fn consistent(state: Machine) -> Result<Machine, Error> {
    state.check().first().map_or(Ok(state), |violation| Err(Error::Inconsistent(violation.clone())))
}

/// Copies a backup with another header, and checks that it is intact. The outer error is a failure to write.
fn copy(from: impl Read, to: impl Write, change: impl FnOnce(Header) -> Header) -> io::Result<Result<(), Error>> {
    let (header, mut frames) = match FrameReader::open(from) {
        Ok(opened) => opened,
        Err(error) => return Ok(Err(error)),
    };
    let mut to = FrameWriter::begin(&change(header), to)?;
    loop {
        match frames.next_frame() {
            Ok(Some(frame)) => to.write_all(&frame)?,
            Ok(None) => return to.end().map(Ok),
            Err(error) => return Ok(Err(error)),
        }
    }
}

/// Checks that a backup is complete and intact, without reading the state in it.
pub fn check(from: impl Read) -> Result<Header, Error> {
    let (header, frames) = FrameReader::open(from)?;
    frames.finish().map(|()| header)
}

struct Counted<W, P> {
    to: W,
    bytes: u64,
    progress: P,
}

impl<W: Write, P: FnMut(u64)> Write for Counted<W, P> {
    fn write(&mut self, data: &[u8]) -> io::Result<usize> {
        let written = self.to.write(data)?;
        self.bytes += written as u64;
        (self.progress)(self.bytes);
        Ok(written)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.to.flush()
    }
}

/// Each write is one frame.
struct FrameWriter<W> {
    to: W,
    hash: blake3::Hasher,
}

impl<W: Write> FrameWriter<W> {
    fn begin(header: &Header, to: W) -> io::Result<Self> {
        let mut frames = Self { to, hash: blake3::Hasher::new() };
        frames.put(&[MAGIC, &FORMAT.to_le_bytes()])?;
        frames.write_all(&header.encode_to_vec()).map(|()| frames)
    }

    fn end(mut self) -> io::Result<()> {
        self.put(&[&[0; 8]])?;
        self.to.write_all(self.hash.finalize().as_bytes())?;
        self.to.flush()
    }

    fn put(&mut self, pieces: &[&[u8]]) -> io::Result<()> {
        let bytes = pieces.concat();
        self.hash.update(&bytes);
        self.to.write_all(&bytes)
    }
}

impl<W: Write> Write for FrameWriter<W> {
    fn write(&mut self, data: &[u8]) -> io::Result<usize> {
        let data = &data[..data.len().min(BACKUP_FRAME_BYTES)];
        if !data.is_empty() {
            self.put(&[&(data.len() as u32).to_le_bytes(), &crc32c::crc32c(data).to_le_bytes(), data])?;
        }
        Ok(data.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        self.to.flush()
    }
}

struct FrameReader<R> {
    from: R,
    offset: u64,
    hash: blake3::Hasher,
    frame: io::Cursor<Vec<u8>>,
    /// Set at the end of the file, or at the first error.
    end: Option<Result<(), Error>>,
}

impl<R: Read> FrameReader<R> {
    fn open(from: R) -> Result<(Header, Self), Error> {
        let mut reader = Self { from, offset: 0, hash: blake3::Hasher::new(), frame: io::Cursor::default(), end: None };
        match reader.read_bytes(MAGIC.len()) {
            Ok(magic) if magic == MAGIC => {}
            Ok(_) | Err(Error::Truncated(_)) => return Err(Error::NotABackup),
            Err(error) => return Err(error),
        }
        match reader.read_u32()? {
            FORMAT => {}
            0 => return Err(Error::NotABackup),
            format => return Err(Error::Newer(format!("backup format {format}; this binary reads {FORMAT}"))),
        }
        let header = reader.next_frame()?.and_then(|frame| Header::decode(&frame[..]).ok());
        Ok((header.ok_or_else(|| Error::Damaged("its header is invalid".to_owned()))?, reader))
    }

    fn read_bytes(&mut self, len: usize) -> Result<Vec<u8>, Error> {
        let mut bytes = Vec::with_capacity(len);
        self.offset += (&mut self.from).take(len as u64).read_to_end(&mut bytes)? as u64;
        self.hash.update(&bytes);
        if bytes.len() < len { Err(Error::Truncated(self.offset)) } else { Ok(bytes) }
    }

    fn read_u32(&mut self) -> Result<u32, Error> {
        Ok(self.read_bytes(4)?.iter().rev().fold(0, |number, byte| number << 8 | u32::from(*byte)))
    }

    /// None: the file has ended, and is intact.
    fn next_frame(&mut self) -> Result<Option<Vec<u8>>, Error> {
        let at = self.offset;
        let damaged = |what| Err(Error::Damaged(format!("{what} at byte {at}")));
        let (len, crc) = (self.read_u32()? as usize, self.read_u32()?);
        if len > BACKUP_FRAME_BYTES {
            return damaged("invalid frame length");
        }
        if len > 0 {
            let frame = self.read_bytes(len)?;
            return if crc32c::crc32c(&frame) == crc {
                Ok(Some(frame))
            } else {
                damaged("checksum mismatch in the frame")
            };
        }
        let expected = self.hash.finalize();
        match (self.read_bytes(blake3::OUT_LEN)? == expected.as_bytes(), self.read_bytes(1).is_ok()) {
            (false, _) => damaged("mismatch of the file's checksum"),
            (true, true) => damaged("extra data after the end marker"),
            (true, false) => Ok(None),
        }
    }

    /// Reads and checks the rest.
    fn finish(mut self) -> Result<(), Error> {
        io::copy(&mut self, &mut io::sink())?;
        self.end.unwrap_or(Ok(()))
    }
}

/// A read error appears as the end of the file. [`FrameReader::finish`] reports it.
impl<R: Read> Read for FrameReader<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        if self.frame.position() == self.frame.get_ref().len() as u64 && self.end.is_none() {
            match self.next_frame() {
                Ok(Some(frame)) => self.frame = io::Cursor::new(frame),
                end => self.end = Some(end.map(drop)),
            }
        }
        self.frame.read(buffer)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn file(machine_version: u32) -> Vec<u8> {
        let mut bytes = Vec::new();
        let header = Header { node: 1, machine_version, ..Header::default() };
        write(&header, &Machine::new().freeze(), Extract::default(), &mut bytes, drop).expect("written");
        bytes
    }

    #[test]
    fn every_truncation_and_every_changed_byte_is_detected() {
        let whole = file(1);
        assert_eq!(read(&whole[..]).expect("intact").1.freeze().hash(), Machine::new().freeze().hash());
        for at in 0..whole.len() {
            assert!(matches!(read(&whole[..at]), Err(Error::Truncated(_) | Error::NotABackup)), "cut at {at}");
            let mut changed = whole.clone();
            changed[at] ^= 4;
            assert!(read(&changed[..]).is_err() && check(&changed[..]).is_err(), "changed at {at}");
        }
        assert!(matches!(check(&[&whole[..], b"x"].concat()[..]), Err(Error::Damaged(_))));
    }

    #[test]
    fn newer_versions_and_oversized_frames_are_reported() {
        assert!(matches!(read(&file(version::CURRENT + 1)[..]), Err(Error::Newer(_))));
        let patched = |at: usize, number: u32| {
            let mut bytes = file(1);
            bytes[at..at + 4].copy_from_slice(&number.to_le_bytes());
            check(&bytes[..]).expect_err("refused").to_string()
        };
        assert!(patched(8, FORMAT + 1).contains("newer release"));
        assert!(patched(12, BACKUP_FRAME_BYTES as u32 + 1).contains("frame length"));
    }
}
