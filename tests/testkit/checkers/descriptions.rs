//! A plain description of each invariant, for reports. The names are stable, because they are keys in JSON reports.

use super::*;

/// What the invariant with this name requires.
pub fn describe(invariant: &str) -> Option<&'static str> {
    Some(match invariant {
        lost::INVARIANT => "No acknowledged package is lost.",
        lost::READ => "The final reads cover every acknowledged package.",
        invented::INVARIANT => "Every observed package was submitted.",
        completed_once::INVARIANT => "A package is completed at most once.",
        accepted_fence::INVARIANT => "Only the current lease can settle a package.",
        fences_grow::INVARIANT => "Each new lease of a package has a higher fence.",
        final_state::INVARIANT => "A package has one final state.",
        redelivery::INVARIANT => "Every redelivery has a recorded cause.",
        attempts::INVARIANT => "Every counted attempt has a recorded cause.",
        linearizable::INVARIANT => "Operations on a package are linearizable.",
        package_watches::INVARIANT => "Package watches have no gaps, duplicates or reordering.",
        one_lease::INVARIANT => "Leases of a package never overlap.",
        revisions::INVARIANT => "A reader's revisions never decrease.",
        fifo::INVARIANT => "Equivalent packages are leased in submit order.",
        replies::INVARIANT => "Replies and forwarded results are created once, atomically with the final state.",
        children::INVARIANT => "Children are created atomically with the completion.",
        cancelled::INVARIANT => "A cancelled package is never completed.",
        calls::INVARIANT => "A call returns its package's final state or cancels the package.",
        private_queues::INVARIANT => "A private queue does not expire while in use.",
        purged::INVARIANT => "A purge removes exactly the selected packages.",
        published::INVARIANT => "A publish is atomic across queues.",
        listeners::INVARIANT => "Listeners receive each publish once, in order.",
        persister::INVARIANT => "A persister writes each package once.",
        validation::INVARIANT => "Packages that violate a validation rule are rejected.",
        topologies::INVARIANT => "A topology is applied atomically.",
        attributes::INVARIANT => "Operations on an attribute are linearizable.",
        attribute_watches::INVARIANT => "Attribute watches have no gaps, duplicates or reordering.",
        explained::INVARIANT => "An explanation matches the package's state at that revision.",
        event_alerts::INVARIANT => "An alert counts each event once.",
        worker_alerts::INVARIANT => "An alert reports every killed worker.",
        rejection_alerts::INVARIANT => "An alert reports every rejection that a client received.",
        threshold_alerts::INVARIANT => "A threshold alert matches the state of its queue.",
        components::INVARIANT => "A failed component is restarted, and never runs twice at once.",
        same_state::INVARIANT => "Replicas are identical at the same log index.",
        recount::INVARIANT => "The state machine's counters match a recount.",
        finished::INVARIANT => "Every acknowledged package reaches a final state.",
        scheduling::GROUP_ORDER => {
            "A group's packages start in order and within its concurrency, also after a redrive."
        }
        scheduling::GROUP_TURNS => "A group keeps its turn, and a kind without a worker blocks only strict groups.",
        scheduling::SUBMIT_ORDER => "The bulk submitter keeps a group's order through full queues and reconnects.",
        scheduling::RATE_LIMIT => "Starts stay within the rate limits, and a new limit takes prefetched packages back.",
        scheduling::KIND_LIMIT => "A kind's leases stay within its limit, and other kinds pass it.",
        scheduling::INNOCENT => "A package is not charged for the batch that it ran in, and a suspect runs alone.",
        scheduling::PAUSES => {
            "A paused group starts nothing. A handler's pause keeps the order, spends no attempt and ends by itself."
        }
        scheduling::UNIQUE_KEY => "A held key admits only a debounced successor, and never has two leases.",
        scheduling::DEPENDENCIES => "A package runs after its dependencies complete, and is cancelled if one fails.",
        scheduling::CALLBACK => "A sealed batch creates its callback once, after its last member finishes.",
        scheduling::SCHEDULE => "A schedule follows the quorum's clock and never repeats an occurrence.",
        scheduling::OVERLAP => "A schedule skips occurrences while any of its packages is unfinished.",
        scheduling::INTACT => "A retried, redriven or restored package keeps its checkpoint, labels, group and batch.",
        scheduling::RESTORE => "A restore returns purged packages and their dependents, in preference to DEAD ones.",
        scheduling::LIMITS => "Queue limits count unfinished and DEAD packages, by a submit's net effect.",
        scheduling::ADVICE => "Following the remedies of `explain` unblocks a package.",
        scheduling::STEP_ONCE => "After a step is acknowledged, every later lease gets its value without running it.",
        scheduling::WAKE_UP => "A suspended package resumes when its waits are over, with their values.",
        scheduling::AWAITED_CHILDREN => "Cancelling a suspended package leaves none of its children unfinished.",
        scheduling::ONE_WINNER => "Once a step has acted on the winner of a race, every run has that winner.",
        scheduling::MAILBOX => {
            "A handler takes each acknowledged message once, in order, also across `continue_as`. A keyed message to a unique key is stored once, and leaving it unread makes the package DEAD."
        }
        scheduling::CLEAN_UP => {
            "A graceful cancellation interrupts every run at the same call, and its clean-up is recorded once."
        }
        scheduling::ROLLBACK => {
            "No forward step starts after an undo, and every undo runs, newest first, also after a retry."
        }
        scheduling::REPAIR => {
            "After a step has used its attempts, a retry from a step renews the keys of only the forgotten steps."
        }
        scheduling::SUBMIT_RATE => "A quota accepts at most its rate, plus one burst for each leader.",
        scheduling::SELECTION => "An action at the revision of a count changes exactly the counted packages.",
        scheduling::QUEUE_KINDS => "A session receives from each queue exactly the kinds that it named for it.",
        scheduling::DEPTH_FIRST => "No continuation is refused in a pipeline that fits only depth first.",
        scheduling::REPLACEMENT => "Of a package and its concurrent replacements, exactly one runs.",
        scheduling::PROGRESS => "A completed wait excuses earlier attempts, unless it is marked `no_progress`.",
        scheduling::OWN_DETAILS => {
            "A recorded payload is the job's, and a recorded log is that of its run. A missing log has a reason."
        }
        scheduling::CEILING => {
            "A pipeline exceeds its quota's ceiling by at most one command. It ends, or raises the alarm and ends once the ceiling is raised."
        }
        _ => return None,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_invariant_has_the_documented_description() {
        let page = include_str!("../histories.md");
        for name in invariants() {
            let (start, end) = (format!("| {name} |"), format!("| {} |", describe(name).expect(name)));
            assert!(page.lines().any(|row| row.starts_with(&start) && row.ends_with(&end)), "{name}");
        }
    }
}
