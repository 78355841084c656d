//! Proposes the leader's own commands: `Tick` while timers are armed, and `Advance` while the state has deferred work.
//!
//! Invariants: one step is in flight at a time, and nothing is proposed while the state is idle. If both commands are due they
//! alternate, so that neither a long sweep nor many timers can starve the other. If the cluster's wall clock is far ahead of the
//! quorum's, it is set back.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{oneshot, watch};
use tokio::time::{Instant, sleep};
use wharf_base::types::{Ticks, Wall, limits};
use wharf_machine::command::{Advance, Command, Op, RewindClock, Tick};
use wharf_machine::view::Summary;

use super::proposer::Proposer;
use super::stamper::{Stamper, is_far_ahead};
use crate::raft::apply::State;
use crate::raft::common::{Lane, Responder, Standing};

const TICK_EVERY: Duration = Duration::from_millis(limits::TICK_EVERY_MS);

/// Under load, the state is checked this often instead of after every batch.
const CHECK_EVERY: Duration = Duration::from_millis(5);
/// Between the steps of a sweep, while the cluster has other work.
const SWEEP_PAUSE: Duration = Duration::from_millis(1);
/// A sweep goes after the commands that are waiting, but a saturating load cannot stop it.
const MAX_SWEEP_PAUSES: usize = 5;

