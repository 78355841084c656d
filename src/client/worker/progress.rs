//! Sends a handler's progress reports in the background.

use std::time::Duration;

use tokio::sync::watch;
use tokio::time::{Instant, sleep_until, timeout};
use tokio_util::task::AbortOnDropHandle;
use tonic::Code;
use wharf_base::proto::v1::{Held, ReportProgressRequest};

use super::context::Context;
use crate::Client;
use crate::call::Repeat;

const INTERVAL: Duration = Duration::from_secs(1);
/// The server keeps this many bytes.
const MAX_MESSAGE_CHARS: usize = 200;

/// Stops sending when it is dropped.
pub(super) struct Reporter {
    latest: watch::Sender<ReportProgressRequest>,
    task: AbortOnDropHandle<()>,
}

impl Reporter {
    pub fn start(context: &Context, held: Held) -> Self {
        let (latest, reports) = watch::channel(ReportProgressRequest { held: Some(held), ..Default::default() });
        Self { latest, task: AbortOnDropHandle::new(context.runtime.spawn(send(context.client.clone(), reports))) }
    }

    pub fn report(&self, fraction: f64, mut message: String) {
        let fraction = if fraction.is_nan() { 0.0 } else { fraction.clamp(0.0, 1.0) };
        if let Some((end, _)) = message.char_indices().nth(MAX_MESSAGE_CHARS) {
            message.truncate(end);
        }
        self.latest.send_modify(|report| (report.fraction, report.message) = (fraction, message));
    }

    /// Waits briefly until the last report is sent.
    pub async fn flush(self) {
        drop(self.latest);
        drop(timeout(3 * INTERVAL, self.task).await);
    }
}

async fn send(client: Client, mut reports: watch::Receiver<ReportProgressRequest>) {
    let mut next = Instant::now();
    while reports.changed().await.is_ok() {
        sleep_until(next).await;
        let report = reports.borrow_and_update().clone();
        match client.call(Repeat::Safe, report).await {
            Ok(_) => {}
            Err(error) if error.is_transient() || error.code() == Code::ResourceExhausted => reports.mark_changed(),
            Err(error) => return tracing::debug!(%error, "cannot report progress"),
        }
        next = Instant::now() + INTERVAL;
    }
}
