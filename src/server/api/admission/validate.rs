//! Validates request fields before anything is proposed. [`Problems`] collects the violations, so that one error names
//! many, each with its path in the request.
//!
//! Paths are formatted only for violations, and for at most `MAX_PROBLEMS`. The state machine checks whatever depends
//! on state, such as a queue's existence and its own limits.

use std::collections::BTreeMap;
use std::fmt::{self, Display};

use prost_types::{Duration, Timestamp};
use wharf_base::types::{QueueName, Wall, limits};
use wharf_machine::pattern;

use crate::api::errors::Refusal;
use crate::dispatch;
use crate::raft::handle::ProposeError;

/// The last millisecond of the year 9999, which is the end of the range of `google.protobuf.Timestamp`.
const LATEST_TIME: Wall = Wall(253_402_300_799_999);
/// The longest delay or TTL. It ends before [`LATEST_TIME`], and needs no clock, so a retried request gets the same
/// verdict on every node.
const MAX_DELAY_YEARS: u64 = 7_000;
const MAX_DELAY_MS: u64 = MAX_DELAY_YEARS * 31_557_600_000;

/// The path prefix of a field, such as `packages[3].`.
#[derive(Clone, Copy)]
pub enum At {
    Top,
    Item(&'static str, usize),
    In(&'static str),
    /// A field of a list item.
    Below(&'static str, usize, &'static str),
    /// A child of a completion, which may itself be a list item.
    ChildOf(&'static str, Option<usize>, usize),
}

impl At {
    /// The path of a child of the completion at this path.
    pub fn child(self, index: usize) -> Self {
        match self {
            At::Item(list, place) => At::ChildOf(list, Some(place), index),
            At::In(field) => At::ChildOf(field, None, index),
            at => at,
        }
    }
}

impl Display for At {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            At::Top => Ok(()),
            At::Item(list, index) => write!(f, "{list}[{index}]."),
            At::In(field) => write!(f, "{field}."),
            At::Below(list, index, field) => write!(f, "{list}[{index}].{field}."),
            At::ChildOf(list, Some(place), index) => write!(f, "{list}[{place}].children[{index}]."),
            At::ChildOf(field, None, index) => write!(f, "{field}.children[{index}]."),
        }
    }
}

/// The problems of one request.
#[derive(Default, Debug)]
pub struct Problems {
    bad: Vec<(String, String)>,
    /// The request must be refused for lack of disk space.
    disk_full: bool,
    /// The last queue name that was already canonical, or empty. The next item usually repeats it.
    queue: String,
}

impl Problems {
    pub fn is_empty(&self) -> bool {
        self.bad.is_empty() && !self.disk_full
    }

    pub fn extend(&mut self, others: &Problems) {
        self.bad.extend_from_slice(&others.bad);
        self.bad.truncate(limits::MAX_PROBLEMS);
        self.disk_full |= others.disk_full;
    }

    /// Fails if there are any problems.
    pub fn check(self) -> Result<(), Refusal> {
        if !self.bad.is_empty() {
            return Err(Refusal::BadFields(self.bad));
        }
        if self.disk_full { Err(ProposeError::DiskFull.into()) } else { Ok(()) }
    }

    /// Like [`Self::check`], for the outcome of one settlement.
    pub fn refusal(self) -> Option<dispatch::Refusal> {
        if !self.bad.is_empty() {
            return Some(dispatch::Refusal::Fields(self.bad));
        }
        self.disk_full.then_some(dispatch::Refusal::Propose(ProposeError::DiskFull))
    }

    /// Refuses the request with `DISK_FULL`, unless it has other problems.
    pub fn disk_full(&mut self) {
        self.disk_full = true;
    }

    pub fn bad(&mut self, at: At, field: impl Display, problem: impl Display) {
        if self.bad.len() < limits::MAX_PROBLEMS {
            self.bad.push((format!("{at}{field}"), problem.to_string()));
        }
    }

    /// Returns a queue's canonical name. An invalid name is recorded as a problem and returned unchanged.
    pub fn queue(&mut self, at: At, field: &str, text: &str) -> String {
        self.own_queue(at, field, text.to_owned())
    }

    /// Like [`Self::queue`], but reuses the string, which is usually canonical already.
    pub fn own_queue(&mut self, at: At, field: &str, mut text: String) -> String {
        if !text.is_empty() && text == self.queue {
            return text;
        }
        match QueueName::canonical(&text).map(str::len) {
            Ok(len) if len == text.len() => {
                self.queue.clone_from(&text);
                text
            }
            Ok(len) => text.split_off(text.len() - len),
            Err(error) => {
                self.bad(at, field, error);
                text
            }
        }
    }

