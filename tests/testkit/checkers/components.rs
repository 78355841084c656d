//! Checks that a supervisor restarts a failed component after its backoff, and never runs it twice at once. No restart is
//! required after a drain, or if the history ends during the backoff.

use std::collections::BTreeMap;

use wharf_base::types::limits;

use super::Violation;
use super::linearizable::MARGIN_US;
use crate::history::{Event, Fault, History};

pub const INVARIANT: &str = "a component that fails is started again, and runs once at a time";

/// How late a restart may be on a busy machine.
const LATE_US: u64 = 30_000_000;

#[derive(Default)]
struct Component {
    runs: bool,
    /// The time of its last failure, while a restart is pending.
    failed_us: Option<u64>,
    failures: u32,
}

impl Component {
    fn fail(&mut self, at_us: u64) {
        *self = Self { runs: false, failed_us: Some(at_us), failures: self.failures + 1 };
    }

    /// The longest time that the next restart may take.
    fn latest_us(&self) -> u64 {
        let pause_ms = limits::MONITOR_RESTART_FIRST_MS.saturating_mul(1 << self.failures.min(32));
        pause_ms.min(limits::MONITOR_RESTART_MAX_MS) * 1_000 + LATE_US
    }
}

pub fn check(history: &History) -> Vec<Violation> {
    let mut violations = Vec::new();
    let mut violation =
        |who: &str, problem| violations.push(Violation { invariant: INVARIANT, about: who.to_owned(), problem });
    let mut components: BTreeMap<&str, Component> = BTreeMap::new();
    for record in history.records() {
        let (who, at_us) = (record.who.as_str(), record.at_us);
        match &record.event {
            Event::Up => {
                let component = components.entry(who).or_default();
                if component.runs {
                    violation(who, "was started while it ran".to_owned());
                }
                if let Some(failed_us) = component.failed_us.take() {
                    let pause_us = at_us - failed_us;
                    let soon = pause_us + MARGIN_US < limits::MONITOR_RESTART_FIRST_MS * 1_000;
                    if soon || pause_us > component.latest_us() {
                        violation(who, format!("failed, and was started again after {} ms", pause_us / 1_000));
                    }
                }
                component.runs = true;
            }
            Event::Down { code: 0 } => drop(components.remove(who)),
            Event::Down { .. } => components.entry(who).or_default().fail(at_us),
            Event::Fault { target, fault: Fault::Killed } => {
                if let Some(component) = components.get_mut(target.as_str()) {
                    component.fail(at_us);
                }
            }
            Event::Fault { target, fault: Fault::Drained } => drop(components.remove(target.as_str())),
            _ => {}
        }
    }
    let end_us = history.records().last().map_or(0, |record| record.at_us);
    for (who, component) in components {
        if component.failed_us.is_some_and(|failed_us| end_us > failed_us + component.latest_us()) {
            violation(who, "failed, and was not started again".to_owned());
        }
    }
    violations
}

#[cfg(test)]
pub(super) const BAD: &[&str] = &[
    "m up\nm up",
    "m up\nm down code=3\nm up\nm up",
    "m@1000 up\nm@1100 down code=3\nm@1200 up",
    "m@1000 up\nm@1100 down code=3\nm@99000 up",
    "m@1000 up\nm@1100 down code=3\nc@99000 submit 1",
    // One of two components is not restarted; a killed one is not restarted.
    "m@1000 up\nn@1000 up\nm@1100 down code=3\nn@1100 down code=3\nn@1700 up\nc@99000 submit 1",
    "m@1000 up\nt@1100 fault m killed\nc@99000 submit 1",
];

#[cfg(test)]
mod tests {
    use super::super::{accepts, problems};
    use super::check;

    #[test]
    fn duplicate_early_and_missing_restarts_are_found() {
        assert_eq!(problems(check, super::BAD[0]), ["was started while it ran"]);
        assert_eq!(problems(check, super::BAD[2]), ["failed, and was started again after 100 ms"]);
        assert_eq!(problems(check, super::BAD[4]), ["failed, and was not started again"]);
    }

    #[test]
    fn restarts_after_the_backoff_are_accepted() {
        accepts(
            check,
            &[
                "m@1000 up\nm@1100 down code=3\nm@1600 up\nm@1700 down code=3\nm@2700 up",
                "m@1000 up\nt@1100 fault m killed\nm@1650 up",
                // It finished, or was drained.
                "m@1000 up\nm@1100 down\nc@99000 submit 1",
                "m@1000 up\nm@1100 down code=3\nt@1200 fault m drained\nc@99000 submit 1",
                // The backoff has not passed yet.
                "m@1000 up\nm@1100 down code=3\nc@1200 submit 1",
            ],
        );
    }
}
