//! The listeners (open `Subscribe` streams) of this node, and the task that fans publications out to them.
//!
//! Each listener has a bounded queue. One that fills its queue is disconnected, so it cannot slow down the others.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use parking_lot::Mutex;
use tokio::sync::mpsc;
use tokio::sync::mpsc::error::TrySendError;
use wharf_base::proto::internal::Spoken;
use wharf_base::proto::internal::route::Pattern as Stored;
use wharf_base::types::{QueueName, Revision, limits};
use wharf_machine::Publication;
use wharf_machine::command::NewPackage;
use wharf_machine::pattern::Patterns;

use crate::api::errors::Refusal;
use crate::raft;
use crate::raft::apply::ring::Entry;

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

pub struct Listener {
    /// Empty: every kind.
    pub kinds: Vec<String>,
    pub labels: BTreeMap<String, String>,
    pub heard: mpsc::Sender<Arc<Publication>>,
    pub waiting: Arc<Waiting>,
}

/// What stands between a listener and its stream.
#[derive(Default)]
pub struct Waiting {
    pub bytes: AtomicUsize,
    /// Why it ends; set before it does.
    pub last_word: Mutex<Option<Refusal>>,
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
    pub fn add(&self, raft: &raft::Handle, pattern: Stored, listener: Listener) -> Result<QueueName, Refusal> {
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

    pub fn remove(&self, raft: &raft::Handle, name: &QueueName) {
        let mut table = self.0.lock();
        table.leave(name);
        if table.listeners.is_empty() {
            raft.listen(false);
        }
    }

    /// Tells listeners for as long as the node lives.
    pub async fn run(&self, raft: &raft::Handle) {
        let Ok(mut reader) = raft.publications().read(Revision(0)) else { return };
        loop {
            match reader.take() {
                Ok(taken) if taken.is_empty() => reader.changed().await,
                Ok(taken) => {
                    let mut table = self.0.lock();
                    taken.iter().for_each(|publication| table.tell(publication));
                }
                Err(compacted) => {
                    self.0.lock().cut_off_all();
                    reader.go_on_at(compacted.oldest);
                }
            }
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

#[cfg(test)]
mod tests {
    use tonic::Status;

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
