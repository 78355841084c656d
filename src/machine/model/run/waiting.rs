//! Decides when the steps of a suspended package finish, and when it wakes.

use std::collections::{BTreeMap, BTreeSet};

use wharf_base::proto::internal::Suspension;
use wharf_base::proto::internal::suspend::Wait;
use wharf_base::types::Wall;

use super::{
    CANCEL_REQUESTED, CHILD_TIMEOUT, DurableStep, Kind, MESSAGE_TIMEOUT, Run, SIGNAL_TIMEOUT, Status, completed, failed,
};

impl Run {
    /// Makes the suspension end with any of these waits, or with any whole group of them.
    pub(crate) fn wait_for_any(&mut self, waits: &[Wait], no_progress: bool) {
        let (mut shared, mut groups) = (BTreeMap::new(), BTreeMap::new());
        for (wait, number) in waits.iter().zip(1..) {
            groups.insert(
                &*wait.name,
                if wait.group == 0 { number } else { *shared.entry(wait.group).or_insert(number) },
            );
        }
        self.rewrite_calls(|step| {
            Some(DurableStep { group: *groups.get(&*step.name)?, tracked: true, no_progress, ..step.clone() })
        });
        // A compensation lasts until the package waits for none of its functions and children.
        if self.compensation().next().is_none() {
            self.calls_before_compensation = 0;
        }
    }

    /// The functions and children of the current suspension that began after a handled failure.
    fn compensation(&self) -> impl Iterator<Item = &DurableStep> {
        let later = self.calls().skip(self.calls_before_compensation as usize);
        later.filter(|step| step.group != 0 && matches!(step.kind(), Kind::Run | Kind::Call))
    }

    /// Whether a pending cancellation waits for a compensation that has failed, and whose failure waits for earlier children.
    pub(crate) fn is_compensation_blocked(&self) -> bool {
        self.cancellation().is_some_and(|entry| entry.status() == Status::Pending)
            && self.may_be_compensating()
            && self.compensation().all(|step| !step.active)
            && self.compensation().any(self.withheld())
    }

    pub(crate) fn waits_for_any(&self) -> bool {
        self.steps().any(|step| step.group != 0)
    }

    /// Keeps the running children and timers beyond the current suspension.
    pub(crate) fn keep_children(&mut self) {
        self.rewrite(|step| step.active.then(|| DurableStep { tracked: true, ..step.clone() }));
    }

    /// Stops watching the waits that a suspension no longer names. Children run until they are abandoned.
    pub(crate) fn drop_other_waits(&mut self, waits: &[Wait]) {
        let named: BTreeSet<_> = waits.iter().map(|wait| &wait.name).collect();
        self.rewrite(|step| {
            let is_dropped = step.active && step.kind() != Kind::Call && !named.contains(&step.name);
            is_dropped.then(|| DurableStep { active: false, ..step.clone() })
        });
    }

    /// Finishes the active steps whose signal has arrived or whose time has come.
    pub(crate) fn finish_steps(&mut self, now: Wall) {
        let ended: Vec<_> = self.active().filter_map(|step| self.end_of(step, now)).collect();
        ended.into_iter().for_each(|step| self.put(step));
    }

    /// Finishes steps, and sets the suspension's next timer. Returns whether the package still waits.
    pub(crate) fn advance(&mut self, now: Wall) -> bool {
        self.finish_steps(now);
        let due = self.active().map(|step| step.due).filter(|due| *due != 0).min().unwrap_or(0);
        self.suspension = Some(Suspension { due, ..Suspension::default() });
        if self.can_continue() {
            return false;
        }
        if self.is_cancelling() && !self.has_running_child() {
            self.interrupt(now);
        }
        self.active().next().is_some()
    }

