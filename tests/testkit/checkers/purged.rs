//! Checks that a purge removes exactly the packages in the selected states, and returns their number. It follows the only client
//! of a queue. A package submitted during a purge may be removed or not. A purge with an unknown outcome can take effect at any
//! later time, so the queue is not checked after it.

use std::collections::BTreeMap;

use super::Violation;
use crate::history::{Answer, Event, History, Key, Verdict};

pub const INVARIANT: &str = "a purge takes what it means, and nothing else";

/// What the client knows about a package.
#[derive(Clone, Copy)]
enum Status<'a> {
    /// Unconfirmed, so it may exist now or later. Has the phase in which it was sent.
    Sent(u64),
    /// Confirmed, but a purge may have removed it.
    Uncertain,
    Present,
    /// It exists, in this state.
    Listed(&'a str),
    Gone,
}

/// What the client knows about a queue.
#[derive(Default)]
struct Known<'a> {
    packages: BTreeMap<&'a str, Status<'a>>,
    /// The states that the running purge selects.
    purging: Option<&'a [String]>,
    /// Incremented at the start and at the end of each purge.
    phase: u64,
    /// A purge had an unknown outcome.
    has_unknown_purge: bool,
}

impl<'a> Known<'a> {
    fn confirmed(&mut self, id: &str) {
        if let Some(status) = self.packages.get_mut(id)
            && let Status::Sent(phase) = *status
        {
            *status = if phase == self.phase && self.purging.is_none() { Status::Present } else { Status::Uncertain };
        }
    }

    /// Applies the finished purge, and returns the least and the most packages that it can have removed.
    fn purged(&mut self) -> (u64, u64) {
        let states = self.purging.take().unwrap_or_default();
        let selects = |state: &str| states.is_empty() || states.iter().any(|selected| selected == state);
        let (mut least, mut most) = (0, 0);
        for status in self.packages.values_mut() {
            match *status {
                Status::Listed(state) if selects(state) => (*status, least) = (Status::Gone, least + 1),
                Status::Present if states.is_empty() => (*status, least) = (Status::Gone, least + 1),
                // Its state is unknown.
                Status::Present => *status = Status::Uncertain,
                Status::Sent(_) | Status::Uncertain => {}
                Status::Listed(_) | Status::Gone => continue,
            }
            most += 1;
        }
        (least, most)
    }

    /// Applies a listing, and returns the packages that contradict what is known.
    fn listed(&mut self, packages: &'a BTreeMap<String, String>) -> Vec<(&'a str, String)> {
        let mut wrong = Vec::new();
        for (id, status) in &mut self.packages {
            let problem = match (*status, packages.get(*id)) {
                (Status::Present, None) => Some("was submitted after the last purge, and is gone".to_owned()),
                (Status::Listed(state), None) => Some(format!("was {state}, which no purge selected, and is gone")),
                (Status::Listed(before), Some(state)) if before != state => {
                    Some(format!("was {before}, and is {state}"))
                }
                (Status::Gone, Some(_)) => Some("was purged, but still exists".to_owned()),
                _ => None,
            };
            wrong.extend(problem.map(|problem| (*id, problem)));
            if !matches!(status, Status::Sent(_)) {
                *status = Status::Gone;
            }
        }
        self.packages.extend(packages.iter().map(|(id, state)| (id.as_str(), Status::Listed(state))));
        wrong
    }
}

