//! Sends completions for lost leases, to show that the cluster rejects them.
//!
//! The SDK never settles a lease that it knows is lost, but another client might after a long pause. So the demo's workers
//! send these completions over raw gRPC, and record the rejections.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::mpsc;
use tokio::time::timeout;
use tokio_stream::wrappers::ReceiverStream;
use tonic::transport::Endpoint;
use wharf_base::proto::v1::work_request::Request;
use wharf_base::proto::v1::work_response::Response;
use wharf_base::proto::v1::worker_service_client::WorkerServiceClient;
use wharf_base::proto::v1::{Completion, Done, Drain, Hello, Outcome, WorkRequest};
use wharf_client::Client;
use wharf_client::worker::Lease;

use super::ledger::{LeaseEvent, LedgerWriter};

/// Capacity of the channel of lost leases. It exceeds the number that a worker holds.
const CAPACITY: usize = 64;
/// The timeout of one attempt at one node.
const TRY_FOR: Duration = Duration::from_secs(3);
const TRIES: usize = 10;

/// A lost lease.
pub struct Stale {
    queue: String,
    id: String,
    fence: u64,
}

impl Stale {
    pub fn of(lease: &Lease) -> Self {
        Self { queue: lease.queue.to_string(), id: lease.id.to_string(), fence: lease.fence }
    }
}

/// Queues lost leases without blocking.
pub struct Sender(mpsc::Sender<Stale>);

impl Sender {
    pub fn send(&self, stale: Stale) {
        // If the channel is full, enough stale completions are already pending.
        let _ = self.0.try_send(stale);
    }
}

pub fn channel() -> (Sender, mpsc::Receiver<Stale>) {
    let (sender, receiver) = mpsc::channel(CAPACITY);
    (Sender(sender), receiver)
}

/// Completes the queued leases until the sender is dropped, and records the responses.
pub async fn complete_all(client: Client, ledger: Arc<LedgerWriter>, mut leases: mpsc::Receiver<Stale>) {
    let addrs = client.addresses();
    let mut batch = Vec::new();
    while leases.recv_many(&mut batch, CAPACITY).await > 0 {
        for (addr, _) in addrs.iter().cycle().zip(0..TRIES) {
            if let Ok(Ok(outcomes)) = timeout(TRY_FOR, complete(addr, client.mint_id(), &batch)).await {
                outcomes.iter().for_each(|outcome| note(&ledger, outcome));
                break;
            }
        }
        batch.clear();
    }
}

fn note(ledger: &LedgerWriter, outcome: &Outcome) {
    let refusal = outcome.status.as_ref().filter(|status| status.code != 0);
    let what = match refusal {
        Some(status) => LeaseEvent::Refused { reason: status.message.clone() },
        None => LeaseEvent::Completed,
    };
    ledger.write(&outcome.id, outcome.fence, what);
}

/// Sends the completions on a new session, so that only their fences decide the outcome.
async fn complete(addr: &str, session: String, leases: &[Stale]) -> anyhow::Result<Vec<Outcome>> {
    let channel = Endpoint::from_shared(format!("http://{addr}"))?.connect().await?;
    let hello = Hello {
        worker: "stubborn".into(),
        session,
        queues: leases.iter().take(1).map(|lease| lease.queue.clone()).collect(),
        // No package has this kind, so the session receives none.
        kinds: vec!["none".into()],
        max_in_flight: 1,
        ..Default::default()
    };
    let completions = leases.iter().map(|lease| Completion {
        queue: lease.queue.clone(),
        id: lease.id.clone(),
        fence: lease.fence,
        result: b"stale".as_slice().into(),
        ..Default::default()
    });
    let request = |request| WorkRequest { received_fence: 0, request: Some(request) };
    let (requests, receiver) = mpsc::channel(3);
    requests.send(request(Request::Hello(hello))).await?;
    requests.send(request(Request::Done(Done { completions: completions.collect() }))).await?;
    let mut responses = WorkerServiceClient::new(channel).work(ReceiverStream::new(receiver)).await?.into_inner();
    let mut outcomes = Vec::new();
    while outcomes.len() < leases.len() {
        let response = responses.message().await?.ok_or_else(|| anyhow::anyhow!("the stream ended"))?;
        if let Some(Response::Settled(settled)) = response.response {
            outcomes.extend(settled.outcomes);
        }
    }
    requests.send(request(Request::Drain(Drain {}))).await?;
    Ok(outcomes)
}
