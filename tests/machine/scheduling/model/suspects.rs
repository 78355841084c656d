//! The model's sessions that run batches.

use wharf_base::types::State;
use wharf_machine::command::OpenSession;
use wharf_machine::{Applied, Effect};

use super::{Model, Package};

impl Model {
    /// Checks that such a session holds a suspect alone.
    pub(super) fn check_suspects(&mut self, applied: &Applied) {
        for effect in &applied.effects {
            let Effect::Deliver { session, deliveries, .. } = effect else { continue };
            let runs_batches = self.sessions.get(&**session).is_some_and(|(hello, _)| hello.runs_batches);
            for delivery in deliveries {
                let key = (delivery.body.queue().to_string(), delivery.body.id().to_string());
                let package = &mut self.packages[self.by_key[&key]];
                assert!(package.lost_worker || !delivery.suspect, "{key:?} is suspected without a cause");
                (package.lost_worker, package.is_innocent) = (delivery.suspect, runs_batches && !delivery.suspect);
            }
            let held: Vec<_> = self.held_by(session).collect();
            let is_isolated = held.len() == 1 || held.iter().all(|package| package.is_innocent);
            assert!(!runs_batches || is_isolated, "{session} holds a suspect in a batch");
        }
    }

    /// Whether the session may be holding a suspect, or waiting to take one.
    pub(super) fn may_isolate(&self, hello: &OpenSession) -> bool {
        let is_offered = |package: &Package| package.state == State::Ready && self.can_take(hello, package);
        hello.runs_batches
            && self.held_by(&hello.session).any(|held| {
                held.lost_worker || self.packages.iter().any(|other| other.lost_worker && is_offered(other))
            })
    }
}
