//! `Subscribe`: what is published, told to whoever listens, by whichever node is asked, from what it applied itself.
//!
//! Invariants: a listener hears everything that is published under its pattern after the revision at which it was told that it
//! listens, once, in order, or its stream ends with the reason. Nothing is kept for those who are away. A slow one slows nobody:
//! what waits for it is bounded, and then it is cut off. Publishing costs nothing here while nobody listens.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use futures::stream;
use parking_lot::Mutex;
use tokio::sync::mpsc;
use tokio::sync::mpsc::error::TrySendError;
use tokio::time::{Duration, Instant, sleep_until};
use tonic::Status;
use wharf_base::proto::internal::Spoken;
use wharf_base::proto::internal::route::Pattern as Stored;
use wharf_base::proto::v1;
use wharf_base::proto::v1::subscribe_request::Pattern;
use wharf_base::types::{QueueName, Revision, limits};
use wharf_machine::Publication;
use wharf_machine::command::NewPackage;
use wharf_machine::pattern::{self, Patterns};

use crate::api::admission::validate::{At, Problems};
use crate::api::errors::Refusal;
use crate::api::request::context::Call;
use crate::api::services::warnings;
use crate::api::{BoxStream, Core, convert};
use crate::raft;
use crate::raft::apply::ring::Entry;
use crate::raft::handle::ProposeError;

const HEARTBEAT_EVERY: Duration = Duration::from_millis(limits::WATCH_BOOKMARK_MS);

/// Who listens at this node.
#[derive(Default)]
pub struct Listeners(Mutex<Table>);

#[derive(Default)]
struct Table {
    patterns: Patterns,
    listeners: BTreeMap<QueueName, (Stored, Listener)>,
    /// Streams, with those of who was cut off: what waits for them is in memory until they are gone.
    open: usize,
    /// Names the next one.
    next: u64,
}

struct Listener {
    /// Empty: every kind.
    kinds: Vec<String>,
    labels: BTreeMap<String, String>,
    heard: mpsc::Sender<Arc<Publication>>,
    waiting: Arc<Waiting>,
}

/// What stands between a listener and its stream.
#[derive(Default)]
struct Waiting {
    bytes: AtomicUsize,
    /// Why it ends; set before it does.
    last_word: Mutex<Option<Refusal>>,
}

impl Listener {
    fn wants(&self, kind: &str, labels: &BTreeMap<String, String>) -> bool {
        let kind = self.kinds.is_empty() || self.kinds.iter().any(|wanted| wanted == kind);
        kind && self.labels.iter().all(|(key, value)| labels.get(key) == Some(value))
    }

    /// False: it does not keep up.
    fn tell(&self, publication: &Arc<Publication>) -> bool {
        let bytes = publication.bytes();
        let waiting = self.waiting.bytes.fetch_add(bytes, Ordering::Relaxed);
        // One alone may be larger.
        if waiting > 0 && waiting + bytes > limits::SUBSCRIPTION_QUEUE_BYTES {
            return false;
        }
        // Who is gone is forgotten when its stream is dropped.
        !matches!(self.heard.try_send(publication.clone()), Err(TrySendError::Full(_)))
    }
}

impl Listeners {
    fn add(&self, raft: &raft::Handle, pattern: Stored, listener: Listener) -> Result<QueueName, Refusal> {
        let mut table = self.0.lock();
        let name = table.add(pattern, listener)?;
        raft.listen(true);
        Ok(name)
    }

    /// Whether somebody hears it, for each of these.
    pub fn hear(&self, spoken: &[Spoken]) -> Vec<bool> {
        let table = self.0.lock();
        let wanted = |Spoken { subject, kind, labels }: &Spoken| {
            let mut found = table.patterns.matching(subject).into_iter().filter_map(|name| table.listeners.get(name));
            found.any(|(_, listener)| listener.wants(kind, labels))
        };
        spoken.iter().map(wanted).collect()
    }

