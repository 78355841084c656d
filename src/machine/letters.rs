//! What the end of a package sends elsewhere, in the same step: a copy among the dead letters, and word to
//! who asked for it (`reply_to`). Its result goes on by `on/onward.rs`.
//!
//! Invariants: the package that ends has paid for its letters, so no limit and no seal refuses one; only
//! a queue that is gone does. A letter has neither `reply_to` nor `forward_to`: what a package sends ends there.

use std::sync::Arc;

use wharf_base::types::mutant::{self, Mutant};
use wharf_base::types::{PackageId, QueueName, State as Phase, Wall, limits};

use super::command::NewPackage;
use super::life::cut;
use super::state::{Package, QueueNo, Slot};
use super::version::SCHEDULING;
use super::view::{BodyOptions, PackageBody, Profile, Relations};
use super::{Machine, pattern};

/// Says under which subject a package was published.
pub(super) const SUBJECT: &str = "wharf.subject";
/// What a letter's other labels begin with.
const OURS: &str = "wharf.";
const ORIGIN_QUEUE: &str = "wharf.origin-queue";
const ORIGIN_ID: &str = "wharf.origin-id";
pub(super) const CAUSE: &str = "wharf.cause";
pub(super) const ERROR: &str = "wharf.error";
/// Only dead letters have it.
const ATTEMPTS: &str = "wharf.attempts";
/// Of a dead letter: what it had before, for when it is redriven.
const REPLY_TO: &str = "wharf.reply-to";
const FORWARD_TO: &str = "wharf.forward-to";
const MAX_ATTEMPTS: &str = "wharf.max-attempts";
const GROUP_KEY: &str = "wharf.group-key";
const UNIQUE_KEY: &str = "wharf.unique-key";
/// How what is told of here ended. Only replies and what is forwarded have it.
pub(super) const STATE: &str = "wharf.state";

impl Machine {
    /// Tells who asked for word that a package has ended.
    pub(super) fn send_outcome(&mut self, package: &Package) {
        let asked = package.body.reply_to().cloned();
        let Some(target) = asked.filter(|_| !mutant::is(Mutant::ForgetReply)) else { return };
        let Some(queue) = self.letter_box(&target) else { return };
        // No end has another's number.
        let id = self.free_id(queue, &package.body.id().text(), package.finish_seq);
        let body = outcome(package, target, id, self.state.wall);
        let content_hash = package.content_hash;
        self.insert(queue, body, content_hash);
    }

    /// The queue, if it is there or may be made.
    pub(super) fn letter_box(&mut self, name: &QueueName) -> Option<QueueNo> {
        match self.index.queue_by_name.get(name).copied() {
            Some(queue) => (!self.state.queues.at(queue).deleting).then_some(queue),
            None if self.state.cluster.auto_create_queues && self.check_queue_count(0).is_ok() => {
                Some(self.make_named_queue(name.clone()))
            }
            None => None,
        }
    }

    /// The id that is wanted, by which the letter is looked for; or the next that nobody has.
    pub(super) fn free_id(&self, queue: QueueNo, wanted: &str, number: u64) -> PackageId {
        let taken = |id: &str| {
            let named = id.into();
            self.find(queue, &named).is_some() || self.find_grave(queue, &named).is_some()
        };
        if !taken(wanted) {
            return wanted.into();
        }
        // Nobody else writes such ids, unless to be a nuisance; what comes next nobody can take ahead for long.
        let revision = self.state.revision.0;
        let stem = cut(wanted, limits::MAX_ID_BYTES - "#18446744073709551615.18446744073709551615".len());
        let later = (revision..).map(|revision| format!("{stem}#{number}.{revision}"));
        let mut numbered = std::iter::once(format!("{stem}#{number}")).chain(later);
        numbered.find(|id| !taken(id)).expect("numbers do not run out").as_str().into()
    }

    /// A copy of a package that is out of attempts, in the queue for such.
    pub(super) fn bury(&mut self, slot: Slot, target: QueueNo) -> Arc<str> {
        let name = self.state.queues.at(target).name.clone();
        let package = self.state.packages.at(slot);
        let fence = package.fence.0;
        let (whole, tail) = (package.body.id().text(), format!("#{fence}"));
        // It must be an id that its worker can name.
        let stem = cut(&whole, limits::MAX_ID_BYTES - tail.len());
        let id = self.free_id(target, &format!("{stem}{tail}"), fence);
        let body = dead_letter(package, name.clone(), id, self.state.wall, self.state.version);
        let moved_to: Arc<str> = format!("{name}/{}", body.id()).into();
        let content_hash = package.content_hash;
        self.insert_with(target, body, content_hash, package.inputs());
        moved_to
    }
}

/// Where a dead letter came from; none: it is no dead letter.
pub(super) fn buried_in(body: &PackageBody) -> Option<QueueName> {
    label(body, ATTEMPTS)?;
    QueueName::parse(label(body, ORIGIN_QUEUE)?).ok()
}

/// What a package that goes back to work keeps: what its submitter set, but for times, which are over.
pub(super) fn as_submitted(body: &PackageBody, version: u32) -> BodyOptions {
    let group = key_of(body, body.group(), GROUP_KEY, version);
    let unique = key_of(body, body.unique_key(), UNIQUE_KEY, version);
    let mut labels: Vec<Label> = own_labels(body).chain(scheduling_labels(body, version)).collect();
    labels.sort();
    let relations =
        Some(Relations { group, unique, ..Relations::default() }).filter(|some| *some != Relations::default());
    let reply_to = || QueueName::parse(label(body, REPLY_TO)?).ok();
    let forward_to = || pattern::destination(label(body, FORWARD_TO)?).ok().map(Into::into);
    let max_attempts = || label(body, MAX_ATTEMPTS)?.parse::<u32>().ok();
    let options = body.options();
    BodyOptions {
        labels: labels.into(),
        reply_to: options.reply_to.clone().or_else(reply_to),
        forward_to: options.forward_to.clone().or_else(forward_to),
        max_attempts: options.max_attempts.or_else(max_attempts),
        not_before: None,
        expire: None,
        relations: relations.map(Box::new),
        ..options.clone()
    }
}

