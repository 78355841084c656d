//! Handles SIGINT and SIGTERM, so that a run can stop its servers before it exits.

use std::io;

use tokio::signal::unix::{Signal, SignalKind, signal};

pub struct Interrupt {
    interrupt: Signal,
    terminate: Signal,
    received: Option<&'static str>,
}

impl Interrupt {
    pub fn listen() -> io::Result<Self> {
        let (interrupt, terminate) = (signal(SignalKind::interrupt())?, signal(SignalKind::terminate())?);
        Ok(Self { interrupt, terminate, received: None })
    }

    /// Waits for the first signal and remembers it.
    pub async fn received(&mut self) -> &'static str {
        if let Some(received) = self.received {
            return received;
        }
        let received = tokio::select! {
            _ = self.interrupt.recv() => "interrupted",
            _ = self.terminate.recv() => "terminated",
        };
        *self.received.insert(received)
    }
}
