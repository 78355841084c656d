//! Turns a state from a backup into the first state of a new cluster, or into packages for a running one.

use bytes::Bytes;
use wharf_base::proto::internal::new_package::{Expiry, Schedule};
use wharf_base::types::stored::StoredPayload;
use wharf_base::types::{Revision, State as Phase, Wall, limits};

use crate::command::{Batch, CloseSession, Command, NewPackage, Op, PauseQueue};
use crate::{Broken, Machine, Meta, Result};

/// 2025-01-01. Revisions counted from here stay below 2^53, which JSON readers handle exactly, until 2053.
const EPOCH: Wall = Wall(1_735_689_600_000);
/// The least that a revision jumps, in case the clock is wrong.
const LEAST_JUMP: u64 = 1 << 32;

impl Machine {
    /// When the last backup was confirmed.
    pub fn last_backup(&self) -> Option<Wall> {
        Some(self.state.last_backup).filter(|wall| wall.0 > 0)
    }

    /// The state with which a new cluster starts at `now`: no sessions, and every lease returned without costing an attempt.
    ///
    /// Its revision is derived from the time. It is therefore above any fence of the original cluster, and of any cluster
    /// that was restored from the same backup earlier.
    pub fn reseeded(mut self, now: Wall, paused: bool) -> std::result::Result<Self, Broken> {
        let by_time = now.max(self.state.wall).since(EPOCH).saturating_mul(limits::REVISIONS_PER_MS);
        self.state.revision = Revision(by_time.max(self.state.revision.0 + LEAST_JUMP));
        let close = |id: &str| Op::CloseSession(CloseSession { session: id.to_owned(), epoch: 0 });
        let pause = |name: &str| Op::PauseQueue(PauseQueue { name: name.to_owned(), paused: true, if_revision: None });
        let sessions = self.index.session_by_id.keys().map(|id| close(id));
        let queues = self.index.queue_by_name.keys().filter(|_| paused).map(|name| pause(name.as_str()));
        let commands = sessions.chain(queues).map(|op| Command { op: Some(op) }).collect();
        let batch = Batch { ticks: self.state.ticks.0, wall: self.state.wall.0, commands, ..Batch::default() };
        self.apply(Meta { index: 0, term: 0 }, &batch)?;
        // These describe the old log and the old nodes.
        (self.state.leader_index, self.state.node_memory) = (0, 0);
        Ok(self)
    }

    /// The unfinished packages of a queue in their order, and with `dead` its dead ones, as they would be submitted. One
    /// whose payload is in a file comes with its location instead.
    pub fn to_restore(
        &self,
        queue: &str,
        dead: bool,
    ) -> Result<impl Iterator<Item = (NewPackage, Option<&StoredPayload>)>> {
        let line = self.index.line(self.queue_no(queue)?);
        let packages = line.roll.from(0).map(|(_, slot)| (slot, self.state.packages.at(slot)));
        let wanted = packages.filter(move |(slot, package)| match package.phase {
            Phase::Dead => dead && !package.moved(),
            // Of two packages with one unique key, the debounced one supersedes the one that was running.
            phase => {
                !phase.is_finished()
                    && self.holder_of(package.queue, package.body.unique_key()).is_none_or(|latest| latest == *slot)
            }
        });
        Ok(wanted.map(|(_, package)| {
            let body = &package.body;
            let new = NewPackage {
                queue: body.queue().to_string(),
                id: body.id().to_string(),
                kind: body.kind().to_string(),
                payload: if body.stored().is_some() { Bytes::new() } else { body.share_payload() },
                content_type: body.content_type().to_owned(),
                labels: body.labels().iter().map(|(key, value)| (key.to_string(), value.to_string())).collect(),
                priority: body.priority().map(u32::from),
                schedule: body.not_before().map(|wall| Schedule::NotBeforeWall(wall.0)),
                expiry: body.expire().map(|wall| Expiry::ExpireWall(wall.0)),
                max_attempts: body.max_attempts(),
                content_hash: package.content_hash,
                reply_to: body.reply_to().map(ToString::to_string).unwrap_or_default(),
                forward_to: body.forward_to().unwrap_or_default().to_owned(),
                forward_heard: false,
                flow: package.flow().map(Box::new),
            };
            (new, body.stored())
        }))
    }
}
