//! How a package moves between states: the only place that changes a package's state, so that
//! orders, counts, timers and revisions always move with it.

use std::sync::Arc;

use wharf_base::types::mutant::{self, Mutant};
use wharf_base::types::{Cause, Epoch, Fence, QueueName, State as Phase, Ticks, Wall, limits};

use super::change::LeaseEnd;
use super::effect::{Effect, SessionId};
use super::entry::WrittenPackage;
use super::settings::Settings;
use super::state::{NONE, Package, QueueNo, Rare, Settlement, Slot};
use super::tables::ids::{Known, Named, hash_of};
use super::tombstones::Tombstone;
use super::view::{BodyOptions, FailureView, Inputs, PackageBody, Profile, Relations};
use super::warm::Coming;
use super::{Machine, pattern};

/// What a failed lease tells.
pub struct Blame<'a> {
    pub cause: Cause,
    pub message: &'a str,
    pub code: &'a str,
    pub worker: Arc<str>,
    pub permanent: bool,
    pub retry_delay_ms: Option<u64>,
}

impl Machine {
    /// Changes a package: out of its orders, changed, into those of its new state. `end`: how its lease
    /// ended, if it had one.
    #[inline(always)]
    fn shift(&mut self, slot: Slot, end: Option<LeaseEnd>, change: impl FnOnce(&mut Package)) {
        let (revision, now) = (self.state.bump(), self.state.stamps());
        let package = self.state.packages.at_mut(slot);
        let (queue, from, holder) = (package.queue, package.phase, package.session);
        self.index.displace(slot, package);
        let (before, was_live) = (package.bytes(), !package.phase.is_finished());
        package.end_turn();
        change(package);
        package.revision = revision;
        self.index.place(slot, package);
        // `place` counted the finished bytes anew; the other sums only know the difference.
        let after = package.bytes();
        let line = &mut self.index.lines[queue as usize];
        line.bytes = line.bytes - before + after;
        self.index.bytes = self.index.bytes - before + after;
        if was_live && line.live() == 0 {
            self.now.emptied.push(queue);
        }
        self.now.changes += 1;
        let settings = &self.state.queues.at(queue).settings;
        self.now.told.tell((package, settings, now), Some(from), self.index.holder(holder), end);
    }

    /// A new package, checked before: scheduled or ready. One whose time is over already expires with the end of the
    /// command, so that nothing which follows from it comes between those that were checked together.
    pub(super) fn insert(&mut self, queue: QueueNo, body: PackageBody, content_hash: u64) {
        self.insert_with(queue, body, content_hash, None);
    }

    /// The same with inputs. The caller registers those that it waits for.
    pub(super) fn insert_with(&mut self, queue: QueueNo, body: PackageBody, content_hash: u64, inputs: Inputs) -> Slot {
        self.insert_as(Named::hash_of(body.id()), queue, body, content_hash, inputs)
    }

    /// The same for who has the hash of its id.
    #[inline(always)]
    pub(super) fn insert_as(
        &mut self,
        id_hash: u128,
        queue: QueueNo,
        body: PackageBody,
        content_hash: u64,
        inputs: Inputs,
    ) -> Slot {
        let (revision, now) = (self.state.bump(), self.state.stamps());
        let home = self.state.queues.at_mut(queue);
        let seq = if mutant::is(Mutant::NewestFirst) { u64::MAX - self.state.next_seq } else { self.state.next_seq };
        self.state.next_seq += 1;
        let phase = if body.not_before().is_some_and(|due| due > self.state.wall && !mutant::is(Mutant::DeliverEarly)) {
            Phase::Scheduled
        } else {
            Phase::Ready
        };
        let overdue = body.expire().is_some_and(|expire| expire <= self.state.wall);
        let mut package = Package {
            level: level(&home.settings, &body),
            body,
            queue,
            session: NONE,
            attempts: 0,
            phase,
            suspect: false,
            settlement: Settlement::None,
            seq,
            content_hash,
            fence: Fence(0),
            settled: Fence(0),
            ticks: Ticks(0),
            create_revision: revision,
            revision,
            finish_seq: 0,
            rare: None,
        };
        if inputs.is_some() {
            package.carried_mut().inputs = inputs;
            if package.awaited().next().is_some() {
                package.phase = Phase::Scheduled;
            }
        }
        let slot = self.state.packages.vacant();
        self.index.add(slot, &package, id_hash);
        self.now.told.tell((&package, &home.settings, now), None, None, None);
        self.state.packages.insert(package);
        home.submitted += 1;
        self.now.changes += 1;
        if overdue {
            self.now.overdue.push(slot);
        }
        slot
    }

