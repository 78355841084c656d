//! The `wharf.*` labels that the server sets on derived packages.

use std::sync::Arc;

use wharf_base::types::{QueueName, State as Phase, limits};

use crate::model::body::PackageBody;
use crate::model::command::NewPackage;
use crate::model::package::Package;
use crate::model::truncate;
use crate::model::version::SCHEDULING;

/// Says under which subject a package was published.
pub(crate) const SUBJECT: &str = "wharf.subject";
/// What a letter's other labels begin with.
const RESERVED_PREFIX: &str = "wharf.";
const ORIGIN_QUEUE: &str = "wharf.origin-queue";

const ORIGIN_ID: &str = "wharf.origin-id";
pub(crate) const CAUSE: &str = "wharf.cause";

pub(crate) const ERROR: &str = "wharf.error";
/// Only dead letters have it.
pub(crate) const ATTEMPTS: &str = "wharf.attempts";
/// Of a dead letter: what it had before, for when it is redriven.
pub(crate) const REPLY_TO: &str = "wharf.reply-to";
pub(crate) const FORWARD_TO: &str = "wharf.forward-to";

pub(crate) const MAX_ATTEMPTS: &str = "wharf.max-attempts";
pub(crate) const GROUP_KEY: &str = "wharf.group-key";

pub(crate) const UNIQUE_KEY: &str = "wharf.unique-key";
/// How what is told of here ended. Only replies and what is forwarded have it.
pub(crate) const STATE: &str = "wharf.state";

/// Where a dead letter came from; none: it is no dead letter.
pub(crate) fn dead_letter_origin(body: &PackageBody) -> Option<QueueName> {
    label(body, ATTEMPTS)?;
    QueueName::parse(label(body, ORIGIN_QUEUE)?).ok()
}

/// A package's own group or unique key, or else the one that it had before it became a dead letter.
pub(crate) fn key_of(body: &PackageBody, own: Option<&Arc<str>>, name: &str, version: u32) -> Option<Arc<str>> {
    let labelled = label(body, name).filter(|key| (1..=limits::MAX_KEY_BYTES).contains(&key.len()));
    own.cloned().or(labelled.filter(|_| version >= SCHEDULING).map(Into::into))
}

/// The labels that a schedule or a batch gave a package. Its handler needs them after a redrive too.
pub(crate) fn scheduling_labels(body: &PackageBody, version: u32) -> impl Iterator<Item = Label> + '_ {
    let is_kept = move |key: &str| {
        version >= SCHEDULING && ["wharf.schedule", "wharf.batch"].iter().any(|stem| key.starts_with(stem))
    };
    body.labels().iter().filter(move |(key, _)| is_kept(key)).cloned()
}

pub(crate) fn label<'a>(body: &'a PackageBody, key: &str) -> Option<&'a str> {
    body.labels().iter().find(|(k, _)| &**k == key).map(|(_, value)| &**value)
}

pub(crate) type Label = (Box<str>, Box<str>);

/// What its submitter wrote, and under which subject it was published.
pub(crate) fn user_labels(body: &PackageBody) -> impl Iterator<Item = Label> + '_ {
    body.labels().iter().filter(|(key, _)| is_own(key)).cloned()
}

fn is_own(key: &str) -> bool {
    !key.starts_with(RESERVED_PREFIX) || key == SUBJECT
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
pub(crate) fn derived_labels(package: &Package, failed: bool) -> Vec<Label> {
    let body = &package.body;
    let mut labels: Vec<Label> = user_labels(body).collect();
    labels.push((ORIGIN_QUEUE.into(), body.queue().as_str().into()));
    labels.push((ORIGIN_ID.into(), (*body.id().text()).into()));
    let failure = package.carried().and_then(|carried| carried.failure.as_ref()).filter(|_| failed);
    if let Some(failure) = failure {
        labels.push((CAUSE.into(), failure.cause.as_str().into()));
        labels.push((ERROR.into(), truncate(&failure.message, limits::MAX_LABEL_VALUE_BYTES).into()));
    }
    labels
}

impl Package {
    /// Whether a redrive applies to it.
    pub(crate) fn is_dead(&self) -> bool {
        match self.phase {
            Phase::Dead => !self.moved(),
            Phase::Ready | Phase::Scheduled => dead_letter_origin(&self.body).is_some(),
            _ => false,
        }
    }
}
