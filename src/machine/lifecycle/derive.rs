//! Packages that the server creates when others finish: replies, dead letters and batch callbacks.

use std::sync::Arc;

use wharf_base::types::mutant::Mutant;
use wharf_base::types::{PackageId, QueueName, State as Phase, Wall, limits, mutant};

use crate::lifecycle::admit::{Decision, Target};
use crate::machine::Machine;
use crate::model::body::{BodyOptions, PackageBody, Profile};
use crate::model::command::NewPackage;
use crate::model::labels::{
    ATTEMPTS, FORWARD_TO, GROUP_KEY, Label, MAX_ATTEMPTS, REPLY_TO, STATE, UNIQUE_KEY, derived_labels, key_of, label,
    scheduling_labels, user_labels,
};
use crate::model::package::Package;
use crate::model::scheduling::{BatchStatus, BatchView, Relations};
use crate::model::{QueueNo, Slot, truncate};
use crate::scheduling::batches::OUTCOMES;
use crate::tables::pattern;

impl Machine {
    /// Tells who asked for word that a package has ended.
    pub(crate) fn send_reply(&mut self, package: &Package) {
        let asked = package.body.reply_to().cloned();
        let Some(target) = asked.filter(|_| !mutant::is(Mutant::ForgetReply)) else { return };
        let Some(queue) = self.destination_queue(&target) else { return };
        // No end has another's number.
        let id = self.free_id(queue, &package.body.id().text(), package.finish_seq);
        let body = outcome(package, target, id, self.state.wall);
        let content_hash = package.content_hash;
        self.insert(queue, body, content_hash);
    }

    /// The queue, if it is there or may be made.
    pub(crate) fn destination_queue(&mut self, name: &QueueName) -> Option<QueueNo> {
        match self.index.queue_by_name.get(name).copied() {
            Some(queue) => (!self.state.queues.at(queue).deleting).then_some(queue),
            None if self.state.cluster.auto_create_queues && self.check_queue_count(0).is_ok() => {
                Some(self.auto_create_queue(name.clone()))
            }
            None => None,
        }
    }

    /// The id that is wanted, by which the letter is looked for; or the next that nobody has.
    pub(crate) fn free_id(&self, queue: QueueNo, wanted: &str, number: u64) -> PackageId {
        let taken = |id: &str| {
            let named = id.into();
            self.find(queue, &named).is_some() || self.find_tombstone(queue, &named).is_some()
        };
        if !taken(wanted) {
            return wanted.into();
        }
        // Nobody else writes such ids, unless to be a nuisance; what comes next nobody can take ahead for long.
        let revision = self.state.revision.0;
        let stem = truncate(wanted, limits::MAX_ID_BYTES - "#18446744073709551615.18446744073709551615".len());
        let later = (revision..).map(|revision| format!("{stem}#{number}.{revision}"));
        let mut numbered = std::iter::once(format!("{stem}#{number}")).chain(later);
        numbered.find(|id| !taken(id)).expect("numbers do not run out").as_str().into()
    }

    /// A copy of a package that is out of attempts, in the queue for such.
    pub(crate) fn bury(&mut self, slot: Slot, target: QueueNo) -> Arc<str> {
        let name = self.state.queues.at(target).name.clone();
        let package = self.state.packages.at(slot);
        let fence = package.fence.0;
        let (whole, tail) = (package.body.id().text(), format!("#{fence}"));
        // It must be an id that its worker can name.
        let stem = truncate(&whole, limits::MAX_ID_BYTES - tail.len());
        let id = self.free_id(target, &format!("{stem}{tail}"), fence);
        let body = dead_letter(package, name.clone(), id, self.state.wall, self.state.version);
        let moved_to: Arc<str> = format!("{name}/{}", body.id()).into();
        let content_hash = package.content_hash;
        self.insert_with(target, body, content_hash, package.inputs());
        moved_to
    }

    /// Creates the callback, if the batch is sealed and has no unfinished package.
    pub(crate) fn finish_batch(&mut self, name: &str) {
        let is_done = |batch: &Arc<BatchView>| batch.status == BatchStatus::Sealed && batch.pending == 0;
        let Some(batch) = self.state.batches.get(name).cloned().filter(is_done) else { return };
        let mut callback = NewPackage::clone(&batch.callback);
        let counts =
            OUTCOMES.iter().map(|(_, label)| *label).zip(batch.outcomes).chain([("wharf.batch-total", batch.total())]);
        callback.labels.extend(counts.map(|(label, count)| (label.to_owned(), count.to_string())));
        callback.labels.insert("wharf.batch".to_owned(), name.to_owned());
        let wanted = std::mem::take(&mut callback.id);
        if let Some(queue) = QueueName::parse(&callback.queue).ok().and_then(|queue| self.destination_queue(&queue)) {
            let wanted = if wanted.is_empty() { name } else { &wanted };
            callback.id = self.free_id(queue, wanted, batch.revision.0).to_string();
            self.commit(&(&callback).into(), Decision::Take(Target::Queue(queue)));
        }
        self.end_batch(name, BatchStatus::Finished, callback.id);
    }
}

/// What a package that goes back to work keeps: what its submitter set, but for times, which are over.
pub(crate) fn as_submitted(body: &PackageBody, version: u32) -> BodyOptions {
    let group = key_of(body, body.group(), GROUP_KEY, version);
    let unique = key_of(body, body.unique_key(), UNIQUE_KEY, version);
    let mut labels: Vec<Label> = user_labels(body).chain(scheduling_labels(body, version)).collect();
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

fn dead_letter(package: &Package, queue: QueueName, id: PackageId, now: Wall, version: u32) -> PackageBody {
    let body = &package.body;
    let mut labels = derived_labels(package, true);
    labels.extend(scheduling_labels(body, version));
    labels.push((ATTEMPTS.into(), package.attempts.to_string().into()));
    // Of a letter that dies again, what its package had.
    let max_attempts = body.max_attempts().map(|max| max.to_string());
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
    let mut labels = derived_labels(package, !done);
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
