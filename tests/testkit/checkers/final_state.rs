//! Checks that a package has one final state. Once it is seen in a final state, it is never seen in another, and an accepted
//! completion means COMPLETED. These histories never retry DEAD packages.

use super::{Violation, is_terminal};
use crate::history::{Event, History, Settlement, Verdict};

pub const INVARIANT: &str = "one terminal state";

pub fn check(history: &History) -> Vec<Violation> {
    let mut violations = Vec::new();
    for (key, records) in history.packages() {
        let mut end: Option<(&str, u64)> = None;
        for record in records {
            let seen = match &record.event {
                Event::Settled { settlement: Settlement::Done, verdict: Verdict::Accepted, .. } => "COMPLETED",
                Event::Read { state: Some(state), .. } => state,
                _ => continue,
            };
            match end {
                Some((end, ended_us)) if end != seen && record.earliest_us() > ended_us => {
                    let problem = format!("was {end}, and later {seen}");
                    violations.push(Violation { invariant: INVARIANT, about: key.to_string(), problem });
                    break;
                }
                None if is_terminal(seen) => end = Some((seen, record.at_us)),
                _ => {}
            }
        }
    }
    violations
}

#[cfg(test)]
pub(super) const BAD: &[&str] = &[
    "c read 1 CANCELLED\nc last 1 COMPLETED",
    "c read 1 COMPLETED\nc last 1 READY",
    "w settled 1 #5 done accepted\nc last 1 DEAD",
    "c read 1 DEAD\nw settled 1 #5 done accepted",
    "c read 1 EXPIRED\nc read 1 LEASED\nc last 1 EXPIRED",
    "w settled 1 #5 done accepted\nr read 1 LEASED asked=1500000\nc last 1 COMPLETED",
];

#[cfg(test)]
mod tests {
    use super::super::problems;
    use super::check;

    #[test]
    fn a_second_final_state_is_found() {
        assert_eq!(problems(check, super::BAD[0]), ["was CANCELLED, and later COMPLETED"]);
    }

    #[test]
    fn one_final_state_is_accepted() {
        let overtaken = "w settled 1 #5 done accepted\nr read 1 LEASED asked=500000\nc last 1 COMPLETED";
        assert!(problems(check, overtaken).is_empty());
        assert!(problems(check, "c read 1 READY\nc read 1 LEASED\nc read 1 DEAD\nc last 1 DEAD").is_empty());
        assert!(problems(check, "w settled 1 #5 done accepted\nc last 1 COMPLETED").is_empty());
        assert!(problems(check, "w settled 1 #5 done refused\nc last 1 CANCELLED").is_empty());
    }
}
