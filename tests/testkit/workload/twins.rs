//! Two workers that share one session id, as cloned machines would. The one that sent Hello last has the session. The other is
//! disconnected, and reconnects claiming the leases that it believes it holds.

use std::time::Duration;

use futures::future::join;
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep, timeout, timeout_at};
use tokio_stream::wrappers::ReceiverStream;
use wharf_base::proto::v1::work_request::Request;
use wharf_base::proto::v1::work_response::Response;
use wharf_base::proto::v1::worker_service_client::WorkerServiceClient;
use wharf_base::proto::v1::{Held, Hello, Release, WorkRequest};
use wharf_client::Client;

const LEASES: u32 = 4;
/// This many leases are never released.
const KEPT: usize = 1;
/// The pause before a reconnect. The two workers start half of it apart.
const RECONNECT_AFTER: Duration = Duration::from_millis(700);
/// A stream that is silent for this long is closed.
const SILENCE: Duration = Duration::from_secs(2);

/// Runs both workers on `queue` until `until`. They record nothing.
pub async fn contend(client: Client, queue: &str, until: Instant) {
    let session = client.mint_id();
    let one = reconnect_forever(&client, queue, &session, Duration::ZERO);
    let other = reconnect_forever(&client, queue, &session, RECONNECT_AFTER / 2);
    // Neither ends by itself.
    let _ = timeout_at(until, join(one, other)).await;
}

async fn reconnect_forever(client: &Client, queue: &str, session: &str, after: Duration) {
    sleep(after).await;
    let mut held = Vec::new();
    loop {
        // Returns when the stream is rejected or ends.
        let _ = work(client, queue, session, &mut held).await;
        sleep(RECONNECT_AFTER).await;
    }
}

async fn work(client: &Client, queue: &str, session: &str, held: &mut Vec<Held>) -> Option<()> {
    let (sender, receiver) = mpsc::channel(1);
    let request = |request| WorkRequest { received_fence: 0, request: Some(request) };
    let hello = Hello {
        worker: "twins".into(),
        session: session.to_owned(),
        queues: vec![queue.to_owned()],
        max_in_flight: LEASES,
        held: held.clone(),
        ..Hello::default()
    };
    let channel = client.channel().await.ok()?;
    sender.send(request(Request::Hello(hello))).await.ok()?;
    let mut responses = WorkerServiceClient::new(channel).work(ReceiverStream::new(receiver)).await.ok()?.into_inner();
    loop {
        let message = timeout(SILENCE, responses.message()).await.ok()?.ok()??;
        let Some(Response::Deliver(deliver)) = message.response else { continue };
        held.extend(deliver.deliveries.into_iter().map(|delivery| {
            let package = delivery.package.unwrap_or_default();
            Held { queue: package.queue, id: package.id, fence: delivery.fence }
        }));
        let released = held.split_off(KEPT.min(held.len()));
        if !released.is_empty() {
            sender.send(request(Request::Release(Release { held: released }))).await.ok()?;
        }
    }
}