    /// A tracked step finishes at the time of its event, so that a race has the same winner however late it is decided.
    fn end_of(&self, step: &DurableStep, now: Wall) -> Option<DurableStep> {
        let at = |time: u64| if step.tracked { Wall(time.max(step.create)) } else { now };
        let is_in_time = |entry: &&DurableStep| !step.tracked || step.due == 0 || entry.create <= step.due;
        let arrived = match step.kind() {
            Kind::Wait => self.signal(&step.signal),
            Kind::Receive => self.message(&step.signal),
            _ => None,
        };
        let late =
            |code, what| failed(step, at(step.due), code, &format!("{what} `{}` did not arrive in time", step.signal));
        Some(match (step.kind(), arrived.filter(is_in_time)) {
            (Kind::Wait, Some(signal)) => completed(step, at(signal.create)),
            (Kind::Receive, Some(_)) => DurableStep { active: false, ..step.clone() },
            (Kind::Run, _) if step.due <= now.0 => DurableStep { active: false, due: 0, ..step.clone() },
            _ if step.due == 0 || step.due > now.0 => return None,
            (Kind::Wait, _) => late(SIGNAL_TIMEOUT, "signal"),
            (Kind::Receive, _) => late(MESSAGE_TIMEOUT, "message"),
            (Kind::Call, _) => failed(step, at(step.due), CHILD_TIMEOUT, "the child did not finish in time"),
            _ => completed(step, at(step.due)),
        })
    }

    /// Whether some group of waits has something for the handler. During a cancellation, it starts no step and takes no message.
    fn can_continue(&self) -> bool {
        let (is_withheld, is_cancelling, mut groups) = (self.withheld(), self.is_cancelling(), BTreeMap::new());
        for step in self.steps().filter(|step| step.group != 0) {
            let is_blocked = step.active || is_withheld(step) || (is_cancelling && step.status() == Status::Pending);
            *groups.entry(step.group).or_insert(true) &= !is_blocked;
        }
        groups.into_values().any(|is_ready| is_ready)
    }

    fn has_running_child(&self) -> bool {
        self.active().any(|step| step.kind() == Kind::Call)
    }

    /// Selects the failures of children that the handler must not see yet, because it could compensate what another child is doing.
    pub fn withheld(&self) -> impl Fn(&DurableStep) -> bool + use<> {
        let has_running_child = self.has_running_child();
        move |step| {
            let is_unseen = step.tracked && step.order == 0 && !step.handled;
            has_running_child && is_unseen && step.kind() == Kind::Call && step.status() == Status::Failed
        }
    }

    /// Delivers a graceful cancellation as the failure of every wait.
    fn interrupt(&mut self, now: Wall) {
        self.rewrite(|step| match step.kind() {
            Kind::Cancellation => Some(DurableStep { error: step.error.clone(), ..completed(step, now) }),
            _ if step.group == 0 || step.status() != Status::Pending => None,
            _ => {
                let step = failed(step, now, CANCEL_REQUESTED, "the package was cancelled");
                Some(DurableStep { handled: true, order: 0, value: Default::default(), ..step })
            }
        });
    }

    /// Ends the suspension. Its unfinished steps stay PENDING, and those that `stays_active` selects also stay active.
    fn end_suspension(&mut self, stays_active: impl Fn(&DurableStep) -> bool) {
        self.suspension = None;
        self.rewrite(|step| {
            let active = step.active && stays_active(step);
            (active != step.active || step.group != 0).then(|| DurableStep { active, group: 0, ..step.clone() })
        });
    }

    pub(crate) fn wake(&mut self, now: Wall) {
        self.end_suspension(|step| step.tracked && step.kind() != Kind::Run);
        self.woke = now;
    }

    /// The timers of a restored package keep running. It finds its children again at its next suspension.
    pub(crate) fn keep_only_timers(&mut self) {
        self.end_suspension(|step| step.tracked && !matches!(step.kind(), Kind::Run | Kind::Call));
    }

    /// The caller cancels the running children, or leaves them to another copy of the package.
    pub(crate) fn stop_waiting(&mut self) {
        self.end_suspension(|_| false);
    }
}