    /// See [`Machine::insert`].
    pub(super) fn expire_overdue(&mut self) {
        for slot in std::mem::take(&mut self.now.overdue) {
            self.expire_if_due(slot);
        }
    }

    /// Back in line, at its old place; or expired, if its time came while it was away.
    pub(super) fn make_ready(&mut self, slot: Slot, end: Option<LeaseEnd>) {
        let package = self.state.packages.at(slot);
        let level = level(&self.state.queues.at(package.queue).settings, &package.body);
        self.shift(slot, end, |package| {
            package.phase = Phase::Ready;
            package.level = level;
            package.session = NONE;
            package.ticks = Ticks(0);
        });
        self.expire_if_due(slot);
    }

    /// To rest until `due`.
    fn make_scheduled(&mut self, slot: Slot, due: Ticks, end: Option<LeaseEnd>) {
        self.shift(slot, end, |package| {
            package.phase = Phase::Scheduled;
            package.session = NONE;
            package.ticks = due;
        });
        self.expire_if_due(slot);
    }

    fn is_due_to_expire(&self, slot: Slot) -> bool {
        // A later package of the same command may have replaced it.
        let Some(package) = self.state.packages.get(slot) else { return false };
        let waits = matches!(package.phase, Phase::Scheduled | Phase::Ready);
        waits && package.body.expire().is_some_and(|expire| expire <= self.state.wall)
    }

    fn expire_if_due(&mut self, slot: Slot) {
        if self.is_due_to_expire(slot) {
            self.finish(slot, Phase::Expired);
        }
    }

    /// Its end. The payload goes, but for a DEAD package that somebody may want to retry.
    pub(super) fn finish(&mut self, slot: Slot, phase: Phase) {
        self.finish_as(slot, phase, None, None);
    }

    /// Its end here, with a copy at `moved_to`; `end`: how its last lease ended with it.
    pub(super) fn finish_as(&mut self, slot: Slot, phase: Phase, moved_to: Option<Arc<str>>, end: Option<LeaseEnd>) {
        let queue = self.state.packages.at(slot).queue;
        self.end(slot, phase, moved_to, end);
        self.trim(queue);
    }

    /// The same, and others stay that the queue would now keep no longer: for who removes it anyway.
    #[inline(always)]
    pub(super) fn end(&mut self, slot: Slot, phase: Phase, moved_to: Option<Arc<str>>, end: Option<LeaseEnd>) {
        let (ticks, wall) = (self.state.ticks, self.state.wall);
        let finish_seq = self.state.next_finish;
        self.state.next_finish += 1;
        let package = self.state.packages.at(slot);
        let (queue, replies) = (package.queue, !package.phase.is_finished() && package.body.reply_to().is_some());
        let is_related = package.body.relations().is_some() || !self.index.dependents.is_empty();
        let is_related = is_related && !package.phase.is_finished();
        let worker = self.state.sessions.get(package.session).map(|session| &session.worker);
        let rare = match &package.rare {
            None => ending(&mut self.now.ending, wall, worker),
            Some(own) => {
                let worker = worker.or(own.worker.as_ref()).cloned();
                Rare { finish: wall, worker, turn: 0, ..Rare::clone(own) }.into()
            }
        };
        if phase != Phase::Dead || moved_to.is_some() || package.moved() {
            self.index.payloads.remove(&package.body);
        }
        self.shift(slot, end, |package| {
            package.phase = phase;
            package.session = NONE;
            package.ticks = ticks;
            package.suspect = false;
            package.finish_seq = finish_seq;
            package.rare = Some(rare);
            if moved_to.is_some() {
                package.carried_mut().moved_to = moved_to;
            }
            if package.leaves() {
                drop_payload(package);
            }
        });
        let counts = self.state.queues.at_mut(queue);
        match phase {
            Phase::Completed => counts.completed += 1,
            Phase::Cancelled => counts.cancelled += 1,
            Phase::Expired => counts.expired += 1,
            _ => {}
        }
        if is_related {
            self.notify_dependents(slot);
            self.count_in_batch(slot);
        }
        if replies {
            let package = self.state.packages.at(slot).clone();
            if self.now.is_replacing { self.now.replies.push(package) } else { self.send_outcome(&package) }
        }
    }

