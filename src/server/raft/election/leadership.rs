//! Taking and leaving office.
//!
//! Invariants: nobody is served before a linearizable barrier and this leader's `LeaderStarted` are
//! applied: from then on the state has all that was ever confirmed. When leadership ends, waiting
//! proposals are refused, those in flight are answered, the effect feed stops, and `Standing` says
//! so, in this order.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures::FutureExt;
use futures::future::BoxFuture;
use openraft::async_runtime::Instant as _;
use openraft::async_runtime::watch::WatchReceiver as _;
use openraft::metrics::RaftServerMetrics;
use openraft::{ReadPolicy, ServerState};
use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::{Instant, sleep};
use wharf_base::types::{NodeId, limits};
use wharf_machine::command::{Command, LeaderStarted, Op};

use crate::raft::apply::{Raft, State};
use crate::raft::clock::Stamper;
use crate::raft::fatal::Fatal;
use crate::raft::interface::{Leader, ProposeError, Responder, Standing};
use crate::raft::proposals::proposer::Proposer;
use crate::raft::settings::Tuning;
use crate::raft::store::data_dir::DataDir;
use crate::raft::transport::network::Channels;
use crate::raft::transport::peers::Peers;
use crate::raft::types::{Member, TypeConfig};

/// After an election Raft refuses a leader's first moves until a quorum has answered it.
const TRY_AGAIN: Duration = Duration::from_millis(3);

/// A node looks this often whether its leader is still heard, or its quorum.
const LOOK_EVERY: Duration = Duration::from_millis(250);

/// A leader that this node has not heard for so long is not named any more.
const UNHEARD: Duration = Duration::from_millis(limits::LEADER_UNHEARD_MS);

/// What is known of the leader, from look to look.
#[derive(Default)]
struct Known {
    /// Since when nothing connects this node to it.
    unheard: Option<Instant>,
    /// The change of leader that was counted last: term and leader.
    counted: Option<(u64, NodeId)>,
    /// The highest term seen so far.
    term: Option<u64>,
}

/// An office won, until it is lost.
struct Office {
    term: u64,
    /// The rest of the way to serving. It goes on only where `run` waits for it, so whoever drops it
    /// knows that it does nothing more.
    taking: Option<BoxFuture<'static, bool>>,
}

/// What a look means for the office held: what to leave, and what to take. Terms may have passed
/// between two looks: an office lost and another won is both at once.
fn turn(held: Option<u64>, won: Option<u64>) -> (Option<u64>, Option<u64>) {
    if held == won { (None, None) } else { (held, won) }
}

/// How much longer a leader may count on its quorum: until followers that have heard nothing start an election. Followers
/// that still send other messages are only busy, so they get twice as long to acknowledge, and any time for their first.
fn time_left(
    timeout: Duration,
    since_election: Duration,
    unacknowledged: Option<Duration>,
    silent: Duration,
) -> Duration {
    let silent = silent.min(unacknowledged.unwrap_or(since_election));
    timeout.saturating_sub(silent).min((2 * timeout).saturating_sub(unacknowledged.unwrap_or_default()))
}

/// The metrics that leadership depends on.
fn summary(view: &RaftServerMetrics<TypeConfig>) -> impl PartialEq + use<> {
    let memberships = [&view.membership_config, &view.committed_membership_config].map(|stored| *stored.log_id());
    (view.vote, view.state, view.current_leader, memberships)
}

/// Waits until the office that is being taken can be opened; gives its term, once.
async fn taken(office: &mut Option<Office>) -> u64 {
    if let Some(office) = office
        && let Some(taking) = &mut office.taking
    {
        let ready = taking.await;
        office.taking = None;
        if ready {
            return office.term;
        }
    }
    std::future::pending().await
}

/// The parts of office; see the module.
#[derive(Clone)]
pub struct Leadership {
    pub raft: Raft,
    pub peers: Arc<Peers>,
    pub channels: Arc<Channels>,
    /// The term of the vote that the log had at startup.
    pub first_term: u64,
    pub proposer: Arc<Proposer>,
    pub state: Arc<State>,
    pub stamper: Arc<Stamper>,
    pub standing: watch::Sender<Standing>,
    pub disk: Arc<DataDir>,
    pub stopping: Arc<AtomicBool>,
    pub tuning: Tuning,
    pub fatal: mpsc::Sender<Fatal>,
}

