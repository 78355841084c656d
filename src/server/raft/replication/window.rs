//! Bounds the bytes of append requests that a follower has read but not answered.
//!
//! openraft bounds only their number, which is too much memory for a small node that receives the log faster than it can write it.

use std::collections::VecDeque;

use parking_lot::Mutex;
use tokio::sync::Semaphore;

const WINDOW_BYTES: usize = 16 << 20;

pub struct Window {
    free: Semaphore,
    /// The sizes of the unanswered requests, oldest first.
    sizes: Mutex<VecDeque<usize>>,
}

impl Window {
    pub fn new() -> Self {
        Self { free: Semaphore::new(WINDOW_BYTES), sizes: Mutex::default() }
    }

    /// Waits until a request fits. One that is larger than the window fits when it is alone.
    pub async fn enter(&self, bytes: usize) {
        let bytes = bytes.min(WINDOW_BYTES);
        self.free.acquire_many(bytes as u32).await.expect("it is never closed").forget();
        self.sizes.lock().push_back(bytes);
    }

    pub fn answered(&self) {
        self.free.add_permits(self.sizes.lock().pop_front().unwrap_or(0));
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;

    use super::*;

    #[test]
    fn a_request_waits_until_enough_earlier_ones_are_answered() {
        let window = Window::new();
        let enters = |bytes| window.enter(bytes).now_or_never().is_some();
        assert!(enters(1) && enters(WINDOW_BYTES - 1) && !enters(1));
        window.answered();
        assert!(!enters(2));
        window.answered();
        assert!(enters(2 * WINDOW_BYTES));
    }
}
