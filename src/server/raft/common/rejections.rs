//! Counts the packages that failed their queue's validation rules. The leader counts each one once, when it responds.
//!
//! Invariant: at most `MAX_QUEUES_IN_METRICS` queues have their own counts. The others share one.

use std::collections::{BTreeMap, BTreeSet};

use parking_lot::Mutex;
use wharf_base::types::limits;
use wharf_machine::reject::Rule;
use wharf_machine::{Outcome, Reject, Reply};

/// The number of a queue's packages that have violated a rule since this node started.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Refused {
    /// Empty for the count that the queues beyond the limit share.
    pub queue: String,
    pub rule: &'static str,
    pub packages: u64,
}

/// The counts by queue and rule.
#[derive(Default)]
pub struct Tally {
    counts: Mutex<BTreeMap<String, BTreeMap<Rule, u64>>>,
}

impl Tally {
    pub fn outcome(&self, outcome: &Outcome) {
        match &outcome.result {
            Ok(Reply::Submitted(each)) => each.iter().filter_map(|one| one.as_ref().err()).for_each(|r| self.reject(r)),
            Ok(Reply::Settled(each)) => each.iter().filter_map(|one| one.as_ref().err()).for_each(|r| self.reject(r)),
            Ok(Reply::Failed(each)) => each.iter().filter_map(|one| one.as_ref().err()).for_each(|r| self.reject(r)),
            Ok(_) => {}
            Err(reject) => self.reject(reject),
        }
    }

    pub fn reject(&self, reject: &Reject) {
        match reject {
            Reject::Invalid { queue, violations } => {
                let rules: BTreeSet<Rule> = violations.iter().map(|violation| violation.rule).collect();
                let mut counts = self.counts.lock();
                let full = counts.len() >= limits::MAX_QUEUES_IN_METRICS && !counts.contains_key(queue);
                let of = counts.entry(if full { String::new() } else { queue.clone() }).or_default();
                rules.into_iter().for_each(|rule| *of.entry(rule).or_default() += 1);
            }
            Reject::AtomicRefused { cause, .. }
            | Reject::ChildRejected { cause, .. }
            | Reject::NotPublished { cause, .. } => self.reject(cause),
            _ => {}
        }
    }

    pub fn all(&self) -> Vec<Refused> {
        let counts = self.counts.lock();
        let each =
            counts.iter().flat_map(|(queue, rules)| rules.iter().map(move |(rule, packages)| (queue, rule, packages)));
        each.map(|(queue, rule, packages)| Refused { queue: queue.clone(), rule: rule.as_str(), packages: *packages })
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use wharf_base::types::Revision;
    use wharf_machine::reject::Violation;

    use super::*;

    fn invalid(queue: &str, rules: &[Rule]) -> Reject {
        let violation = |rule: &Rule| Violation { rule: *rule, field: "f".into(), problem: "p".into() };
        Reject::Invalid { queue: queue.into(), violations: rules.iter().map(violation).collect() }
    }

    fn shown(tally: &Tally) -> Vec<String> {
        tally.all().iter().map(|refused| format!("{} {} {}", refused.queue, refused.rule, refused.packages)).collect()
    }

    #[test]
    fn a_package_counts_once_for_each_rule_that_it_breaks() {
        let tally = Tally::default();
        let outcome = |result| Outcome { revision: Revision(1), result };
        let each = vec![
            Err(invalid("a", &[Rule::Label, Rule::Label, Rule::Kind])),
            Err(Reject::NotDead { state: wharf_base::types::State::Ready }),
        ];
        tally.outcome(&outcome(Ok(Reply::Submitted(each))));
        let child = Reject::ChildRejected { index: 0, cause: Box::new(invalid("b", &[Rule::Schema])) };
        tally.outcome(&outcome(Ok(Reply::Settled(vec![Ok(()), Err(child)]))));
        let atomic = Reject::AtomicRefused { index: 0, cause: Box::new(invalid("a", &[Rule::ContentType])) };
        tally.outcome(&outcome(Err(atomic)));
        let publish = Reject::NotPublished { queue: "a".into(), cause: Box::new(invalid("a", &[Rule::Kind])) };
        tally.outcome(&outcome(Err(publish)));
        assert_eq!(shown(&tally), ["a kind 2", "a content_type 1", "a label 1", "b schema 1"]);
    }

    #[test]
    fn past_the_limit_queues_share_a_count() {
        let tally = Tally::default();
        for number in 0..limits::MAX_QUEUES_IN_METRICS + 2 {
            tally.reject(&invalid(&format!("q{number}"), &[Rule::Kind]));
        }
        tally.reject(&invalid("q0", &[Rule::Kind]));
        let all = shown(&tally);
        assert_eq!(all.len(), limits::MAX_QUEUES_IN_METRICS + 1);
        assert_eq!(all[..2], [" kind 2", "q0 kind 2"]);
    }
}
