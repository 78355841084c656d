//! The model's rule for each command.

use std::collections::BTreeMap;

use wharf_base::proto::internal::new_package::{Expiry, Schedule};
use wharf_base::types::{Cause, State, limits};
use wharf_machine::command::{NewPackage, OpenSession, Reply};
use wharf_machine::{Machine, Reject};

use super::{Check, Due, Key, Model, Package, Session, Settlement, ensure};

impl Model {
    /// Returns whether the package was a duplicate, or the name of the rejection.
    pub(super) fn submit(&mut self, new: &NewPackage) -> Result<bool, &'static str> {
        self.submit_from(None, new)
    }

    /// The same for a child of a package in the queue `within`, which may be sealed.
    fn submit_from(&mut self, within: Option<&str>, new: &NewPackage) -> Result<bool, &'static str> {
        let key = (new.queue.clone(), new.id.clone());
        if !self.queues.contains_key(&new.queue) {
            return Err("QueueNotFound");
        }
        let window = self.queues[&new.queue].settings.dedup_window_ms.unwrap_or(0);
        let stored = self.packages.get(&key).filter(|old| old.purged.is_none_or(|purged| self.ticks < purged + window));
        if let Some(old) = stored.or(self.waiting_letter(&key)) {
            let is_leased = self.waiting_letter(&key).is_some_and(|letter| letter.state == State::Leased);
            return match old.hash == new.content_hash {
                _ if is_leased && within.is_none() => Err("DeadLetterLeased"),
                true => Ok(true),
                false => Err("IdConflict"),
            };
        }
        if !new.reply_to.is_empty() && !self.queues.contains_key(&new.reply_to) {
            return Err("QueueNotFound");
        }
        if !new.forward_to.is_empty() && self.forward_targets(&new.forward_to).is_empty() {
            return Err("ForwardToNobody");
        }
        let (ticks, wall) = (self.ticks, self.wall);
        let queue = self.queue(&new.queue);
        if queue.sealed && within != Some(&new.queue) {
            return Err("QueueSealed");
        }
        let kinds = queue.settings.allowed_kinds.clone().unwrap_or_default().names;
        if !kinds.is_empty() && !kinds.contains(&new.kind) {
            return Err("Invalid");
        }
        queue.places += 1;
        queue.submitted += 1;
        let due = match new.schedule {
            Some(Schedule::NotBeforeWall(at)) => Some(at),
            Some(Schedule::DelayMs(delay)) => Some(wall + delay),
            None => None,
        };
        let due = due.filter(|at| *at > wall);
        let package = Package {
            state: if due.is_some() { State::Scheduled } else { State::Ready },
            kind: new.kind.clone(),
            priority: new.priority.or(queue.settings.default_priority).unwrap_or(4),
            place: queue.places,
            hash: new.content_hash,
            max_attempts: new.max_attempts.or(queue.settings.max_attempts).unwrap_or(5),
            attempts: 0,
            fence: 0,
            holder: None,
            deadline: None,
            suspect: false,
            renewals: 0,
            losses: 0,
            due: due.map(Due::Wall),
            expire: match new.expiry {
                Some(Expiry::ExpireWall(at)) => Some(at),
                Some(Expiry::TtlMs(ttl)) => Some(wall + ttl),
                None => None,
            },
            settled: None,
            moved: false,
            reply_to: new.reply_to.clone(),
            forward_to: new.forward_to.clone(),
            finish: ticks,
            gone: None,
            letter_of: None,
            purged: None,
        };
        self.packages.insert(key, package);
        Ok(false)
    }

    /// The allowed results of a settlement whose lease is not current. Empty if the lease is current.
    pub(super) fn without_lease(&self, key: &Key, fence: u64, how: Settlement) -> Vec<&'static str> {
        if !self.queues.contains_key(&key.0) {
            return vec!["QueueNotFound"];
        }
        let Some(package) = self.packages.get(key) else { return vec!["PackageNotFound"] };
        if package.state == State::Leased && package.fence == fence {
            return Vec::new();
        }
        if package.settled == Some((fence, how)) {
            // A tombstone stores the outcome and the last fence, but not how an earlier lease ended.
            let plain = matches!(
                (how, package.state),
                (Settlement::Done, State::Completed) | (Settlement::Failed, State::Dead)
            );
            return if package.gone.is_none() || plain { vec!["ok"] } else { vec!["ok", "AlreadyFinished"] };
        }
        // Nor does it store how that fence was settled, if the package later reached the same outcome anyway.
        let same_end =
            matches!((how, package.state), (Settlement::Done, State::Completed) | (Settlement::Failed, State::Dead));
        if package.gone.is_some() && same_end && package.settled.is_some_and(|(settled, _)| settled == fence) {
            return vec!["ok", "AlreadyFinished"];
        }
        // The machine may or may not remember a release. Repeating one is harmless.
        if how == Settlement::Released {
            return vec!["ok", "LeaseLost", "AlreadyFinished"];
        }
        if package.gone.is_some() || package.state.is_finished() { vec!["AlreadyFinished"] } else { vec!["LeaseLost"] }
    }

    pub(super) fn complete(
        &mut self,
        key: &Key,
        fence: u64,
        children: &[NewPackage],
    ) -> Result<Vec<&'static str>, String> {
        let refusal = self.without_lease(key, fence, Settlement::Done);
        if refusal.is_empty() {
            // If any child is rejected, nothing changes.
            let before = (self.packages.clone(), self.queues.clone());
            let is_parent = |child: &NewPackage| child.queue == key.0 && child.id == key.1;
            if children.iter().any(|child| is_parent(child) || self.submit_from(Some(&key.0), child).is_err()) {
                (self.packages, self.queues) = before;
                return Ok(vec!["ChildRejected"]);
            }
            self.unlease(key, None);
            let package = self.package(key);
            package.attempts += 1;
            package.settled = Some((fence, Settlement::Done));
            (package.suspect, package.losses) = (false, 0);
            self.finish(key, State::Completed)?;
            self.close_drained();
            return Ok(vec!["ok"]);
        }
        Ok(refusal)
    }

    pub(super) fn fail(
        &mut self,
        key: &Key,
        fence: u64,
        permanent: bool,
        delay: Option<u64>,
        machine: &Machine,
    ) -> Result<Vec<&'static str>, String> {
        let refusal = self.without_lease(key, fence, Settlement::Failed);
        if !refusal.is_empty() {
            return Ok(refusal);
        }
        self.unlease(key, Some(Cause::Failed));
        let package = self.package(key);
        package.settled = Some((fence, Settlement::Failed));
        (package.suspect, package.losses) = (false, 0);
        self.charge(key, permanent, delay, machine)?;
        self.close_drained();
        Ok(vec!["ok"])
    }

    pub(super) fn extend(
        &mut self,
        session: Option<&str>,
        key: &Key,
        fence: u64,
        by: Option<u64>,
    ) -> Vec<&'static str> {
        // `Extended` is never recorded, so an extension never counts as a repeat.
        let refusal = self.without_lease(key, fence, Settlement::Extended);
        if !refusal.is_empty() {
            return refusal;
        }
        if session.is_some() && self.packages[key].holder.as_deref() != session {
            return vec!["LeaseLost"];
        }
        let lease = self.lease_ms(&key.0);
        let until = self.ticks + by.unwrap_or(lease);
        let package = self.package(key);
        // An extension never shortens the lease.
        package.deadline = package.deadline.map(|deadline| deadline.max(until));
        package.renewals = 0;
        vec!["ok"]
    }

    pub(super) fn release(
        &mut self,
        session: Option<&str>,
        key: &Key,
        fence: u64,
    ) -> Result<Vec<&'static str>, String> {
        let refusal = self.without_lease(key, fence, Settlement::Released);
        if !refusal.is_empty() {
            return Ok(refusal);
        }
        let holder = self.packages[key].holder.clone();
        if session.is_some() && holder.as_deref() != session {
            // A draining session closes with its last lease, which this same message may have released.
            return Ok(vec!["LeaseLost", "SessionNotFound"]);
        }
        self.unlease(key, Some(Cause::Released));
        self.package(key).settled = Some((fence, Settlement::Released));
        self.requeue(key)?;
        if let Some(session) = holder.and_then(|holder| self.sessions.get_mut(&holder)) {
            session.withheld += 1;
        }
        self.close_drained();
        Ok(vec!["ok"])
    }

    pub(super) fn reclaim(&mut self, name: &str, count: u32) -> Check {
        let Some(session) = self.sessions.get(name) else { return Ok(()) };
        let youngest: Vec<Key> = session
            .prefetch()
            .into_iter()
            .rev()
            .take(count as usize)
            .map(|fence| session.leases[&fence].clone())
            .collect();
        for key in &youngest {
            self.unlease(key, Some(Cause::Reclaimed));
            self.requeue(key)?;
        }
        if let Some(session) = self.sessions.get_mut(name) {
            session.withheld += u32::try_from(youngest.len()).unwrap_or(u32::MAX);
        }
        self.close_drained();
        Ok(())
    }

    pub(super) fn cancel(&mut self, key: &Key) -> Result<&'static str, String> {
        if !self.queues.contains_key(&key.0) {
            return Ok("QueueNotFound");
        }
        match self.packages.get(key) {
            None => return Ok("PackageNotFound"),
            Some(package) if package.gone.is_some() => return Ok("AlreadyFinished"),
            Some(package) if package.state == State::Cancelled => {}
            Some(package) if package.state.is_finished() => return Ok("AlreadyFinished"),
            Some(package) => {
                if package.state == State::Leased {
                    self.unlease(key, None);
                }
                self.finish(key, State::Cancelled)?;
                self.close_drained();
            }
        }
        Ok("ok")
    }

    pub(super) fn retry(&mut self, key: &Key) -> &'static str {
        let wall = self.wall;
        let Some(package) = self.packages.get_mut(key) else { return "PackageNotFound" };
        if package.gone.is_some() {
            return "AlreadyFinished";
        }
        if package.state != State::Dead || package.moved {
            return "NotDead";
        }
        package.attempts = 0;
        (package.suspect, package.losses) = (false, 0);
        package.state = State::Ready;
        // A retry drops an expiry time that has passed.
        package.expire = package.expire.filter(|at| *at > wall);
        self.revived_now.insert(key.0.clone());
        "ok"
    }

    pub(super) fn purge(&mut self, queue: &str, states: &[u32]) -> Check {
        let ticks = self.ticks;
        let is_selected = |(key, package): &(&Key, &Package)| {
            let state = package.state;
            let is_selected = if states.is_empty() { state != State::Leased } else { states.contains(&(state as u32)) };
            key.0 == queue && package.gone.is_none() && is_selected
        };
        let keys: Vec<Key> = self.packages.iter().filter(is_selected).map(|(key, _)| key.clone()).collect();
        for key in keys {
            let letter = self.packages[&key].clone();
            if let Some(original) = letter.letter_of.clone().filter(|_| !letter.is_retained()) {
                let tombstone = Package { gone: Some(ticks), letter_of: None, ..letter };
                let left = self.packages.entry(original).or_insert(tombstone);
                (left.purged, left.gone) = (Some(ticks), left.gone.map(|_| ticks));
            }
            // Cancel an unfinished package first, so that its waiters are notified.
            if !self.packages[&key].state.is_finished() {
                self.end(&key, State::Cancelled)?;
            }
            let package = self.package(&key);
            package.gone = package.purged.or(Some(ticks));
        }
        self.forget_tombstones();
        Ok(())
    }

    /// The dead letter of the job with this id, while that can still be retried.
    pub(super) fn waiting_letter(&self, key: &Key) -> Option<&Package> {
        let waits = |letter: &&Package| letter.gone.is_none() && !letter.is_retained();
        self.packages.values().filter(waits).find(|letter| letter.letter_of.as_ref() == Some(key))
    }

    pub(super) fn open(&mut self, op: &OpenSession, result: &Result<Reply, Reject>, machine: &Machine) -> Check {
        ensure!(result.is_ok(), "Hello refused");
        let session = self.sessions.entry(op.session.clone()).or_insert_with(|| Session {
            epoch: 0,
            queues: Vec::new(),
            kinds: Vec::new(),
            max: 0,
            concurrency: 0,
            received: 0,
            withheld: 0,
            draining: false,
            silent: false,
            detached: None,
            by_failover: false,
            unary: false,
            leases: BTreeMap::new(),
        });
        let ran_on = session.unary;
        session.epoch += 1;
        session.queues.clone_from(&op.queues);
        session.kinds.clone_from(&op.kinds);
        session.max = op.max_in_flight;
        session.concurrency = if op.unary { 0 } else { op.concurrency as usize };
        session.unary = op.unary;
        session.received = session.received.max(op.received_fence);
        session.silent = false;
        session.withheld = 0;
        session.detached = None;
        session.by_failover = false;
        if op.unary {
            self.readmit(op, ran_on);
            self.close_drained();
            return Ok(());
        }
        let concurrency = session.concurrency;
        let listed = |fence: &u64| op.held.iter().any(|lease| lease.fence == *fence);
        let unlisted: Vec<(u64, Key)> = session
            .leases
            .iter()
            .filter(|(fence, _)| !listed(fence))
            .map(|(fence, key)| (*fence, key.clone()))
            .collect();
        for (fence, key) in unlisted {
            if fence > op.received_fence {
                self.unreceived.insert(fence);
            } else {
                // The worker received it but no longer holds it, so a new process is using the old session name.
                let package = self.package(&key);
                let ran = package.deadline.is_some();
                if ran && package.losses > limits::MAX_UNCOUNTED_LOSSES {
                    self.end_lease(&key, Some(Cause::WorkerLost));
                    self.charge(&key, false, None, machine)?;
                    continue;
                }
                package.losses += u8::from(ran);
                self.end_lease(&key, Some(Cause::Released));
                self.requeue(&key)?;
            }
        }
        let limit = if concurrency == 0 { usize::MAX } else { concurrency };
        let leases: Vec<Key> = self.sessions[&op.session].leases.values().cloned().collect();
        for (place, key) in leases.iter().enumerate() {
            if place < limit {
                self.renew(key);
            } else {
                let package = self.package(key);
                (package.deadline, package.renewals) = (None, 0);
            }
        }
        self.close_drained();
        Ok(())
    }

    /// A running lease gets at least half its length, a limited number of times. Any other starts now.
    fn renew(&mut self, key: &Key) {
        let (now, lease) = (self.ticks, self.lease_ms(&key.0));
        let package = self.package(key);
        match package.deadline {
            None => package.deadline = Some(now + lease),
            Some(deadline) if deadline < now + lease / 2 && package.renewals < limits::MAX_LEASE_RENEWALS => {
                package.deadline = Some(now + lease / 2);
                package.renewals += 1;
            }
            Some(_) => {}
        }
    }

    /// A unary lease request resends what the worker never received, and gets credit for the rest of what it asks.
    fn readmit(&mut self, op: &OpenSession, ran_on: bool) {
        let session = self.sessions.get_mut(&op.session).expect("the session exists");
        let leases: Vec<(u64, Key)> = session.leases.iter().map(|(fence, key)| (*fence, key.clone())).collect();
        let unseen = leases.iter().filter(|(fence, _)| *fence > op.received_fence).count() as u32;
        session.max = (leases.len() as u32 + op.max_in_flight.saturating_sub(unseen)).min(1_000);
        for (fence, key) in leases {
            if fence > op.received_fence {
                self.unreceived.insert(fence);
            }
            if fence > op.received_fence || !ran_on {
                self.renew(&key);
            }
        }
    }

    /// Releases the packages that were granted to a unary call but never returned to its caller.
    pub(super) fn release_unreceived(&mut self, name: &str) -> Check {
        let session = &self.sessions[name];
        let beyond: Vec<Key> =
            session.leases.iter().filter(|(fence, _)| **fence > session.received).map(|(_, key)| key.clone()).collect();
        for key in beyond {
            self.unlease(&key, Some(Cause::Released));
            self.requeue(&key)?;
        }
        Ok(())
    }

    /// Closes a session. `lost` means that its worker is presumed dead.
    pub(super) fn close(&mut self, name: &str, lost: bool, machine: &Machine) -> Check {
        let Some(session) = self.sessions.get(name).cloned() else { return Ok(()) };
        let running = session.running();
        let begun = |fence: &u64| {
            *fence <= session.received || self.packages[&session.leases[fence]].losses >= limits::MAX_UNCOUNTED_LOSSES
        };
        let begun: Vec<u64> = running.iter().copied().filter(begun).collect();
        let culprit = begun.iter().copied().find(|fence| self.packages[&session.leases[fence]].suspect);
        for (fence, key) in &session.leases {
            self.end_lease(key, Some(Cause::WorkerLost));
            let known = lost && begun.contains(fence);
            if lost && running.contains(fence) && *fence > session.received && culprit != Some(*fence) {
                self.package(key).losses += 1;
            }
            match culprit {
                Some(culprit) if known && culprit == *fence => self.charge(key, false, None, machine)?,
                _ if known => {
                    self.package(key).suspect = true;
                    self.requeue(key)?;
                }
                _ => self.requeue(key)?,
            }
        }
        self.sessions.remove(name);
        Ok(())
    }

    /// Closes draining sessions without leases. A detached unary session stays, so that its next call learns of the drain.
    pub(super) fn close_drained(&mut self) {
        let waits = |session: &Session| session.unary && session.detached.is_some();
        self.sessions.retain(|_, session| !session.draining || !session.leases.is_empty() || waits(session));
    }
}
