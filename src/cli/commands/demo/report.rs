//! The demo's final report. It compares the confirmed packages with the workers' files and with the cluster's state.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::Context;
use futures::StreamExt;
use indicatif::ProgressBar;
use serde::Serialize;
use wharf_client::{Client, State};

use super::QUEUE;
use super::ledger::{Lease, Ledger};
use super::producer::Submissions;

/// Concurrent lookups.
const CONCURRENT_LOOKUPS: usize = 256;
/// How many packages an error lists.
const MAX_PROBLEMS_SHOWN: usize = 5;

/// A package's state and fence in the cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Stored {
    pub state: State,
    pub fence: u64,
}

/// The report, in the form that `wharf demo --json` prints.
#[derive(Debug, Default, Serialize)]
pub struct Report {
    submitted: u64,
    confirmed: u64,
    completed: u64,
    lost: u64,
    completed_twice: u64,
    redelivered: Redelivered,
    stale_refused: u64,
    longest_confirm_gap_ms: u64,
    state_hashes_agree: bool,
    seconds: f64,
    #[serde(skip)]
    problems: Vec<String>,
}

/// Redeliveries, by the reason that the previous lease ended.
#[derive(Debug, Default, PartialEq, Eq, Serialize)]
struct Redelivered {
    failed: u64,
    timed_out: u64,
    worker_lost: u64,
    released: u64,
    drained: u64,
}

/// Looks up every package that was confirmed or has an unknown outcome.
pub async fn look_up(
    client: &Client,
    submissions: &Submissions,
    bar: ProgressBar,
) -> anyhow::Result<BTreeMap<String, Stored>> {
    let ids = submissions.confirmed.iter().chain(&submissions.unknown);
    let asked = futures::stream::iter(ids.map(|id| async move { (id.clone(), client.get_package(QUEUE, id).await) }));
    let mut answers = asked.buffer_unordered(CONCURRENT_LOOKUPS);
    let mut stored = BTreeMap::new();
    while let Some((id, answer)) = answers.next().await {
        bar.inc(1);
        match answer {
            Ok(package) => {
                stored.insert(id, Stored { state: package.state(), fence: package.fence });
            }
            Err(error) if error.is_not_found() => {}
            Err(error) => return Err(error).with_context(|| format!("cannot look up {id}")),
        }
    }
    Ok(stored)
}

pub fn evaluate(
    submissions: &Submissions,
    stored: &BTreeMap<String, Stored>,
    ledger: &Ledger,
    state_hashes_agree: bool,
    took: Duration,
) -> Report {
    let mut report = Report {
        submitted: submissions.submitted,
        confirmed: submissions.confirmed.len() as u64,
        completed: stored.values().filter(|stored| stored.state == State::Completed).count() as u64,
        stale_refused: ledger.refused,
        longest_confirm_gap_ms: submissions.longest_gap.as_millis() as u64,
        state_hashes_agree,
        seconds: (took.as_secs_f64() * 10.0).round() / 10.0,
        ..Report::default()
    };
    for id in &submissions.confirmed {
        if let Some(problem) = missing(stored.get(id), ledger.packages.get(id)) {
            report.lost += 1;
            report.add_problem(format!("{id} {problem}"));
        }
    }
    for (id, leases) in &ledger.packages {
        if leases.values().map(|lease| lease.completed).sum::<u32>() > 1 {
            report.completed_twice += 1;
            report.add_problem(format!("{id} was completed twice"));
        }
        leases.values().take(leases.len() - 1).for_each(|lease| report.redelivered.count(lease));
    }
    report
}

/// Why a confirmed package was not completed, if it was not.
fn missing(stored: Option<&Stored>, leases: Option<&BTreeMap<u64, Lease>>) -> Option<String> {
    let Some(stored) = stored else { return Some("is unknown to the cluster".into()) };
    if stored.state != State::Completed {
        return Some(format!("is {}", stored.state.as_str_name()));
    }
    // The accepted completion has the last fence, and a worker must have run the handler under that fence.
    match leases.and_then(|leases| leases.get(&stored.fence)) {
        Some(lease) if lease.executed => None,
        _ => Some(format!("is completed under fence {}, and no worker did that work", stored.fence)),
    }
}

impl Redelivered {
    /// Counts a lease that was followed by another.
    fn count(&mut self, lease: &Lease) {
        let cause = match lease {
            Lease { failed: true, .. } => &mut self.failed,
            Lease { released: true, .. } => &mut self.released,
            Lease { holder_killed: true, .. } => &mut self.worker_lost,
            Lease { started: true, .. } => &mut self.timed_out,
            // The package was prefetched by an unresponsive worker, and was released without having started.
            _ => &mut self.released,
        };
        *cause += 1;
    }

    fn sum(&self) -> u64 {
        self.failed + self.timed_out + self.worker_lost + self.released + self.drained
    }
}

impl Report {
    pub fn rows(&self) -> Vec<(&'static str, String)> {
        let again = &self.redelivered;
        let causes = [
            ("worker lost", again.worker_lost),
            ("timed out", again.timed_out),
            ("released", again.released),
            ("drained", again.drained),
            ("failed", again.failed),
        ];
        let causes: Vec<String> = causes.iter().map(|(cause, count)| format!("{count} {cause}")).collect();
        vec![
            ("submitted", self.submitted.to_string()),
            ("confirmed", self.confirmed.to_string()),
            ("completed", self.completed.to_string()),
            ("lost", self.lost.to_string()),
            ("completed twice", self.completed_twice.to_string()),
            ("redelivered", format!("{} ({})", again.sum(), causes.join(", "))),
            ("stale completions refused", self.stale_refused.to_string()),
            ("longest confirmation pause", format!("{} ms", self.longest_confirm_gap_ms)),
            ("state hashes agree", if self.state_hashes_agree { "yes" } else { "NO" }.into()),
            ("took", format!("{:.1} s", self.seconds)),
        ]
    }

