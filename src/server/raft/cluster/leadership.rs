//! Follows Raft's leadership state, and starts and stops serving as the leader.
//!
//! Invariants: a new leader serves nothing until a read barrier has passed and its `LeaderStarted` is applied. Its state then has
//! every acknowledged write, and a machine version that the API supports. When leadership ends, queued proposals are rejected, those in flight are answered, the effect feed
//! stops, and `Standing` is updated, in that order.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures::FutureExt;
use futures::future::BoxFuture;
use openraft::async_runtime::watch::WatchReceiver as _;
use openraft::metrics::RaftServerMetrics;
use openraft::{ReadPolicy, ServerState};
use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::{Instant, sleep};
use wharf_base::types::{NodeId, limits};
use wharf_machine::command::{Command, LeaderStarted, Op, RaiseVersion};
use wharf_machine::version;

use crate::raft::apply::{Raft, State};
use crate::raft::cluster::membership::reconfig::Reconfig;
use crate::raft::common::{Fatal, Leader, Member, ProposeError, Responder, Standing, Tuning, TypeConfig};
use crate::raft::proposals::{Proposer, Stamper};
use crate::raft::store::DataDir;
use crate::raft::transport::{Channels, Peers};

/// After an election, Raft rejects the leader's requests until a quorum has acknowledged it.
const RETRY_DELAY: Duration = Duration::from_millis(3);

/// How often a follower checks its contact with the leader, and a leader its contact with the quorum.
const CHECK_EVERY: Duration = Duration::from_millis(250);

#[derive(Default)]
struct Tracking {
    /// Since when this node has had no stream from the leader. Heartbeats count too.
    unheard: Option<Instant>,
    /// The term and node of the last leader change that the metrics counted.
    counted: Option<(u64, NodeId)>,
    /// The highest term seen so far.
    term: Option<u64>,
}

/// A term in which this node is the leader.
struct LeaderTerm {
    term: u64,
    /// The steps that remain before it can serve. Only `run` polls this future, so dropping it cancels them for certain.
    startup: Option<BoxFuture<'static, bool>>,
}

