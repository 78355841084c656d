//! The keys that order packages relative to each other.
//!
//! A package must not overtake an earlier one that has the same group or unique key in its queue, or that it names in
//! `after`. The server enforces this within one request, and the client across requests.

use std::collections::HashMap;
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
use std::sync::Arc;

use tonic::Code;

use crate::{Error, NewPackage};

/// Hash of a group, unique key or id with its queue. A collision only orders two unrelated packages.
pub type Key = u64;

#[derive(Hash)]
enum Kind {
    Group,
    Unique,
    Id,
}

fn key(kind: Kind, queue: &str, name: &str) -> Option<Key> {
    let hasher = BuildHasherDefault::<DefaultHasher>::default();
    (!name.is_empty()).then(|| hasher.hash_one((kind, queue.strip_prefix("default/").unwrap_or(queue), name)))
}

/// The keys of one package.
pub struct Keys {
    id: Option<Key>,
    /// The group and unique key, followed by the ids in `after`.
    awaited: Box<[Key]>,
    /// Where the ids start in `awaited`.
    after_start: usize,
}

impl Keys {
    pub fn of(package: &NewPackage) -> Self {
        let queue = &package.queue;
        let mut awaited = Vec::new();
        awaited.extend(key(Kind::Group, queue, &package.group_key));
        awaited.extend(key(Kind::Unique, queue, &package.unique_key));
        let after_start = awaited.len();
        for after in &package.after {
            awaited.extend(key(Kind::Id, if after.queue.is_empty() { queue } else { &after.queue }, &after.id));
        }
        Self { id: key(Kind::Id, queue, &package.id), awaited: awaited.into(), after_start }
    }

    /// The package must stay behind every earlier one that owns one of these keys.
    pub fn awaited(&self) -> &[Key] {
        &self.awaited
    }

    pub fn owned(&self) -> impl Iterator<Item = Key> {
        self.awaited[..self.after_start].iter().copied().chain(self.id)
    }
}

/// Whether the caller may submit the package again after this error, so that later ones must not overtake it.
pub fn is_retryable(error: &Error) -> bool {
    error.is_transient() || error.retry_after().is_some() || error.is_unknown()
}

/// The keys of packages that failed for a retryable reason, each with the error for the packages behind it.
#[derive(Default)]
pub struct Stopped(HashMap<Key, Arc<Error>>);

impl Stopped {
    pub fn stop(&mut self, keys: &Keys, error: &Error) {
        let error = Arc::new(if error.is_unknown() {
            Error::refused(Code::Unavailable, "an earlier package that this one must follow was not confirmed")
        } else {
            error.clone()
        });
        self.0.extend(keys.owned().map(|key| (key, error.clone())));
    }

    /// Fails if the package must follow one that failed, and then stops its own keys too.
    pub fn check(&mut self, keys: &Keys) -> Result<(), Error> {
        let Some(error) = keys.awaited().iter().find_map(|key| self.0.get(key)).cloned() else { return Ok(()) };
        self.0.extend(keys.owned().map(|key| (key, error.clone())));
        Err(Error::clone(&error))
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}