    /// An attempt: rest and come back, or dead.
    pub(super) fn charge(&mut self, slot: Slot, blame: &Blame<'_>) {
        self.state.queues.at_mut(self.state.packages.at(slot).queue).count_lease_end(blame.cause);
        let end = LeaseEnd::charged(blame.cause);
        let failure = FailureView {
            cause: blame.cause,
            message: cut(blame.message, self.max_failure_bytes()).into(),
            code: cut(blame.code, limits::MAX_CODE_BYTES).into(),
            time: self.state.wall,
            worker: blame.worker.clone(),
        };
        self.note_failure(slot, failure);
        self.state.packages.at_mut(slot).attempts += 1;
        let package = self.state.packages.at(slot);
        let settings = &self.state.queues.at(package.queue).settings;
        let most = package.body.max_attempts().unwrap_or(settings.max_attempts);
        if blame.permanent || (package.attempts >= most && !mutant::is(Mutant::NeverDie)) {
            self.die(slot, end);
            return;
        }
        let noise = hash_of(package.body.id().text()).rotate_left(package.attempts % 64) ^ u64::from(package.attempts);
        let rest = blame.retry_delay_ms.unwrap_or_else(|| settings.backoff_ms(package.attempts, noise));
        if rest == 0 {
            self.make_ready(slot, end);
        } else {
            self.make_scheduled(slot, self.state.ticks.plus(rest), end);
        }
    }

    /// Says what went wrong with a package that is in no session's hold and is not yet finished.
    pub(super) fn note_failure(&mut self, slot: Slot, failure: FailureView) {
        let package = self.state.packages.at_mut(slot);
        let before = package.bytes();
        package.carried_mut().failure = Some(Arc::new(failure));
        self.resized_off_hold(slot, before);
    }

    /// The size of a package that left its session's hold and is not yet finished has changed.
    pub(super) fn resized_off_hold(&mut self, slot: Slot, before: u64) {
        let package = self.state.packages.at(slot);
        let after = package.bytes();
        let line = self.index.line_mut(package.queue);
        line.bytes = if mutant::is(Mutant::KeepBytes) { line.bytes } else { line.bytes - before + after };
        self.index.bytes = self.index.bytes - before + after;
    }

    /// A lease that ended without anybody's fault.
    pub(super) fn return_free(&mut self, slot: Slot, cause: Cause) {
        self.state.queues.at_mut(self.state.packages.at(slot).queue).count_lease_end(cause);
        self.state.packages.at_mut(slot).attempts += u32::from(mutant::is(Mutant::BlameTheInnocent));
        self.make_ready(slot, LeaseEnd::free(cause));
    }