    fn remove(&self, raft: &raft::Handle, name: &QueueName) {
        let mut table = self.0.lock();
        table.leave(name);
        if table.listeners.is_empty() {
            raft.listen(false);
        }
    }
}

impl Table {
    fn add(&mut self, pattern: Stored, listener: Listener) -> Result<QueueName, Refusal> {
        let full = |limit| Err(Refusal::TooManyWatchers(limit));
        if self.open >= limits::MAX_SUBSCRIPTIONS {
            return full(limits::MAX_SUBSCRIPTIONS);
        }
        if matches!(pattern, Stored::Regex(_)) && self.patterns.regexes() >= limits::MAX_REGEX_ROUTES {
            return full(limits::MAX_REGEX_ROUTES);
        }
        self.next += 1;
        let name = QueueName::parse(&format!("s{}", self.next)).expect("a letter and digits are a name");
        self.patterns.insert(&name, &pattern);
        self.listeners.insert(name.clone(), (pattern, listener));
        self.open += 1;
        Ok(name)
    }

    /// Its stream is gone.
    fn leave(&mut self, name: &QueueName) {
        self.forget(name);
        self.open -= 1;
    }

    fn forget(&mut self, name: &QueueName) -> Option<Listener> {
        let (pattern, listener) = self.listeners.remove(name)?;
        self.patterns.remove(name, &pattern);
        Some(listener)
    }

    fn tell(&mut self, publication: &Arc<Publication>) {
        let names: Vec<QueueName> = self.patterns.matching(&publication.subject).into_iter().cloned().collect();
        for name in names {
            let NewPackage { kind, labels, .. } = &publication.package;
            let slow = match self.listeners.get(&name) {
                Some((_, listener)) if listener.wants(kind, labels) => !listener.tell(publication),
                _ => false,
            };
            if slow {
                self.cut_off(&name);
            }
        }
    }

    /// Its stream ends after what waits for it.
    fn cut_off(&mut self, name: &QueueName) {
        if let Some(listener) = self.forget(name) {
            *listener.waiting.last_word.lock() = Some(Refusal::Lagging);
        }
    }

    /// Something was missed by all.
    fn cut_off_all(&mut self) {
        let names: Vec<QueueName> = self.listeners.keys().cloned().collect();
        names.iter().for_each(|name| self.cut_off(name));
    }
}

/// Tells listeners for as long as the node lives.
pub async fn run(core: &Core) {
    let Ok(mut reader) = core.raft.publications().read(Revision(0)) else { return };
    loop {
        match reader.take() {
            Ok(taken) if taken.is_empty() => reader.changed().await,
            Ok(taken) => {
                let mut table = core.listeners.0.lock();
                taken.iter().for_each(|publication| table.tell(publication));
            }
            Err(compacted) => {
                core.listeners.0.lock().cut_off_all();
                reader.go_on_at(compacted.oldest);
            }
        }
    }
}

/// Serves a subscription, wherever it is asked for.
pub fn serve(
    core: &Arc<Core>,
    _: &Call,
    request: v1::SubscribeRequest,
) -> Result<BoxStream<v1::SubscribeResponse>, Refusal> {
    let pattern = request.pattern.map(|pattern| match pattern {
        Pattern::Exact(text) => Stored::Exact(text),
        Pattern::Glob(text) => Stored::Glob(text),
        Pattern::Regex(text) => Stored::Regex(text),
    });
    let mut problems = Problems::default();
    if let Err((field, problem)) = pattern::check(pattern.as_ref()) {
        problems.bad(At::Top, field, problem);
    }
    if let Some(Stored::Glob(glob)) = &pattern {
        problems.glob(At::Top, glob);
    }
    problems.items("kinds", request.kinds.len(), limits::MAX_KINDS_A_ROUTE, false);
    for (index, kind) in request.kinds.iter().take(limits::MAX_KINDS_A_ROUTE).enumerate() {
        problems.word(At::Top, &format!("kinds[{index}]"), kind);
    }
    problems.labels(At::Top, &request.labels);
    problems.check()?;
    let Some(pattern) = pattern else { return Err(Refusal::Internal("a missing pattern passed validation")) };
    let (sender, heard) = mpsc::channel(limits::SUBSCRIPTION_QUEUE);
    let waiting = Arc::new(Waiting::default());
    let listener = Listener { kinds: request.kinds, labels: request.labels, heard: sender, waiting: waiting.clone() };
    let warnings = Vec::from_iter(warnings::of_pattern(&pattern));
    let name = core.listeners.add(&core.raft, pattern, listener)?;
    let place = Place { core: core.clone(), name };
    let subscription = Subscription { place, heard, waiting, warnings, next_heartbeat: Instant::now(), over: false };
    Ok(Box::pin(stream::unfold(subscription, Subscription::next)))
}