/// A package's own group or unique key, or else the one that it had before it became a dead letter.
fn key_of(body: &PackageBody, own: Option<&Arc<str>>, name: &str, version: u32) -> Option<Arc<str>> {
    let labelled = label(body, name).filter(|key| (1..=limits::MAX_KEY_BYTES).contains(&key.len()));
    own.cloned().or(labelled.filter(|_| version >= SCHEDULING).map(Into::into))
}

/// The labels that a schedule or a batch gave a package. Its handler needs them after a redrive too.
fn scheduling_labels(body: &PackageBody, version: u32) -> impl Iterator<Item = Label> + '_ {
    let is_kept = move |key: &str| {
        version >= SCHEDULING && ["wharf.schedule", "wharf.batch"].iter().any(|stem| key.starts_with(stem))
    };
    body.labels().iter().filter(move |(key, _)| is_kept(key)).cloned()
}

pub(super) fn label<'a>(body: &'a PackageBody, key: &str) -> Option<&'a str> {
    body.labels().iter().find(|(k, _)| &**k == key).map(|(_, value)| &**value)
}

pub(super) type Label = (Box<str>, Box<str>);

/// What its submitter wrote, and under which subject it was published.
fn own_labels(body: &PackageBody) -> impl Iterator<Item = Label> + '_ {
    body.labels().iter().filter(|(key, _)| is_own(key)).cloned()
}

fn is_own(key: &str) -> bool {
    !key.starts_with(OURS) || key == SUBJECT
}

/// A package as everybody gets it to whom it is published under this subject.
pub fn under(subject: &str, mut package: NewPackage) -> NewPackage {
    package.labels.insert(SUBJECT.to_owned(), subject.to_owned());
    package
}

/// The result that a new package will have, as far as routes and listeners choose by it: its kind and its labels.
pub fn result_of(new: &NewPackage) -> NewPackage {
    let own = new.labels.iter().filter(|(key, _)| is_own(key)).map(|(key, value)| (key.clone(), value.clone()));
    let ours = [(ORIGIN_QUEUE, new.queue.as_str()), (ORIGIN_ID, new.id.as_str()), (STATE, Phase::Completed.as_str())];
    let labels = own.chain(ours.map(|(key, value)| (key.to_owned(), value.to_owned()))).collect();
    NewPackage { kind: new.kind.clone(), labels, ..NewPackage::default() }
}

/// Its own labels, and where the letter comes from.
pub(super) fn letter_labels(package: &Package, failed: bool) -> Vec<Label> {
    let body = &package.body;
    let mut labels: Vec<Label> = own_labels(body).collect();
    labels.push((ORIGIN_QUEUE.into(), body.queue().as_str().into()));
    labels.push((ORIGIN_ID.into(), (*body.id().text()).into()));
    let failure = package.carried().and_then(|carried| carried.failure.as_ref()).filter(|_| failed);
    if let Some(failure) = failure {
        labels.push((CAUSE.into(), failure.cause.as_str().into()));
        labels.push((ERROR.into(), cut(&failure.message, limits::MAX_LABEL_VALUE_BYTES).into()));
    }
    labels
}

fn dead_letter(package: &Package, queue: QueueName, id: PackageId, now: Wall, version: u32) -> PackageBody {
    let body = &package.body;
    let mut labels = letter_labels(package, true);
    labels.extend(scheduling_labels(body, version));
    labels.push((ATTEMPTS.into(), package.attempts.to_string().into()));
    // Of a letter that dies again, what its package had.
    let max_attempts = body.max_attempts().map(|most| most.to_string());
    for (key, value) in [
        (REPLY_TO, body.reply_to().map(QueueName::as_str)),
        (FORWARD_TO, body.forward_to()),
        (MAX_ATTEMPTS, max_attempts.as_deref()),
    ] {
        let value = value.or_else(|| label(body, key));
        labels.extend(value.map(|value| (key.into(), value.into())));
    }
    for (name, own) in [(GROUP_KEY, body.group()), (UNIQUE_KEY, body.unique_key())] {
        labels.extend(key_of(body, own, name, version).map(|key| (name.into(), (*key).into())));
    }
    body.copy(letter_profile(package, queue, labels, body.content_type().into()), id, now)
}

/// The result, or word that there is none.
fn outcome(package: &Package, queue: QueueName, id: PackageId, now: Wall) -> PackageBody {
    let done = package.phase == Phase::Completed;
    let mut labels = letter_labels(package, !done);
    labels.push((STATE.into(), package.phase.as_str().into()));
    let carried = package.carried().filter(|_| done);
    let content_type = carried.and_then(|carried| carried.result_content_type.as_deref()).unwrap_or_default().into();
    let result = carried.map_or(&[][..], |carried| &carried.result);
    PackageBody::new(letter_profile(package, queue, labels, content_type), id, package.body.priority(), now, result)
}

/// Of the package's kind.
fn letter_profile(package: &Package, queue: QueueName, mut labels: Vec<Label>, content_type: Box<str>) -> Arc<Profile> {
    labels.sort();
    let options = BodyOptions { content_type, labels: labels.into(), ..BodyOptions::default() };
    Arc::new(Profile { queue, kind: package.body.kind().clone(), options })
}