/// The task. It runs until the node stops.
pub async fn run(
    state: Arc<State>,
    stamper: Arc<Stamper>,
    proposer: Arc<Proposer>,
    mut standing: watch::Receiver<Standing>,
) {
    let mut ticked = Instant::now();
    let mut last = None;
    loop {
        if standing.borrow_and_update().leading.is_none() {
            if standing.changed().await.is_err() {
                return;
            }
            ticked = Instant::now();
            continue;
        }
        let summary = state.machine.read().summary();
        let wall = stamper.wall();
        if is_far_ahead(summary.wall, wall) {
            tracing::warn!(
                by_ms = summary.wall.since(wall),
                "the cluster's wall clock is ahead of the nodes' clocks; setting it back"
            );
            propose(&proposer, Op::RewindClock(RewindClock {})).await;
            continue;
        }
        let due = until_due(&summary, stamper.ticks(), wall, ticked.elapsed());
        let next = next(due.is_some_and(|due| due.is_zero()), summary.needs_advance, last);
        last = next;
        match next {
            Some(Step::Advance) => {
                propose(&proposer, Op::Advance(Advance {})).await;
                for pause in 0..MAX_SWEEP_PAUSES {
                    if !state.machine.read().sweeps_are_yielding() || (pause > 0 && proposer.waiting() == 0) {
                        break;
                    }
                    sleep(SWEEP_PAUSE).await;
                }
            }
            Some(Step::Tick) => {
                for _ in 0..further_ticks(&summary) {
                    proposer.send(Lane::Settle, &Command { op: Some(Op::Tick(Tick {})) }, Responder::None);
                }
                propose(&proposer, Op::Tick(Tick {})).await;
                ticked = Instant::now();
            }
            None => {
                // The wall clock may jump in either direction, so it is checked in between.
                let wait = due.map_or(TICK_EVERY, |due| due.min(TICK_EVERY));
                tokio::select! {
                    biased;
                    changed = standing.changed() => if changed.is_err() { return },
                    () = state.applied.notified() => sleep(CHECK_EVERY.min(wait)).await,
                    () = sleep(wait) => {}
                }
            }
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Step {
    Tick,
    Advance,
}

fn next(tick_due: bool, needs_advance: bool, last: Option<Step>) -> Option<Step> {
    match (tick_due, needs_advance) {
        (true, true) if last == Some(Step::Tick) => Some(Step::Advance),
        (true, _) => Some(Step::Tick),
        (false, true) => Some(Step::Advance),
        (false, false) => None,
    }
}

/// The time until a `Tick` is due, given the next timestamps. Returns `None` if no timer or alarm is set.
fn until_due(summary: &Summary, ticks: Ticks, wall: Wall, since_tick: Duration) -> Option<Duration> {
    let timer = summary.next_timer_ms.map(|ms| {
        let left = Duration::from_millis(ms.saturating_sub(ticks.since(summary.ticks)));
        // Tombstone timers expire as densely as their packages finished, so a minimum gap lets them share an entry.
        let gap = Duration::from_millis(if further_ticks(summary) == 0 { limits::TICK_GAP_MS } else { 0 });
        left.clamp(gap.saturating_sub(since_tick), TICK_EVERY.saturating_sub(since_tick))
    });
    let alarm = summary.next_alarm.map(|alarm| Duration::from_millis(alarm.since(wall)));
    timer.into_iter().chain(alarm).min()
}

/// How many extra ticks to propose. A tick fires a bounded number of timers, and one Raft round can add far more. Timers fire in
/// order, so leases would expire ever later behind tombstones unless overdue timers got more ticks.
fn further_ticks(summary: &Summary) -> u64 {
    (summary.overdue_ms / (2 * limits::TICK_GAP_MS)).min(limits::MAX_TICKS_AT_ONCE - 1)
}

/// Proposes a command and waits for it. The result is not needed, because the next step depends only on the state.
async fn propose(proposer: &Proposer, op: Op) {
    let (answer, answered) = oneshot::channel();
    proposer.send(Lane::Settle, &Command { op: Some(op) }, Responder::Oneshot(answer));
    if !matches!(answered.await, Ok(Ok(_))) {
        // Leadership is ending, or the queue is full.
        sleep(CHECK_EVERY).await;
    }
}

#[cfg(test)]
mod tests {
    use wharf_machine::Machine;

    use super::*;

    #[test]
    fn a_long_sweep_and_due_timers_take_turns() {
        let mut last = None;
        let mut steps = Vec::new();
        for _ in 0..4 {
            last = next(true, true, last);
            steps.extend(last);
        }
        assert_eq!(steps, [Step::Tick, Step::Advance, Step::Tick, Step::Advance]);
        assert_eq!(next(true, false, Some(Step::Tick)), Some(Step::Tick));
        assert_eq!(next(false, true, Some(Step::Advance)), Some(Step::Advance));
        assert_eq!(next(false, false, Some(Step::Tick)), None);
    }

    #[test]
    fn close_timers_share_a_tick_and_overdue_ones_get_several() {
        let ms = Duration::from_millis;
        let plan = |overdue_ms| {
            let due = Summary { next_timer_ms: Some(0), overdue_ms, ..Machine::new().summary() };
            (until_due(&due, Ticks(0), Wall(0), ms(1)), 1 + further_ticks(&due))
        };
        assert_eq!(plan(3), (Some(ms(limits::TICK_GAP_MS - 1)), 1));
        assert_eq!(plan(2 * limits::TICK_GAP_MS), (Some(ms(0)), 2));
        assert_eq!(plan(60_000), (Some(ms(0)), limits::MAX_TICKS_AT_ONCE));
    }

    #[test]
    fn timers_use_ticks_and_alarms_use_the_wall_clock() {
        let (ms, idle) = (Duration::from_millis, Machine::new().summary());
        let idle = Summary { ticks: Ticks(1_000), wall: Wall(50_000), ..idle };
        assert_eq!(until_due(&idle, Ticks(9_000), Wall(0), ms(9_000)), None);

        let timer = Summary { next_timer_ms: Some(300), ..idle.clone() };
        assert_eq!(until_due(&timer, Ticks(1_100), Wall(99_000), ms(0)), Some(ms(200)));
        assert_eq!(until_due(&timer, Ticks(1_300), Wall(0), ms(300)), Some(ms(0)));
        assert_eq!(until_due(&timer, Ticks(1_000), Wall(0), TICK_EVERY), Some(ms(0)), "a timer keeps it ticking");

        let alarm = Summary { next_alarm: Some(Wall(60_000)), ..idle };
        assert_eq!(until_due(&alarm, Ticks(90_000), Wall(50_000), TICK_EVERY), Some(ms(10_000)), "ticks do not count");
        assert_eq!(until_due(&alarm, Ticks(1_000), Wall(60_000), ms(0)), Some(ms(0)));
    }
}