/// Among the listeners, for as long as it lives.
struct Place {
    core: Arc<Core>,
    name: QueueName,
}

impl Drop for Place {
    fn drop(&mut self) {
        self.core.listeners.remove(&self.core.raft, &self.name);
    }
}

struct Subscription {
    place: Place,
    heard: mpsc::Receiver<Arc<Publication>>,
    waiting: Arc<Waiting>,
    /// For the first heartbeat.
    warnings: Vec<String>,
    next_heartbeat: Instant,
    over: bool,
}

impl Subscription {
    async fn next(mut self) -> Option<(Result<v1::SubscribeResponse, Status>, Self)> {
        if self.over {
            return None;
        }
        let core = self.place.core.clone();
        // The first comes before all else.
        let due = self.next_heartbeat <= Instant::now();
        let next = tokio::select! {
            biased;
            why = core.parting() => Err(why.into()),
            () = sleep_until(self.next_heartbeat), if !due => self.heartbeat(),
            () = std::future::ready(()), if due => self.heartbeat(),
            heard = self.heard.recv() => match heard {
                Some(publication) => {
                    self.waiting.bytes.fetch_sub(publication.bytes(), Ordering::Relaxed);
                    Ok(told(&publication))
                }
                None => Err(self.waiting.last_word.lock().take().unwrap_or(Refusal::Lagging)),
            },
        };
        self.over = next.is_err();
        Some((next.map_err(Into::into), self))
    }

    /// How far this node is; unless it has lost the others, when its listeners are better off elsewhere.
    fn heartbeat(&mut self) -> Result<v1::SubscribeResponse, Refusal> {
        self.next_heartbeat = Instant::now() + HEARTBEAT_EVERY;
        let core = &self.place.core;
        if core.raft.standing().borrow().leader.is_none() {
            return Err(ProposeError::NotLeader { leader: None }.into());
        }
        let revision = core.raft.view(|machine| machine.revision()).0;
        Ok(v1::SubscribeResponse { revision, warnings: std::mem::take(&mut self.warnings), ..Default::default() })
    }
}

