//! Bounds the bulk work that can be ahead of a small submit, while several teams are submitting.
//!
//! Teams take turns in the submit queue, but nothing overtakes an entry once it is proposed. A team that imports a million packages
//! would keep every slot filled with large entries, and another team's single submit would wait for all of them, on every node.
//! So while the leader is shared, a team with a backlog gets short entries: one whenever nothing else is in flight, and otherwise
//! at a fixed rate of packages. That rate keeps the import moving beside constant traffic, and over a slow link.

use std::time::Duration;

use tokio::time::Instant;
use wharf_base::types::limits;

use super::fair_queue::Team;

/// The leader counts as shared for this long after two teams have submitted in turn.
const SHARED_FOR: Duration = Duration::from_secs(10);
/// The packages that one entry submits while the leader is shared. A larger command is not split.
pub const SHARED_ENTRY_PACKAGES: usize = 128;

#[derive(Default)]
pub struct Sharing {
    last_team: Option<Team>,
    shared_until: Option<Instant>,
    bulk_due: Option<Instant>,
}

impl Sharing {
    pub fn submitted(&mut self, team: Team) {
        if self.last_team.replace(team).is_some_and(|last| last != team) {
            self.shared_until = Some(Instant::now() + SHARED_FOR);
        }
    }

    pub fn is_shared(&self, now: Instant) -> bool {
        self.shared_until.is_some_and(|until| now < until)
    }

    /// Whether the next entry may submit for a team with a backlog. `is_idle`: it would be the only work in flight.
    pub fn is_bulk_due(&self, is_idle: bool, now: Instant) -> bool {
        is_idle || self.bulk_due.is_none_or(|due| due <= now)
    }

    pub fn sent_bulk(&mut self, packages: usize, now: Instant) {
        let ms = packages.max(SHARED_ENTRY_PACKAGES) / limits::SUBMITS_PER_MS_WHILE_BUSY;
        self.bulk_due = Some(now + Duration::from_millis(ms as u64));
    }
}
