//! What a node tells of besides packages, kept for a while as it applied it: many read it, each at its own pace.
//!
//! Invariants: a ring holds every entry from its oldest revision on, each once, in order. A reader that it has left behind is told
//! so. What is kept is bounded by number and by bytes, and so are its readers; apply never waits for them.
//!
//! Absent on purpose: whom an entry concerns. Packages change far more often and have a ring that knows (`changes`).

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use parking_lot::Mutex;
use tokio::sync::watch;
use wharf_base::types::{Revision, limits};
use wharf_machine::{AttributeChange, Publication};

use super::changes::{Bounds, Compacted, Full};

/// What a ring may hold.
pub trait Entry {
    /// Later ones have higher ones.
    fn revision(&self) -> Revision;
    /// About what it keeps in memory.
    fn bytes(&self) -> usize;
}

/// See the module.
pub struct Ring<T> {
    kept: Mutex<Kept<T>>,
    /// The revision of the last entry; or of the state that came anew.
    news: watch::Sender<u64>,
    readers: AtomicUsize,
    most_readers: usize,
}

struct Kept<T> {
    entries: VecDeque<Arc<T>>,
    bytes: usize,
    bounds: Bounds,
    /// From this revision on nothing is missing.
    oldest: u64,
}

impl<T: Entry> Ring<T> {
    pub fn new(bounds: Bounds, most_readers: usize) -> Arc<Self> {
        let kept = Kept { entries: VecDeque::new(), bytes: 0, bounds, oldest: 1 };
        Arc::new(Self {
            kept: Mutex::new(kept),
            news: watch::Sender::new(0),
            readers: AtomicUsize::new(0),
            most_readers,
        })
    }

    /// Takes what a batch gave. Never waits.
    pub fn append(&self, entries: Vec<T>) {
        let Some(last) = entries.last().map(|entry| entry.revision().0) else { return };
        self.kept.lock().push(entries);
        self.news.send_replace(last);
    }

    /// The state was replaced: what led to it is not known here.
    pub fn restart(&self, revision: Revision) {
        let mut kept = self.kept.lock();
        (kept.oldest, kept.bytes) = (revision.0 + 1, 0);
        kept.entries.clear();
        drop(kept);
        self.news.send_replace(revision.0);
    }

    pub fn is_read(&self) -> bool {
        self.readers.load(Ordering::Relaxed) > 0
    }

    /// A reader that begins at `start`.
    pub fn read(self: &Arc<Self>, start: Revision) -> Result<Reader<T>, Full> {
        if self.readers.fetch_add(1, Ordering::Relaxed) >= self.most_readers {
            self.readers.fetch_sub(1, Ordering::Relaxed);
            return Err(Full { limit: self.most_readers });
        }
        let news = self.news.subscribe();
        Ok(Reader { ring: self.clone(), news, next: start.0 })
    }
}

impl<T: Entry> Kept<T> {
    fn push(&mut self, entries: Vec<T>) {
        for entry in entries {
            self.bytes += entry.bytes();
            self.entries.push_back(Arc::new(entry));
        }
        while self.entries.len() > self.bounds.count || self.bytes > self.bounds.bytes {
            let Some(first) = self.entries.pop_front() else { break };
            self.bytes -= first.bytes();
            self.oldest = first.revision().0 + 1;
        }
    }
}

/// One who reads along. Dropping it lets its place go.
pub struct Reader<T> {
    ring: Arc<Ring<T>>,
    news: watch::Receiver<u64>,
    next: u64,
}

impl<T: Entry> Reader<T> {
    /// What is new since the last look, some of it at a time. Moves on.
    pub fn take(&mut self) -> Result<Vec<Arc<T>>, Compacted> {
        self.news.mark_unchanged();
        let kept = self.ring.kept.lock();
        if self.next < kept.oldest {
            return Err(Compacted { oldest: Revision(kept.oldest) });
        }
        let first = kept.entries.partition_point(|entry| entry.revision().0 < self.next);
        let taken: Vec<_> = kept.entries.range(first..).take(limits::CHANGES_A_READ).cloned().collect();
        if let Some(last) = taken.last() {
            self.next = last.revision().0 + 1;
        }
        Ok(taken)
    }

    /// Leaves out what it was left behind by.
    pub fn go_on_at(&mut self, revision: Revision) {
        self.next = self.next.max(revision.0);
    }

    /// Waits until something came since the last look.
    pub async fn changed(&mut self) {
        // The ring lives as long as its reader.
        let _ = self.news.changed().await;
    }
}

impl<T> Drop for Reader<T> {
    fn drop(&mut self) {
        self.ring.readers.fetch_sub(1, Ordering::Relaxed);
    }
}

