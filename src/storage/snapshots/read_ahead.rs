//! Reads and verifies a large snapshot on a second thread, while the caller decodes it. Snapshots are written with direct I/O, so
//! they are not in the page cache.
//!
//! Invariant: the caller gets the valid frames in order, and then an end of file. [`Body::check_rest`] reports whether that was
//! the real end or an error.

use std::io::{self, Read};
use std::sync::mpsc::{Receiver, sync_channel};
use std::thread;

use bytes::{Buf, Bytes};

use super::Body;

/// Smaller snapshots are read without a second thread.
pub const LARGE_BYTES: u64 = 16 << 20;
/// The most frames that are buffered.
const FRAMES: usize = 16;

/// Calls `read` with a reader of the state, and returns its result.
pub fn read<T>(body: &mut Body, read: impl Fn(&mut dyn Read) -> T) -> T {
    let (sender, frames) = sync_channel(FRAMES);
    let result = thread::scope(|scope| {
        let checked = std::iter::from_fn(|| body.take_frame().ok().filter(|frame| !frame.is_empty()));
        let fetch = move || { checked }.try_for_each(|frame| sender.send(frame));
        thread::Builder::new().name("snapshot-read".into()).spawn_scoped(scope, fetch).ok()?;
        Some(read(&mut Fetched { frames, frame: Bytes::new() }))
    });
    // If the thread could not be started, read directly.
    result.unwrap_or_else(|| read(body))
}

struct Fetched {
    frames: Receiver<Bytes>,
    frame: Bytes,
}

impl Read for Fetched {
    fn read(&mut self, buf: &mut [u8]) -> io::Result<usize> {
        if self.frame.is_empty() {
            self.frame = self.frames.recv().unwrap_or_default();
        }
        (&mut self.frame).reader().read(buf)
    }
}
