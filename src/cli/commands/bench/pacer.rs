//! A timer with microsecond precision, for sending packages at a fixed rate.
//!
//! Tokio's timers have millisecond resolution, which would account for half of the measured latency.

use std::io;
use std::os::fd::OwnedFd;

use tokio::io::unix::AsyncFd;
use tokio::time::Instant;

/// A timer for one task. Without timerfd, it falls back to the runtime's.
pub struct Pacer(#[cfg_attr(not(target_os = "linux"), allow(dead_code))] Option<AsyncFd<OwnedFd>>);

impl Pacer {
    #[allow(deprecated, reason = "`AsyncFd::new` is sound for an `OwnedFd`")]
    pub fn new() -> io::Result<Self> {
        #[cfg(target_os = "linux")]
        if !wharf_base::platform::is_portable() {
            use rustix::time::{TimerfdClockId, TimerfdFlags, timerfd_create};
            let timer = timerfd_create(TimerfdClockId::Monotonic, TimerfdFlags::NONBLOCK | TimerfdFlags::CLOEXEC)?;
            return Ok(Self(Some(AsyncFd::new(timer)?)));
        }
        Ok(Self(None))
    }

    /// Waits until `due`. Returns immediately if it has passed.
    pub async fn until(&mut self, due: Instant) -> io::Result<()> {
        loop {
            let left = due.saturating_duration_since(Instant::now());
            if left.is_zero() {
                return Ok(());
            }
            #[cfg(target_os = "linux")]
            if let Some(timer) = &self.0 {
                use rustix::time::{Itimerspec, TimerfdTimerFlags, Timespec, timerfd_settime};
                let once = Itimerspec {
                    it_interval: Timespec::default(),
                    it_value: left.try_into().map_err(io::Error::other)?,
                };
                timerfd_settime(timer.get_ref(), TimerfdTimerFlags::empty(), &once)?;
                // Setting the timer resets its expiry count, so there is nothing to read.
                timer.readable().await?.clear_ready();
                continue;
            }
            tokio::time::sleep(left).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use futures::FutureExt;

    use super::*;

    #[tokio::test]
    async fn never_returns_early_and_does_not_wait_when_late() {
        let mut pacer = Pacer::new().expect("the kernel has timers");
        let began = Instant::now();
        for step in 1..=20 {
            let due = began + Duration::from_micros(700 * step);
            pacer.until(due).await.expect("it ticks");
            assert!(Instant::now() >= due);
        }
        pacer.until(began).now_or_never().expect("at once").expect("it is past");
    }
}
