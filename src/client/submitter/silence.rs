//! How long a node that owes answers may say nothing.
//!
//! A leader with more producers than it can serve answers each of them rarely. To ask the other nodes about it all the time, or
//! to send everything again, would only slow it further. So the times follow what answers have been taking, and double after
//! each stream that was given up, as TCP's do (RFC 6298). A connection that is dead is found by its own pings.

use std::time::Duration;

use tokio::time::Instant;
use wharf_base::env::link::Rate;
use wharf_base::types::limits;

use crate::doubt::{DOUBT, LOOK_AGAIN};

const LEAST: Duration = Duration::from_millis(limits::CLIENT_SILENCE_MS);
const MOST: Duration = LEAST.saturating_mul(8);

/// See the module. Of one submitter, from stream to stream.
pub struct Silence {
    /// What the last answer took.
    usual: Duration,
    /// So much longer than that a stream may be silent.
    limit: Duration,
    doubted_at: Instant,
    dead_at: Instant,
    /// How long the largest unanswered request may take on a slow link.
    transfer: Duration,
}

/// What a silence means by now.
#[derive(Debug, PartialEq, Eq)]
pub enum Verdict {
    Usual,
    /// The other nodes are to be asked who leads.
    Doubted,
    Dead,
}

impl Silence {
    pub fn new(now: Instant) -> Self {
        Self {
            usual: Duration::ZERO,
            limit: LEAST,
            doubted_at: now + DOUBT,
            dead_at: now + LEAST,
            transfer: Duration::ZERO,
        }
    }

    /// An answer is owed from now on.
    pub fn begin(&mut self, now: Instant) {
        (self.doubted_at, self.dead_at) = (now + self.usual + DOUBT, now + self.usual + self.limit);
    }

    /// A request of this size is sent. `alone`: all earlier ones are answered.
    pub fn sending(&mut self, bytes: usize, alone: bool) {
        let earlier = if alone { Duration::ZERO } else { self.transfer };
        self.transfer = earlier.max(Rate::CLIENT.time_for(bytes as u64));
    }

    pub fn answered(&mut self, took: Duration, now: Instant) {
        (self.usual, self.limit) = (took.min(MOST), LEAST);
        self.begin(now);
    }

    /// When it is to be judged next.
    pub fn due(&self) -> Instant {
        self.doubted_at.min(self.dead_at + self.transfer)
    }

    pub fn judge(&mut self, now: Instant) -> Verdict {
        if self.dead_at + self.transfer <= now {
            self.limit = (2 * self.limit).min(MOST);
            Verdict::Dead
        } else if self.doubted_at <= now {
            self.doubted_at = now + LOOK_AGAIN;
            Verdict::Doubted
        } else {
            Verdict::Usual
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// After how long a silence is doubted, and after how long it is dead.
    fn times(silence: &mut Silence) -> (Duration, Duration) {
        let began = Instant::now();
        silence.begin(began);
        assert_eq!(silence.judge(began), Verdict::Usual);
        let doubted = silence.due() - began;
        while silence.judge(silence.due()) == Verdict::Doubted {}
        (doubted, silence.due() - began)
    }

    #[test]
    fn a_node_that_has_been_slow_is_given_as_much_longer() {
        let mut silence = Silence::new(Instant::now());
        for took in [2_000, 5, 9_000, 0].map(Duration::from_millis) {
            silence.answered(took, Instant::now());
            assert_eq!(times(&mut silence), (took + DOUBT, took + LEAST));
        }
    }

    #[test]
    fn after_each_silent_stream_the_next_has_twice_the_time() {
        let mut silence = Silence::new(Instant::now());
        for factor in [1, 2, 4, 8, 8] {
            assert_eq!(times(&mut silence), (DOUBT, factor * LEAST));
        }
    }
}
