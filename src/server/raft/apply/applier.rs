//! Applies log entries in order, and tracks the state machine's position and membership.

use std::io;
use std::sync::Arc;

use openraft::alias::{EntryOf, LogIdOf, StoredMembershipOf};
use openraft::{EntryPayload, StoredMembership};
use wharf_machine::{Machine, Meta};
use wharf_storage::snapshots::Snapshot as SnapshotFile;

use super::state::State;
use crate::raft::common::{Fatal, GroupReply, TypeConfig};
use crate::raft::store::snapshots::meta_from_stored;

pub struct Applier {
    pub(super) state: Arc<State>,
    pub(super) last: Option<LogIdOf<TypeConfig>>,
    pub(super) membership: StoredMembershipOf<TypeConfig>,
}

impl Applier {
    pub fn new(state: Arc<State>) -> Self {
        Self { state, last: None, membership: StoredMembership::default() }
    }

    pub fn next_index(&self) -> u64 {
        self.last.map_or(0, |last| last.index + 1)
    }

    /// Continues with a machine that was restored from this snapshot.
    pub fn resume(&mut self, snapshot: &SnapshotFile, machine: Machine) -> io::Result<()> {
        let meta = meta_from_stored(&snapshot.meta)?;
        self.state.replace(machine);
        (self.last, self.membership) = (meta.last_log_id, meta.last_membership);
        Ok(())
    }

    /// Applies the next entry. After an error, the state is unusable.
    pub fn apply(&mut self, entry: EntryOf<TypeConfig>) -> Result<GroupReply, Fatal> {
        let id = entry.log_id;
        let meta = Meta { index: id.index, term: **id.committed_leader_id() };
        self.last = Some(id);
        match entry.payload {
            EntryPayload::Normal(bytes) => {
                let broken = |broken| Fatal::Broken { index: id.index, crc: crc32c::crc32c(&bytes.0), broken };
                return self.state.apply(meta, &bytes.0).map_err(broken);
            }
            EntryPayload::Membership(membership) => self.membership = StoredMembership::new(Some(id), membership),
            EntryPayload::Blank => {}
        }
        self.state.machine.write().skip(meta);
        Ok(GroupReply::default())
    }
}
