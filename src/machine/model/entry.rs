//! Borrowed views of a log entry's commands. An entry can hold thousands of submits and completions, so they are read
//! in place without allocating strings.

use std::borrow::Cow;
use std::ops::Deref;
use std::rc::Rc;
use std::sync::LazyLock;

use bytes::Bytes;
use wharf_base::types::PackageId;

use crate::model::command::{Completion, NewPackage, Op, RunReport, Speaker};
use crate::tables::ids::HashedId;

/// One command of an entry.
#[derive(Debug)]
pub enum Step<'a> {
    /// From either the plain or the row encoding, like `Complete`.
    Submit {
        packages: Vec<WrittenPackage<'a>>,
        atomic: bool,
    },
    Complete(Option<&'a Speaker>, Vec<WrittenCompletion<'a>>),
    Other(&'a Op),
}

/// A new package, borrowed from a log entry or a `NewPackage`.
#[derive(Debug)]
pub struct WrittenPackage<'a> {
    pub named: HashedId,
    pub payload: &'a [u8],
    pub content_hash: u64,
    /// Its other fields, to which it dereferences.
    pub common: Rc<PackageCommon<'a>>,
}

/// Fields that a package usually shares with its neighbours. A whole entry is decoded before it is applied, so sharing
/// leaves more of the state in the CPU caches.
#[derive(Clone, Debug, Default)]
pub struct PackageCommon<'a> {
    pub queue: &'a str,
    pub kind: &'a str,
    pub content_type: &'a str,
    /// Rarely set fields.
    pub more: More<'a>,
}

/// Only the fields that [`WrittenPackage`] lacks are meaningful.
#[derive(Clone, Debug)]
pub enum More<'a> {
    Read(Rc<NewPackage>),
    Lent(&'a NewPackage),
}

/// A completion, borrowed from a log entry or a `Completion`.
#[derive(Debug)]
pub struct WrittenCompletion<'a> {
    pub id: PackageId,
    pub fence: u64,
    pub result: &'a [u8],
    /// The duration in its report, or 0.
    pub run_micros: u64,
    /// Its other fields, to which it dereferences.
    pub common: Rc<CompletionCommon<'a>>,
}

/// See [`PackageCommon`]. Never shared if it has children or a log.
#[derive(Clone, Debug)]
pub struct CompletionCommon<'a> {
    pub queue: &'a str,
    /// The buffer that contains the result, for zero-copy slicing.
    pub around: &'a Bytes,
    pub result_content_type: &'a str,
    pub children: Cow<'a, [NewPackage]>,
    /// Its report, if that has a log.
    pub log: Option<RunReport>,
}

impl<'a> Deref for WrittenPackage<'a> {
    type Target = PackageCommon<'a>;

    fn deref(&self) -> &Self::Target {
        &self.common
    }
}

impl<'a> Deref for WrittenCompletion<'a> {
    type Target = CompletionCommon<'a>;

    fn deref(&self) -> &Self::Target {
        &self.common
    }
}

/// Converts messages to borrowed views.
pub fn written<'a, M, W: From<&'a M>>(message: &'a [M]) -> Vec<W> {
    message.iter().map(W::from).collect()
}

impl<'a> WrittenPackage<'a> {
    /// Borrows a package under this id.
    pub fn of(message: &'a NewPackage, named: HashedId) -> Self {
        let NewPackage { queue, kind, content_type, payload, content_hash, .. } = message;
        let common = Rc::new(PackageCommon { queue, kind, content_type, more: More::Lent(message) });
        Self { named, payload, content_hash: *content_hash, common }
    }

    /// As it was submitted, but without its payload.
    pub fn bare(&self) -> NewPackage {
        NewPackage {
            queue: self.queue.to_owned(),
            id: self.named.id.to_string(),
            kind: self.kind.to_owned(),
            payload: Bytes::new(),
            content_type: self.content_type.to_owned(),
            content_hash: self.content_hash,
            ..NewPackage::clone(&self.more)
        }
    }
}

impl<'a> From<&'a NewPackage> for WrittenPackage<'a> {
    fn from(message: &'a NewPackage) -> Self {
        Self::of(message, message.id.as_str().into())
    }
}

impl Default for More<'_> {
    fn default() -> Self {
        static EMPTY: LazyLock<NewPackage> = LazyLock::new(NewPackage::default);
        Self::Lent(&EMPTY)
    }
}

impl Deref for More<'_> {
    type Target = NewPackage;

    fn deref(&self) -> &NewPackage {
        match self {
            Self::Read(whole) => whole,
            Self::Lent(whole) => whole,
        }
    }
}

impl<'a> From<&'a Completion> for WrittenCompletion<'a> {
    fn from(Completion { queue, id, fence, result, result_content_type, children, report }: &'a Completion) -> Self {
        let (children, log) = (children.into(), report.clone().filter(|report| report.log.is_some()));
        let common = Rc::new(CompletionCommon { queue, around: result, result_content_type, children, log });
        let run_micros = report.as_ref().map_or(0, |report| report.duration_micros);
        Self { id: id.as_str().into(), fence: *fence, result, run_micros, common }
    }
}