/// Compares the term that this node led at the last check with the one that it leads now. Returns the term to end and the term to
/// begin. Both are set if it lost leadership and regained it between two checks.
fn transition(held: Option<u64>, won: Option<u64>) -> (Option<u64>, Option<u64>) {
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

/// Waits until the current term's startup has finished, and returns the term. It returns only once per term.
async fn wait_until_ready(current: &mut Option<LeaderTerm>) -> u64 {
    if let Some(current) = current
        && let Some(startup) = &mut current.startup
    {
        let ready = startup.await;
        current.startup = None;
        if ready {
            return current.term;
        }
    }
    std::future::pending().await
}

#[derive(Clone)]
pub struct Leadership {
    pub raft: Raft,
    pub peers: Arc<Peers>,
    pub channels: Arc<Channels>,
    /// The term of the vote that the log had at startup.
    pub first_term: u64,
    pub reconfig: Arc<Reconfig>,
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
    /// The task. It runs until Raft stops.
    pub async fn run(self) {
        let mut metrics = self.raft.server_metrics();
        let mut current: Option<LeaderTerm> = None;
        let mut elected = (None, Instant::now());
        let mut tracking = Tracking { term: Some(self.first_term), ..Tracking::default() };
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
            let (lost, begun) = transition(current.as_ref().map(|current| current.term), won);
            if let Some(term) = lost {
                current = None;
                self.step_down(term, leads == Some(term));
            }
            self.note_leader(&view, won, &mut tracking);
            if let Some(term) = begun {
                tracing::info!(term, "elected leader");
                self.proposer.start(term);
                current = Some(LeaderTerm { term, startup: Some(self.clone().prepare(term).boxed()) });
            }
            let check_in = won.and(quorum_lasts).map_or(CHECK_EVERY, |left| left.min(CHECK_EVERY));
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
                term = wait_until_ready(&mut current) => self.open(term),
                // A lost quorum or leader changes no metric.
                () = sleep(check_in), if view.current_leader.is_some() => {}
            }
        }
        if let Some(lost) = current {
            self.step_down(lost.term, false);
        }
        self.proposer.stop();
        if !self.stopping.load(Ordering::Relaxed) {
            let running = self.raft.metrics().borrow_watched().running_state.clone();
            let cause = self.disk.log_error().or_else(|| running.err().map(|fatal| fatal.to_string()));
            let why = cause.unwrap_or_else(|| "unknown cause".to_owned());
            // An earlier reason takes precedence.
            let _ = self.fatal.try_send(Fatal::Raft(why));
        }
    }

    /// The term in which Raft regards this node as the leader, which it does even without a quorum.
    fn leads(&self, view: &RaftServerMetrics<TypeConfig>) -> Option<u64> {
        let leads = view.state == ServerState::Leader && view.current_leader == Some(self.peers.node);
        leads.then_some(view.vote.leader_id.term)
    }

    /// See [`time_left`]. Returns `None` if this node is the only voter.
    fn quorum_lasts(&self, view: &RaftServerMetrics<TypeConfig>, elected: Instant) -> Option<Duration> {
        let (timers, acknowledged) = (&self.peers.timers, self.raft.metrics().borrow_watched().last_quorum_acked);
        let slowdown = timers.slowdown();
        let unacknowledged = acknowledged.map(|at| (timers.now() - *at) * slowdown);
        let silent = self.peers.last_quorum_contact().map_or(Duration::MAX, |at| at.elapsed());
        let left = time_left(self.tuning.election_timeout().end * slowdown, elected.elapsed(), unacknowledged, silent);
        (view.membership_config.voter_ids().count() > 1).then_some(left)
    }

    fn note_leader(&self, view: &RaftServerMetrics<TypeConfig>, won: Option<u64>, tracking: &mut Tracking) {
        let term = view.vote.leader_id.term;
        let leader = view.current_leader.filter(|node| self.is_heard(*node, won, tracking)).and_then(|node| {
            let member = Member::clone(view.membership_config.membership().get_node(&node)?);
            Some(Leader { node, term, member })
        });
        if let Some(leader) = &leader
            && tracking.counted != Some((leader.term, leader.node))
        {
            tracking.counted = Some((leader.term, leader.node));
            self.state.counters.leader_changes.fetch_add(1, Ordering::Relaxed);
        }
        let is_new_term = tracking.term.replace(term).is_some_and(|before| before < term);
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

    /// Whether to keep reporting `leader`. Raft reports the last leader until there is a new one, however long that takes. That
    /// is useful only briefly, while callers can be notified that the leader is changing.
    fn is_heard(&self, leader: NodeId, won: Option<u64>, tracking: &mut Tracking) -> bool {
        let heard = if leader == self.peers.node { won.is_some() } else { self.peers.has_stream_from(leader) };
        if heard {
            tracking.unheard = None;
            return true;
        }
        // An idle leader opens no stream to a follower that has restarted.
        let since = *tracking.unheard.get_or_insert_with(Instant::now);
        let since = self.peers.last_heartbeat(leader).map_or(since, |heartbeat| heartbeat.max(since));
        // A leader that has lost its quorum stops reporting itself at once.
        leader != self.peers.node && since.elapsed() < self.peers.timeouts(leader).of(limits::LEADER_SILENCE_MS)
    }

    /// Prepares an elected leader to serve. Returns false if the node is stopping.
    async fn prepare(self, term: u64) -> bool {
        while self.raft.ensure_linearizable(ReadPolicy::ReadIndex).await.is_err() {
            sleep(RETRY_DELAY).await;
        }
        self.stamper.start();
        self.state.effects.set_term(term);
        // Applying it twice is harmless, because there are no worker streams yet for the second to detach.
        if !self.commit(Op::LeaderStarted(LeaderStarted { term, node: self.peers.node })).await {
            return false;
        }
        let in_force = self.state.machine.read().version();
        let needed = version::OLDEST_SERVED.min(self.peers.machine_version());
        if in_force >= needed {
            return true;
        }
        let supported = self.supported_version(needed).await;
        let version = if version::OLD_DATA.contains(&in_force) {
            // `Reconfig` raises it further, once all members agree.
            tracing::info!(from = in_force, version = needed, "raising the machine version of the old data");
            needed
        } else {
            // The test helpers of the Go and Java SDKs wait for this line.
            tracing::info!(version = supported, "raising the machine version of the new cluster");
            supported
        };
        self.commit(Op::RaiseVersion(RaiseVersion { version })).await
    }

    /// Waits until every member that responds supports the version `needed`, and returns the highest that they all do.
    async fn supported_version(&self, needed: u32) -> u32 {
        let mut has_warned = false;
        loop {
            let supported = self.reconfig.supported_version().await;
            if supported >= needed {
                return supported;
            }
            if !std::mem::replace(&mut has_warned, true) {
                tracing::warn!(supported, needed, "not serving until every running member has been upgraded");
            }
            sleep(CHECK_EVERY).await;
        }
    }

    /// Proposes a command before the leader serves, until it is applied. Returns false if the node is stopping.
    async fn commit(&self, op: Op) -> bool {
        let command = Command { op: Some(op) };
        loop {
            let (answer, answered) = oneshot::channel();
            self.proposer.send_first(&command, Responder::Oneshot(answer));
            match answered.await {
                Ok(Ok(_)) => return true,
                Ok(Err(ProposeError::ShuttingDown)) | Err(_) => return false,
                Ok(Err(error)) => tracing::debug!(%error, "proposing a new leader's command again"),
            }
            sleep(RETRY_DELAY).await;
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

    fn step_down(&self, term: u64, quorum_lost: bool) {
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
    fn losing_and_regaining_leadership_between_checks_ends_one_term_and_begins_another() {
        assert_eq!(transition(None, Some(3)), (None, Some(3)));
        assert_eq!(transition(Some(3), Some(3)), (None, None));
        assert_eq!(transition(Some(3), Some(5)), (Some(3), Some(5)));
        assert_eq!(transition(Some(5), None), (Some(5), None));
        assert_eq!(transition(None, None), (None, None));
    }

    #[tokio::test(start_paused = true)]
    async fn a_term_that_ends_during_its_startup_never_serves() {
        let startup = |term, ms| {
            let startup = async move {
                sleep(Duration::from_millis(ms)).await;
                true
            };
            Some(LeaderTerm { term, startup: Some(startup.boxed()) })
        };
        let mut current = startup(3, 50);
        tokio::select! {
            _ = wait_until_ready(&mut current) => panic!("too early"),
            () = sleep(Duration::from_millis(49)) => {}
        }
        // Leadership is lost and regained just before the first startup would finish.
        current = startup(5, 50);
        assert_eq!(wait_until_ready(&mut current).await, 5);
        let opened_twice = tokio::time::timeout(Duration::from_secs(60), wait_until_ready(&mut current)).await;
        assert!(opened_twice.is_err(), "a term becomes ready only once");
    }
}
