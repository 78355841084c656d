//! Checks that a persister's files have exactly one line for each package that was confirmed or that it completed, and none for
//! packages that never reached its queue.

use std::collections::BTreeMap;

use super::Violation;
use super::published::publishes;
use crate::history::{Answer, Event, History, Verdict};

pub const INVARIANT: &str = "what a persister gets is in its files, once";

/// The packages that may have reached a queue. Those that certainly did have the reason.
type Known<'a> = BTreeMap<&'a str, Option<&'static str>>;

pub fn check(history: &History) -> Vec<Violation> {
    let mut violations = Vec::new();
    let mut queues: BTreeMap<&str, Known<'_>> = BTreeMap::new();
    for record in history.records() {
        if let Event::Kept { queue, .. } = &record.event {
            queues.entry(queue).or_default();
        }
    }
    let publishes = publishes(history);
    for record in history.records() {
        let mut note = |queue: &str, id, why: Option<&'static str>| {
            if let Some(known) = queues.get_mut(queue) {
                let before = known.entry(id).or_default();
                *before = before.or(why);
            }
        };
        match &record.event {
            Event::Submit { key, .. } => note(&key.queue, key.id.as_str(), None),
            Event::Submitted { key, answer: Answer::Ok | Answer::Duplicate, .. } => {
                note(&key.queue, &key.id, Some("confirmed"));
            }
            Event::Publish { id, queues, .. } => queues.iter().for_each(|queue| note(queue, id, None)),
            Event::Published { id, verdict: Verdict::Accepted, .. } => {
                let queues = publishes.get(id.as_str()).copied().unwrap_or_default();
                queues.iter().for_each(|queue| note(queue, id, Some("confirmed")));
            }
            Event::Watched { key, state, .. } => {
                note(&key.queue, &key.id, (state == "COMPLETED").then_some("completed"));
            }
            Event::Kept { queue, lines } => {
                let Some(known) = queues.get(queue.as_str()) else { continue };
                let mut violation = |id: &str, problem| {
                    violations.push(Violation { invariant: INVARIANT, about: format!("{queue}/{id}"), problem });
                };
                for (id, count) in lines {
                    if !known.contains_key(id.as_str()) {
                        violation(id, "has a line, but was never submitted".to_owned());
                    } else if *count != 1 {
                        violation(id, format!("has {count} lines"));
                    }
                }
                for (id, why) in known.iter().filter(|(id, _)| !lines.contains_key(**id)) {
                    if let Some(why) = why {
                        violation(id, format!("was {why}, and has no line"));
                    }
                }
            }
            _ => {}
        }
    }
    violations
}

#[cfg(test)]
pub(super) const BAD: &[&str] = &[
    "p publish 1 a,q\np published 1 accepted\nk kept NONE",
    "p publish 1 q\np published 1 accepted\nk kept 1=2",
    "p publish 1 q\np published 1 accepted\nk kept 1=1,2=1",
    // It was published to another queue.
    "p publish 1 a\np published 1 accepted\nk kept 1=1",
    "c submit 1\nc ok 1\nk kept NONE",
    // The outcome of the publish is unknown, but the package was completed.
    "p publish 1 q\np published 1 unknown\nx watching 1\nx watched 1 LEASED COMPLETED #5 rev=6\nk kept NONE",
];

#[cfg(test)]
mod tests {
    use super::super::{accepts, problems};
    use super::check;

    #[test]
    fn missing_and_extra_lines_are_found() {
        assert_eq!(problems(check, super::BAD[0]), ["was confirmed, and has no line"]);
        assert_eq!(problems(check, super::BAD[1]), ["has 2 lines"]);
        assert_eq!(problems(check, super::BAD[2]), ["has a line, but was never submitted"]);
        assert_eq!(problems(check, super::BAD[5]), ["was completed, and has no line"]);
    }

    #[test]
    fn one_line_per_package_is_accepted() {
        accepts(
            check,
            &[
                "p publish 1 a,q\np published 1 accepted\nc submit 2\nc ok 2\nk kept 1=1,2=1",
                "p publish 1 q\np published 1 unknown\nk kept NONE",
                "p publish 1 q\np published 1 unknown\nk kept 1=1",
                "p publish 1 q\np published 1 refused\nk kept NONE",
                // Created by a completion.
                "x watching 1\nx watched 1 NONE READY rev=3\nx watched 1 LEASED COMPLETED #5 rev=6\nk kept 1=1",
                // Published to another queue, or after the persister exited.
                "p publish 1 a\np published 1 accepted\nk kept NONE\np publish 2 q\np published 2 accepted",
            ],
        );
    }
}
