//! Reads the payload or value of a command from its argument, from a file, or with `--file -` from standard input.
//!
//! In a shell loop or a handler, standard input is meant for something else, so a command reads it only with `--file -`. If data is
//! waiting there and the command has no value, it fails instead of sending an empty value that the user did not intend.

use std::io::IsTerminal;
use std::path::Path;

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use wharf_base::input;
use wharf_base::types::limits;

use crate::exit::{Failure, usage};
use crate::output;

/// How long the writer of a pipe has to begin. Some programs start commands with a pipe that they never use or close.
const PIPE_WAIT: Timespec = Timespec { tv_sec: 1, tv_nsec: 0 };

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
    if matches!(text, None | Some("-")) {
        refuse_unread_input()?;
    }
    Ok(text.unwrap_or_default().into())
}

/// Checks a payload or an attribute whose content type is JSON. An empty one stands for no value.
pub fn checked(mut value: Vec<u8>, content_type: &str) -> Result<Vec<u8>, String> {
    if !value.is_empty() {
        let kept = input::checked_json(&value, content_type)?.len();
        value.drain(..value.len() - kept);
    }
    Ok(value)
}

fn refuse_unread_input() -> Result<(), Failure> {
    let stdin = std::io::stdin();
    if stdin.is_terminal() {
        return Ok(());
    }
    let is_silent = poll(&mut [PollFd::new(&stdin, PollFlags::IN)], Some(&PIPE_WAIT)) == Ok(0);
    let has_data = rustix::io::ioctl_fionread(&stdin).is_ok_and(|bytes| bytes > 0);
    // A handler of `wharf work` has its package's payload there.
    if has_data && std::env::var_os("WHARF_FENCE").is_none() {
        let failure = usage("standard input has data, but the command does not read it by default");
        return Err(failure.next("add --file - to send that data, or </dev/null to ignore it"));
    }
    if has_data || is_silent {
        output::warning("standard input is not read without --file -");
    }
    Ok(())
}
