//! A file that is being written.

use std::fs::{File, OpenOptions};
use std::io::{self, Write};
use std::path::Path;

/// The level that zstd means by it: its own default.
const LEVEL: i32 = 0;

/// A new file, which grows by whole batches.
pub struct Part {
    to: To,
    /// Bytes of it that are on disk.
    synced: u64,
}

enum To {
    Plain(File),
    /// One frame, which is flushed with each batch: what is on disk can be read though its end is missing.
    Zstd(zstd::Encoder<'static, File>),
}

impl Part {
    /// Makes the file, which must not be there.
    pub fn create(path: &Path, zstd: bool) -> io::Result<Self> {
        let file = OpenOptions::new().write(true).create_new(true).open(path)?;
        let to = if zstd {
            let mut encoder = zstd::Encoder::new(file, LEVEL)?;
            encoder.include_checksum(true)?;
            To::Zstd(encoder)
        } else {
            To::Plain(file)
        };
        Ok(Self { to, synced: 0 })
    }

    /// Appends whole lines. Ok: they are on disk. Err: nothing of them stays, as far as the disk still obeys.
    pub fn append(&mut self, lines: &[u8]) -> io::Result<()> {
        match self.try_append(lines) {
            Ok(length) => self.synced = length,
            Err(error) => {
                // It fails already; the next run cuts what is torn.
                let _ = self.file().set_len(self.synced);
                return Err(error);
            }
        }
        Ok(())
    }

    /// Bytes on disk.
    pub fn size(&self) -> u64 {
        self.synced
    }

    /// Ends it, on disk.
    pub fn finish(self) -> io::Result<()> {
        match self.to {
            To::Plain(file) => file.sync_all(),
            To::Zstd(encoder) => encoder.finish()?.sync_all(),
        }
    }

    fn try_append(&mut self, lines: &[u8]) -> io::Result<u64> {
        match &mut self.to {
            To::Plain(file) => file.write_all(lines)?,
            To::Zstd(encoder) => {
                encoder.write_all(lines)?;
                encoder.flush()?;
            }
        }
        self.file().sync_data()?;
        Ok(self.file().metadata()?.len())
    }

    fn file(&self) -> &File {
        match &self.to {
            To::Plain(file) => file,
            To::Zstd(encoder) => encoder.get_ref(),
        }
    }
}