impl Entry for AttributeChange {
    fn revision(&self) -> Revision {
        self.revision
    }

    fn bytes(&self) -> usize {
        size_of::<Self>() + self.attribute.bytes()
    }
}

impl Entry for Publication {
    fn revision(&self) -> Revision {
        self.revision
    }

    fn bytes(&self) -> usize {
        let labels: usize = self.package.labels.iter().map(|(key, value)| key.len() + value.len()).sum();
        size_of::<Self>() + self.subject.len() + self.package.id.len() + self.package.payload.len() + labels
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    struct Told(u64);

    impl Entry for Told {
        fn revision(&self) -> Revision {
            Revision(self.0)
        }

        fn bytes(&self) -> usize {
            10
        }
    }

    fn ring(count: usize, bytes: usize) -> Arc<Ring<Told>> {
        Ring::new(Bounds { count, bytes }, 2)
    }

    fn taken(reader: &mut Reader<Told>) -> Result<Vec<u64>, u64> {
        reader.take().map(|all| all.iter().map(|told| told.0).collect()).map_err(|compacted| compacted.oldest.0)
    }

    #[tokio::test]
    async fn each_reads_all_from_where_it_begins() {
        let ring = ring(100, 1000);
        let (mut early, mut late) = (ring.read(Revision(1)).unwrap(), ring.read(Revision(7)).unwrap());
        assert!(matches!(ring.read(Revision(1)), Err(Full { limit: 2 })));
        assert_eq!(taken(&mut early), Ok(vec![]));
        ring.append(vec![Told(3), Told(7)]);
        early.changed().await;
        assert_eq!(taken(&mut early), Ok(vec![3, 7]));
        assert_eq!(taken(&mut late), Ok(vec![7]));
        ring.append(vec![]);
        ring.append(vec![Told(9)]);
        assert_eq!((taken(&mut early), taken(&mut late)), (Ok(vec![9]), Ok(vec![9])));
        drop(late);
        assert!(ring.read(Revision(1)).is_ok());
    }

    #[test]
    fn who_is_left_behind_is_told() {
        for ring in [ring(2, 1000), ring(100, 29)] {
            let mut reader = ring.read(Revision(1)).unwrap();
            ring.append(vec![Told(1), Told(2), Told(3)]);
            assert_eq!(taken(&mut reader), Err(2));
            reader.go_on_at(Revision(2));
            assert_eq!(taken(&mut reader), Ok(vec![2, 3]));
            ring.restart(Revision(10));
            assert_eq!(taken(&mut reader), Err(11));
            reader.go_on_at(Revision(11));
            assert_eq!(taken(&mut reader), Ok(vec![]));
        }
    }

    #[test]
    fn so_much_is_kept_and_so_many_may_read() {
        let last = limits::ATTRIBUTE_CHANGES_KEPT.max(limits::PUBLICATIONS_KEPT_BYTES / 10) as u64 + 1;
        for (count, bytes, kept) in [
            (limits::ATTRIBUTE_CHANGES_KEPT, usize::MAX, limits::ATTRIBUTE_CHANGES_KEPT),
            (limits::PUBLICATIONS_KEPT, limits::PUBLICATIONS_KEPT_BYTES, limits::PUBLICATIONS_KEPT),
            (usize::MAX, limits::PUBLICATIONS_KEPT_BYTES, limits::PUBLICATIONS_KEPT_BYTES / 10),
        ] {
            let ring = ring(count, bytes);
            ring.append((1..=last).map(Told).collect());
            let kept = kept as u64;
            assert_eq!(taken(&mut ring.read(Revision(last - kept)).unwrap()), Err(last - kept + 1));
            assert!(taken(&mut ring.read(Revision(last - kept + 1)).unwrap()).is_ok());
        }
        let ring = Ring::<Told>::new(Bounds { count: 1, bytes: 1 }, limits::MAX_ATTRIBUTE_WATCHES);
        let readers: Vec<_> = (0..limits::MAX_ATTRIBUTE_WATCHES).map(|_| ring.read(Revision(1)).unwrap()).collect();
        assert!(ring.read(Revision(1)).is_err());
        drop(readers);
        assert!(ring.read(Revision(1)).is_ok());
    }

    #[test]
    fn many_come_some_at_a_time() {
        let many = limits::CHANGES_A_READ as u64 + 1;
        let ring = ring(many as usize, usize::MAX);
        let mut reader = ring.read(Revision(0).max(Revision(1))).unwrap();
        ring.append((1..=many).map(Told).collect());
        assert_eq!(taken(&mut reader).unwrap().len(), limits::CHANGES_A_READ);
        assert_eq!(taken(&mut reader), Ok(vec![many]));
    }
}
