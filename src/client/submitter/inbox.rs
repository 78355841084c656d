//! The queue from submitting callers to the submitter's task. Adding an item takes one lock, and all items that arrive
//! while the task is busy share one wake-up. The submitter's window bounds its length.

use std::collections::VecDeque;
use std::future::poll_fn;
use std::sync::Arc;
use std::task::Poll;

use futures::task::AtomicWaker;
use parking_lot::Mutex;
use tokio::sync::Semaphore;

/// The sending side.
pub struct Inbox<T> {
    /// Each item takes a permit, which the receiver returns when done. Closed when the receiver is dropped.
    pub window: Semaphore,
    /// `None` once the receiver is dropped.
    arrived: Mutex<Option<VecDeque<T>>>,
    waker: AtomicWaker,
}

/// The receiving side. After it is dropped, new items are discarded.
pub struct Receiver<T>(Arc<Inbox<T>>);

pub fn new<T>(window: usize) -> (Arc<Inbox<T>>, Receiver<T>) {
    let (window, arrived) = (Semaphore::new(window), Mutex::new(Some(VecDeque::new())));
    let inbox = Arc::new(Inbox { window, arrived, waker: AtomicWaker::new() });
    (inbox.clone(), Receiver(inbox))
}

impl<T> Inbox<T> {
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

    /// Returns the permits of `count` finished items.
    pub fn free_slots(&self, count: usize) {
        self.0.window.add_permits(count);
    }
}

impl<T> Drop for Receiver<T> {
    fn drop(&mut self) {
        self.0.window.close();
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
        inbox_rx.free_slots(1);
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
