//! Many submits in a pipeline over one stream.
//!
//! A task owns the stream and what is not confirmed. It puts whatever waits into one request,
//! without lingering. After a break it connects again and sends the unconfirmed once more with
//! the same ids, so that a package is made once. Order is kept while nothing breaks; what is sent
//! again may fall behind.

mod inbox;
mod silence;
mod waiting;
mod wire;

use std::collections::{BTreeMap, VecDeque};
use std::future::Future;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::Relaxed;
use std::task::{Context, Poll};
use std::time::Duration;

use futures::{FutureExt, StreamExt};
use inbox::{Inbox, Outlet};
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
use super::call::{FOREVER, fits_a_message};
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
    on_retry: Option<Observer>,
    on_answers: Option<Box<dyn Fn() + Send>>,
}

/// See [`SubmitterBuilder::on_retry`].
type Observer = Box<dyn Fn(usize, &Error) + Send>;

impl SubmitterBuilder {
    pub(super) fn new(client: Client) -> Self {
        let timeout = client.timeout;
        let (window, batch) = (limits::CLIENT_SUBMIT_WINDOW, limits::MAX_PACKAGES_A_SUBMIT);
        Self { client, window, timeout, batch, on_retry: None, on_answers: None }
    }

    /// How many packages may be unconfirmed; past that, submits wait. 4096 by default.
    pub fn window(mut self, packages: usize) -> Self {
        self.window = packages.clamp(1, limits::MAX_SUBMITS_IN_FLIGHT_A_STREAM);
        self
    }

    /// A package that is not confirmed by then is answered as unknown. The client's by default.
    pub fn timeout(mut self, timeout: Duration) -> Self {
        self.timeout = timeout.min(FOREVER);
        self
    }

    /// At most so many packages in one message; 1000 by default. Fewer cost more messages.
    pub fn batch(mut self, packages: usize) -> Self {
        self.batch = packages.clamp(1, limits::MAX_PACKAGES_A_SUBMIT);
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
            timeout: self.timeout,
            inbox: outlet,
            arrived: VecDeque::new(),
            unsent: VecDeque::new(),
            sent: BTreeMap::new(),
            seq: 0,
            hold_until: None,
            expire_at: None,
            silence: Silence::new(Instant::now()),
            batch: self.batch,
            on_retry: self.on_retry,
            on_answers: self.on_answers,
        };
        (inbox, pipeline)
    }
}