    /// Out of attempts. With a dead-letter queue a copy goes there in the same step, unless that is being deleted.
    fn die(&mut self, slot: Slot, end: Option<LeaseEnd>) {
        self.note_death(slot);
        let package = self.state.packages.at(slot);
        let settings = &self.state.queues.at(package.queue).settings;
        let target = QueueName::parse(&settings.dead_letter_queue)
            .ok()
            .and_then(|name| self.index.queue_by_name.get(&name).copied())
            .filter(|target| !self.state.queues.at(*target).deleting);
        if let Some(target) = target {
            let moved_to = self.bury(slot, target);
            self.finish_as(slot, Phase::Dead, Some(moved_to), end);
        } else {
            self.finish_as(slot, Phase::Dead, None, end);
        }
    }

    /// A DEAD package goes back to work, as if new. Who tries again means it: an `expire_time` that
    /// has passed is dropped, or it would take the payload with it at once.
    pub(super) fn revive(&mut self, slot: Slot) {
        let wall = self.state.wall;
        self.recount_in_batch(slot);
        self.shift(slot, None, |package| {
            package.phase = Phase::Ready;
            package.attempts = 0;
            package.acquit();
            package.ticks = Ticks(0);
            if package.rare.is_some() {
                package.rare().worker = None;
            }
            if package.body.expire().is_some_and(|expire| expire <= wall) {
                let mut profile = Profile::clone(package.body.profile());
                profile.options.expire = None;
                package.body = package.body.with_profile(profile);
            }
        });
    }

    /// Takes a package away for good, leaving a tombstone if `mourned`.
    #[inline(always)]
    pub(super) fn remove(&mut self, slot: Slot, mourned: bool) {
        let package = self.state.packages.remove(slot);
        let number = package.queue;
        self.index.displace(slot, &package);
        self.index.forget(&package);
        if !self.index.replacements.is_empty() {
            self.index.replacements.remove(&slot);
        }
        let id_hash = Named::hash_of(package.body.id());
        self.state.bump();
        self.now.changes += 1;
        if mourned {
            let queue = self.state.queues.at_mut(number);
            let position = queue.tombstones.push(Tombstone {
                id_hash,
                content_hash: package.content_hash,
                fence: package.settled,
                until: self.state.ticks.plus(queue.settings.dedup_window_ms),
                phase: package.phase,
            });
            self.index.lines[number as usize].ids.replace(self.index.cards.at(slot), Known::Grave(position as u32));
            self.index.tombstones += 1;
        } else {
            self.index.line_mut(number).ids.remove(id_hash, Known::Package(slot));
        }
        if !package.phase.is_finished() && self.index.line(number).live() == 0 {
            self.now.emptied.push(number);
        }
    }

    /// Finished packages beyond what the queue keeps go, first finished first, a bounded number a
    /// command.
    pub(super) fn trim(&mut self, queue: QueueNo) {
        let mut coming = Coming::default();
        while self.index.is_overfull(&self.state, queue) && self.now.changes < limits::MAX_CHANGES_A_COMMAND * 2 {
            if coming.is_over() {
                coming = self.warm_trim(queue);
            }
            self.warm_next(&mut coming);
            let Some((_, slot)) = self.index.line(queue).finished.first() else { break };
            self.remove(slot, true);
        }
        if self.index.is_overfull(&self.state, queue) {
            self.index.overfull.insert(queue);
        } else {
            self.index.overfull.remove(&queue);
        }
        self.index.arm_queue(&self.state, queue);
    }

    /// Makes room in the memory budget: results first, then finished packages, queue by queue.
    #[inline]
    pub(super) fn make_room(&mut self, bytes: u64) -> bool {
        self.memory_used().saturating_add(bytes) <= self.memory_budget() || self.evict(bytes)
    }

    #[cold]
    fn evict(&mut self, bytes: u64) -> bool {
        let budget = self.memory_budget();
        let mut left = limits::MAX_CHANGES_A_COMMAND;
        while self.memory_used().saturating_add(bytes) > budget && left > 0 {
            let Some(queue) = self.index.keepers.first().copied() else { break };
            let Some((_, slot)) = self.index.line(queue).finished.first() else { break };
            self.remove(slot, true);
            self.index.arm_queue(&self.state, queue);
            left -= 1;
        }
        self.memory_used().saturating_add(bytes) <= budget
    }

