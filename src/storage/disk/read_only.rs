//! Opens a data directory for inspection. The clean-up that opening normally does is skipped, and no file can be created.

use std::path::Path;
use std::sync::Arc;
use std::{fs, io};

use rustix::fs::{FlockOperation, flock};

use super::real::{RealFile, at};
use super::{Disk, File, RealDisk, Space};

/// A view of the real file system that ignores changes.
#[derive(Clone, Copy, Debug, Default)]
#[non_exhaustive]
pub struct ReadOnlyDisk;

impl Disk for ReadOnlyDisk {
    fn create_dir(&self, _: &Path) -> io::Result<()> {
        Ok(())
    }

    fn create(&self, path: &Path) -> io::Result<Arc<dyn File>> {
        Err(at("create", path)(io::ErrorKind::ReadOnlyFilesystem.into()))
    }

    fn create_zeroed(&self, path: &Path, _: u64) -> io::Result<Arc<dyn File>> {
        self.create(path)
    }

    fn open(&self, path: &Path) -> io::Result<Arc<dyn File>> {
        Ok(Arc::new(ReadOnlyFile(RealFile::buffered(fs::File::open(path).map_err(at("open", path))?, path))))
    }

    fn rename(&self, _: &Path, _: &Path) -> io::Result<()> {
        Ok(())
    }

    fn remove(&self, _: &Path) -> io::Result<()> {
        Ok(())
    }

    /// A missing directory is empty, as if `create_dir` had created it.
    fn list(&self, dir: &Path) -> io::Result<Vec<String>> {
        match RealDisk.list(dir) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Vec::new()),
            names => names,
        }
    }

    fn sync_dir(&self, _: &Path) -> io::Result<()> {
        Ok(())
    }

    fn space(&self, dir: &Path) -> io::Result<Space> {
        RealDisk.space(dir)
    }

    fn lock(&self, path: &Path) -> io::Result<Box<dyn Send + Sync>> {
        let file = match fs::File::open(path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Box::new(())),
            file => file.map_err(at("open", path))?,
        };
        flock(&file, FlockOperation::NonBlockingLockExclusive).map_err(|error| at("lock", path)(error.into()))?;
        Ok(Box::new(file))
    }
}

struct ReadOnlyFile(RealFile);

impl File for ReadOnlyFile {
    fn size(&self) -> io::Result<u64> {
        self.0.size()
    }

    fn read_at(&self, buf: &mut [u8], offset: u64) -> io::Result<usize> {
        self.0.read_at(buf, offset)
    }

    fn write_at(&self, _: &[u8], _: u64) -> io::Result<()> {
        Ok(())
    }

    fn sync(&self) -> io::Result<()> {
        Ok(())
    }
}
