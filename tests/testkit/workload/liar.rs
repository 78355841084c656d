//! A worker that violates the protocol. It settles fences that it was never given, settles twice or late, abandons leases, and
//! opens streams that it never reads.

use std::time::Duration;

use bytes::Bytes;
use futures::future::join_all;
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep, timeout};
use tokio_stream::wrappers::ReceiverStream;
use wharf_base::proto::v1::work_request::Request;
use wharf_base::proto::v1::worker_service_client::WorkerServiceClient;
use wharf_base::proto::v1::{Hello, Ping, WorkRequest};
use wharf_client::{CallLease, CallWorker, Client, Completion, Error, Failure};

use super::{reason, verdict};
use crate::history::{Event, Key, Recorder, Settlement, Verdict};
use crate::rng::Rng;

/// Leases per call.
const LEASES: u32 = 4;
const LEASE_WAIT: Duration = Duration::from_millis(200);
const RETRY_AFTER: Duration = Duration::from_millis(50);
/// After this many tries, a settlement's outcome is recorded as unknown.
const TRIES: u32 = 20;
/// A late settlement is sent this long after the lease expires.
const LATE_BY: Duration = Duration::from_millis(300);
/// How many times a lease is extended, and after what fraction of its duration.
const EXTENSIONS: u32 = 2;
const EXTENDS_AFTER: f64 = 0.7;
/// How long an unread stream stays open. This is longer than the server allows.
const UNREAD_FOR: Duration = Duration::from_secs(6);

/// A unary worker that misbehaves until `honest_from`.
pub struct Liar {
    pub queue: String,
    pub seed: u64,
    /// From then on it completes every package, and exits when its queue ends.
    pub honest_from: Instant,
}

/// What the worker does with one lease.
#[derive(Clone, Copy)]
enum Lie {
    Honest,
    Twice,
    /// Completes it under wrong fences, and then under the right one.
    WrongFence,
    /// Fails it and then completes it.
    AfterFailure,
    /// Releases it and then completes it.
    AfterRelease,
    /// Completes it after the lease has expired.
    Late,
    /// Extends the lease and completes it after the original deadline.
    Extends,
    Forgets,
}

impl Liar {
    pub fn start(self, client: Client, recorder: Recorder) -> JoinHandle<()> {
        tokio::spawn(self.run(client, recorder))
    }

    async fn run(self, client: Client, recorder: Recorder) {
        let mut rng = Rng::new(self.seed);
        let unread = tokio::spawn(never_reads(client.clone(), self.queue.clone(), self.honest_from));
        let mut worker = client.call_worker(recorder.who(), [&self.queue]);
        let mut asked_us = recorder.now_us();
        loop {
            let honest = Instant::now() >= self.honest_from;
            let Ok(response) = worker.lease(LEASES, LEASE_WAIT).await else {
                // Leases in a lost response are delivered again.
                sleep(RETRY_AFTER).await;
                continue;
            };
            let lies = response.leases.iter().map(|lease| {
                let key = Key::new(&lease.package.queue, &lease.package.id);
                recorder.record(Event::Delivered {
                    key: key.clone(),
                    fence: lease.fence,
                    attempt: lease.attempt,
                    session: worker.session().to_owned(),
                    runs_out_us: asked_us + lease.lasts.as_micros() as u64,
                });
                recorder.record(Event::Begin { key: key.clone(), fence: lease.fence });
                let lie = if honest { Lie::Honest } else { draw(&mut rng) };
                HeldLease { worker: &worker, recorder: &recorder, lease, key }.settle(lie)
            });
            join_all(lies.collect::<Vec<_>>()).await;
            asked_us = recorder.now_us();
            if !response.ended_queues.is_empty() {
                break;
            }
        }
        unread.abort();
        recorder.record(Event::Exited);
    }
}

fn draw(rng: &mut Rng) -> Lie {
    use Lie::*;
    [Honest, Twice, WrongFence, AfterFailure, AfterRelease, Late, Extends, Forgets][rng.below(8) as usize]
}

/// One lease that the worker holds.
struct HeldLease<'a> {
    worker: &'a CallWorker,
    recorder: &'a Recorder,
    lease: &'a CallLease,
    key: Key,
}

