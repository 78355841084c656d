//! Decides whether this node may take part in Raft.
//!
//! Raft assumes that a node number always means one log, and that a node never forgets. A replaced node breaks the first assumption
//! (`docs/adr/0008`), and a restored or copied data directory the second (`docs/adr/0007`). Hence three rules:
//!
//! 1. A node that has just started takes no part until it has asked the other members what they saw it acknowledge.
//! 2. A node campaigns only while its membership lists its own incarnation, and does not vote while that lists another.
//! 3. A node is *stale* if it is behind a position that a peer saw it reach. It neither votes nor campaigns, and follows only a
//!    leader that was confirmed after that. Once it has that leader's log, it is no longer stale.
//!
//! Every Raft request, sent or received, passes one of the checks here. `cluster::membership::admission` drives the transitions.

use std::sync::{Arc, OnceLock};

use openraft::raft::LogProgress;
use parking_lot::Mutex;
use tokio::sync::watch;
use tonic::Status;
use wharf_base::env::Random;
use wharf_base::proto::internal as pb;
use wharf_storage::acknowledged::Position;
use wharf_storage::data_dir::Storage;

use crate::raft::common::TypeConfig;

pub struct Eligibility {
    home: Arc<Storage>,
    incarnation: u64,
    random: Arc<dyn Random>,
    /// Identifies this run of the node.
    pub process_id: u64,
    flushed: OnceLock<LogProgress<TypeConfig>>,
    state: watch::Sender<State>,
    /// Held while staleness begins or ends, which includes a write to the data directory.
    transition: Mutex<()>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct State {
    has_asked: bool,
    listing: Listing,
    stale: Option<Stale>,
    /// See `cluster::step_down`.
    sits_out: bool,
}

/// What this node's membership says about its node id.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub enum Listing {
    #[default]
    Absent,
    Predecessor,
    Own,
}

#[derive(Clone, Copy, Debug, PartialEq)]
struct Stale {
    /// The furthest position that this node is known to have had.
    had: Position,
    /// A confirmation repeats it, which proves that the confirmation is newer than the abstention.
    token: u64,
    /// The term and last index of the latest confirmed leader.
    confirmed: Option<Position>,
}

impl State {
    pub fn may_campaign(&self) -> bool {
        self.has_asked && self.stale.is_none() && self.listing == Listing::Own && !self.sits_out
    }

    /// Covers everything that a candidate or a leader sends.
    pub fn check_lead(&self) -> Result<(), Status> {
        if self.sits_out { Err(Status::unavailable("the node has stepped down")) } else { self.check_vote() }
    }

    pub fn check_vote(&self) -> Result<(), Status> {
        match self {
            Self { stale: Some(_), .. } => Err(stale()),
            Self { listing: Listing::Predecessor, .. } => {
                Err(Status::unavailable("the node abstains: its log has not reached its own addition to the cluster"))
            }
            _ => Ok(()),
        }
    }

    /// Whether entries or a snapshot of this term's leader may be accepted.
    pub fn check_follow(&self, term: u64) -> Result<(), Status> {
        let is_confirmed = |stale: Stale| stale.confirmed.is_some_and(|leader| leader.term == term);
        if self.stale.is_none_or(is_confirmed) { Ok(()) } else { Err(stale()) }
    }

    pub fn is_stale(&self) -> bool {
        self.stale.is_some()
    }

    /// Whether a stale node is catching up with a confirmed leader.
    pub fn is_confirmed(&self) -> bool {
        self.stale.is_some_and(|stale| stale.confirmed.is_some())
    }
}

fn stale() -> Status {
    Status::unavailable("the node abstains: its data directory is stale")
}

impl Eligibility {
    pub fn new(home: Arc<Storage>, random: Arc<dyn Random>) -> Self {
        let incarnation = home.identity().incarnation;
        let stale =
            home.acknowledged.get(incarnation).map(|had| Stale { had, token: random.next() | 1, confirmed: None });
        let (state, process_id) = (watch::Sender::new(State { stale, ..State::default() }), random.next() | 1);
        Self { home, incarnation, random, process_id, flushed: OnceLock::new(), state, transition: Mutex::new(()) }
    }

    /// Call it once Raft exists.
    pub fn attach(&self, flushed: LogProgress<TypeConfig>) {
        self.flushed.get_or_init(|| flushed);
    }

    pub fn state(&self) -> State {
        *self.state.borrow()
    }

    pub fn subscribe(&self) -> watch::Receiver<State> {
        self.state.subscribe()
    }

    /// Waits until this node has asked the other members.
    pub async fn informed(&self) -> State {
        *self.state.subscribe().wait_for(|state| state.has_asked).await.expect("the sender is borrowed")
    }

    pub fn set_asked(&self) {
        self.change(|state| state.has_asked = true);
    }

    pub fn set_listing(&self, listing: Listing) {
        self.change(|state| state.listing = listing);
    }

    pub fn set_sits_out(&self, sits_out: bool) {
        self.change(|state| state.sits_out = sits_out);
    }

    fn change(&self, change: impl FnOnce(&mut State)) {
        self.state.send_if_modified(|state| {
            let before = *state;
            change(state);
            *state != before
        });
    }

    /// The position that is durable, as Raft knows it.
    fn flushed(&self) -> Option<Position> {
        let point = self.flushed.get()?.get()?;
        Some(Position { term: point.vote.leader_id.term, index: point.last_log_id.map_or(0, |id| id.index) })
    }

