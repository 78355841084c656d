//! Pipelined submits over one stream.
//!
//! A task owns the stream and the unconfirmed packages. It batches whatever is waiting into one request, without
//! lingering. When the stream breaks, it reconnects and resends the unconfirmed packages with the same ids, so each is
//! created once. [`backlog`] keeps related packages in order across these retries.

mod backlog;
mod inbox;
pub(crate) mod order;
mod silence;
mod waiting;
mod wire;

use std::future::Future;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::Relaxed;
use std::task::{Context, Poll};
use std::time::Duration;

use backlog::Backlog;
use futures::{FutureExt, StreamExt};
use inbox::Inbox;
use order::Keys;
use silence::{Silence, Verdict};
use tokio::sync::{SemaphorePermit, mpsc, oneshot};
use tokio::time::{Instant, sleep, sleep_until, timeout};
use tonic::{Code, Status};
use waiting::{Answer, Arrived, Waiting};
use wharf_base::proto::incoming::Incoming;
use wharf_base::proto::write::Written;
use wharf_base::types::limits;
use wire::Kept;

use super::backoff::Backoff;
use super::call::FOREVER;
use super::error::malformed;
use super::nodes::Node;
use super::{Client, Error, NewPackage, Submitted, Taken, stream};

/// Tokio has a task give way after 128 waits, though none took any time, and what it has handed in by then leaves as one message.
/// So many packages that find room count as one wait: then that message is full.
const PACKAGES_A_WAIT: usize = limits::MAX_PACKAGES_A_SUBMIT.div_ceil(128);

/// Builds a [`Submitter`].
#[must_use]
pub struct SubmitterBuilder {
    client: Client,
    window: usize,
    timeout: Duration,
    batch: usize,
    stop_failed_groups: bool,
    on_retry: Option<Observer>,
    on_answers: Option<Box<dyn Fn() + Send>>,
}

/// See [`SubmitterBuilder::on_retry`].
type Observer = Box<dyn Fn(usize, &Error) + Send>;

impl SubmitterBuilder {
    pub(super) fn new(client: Client) -> Self {
        let timeout = client.timeout;
        let (window, batch) = (limits::CLIENT_SUBMIT_WINDOW, limits::MAX_PACKAGES_A_SUBMIT);
        Self { client, window, timeout, batch, stop_failed_groups: false, on_retry: None, on_answers: None }
    }

    /// How many packages may be unconfirmed; past that, submits wait. 4096 by default.
    pub fn window(mut self, packages: usize) -> Self {
        self.window = packages.clamp(1, limits::MAX_SUBMITS_IN_FLIGHT_A_STREAM);
        self
    }

    /// How long to retry each package. It then fails with its last refusal, if any. Default: the client's timeout.
    pub fn timeout(mut self, timeout: Duration) -> Self {
        self.timeout = timeout.min(FOREVER);
        self
    }

    /// At most so many packages in one message; 1000 by default. Fewer cost more messages.
    pub fn batch(mut self, packages: usize) -> Self {
        self.batch = packages.clamp(1, limits::MAX_PACKAGES_A_SUBMIT);
        self
    }

    /// After a package fails for a retryable reason, also fails future submits that must follow it (see [`Submitter`]).
    /// Use this for an import that is repeated as a whole. The submitter then remembers every such failure. Default: off.
    pub fn stop_failed_groups(mut self) -> Self {
        self.stop_failed_groups = true;
        self
    }

    /// Called when packages are to be sent again, with how many and why: they were refused for the
    /// moment, or the stream broke. It runs in the submitter's task: it must not block.
    pub fn on_retry(mut self, observer: impl Fn(usize, &Error) + Send + 'static) -> Self {
        self.on_retry = Some(Box::new(observer));
        self
    }

    /// Called when answers arrived, before each of them is told: so whoever measures reads the clock once for all.
    #[doc(hidden)]
    pub fn on_answers(mut self, observer: impl Fn() + Send + 'static) -> Self {
        self.on_answers = Some(Box::new(observer));
        self
    }

