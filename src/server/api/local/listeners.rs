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
use crate::raft::ring::Entry;

#[derive(Default)]
pub struct Listeners(Mutex<Table>);

#[derive(Default)]
struct Table {
    patterns: Patterns,
    listeners: BTreeMap<QueueName, (Stored, Listener)>,
    /// Open streams. Those of disconnected listeners count until they are dropped, because their queues still use
    /// memory.
    open: usize,
    /// The counter from which listener names are made.
    next: u64,
}

pub struct Listener {
    /// Empty: every kind.
    pub kinds: Vec<String>,
    pub labels: BTreeMap<String, String>,
    pub sender: mpsc::Sender<Arc<Publication>>,
    pub backlog: Arc<Backlog>,
}

/// State that a listener's table entry shares with its stream.
#[derive(Default)]
pub struct Backlog {
    pub bytes: AtomicUsize,
    /// Set before the channel closes.
    pub final_error: Mutex<Option<Refusal>>,
}

impl Listener {
    fn accepts(&self, kind: &str, labels: &BTreeMap<String, String>) -> bool {
        let kind = self.kinds.is_empty() || self.kinds.iter().any(|wanted| wanted == kind);
        kind && self.labels.iter().all(|(key, value)| labels.get(key) == Some(value))
    }

    /// Queues a publication. Returns false if the listener's queue is full.
    fn send(&self, publication: &Arc<Publication>) -> bool {
        let bytes = publication.bytes();
        let backlog = self.backlog.bytes.fetch_add(bytes, Ordering::Relaxed);
        // A single publication may exceed the limit.
        if backlog > 0 && backlog + bytes > limits::SUBSCRIPTION_QUEUE_BYTES {
            return false;
        }
        // A listener whose channel has closed is removed when its stream is dropped.
        !matches!(self.sender.try_send(publication.clone()), Err(TrySendError::Full(_)))
    }
}

impl Listeners {
    pub fn add(&self, raft: &raft::Handle, pattern: Stored, listener: Listener) -> Result<QueueName, Refusal> {
        let mut table = self.0.lock();
        let name = table.add(pattern, listener)?;
        raft.listen(true);
        Ok(name)
    }