    /// A queue that is sealed and has nothing more to do has ended: tell who works it and who waits.
    pub(super) fn announce_ends(&mut self) {
        let mut emptied = std::mem::take(&mut self.now.emptied);
        emptied.sort_unstable();
        emptied.dedup();
        for number in emptied {
            let Some(queue) = self.state.queues.get(number) else { continue };
            // A queue that is being deleted ends when it is gone.
            if !queue.sealed || queue.deleting || self.index.line(number).live() > 0 {
                continue;
            }
            let name = queue.name.clone();
            self.now.effects.push(Effect::QueueEnded { queue: name.clone() });
            for (session, epoch) in self.attached_to(number) {
                self.now.effects.push(Effect::EndOfWork { session, epoch, queue: name.clone() });
            }
        }
    }

    /// The sessions with a live stream that subscribe to the queue, by id.
    fn attached_to(&self, queue: QueueNo) -> Vec<(SessionId, Epoch)> {
        let sessions = self.index.session_by_id.values().map(|number| self.state.sessions.at(*number));
        sessions
            .filter(|session| session.is_attached(self.state.leader_index))
            .filter(|session| session.queues.binary_search(&queue).is_ok())
            .map(|session| (session.id.clone(), session.epoch))
            .collect()
    }

    /// What the package with this id holds, or the last one that had it.
    #[inline(always)]
    pub(super) fn content_under(&self, queue: QueueNo, named: &Named) -> Option<u64> {
        if self.index.line(queue).ids.may_have(named.hash) { self.content_found(queue, named) } else { None }
    }

    fn content_found(&self, queue: QueueNo, named: &Named) -> Option<u64> {
        let package = self.find(queue, named).map(|slot| self.state.packages.at(slot).content_hash);
        package.or_else(|| self.find_grave(queue, named).map(|grave| grave.content_hash))
    }

    /// The package with this id.
    pub(super) fn find(&self, queue: QueueNo, named: &Named) -> Option<Slot> {
        let packages = &self.state.packages;
        let is_it = |known| matches!(known, Known::Package(slot) if *packages.at(slot).body.id() == named.id);
        match self.index.line(queue).ids.find(named.hash, is_it)? {
            Known::Package(slot) => Some(slot),
            Known::Grave(_) => None,
        }
    }

    /// What is left of a package with this id; of the last one, if a redrive brought another.
    pub(super) fn find_grave(&self, queue: QueueNo, named: &Named) -> Option<Tombstone> {
        self.find_grave_until(queue, named, self.state.ticks.plus(1))
    }

    /// The same among the tombstones whose dedup window ends at `until` or later.
    pub(super) fn find_grave_until(&self, queue: QueueNo, named: &Named, until: Ticks) -> Option<Tombstone> {
        let tombstones = &self.state.queues.at(queue).tombstones;
        let lasts = |grave: Tombstone| grave.id_hash == named.hash && grave.until >= until;
        let mut last: Option<u64> = None;
        self.index.line(queue).ids.find(named.hash, |known| {
            if let Known::Grave(low) = known {
                let position = tombstones.position(low);
                last = last.max(tombstones.get(position).is_some_and(lasts).then_some(position));
            }
            false
        });
        tombstones.get(last?)
    }
}

/// Its priority, if it becomes ready now.
fn level(settings: &Settings, body: &PackageBody) -> u8 {
    body.priority().map_or(settings.default_priority, u32::from).min(limits::MAX_PRIORITY) as u8
}

/// Its submitter set something beside the usual; most set nothing.
#[inline(always)]
pub(super) fn has_options(new: &WrittenPackage<'_>) -> bool {
    let more = &new.more;
    let texts = !new.content_type.is_empty() || !more.labels.is_empty();
    let texts = texts || !more.reply_to.is_empty() || !more.forward_to.is_empty();
    texts || more.schedule.is_some() || more.expiry.is_some() || more.max_attempts.is_some() || more.flow.is_some()
}

