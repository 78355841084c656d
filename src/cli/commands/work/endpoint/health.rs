//! Decides whether a response with an outage status counts as an attempt.
//!
//! A proxy answers 502 for a stopped application, but also for a job that crashes it. A stopped application fails every package,
//! whereas a bad package fails while others succeed. Only a bad package spends an attempt. No other failure comes here.

use std::collections::{HashMap, HashSet};
use std::time::Duration;

use tokio::time::Instant;

/// The endpoint is sick once this many different packages have failed in a row.
const SICK_AFTER: usize = 3;
/// A package is at fault once it has failed again this often, although others have succeeded meanwhile.
const KEEPS_FAILING: u32 = 2;
/// If only bad packages remain, nothing succeeds. They must still end, so an outage excuses a package for only this long.
const LONGEST_OUTAGE: Duration = Duration::from_secs(600);
const MAX_REMEMBERED: usize = 20_000;

/// A maintenance page. The application did not get the request, so this status has no time limit.
pub const UNAVAILABLE: u16 = 503;

#[derive(Default)]
pub struct Health {
    /// The packages that have failed since the last success, up to [`SICK_AFTER`].
    in_a_row: HashSet<String>,
    /// How many packages have failed both before and since the last success.
    failed_again: usize,
    /// When the latest successful request was sent. A stopping application still finishes its earlier requests.
    last_success: Option<Instant>,
    failures: HashMap<String, Failures>,
}

/// The failures of one package.
struct Failures {
    despite_successes: u32,
    first: Instant,
    /// The start of [`LONGEST_OUTAGE`].
    limited_since: Instant,
    last: Instant,
}

impl Health {
    pub fn is_sick(&self) -> bool {
        self.in_a_row.len() >= SICK_AFTER
    }

    /// Whether others have succeeded since this package failed. Its next failure then says nothing about the endpoint.
    pub fn is_suspect(&self, package: &str) -> bool {
        let failures = self.failures.get(package);
        failures.is_some_and(|known| self.last_success > Some(known.last) || known.despite_successes >= KEEPS_FAILING)
    }

    /// A request has ended otherwise than with an outage status.
    pub fn end_outage(&mut self) {
        self.in_a_row.clear();
    }

    pub fn succeeded(&mut self, sent: Instant) {
        self.end_outage();
        self.failed_again = 0;
        self.last_success = self.last_success.max(Some(sent));
    }

    /// Records a response with an outage status, and returns whether it counts as an attempt.
    pub fn failed(&mut self, package: &str, status: u16, now: Instant) -> bool {
        if !self.is_sick() && !self.is_suspect(package) {
            self.in_a_row.insert(package.to_owned());
        }
        if self.failures.len() >= MAX_REMEMBERED {
            self.forget_older_half();
        }
        let is_sick = self.is_sick();
        let failures = self.failures.entry(package.to_owned()).or_insert(Failures {
            despite_successes: 0,
            first: now,
            limited_since: now,
            last: now,
        });
        let previous = std::mem::replace(&mut failures.last, now);
        self.failed_again += usize::from(self.last_success > Some(previous));
        // If the application recovers briefly between two outages, those successes must not condemn every later probe.
        let may_be_outage = is_sick || self.failed_again >= SICK_AFTER;
        let others_succeed = self.last_success > Some(if may_be_outage { previous } else { failures.first });
        failures.despite_successes += u32::from(others_succeed);
        if status == UNAVAILABLE {
            failures.limited_since = now;
        }
        (others_succeed && failures.despite_successes >= KEEPS_FAILING)
            || now - failures.limited_since >= LONGEST_OUTAGE
    }

    fn forget_older_half(&mut self) {
        let mut times: Vec<_> = self.failures.values().map(|failures| failures.last).collect();
        let median = *times.select_nth_unstable(self.failures.len() / 2).1;
        self.failures.retain(|_, failures| failures.last > median);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Plays one event per second: `+` is a success, a lowercase letter a 503 for that package, and an uppercase one a 502.
    /// Returns the events, with `.` in place of each failure that does not count.
    fn counted(events: &str) -> String {
        let (mut health, start) = (Health::default(), Instant::now());
        let play = |(second, event): (usize, char)| {
            let now = start + Duration::from_secs(second as u64);
            if event == '+' {
                health.succeeded(now);
                return event;
            }
            let status = if event.is_uppercase() { 502 } else { UNAVAILABLE };
            if health.failed(&event.to_ascii_uppercase().to_string(), status, now) { event } else { '.' }
        };
        events.chars().enumerate().map(play).collect()
    }

    #[test]
    fn only_bad_packages_spend_attempts() {
        for (why, events, expected) in [
            ("a deploy behind a proxy", "+ABCDABCDABCD+", "+............+"),
            ("a deploy on a quiet queue", "+AAAAAA+", "+......+"),
            ("a package that crashes the application", "A+A+AAA", ".+.+AAA"),
            ("a bad package that is left alone", "A+AAA", ".+.AA"),
            ("many bad packages among good ones", "abcd+abcd+abcd+abcd", "....+....+abcd+abcd"),
            ("an outage after bad packages", "ab+ab+abcdefcdef", "..+..+ab........"),
            ("two outages", "ABCABC+ABCABCABC", "......+........."),
        ] {
            assert_eq!(counted(events), expected, "{why}");
        }
    }

    #[test]
    fn probes_spend_attempts_after_the_longest_outage() {
        assert_eq!(counted(&"ABC".repeat(201)), ".".repeat(600) + "ABC");
    }

    #[test]
    fn a_maintenance_page_has_no_time_limit() {
        assert_eq!(counted(&("abc".repeat(400) + "ABC")), ".".repeat(1203));
    }

    #[test]
    fn a_request_from_before_the_outage_condemns_no_package() {
        let (mut health, start) = (Health::default(), Instant::now());
        for second in 1..10 {
            assert!(!health.failed("a", 502, start + Duration::from_secs(second)));
            health.succeeded(start);
        }
    }

    #[test]
    fn the_memory_is_bounded() {
        let (mut health, start) = (Health::default(), Instant::now());
        for number in 0..=MAX_REMEMBERED {
            health.failed(&number.to_string(), 502, start + Duration::from_millis(number as u64));
        }
        assert_eq!(health.failures.len(), MAX_REMEMBERED / 2);
    }
}
