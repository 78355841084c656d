//! Judges a history, one invariant a file. Every checker is itself tested with histories that it must
//! reject.
//!
//! A checker says what is certainly wrong and nothing else: what a history leaves open (an unknown
//! outcome, a lease that no worker lived to record) is never held against the cluster.

pub mod accepted_fence;
pub mod alerted;
pub mod answered;
pub mod attributes;
pub mod blame;
pub mod called;
pub mod cancelled;
pub mod causes;
pub mod children;
pub mod completed_once;
pub mod components;
pub mod crossed;
pub mod declared;
mod descriptions;
pub mod doors;
pub mod explained;
pub mod fences_grow;
pub mod fifo;
pub mod finished;
pub mod heard;
pub mod invented;
pub mod kept;
pub mod linearizable;
pub mod losses;
pub mod lost;
pub mod one_end;
pub mod one_lease;
pub mod published;
pub mod purged;
pub mod recount;
pub mod redelivery;
pub mod refusals;
pub mod revisions;
pub mod same_state;
pub mod scheduling;
pub mod told;
pub mod used;
pub mod watched;

use std::fmt;

pub use descriptions::describe;

use super::history::History;

/// One thing that must never be.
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

/// What a checker is.
pub type Checker = fn(&History) -> Vec<Violation>;

/// Invariants of every history, whatever the test did, by name.
pub const ALWAYS: &[(&str, Checker)] = &[
    (lost::INVARIANT, lost::check),
    (invented::INVARIANT, invented::check),
    (completed_once::INVARIANT, completed_once::check),
    (accepted_fence::INVARIANT, accepted_fence::check),
    (fences_grow::INVARIANT, fences_grow::check),
    (one_end::INVARIANT, one_end::check),
    (redelivery::INVARIANT, redelivery::check),
    (blame::INVARIANT, blame::check),
    (linearizable::INVARIANT, linearizable::check),
    (watched::INVARIANT, watched::check),
    (one_lease::INVARIANT, one_lease::check),
    (revisions::INVARIANT, revisions::check),
    (fifo::INVARIANT, fifo::check),
    (answered::INVARIANT, answered::check),
    (children::INVARIANT, children::check),
    (cancelled::INVARIANT, cancelled::check),
    (called::INVARIANT, called::check),
    (used::INVARIANT, used::check),
    (purged::INVARIANT, purged::check),
    (published::INVARIANT, published::check),
    (heard::INVARIANT, heard::check),
    (kept::INVARIANT, kept::check),
    (doors::INVARIANT, doors::check),
    (declared::INVARIANT, declared::check),
    (attributes::INVARIANT, attributes::check),
    (told::INVARIANT, told::check),
    (explained::INVARIANT, explained::check),
    (alerted::INVARIANT, alerted::check),
    (losses::INVARIANT, losses::check),
    (refusals::INVARIANT, refusals::check),
    (crossed::INVARIANT, crossed::check),
    (components::INVARIANT, components::check),
    (same_state::INVARIANT, same_state::check),
    (recount::INVARIANT, recount::check),
];

/// What every history must hold.
pub fn check(history: &History) -> Vec<Violation> {
    ALWAYS.iter().flat_map(|(_, checker)| checker(history)).chain(scheduling::check(history)).collect()
}

/// The same, and everything confirmed has come to its end.
pub fn check_to_the_end(history: &History) -> Vec<Violation> {
    let mut violations = check(history);
    violations.extend(finished::check(history));
    violations
}

/// The names of all that [`check_to_the_end`] judges, broken or not.
pub fn invariants() -> impl Iterator<Item = &'static str> {
    ALWAYS
        .iter()
        .map(|(invariant, _)| *invariant)
        .chain([finished::INVARIANT])
        .chain(scheduling::INVARIANTS.iter().copied())
}

/// States in which a package stays.
fn is_terminal(state: &str) -> bool {
    matches!(state, "COMPLETED" | "DEAD" | "CANCELLED" | "EXPIRED")
}

#[cfg(test)]
pub(crate) use stories::story;

/// That the checker finds nothing in any of these stories, for its tests.
#[cfg(test)]
#[track_caller]
fn accepts(checker: Checker, stories: &[&str]) {
    for text in stories {
        assert_eq!(judge(checker, text), [""; 0], "{text}");
    }
}

/// The checker's verdict on a story, for its tests.
#[cfg(test)]
fn judge(checker: Checker, text: &str) -> Vec<String> {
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
        (one_end::check, one_end::BAD),
        (redelivery::check, redelivery::BAD),
        (blame::check, blame::BAD),
        (linearizable::check, linearizable::BAD),
        (watched::check, watched::BAD),
        (one_lease::check, one_lease::BAD),
        (revisions::check, revisions::BAD),
        (fifo::check, fifo::BAD),
        (answered::check, answered::BAD),
        (children::check, children::BAD),
        (cancelled::check, cancelled::BAD),
        (called::check, called::BAD),
        (used::check, used::BAD),
        (purged::check, purged::BAD),
        (published::check, published::BAD),
        (heard::check, heard::BAD),
        (kept::check, kept::BAD),
        (doors::check, doors::BAD),
        (declared::check, declared::BAD),
        (attributes::check, attributes::BAD),
        (told::check, told::BAD),
        (explained::check, explained::BAD),
        (alerted::check, alerted::BAD),
        (losses::check, losses::BAD),
        (refusals::check, refusals::BAD),
        (crossed::check, crossed::BAD),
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
                assert!(include_str!("../../../docs/histories.md").contains(&row), "docs/histories.md lacks {row}");
                broken.extend(found.iter().map(|violation| violation.invariant));
            }
        }
        assert_eq!(invariants().find(|invariant| !broken.contains(invariant)), None, "no checker says so");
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