    /// Whether this node has a matching listener, for each item.
    pub fn matches(&self, spoken: &[Spoken]) -> Vec<bool> {
        let table = self.0.lock();
        let wanted = |Spoken { subject, kind, labels }: &Spoken| {
            let mut found = table.patterns.matching(subject).into_iter().filter_map(|name| table.listeners.get(name));
            found.any(|(_, listener)| listener.accepts(kind, labels))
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

    /// Fans out publications until the node stops.
    pub async fn run(&self, raft: &raft::Handle) {
        let Ok(mut reader) = raft.publications().read(Revision(0)) else { return };
        loop {
            match reader.take() {
                Ok(taken) if taken.is_empty() => reader.changed().await,
                Ok(taken) => {
                    let mut table = self.0.lock();
                    taken.iter().for_each(|publication| table.send(publication));
                }
                Err(compacted) => {
                    self.0.lock().disconnect_all();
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
        let name = QueueName::parse(&format!("s{}", self.next)).expect("a valid name");
        self.patterns.insert(&name, &pattern);
        self.listeners.insert(name.clone(), (pattern, listener));
        self.open += 1;
        Ok(name)
    }

    /// Called when the listener's stream is dropped.
    fn leave(&mut self, name: &QueueName) {
        self.forget(name);
        self.open -= 1;
    }

    fn forget(&mut self, name: &QueueName) -> Option<Listener> {
        let (pattern, listener) = self.listeners.remove(name)?;
        self.patterns.remove(name, &pattern);
        Some(listener)
    }

    fn send(&mut self, publication: &Arc<Publication>) {
        let names: Vec<QueueName> = self.patterns.matching(&publication.subject).into_iter().cloned().collect();
        for name in names {
            let NewPackage { kind, labels, .. } = &publication.package;
            let slow = match self.listeners.get(&name) {
                Some((_, listener)) if listener.accepts(kind, labels) => !listener.send(publication),
                _ => false,
            };
            if slow {
                self.disconnect(&name);
            }
        }
    }

    /// Ends a listener's stream after the publications that are already queued.
    fn disconnect(&mut self, name: &QueueName) {
        if let Some(listener) = self.forget(name) {
            *listener.backlog.final_error.lock() = Some(Refusal::Lagging);
        }
    }

    /// Called when the ring has dropped publications before they were read.
    fn disconnect_all(&mut self) {
        let names: Vec<QueueName> = self.listeners.keys().cloned().collect();
        names.iter().for_each(|name| self.disconnect(name));
    }
}

#[cfg(test)]
mod tests {
    use tonic::Status;

    use super::*;

    fn listener() -> (Listener, mpsc::Receiver<Arc<Publication>>) {
        let (sender, received) = mpsc::channel(limits::SUBSCRIPTION_QUEUE);
        (Listener { kinds: Vec::new(), labels: BTreeMap::new(), sender, backlog: Arc::default() }, received)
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
    fn each_listener_receives_what_matches_its_filter() {
        let mut table = Table::default();
        let (all, mut all_rx) = listener();
        let (red, mut red_rx) = listener();
        let red = Listener { kinds: vec!["red".into()], labels: [("a".to_owned(), "b".to_owned())].into(), ..red };
        table.add(glob(">"), all).unwrap();
        table.add(glob("x.*"), red).unwrap();
        table.send(&publication("x.y", 1));
        let labels = [("a".to_owned(), "b".to_owned())].into();
        let package = NewPackage { kind: "red".into(), labels, ..NewPackage::default() };
        table.send(&Arc::new(Publication { package, ..Publication::clone(&publication("x.y", 1)) }));
        table.send(&publication("other", 1));
        let count = |received: &mut mpsc::Receiver<_>| std::iter::from_fn(|| received.try_recv().ok()).count();
        assert_eq!((count(&mut all_rx), count(&mut red_rx)), (3, 1));
    }

    #[test]
    fn a_slow_listener_is_disconnected_and_others_continue() {
        for (count, bytes) in [(limits::SUBSCRIPTION_QUEUE, 0), (63, 1 << 20)] {
            assert!(count * bytes <= limits::SUBSCRIPTION_QUEUE_BYTES);
            let mut table = Table::default();
            let ((slow, mut slow_rx), (fast, mut fast_rx)) = (listener(), listener());
            let backlog = (slow.backlog.clone(), fast.backlog.clone());
            table.add(glob(">"), slow).unwrap();
            table.add(glob(">"), fast).unwrap();
            for _ in 0..count {
                table.send(&publication("x", bytes));
                let received = fast_rx.try_recv().expect("delivered at once");
                backlog.1.bytes.fetch_sub(received.bytes(), Ordering::Relaxed);
            }
            assert_eq!(table.listeners.len(), 2);
            table.send(&publication("x", bytes.max(1)));
            assert_eq!(table.listeners.len(), 1);
            let late = std::iter::from_fn(|| slow_rx.try_recv().ok()).count();
            assert_eq!(late, count, "queued publications are still delivered");
            assert!(matches!(*backlog.0.final_error.lock(), Some(Refusal::Lagging)));
            assert!(fast_rx.try_recv().is_ok());
        }
    }

    #[test]
    fn the_number_of_listeners_is_limited() {
        let mut table = Table::default();
        let mut add =
            |pattern: Stored| table.add(pattern, listener().0).map_err(|refusal| Status::from(refusal).code());
        for n in 0..limits::MAX_SUBSCRIPTIONS {
            let regex = n < limits::MAX_REGEX_ROUTES;
            let pattern = if regex { Stored::Regex(format!("^{n}$")) } else { Stored::Exact(format!("{n}")) };
            add(pattern).expect("below the limit");
            if n == limits::MAX_REGEX_ROUTES {
                assert!(add(Stored::Regex("a".into())).is_err());
            }
        }
        assert_eq!(add(glob(">")), Err(tonic::Code::ResourceExhausted));
    }

    #[test]
    fn a_disconnected_listener_counts_until_its_stream_is_dropped() {
        let mut table = Table::default();
        let names: Vec<QueueName> =
            (0..limits::MAX_SUBSCRIPTIONS).map(|_| table.add(glob(">"), listener().0).unwrap()).collect();
        table.disconnect(&names[0]);
        assert!(table.add(glob(">"), listener().0).is_err());
        table.leave(&names[0]);
        assert!(table.add(glob(">"), listener().0).is_ok());
    }
}