fn told(publication: &Publication) -> v1::SubscribeResponse {
    let Publication { revision, subject, package, time } = publication;
    let told = v1::Package {
        id: package.id.clone(),
        kind: package.kind.clone(),
        payload: package.payload.clone(),
        content_type: package.content_type.clone(),
        labels: package.labels.clone(),
        priority: package.priority.unwrap_or_default(),
        reply_to: package.reply_to.clone(),
        forward_to: package.forward_to.clone(),
        create_time: Some(convert::timestamp(*time)),
        ..v1::Package::default()
    };
    v1::SubscribeResponse { revision: revision.0, subject: subject.clone(), package: Some(told), warnings: Vec::new() }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn listener() -> (Listener, mpsc::Receiver<Arc<Publication>>) {
        let (sender, heard) = mpsc::channel(limits::SUBSCRIPTION_QUEUE);
        (Listener { kinds: Vec::new(), labels: BTreeMap::new(), heard: sender, waiting: Arc::default() }, heard)
    }

    fn publication(subject: &str, bytes: usize) -> Arc<Publication> {
        let package = NewPackage { payload: vec![0; bytes].into(), ..NewPackage::default() };
        Arc::new(Publication {
            revision: Revision(1),
            subject: subject.into(),
            package,
            time: wharf_base::types::Wall(0),
        })
    }

    fn glob(text: &str) -> Stored {
        Stored::Glob(text.into())
    }

    #[test]
    fn each_hears_what_it_asked_for() {
        let mut table = Table::default();
        let (all, mut hears_all) = listener();
        let (red, mut hears_red) = listener();
        let red = Listener { kinds: vec!["red".into()], labels: [("a".to_owned(), "b".to_owned())].into(), ..red };
        table.add(glob(">"), all).unwrap();
        table.add(glob("x.*"), red).unwrap();
        table.tell(&publication("x.y", 1));
        let labels = [("a".to_owned(), "b".to_owned())].into();
        let package = NewPackage { kind: "red".into(), labels, ..NewPackage::default() };
        table.tell(&Arc::new(Publication { package, ..Publication::clone(&publication("x.y", 1)) }));
        table.tell(&publication("other", 1));
        let count = |heard: &mut mpsc::Receiver<_>| std::iter::from_fn(|| heard.try_recv().ok()).count();
        assert_eq!((count(&mut hears_all), count(&mut hears_red)), (3, 1));
    }

    #[test]
    fn who_does_not_keep_up_is_cut_off_and_the_others_go_on() {
        for (count, bytes) in [(limits::SUBSCRIPTION_QUEUE, 0), (63, 1 << 20)] {
            assert!(count * bytes <= limits::SUBSCRIPTION_QUEUE_BYTES);
            let mut table = Table::default();
            let ((slow, mut hears_late), (fast, mut hears)) = (listener(), listener());
            let waiting = (slow.waiting.clone(), fast.waiting.clone());
            table.add(glob(">"), slow).unwrap();
            table.add(glob(">"), fast).unwrap();
            for _ in 0..count {
                table.tell(&publication("x", bytes));
                let heard = hears.try_recv().expect("told at once");
                waiting.1.bytes.fetch_sub(heard.bytes(), Ordering::Relaxed);
            }
            assert_eq!(table.listeners.len(), 2);
            table.tell(&publication("x", bytes.max(1)));
            assert_eq!(table.listeners.len(), 1);
            let late = std::iter::from_fn(|| hears_late.try_recv().ok()).count();
            assert_eq!(late, count, "what waited for it comes yet");
            assert!(matches!(*waiting.0.last_word.lock(), Some(Refusal::Lagging)));
            assert!(hears.try_recv().is_ok());
        }
    }

    #[test]
    fn so_many_may_listen() {
        let mut table = Table::default();
        let mut add =
            |pattern: Stored| table.add(pattern, listener().0).map_err(|refusal| Status::from(refusal).code());
        for n in 0..limits::MAX_SUBSCRIPTIONS {
            let regex = n < limits::MAX_REGEX_ROUTES;
            let pattern = if regex { Stored::Regex(format!("^{n}$")) } else { Stored::Exact(format!("{n}")) };
            add(pattern).expect("there is room");
            if n == limits::MAX_REGEX_ROUTES {
                assert!(add(Stored::Regex("a".into())).is_err());
            }
        }
        assert_eq!(add(glob(">")), Err(tonic::Code::ResourceExhausted));
    }

    #[test]
    fn who_was_cut_off_has_a_place_until_its_stream_is_gone() {
        let mut table = Table::default();
        let names: Vec<QueueName> =
            (0..limits::MAX_SUBSCRIPTIONS).map(|_| table.add(glob(">"), listener().0).unwrap()).collect();
        table.cut_off(&names[0]);
        assert!(table.add(glob(">"), listener().0).is_err());
        table.leave(&names[0]);
        assert!(table.add(glob(">"), listener().0).is_ok());
    }
}