    /// Like [`Self::queue`], but the name may be empty.
    pub fn queue_or_none(&mut self, at: At, field: &str, text: &str) -> String {
        if text.is_empty() { String::new() } else { self.queue(at, field, text) }
    }

    /// Returns a queue's canonical name or a subject. It may be empty.
    pub fn destination_or_none(&mut self, at: At, field: &str, text: &str) -> String {
        if text.is_empty() {
            return String::new();
        }
        pattern::destination(text).unwrap_or_else(|problem| {
            self.bad(at, field, problem);
            text.to_owned()
        })
    }

    /// Checks a required package id.
    pub fn id(&mut self, at: At, id: &str) {
        if id.is_empty() {
            self.bad(at, "id", "must not be empty");
        }
        self.id_or_none(at, id);
    }

    /// Checks an optional package id.
    pub fn id_or_none(&mut self, at: At, id: &str) {
        self.key(at, "id", id, limits::MAX_ID_BYTES);
    }

    /// Checks an identifier, which may be empty.
    #[inline]
    pub fn key(&mut self, at: At, field: &str, key: &str, limit: usize) {
        self.at_most(at, field, key.len(), limit);
        // Unlike `any`, `fold` has no early exit, so the compiler can vectorize it.
        if key.bytes().fold(false, |found, byte| found | byte.is_ascii_control()) {
            self.bad(at, field, "must not contain control characters");
        }
    }

    /// Checks the fields that every new package has, except its queue.
    #[inline]
    pub fn package(&mut self, at: At, id: &str, kind: &str, content_type: &str, payload_bytes: usize) {
        self.id_or_none(at, id);
        self.word(at, "kind", kind);
        self.word(at, "content_type", content_type);
        self.at_most(at, "payload", payload_bytes, limits::MAX_PAYLOAD_CEILING_BYTES as usize);
    }

    /// Checks the result of a completion.
    #[inline]
    pub fn result(&mut self, at: At, bytes: usize, content_type: &str) {
        self.at_most(at, "result", bytes, limits::MAX_PAYLOAD_CEILING_BYTES as usize);
        self.word(at, "result_content_type", content_type);
    }

    /// Checks the length of a kind, worker name, session id or content type.
    pub fn word(&mut self, at: At, field: &str, word: &str) {
        self.at_most(at, field, word.len(), limits::MAX_IDENTIFIER_BYTES);
    }

    pub fn at_most(&mut self, at: At, field: &str, len: usize, limit: usize) {
        if len > limit {
            self.bad(at, field, format_args!("is {len} bytes; the limit is {limit}"));
        }
    }

    /// A list with at most `limit` items, and at least one if `needed`.
    pub fn items(&mut self, field: &str, len: usize, limit: usize, needed: bool) {
        if len > limit {
            self.bad(At::Top, field, format_args!("has {len} items; the limit is {limit}"));
        }
        if len == 0 && needed {
            self.bad(At::Top, field, "must not be empty");
        }
    }

    pub fn labels(&mut self, at: At, labels: &BTreeMap<String, String>) {
        // Most packages have none.
        if labels.is_empty() {
            return;
        }
        if labels.len() > limits::MAX_LABELS {
            let (len, limit) = (labels.len(), limits::MAX_LABELS);
            self.bad(at, "labels", format_args!("has {len} entries; the limit is {limit}"));
        }
        for (key, value) in labels {
            if key.is_empty() {
                self.bad(at, "labels", "a key must not be empty");
            }
            if key.len() > limits::MAX_LABEL_KEY_BYTES {
                self.bad(at, "labels", format_args!("a key must be at most {} bytes", limits::MAX_LABEL_KEY_BYTES));
            }
            if value.len() > limits::MAX_LABEL_VALUE_BYTES {
                let limit = limits::MAX_LABEL_VALUE_BYTES;
                self.bad(at, format_args!("labels[{key:?}]"), format_args!("must be at most {limit} bytes"));
            }
        }
    }

    pub fn priority(&mut self, at: At, field: &str, priority: u32) {
        if priority > limits::MAX_PRIORITY {
            self.bad(at, field, format_args!("must be 0 to {}", limits::MAX_PRIORITY));
        }
    }

    /// A glob pattern. The machine would accept an AMQP-style `#` as a literal word, which is never what was meant.
    pub fn glob(&mut self, at: At, glob: &str) {
        if glob.split('.').any(|word| word == "#") {
            self.bad(at, "glob", "`#` is not a wildcard; use `>`");
        }
    }