    pub fn process(&self) -> pb::Process {
        let stale_token = self.state().stale.map_or(0, |stale| stale.token);
        pb::Process { id: self.process_id, position: self.flushed().map(position_to_proto), stale_token }
    }

    /// A peer saw this node reach that position.
    pub fn compare(&self, acknowledged: Option<pb::Position>) {
        if let Some(had) = acknowledged.map(position).filter(|had| *had > self.home.position()) {
            self.become_stale(had);
        }
    }

    /// Another process is the member, so whatever this directory lacks now or later, it must not take over by itself.
    pub fn mark_as_copy(&self) {
        if !self.state().is_stale() {
            self.become_stale(self.home.position());
        }
    }

    fn become_stale(&self, had: Position) {
        let _transition = self.transition.lock();
        if !self.home.acknowledged.raise(self.incarnation, had) {
            return;
        }
        if !self.state().is_stale() {
            let has = self.home.position();
            tracing::error!(?had, ?has, "this node's data directory is stale; abstaining until it has caught up");
        }
        let stale = Stale { had, token: self.random.next() | 1, confirmed: None };
        self.change(|state| state.stale = Some(stale));
        self.save();
    }

    /// A leader of a term before the one that this node had reached may have been replaced with this node's vote.
    pub fn confirm(&self, confirmation: pb::Confirmation) {
        let Some(leader) = confirmation.position.map(position) else { return };
        self.change(|state| {
            let applies = |stale: &&mut Stale| stale.token == confirmation.stale_token && leader.term >= stale.had.term;
            if let Some(stale) = state.stale.as_mut().filter(applies) {
                stale.confirmed = stale.confirmed.max(Some(leader));
            }
        });
    }

    /// Ends the abstention if this node has the confirmed leader's log. Its vote in that term is then for that leader.
    pub fn check_caught_up(&self) {
        let _transition = self.transition.lock();
        let Some(Stale { had, confirmed: Some(leader), .. }) = self.state().stale else { return };
        if self.flushed().is_some_and(|flushed| flushed.term == leader.term && flushed >= leader.max(had)) {
            self.home.acknowledged.remove(self.incarnation);
            self.save();
            self.change(|state| state.stale = None);
            tracing::info!(term = leader.term, "caught up with a confirmed leader; this node is no longer stale");
        }
    }

    fn save(&self) {
        if let Err(error) = self.home.acknowledged.save() {
            tracing::warn!(%error, "cannot record whether this node is stale");
        }
    }
}

pub fn position(from: pb::Position) -> Position {
    Position { term: from.term, index: from.index }
}

pub fn position_to_proto(from: Position) -> pb::Position {
    pb::Position { term: from.term, index: from.index }
}

#[cfg(test)]
mod tests {
    use wharf_base::env::Env;
    use wharf_storage::{Log, Vote};

    use super::*;
    use crate::raft::transport::peers::home;

    fn at(term: u64, index: u64) -> Option<pb::Position> {
        Some(pb::Position { term, index })
    }

    /// A member in term 5, with a log up to index 10.
    fn member() -> Eligibility {
        let home = home(1, 11);
        home.log.save_vote(Vote { term: 5, node: 2, committed: true }, Box::new(drop)).unwrap();
        home.log.purge(Position { term: 5, index: 10 }).unwrap();
        let eligibility = Eligibility::new(home, Env::real().random);
        eligibility.set_listing(Listing::Own);
        assert!(!eligibility.state().may_campaign(), "it has not asked the others");
        eligibility.set_asked();
        eligibility
    }

    #[test]
    fn only_its_own_listing_lets_a_node_campaign() {
        let node = member();
        let rights = [Listing::Absent, Listing::Predecessor, Listing::Own].map(|listing| {
            node.set_listing(listing);
            (node.state().may_campaign(), node.state().check_vote().is_ok(), node.state().check_follow(5).is_ok())
        });
        assert_eq!(rights, [(false, true, true), (false, false, true), (true, true, true)]);
    }

    #[test]
    fn a_node_is_stale_if_it_lacks_a_term_or_an_entry_of_its_term() {
        for (acknowledged, is_stale) in
            [(None, false), (at(5, 10), false), (at(4, 99), false), (at(5, 11), true), (at(6, 0), true)]
        {
            let node = member();
            node.compare(acknowledged);
            let state = node.state();
            let refusals = [!state.may_campaign(), state.check_vote().is_err(), state.check_follow(6).is_err()];
            assert_eq!(refusals, [is_stale; 3], "{acknowledged:?}");
            let restarted = Eligibility::new(Arc::clone(&node.home), Env::real().random);
            assert_eq!(restarted.state().is_stale(), is_stale);
        }
    }

    #[test]
    fn a_stale_node_follows_only_a_leader_that_was_confirmed_for_it() {
        let node = member();
        node.compare(at(7, 3));
        let stale_token = node.process().stale_token;
        let follows = |term| node.state().check_follow(term).is_ok();
        node.confirm(pb::Confirmation { stale_token: stale_token + 2, position: at(7, 20) });
        node.confirm(pb::Confirmation { stale_token, position: at(6, 20) });
        assert_eq!([6, 7, 8].map(follows), [false; 3]);
        node.confirm(pb::Confirmation { stale_token, position: at(7, 20) });
        assert_eq!([6, 7, 8].map(follows), [false, true, false]);
        node.check_caught_up();
        assert!(node.state().check_vote().is_err());
    }
}
