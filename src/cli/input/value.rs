//! Reads the payload or value of a command from its argument, from a file, or with `--file -` from standard input.
//!
//! In a shell loop or a handler, standard input is meant for something else, so a command reads it only with `--file -`.

use std::path::Path;

use rustix::fs::{FileType, fstat};
use wharf_base::input;
use wharf_base::types::limits;

use crate::output;

/// The bytes, unmodified. Empty if there is neither a text nor a file.
pub fn read(text: Option<&str>, file: Option<&Path>) -> anyhow::Result<Vec<u8>> {
    if let Some(file) = file {
        let value = input::read_bytes(file, limits::MAX_PAYLOAD_CEILING_BYTES)?;
        if value.is_empty() {
            output::warning("--file is empty, so the value is too");
        }
        return Ok(value);
    }
    // Other tools take `-` for standard input.
    if matches!(text, None | Some("-")) && is_input_redirected() {
        output::warning("standard input is not read without --file -");
    }
    Ok(text.unwrap_or_default().into())
}

/// Checks the encoding of a payload or an attribute whose content type is JSON.
pub fn checked(mut value: Vec<u8>, content_type: &str) -> Result<Vec<u8>, String> {
    let kept = input::checked_json(&value, content_type)?.len();
    value.drain(..value.len() - kept);
    Ok(value)
}

/// Whether standard input is a pipe or a file. Some shells and runtimes make their pipes from sockets.
fn is_input_redirected() -> bool {
    let file_type = fstat(std::io::stdin()).map(|stat| FileType::from_raw_mode(stat.st_mode));
    matches!(file_type, Ok(FileType::Fifo | FileType::Socket | FileType::RegularFile))
}
