//! Suspects in sessions that run batches.
//!
//! One package can crash or delay a whole batch, so such a session takes a suspect only when it holds nothing, and takes
//! nothing beside it. A backlog would never let it become empty, so it gets no other package while a suspect is ready.

use crate::index::sessions::Class;
use crate::machine::Machine;
use crate::model::QueueNo;
use crate::model::effect::SessionId;

impl Machine {
    /// Whether these sessions run batches, and a suspect is waiting for one of them to become empty.
    #[inline]
    pub(crate) fn awaits_suspect(&self, class: &Class) -> bool {
        class.runs_batches()
            && class.key.0.iter().any(|queue| {
                !self.index.of_queue(*queue).all.suspects.is_empty()
                    && self.can_start(*queue)
                    && self.heads_for(*queue, class, true, true).next().is_some()
            })
    }

    /// Remembers a queue that has no match now, if it may have one once the suspects have gone.
    pub(crate) fn note_unmatched(&mut self, queue: QueueNo) {
        if self.index.classes_of(queue).any(|class| self.awaits_suspect(class)) {
            self.index.behind_suspects.insert(queue);
        }
    }

    pub(crate) fn revisit_queues_behind_suspects(&mut self) {
        self.index.candidates.extend(std::mem::take(&mut self.index.behind_suspects));
    }

    /// The sessions that should run their partial batches, because they get no more packages to fill them with.
    pub fn stalled_batches(&self) -> Vec<SessionId> {
        let stalled = self.state.sessions.iter().filter(|(number, session)| {
            let held = self.index.of_session(*number);
            session.runs_batches
                && held.leases.len() > held.suspects as usize
                && (session.draining || self.awaits_suspect(&self.index.classes[held.class as usize]))
        });
        stalled.map(|(_, session)| session.id.clone()).collect()
    }
}