/// A pipeline of submits. Dropping it gives up what is not confirmed; see [`Submitter::close`].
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
        inbox.put(Arrived { package: Kept::new(package, client.nodes.env()), answer });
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
    timeout: Duration,
    inbox: Outlet<Arrived>,
    /// Empty, but for a moment.
    arrived: VecDeque<Arrived>,
    /// To be sent, in order. Bounded by the window, like `sent`.
    unsent: VecDeque<Waiting>,
    /// By the number of their request, with its time.
    sent: BTreeMap<u64, (Instant, VecDeque<Waiting>)>,
    seq: u64,
    /// Refused for the moment: nothing is sent before this.
    hold_until: Option<Instant>,
    /// No deadline that somebody waits for is before this. None: nobody waits.
    expire_at: Option<Instant>,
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
            if self.unsent.is_empty() {
                self.inbox.wait(&mut self.arrived).await;
                self.take();
            }
            let error = match self.open().await {
                Ok(open) => self.pump(open).await,
                Err(error) => Some(error),
            };
            self.requeue();
            if let Some(error) = error {
                self.pause(error).await;
            }
        }
    }

    /// What arrived is to be sent. The clock is read once for all of it: whatever this task waits for, it takes what comes.
    fn take(&mut self) {
        let deadline = Instant::now() + self.timeout;
        // Who waits already has none that is later.
        self.expire_at = self.expire_at.or(Some(deadline));
        let arrived = self.arrived.drain(..);
        self.unsent.extend(arrived.map(|Arrived { package, answer }| {
            let answer = Some(answer);
            Waiting { package, answer, deadline, unknown: false }
        }));
    }

    /// Waits for `work`, and takes what arrives meanwhile.
    async fn meanwhile<T>(&mut self, work: impl Future<Output = T>) -> T {
        let mut work = pin!(work);
        loop {
            tokio::select! {
                biased;
                done = &mut work => return done,
                () = self.inbox.wait(&mut self.arrived) => self.take(),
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
            if moving && self.sent.is_empty() {
                return None;
            }
            if !moving {
                self.fill(&open.requests);
            }
            let wake = [self.hold_until, self.expire_at].into_iter().flatten().fold(self.silence.due(), Instant::min);
            let may_send = !self.unsent.is_empty() && self.hold_until.is_none() && !moving;
            tokio::select! {
                // In this order, so that a simulation repeats.
                biased;
                message = open.responses.next() => {
                    if let Err(error) = self.hear(&open.node, message, &mut open.responses) {
                        return Some(error);
                    }
                }
                room = open.requests.reserve(), if may_send => match room {
                    Ok(room) => if let Some(request) = self.next_request(Instant::now()) { room.send(request) },
                    Err(_) => return Some(Error::unreachable("the stream broke")),
                },
                () = self.inbox.wait(&mut self.arrived) => {
                    self.take();
                    if self.sent.is_empty() {
                        self.silence.begin(Instant::now());
                    }
                }
                () = sleep_until(wake) => {
                    let now = Instant::now();
                    if self.hold_until.is_some_and(|until| until <= now) {
                        self.hold_until = None;
                    } else if self.sent.is_empty() {
                        self.silence = Silence::new(now);
                    } else if let Some(why) = self.gives_up(&open.node, now) {
                        self.client.nodes.lost(&open.node);
                        return Some(Error::unreachable(why));
                    }
                    self.expire(now);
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
        let others = std::iter::from_fn(|| responses.next().now_or_never()).take(self.sent.len());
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
        while self.hold_until.is_none() && !self.unsent.is_empty() {
            let Ok(room) = requests.try_reserve() else { return };
            if let Some(request) = self.next_request(now) {
                room.send(request);
            }
        }
    }

    /// As many unsent packages as fit; they count as sent. One that fits no message is refused: it would break stream
    /// after stream, and hold up all behind it.
    fn next_request(&mut self, now: Instant) -> Option<Written> {
        /// What stands around a package in a message.
        const AROUND: usize = 32;
        let (mut count, mut bytes) = (0, 0);
        while let Some(next) = self.unsent.get(count) {
            let size = next.package.size_bytes() + AROUND;
            if let Err(error) = fits_a_message(size) {
                if let Some(mut refused) = self.unsent.remove(count) {
                    refused.answer(Err(error));
                    self.inbox.make_room(1);
                }
                continue;
            }
            if count == self.batch || (count > 0 && bytes + size > limits::CLIENT_MESSAGE_BYTES) {
                break;
            }
            bytes += size;
            count += 1;
        }
        if count == 0 {
            return None;
        }
        // Mostly that is all there is.
        let group = if count == self.unsent.len() {
            std::mem::take(&mut self.unsent)
        } else {
            self.unsent.drain(..count).collect()
        };
        self.seq += 1;
        // What is larger is one package, which is not copied.
        let room = bytes.min(limits::CLIENT_MESSAGE_BYTES);
        let request = wire::request(self.seq, group.iter().map(|waiting| &waiting.package), room);
        self.silence.sending(bytes, self.sent.is_empty());
        self.sent.insert(self.seq, (now, group));
        Some(request)
    }

    fn answered(&mut self, answer: &wire::Answer, now: Instant) {
        let Some((sent_at, mut group)) = self.sent.remove(&answer.seq) else { return };
        self.silence.begin(now);
        if let Some(observer) = &self.on_answers {
            observer();
        }
        let results = answer.results();
        if group.len() != results.len() {
            let error = malformed("a submit with the wrong number of results");
            group.iter_mut().for_each(|waiting| waiting.answer(Err(error.clone())));
            return self.inbox.make_room(group.len());
        }
        group.iter().for_each(Waiting::fetch);
        let mut pause = None;
        let mut refused: Option<(usize, Error)> = None;
        for (waiting, result) in group.iter_mut().zip(results) {
            match wire::became(result) {
                // Full queues and missing leaders are backpressure here, not an end.
                Err(error) if waiting.deadline > now && (error.is_transient() || error.retry_after().is_some()) => {
                    pause = pause.max(Some(error.retry_after().unwrap_or_default()));
                    waiting.unknown |= error.is_unknown();
                    refused.get_or_insert((0, error)).0 += 1;
                }
                result => waiting.answer(result),
            }
        }
        // Given back together, so that whoever waits for room is woken once.
        self.inbox.make_room(group.len() - refused.as_ref().map_or(0, |(count, _)| *count));
        if let Some((count, error)) = refused {
            // The others have their answers.
            self.unsent.extend(group.into_iter().filter(|waiting| waiting.answer.is_some()));
            self.retrying(count, &error);
        } else {
            self.silence.answered(now - sent_at, now);
        }
        match pause {
            Some(asked) => self.hold_until = Some(now + self.backoff.pause(Some(asked))),
            None => self.backoff.restart(now),
        }
    }

    /// After a break: everything unconfirmed is to be sent again, oldest first.
    fn requeue(&mut self) {
        for (_, group) in std::mem::take(&mut self.sent).into_values().rev() {
            for mut waiting in group.into_iter().rev() {
                waiting.unknown = true;
                self.unsent.push_front(waiting);
            }
        }
        self.hold_until = None;
        self.expire(Instant::now());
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
        if fatal {
            // The node will not talk to us at all; trying again changes nothing.
            self.unsent.iter_mut().for_each(|waiting| waiting.answer(Err(error.clone())));
            self.inbox.make_room(self.unsent.len());
            self.unsent.clear();
        }
        tracing::debug!(error = %error, unconfirmed = self.unsent.len(), "submit stream broke");
        self.retrying(self.unsent.len(), &error);
        let pause = self.backoff.pause(error.retry_after());
        self.meanwhile(sleep(pause)).await;
    }

    fn expire(&mut self, now: Instant) {
        let is_over = |waiting: &Waiting| waiting.deadline <= now;
        if self.unsent.iter().any(is_over) {
            let before = self.unsent.len();
            self.unsent.iter_mut().filter(|waiting| is_over(waiting)).for_each(Waiting::expire);
            self.unsent.retain(|waiting| !is_over(waiting));
            self.inbox.make_room(before - self.unsent.len());
        }
        // What a node has keeps its place until that answers, or the stream breaks.
        let waits = |waiting: &Waiting| waiting.answer.is_some() && is_over(waiting);
        for waiting in self.sent.values_mut().flat_map(|(_, group)| group).filter(|waiting| waits(waiting)) {
            waiting.unknown = true;
            waiting.expire();
        }
        let left = self.unsent.iter().chain(self.sent.values().flat_map(|(_, group)| group));
        self.expire_at = left.filter(|waiting| waiting.answer.is_some()).map(|waiting| waiting.deadline).min();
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
            let package = Kept::new(&mut NewPackage::new("jobs", "x"), client.nodes.env());
            inbox.put(Arrived { package, answer: Answer::Ticket(oneshot::channel().0) });
            pipeline.inbox.wait(&mut pipeline.arrived).await;
            pipeline.take();
            assert!(pipeline.next_request(Instant::now()).is_some(), "it is sent");
            tokio::time::advance(SECOND).await;
        }
        let next = [2, 3, 4].map(|seconds: u32| {
            pipeline.expire(began + seconds * SECOND);
            pipeline.expire_at
        });
        assert_eq!(next, [Some(began + 3 * SECOND), Some(began + 4 * SECOND), None]);
        assert_eq!(pipeline.sent.len(), 2, "both keep their places");
    }
}
