//! Who catches which planted fault ([`wharf_base::types::mutant`]).
//!
//! A layer proves that it catches a fault by running again, in a process that has it, and failing. What is asked of it is
//! named here, so that a fault which nobody catches any more shows as a test that fails.

use std::collections::BTreeSet;
use std::process::{Command, Stdio};

use wharf_base::types::mutant::{Mutant, VARIABLE, name};

use super::checkers::{
    answered, attributes, declared, doors, linearizable, lost, published, purged, redelivery, same_state,
};

/// Where tests are.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Layer {
    /// `tests/machine`
    Machine,
    /// Unit tests
    Unit,
    /// `wharf sim`
    Simulation,
}

/// A planted fault, the promise that it breaks, and who catches it.
pub struct Planted {
    pub mutant: Mutant,
    /// The promise, in README's or DESIGN's words.
    pub promise: &'static str,
    pub layer: Layer,
    /// The test, by a part of its name (a unit test starts with its crate); of the simulation, words of what it finds violated.
    pub by: &'static str,
}

const fn planted(mutant: Mutant, promise: &'static str, layer: Layer, by: &'static str) -> Planted {
    Planted { mutant, promise, layer, by }
}

/// Every mutant, once.
pub const TABLE: &[Planted] = {
    use Layer::{Machine, Simulation, Unit};
    use Mutant::*;
    &[
        planted(SkipSync, "what is confirmed is on a quorum's disks", Simulation, "is damaged at offset"),
        planted(ConfirmBeforeCommit, "what is confirmed is on a quorum's disks", Simulation, lost::INVARIANT),
        planted(AckBeforeSync, "what is confirmed is on a quorum's disks", Unit, "storage::wal::tests"),
        planted(ForgetVote, "a node votes once in a term, whatever happens to it", Unit, "storage::wal::tests"),
        planted(PurgeTheVote, "a node votes once in a term, whatever happens to it", Unit, "storage::wal::tests"),
        planted(BelieveAnyRecord, "damage is noticed", Unit, "storage::wal::tests::damage"),
        planted(PublishUnsynced, "a snapshot is whole, or is not there", Unit, "storage::snapshots"),
        planted(PublishUnnamed, "a snapshot that is finished stays", Unit, "storage::snapshots"),
        planted(SkipPayloadSync, "a payload on disk survives a power loss", Unit, "storage::payloads"),
        planted(AcceptWipedPeer, "who lost what it confirmed has no vote", Unit, "server::raft::transport::peers"),
        planted(SkipChange, "a watch has every change, once", Unit, "server::raft::apply::changes"),
        planted(
            DenyTheUnknown,
            "what may have been applied is never reported as refused",
            Unit,
            "server::raft::proposals::proposer",
        ),
        planted(ForgetLines, "what is kept has one line", Unit, "cli::persist::folder"),
        planted(StaleRead, "a read shows what was confirmed before it", Simulation, linearizable::INVARIANT),
        planted(ClockInApply, "nodes at one index have one state", Simulation, same_state::INVARIANT),
        planted(DeliverBeforeCommit, "nobody works on what may never have been", Simulation, redelivery::INVARIANT),
        planted(ForgetHeld, "a change of leader redelivers nothing", Simulation, redelivery::INVARIANT),
        planted(ForgetReply, "whatever its end, who asked for word gets it", Simulation, answered::INVARIANT),
        planted(PublishInPart, "what is published is in all its queues, or in none", Simulation, published::INVARIANT),
        planted(OpenDoor, "what breaks a rule at the door is refused", Simulation, doors::INVARIANT),
        planted(ApplyInPart, "what is declared is there as a whole, or not at all", Simulation, declared::INVARIANT),
        planted(IgnoreIfRevision, "who names a revision changes nothing else", Simulation, attributes::INVARIANT),
        planted(PurgeAnything, "a purge takes what it means, and nothing else", Simulation, purged::INVARIANT),
        planted(AcceptAnyFence, "only the current lease settles a package", Machine, "stories::stale_fence"),
        planted(ForgetDuplicates, "an id is taken once", Machine, "stories::dedup"),
        planted(ForgetChildren, "what a completion makes is there with it", Machine, "stories::children"),
        planted(ForgetSettlement, "a repeat gets the recorded answer", Machine, "stories::repeated_done"),
        planted(ForgetTombstones, "a snapshot is the state", Machine, "stories::dedup"),
        planted(BlameTheInnocent, "only what a worker caused is an attempt", Machine, "commands::close_session"),
        planted(BelieveLateHello, "what a live worker holds stays with it", Machine, "commands::open_session"),
        planted(LoseCredit, "work goes on after a change of leader", Machine, "stories::failover"),
        planted(KeepDeadSessions, "a dead worker's packages move on", Machine, "commands::detach_session"),
        planted(KeepPrefetch, "a slow worker delays only what it has in hand", Machine, "stories::reclaim_slow_worker"),
        planted(CreditWithoutEnd, "a worker holds no more than it asked for", Machine, "commands::complete"),
        planted(NewestFirst, "first in, first out among equals", Machine, "commands::complete"),
        planted(DeliverEarly, "not before its time", Machine, "commands::submit"),
        planted(NeverDie, "attempts are bounded", Machine, "commands::fail"),
        planted(AcceptIntoSealed, "a sealed queue takes nothing", Machine, "commands::seal_queue"),
        planted(EndOfWorkEarly, "the end of work is told when it is there", Machine, "commands::seal_queue"),
        planted(KeepBytes, "counters equal a recount", Machine, "commands::complete"),
        planted(IgnoreLimits, "past its limit a queue refuses, and says so", Machine, "stories::atomic_limits"),
        planted(ForgetFiring, "what an alert could not tell at once it tells later", Machine, "stories::alerts"),
    ]
};

