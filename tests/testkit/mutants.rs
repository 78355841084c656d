//! Maps each planted fault ([`wharf_base::types::mutant`]) to the test that must catch it.
//!
//! That test runs in a process with the fault enabled, and must fail. So a test that loses its power is noticed.

use std::collections::BTreeSet;
use std::process::{Command, Stdio};

use wharf_base::types::mutant::{Mutant, VARIABLE, name};

use super::checkers::{
    attributes, linearizable, lost, published, purged, redelivery, replies, same_state, scheduling, topologies,
    validation,
};

/// A kind of test.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Layer {
    /// `tests/machine`
    Machine,
    /// Unit tests
    Unit,
    /// `wharf sim`
    Simulation,
}

/// A planted fault, the guarantee that it breaks, and the test that catches it.
pub struct Planted {
    pub mutant: Mutant,
    /// The guarantee that it breaks, as tests/testkit/mutants.md lists it.
    pub promise: &'static str,
    pub layer: Layer,
    /// A test name filter, which for a unit test starts with its crate. For the simulation, a part of the violation's text.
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
        planted(SkipSync, "acknowledged writes are on a quorum's disks", Simulation, "is damaged at offset"),
        planted(ConfirmBeforeCommit, "acknowledged writes are on a quorum's disks", Simulation, lost::INVARIANT),
        planted(AckBeforeSync, "acknowledged writes are on a quorum's disks", Unit, "storage::wal::tests"),
        planted(ForgetVote, "a node votes once per term, even across restarts", Unit, "storage::wal::tests"),
        planted(PurgeTheVote, "a node votes once per term, even across restarts", Unit, "storage::wal::tests"),
        planted(BelieveAnyRecord, "corrupt log records are detected", Unit, "storage::wal::tests::damage"),
        planted(PublishUnsynced, "a snapshot is published atomically", Unit, "storage::snapshots"),
        planted(PublishUnnamed, "a published snapshot survives a power loss", Unit, "storage::snapshots"),
        planted(SkipPayloadSync, "a payload on disk survives a power loss", Unit, "storage::payloads"),
        planted(AcceptWipedPeer, "a node that lost its data cannot vote", Unit, "server::raft::transport::peers"),
        planted(SkipChange, "a watch reports every change once", Unit, "server::raft::apply::changes"),
        planted(
            DenyTheUnknown,
            "an unknown outcome is never reported as a rejection",
            Unit,
            "server::raft::proposals::proposer",
        ),
        planted(ForgetLines, "a persister writes each package once", Unit, "cli::commands::persist::directory"),
        planted(StaleRead, "a read sees all acknowledged writes", Simulation, linearizable::INVARIANT),
        planted(ClockInApply, "replicas are identical at the same log index", Simulation, same_state::INVARIANT),
        planted(DeliverBeforeCommit, "only committed leases are delivered", Simulation, redelivery::INVARIANT),
        planted(ForgetHeld, "a change of leader redelivers nothing", Simulation, redelivery::INVARIANT),
        planted(ForgetReply, "a reply is sent for every final state", Simulation, replies::INVARIANT),
        planted(PublishInPart, "a publish is atomic across queues", Simulation, published::INVARIANT),
        planted(SkipValidation, "invalid packages are rejected", Simulation, validation::INVARIANT),
        planted(ApplyInPart, "a topology is applied atomically", Simulation, topologies::INVARIANT),
        planted(IgnoreIfRevision, "a conditional write checks the revision", Simulation, attributes::INVARIANT),
        planted(PurgeAnything, "a purge removes only the selected packages", Simulation, purged::INVARIANT),
        planted(AcceptAnyFence, "only the current lease settles a package", Machine, "stories::stale_fence"),
        planted(ForgetDuplicates, "submits are deduplicated by id", Machine, "stories::dedup"),
        planted(ForgetChildren, "children are created with the completion", Machine, "stories::children"),
        planted(ForgetSettlement, "a repeated settlement gets the same response", Machine, "stories::repeated_done"),
        planted(ForgetTombstones, "a snapshot includes remembered ids", Machine, "stories::dedup"),
        planted(
            BlameTheInnocent,
            "only failures of running packages count as attempts",
            Machine,
            "commands::close_session",
        ),
        planted(BelieveLateHello, "a delayed Hello does not end a worker's leases", Machine, "commands::open_session"),
        planted(LoseCredit, "deliveries resume after a leader change", Machine, "stories::failover"),
        planted(KeepDeadSessions, "a lost worker's packages are redelivered", Machine, "commands::detach_session"),
        planted(
            KeepPrefetch,
            "a slow worker's prefetched packages are reassigned",
            Machine,
            "stories::reclaim_slow_worker",
        ),
        planted(CreditWithoutEnd, "a worker holds no more than it asked for", Machine, "commands::complete"),
        planted(NewestFirst, "packages of equal priority start in submit order", Machine, "commands::complete"),
        planted(DeliverEarly, "a delayed package does not start early", Machine, "commands::submit"),
        planted(NeverDie, "attempts are bounded", Machine, "commands::fail"),
        planted(AcceptIntoSealed, "a sealed queue rejects submits", Machine, "commands::seal_queue"),
        planted(EndOfWorkEarly, "a queue ends only when all packages have finished", Machine, "commands::seal_queue"),
        planted(KeepBytes, "counters equal a recount", Machine, "commands::complete"),
        planted(IgnoreLimits, "a full queue rejects submits", Machine, "stories::atomic_limits"),
        planted(ForgetFiring, "a deferred alert notification is sent later", Machine, "stories::alerts"),
        planted(IgnoreGroupOrder, "a group's packages start in order", Simulation, scheduling::GROUP_ORDER),
        planted(IgnoreRateLimit, "starts stay within the rate limit", Simulation, scheduling::RATE_LIMIT),
        planted(IgnoreUniqueKey, "a submit with a held unique key is a duplicate", Simulation, scheduling::UNIQUE_KEY),
        planted(IgnoreDependencies, "a package waits for its dependencies", Simulation, scheduling::DEPENDENCIES),
        planted(ForgetCallback, "a finished batch creates its callback", Simulation, scheduling::CALLBACK),
        planted(IgnoreOverlap, "a schedule skips while a run is unfinished", Simulation, scheduling::OVERLAP),
        planted(DropCheckpoint, "a dead letter keeps its checkpoint", Simulation, scheduling::INTACT),
        planted(CountFinishedBytes, "completed packages do not fill a queue", Simulation, scheduling::LIMITS),
        planted(ForgetStep, "a recorded step does not run again", Simulation, scheduling::STEP_ONCE),
        planted(LoseWakeUp, "a signal wakes the package that waits for it", Simulation, scheduling::WAKE_UP),
        planted(IgnoreKindLimit, "a kind's leases stay within its limit", Machine, "features_combined"),
        planted(KindBlocksGroup, "a kind at its limit delays no other", Machine, "features_combined"),
        planted(IgnoreGroupLimit, "a group's own limit replaces the queue's", Machine, "features_combined"),
        planted(IgnoreGroupPause, "a paused group starts nothing", Machine, "features_combined"),
    ]
};

