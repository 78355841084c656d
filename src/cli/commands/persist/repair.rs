//! Repairs the `.part` file of an interrupted `wharf persist`, and reads the line hashes of closed files.

use std::fs::{self, File, OpenOptions};
use std::io::{self, BufRead, BufReader, Read, Seek, SeekFrom};
use std::path::{Path, PathBuf};

use super::line;
use super::part::Part;

/// How many bytes are recompressed per append.
const COPY_BYTES: usize = 1 << 20;

/// What was found in a file.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Found {
    pub lines: u64,
    /// Invalid lines before the last valid one. The persister did not write them, so they are left unchanged.
    pub broken: u64,
    /// Bytes after the last valid line, which are removed. Their packages were never completed.
    pub torn: u64,
    /// A compressed file was corrupt, not just truncated. The original is kept at [`damaged_path`].
    pub damaged: bool,
}

/// Where a corrupt `.part` file is kept. Collectors skip it because of its suffix, and later runs ignore it.
pub fn damaged_path(part: &Path) -> PathBuf {
    part.with_extension("damaged.part")
}

/// Removes the incomplete end of a `.part` file, and stores the rest as `closed`.
pub fn close(part: &Path, closed: &Path, zstd: bool) -> io::Result<Found> {
    let found = if zstd { unpack(part, closed)? } else { truncate(part, closed)? };
    if found.lines == 0 && found.broken == 0 {
        fs::remove_file(closed)?;
    }
    Ok(found)
}

fn truncate(part: &Path, closed: &Path) -> io::Result<Found> {
    let (mut found, mut end, mut at, mut broken) = (Found::default(), 0, 0, 0);
    let mut lines = BufReader::new(File::open(part)?);
    let mut text = Vec::new();
    while lines.read_until(b'\n', &mut text)? > 0 {
        at += text.len() as u64;
        match line::key(&text) {
            Some(_) => {
                found.lines += 1;
                found.broken += std::mem::take(&mut broken);
                end = at;
            }
            None => broken += 1,
        }
        text.clear();
    }
    found.torn = at - end;
    let file = OpenOptions::new().write(true).open(part)?;
    file.set_len(end)?;
    file.sync_all()?;
    fs::rename(part, closed)?;
    Ok(found)
}

/// An unfinished zstd frame cannot be repaired by truncation, so its readable lines are compressed again.
fn unpack(part: &Path, closed: &Path) -> io::Result<Found> {
    let repaired = closed.with_extension("repair");
    let open = || Ok::<_, io::Error>(BufReader::new(File::open(part)?));
    let mut found = repack(zstd::Decoder::with_buffer(open()?)?, false, &repaired)?;
    let undecodable = found.is_none();
    if undecodable {
        found = repack(zstd::Decoder::with_buffer(Bytewise(open()?))?, true, &repaired)?;
    }
    fs::rename(&repaired, closed)?;
    // The bytewise pass always returns `Some`.
    let mut found = found.unwrap_or_default();
    found.damaged |= undecodable;
    if found.damaged {
        // It may hold the only copy of completed packages.
        fs::rename(part, damaged_path(part))?;
    } else {
        fs::remove_file(part)?;
    }
    Ok(found)
}

/// Feeds a decoder one byte at a time. At an invalid byte, a decoder discards what it decoded from the same chunk.
struct Bytewise<R>(R);

impl<R: BufRead> Read for Bytewise<R> {
    fn read(&mut self, to: &mut [u8]) -> io::Result<usize> {
        let max = to.len().min(1);
        self.0.read(&mut to[..max])
    }
}

impl<R: BufRead> BufRead for Bytewise<R> {
    fn fill_buf(&mut self) -> io::Result<&[u8]> {
        let buffer = self.0.fill_buf()?;
        Ok(&buffer[..buffer.len().min(1)])
    }

    fn consume(&mut self, bytes: usize) {
        self.0.consume(bytes);
    }
}

/// Compresses the valid lines from a decoder into a new file. Returns `None` if the decoder met invalid bytes, and so may
/// have discarded valid lines before them.
fn repack(decoder: impl Read, bytewise: bool, repaired: &Path) -> io::Result<Option<Found>> {
    match fs::remove_file(repaired) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
        _ => {}
    }
    let mut to = Part::create(repaired, true)?;
    let (mut found, mut held, mut text) = (Found::default(), Vec::new(), Vec::new());
    let mut lines = BufReader::new(decoder);
    loop {
        text.clear();
        match lines.read_until(b'\n', &mut text) {
            Ok(0) => break,
            Ok(_) => {}
            // An I/O error, as opposed to a truncated frame.
            Err(error) if error.raw_os_error().is_some() => return Err(error),
            Err(error) if error.kind() == io::ErrorKind::UnexpectedEof || bytewise => {
                found.torn += text.len() as u64;
                break;
            }
            Err(_) => return Ok(None),
        }
        if line::key(&text).is_none() {
            found.damaged = true;
            found.torn += text.len() as u64;
            continue;
        }
        found.lines += 1;
        held.extend_from_slice(&text);
        if held.len() >= COPY_BYTES {
            to.append(&held)?;
            held.clear();
        }
    }
    to.append(&held)?;
    to.finish()?;
    Ok(Some(found))
}

/// The keys of a closed file's lines in order, and the bytes read. Only the last `max` bytes of a plain file are read.
pub fn keys(path: &Path, zstd: bool, max: u64) -> io::Result<(Vec<u128>, u64)> {
    let mut file = File::open(path)?;
    let length = file.metadata()?.len();
    if zstd {
        return read_keys(BufReader::new(zstd::Decoder::new(file)?));
    }
    // The seek may land inside a line. That partial line has no key.
    file.seek(SeekFrom::Start(length.saturating_sub(max)))?;
    read_keys(BufReader::new(file))
}

fn read_keys(mut lines: impl BufRead) -> io::Result<(Vec<u128>, u64)> {
    let (mut keys, mut read, mut text) = (Vec::new(), 0, Vec::new());
    while lines.read_until(b'\n', &mut text)? > 0 {
        read += text.len() as u64;
        keys.extend(line::key(&text));
        text.clear();
    }
    Ok((keys, read))
}