    /// A delay from now, in milliseconds. It must end at a time that the API can represent.
    pub fn duration_ms(&mut self, at: At, field: &str, duration: &Duration) -> u64 {
        let ms = self.any_ms(at, field, duration);
        self.within_range(at, field, ms)
    }

    /// Like [`Self::duration_ms`], but must not be zero.
    pub fn ttl_ms(&mut self, at: At, field: &str, duration: &Duration) -> u64 {
        let ms = self.positive_ms(at, field, duration);
        self.within_range(at, field, ms)
    }

    /// How long something is kept: positive, and at most 3,650 days.
    pub fn lifetime_ms(&mut self, at: At, field: &str, duration: &Duration) -> u64 {
        let ms = self.positive_ms(at, field, duration);
        if ms > 3650 * 24 * 3_600_000 {
            self.bad(at, field, "must be at most 3,650 days");
        }
        ms
    }

    fn within_range(&mut self, at: At, field: &str, ms: u64) -> u64 {
        if ms <= MAX_DELAY_MS {
            return ms;
        }
        let problem = format!("is out of range: the limit is {MAX_DELAY_YEARS} years, to end before the year 10000");
        self.bad(at, field, problem);
        0
    }

    /// A time at which something becomes due.
    pub fn due_time(&mut self, at: At, field: &str, time: &Timestamp) -> Wall {
        let wall = self.wall(at, field, time);
        if wall > LATEST_TIME {
            self.bad(at, field, "is out of range: must be in the year 9999 or earlier");
        }
        wall
    }

    /// Milliseconds, rounded up so that a nonzero duration stays nonzero. It may be long enough to mean "forever".
    pub fn any_ms(&mut self, at: At, field: &str, duration: &Duration) -> u64 {
        let whole = u64::try_from(duration.seconds).ok().and_then(|seconds| seconds.checked_mul(1000));
        let part = u64::try_from(duration.nanos).ok().filter(|nanos| *nanos < 1_000_000_000);
        match (whole, part) {
            (Some(whole), Some(nanos)) => whole.saturating_add(nanos.div_ceil(1_000_000)),
            (None, Some(_)) if duration.seconds > 0 => {
                self.bad(at, field, "is out of range");
                0
            }
            _ => {
                self.bad(at, field, "must be a duration of zero or more");
                0
            }
        }
    }

    /// Like [`Self::any_ms`], but must not be zero.
    pub fn positive_ms(&mut self, at: At, field: &str, duration: &Duration) -> u64 {
        let problems = self.bad.len();
        let ms = self.any_ms(at, field, duration);
        if ms == 0 && self.bad.len() == problems {
            self.bad(at, field, "must be greater than zero");
        }
        ms
    }

