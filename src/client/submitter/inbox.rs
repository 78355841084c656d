//! The way from whoever submits to the submitter's task: one lock to hand in, and one wake-up for all that arrives while the
//! task is busy. The submitter's window bounds what it holds.

use std::collections::VecDeque;
use std::future::poll_fn;
use std::sync::Arc;
use std::task::Poll;

use futures::task::AtomicWaker;
use parking_lot::Mutex;
use tokio::sync::Semaphore;

/// Where things are handed in.
pub struct Inbox<T> {
    /// Whoever hands something in takes room here, and who is done with it gives the room back. Closed once nobody takes any more.
    pub window: Semaphore,
    /// None: nobody takes any more.
    arrived: Mutex<Option<VecDeque<T>>>,
    taker: AtomicWaker,
}

/// Where they are taken. Once it is dropped, whatever is handed in is dropped, too.
pub struct Outlet<T>(Arc<Inbox<T>>);

pub fn new<T>(window: usize) -> (Arc<Inbox<T>>, Outlet<T>) {
    let (window, arrived) = (Semaphore::new(window), Mutex::new(Some(VecDeque::new())));
    let inbox = Arc::new(Inbox { window, arrived, taker: AtomicWaker::new() });
    (inbox.clone(), Outlet(inbox))
}

impl<T> Inbox<T> {
    pub fn put(&self, item: T) {
        let mut arrived = self.arrived.lock();
        let Some(items) = &mut *arrived else { return };
        items.push_back(item);
        let is_first = items.len() == 1;
        drop(arrived);
        if is_first {
            self.taker.wake();
        }
    }
}

impl<T> Outlet<T> {
    /// Appends all that arrived. False: there is nothing.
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

    /// Appends all that arrived, once there is something. Cancel safe.
    pub async fn wait(&self, to: &mut VecDeque<T>) {
        poll_fn(|context| {
            // Before it looks, or what arrives in between would wake nobody.
            self.0.taker.register(context.waker());
            if self.take(to) { Poll::Ready(()) } else { Poll::Pending }
        })
        .await;
    }

    /// So many of the things that were taken are done with: others have room.
    pub fn make_room(&self, things: usize) {
        self.0.window.add_permits(things);
    }
}

impl<T> Drop for Outlet<T> {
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
    fn there_is_room_again_for_what_is_done_with() {
        let (inbox, outlet) = new::<()>(2);
        inbox.window.try_acquire_many(2).expect("there is room at first").forget();
        assert!(inbox.window.try_acquire().is_err());
        outlet.make_room(1);
        assert!(inbox.window.try_acquire().is_ok());
    }

    #[tokio::test]
    async fn all_is_taken_in_order_and_nothing_stays_when_nobody_takes() {
        let (inbox, outlet) = new(1000);
        let mut taken = VecDeque::new();
        assert!(outlet.wait(&mut taken).now_or_never().is_none());
        let item = Arc::new(());
        let putter = tokio::spawn({
            let (inbox, item) = (inbox.clone(), item.clone());
            async move { (0..1000).for_each(|number| inbox.put((number, item.clone()))) }
        });
        while taken.len() < 1000 {
            outlet.wait(&mut taken).await;
        }
        assert!(taken.iter().map(|(number, _)| *number).eq(0..1000));
        assert!(!outlet.take(&mut taken));
        putter.await.expect("no panic");

        taken.clear();
        inbox.put((0, item.clone()));
        drop(outlet);
        inbox.put((1, item.clone()));
        assert_eq!(Arc::strong_count(&item), 1);
        assert!(inbox.window.acquire().await.is_err(), "there is no room any more");
    }
}
