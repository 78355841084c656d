//! A purge takes what it means, and nothing else: what was there in one of its states is gone, what was in another or came
//! later stays, and it tells how many it took. Judged by what a client saw in a queue that it has for itself. What came while
//! a purge was under way may be gone or not; and one of which nobody knows what became of it may come at any time.

use std::collections::BTreeMap;

use super::Violation;
use crate::history::{Answer, Event, History, Key, Verdict};

pub const INVARIANT: &str = "a purge takes what it means, and nothing else";

/// What its client knows of a package.
#[derive(Clone, Copy)]
enum Fate<'a> {
    /// It may be there, now or later. With the number of the turn in which it was sent.
    Sent(u64),
    /// It was taken, and is there unless a purge met it.
    Open,
    There,
    /// The same, in this state.
    Listed(&'a str),
    Gone,
}

/// A queue, as its client knows it.
#[derive(Default)]
struct Known<'a> {
    packages: BTreeMap<&'a str, Fate<'a>>,
    /// The states that are meant by the purge that is under way.
    purging: Option<&'a [String]>,
    /// Each purge begins one, and so does its end.
    turn: u64,
    /// A purge may come at any time.
    is_lost: bool,
}

impl<'a> Known<'a> {
    fn confirmed(&mut self, id: &str) {
        if let Some(fate) = self.packages.get_mut(id)
            && let Fate::Sent(turn) = *fate
        {
            *fate = if turn == self.turn && self.purging.is_none() { Fate::There } else { Fate::Open };
        }
    }

    /// A purge is over; how many it took, at least and at most.
    fn purged(&mut self) -> (u64, u64) {
        let states = self.purging.take().unwrap_or_default();
        let means = |state: &str| states.is_empty() || states.iter().any(|meant| meant == state);
        let (mut least, mut most) = (0, 0);
        for fate in self.packages.values_mut() {
            match *fate {
                Fate::Listed(state) if means(state) => (*fate, least) = (Fate::Gone, least + 1),
                Fate::There if states.is_empty() => (*fate, least) = (Fate::Gone, least + 1),
                // In a state that nobody saw.
                Fate::There => *fate = Fate::Open,
                Fate::Sent(_) | Fate::Open => {}
                Fate::Listed(_) | Fate::Gone => continue,
            }
            most += 1;
        }
        (least, most)
    }

    /// What is wrong with this list, by package.
    fn listed(&mut self, packages: &'a BTreeMap<String, String>) -> Vec<(&'a str, String)> {
        let mut wrong = Vec::new();
        for (id, fate) in &mut self.packages {
            let problem = match (*fate, packages.get(*id)) {
                (Fate::There, None) => Some("came after the last purge, and is gone".to_owned()),
                (Fate::Listed(state), None) => Some(format!("was {state}, which no purge meant, and is gone")),
                (Fate::Listed(before), Some(state)) if before != state => Some(format!("was {before}, and is {state}")),
                (Fate::Gone, Some(_)) => Some("was purged, and is there".to_owned()),
                _ => None,
            };
            wrong.extend(problem.map(|problem| (*id, problem)));
            if !matches!(fate, Fate::Sent(_)) {
                *fate = Fate::Gone;
            }
        }
        self.packages.extend(packages.iter().map(|(id, state)| (id.as_str(), Fate::Listed(state))));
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
        let Some(known) = queues.get_mut(queue.as_str()).filter(|known| !known.is_lost) else { continue };
        let mut violation = |about, problem| violations.push(Violation { invariant: INVARIANT, about, problem });
        match &record.event {
            Event::Submit { key, .. } => {
                known.packages.entry(&key.id).or_insert(Fate::Sent(known.turn));
            }
            Event::Submitted { key, answer: Answer::Ok | Answer::Duplicate, .. } => known.confirmed(&key.id),
            Event::Purge { states, .. } => {
                known.purging = Some(states);
                known.turn += 1;
            }
            Event::Purged { verdict, count, .. } => {
                known.turn += 1;
                match verdict {
                    Verdict::Accepted => {
                        let (least, most) = known.purged();
                        if !(least..=most).contains(count) {
                            let problem =
                                format!("a purge told that it took {count}, and it had {least} to {most} to take");
                            violation(queue.clone(), problem);
                        }
                    }
                    Verdict::Refused => known.purging = None,
                    Verdict::Unknown => known.is_lost = true,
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

/// Histories that it must reject; see `super::story`.
#[cfg(test)]
pub(super) const BAD: &[&str] = &[
    // It is there still, or was of another state, or nothing was purged at all.
    "k listed 1=READY\nk purge READY\nk purged accepted n=1\nk listed 1=READY",
    "k listed 1=READY,2=SCHEDULED\nk purge READY\nk purged accepted n=1\nk listed NONE",
    "k listed 1=READY\nk purge READY\nk purged refused\nk listed NONE",
    // It came later.
    "k purge ALL\nk purged accepted\nk submit 1\nk ok 1\nk listed NONE",
    "k listed 1=READY\nk purge ALL\nk purged accepted n=1\nk listed NONE\nk submit 2\nk ok 2\nk listed 3=READY",
    // It counts wrongly.
    "k listed 1=READY,2=READY\nk purge ALL\nk purged accepted n=1\nk listed NONE",
    "k submit 1\nk ok 1\nk purge READY\nk purged accepted n=2\nk listed NONE",
    "k listed 1=READY\nk purge DEAD\nk purged accepted\nk listed 1=CANCELLED",
];

#[cfg(test)]
mod tests {
    use super::super::{accepts, judge};
    use super::check;

    #[test]
    fn a_purge_that_takes_too_much_or_too_little_is_found() {
        assert_eq!(judge(check, super::BAD[0]), ["was purged, and is there"]);
        assert_eq!(judge(check, super::BAD[1]), ["was SCHEDULED, which no purge meant, and is gone"]);
        assert_eq!(judge(check, super::BAD[3]), ["came after the last purge, and is gone"]);
        assert_eq!(judge(check, super::BAD[5]), ["a purge told that it took 1, and it had 2 to 2 to take"]);
    }

    #[test]
    fn what_a_purge_may_do_is_accepted() {
        accepts(
            check,
            &[
                "k submit 1\nk ok 1\nk listed 1=READY,2=DEAD\nk purge READY\nk purged accepted n=1\nk submit 3\nk ok 3\nk listed 2=DEAD,3=READY",
                // It came meanwhile.
                "k purge READY\nk submit 1\nk ok 1\nk purged accepted\nk listed 1=READY\nk purge READY\nk purged accepted n=1\nk listed NONE",
                "k purge READY\nk submit 1\nk ok 1\nk purged accepted n=1\nk listed NONE",
                "k submit 1\nk purge READY\nk purged accepted\nk ok 1\nk listed 1=READY",
                // It came after its client had given it up.
                "k submit 1\nk unknown 1\nk listed NONE\nk purge ALL\nk purged accepted\nk listed 1=READY",
                // Nobody knows what became of it.
                "k listed 1=READY\nk purge READY\nk purged unknown\nk listed 1=READY\nk submit 2\nk ok 2\nk listed NONE",
                // Others work there.
                "c submit 1\nc ok 1\nc last 1 COMPLETED",
            ],
        );
    }
}
