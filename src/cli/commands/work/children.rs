//! Reads the child packages that an `--exec` command writes to a file, one JSON object per line.

use std::path::Path;

use tempfile::{NamedTempFile, TempPath};
use wharf_base::input::{self, Lines};
use wharf_base::types::limits;
use wharf_client::{Failure, NewPackage};

use crate::input::content;

/// The environment variable with the file's path.
pub const VARIABLE: &str = "WHARF_CHILDREN";
/// A larger file would not fit in a message.
const MAX_BYTES: u64 = limits::MAX_CLIENT_MESSAGE_BYTES as u64;

/// The temporary file. Dropping this deletes it.
pub struct Children(Option<TempPath>);

impl Children {
    /// If no temporary file can be created, the variable is unset and the command cannot submit children.
    pub fn new() -> Self {
        Self(tempfile::Builder::new().prefix("wharf-children-").tempfile().ok().map(NamedTempFile::into_temp_path))
    }

    pub fn path(&self) -> Option<&Path> {
        self.0.as_deref()
    }

    pub async fn read(&self) -> Result<Vec<NewPackage>, Failure> {
        let Some(path) = self.path().map(Path::to_owned) else { return Ok(Vec::new()) };
        if path.metadata().is_ok_and(|file| file.is_file() && file.len() == 0) {
            return Ok(Vec::new());
        }
        tokio::task::spawn_blocking(move || read(&path)).await?.map_err(|error| {
            let line = error.line.map(|line| format!("line {line}: ")).unwrap_or_default();
            Failure::new(format!("{VARIABLE}: {line}{}", error.message)).with_code("children")
        })
    }
}

fn read(path: &Path) -> Result<Vec<NewPackage>, input::Error> {
    // Opening a named pipe in its place would block forever.
    if !path.is_file() {
        return Err(input::Error::new(
            VARIABLE,
            None,
            "the command deleted the file, or replaced it with another type",
        ));
    }
    let bytes = input::read_bytes(path, MAX_BYTES)?;
    let package = |line: Result<(usize, String), input::Error>| {
        let (number, text) = line?;
        content::of_json(&text).map_err(|problem| input::Error::new(VARIABLE, Some(number), problem))
    };
    Lines::new(VARIABLE, &bytes[..], MAX_BYTES).utf8().map(package).collect()
}