    pub fn wall(&mut self, at: At, field: &str, time: &Timestamp) -> Wall {
        let whole = u64::try_from(time.seconds).ok().and_then(|seconds| seconds.checked_mul(1000));
        let part = u64::try_from(time.nanos).ok().filter(|nanos| *nanos < 1_000_000_000);
        match (whole, part) {
            (Some(whole), Some(nanos)) => Wall(whole.saturating_add(nanos / 1_000_000)),
            (None, Some(_)) if time.seconds > 0 => {
                self.bad(at, field, "is out of range");
                Wall(0)
            }
            _ => {
                self.bad(at, field, "must be a time in 1970 or later, with 0 to 999,999,999 nanoseconds");
                Wall(0)
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn problems(check: impl FnOnce(&mut Problems)) -> Vec<String> {
        let mut problems = Problems::default();
        check(&mut problems);
        match problems.check() {
            Ok(()) => vec![],
            Err(Refusal::BadFields(fields)) => {
                fields.into_iter().map(|(path, problem)| format!("{path}: {problem}")).collect()
            }
            Err(other) => panic!("{other:?}"),
        }
    }

    #[test]
    fn problems_have_a_path_and_a_message() {
        assert_eq!(
            problems(|p| {
                p.queue(At::Item("packages", 2), "queue", "");
                p.id(At::Top, "");
                p.priority(At::In("settings"), "default_priority", 10);
            }),
            [
                "packages[2].queue: a queue name must not be empty",
                "id: must not be empty",
                "settings.default_priority: must be 0 to 9",
            ]
        );
    }

    #[test]
    fn a_repeated_queue_name_gets_the_same_verdict() {
        let mut p = Problems::default();
        for text in ["jobs", "jobs", "default/jobs", "default/jobs", "jobs"] {
            assert_eq!(p.queue(At::Top, "queue", text), "jobs");
        }
        assert_eq!(p.queue(At::Top, "queue", "team/jobs"), "team/jobs");
        p.check().unwrap();
        let bad = ["", "", "a b", "a b"];
        assert_eq!(problems(|p| bad.iter().for_each(|text| _ = p.queue(At::Top, "queue", text))).len(), bad.len());
    }

    #[test]
    fn each_limit_rejects_one_past_it() {
        let text = |len: usize| "x".repeat(len);
        assert!(problems(|p| p.id(At::Top, &text(limits::MAX_ID_BYTES))).is_empty());
        assert_eq!(problems(|p| p.id(At::Top, &text(limits::MAX_ID_BYTES + 1))).len(), 1);
        assert_eq!(problems(|p| p.word(At::Top, "kind", &text(limits::MAX_IDENTIFIER_BYTES + 1))).len(), 1);
        assert_eq!(problems(|p| p.items("packages", 1001, limits::MAX_PACKAGES_PER_SUBMIT, true)).len(), 1);
        assert_eq!(problems(|p| p.items("packages", 0, limits::MAX_PACKAGES_PER_SUBMIT, true)).len(), 1);
        let overflow = |p: &mut Problems| (0..=limits::MAX_PROBLEMS).for_each(|n| p.bad(At::Top, n, "is no state"));
        assert_eq!(problems(overflow).len(), limits::MAX_PROBLEMS);
        let two = |p: &mut Problems| {
            let mut others = Problems::default();
            overflow(&mut others);
            overflow(p);
            p.extend(&others);
        };
        assert_eq!(problems(two).len(), limits::MAX_PROBLEMS);
        let many = (0..=limits::MAX_LABELS).map(|n| (n.to_string(), String::new())).collect();
        assert_eq!(problems(|p| p.labels(At::Top, &many)).len(), 1);
        let long = BTreeMap::from([(text(limits::MAX_LABEL_KEY_BYTES + 1), text(limits::MAX_LABEL_VALUE_BYTES + 1))]);
        assert_eq!(problems(|p| p.labels(At::Top, &long)).len(), 2);
    }

    #[test]
    fn times_are_milliseconds_and_never_negative() {
        let mut p = Problems::default();
        assert_eq!(p.duration_ms(At::Top, "ttl", &Duration { seconds: 1, nanos: 1 }), 1001);
        assert_eq!(p.wall(At::Top, "not_before", &Timestamp { seconds: 2, nanos: 999_999_999 }), Wall(2999));
        p.check().unwrap();
        assert_eq!(problems(|p| _ = p.duration_ms(At::Top, "ttl", &Duration { seconds: -1, nanos: 0 })).len(), 1);
        assert_eq!(problems(|p| _ = p.duration_ms(At::Top, "ttl", &Duration { seconds: 0, nanos: -1 })).len(), 1);
        assert_eq!(problems(|p| _ = p.positive_ms(At::Top, "lease", &Duration::default())).len(), 1);
        assert_eq!(problems(|p| _ = p.wall(At::Top, "t", &Timestamp { seconds: -1, nanos: 0 })).len(), 1);
        let forever = Duration { seconds: i64::MAX, nanos: 0 };
        assert_eq!(problems(|p| _ = p.duration_ms(At::Top, "ttl", &forever)).len(), 1);
    }

    #[test]
    fn due_times_end_with_the_year_9999() {
        let last = Timestamp { seconds: 253_402_300_799, nanos: 999_999_999 };
        assert_eq!(last.to_string(), "9999-12-31T23:59:59.999999999Z");
        assert!(problems(|p| _ = p.due_time(At::Top, "t", &last)).is_empty());
        let longest = Duration { seconds: (MAX_DELAY_MS / 1000) as i64, nanos: 0 };
        assert!(problems(|p| _ = p.ttl_ms(At::Top, "t", &longest)).is_empty());

        for (time, delay) in [(last.seconds + 1, longest.seconds + 1), (i64::MAX, i64::MAX)] {
            let found = problems(|p| {
                p.due_time(At::Top, "t", &Timestamp { seconds: time, nanos: 0 });
                p.duration_ms(At::Top, "t", &Duration { seconds: delay, nanos: 0 });
                p.ttl_ms(At::Top, "t", &Duration { seconds: delay, nanos: 0 });
            });
            assert_eq!(found.len(), 3, "{found:?}");
            assert!(found.iter().all(|problem| problem.starts_with("t: is out of range")), "{found:?}");
        }
    }
}
