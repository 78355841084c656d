//! Two programs that take themselves for one worker, as copies of a machine do: one session, and a stream for each. Who
//! said Hello last has the session; the other is sent away, and comes back with what it believes to hold.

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
/// Of those, so many are never given back.
const KEPT: usize = 1;
/// Who was sent away comes back after this; the two begin half of it apart.
const COMES_AFTER: Duration = Duration::from_millis(700);
/// A stream that tells nothing for so long is given up.
const SILENCE: Duration = Duration::from_secs(2);

/// They take from `queue` until then. They record nothing.
pub async fn contend(client: Client, queue: &str, until: Instant) {
    let session = client.mint_id();
    let one = come_back(&client, queue, &session, Duration::ZERO);
    let other = come_back(&client, queue, &session, COMES_AFTER / 2);
    // Neither ends by itself.
    let _ = timeout_at(until, join(one, other)).await;
}

async fn come_back(client: &Client, queue: &str, session: &str, after: Duration) {
    sleep(after).await;
    let mut held = Vec::new();
    loop {
        // None: it was sent away, or not let in.
        let _ = work(client, queue, session, &mut held).await;
        sleep(COMES_AFTER).await;
    }
}

async fn work(client: &Client, queue: &str, session: &str, held: &mut Vec<Held>) -> Option<()> {
    let (say, said) = mpsc::channel(1);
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
    say.send(request(Request::Hello(hello))).await.ok()?;
    let mut told = WorkerServiceClient::new(channel).work(ReceiverStream::new(said)).await.ok()?.into_inner();
    loop {
        let answer = timeout(SILENCE, told.message()).await.ok()?.ok()??;
        let Some(Response::Deliver(deliver)) = answer.response else { continue };
        held.extend(deliver.deliveries.into_iter().map(|delivery| {
            let package = delivery.package.unwrap_or_default();
            Held { queue: package.queue, id: package.id, fence: delivery.fence }
        }));
        let back = held.split_off(KEPT.min(held.len()));
        if !back.is_empty() {
            say.send(request(Request::Release(Release { held: back }))).await.ok()?;
        }
    }
}
