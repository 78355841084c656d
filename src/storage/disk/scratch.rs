//! Temporary files that have no name in the file system, so that they vanish with the process however it ends.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use parking_lot::Mutex;

use super::real::{RealFile, at};
use super::{Disk, File, RealDisk, Space};

/// Each file takes space in its real parent directory, which must exist, and keeps a file descriptor.
#[derive(Default)]
pub struct ScratchDisk(Mutex<BTreeMap<PathBuf, Arc<dyn File>>>);

impl Disk for ScratchDisk {
    fn create_dir(&self, _: &Path) -> io::Result<()> {
        Ok(())
    }

    fn create(&self, path: &Path) -> io::Result<Arc<dyn File>> {
        self.create_zeroed(path, 0)
    }

    fn create_zeroed(&self, path: &Path, len: u64) -> io::Result<Arc<dyn File>> {
        let dir = path.parent().unwrap_or(path);
        let file = tempfile::tempfile_in(dir).map_err(at("create a temporary file in", dir))?;
        file.set_len(len)?;
        self.0.lock().insert(path.to_owned(), Arc::new(RealFile::buffered(file, dir)));
        self.open(path)
    }

    fn open(&self, path: &Path) -> io::Result<Arc<dyn File>> {
        self.0.lock().get(path).cloned().ok_or_else(|| at("open", path)(io::ErrorKind::NotFound.into()))
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        let file = self.open(from)?;
        self.remove(from).map(|()| drop(self.0.lock().insert(to.to_owned(), file)))
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        self.0.lock().remove(path);
        Ok(())
    }

    fn list(&self, dir: &Path) -> io::Result<Vec<String>> {
        Ok(self.0.lock().keys().filter_map(|path| Some(path.strip_prefix(dir).ok()?.display().to_string())).collect())
    }

    fn sync_dir(&self, _: &Path) -> io::Result<()> {
        Ok(())
    }

    fn space(&self, dir: &Path) -> io::Result<Space> {
        RealDisk.space(dir)
    }

    fn lock(&self, _: &Path) -> io::Result<Box<dyn Send + Sync>> {
        Ok(Box::new(()))
    }
}