impl Leadership {
    /// The task: until Raft stops.
    pub async fn run(self) {
        let mut metrics = self.raft.server_metrics();
        let mut office: Option<Office> = None;
        let mut elected = (None, Instant::now());
        let mut known = Known { term: Some(self.first_term), ..Known::default() };
        loop {
            // Cloned at once: a held borrow blocks Raft's core.
            let view = metrics.borrow_and_update().clone();
            self.peers.follow(&view);
            let leads = self.leads(&view);
            if elected.0 != leads {
                elected = (leads, Instant::now());
            }
            let quorum_lasts = leads.and_then(|_| self.quorum_lasts(&view, elected.1));
            let won = leads.filter(|_| quorum_lasts != Some(Duration::ZERO));
            let (lost, begun) = turn(office.as_ref().map(|office| office.term), won);
            if let Some(term) = lost {
                office = None;
                self.leave(term, leads == Some(term));
            }
            self.note_leader(&view, won, &mut known);
            if let Some(term) = begun {
                tracing::info!(term, "elected leader");
                self.proposer.start(term);
                office = Some(Office { term, taking: Some(self.clone().take(term).boxed()) });
            }
            let look_in = won.and(quorum_lasts).map_or(LOOK_EVERY, |left| left.min(LOOK_EVERY));
            self.peers.lacks_quorum.store(won != leads, Ordering::Relaxed);
            // On a follower, the time of the last contact changes with every append.
            let changed = async {
                while metrics.changed().await.is_ok() {
                    if summary(&metrics.borrow_and_update()) != summary(&view) {
                        return true;
                    }
                }
                false
            };
            tokio::select! {
                biased;
                is_running = changed => if !is_running { break },
                term = taken(&mut office) => self.open(term),
                // A lost quorum or leader changes no metric.
                () = sleep(look_in), if view.current_leader.is_some() => {}
            }
        }
        if let Some(lost) = office {
            self.leave(lost.term, false);
        }
        self.proposer.stop();
        if !self.stopping.load(Ordering::Relaxed) {
            let running = self.raft.metrics().borrow_watched().running_state.clone();
            let told = self.disk.log_error().or_else(|| running.err().map(|fatal| fatal.to_string()));
            let why = told.unwrap_or_else(|| "unknown cause".to_owned());
            // A reason that is already there counts more.
            let _ = self.fatal.try_send(Fatal::Raft(why));
        }
    }

    /// The term in which Raft takes this node for the leader, which it does even without a quorum.
    fn leads(&self, view: &RaftServerMetrics<TypeConfig>) -> Option<u64> {
        let leads = view.state == ServerState::Leader && view.current_leader == Some(self.peers.node);
        leads.then_some(view.vote.leader_id.term)
    }

    /// See [`time_left`]. None: this node is the only voter.
    fn quorum_lasts(&self, view: &RaftServerMetrics<TypeConfig>, elected: Instant) -> Option<Duration> {
        let unacknowledged = self.raft.metrics().borrow_watched().last_quorum_acked.map(|at| at.elapsed());
        let silent = self.peers.last_word_of_quorum().map_or(Duration::MAX, |at| at.elapsed());
        let left = time_left(self.tuning.patience().end, elected.elapsed(), unacknowledged, silent);
        (view.membership_config.voter_ids().count() > 1).then_some(left)
    }

    fn note_leader(&self, view: &RaftServerMetrics<TypeConfig>, won: Option<u64>, known: &mut Known) {
        let term = view.vote.leader_id.term;
        let leader = view.current_leader.filter(|node| self.is_heard(*node, won, known)).and_then(|node| {
            let member = Member::clone(view.membership_config.membership().get_node(&node)?);
            Some(Leader { node, term, member })
        });
        if let Some(leader) = &leader
            && known.counted != Some((leader.term, leader.node))
        {
            known.counted = Some((leader.term, leader.node));
            self.state.counters.leader_changes.fetch_add(1, Ordering::Relaxed);
        }
        let is_new_term = known.term.replace(term).is_some_and(|before| before < term);
        if is_new_term && view.vote.leader_id.voted_for == self.peers.node {
            self.state.counters.elections.fetch_add(1, Ordering::Relaxed);
        }
        self.standing.send_if_modified(|standing| {
            let changed = standing.leader != leader;
            if changed {
                standing.leader = leader;
            }
            changed
        });
    }

