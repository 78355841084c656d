//! A log entry as it is applied. Packages that are submitted and completed, thousands an entry, are looked at where they are
//! written, so that no text of theirs wants memory of its own.

use std::borrow::Cow;
use std::ops::Deref;
use std::rc::Rc;
use std::sync::LazyLock;

use bytes::Bytes;
use wharf_base::types::PackageId;

use crate::model::command::{Completion, NewPackage, Op, Speaker};
use crate::tables::ids::HashedId;

/// One command of an entry.
#[derive(Debug)]
pub enum Step<'a> {
    /// In either of its forms, as is the next.
    Submit {
        packages: Vec<WrittenPackage<'a>>,
        atomic: bool,
    },
    Complete(Option<&'a Speaker>, Vec<WrittenCompletion<'a>>),
    Other(&'a Op),
}

/// A new package where it is written: in the bytes of its entry, or as somebody made it.
#[derive(Debug)]
pub struct WrittenPackage<'a> {
    pub named: HashedId,
    pub payload: &'a [u8],
    pub content_hash: u64,
    /// Its other fields, to which it dereferences.
    pub common: Rc<PackageCommon<'a>>,
}

/// What a package mostly shares with its neighbours. Apart, since all of an entry are read before the first is applied: the less
/// memory they take, the more of the state stays in the caches.
#[derive(Clone, Debug, Default)]
pub struct PackageCommon<'a> {
    pub queue: &'a str,
    pub kind: &'a str,
    pub content_type: &'a str,
    /// Its other fields, which few have.
    pub more: More<'a>,
}

/// Of this, only those fields count that [`WrittenPackage`] does not have itself.
#[derive(Clone, Debug)]
pub enum More<'a> {
    Read(Rc<NewPackage>),
    Lent(&'a NewPackage),
}

/// A completion where it is written.
#[derive(Debug)]
pub struct WrittenCompletion<'a> {
    pub id: PackageId,
    pub fence: u64,
    pub result: &'a [u8],
    /// Its other fields, to which it dereferences.
    pub common: Rc<CompletionCommon<'a>>,
}

/// See [`PackageCommon`]. One that has children is shared with nobody.
#[derive(Clone, Debug)]
pub struct CompletionCommon<'a> {
    pub queue: &'a str,
    /// What the result stands in, for who shares it.
    pub around: &'a Bytes,
    pub result_content_type: &'a str,
    pub children: Cow<'a, [NewPackage]>,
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

/// What somebody made, as if it were read.
pub fn written<'a, M, W: From<&'a M>>(made: &'a [M]) -> Vec<W> {
    made.iter().map(W::from).collect()
}

impl<'a> WrittenPackage<'a> {
    /// One that somebody made, under this id.
    pub fn of(made: &'a NewPackage, named: HashedId) -> Self {
        let NewPackage { queue, kind, content_type, payload, content_hash, .. } = made;
        let common = Rc::new(PackageCommon { queue, kind, content_type, more: More::Lent(made) });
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
    fn from(made: &'a NewPackage) -> Self {
        Self::of(made, made.id.as_str().into())
    }
}

/// Nothing more.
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
    fn from(Completion { queue, id, fence, result, result_content_type, children }: &'a Completion) -> Self {
        let common =
            Rc::new(CompletionCommon { queue, around: result, result_content_type, children: children.into() });
        Self { id: id.as_str().into(), fence: *fence, result, common }
    }
}