pub fn check(history: &History) -> Vec<Violation> {
    let mut violations = Vec::new();
    let mut queues: BTreeMap<&str, Known<'_>> = BTreeMap::new();
    for record in history.records() {
        if let Event::Purge { queue, .. } | Event::Listed { queue, .. } = &record.event {
            queues.entry(queue).or_default();
        }
    }
    for record in history.records() {
        let queue = match &record.event {
            Event::Purge { queue, .. } | Event::Purged { queue, .. } | Event::Listed { queue, .. } => queue,
            Event::Submit { key, .. } | Event::Submitted { key, .. } => &key.queue,
            _ => continue,
        };
        let Some(known) = queues.get_mut(queue.as_str()).filter(|known| !known.has_unknown_purge) else { continue };
        let mut violation = |about, problem| violations.push(Violation { invariant: INVARIANT, about, problem });
        match &record.event {
            Event::Submit { key, .. } => {
                known.packages.entry(&key.id).or_insert(Status::Sent(known.phase));
            }
            Event::Submitted { key, answer: Answer::Ok | Answer::Duplicate, .. } => known.confirmed(&key.id),
            Event::Purge { states, .. } => {
                known.purging = Some(states);
                known.phase += 1;
            }
            Event::Purged { verdict, count, .. } => {
                known.phase += 1;
                match verdict {
                    Verdict::Accepted => {
                        let (least, most) = known.purged();
                        if !(least..=most).contains(count) {
                            let problem =
                                format!("a purge reported {count}, but had {least} to {most} packages to remove");
                            violation(queue.clone(), problem);
                        }
                    }
                    Verdict::Refused => known.purging = None,
                    Verdict::Unknown => known.has_unknown_purge = true,
                }
            }
            Event::Listed { packages, .. } => {
                for (id, problem) in known.listed(packages) {
                    violation(Key::new(queue, id).to_string(), problem);
                }
            }
            _ => {}
        }
    }
    violations
}

#[cfg(test)]
pub(super) const BAD: &[&str] = &[
    // A purged package remains; another state is purged; a rejected purge has an effect.
    "k listed 1=READY\nk purge READY\nk purged accepted n=1\nk listed 1=READY",
    "k listed 1=READY,2=SCHEDULED\nk purge READY\nk purged accepted n=1\nk listed NONE",
    "k listed 1=READY\nk purge READY\nk purged refused\nk listed NONE",
    // A later package disappears.
    "k purge ALL\nk purged accepted\nk submit 1\nk ok 1\nk listed NONE",
    "k listed 1=READY\nk purge ALL\nk purged accepted n=1\nk listed NONE\nk submit 2\nk ok 2\nk listed 3=READY",
    // The count is wrong.
    "k listed 1=READY,2=READY\nk purge ALL\nk purged accepted n=1\nk listed NONE",
    "k submit 1\nk ok 1\nk purge READY\nk purged accepted n=2\nk listed NONE",
    "k listed 1=READY\nk purge DEAD\nk purged accepted\nk listed 1=CANCELLED",
];

#[cfg(test)]
mod tests {
    use super::super::{accepts, problems};
    use super::check;

    #[test]
    fn a_purge_that_removes_too_much_or_too_little_is_found() {
        assert_eq!(problems(check, super::BAD[0]), ["was purged, but still exists"]);
        assert_eq!(problems(check, super::BAD[1]), ["was SCHEDULED, which no purge selected, and is gone"]);
        assert_eq!(problems(check, super::BAD[3]), ["was submitted after the last purge, and is gone"]);
        assert_eq!(problems(check, super::BAD[5]), ["a purge reported 1, but had 2 to 2 packages to remove"]);
    }

    #[test]
    fn correct_purges_are_accepted() {
        accepts(
            check,
            &[
                "k submit 1\nk ok 1\nk listed 1=READY,2=DEAD\nk purge READY\nk purged accepted n=1\nk submit 3\nk ok 3\nk listed 2=DEAD,3=READY",
                // Submitted during the purge.
                "k purge READY\nk submit 1\nk ok 1\nk purged accepted\nk listed 1=READY\nk purge READY\nk purged accepted n=1\nk listed NONE",
                "k purge READY\nk submit 1\nk ok 1\nk purged accepted n=1\nk listed NONE",
                "k submit 1\nk purge READY\nk purged accepted\nk ok 1\nk listed 1=READY",
                // The submit took effect after the client had given up.
                "k submit 1\nk unknown 1\nk listed NONE\nk purge ALL\nk purged accepted\nk listed 1=READY",
                // The outcome of the purge is unknown.
                "k listed 1=READY\nk purge READY\nk purged unknown\nk listed 1=READY\nk submit 2\nk ok 2\nk listed NONE",
                // A queue without purges is not checked.
                "c submit 1\nc ok 1\nc last 1 COMPLETED",
            ],
        );
    }
}
