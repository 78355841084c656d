//! Replicates [`wharf_machine`] with openraft. [`start`] returns a [`Handle`], through which the rest of the server proposes
//! commands and reads the state. The caller runs the listeners, and `api` forwards client calls to the leader.
//!
//! # A write
//!
//! 1. [`Handle::propose`] queues the command in `proposals::proposer`, which combines the queued commands into one log entry.
//! 2. openraft appends the entry to the leader's `store`, while `replication::network` streams it to each follower's
//!    `service::peer_server`.
//! 3. Once a quorum has it on disk, every node passes it to the state machine in `apply`.
//! 4. On the leader, the outcomes return through the proposer, and the effects, such as deliveries, go to `dispatch`.
//!
//! # A failover
//!
//! 1. The leader's process dies, and its append streams break. `cluster::failover` finds that a quorum cannot reconnect, and
//!    starts an election at once. A leader that is only silent is replaced after the election timeout.
//! 2. `transport::eligibility` keeps nodes with a replaced, stale or copied data directory out of the election.
//! 3. On the winner, `cluster::leadership` passes a read barrier and commits `LeaderStarted`. It then opens the proposer and
//!    updates [`handle::Standing`], which starts the server's leader-only tasks.
//!
//! # A catch-up
//!
//! 1. A restarted node rebuilds its state from its snapshot and log (`apply::recovery`). It then asks the other members whether
//!    it has lost anything that it acknowledged (`cluster::probes`).
//! 2. The leader sends the missing entries. If `upkeep::maintenance` has purged them, `replication::transfer` first sends a
//!    snapshot, with only the payloads that the node lacks.
//! 3. The node reports ready once it has applied a recent commit index (`cluster::membership::catch_up`).
//!
//! # Layers
//!
//! Each folder uses only those above it.
//!
//! | Folder | Contents |
//! |---|---|
//! | `common` | Shared types, settings, errors, counters and alarms |
//! | `store` | The log, the snapshots and the data directory |
//! | `transport` | Connections, their timeouts, message conversion, and the table of peers |
//! | `apply` | The state machine, its recovery, and the streams of effects and changes |
//! | `proposals` | Group commit, timestamps, ticks and read barriers |
//! | `replication` | Sending entries, snapshots and payloads between nodes, and what a full disk still accepts |
//! | `cluster` | Leadership, failover, bootstrap and membership changes |
//! | `upkeep` | Taking snapshots, purging, compaction, scrubbing and fault detection |
//! | `service` | Startup, the [`Handle`] and the Peer service |
//!
//! # Invariants
//!
//! - A write is confirmed only once a quorum has it on disk. It is reported as not applied only if that is certain.
//! - Reads never depend on a leader lease.
//! - Peer calls name their recipient's incarnation, so a wiped node is never mistaken for the member that it was.
//! - Only this module uses openraft's types.

mod apply;
mod cluster;
mod common;
mod proposals;
mod replication;
mod service;
mod store;
#[cfg(test)]
pub(crate) mod tests;
mod transport;
mod upkeep;

pub use apply::state::died_applying;
#[cfg(test)]
pub(crate) use apply::state::with_current_entry as applying;
pub use apply::{changes, ring};
pub(crate) use apply::{details, runs};
pub use cluster::membership::{self, bootstrap};
pub use common::{Blocking, Fatal, SkipEntry, Tuning, types};
pub(crate) use proposals::fair_queue::Team;
pub use replication::payloads;
pub use service::handle::{self, Handle};
pub use service::peer_server;
pub(crate) use service::start::{Formation, start_with};
pub use service::start::{Options, Started, start, start_seeded};
pub(crate) use upkeep::shortages;
