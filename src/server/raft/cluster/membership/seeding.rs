//! Forms a cluster from a seed, by installing its state as a snapshot at the start of the log. The other nodes then receive
//! that snapshot like any follower that is behind.

use std::collections::BTreeMap;
use std::error::Error;
use std::sync::Arc;

use openraft::alias::VoteOf;
use openraft::async_runtime::watch::WatchReceiver as _;
use openraft::{Membership, SnapshotMeta, StoredMembership};
use wharf_base::types::{NodeId, Wall};
use wharf_storage::LogId;

use crate::backup::seed::Seed;
use crate::raft::apply::Raft;
use crate::raft::common::{Blocking, Member, TypeConfig};
use crate::raft::store::log_store::id_to_openraft;
use crate::raft::store::snapshots::{Snapshot, SnapshotStore, meta_to_stored};

const FIRST: LogId = LogId { term: 1, index: 1 };

pub struct Seeding {
    pub seed: Seed,
    pub store: Arc<SnapshotStore>,
    pub blocking: Blocking,
}

/// The snapshot comes from this leader. No node has the id 0.
fn vote() -> VoteOf<TypeConfig> {
    VoteOf::<TypeConfig>::new_committed(FIRST.term, 0)
}

/// Whether the node's vote is only left over from an interrupted [`Seeding::form`].
pub fn was_interrupted(raft: &Raft) -> bool {
    raft.server_metrics().borrow_watched().vote == vote()
}

impl Seeding {
    pub async fn form(
        &self,
        raft: &Raft,
        members: BTreeMap<NodeId, Arc<Member>>,
        now: Wall,
    ) -> Result<(), Box<dyn Error + Send + Sync>> {
        let id = Some(id_to_openraft(FIRST));
        let membership = Membership::new(vec![members.keys().copied().collect()], members)?;
        let meta = SnapshotMeta { last_log_id: id, last_membership: StoredMembership::new(id, membership) };
        let (seed, mut file) = (self.seed.clone(), self.store.files().build(meta_to_stored(&meta))?);
        let payloads = self.store.payloads().clone();
        let write = move || {
            let state = seed.state(now, &payloads)?;
            tracing::info!(
                from = seed.header.revision,
                to = state.revision().0,
                "restoring the seed with a new revision"
            );
            let frozen = state.freeze();
            frozen.write(&mut file)?;
            Ok::<_, crate::backup::seed::Error>(file.complete()?.pinning(frozen.pins()))
        };
        let snapshot = Snapshot::Received(self.blocking.run(write).await??);
        raft.install_full_snapshot(vote(), openraft::Snapshot { meta, snapshot }).await?;
        self.seed.remove();
        Ok(raft.trigger().elect(false).await?)
    }
}