impl HeldLease<'_> {
    async fn settle(self, lie: Lie) {
        let fence = self.lease.fence;
        match lie {
            Lie::Honest => self.send(fence, Settlement::Done).await,
            Lie::Twice => {
                self.send(fence, Settlement::Done).await;
                self.send(fence, Settlement::Done).await;
            }
            Lie::WrongFence => {
                for wrong in [fence + 1, fence - 1, 0, u64::MAX] {
                    self.send(wrong, Settlement::Done).await;
                }
                self.send(fence, Settlement::Done).await;
            }
            Lie::AfterFailure => {
                self.send(fence, Settlement::Fail).await;
                self.send(fence, Settlement::Done).await;
            }
            Lie::AfterRelease => {
                self.send(fence, Settlement::Release).await;
                self.send(fence, Settlement::Done).await;
            }
            Lie::Late => {
                sleep(self.lease.lasts + LATE_BY).await;
                self.send(fence, Settlement::Done).await;
            }
            Lie::Extends => {
                for _ in 0..EXTENSIONS {
                    sleep(self.lease.lasts.mul_f64(EXTENDS_AFTER)).await;
                    self.extend().await;
                }
                self.send(fence, Settlement::Done).await;
            }
            Lie::Forgets => {}
        }
    }

    /// Extends the lease by its original duration, from now.
    async fn extend(&self) {
        let (fence, lasts, asked_us) = (self.lease.fence, self.lease.lasts, self.recorder.now_us());
        let response = self.worker.extend(self.lease, Some(lasts), Bytes::new()).await;
        let runs_out_us = response.as_ref().map_or(0, |()| asked_us + lasts.as_micros() as u64);
        let (key, verdict, reason) = (self.key.clone(), verdict(&response), reason(&response));
        self.recorder.record(Event::Extended { key, fence, verdict, runs_out_us, reason });
    }

    /// Sends a settlement and records it. Retries if it was not carried out or its outcome is unknown.
    async fn send(&self, fence: u64, settlement: Settlement) {
        let lease = CallLease { fence, ..self.lease.clone() };
        let key = self.key.clone();
        if fence == self.lease.fence {
            self.recorder.record(Event::end(key.clone(), fence, settlement));
        }
        let mut response: Result<(), Option<Error>> = Err(None);
        for _ in 0..TRIES {
            let result = match settlement {
                Settlement::Done => Ok(Completion::new(format!("{}#{fence}", self.recorder.who()))),
                Settlement::Fail => Err(Failure::new("a lie").with_retry_delay(RETRY_AFTER)),
                Settlement::Release => Err(Failure::release()),
            };
            match self.worker.settle(&lease, result).await {
                Ok(()) => response = Ok(()),
                Err(error) if error.is_unknown() || error.is_unavailable() || error.is_timeout() => {
                    sleep(RETRY_AFTER).await;
                    continue;
                }
                Err(error) => response = Err(Some(error)),
            }
            break;
        }
        let verdict = match &response {
            Ok(()) => Verdict::Accepted,
            Err(None) => Verdict::Unknown,
            Err(Some(_)) => Verdict::Refused,
        };
        let reason = response.err().flatten().map(|error| error.reason().to_owned()).unwrap_or_default();
        self.recorder.record(Event::Settled { key, fence, settlement, verdict, reason });
    }
}

/// Keeps opening streams with credit, and never reads their deliveries.
async fn never_reads(client: Client, queue: String, until: Instant) {
    while Instant::now() < until {
        let _ = timeout(UNREAD_FOR, open_unread_stream(&client, &queue)).await;
        sleep(RETRY_AFTER).await;
    }
}

/// None if the stream could not be opened.
async fn open_unread_stream(client: &Client, queue: &str) -> Option<()> {
    let channel = client.channel().await.ok()?;
    let (sender, receiver) = tokio::sync::mpsc::channel(1);
    let hello = Hello {
        worker: "deaf".into(),
        session: client.mint_id(),
        queues: vec![queue.to_owned()],
        max_in_flight: LEASES,
        ..Hello::default()
    };
    let request = |request| WorkRequest { received_fence: 0, request: Some(request) };
    sender.send(request(Request::Hello(hello))).await.ok()?;
    let _unread = WorkerServiceClient::new(channel).work(ReceiverStream::new(receiver)).await.ok()?;
    // Without a ping, the server would tolerate any silence.
    sender.send(request(Request::Ping(Ping {}))).await.ok()?;
    sleep(UNREAD_FOR).await;
    Some(())
}
