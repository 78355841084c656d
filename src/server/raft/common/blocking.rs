//! Runs blocking work, such as disk I/O, without stalling the async runtime.

use std::io;

/// Where blocking work runs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Blocking {
    /// On Tokio's blocking threads.
    Threads,
    /// In the calling task. A simulation has one thread, and its disk does not block.
    Inline,
}

impl Blocking {
    pub async fn run<T: Send + 'static>(self, work: impl FnOnce() -> T + Send + 'static) -> io::Result<T> {
        match self {
            Blocking::Threads => tokio::task::spawn_blocking(work).await.map_err(io::Error::other),
            Blocking::Inline => Ok(work()),
        }
    }
}
