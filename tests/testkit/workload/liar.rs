//! A worker that keeps no rule: it settles what it was never given, settles twice and after the end, forgets what it
//! took, takes its time, and takes what it never reads.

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
use crate::dice::Dice;
use crate::history::{Event, Key, Recorder, Settlement, Verdict};

/// It leases so many at once.
const LEASES: u32 = 4;
const WAITS: Duration = Duration::from_millis(200);
/// Between two tries of what was not carried out.
const TRY_EVERY: Duration = Duration::from_millis(50);
/// A settlement is given up after so many tries; its outcome is unknown then.
const TRIES: u32 = 20;
/// It settles so long after its lease has run out.
const LATE_BY: Duration = Duration::from_millis(300);
/// It extends a lease so often, each time when this part of it is over.
const EXTENSIONS: u32 = 2;
const EXTENDS_AFTER: f64 = 0.7;
/// How long it keeps a stream open that it does not read: longer than it is let.
const DEAF_FOR: Duration = Duration::from_secs(6);

/// A worker by calls, which lies until it is to be honest.
pub struct Liar {
    pub queue: String,
    pub seed: u64,
    /// From then on it completes what it gets, and ends with its queue.
    pub honest_from: Instant,
}

/// What it does with one lease.
#[derive(Clone, Copy)]
enum Lie {
    /// None.
    Honest,
    /// Completes it twice.
    Twice,
    /// Completes it under fences that it was never given, then truly.
    WrongFence,
    /// Completes what it has failed.
    AfterFailure,
    /// Completes what it has given back.
    AfterRelease,
    /// Completes it after its time.
    Late,
    /// Completes it in time, but in more than it was given.
    Extends,
    Forgets,
}

impl Liar {
    pub fn start(self, client: Client, recorder: Recorder) -> JoinHandle<()> {
        tokio::spawn(self.run(client, recorder))
    }

    async fn run(self, client: Client, recorder: Recorder) {
        let mut dice = Dice::new(self.seed);
        let deaf = tokio::spawn(never_reads(client.clone(), self.queue.clone(), self.honest_from));
        let mut worker = client.call_worker(recorder.who(), [&self.queue]);
        let mut asked_us = recorder.now_us();
        loop {
            let honest = Instant::now() >= self.honest_from;
            let Ok(answer) = worker.lease(LEASES, WAITS).await else {
                // What it was given then comes again.
                sleep(TRY_EVERY).await;
                continue;
            };
            let lies = answer.leases.iter().map(|lease| {
                let key = Key::new(&lease.package.queue, &lease.package.id);
                recorder.record(Event::Delivered {
                    key: key.clone(),
                    fence: lease.fence,
                    attempt: lease.attempt,
                    session: worker.session().to_owned(),
                    runs_out_us: asked_us + lease.lasts.as_micros() as u64,
                });
                recorder.record(Event::Begin { key: key.clone(), fence: lease.fence });
                let lie = if honest { Lie::Honest } else { draw(&mut dice) };
                Hand { worker: &worker, recorder: &recorder, lease, key }.settle(lie)
            });
            join_all(lies.collect::<Vec<_>>()).await;
            asked_us = recorder.now_us();
            if !answer.ended_queues.is_empty() {
                break;
            }
        }
        deaf.abort();
        recorder.record(Event::Exited);
    }
}

fn draw(dice: &mut Dice) -> Lie {
    use Lie::*;
    [Honest, Twice, WrongFence, AfterFailure, AfterRelease, Late, Extends, Forgets][dice.below(8) as usize]
}

/// One lease in its hand.
struct Hand<'a> {
    worker: &'a CallWorker,
    recorder: &'a Recorder,
    lease: &'a CallLease,
    key: Key,
}