    /// Why the run failed, if it did.
    pub fn problem(&self) -> Option<String> {
        if self.lost > 0 || self.completed_twice > 0 {
            let named = self.problems.join("; ");
            return Some(format!("{} lost, {} completed twice: {named}", self.lost, self.completed_twice));
        }
        (!self.state_hashes_agree).then(|| "the nodes' states differ".to_owned())
    }

    fn add_problem(&mut self, problem: String) {
        if self.problems.len() < MAX_PROBLEMS_SHOWN {
            self.problems.push(problem);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::ledger::{Entry, Fate, LeaseEvent};
    use super::*;

    struct Run {
        submissions: Submissions,
        stored: BTreeMap<String, Stored>,
        ledger: Ledger,
    }

    impl Run {
        /// A run in which packages `a` and `b` were each completed once.
        fn good() -> Self {
            let mut run =
                Self { submissions: Submissions::default(), stored: BTreeMap::new(), ledger: Ledger::default() };
            for (id, fence) in [("a", 10), ("b", 11)] {
                run.submissions.submitted += 1;
                run.submissions.confirmed.push(id.into());
                run.stored.insert(id.into(), Stored { state: State::Completed, fence });
                run.lease(
                    id,
                    fence,
                    Fate::Survived,
                    [LeaseEvent::Delivered, LeaseEvent::Started, LeaseEvent::Executed, LeaseEvent::Completed],
                );
            }
            run
        }

        fn lease<const N: usize>(&mut self, id: &str, fence: u64, fate: Fate, events: [LeaseEvent; N]) {
            for what in events {
                self.ledger.enter(Entry { id: id.into(), fence, what }, fate);
            }
        }

        fn evaluate(&self) -> Report {
            evaluate(&self.submissions, &self.stored, &self.ledger, true, Duration::from_secs(1))
        }
    }

    #[test]
    fn a_correct_run_passes() {
        let report = Run::good().evaluate();
        assert_eq!((report.submitted, report.confirmed, report.completed, report.lost), (2, 2, 2, 0));
        assert_eq!(report.problem(), None);
    }

    #[test]
    fn a_lost_package_is_found() {
        let mut run = Run::good();
        run.stored.remove("a");
        assert_eq!(run.evaluate().lost, 1);

        let mut run = Run::good();
        run.stored.insert("b".into(), Stored { state: State::Ready, fence: 0 });
        let report = run.evaluate();
        assert_eq!((report.lost, report.completed), (1, 1));
        assert!(report.problem().unwrap().contains("b is READY"));
    }

    #[test]
    fn a_completion_without_an_execution_is_found() {
        let mut run = Run::good();
        run.stored.insert("a".into(), Stored { state: State::Completed, fence: 99 });
        assert!(run.evaluate().problem().unwrap().contains("fence 99"));
    }

    #[test]
    fn a_second_completion_is_found() {
        let mut run = Run::good();
        run.lease(
            "a",
            5,
            Fate::Survived,
            [LeaseEvent::Delivered, LeaseEvent::Started, LeaseEvent::Executed, LeaseEvent::Completed],
        );
        let report = run.evaluate();
        assert_eq!(report.completed_twice, 1);
        assert!(report.problem().is_some());
    }

    #[test]
    fn a_package_with_an_unknown_outcome_may_be_missing() {
        let mut run = Run::good();
        run.submissions.submitted = 3;
        run.submissions.unknown.push("c".into());
        let report = run.evaluate();
        assert_eq!((report.submitted, report.confirmed), (3, 2));
        assert_eq!(report.problem(), None);
    }

    #[test]
    fn redeliveries_count_by_what_ended_the_lease() {
        let mut run = Run::good();
        run.lease("a", 1, Fate::Killed, [LeaseEvent::Delivered]);
        run.lease(
            "a",
            2,
            Fate::Survived,
            [LeaseEvent::Delivered, LeaseEvent::Started, LeaseEvent::Lost, LeaseEvent::Executed],
        );
        run.lease("b", 3, Fate::Survived, [LeaseEvent::Delivered, LeaseEvent::Lost]);
        run.lease("b", 4, Fate::Survived, [LeaseEvent::Delivered, LeaseEvent::Released]);
        run.lease("b", 4, Fate::Survived, [LeaseEvent::Refused { reason: "LEASE_LOST".into() }]);
        let report = run.evaluate();
        let expected = Redelivered { worker_lost: 1, timed_out: 1, released: 2, ..Redelivered::default() };
        assert_eq!(report.redelivered, expected);
        assert_eq!((report.stale_refused, report.completed_twice, report.lost), (1, 0, 0));
    }

    #[test]
    fn differing_states_fail_the_run() {
        let run = Run::good();
        let report = evaluate(&run.submissions, &run.stored, &run.ledger, false, Duration::ZERO);
        assert!(report.problem().is_some());
    }

    #[test]
    fn the_json_has_the_documented_keys() {
        let json = serde_json::to_value(Run::good().evaluate()).unwrap();
        let keys: Vec<&str> = json.as_object().unwrap().keys().map(String::as_str).collect();
        let mut expected = [
            "submitted",
            "confirmed",
            "completed",
            "lost",
            "completed_twice",
            "redelivered",
            "stale_refused",
            "longest_confirm_gap_ms",
            "state_hashes_agree",
            "seconds",
        ];
        expected.sort_unstable();
        let mut keys = keys;
        keys.sort_unstable();
        assert_eq!(keys, expected);
    }
}