    /// Raft names the last leader until there is another, though it be long gone. For a while that
    /// is right: whoever asks for it then is told that it changes.
    fn is_heard(&self, leader: NodeId, won: Option<u64>, known: &mut Known) -> bool {
        let heard = if leader == self.peers.node { won.is_some() } else { self.peers.hears(leader) };
        if heard {
            known.unheard = None;
            return true;
        }
        // A leader that lost its quorum knows at once.
        leader != self.peers.node && known.unheard.get_or_insert_with(Instant::now).elapsed() < UNHEARD
    }

    /// From elected to ready to serve; false: the node stops.
    async fn take(self, term: u64) -> bool {
        while self.raft.ensure_linearizable(ReadPolicy::ReadIndex).await.is_err() {
            sleep(TRY_AGAIN).await;
        }
        self.stamper.start();
        self.state.effects.set_term(term);
        loop {
            let node = self.peers.node;
            let started = Command { op: Some(Op::LeaderStarted(LeaderStarted { term, node })) };
            let (answer, answered) = oneshot::channel();
            self.proposer.send_first(&started, Responder::Oneshot(answer));
            match answered.await {
                Ok(Ok(_)) => return true,
                Ok(Err(ProposeError::ShuttingDown)) | Err(_) => return false,
                // It may be applied twice: there are no streams yet that the second could cut off.
                Ok(Err(error)) => tracing::debug!(term, %error, "proposing LeaderStarted again"),
            }
            sleep(TRY_AGAIN).await;
        }
    }

    fn open(&self, term: u64) {
        tracing::info!(term, "leading");
        self.proposer.open(term);
        self.standing.send_modify(|standing| {
            standing.leading = Some(term);
            standing.terms_of_office += 1;
        });
    }

    fn leave(&self, term: u64, quorum_lost: bool) {
        tracing::info!(term, quorum_lost, "no longer leader");
        match quorum_lost {
            true => {
                self.proposer.cut_off();
                // Its heartbeats may still arrive and prevent an election. A new connection needs both directions.
                self.channels.keep(|_| false);
            }
            false => self.proposer.close(),
        }
        self.state.effects.set_term(0);
        self.standing.send_modify(|standing| standing.leading = None);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_leader_steps_down_even_if_its_quorum_is_lost_before_the_first_acknowledgement() {
        let ms = Duration::from_millis;
        for (since_election, unacknowledged, silent, left) in [
            (1_000, None, 1_000, 0),
            (100, None, 9_000, 900),
            (9_000, None, 100, 900),
            (9_000, Some(1_000), 1_000, 0),
            (9_000, Some(1_500), 100, 500),
        ] {
            assert_eq!(time_left(ms(1_000), ms(since_election), unacknowledged.map(ms), ms(silent)), ms(left));
        }
    }

    #[test]
    fn an_office_lost_and_another_won_between_two_looks_is_left_and_taken() {
        assert_eq!(turn(None, Some(3)), (None, Some(3)));
        assert_eq!(turn(Some(3), Some(3)), (None, None));
        assert_eq!(turn(Some(3), Some(5)), (Some(3), Some(5)));
        assert_eq!(turn(Some(5), None), (Some(5), None));
        assert_eq!(turn(None, None), (None, None));
    }

    #[tokio::test(start_paused = true)]
    async fn an_office_that_was_left_while_it_was_taken_is_never_opened() {
        let taking = |term, ms| {
            let taking = async move {
                sleep(Duration::from_millis(ms)).await;
                true
            };
            Some(Office { term, taking: Some(taking.boxed()) })
        };
        let mut office = taking(3, 50);
        tokio::select! {
            _ = taken(&mut office) => panic!("too early"),
            () = sleep(Duration::from_millis(49)) => {}
        }
        // Lost and won again: the first would be ready now.
        office = taking(5, 50);
        assert_eq!(taken(&mut office).await, 5);
        let opened_twice = tokio::time::timeout(Duration::from_secs(60), taken(&mut office)).await;
        assert!(opened_twice.is_err(), "once opened, nothing is left to take");
    }
}
