//! The queue from submitting callers to the submitter's task. Adding an item takes one lock, and all items that arrive
//! while the task is busy share one wake-up. The submitter's window bounds its length.

use std::collections::VecDeque;
use std::future::poll_fn;
use std::sync::Arc;
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::SeqCst;
use std::task::Poll;

use futures::task::AtomicWaker;
use parking_lot::Mutex;
use tokio::sync::{Notify, Semaphore};
use wharf_base::types::limits;

/// The sending side.
pub struct Inbox<T> {
    /// Each item takes a permit, which the receiver returns when done. Closed when the receiver is dropped.
    pub window: Semaphore,
    /// The size of the items that hold permits.
    pub bytes: AtomicUsize,
    freed: Notify,
    /// `None` once the receiver is dropped.
    arrived: Mutex<Option<VecDeque<T>>>,
    waker: AtomicWaker,
}

/// The receiving side. After it is dropped, new items are discarded.
pub struct Receiver<T>(Arc<Inbox<T>>);

pub fn new<T>(window: usize) -> (Arc<Inbox<T>>, Receiver<T>) {
    let (window, arrived) = (Semaphore::new(window), Mutex::new(Some(VecDeque::new())));
    let inbox = Arc::new(Inbox {
        window,
        bytes: AtomicUsize::new(0),
        freed: Notify::new(),
        arrived,
        waker: AtomicWaker::new(),
    });
    (inbox.clone(), Receiver(inbox))
}

impl<T> Inbox<T> {
    pub fn is_too_large(&self) -> bool {
        self.bytes.load(SeqCst) >= limits::CLIENT_SUBMIT_WINDOW_BYTES && !self.window.is_closed()
    }

    pub async fn wait_until_smaller(&self) {
        while let freed = self.freed.notified()
            && self.is_too_large()
        {
            freed.await;
        }
    }

    pub fn put(&self, item: T) {
        let mut arrived = self.arrived.lock();
        let Some(items) = &mut *arrived else { return };
        items.push_back(item);
        let is_first = items.len() == 1;
        drop(arrived);
        if is_first {
            self.waker.wake();
        }
    }
}

impl<T> Receiver<T> {
    /// Moves all queued items to `to`. Returns false if there were none.
    pub fn take(&self, to: &mut VecDeque<T>) -> bool {
        match &mut *self.0.arrived.lock() {
            Some(items) if !items.is_empty() => {
                if to.is_empty() {
                    std::mem::swap(to, items);
                } else {
                    to.append(items);
                }
                true
            }
            _ => false,
        }
    }

    /// Waits for at least one item, and moves all queued items to `to`. Cancel safe.
    pub async fn wait(&self, to: &mut VecDeque<T>) {
        poll_fn(|context| {
            // Register before checking, or an item that arrives in between would not wake the task.
            self.0.waker.register(context.waker());
            if self.take(to) { Poll::Ready(()) } else { Poll::Pending }
        })
        .await;
    }

    /// Returns the permits of `count` finished items, which had this size in total.
    pub fn free_slots(&self, count: usize, bytes: usize) {
        if self.0.bytes.fetch_sub(bytes, SeqCst) >= limits::CLIENT_SUBMIT_WINDOW_BYTES {
            self.0.freed.notify_waiters();
        }
        self.0.window.add_permits(count);
    }
}

impl<T> Drop for Receiver<T> {
    fn drop(&mut self) {
        self.0.window.close();
        self.0.freed.notify_waiters();
        let left = self.0.arrived.lock().take();
        drop(left);
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;

    use super::*;

    #[test]
    fn freed_slots_can_be_reused() {
        let (inbox, inbox_rx) = new::<()>(2);
        inbox.window.try_acquire_many(2).expect("the window is empty").forget();
        assert!(inbox.window.try_acquire().is_err());
        inbox_rx.free_slots(1, 0);
        assert!(inbox.window.try_acquire().is_ok());
    }

    #[tokio::test]
    async fn items_arrive_in_order_and_are_dropped_with_the_receiver() {
        let (inbox, inbox_rx) = new(1000);
        let mut taken = VecDeque::new();
        assert!(inbox_rx.wait(&mut taken).now_or_never().is_none());
        let item = Arc::new(());
        let sender = tokio::spawn({
            let (inbox, item) = (inbox.clone(), item.clone());
            async move { (0..1000).for_each(|number| inbox.put((number, item.clone()))) }
        });
        while taken.len() < 1000 {
            inbox_rx.wait(&mut taken).await;
        }
        assert!(taken.iter().map(|(number, _)| *number).eq(0..1000));
        assert!(!inbox_rx.take(&mut taken));
        sender.await.expect("no panic");

        taken.clear();
        inbox.put((0, item.clone()));
        drop(inbox_rx);
        inbox.put((1, item.clone()));
        assert_eq!(Arc::strong_count(&item), 1);
        assert!(inbox.window.acquire().await.is_err(), "the window is closed");
    }
}