/// Those of one layer.
pub fn of(layer: Layer) -> impl Iterator<Item = &'static Planted> {
    TABLE.iter().filter(move |planted| planted.layer == layer)
}

/// Gives the process of `command` the mutant, or none; what it complains of goes nowhere.
pub fn plant(command: &mut Command, mutant: Option<Mutant>) -> &mut Command {
    // A mutant's answers must never become golden ones.
    command.env_remove("UPDATE_GOLDENFILES").env_remove(VARIABLE).stderr(Stdio::null());
    command.envs(mutant.map(|mutant| (VARIABLE, name(mutant))))
}

/// For a test of this layer: the mutants that its own tests do not catch. Its program is run again, without the test
/// that asks. Without a mutant it must pass: what fails anyway catches nothing.
pub fn survivors(layer: Layer, asks: &str) -> Vec<Mutant> {
    let program = std::env::current_exe().expect("a test has a program");
    survivors_of(layer, |by| {
        let mut again = Command::new(&program);
        again.args(["--skip", asks, by]);
        again
    })
}

/// The mutants of a layer that its tests do not catch. `tests` returns the command that runs the tests named by
/// [`Planted::by`].
pub fn survivors_of(layer: Layer, tests: impl Fn(&str) -> Command) -> Vec<Mutant> {
    let passes = |by: &str, mutant: Option<Mutant>| {
        let mut again = tests(by);
        plant(&mut again, mutant).stdout(Stdio::null()).status().expect("it runs again").success()
    };
    for by in of(layer).map(|planted| planted.by).collect::<BTreeSet<_>>() {
        assert!(passes(by, None), "the tests `{by}` fail without a mutant, so they prove nothing about one");
    }
    let survives = |planted: &&Planted| passes(planted.by, Some(planted.mutant));
    of(layer).filter(survives).map(|planted| planted.mutant).collect()
}

#[cfg(test)]
mod tests {
    use wharf_base::types::mutant::ALL;

    use super::*;

    #[test]
    fn every_mutant_has_its_place_in_the_table_and_the_page() {
        let known: BTreeSet<Mutant> = TABLE.iter().map(|planted| planted.mutant).collect();
        assert_eq!(known, ALL.iter().copied().collect());
        assert_eq!(TABLE.len(), ALL.len(), "each once");
        assert!(ALL.len() >= 20);
        let page = include_str!("../../docs/TESTING.md");
        let (_, rows) = page.split_once("| mutant |").expect("the page has the table");
        assert_eq!(rows.lines().take_while(|row| !row.is_empty()).count(), TABLE.len() + 2, "no rows but these");
        for planted in TABLE {
            let layer = match planted.layer {
                Layer::Machine | Layer::Unit => planted.by,
                Layer::Simulation => "simulation",
            };
            let row = format!("| `{}` | {} | {layer} |", name(planted.mutant), planted.promise);
            assert!(page.contains(&row), "docs/TESTING.md lacks the row\n{row}");
        }
    }
}
