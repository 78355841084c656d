//! Packages that a program submits with its completion: it writes them to a file, one a line, as JSON.

use std::path::Path;

use tempfile::NamedTempFile;
use wharf_base::types::limits;
use wharf_client::{Failure, NewPackage};

use crate::content;

/// Names the file to the program.
pub const VARIABLE: &str = "WHARF_CHILDREN";
/// Of the file: what is larger fits no message.
const MAX_BYTES: u64 = limits::MAX_CLIENT_MESSAGE_BYTES as u64;

/// See the module. Gone when it is dropped.
pub struct Children(Option<NamedTempFile>);

impl Children {
    /// Where there is no place for files, a program has no children; it finds the variable unset.
    pub fn new() -> Self {
        Self(tempfile::Builder::new().prefix("wharf-children-").tempfile().ok())
    }

    pub fn path(&self) -> Option<&Path> {
        self.0.as_ref().map(NamedTempFile::path)
    }

    pub async fn read(&self) -> Result<Vec<NewPackage>, Failure> {
        let Some(path) = self.path() else { return Ok(Vec::new()) };
        let problem = |problem: String| Failure::new(format!("{VARIABLE}: {problem}")).with_code("children");
        let unread = |error: std::io::Error| problem(error.to_string());
        let size = tokio::fs::metadata(path).await.map_err(unread)?.len();
        if size > MAX_BYTES {
            return Err(problem(format!("{size} bytes, at most {MAX_BYTES} are read")));
        }
        let text = tokio::fs::read_to_string(path).await.map_err(unread)?;
        let lines = text.lines().enumerate().filter(|(_, line)| !line.trim().is_empty());
        let package = |(at, line): (usize, &str)| {
            content::of_json(line).map_err(|why| problem(format!("line {}: {why}", at + 1)))
        };
        lines.map(package).collect()
    }
}
