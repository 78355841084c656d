//! A large snapshot is fetched and checked by one thread while another makes the state of it: it comes from the disk, for it was
//! written past the system's cache.
//!
//! Invariant: the reader gets the frames that check, in their order, and the end after the last of them. Whether that is the
//! snapshot's own end, [`Body::check_rest`] tells.

use std::io::{self, Read};
use std::sync::mpsc::{Receiver, sync_channel};
use std::thread;

use bytes::{Buf, Bytes};

use super::Body;

/// A smaller snapshot is not worth a thread.
pub const LARGE_BYTES: u64 = 16 << 20;
/// So many wait for the reader, at most.
const FRAMES: usize = 16;

/// What `read` makes of the state.
pub fn read<T>(body: &mut Body, read: impl Fn(&mut dyn Read) -> T) -> T {
    let (sender, frames) = sync_channel(FRAMES);
    let made = thread::scope(|scope| {
        let checked = std::iter::from_fn(|| body.take_frame().ok().filter(|frame| !frame.is_empty()));
        let fetch = move || { checked }.try_for_each(|frame| sender.send(frame));
        thread::Builder::new().name("snapshot-read".into()).spawn_scoped(scope, fetch).ok()?;
        Some(read(&mut Fetched { frames, frame: Bytes::new() }))
    });
    // The system had no thread to give.
    made.unwrap_or_else(|| read(body))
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
