//! Checks a [`History`] against Wharf's guarantees, with one invariant per file.
//!
//! A checker reports only definite violations. Whatever a history leaves open, such as an unknown outcome or a lease that a
//! killed worker never recorded, is not held against the cluster. Each checker lists in `BAD` some histories that it must reject,
//! in the notation of `stories.rs`. The `INVARIANT` names are keys in JSON reports and must not change; [`describe`] explains
//! them.

pub mod accepted_fence;
pub mod attempts;
pub mod attribute_watches;
pub mod attributes;
pub mod calls;
pub mod cancelled;
pub mod causes;
pub mod children;
pub mod completed_once;
pub mod components;
mod descriptions;
pub mod event_alerts;
pub mod explained;
pub mod fences_grow;
pub mod fifo;
pub mod final_state;
pub mod finished;
pub mod invented;
pub mod linearizable;
pub mod listeners;
pub mod lost;
pub mod one_lease;
pub mod package_watches;
pub mod persister;
pub mod private_queues;
pub mod published;
pub mod purged;
pub mod recount;
pub mod redelivery;
pub mod rejection_alerts;
pub mod replies;
pub mod revisions;
pub mod same_state;
pub mod scheduling;
pub mod threshold_alerts;
pub mod topologies;
pub mod validation;
pub mod worker_alerts;

use std::fmt;

pub use descriptions::describe;

use super::history::History;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Violation {
    pub invariant: &'static str,
    /// The package, attribute or node.
    pub about: String,
    pub problem: String,
}

impl fmt::Display for Violation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}: {}", self.invariant, self.about, self.problem)?;
        describe(self.invariant).map_or(Ok(()), |description| write!(f, " (Rule: {description})"))
    }
}

pub type Checker = fn(&History) -> Vec<Violation>;

/// The invariants that apply to every history, by name.
pub const ALWAYS: &[(&str, Checker)] = &[
    (lost::INVARIANT, lost::check),
    (invented::INVARIANT, invented::check),
    (completed_once::INVARIANT, completed_once::check),
    (accepted_fence::INVARIANT, accepted_fence::check),
    (fences_grow::INVARIANT, fences_grow::check),
    (final_state::INVARIANT, final_state::check),
    (redelivery::INVARIANT, redelivery::check),
    (attempts::INVARIANT, attempts::check),
    (linearizable::INVARIANT, linearizable::check),
    (package_watches::INVARIANT, package_watches::check),
    (one_lease::INVARIANT, one_lease::check),
    (revisions::INVARIANT, revisions::check),
    (fifo::INVARIANT, fifo::check),
    (replies::INVARIANT, replies::check),
    (children::INVARIANT, children::check),
    (cancelled::INVARIANT, cancelled::check),
    (calls::INVARIANT, calls::check),
    (private_queues::INVARIANT, private_queues::check),
    (purged::INVARIANT, purged::check),
    (published::INVARIANT, published::check),
    (listeners::INVARIANT, listeners::check),
    (persister::INVARIANT, persister::check),
    (validation::INVARIANT, validation::check),
    (topologies::INVARIANT, topologies::check),
    (attributes::INVARIANT, attributes::check),
    (attribute_watches::INVARIANT, attribute_watches::check),
    (explained::INVARIANT, explained::check),
    (event_alerts::INVARIANT, event_alerts::check),
    (worker_alerts::INVARIANT, worker_alerts::check),
    (rejection_alerts::INVARIANT, rejection_alerts::check),
    (threshold_alerts::INVARIANT, threshold_alerts::check),
    (components::INVARIANT, components::check),
    (same_state::INVARIANT, same_state::check),
    (recount::INVARIANT, recount::check),
];

/// Checks the invariants that apply to every history.
pub fn check(history: &History) -> Vec<Violation> {
    ALWAYS.iter().flat_map(|(_, checker)| checker(history)).chain(scheduling::check(history)).collect()
}

/// Like [`check`], and also requires that every confirmed package has finished.
pub fn check_to_the_end(history: &History) -> Vec<Violation> {
    let mut violations = check(history);
    violations.extend(finished::check(history));
    violations
}

/// The names of all invariants that [`check_to_the_end`] checks.
pub fn invariants() -> impl Iterator<Item = &'static str> {
    ALWAYS
        .iter()
        .map(|(invariant, _)| *invariant)
        .chain([finished::INVARIANT])
        .chain(scheduling::INVARIANTS.iter().copied())
}