    /// Starts the task. Nothing is connected before the first submit.
    pub fn build(self) -> Submitter {
        let (client, window_size) = (self.client.clone(), self.window);
        let (inbox, pipeline) = self.pipeline();
        let task = tokio::spawn(pipeline.run());
        Submitter { client, window_size, inbox, reserved: AtomicUsize::new(0), task }
    }

    fn pipeline(self) -> (Arc<Inbox<Arrived>>, Pipeline) {
        let (inbox, outlet) = inbox::new(self.window);
        let pipeline = Pipeline {
            backoff: Backoff::new(self.client.nodes.env().random.clone()),
            client: self.client,
            backlog: Backlog::new(outlet, self.timeout, self.stop_failed_groups),
            hold_until: None,
            silence: Silence::new(Instant::now()),
            batch: self.batch,
            on_retry: self.on_retry,
            on_answers: self.on_answers,
        };
        (inbox, pipeline)
    }
}

/// A pipeline of submits. Dropping it gives up what is not confirmed; see [`Submitter::close`].
///
/// A package never overtakes an earlier one that has the same queue and group or unique key, or that it names in
/// `after`. If the earlier one fails for a retryable reason, such as a queue that stays full, the packages already
/// submitted behind it fail too. An invalid package does not stop its group.
pub struct Submitter {
    client: Client,
    window_size: usize,
    inbox: Arc<Inbox<Arrived>>,
    /// How often room was asked for.
    reserved: AtomicUsize,
    task: tokio::task::JoinHandle<()>,
}

impl Submitter {
    /// Hands in one package, waiting for room in the window. The ticket tells what became of it.
    pub async fn submit(&self, package: NewPackage) -> Result<Ticket, Error> {
        Ok(self.reserve().await?.submit(package))
    }

    /// Waits for room in the window.
    pub async fn reserve(&self) -> Result<Room<'_>, Error> {
        let window = &self.inbox.window;
        let counts = self.reserved.fetch_add(1, Relaxed).is_multiple_of(PACKAGES_A_WAIT);
        let room = match (!counts).then(|| window.try_acquire()) {
            Some(Ok(room)) => room,
            _ => window.acquire().await.map_err(|_| closed())?,
        };
        Ok(Room { submitter: self, room })
    }

    /// Waits until nothing is unconfirmed.
    pub async fn flush(&self) {
        let all = u32::try_from(self.window_size).unwrap_or(u32::MAX);
        // Closed means that nothing is left to wait for.
        let _ = self.inbox.window.acquire_many(all).await;
    }

    /// Waits until nothing is unconfirmed, and ends the stream.
    pub async fn close(self) {
        self.flush().await;
    }
}

impl Drop for Submitter {
    fn drop(&mut self) {
        self.task.abort();
    }
}

/// Room for one package in the window of a [`Submitter`].
pub struct Room<'a> {
    submitter: &'a Submitter,
    room: SemaphorePermit<'a>,
}

impl Room<'_> {
    /// Hands in a package. The ticket tells what became of it.
    pub fn submit(self, mut package: NewPackage) -> Ticket {
        let (answer, ticket) = oneshot::channel();
        self.hand_in(&mut package, Answer::Ticket(answer));
        Ticket(ticket)
    }

    /// Hands in a package without a ticket: `then` gets the answer, in the submitter's task, where it must
    /// not block. For many packages that nobody waits for one by one. It is not called if the
    /// submitter is dropped before the answer came. If it panics, that is logged, and the others go on.
    pub fn submit_then(self, mut package: NewPackage, then: impl FnOnce(Result<Taken<'_>, Error>) + Send + 'static) {
        self.hand_in(&mut package, Answer::Then(Box::new(then)));
    }

    /// The package is lent: it is large.
    fn hand_in(self, package: &mut NewPackage, answer: Answer) {
        let Submitter { client, inbox, .. } = self.submitter;
        let keys = Keys::of(package);
        inbox.put(Arrived { package: Kept::new(package, client.nodes.env()), keys, answer });
        // The submitter's task gives the room back.
        self.room.forget();
    }
}

