//! The restart policy of a component, with exponential backoff.

use std::time::Duration;

use wharf_base::types::limits;

use super::manifest::Restart;

/// What to do after a program has exited.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Next {
    Done,
    /// Restart it after this delay.
    Again(Duration),
    GivenUp,
}

/// Counts the restarts of one instance, and computes their delays.
#[derive(Debug)]
pub struct Restarts {
    restart: Restart,
    max: Option<u32>,
    in_a_row: u32,
    total: u32,
}

impl Restarts {
    pub fn new(restart: Restart, max: Option<u32>) -> Self {
        Self { restart, max, in_a_row: 0, total: 0 }
    }

    /// Decides what follows an exit, given how long the program ran.
    pub fn ended(&mut self, success: bool, run_time: Duration) -> Next {
        match (self.restart, success) {
            (Restart::OnFailure | Restart::Never, true) => return Next::Done,
            (Restart::Never, false) => return Next::GivenUp,
            (Restart::OnFailure, false) | (Restart::Always, _) => {}
        }
        if run_time >= Duration::from_millis(limits::MONITOR_STABLE_UPTIME_MS) {
            self.in_a_row = 0;
        }
        if self.max.is_some_and(|max| self.in_a_row >= max) {
            return Next::GivenUp;
        }
        let pause = limits::MONITOR_RESTART_FIRST_MS.saturating_mul(1 << self.in_a_row.min(32));
        self.in_a_row += 1;
        self.total += 1;
        Next::Again(Duration::from_millis(pause.min(limits::MONITOR_RESTART_MAX_MS)))
    }

    /// The total number of restarts.
    pub fn total(&self) -> u32 {
        self.total
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SOON: Duration = Duration::from_millis(10);

    #[test]
    fn delays_double_until_a_long_run_resets_them() {
        let mut restarts = Restarts::new(Restart::OnFailure, None);
        let pauses: Vec<u64> = std::iter::from_fn(|| match restarts.ended(false, SOON) {
            Next::Again(pause) => Some(pause.as_millis() as u64),
            _ => None,
        })
        .take(8)
        .collect();
        assert_eq!(pauses[..3], [1, 2, 4].map(|times| times * limits::MONITOR_RESTART_FIRST_MS));
        assert_eq!(pauses[6..], [limits::MONITOR_RESTART_MAX_MS; 2]);
        let long_run = Duration::from_millis(limits::MONITOR_STABLE_UPTIME_MS);
        assert_eq!(
            restarts.ended(false, long_run),
            Next::Again(Duration::from_millis(limits::MONITOR_RESTART_FIRST_MS)),
            "the delay is reset"
        );
        assert_eq!(restarts.total(), 9);
        assert_eq!(restarts.ended(true, SOON), Next::Done);
    }

    #[test]
    fn the_policy_decides_when_to_give_up() {
        let mut few = Restarts::new(Restart::OnFailure, Some(2));
        assert!(matches!(few.ended(false, SOON), Next::Again(_)));
        assert!(matches!(few.ended(false, SOON), Next::Again(_)));
        assert_eq!(few.ended(false, SOON), Next::GivenUp);
        assert_eq!(Restarts::new(Restart::Never, None).ended(false, SOON), Next::GivenUp);
        assert!(matches!(Restarts::new(Restart::Always, None).ended(true, SOON), Next::Again(_)));
    }
}
