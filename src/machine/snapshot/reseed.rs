//! Turns the state of a backup into the first state of a new cluster.

use wharf_base::types::{Revision, Wall, limits};

use crate::machine::{Machine, Meta};
use crate::model::command::{Batch, CloseSession, Command, Op, PauseQueue};
use crate::model::reject::Broken;

/// 2025-01-01. Revisions counted from here stay below 2^53, which JSON readers handle exactly, until 2053.
const EPOCH: Wall = Wall(1_735_689_600_000);
/// The minimum increase of the revision, in case the clock is wrong.
const MIN_JUMP: u64 = 1 << 32;

impl Machine {
    /// The state with which a new cluster starts at `now`: no sessions, and every lease returned without costing an
    /// attempt.
    ///
    /// Its revision is derived from the time. It is therefore above any fence of the original cluster, and of any
    /// cluster that was restored from the same backup earlier.
    pub fn reseeded(mut self, now: Wall, paused: bool) -> std::result::Result<Self, Broken> {
        let by_time = now.max(self.state.wall).since(EPOCH).saturating_mul(limits::REVISIONS_PER_MS);
        self.state.revision = Revision(by_time.max(self.state.revision.0 + MIN_JUMP));
        let close = |id: &str| Op::CloseSession(CloseSession { session: id.to_owned(), epoch: 0 });
        let pause = |name: &str| Op::PauseQueue(PauseQueue { name: name.to_owned(), paused: true, if_revision: None });
        let sessions = self.index.session_by_id.keys().map(|id| close(id));
        let queues = self.index.queue_by_name.keys().filter(|_| paused).map(|name| pause(name.as_str()));
        let commands = sessions.chain(queues).map(|op| Command { op: Some(op) }).collect();
        let batch = Batch { ticks: self.state.ticks.0, wall: self.state.wall.0, commands, ..Batch::default() };
        self.apply(Meta { index: 0, term: 0 }, &batch)?;
        // These describe the old log and the old nodes.
        (self.state.leader_index, self.state.node_memory) = (0, 0);
        self.state.member_settings.clear();
        Ok(self)
    }
}