/// What will become of one submitted package.
pub struct Ticket(oneshot::Receiver<Result<Submitted, Error>>);

impl Future for Ticket {
    type Output = Result<Submitted, Error>;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        Pin::new(&mut self.0).poll(cx).map(|answer| answer.unwrap_or_else(|_| Err(closed().or_unknown(true))))
    }
}

fn closed() -> Error {
    Error::refused(Code::Cancelled, "the submitter was closed")
}

/// The task.
struct Pipeline {
    client: Client,
    backlog: Backlog,
    /// After a refusal, nothing is sent before this time.
    hold_until: Option<Instant>,
    backoff: Backoff,
    silence: Silence,
    /// Packages in one message, at most.
    batch: usize,
    on_retry: Option<Observer>,
    on_answers: Option<Box<dyn Fn() + Send>>,
}

struct Open {
    node: Node,
    requests: mpsc::Sender<Written>,
    responses: Incoming<wire::Answer>,
}

impl Pipeline {
    /// Until it is aborted.
    async fn run(mut self) {
        loop {
            if self.backlog.unsent.is_empty() {
                self.backlog.receive().await;
            }
            let error = match self.open().await {
                Ok(open) => self.pump(open).await,
                Err(error) => Some(error),
            };
            self.hold_until = None;
            if let Some(error) = error {
                self.pause(error).await;
            }
        }
    }

    /// Waits for `work`, and takes what arrives meanwhile.
    async fn meanwhile<T>(&mut self, work: impl Future<Output = T>) -> T {
        let mut work = pin!(work);
        loop {
            tokio::select! {
                biased;
                done = &mut work => return done,
                () = self.backlog.receive() => {}
            }
        }
    }

    async fn open(&mut self) -> Result<Open, Error> {
        let client = self.client.clone();
        let node = self.meanwhile(client.nodes.pick()).await?;
        let (requests, receiver) = stream::queue(self.batch);
        // The first request goes ahead: a server may read it before it answers with headers.
        if let Some(first) = self.next_request(Instant::now()) {
            requests.try_send(first).map_err(|_| Error::unreachable("the new stream's send buffer is full"))?;
        }
        let call = stream::open::<wire::Answer>(node.channel.clone(), wire::METHOD, receiver);
        let bound = Duration::from_millis(limits::CLIENT_TRY_MS);
        let answer = match self.meanwhile(client.unless_deposed(&node, timeout(bound, call))).await? {
            Ok(Ok(answer)) => answer,
            Ok(Err(status)) => {
                let error = Error::from_status(&status);
                self.client.complain(&node, &error);
                self.client.nodes.learn(status.metadata());
                return Err(error);
            }
            Err(_) => {
                self.client.nodes.lost(&node);
                return Err(Error::deadline(format!("{} did not accept the stream", node.addr)));
            }
        };
        self.client.nodes.learn(answer.metadata());
        self.silence.begin(Instant::now());
        Ok(Open { node, requests, responses: answer.into_inner() })
    }

    /// Sends and receives until the stream breaks. None: it ended in good order, to go on at the leader.
    async fn pump(&mut self, mut open: Open) -> Option<Error> {
        loop {
            // A follower serves, but each package makes a hop: what is under way ends here.
            let moving = self.client.nodes.better_than(&open.node);
            if moving && self.backlog.sent.is_empty() {
                return None;
            }
            if !moving {
                self.fill(&open.requests);
            }
            let wake =
                [self.hold_until, self.backlog.expire_at].into_iter().flatten().fold(self.silence.due(), Instant::min);
            let may_send = !self.backlog.unsent.is_empty() && self.hold_until.is_none() && !moving;
            tokio::select! {
                // In this order, so that a simulation repeats.
                biased;
                message = open.responses.next() => {
                    if let Err(error) = self.hear(&open.node, message, &mut open.responses) {
                        return Some(error);
                    }
                    self.backlog.release();
                }
                room = open.requests.reserve(), if may_send => match room {
                    Ok(room) => if let Some(request) = self.next_request(Instant::now()) { room.send(request) },
                    Err(_) => return Some(Error::unreachable("the stream broke")),
                },
                () = self.backlog.receive() => {
                    if self.backlog.sent.is_empty() {
                        self.silence.begin(Instant::now());
                    }
                }
                () = sleep_until(wake) => {
                    let now = Instant::now();
                    if self.hold_until.is_some_and(|until| until <= now) {
                        self.hold_until = None;
                    } else if self.backlog.sent.is_empty() {
                        self.silence = Silence::new(now);
                    } else if let Some(why) = self.gives_up(&open.node, now) {
                        self.client.nodes.lost(&open.node);
                        return Some(Error::unreachable(why));
                    }
                    self.backlog.expire(now);
                }
            }
        }
    }