/// The mutants that this layer must catch.
pub fn of(layer: Layer) -> impl Iterator<Item = &'static Planted> {
    TABLE.iter().filter(move |planted| planted.layer == layer)
}

/// Enables `mutant`, or none, in the process of `command`, and discards its standard error.
pub fn plant(command: &mut Command, mutant: Option<Mutant>) -> &mut Command {
    // A mutant's output must never be saved as a golden file.
    command.env_remove("UPDATE_GOLDENFILES").env_remove(VARIABLE).stderr(Stdio::null());
    command.envs(mutant.map(|mutant| (VARIABLE, name(mutant))))
}

/// The mutants of a layer that the current test binary does not catch. It is run again without `caller`, the calling test. The
/// tests must pass without a mutant, or their failure would prove nothing.
pub fn survivors(layer: Layer, caller: &str) -> Vec<Mutant> {
    let program = std::env::current_exe().expect("the test binary has a path");
    survivors_of(layer, |by| {
        let mut command = Command::new(&program);
        command.args(["--skip", caller, by]);
        command
    })
}

/// The mutants of a layer that its tests do not catch. `tests` returns the command that runs the tests named by
/// [`Planted::by`].
pub fn survivors_of(layer: Layer, tests: impl Fn(&str) -> Command) -> Vec<Mutant> {
    let passes = |by: &str, mutant: Option<Mutant>| {
        let mut command = tests(by);
        plant(&mut command, mutant).stdout(Stdio::null()).status().expect("the tests start").success()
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
    fn every_mutant_is_in_the_table_and_documented() {
        let known: BTreeSet<Mutant> = TABLE.iter().map(|planted| planted.mutant).collect();
        assert_eq!(known, ALL.iter().copied().collect());
        assert_eq!(TABLE.len(), ALL.len(), "a mutant is listed twice");
        assert!(ALL.len() >= 20);
        let page = include_str!("mutants.md");
        let (_, rows) = page.split_once("| mutant |").expect("the page has the table");
        assert_eq!(rows.lines().take_while(|row| !row.is_empty()).count(), TABLE.len() + 2, "unexpected rows");
        for planted in TABLE {
            let layer = match planted.layer {
                Layer::Machine | Layer::Unit => planted.by,
                Layer::Simulation => "simulation",
            };
            let row = format!("| `{}` | {} | {layer} |", name(planted.mutant), planted.promise);
            assert!(page.contains(&row), "tests/testkit/mutants.md lacks the row\n{row}");
        }
    }
}
