//! A file that gets its name only when it is complete, so that an interrupted command leaves no partial copy behind.

use std::os::fd::AsRawFd;
use std::path::{Path, PathBuf};
use std::{fs, io};

use rustix::fs::{AtFlags, CWD, linkat};

use super::real::{at, inherit_owner, options};
use super::{Disk, RealDisk, linux};

/// Where `O_TMPFILE` is unavailable, it has a temporary name instead, and is removed when dropped.
pub struct PendingFile {
    file: fs::File,
    temporary: PathBuf,
    is_named: bool,
}

impl PendingFile {
    /// `temporary` must be in the final directory. A file with that name is replaced.
    pub fn create(temporary: PathBuf) -> io::Result<Self> {
        let _ = fs::remove_file(&temporary);
        let unnamed = linux::create_unnamed(directory(&temporary)).filter(|file| descriptor_path(file).exists());
        let is_named = unnamed.is_none();
        let file = unnamed
            .map_or_else(|| options().create_new(true).open(&temporary), Ok)
            .map_err(at("create a file in", directory(&temporary)))?;
        Ok(Self { file, temporary, is_named })
    }

    /// If root created it, gives it to the directory's owner.
    pub fn owned_like_its_directory(self) -> Self {
        inherit_owner(&self.temporary, &self.file);
        self
    }

    pub fn file(&self) -> &fs::File {
        &self.file
    }

    /// Makes the file durable at `path`, atomically replacing what is there.
    pub fn persist(mut self, path: &Path) -> io::Result<()> {
        self.file.sync_all()?;
        if !std::mem::replace(&mut self.is_named, true) {
            linkat(CWD, descriptor_path(&self.file), CWD, &self.temporary, AtFlags::SYMLINK_FOLLOW)?;
        }
        RealDisk.rename(&self.temporary, path)?;
        self.is_named = false;
        RealDisk.sync_dir(directory(path))
    }
}

impl Drop for PendingFile {
    fn drop(&mut self) {
        if self.is_named {
            let _ = fs::remove_file(&self.temporary);
        }
    }
}

fn directory(path: &Path) -> &Path {
    path.parent().filter(|dir| !dir.as_os_str().is_empty()).unwrap_or(Path::new("."))
}

fn descriptor_path(file: &fs::File) -> PathBuf {
    format!("/proc/self/fd/{}", file.as_raw_fd()).into()
}
