//! Injects sync failures into a real process, for tests. Only builds with the `faults` feature call this.

use std::io;
use std::path::PathBuf;
use std::sync::LazyLock;

/// The environment variable with the path of a trigger file. While that file exists, every sync in this process fails.
pub const VARIABLE: &str = "WHARF_SYNCS_FAIL_IF";

static FILE: LazyLock<Option<PathBuf>> = LazyLock::new(|| std::env::var_os(VARIABLE).map(PathBuf::from));

/// Called before each sync. Fails while the trigger file exists.
#[inline]
pub fn check() -> io::Result<()> {
    match &*FILE {
        Some(file) if file.exists() => Err(rustix::io::Errno::IO.into()),
        _ => Ok(()),
    }
}