    /// Why a node that owes answers is waited for no longer.
    fn gives_up(&mut self, node: &Node, now: Instant) -> Option<&'static str> {
        match self.silence.judge(now) {
            Verdict::Usual => None,
            Verdict::Doubted => {
                self.client.doubt(node).then_some("the node stopped responding, and another node is the leader")
            }
            Verdict::Dead => Some("the node stopped responding"),
        }
    }

    /// Takes in a message, and all that arrived with it: no more than the window lets be unanswered.
    fn hear(
        &mut self,
        node: &Node,
        first: Option<Result<wire::Answer, Status>>,
        responses: &mut Incoming<wire::Answer>,
    ) -> Result<(), Error> {
        let now = Instant::now();
        let others = std::iter::from_fn(|| responses.next().now_or_never()).take(self.backlog.sent.len());
        for message in [first].into_iter().chain(others) {
            match message {
                Some(Ok(answer)) => self.answered(&answer, now),
                Some(Err(status)) => {
                    let error = Error::from_status(&status);
                    self.client.complain(node, &error);
                    self.client.nodes.learn(status.metadata());
                    return Err(error);
                }
                None => {
                    self.client.nodes.elsewhere(node);
                    return Err(Error::unreachable("the node ended the stream"));
                }
            }
        }
        Ok(())
    }

    /// Sends while there is room.
    fn fill(&mut self, requests: &mpsc::Sender<Written>) {
        let now = Instant::now();
        while self.hold_until.is_none() && !self.backlog.unsent.is_empty() {
            let Ok(room) = requests.try_reserve() else { return };
            if let Some(request) = self.next_request(now) {
                room.send(request);
            }
        }
    }

    fn next_request(&mut self, now: Instant) -> Option<Written> {
        let alone = self.backlog.sent.is_empty();
        let (request, bytes) = self.backlog.next_request(self.batch, now)?;
        self.silence.sending(bytes, alone);
        Some(request)
    }

    fn answered(&mut self, answer: &wire::Answer, now: Instant) {
        let Some((sent_at, mut batch)) = self.backlog.sent.remove(&answer.seq) else { return };
        self.silence.begin(now);
        if let Some(observer) = &self.on_answers {
            observer();
        }
        batch.iter().for_each(Waiting::fetch);
        let (count, mut results) = (batch.len(), answer.results());
        let complete = results.len() == count;
        let mut pause = None;
        let mut retried: Option<(usize, Error)> = None;
        batch.retain_mut(|waiting| {
            let result = results.next().filter(|_| complete);
            match result.map_or_else(|| Err(malformed("a submit with the wrong number of results")), wire::became) {
                Err(error) if order::is_retryable(&error) => {
                    // Full queues and missing leaders are backpressure. The backlog expires the other failures at once.
                    if waiting.deadline > now && (error.is_transient() || error.retry_after().is_some()) {
                        pause = pause.max(error.retry_after());
                        retried.get_or_insert_with(|| (0, error.clone())).0 += 1;
                    } else {
                        (waiting.deadline, self.backlog.expire_at) = (now, Some(now));
                    }
                    waiting.unknown |= error.is_unknown();
                    waiting.refusal = Some(error);
                    true
                }
                result => {
                    waiting.answer(result);
                    false
                }
            }
        });
        // The slots are freed together, so that a waiting caller wakes once.
        self.backlog.inbox.make_room(count - batch.len());
        self.backlog.held.append(&mut batch);
        if let Some((count, error)) = retried {
            self.backlog.refused(&error, now - sent_at, now);
            self.hold_until = Some(now + self.backoff.pause(pause));
            self.retrying(count, &error);
        } else {
            self.silence.answered(now - sent_at, now);
            self.backoff.restart(now);
            if self.hold_until.is_none() {
                self.backlog.refusal = None;
            }
        }
    }

    fn retrying(&self, packages: usize, error: &Error) {
        if let Some(observer) = &self.on_retry
            && packages > 0
        {
            observer(packages, error);
        }
    }

    async fn pause(&mut self, error: Error) {
        let fatal = !error.is_transient() && !error.is_unknown();
        self.backlog.requeue(&error, fatal, Instant::now());
        tracing::debug!(error = %error, unconfirmed = self.backlog.unsent.len(), "submit stream broke");
        self.retrying(self.backlog.unsent.len(), &error);
        let pause = self.backoff.pause(error.retry_after());
        self.meanwhile(sleep(pause)).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn past_the_window_a_submit_waits_for_one_before_it() {
        // Nobody ever answers.
        let client = Client::new("127.0.0.1:9").expect("an address").with_timeout(Duration::from_secs(3));
        let submitter = client.submitter().build();
        let package = || NewPackage::new("jobs", "x");
        let mut tickets = Vec::new();
        for _ in 0..limits::CLIENT_SUBMIT_WINDOW {
            tickets.push(submitter.submit(package()).await.expect("taken"));
        }
        let mut late = Box::pin(submitter.submit(package()));
        assert!((&mut late).now_or_never().is_none(), "the window is full");
        let soon = Duration::from_secs(20);
        let answer = timeout(soon, tickets.swap_remove(0)).await.expect("by its deadline").expect_err("nobody answers");
        assert!(!answer.is_unknown(), "nothing was ever sent");
        timeout(soon, late).await.expect("soon").expect("there is room");
    }

    /// What happened: messages held 128 packages, however many were at hand.
    #[tokio::test]
    async fn a_task_that_submits_without_pause_fills_a_message_and_then_gives_way() {
        let submitter = Client::new("127.0.0.1:9").expect("an address").submitter().build();
        let in_one_turn = tokio::spawn(async move {
            std::iter::from_fn(|| submitter.submit(NewPackage::new("jobs", "x")).now_or_never()).count()
        });
        let full = limits::MAX_PACKAGES_A_SUBMIT;
        let in_one_turn = in_one_turn.await.expect("no panic");
        assert!((full..2 * full).contains(&in_one_turn), "{in_one_turn}");
    }

    #[tokio::test(start_paused = true)]
    async fn a_deadline_that_is_over_wakes_nobody_again() {
        const SECOND: Duration = Duration::from_secs(1);
        let client = Client::new("127.0.0.1:9").expect("an address");
        let (inbox, mut pipeline) = client.submitter().timeout(3 * SECOND).pipeline();
        let began = Instant::now();
        for _ in 0..2 {
            let mut package = NewPackage::new("jobs", "x");
            let (keys, package) = (Keys::of(&package), Kept::new(&mut package, client.nodes.env()));
            inbox.put(Arrived { package, keys, answer: Answer::Ticket(oneshot::channel().0) });
            pipeline.backlog.receive().await;
            assert!(pipeline.next_request(Instant::now()).is_some(), "it is sent");
            tokio::time::advance(SECOND).await;
        }
        let next = [2, 3, 4].map(|seconds: u32| {
            pipeline.backlog.expire(began + seconds * SECOND);
            pipeline.backlog.expire_at
        });
        assert_eq!(next, [Some(began + 3 * SECOND), Some(began + 4 * SECOND), None]);
        assert_eq!(pipeline.backlog.sent.len(), 2, "both keep their places");
    }
}