fn is_terminal(state: &str) -> bool {
    matches!(state, "COMPLETED" | "DEAD" | "CANCELLED" | "EXPIRED")
}

#[cfg(test)]
pub(crate) use stories::story;

/// Asserts that the checker finds no violation in any of these stories.
#[cfg(test)]
#[track_caller]
fn accepts(checker: Checker, stories: &[&str]) {
    for text in stories {
        assert_eq!(problems(checker, text), [""; 0], "{text}");
    }
}

/// The problems that the checker finds in a story.
#[cfg(test)]
fn problems(checker: Checker, text: &str) -> Vec<String> {
    checker(&story(text)).into_iter().map(|violation| violation.problem).collect()
}

#[cfg(test)]
mod stories;

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    /// Every checker, with what it must reject.
    const ALL: &[(Checker, &[&str])] = &[
        (lost::check, lost::BAD),
        (invented::check, invented::BAD),
        (completed_once::check, completed_once::BAD),
        (accepted_fence::check, accepted_fence::BAD),
        (fences_grow::check, fences_grow::BAD),
        (final_state::check, final_state::BAD),
        (redelivery::check, redelivery::BAD),
        (attempts::check, attempts::BAD),
        (linearizable::check, linearizable::BAD),
        (package_watches::check, package_watches::BAD),
        (one_lease::check, one_lease::BAD),
        (revisions::check, revisions::BAD),
        (fifo::check, fifo::BAD),
        (replies::check, replies::BAD),
        (children::check, children::BAD),
        (cancelled::check, cancelled::BAD),
        (calls::check, calls::BAD),
        (private_queues::check, private_queues::BAD),
        (purged::check, purged::BAD),
        (published::check, published::BAD),
        (listeners::check, listeners::BAD),
        (persister::check, persister::BAD),
        (validation::check, validation::BAD),
        (topologies::check, topologies::BAD),
        (attributes::check, attributes::BAD),
        (attribute_watches::check, attribute_watches::BAD),
        (explained::check, explained::BAD),
        (event_alerts::check, event_alerts::BAD),
        (worker_alerts::check, worker_alerts::BAD),
        (rejection_alerts::check, rejection_alerts::BAD),
        (threshold_alerts::check, threshold_alerts::BAD),
        (components::check, components::BAD),
        (same_state::check, same_state::BAD),
        (recount::check, recount::BAD),
        (finished::check, finished::BAD),
    ];

    #[test]
    fn every_checker_rejects_five_bad_histories_at_least() {
        // The scheduling checker has its own tests.
        assert_eq!(ALL.len() + scheduling::INVARIANTS.len(), invariants().count());
        let mut broken: BTreeSet<&str> = scheduling::INVARIANTS.iter().copied().collect();
        for (checker, bad) in ALL {
            assert!(bad.len() >= 5, "{bad:?}");
            for text in *bad {
                let found = checker(&story(text));
                assert!(!found.is_empty(), "this was accepted:\n{text}");
                let row = format!("| {} |", found[0].invariant);
                assert!(include_str!("../histories.md").contains(&row), "tests/testkit/histories.md lacks {row}");
                broken.extend(found.iter().map(|violation| violation.invariant));
            }
        }
        assert_eq!(invariants().find(|invariant| !broken.contains(invariant)), None, "it has no bad history");
    }

    #[test]
    fn a_good_history_is_accepted_by_all() {
        let history = story(
            "c submit 1
             c submit 2
             c ok 1
             c unknown 2
             c submit 2
             c duplicate 2
             w attach s epoch=1
             w deliver 1 #5 attempt=1
             w begin 1 #5
             v deliver 2 #6 attempt=1 session=t
             v begin 2 #6
             w attach s epoch=2
             w end 1 #5 done
             w settled 1 #5 done accepted
             t fault v killed
             w deliver 2 #9 attempt=2
             w begin 2 #9
             w end 2 #9 fail
             w settled 2 #9 fail accepted
             w deliver 2 #12 attempt=3
             w begin 2 #12
             w end 2 #12 done
             w settled 2 #12 done accepted
             c read 1 COMPLETED #5 attempts=1 by=w#5
             c last 1 COMPLETED #5 attempts=1 by=w#5
             c last 2 COMPLETED #12 attempts=3 by=w#12",
        );
        assert_eq!(check_to_the_end(&history), []);
    }
}