/// What a new package's submitter set.
pub(super) fn options_of(new: &WrittenPackage<'_>, now: Wall) -> BodyOptions {
    use wharf_base::proto::internal::new_package::{Expiry, Schedule};
    let more = &new.more;
    let forward_to = Some(&more.forward_to).filter(|to| !to.is_empty());
    BodyOptions {
        content_type: new.content_type.into(),
        labels: more.labels.iter().map(|(key, value)| (key.as_str().into(), value.as_str().into())).collect(),
        not_before: more.schedule.map(|schedule| match schedule {
            Schedule::NotBeforeWall(wall) => Wall(wall),
            Schedule::DelayMs(delay) => now.plus(delay),
        }),
        expire: more.expiry.map(|expiry| match expiry {
            Expiry::ExpireWall(wall) => Wall(wall),
            Expiry::TtlMs(ttl) => now.plus(ttl),
        }),
        max_attempts: more.max_attempts,
        // Checked before, and none if empty.
        reply_to: QueueName::parse(&more.reply_to).ok(),
        forward_to: forward_to.and_then(|to| pattern::destination(to).ok()).map(Into::into),
        relations: more.flow.as_deref().map(|flow| Box::new(Relations::of(flow))),
    }
}

/// Whether the new package, of the same queue, has just this in common with others; found without making its options. Never
/// where times are set: those are mostly each package's own.
pub(super) fn is_profile_of(profile: &Profile, new: &WrittenPackage<'_>) -> bool {
    let more = &new.more;
    let BodyOptions { content_type, labels, not_before, expire, max_attempts, reply_to, forward_to, relations } =
        &profile.options;
    let timeless = not_before.is_none() && expire.is_none() && more.schedule.is_none() && more.expiry.is_none();
    timeless
        && relations
            .as_deref()
            .map_or(more.flow.is_none(), |known| more.flow.as_deref().is_some_and(|flow| known.is_of(flow)))
        && *max_attempts == more.max_attempts
        && labels.len() == more.labels.len()
        && is_same(&profile.kind, new.kind)
        && is_same(content_type, new.content_type)
        && is_same(reply_to.as_ref().map_or("", QueueName::as_str), &more.reply_to)
        && is_same(forward_to.as_deref().unwrap_or_default(), &more.forward_to)
        && labels.iter().zip(&more.labels).all(|(one, other)| is_same(&one.0, other.0) && is_same(&one.1, other.1))
}

/// Most are empty, and then not read: see `tables/words.rs`.
fn is_same(one: &str, other: &str) -> bool {
    one.len() == other.len() && (one.is_empty() || one == other)
}

/// What a package has that ends now and had nothing rare before: mostly the same as the `last` such.
#[inline(always)]
fn ending(last: &mut Option<triomphe::Arc<Rare>>, finish: Wall, worker: Option<&Arc<str>>) -> triomphe::Arc<Rare> {
    last.take_if(|last| last.finish != finish || last.worker.as_ref().map(Arc::as_ptr) != worker.map(Arc::as_ptr));
    last.get_or_insert_with(|| Rare { finish, worker: worker.cloned(), ..Rare::default() }.into()).clone()
}

fn drop_payload(package: &mut Package) {
    if package.body.payload_len() > 0 {
        package.body = package.body.without_payload();
    }
    if package.carried().is_some_and(|carried| carried.inputs.is_some()) {
        let inputs = package.carried_mut().inputs.iter_mut().flat_map(Arc::make_mut);
        inputs.for_each(|input| input.result = Default::default());
    }
}

/// At most `most` bytes, whole characters.
pub(super) fn cut(text: &str, most: usize) -> &str {
    let mut end = text.len().min(most);
    while !text.is_char_boundary(end) {
        end -= 1;
    }
    &text[..end]
}