impl Hand<'_> {
    async fn settle(self, lie: Lie) {
        let fence = self.lease.fence;
        match lie {
            Lie::Honest => self.say(fence, Settlement::Done).await,
            Lie::Twice => {
                self.say(fence, Settlement::Done).await;
                self.say(fence, Settlement::Done).await;
            }
            Lie::WrongFence => {
                for wrong in [fence + 1, fence - 1, 0, u64::MAX] {
                    self.say(wrong, Settlement::Done).await;
                }
                self.say(fence, Settlement::Done).await;
            }
            Lie::AfterFailure => {
                self.say(fence, Settlement::Fail).await;
                self.say(fence, Settlement::Done).await;
            }
            Lie::AfterRelease => {
                self.say(fence, Settlement::Release).await;
                self.say(fence, Settlement::Done).await;
            }
            Lie::Late => {
                sleep(self.lease.lasts + LATE_BY).await;
                self.say(fence, Settlement::Done).await;
            }
            Lie::Extends => {
                for _ in 0..EXTENSIONS {
                    sleep(self.lease.lasts.mul_f64(EXTENDS_AFTER)).await;
                    self.extend().await;
                }
                self.say(fence, Settlement::Done).await;
            }
            Lie::Forgets => {}
        }
    }

    /// Asks for as much time as it had, from now on.
    async fn extend(&self) {
        let (fence, lasts, asked_us) = (self.lease.fence, self.lease.lasts, self.recorder.now_us());
        let answer = self.worker.extend(self.lease, Some(lasts), Bytes::new()).await;
        let runs_out_us = answer.as_ref().map_or(0, |()| asked_us + lasts.as_micros() as u64);
        let (key, verdict, reason) = (self.key.clone(), verdict(&answer), reason(&answer));
        self.recorder.record(Event::Extended { key, fence, verdict, runs_out_us, reason });
    }

    /// Settles, and records it; what was not carried out is tried again.
    async fn say(&self, fence: u64, settlement: Settlement) {
        let lease = CallLease { fence, ..self.lease.clone() };
        let key = self.key.clone();
        if fence == self.lease.fence {
            self.recorder.record(Event::end(key.clone(), fence, settlement));
        }
        let mut answer: Result<(), Option<Error>> = Err(None);
        for _ in 0..TRIES {
            let result = match settlement {
                Settlement::Done => Ok(Completion::new(format!("{}#{fence}", self.recorder.who()))),
                Settlement::Fail => Err(Failure::new("a lie").with_retry_delay(TRY_EVERY)),
                Settlement::Release => Err(Failure::release()),
            };
            match self.worker.settle(&lease, result).await {
                Ok(()) => answer = Ok(()),
                Err(error) if error.is_unknown() || error.is_unavailable() || error.is_timeout() => {
                    sleep(TRY_EVERY).await;
                    continue;
                }
                Err(error) => answer = Err(Some(error)),
            }
            break;
        }
        let verdict = match &answer {
            Ok(()) => Verdict::Accepted,
            Err(None) => Verdict::Unknown,
            Err(Some(_)) => Verdict::Refused,
        };
        let reason = answer.err().flatten().map(|error| error.reason().to_owned()).unwrap_or_default();
        self.recorder.record(Event::Settled { key, fence, settlement, verdict, reason });
    }
}

/// Opens streams, is sent what it asked for, and reads nothing of it.
async fn never_reads(client: Client, queue: String, until: Instant) {
    while Instant::now() < until {
        let _ = timeout(DEAF_FOR, listen(&client, &queue)).await;
        sleep(TRY_EVERY).await;
    }
}

/// None: it was not let in.
async fn listen(client: &Client, queue: &str) -> Option<()> {
    let channel = client.channel().await.ok()?;
    let (say, said) = tokio::sync::mpsc::channel(1);
    let hello = Hello {
        worker: "deaf".into(),
        session: client.mint_id(),
        queues: vec![queue.to_owned()],
        max_in_flight: LEASES,
        ..Hello::default()
    };
    let request = |request| WorkRequest { received_fence: 0, request: Some(request) };
    say.send(request(Request::Hello(hello))).await.ok()?;
    let _unread = WorkerServiceClient::new(channel).work(ReceiverStream::new(said)).await.ok()?;
    // Else it might be silent for as long as it likes.
    say.send(request(Request::Ping(Ping {}))).await.ok()?;
    sleep(DEAF_FOR).await;
    Some(())
}
