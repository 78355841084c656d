//! The ways in which a package can enter a queue, and the rules that apply to each. `docs/reference/admission.md` has
//! the same table.

use std::fmt;

use wharf_base::proto::internal::RestoreDetails;

use crate::model::{QueueNo, Slot};

/// Why a package enters a queue. A `usize` is its index in the request, and a `Slot` the package that it continues.
#[derive(Clone, Copy)]
pub(crate) enum Origin<'a> {
    Submit(usize),
    Publish,
    Schedule,
    Child { completion: usize, index: usize, parent_queue: QueueNo },
    AwaitedChild { wait: usize, parent_queue: QueueNo },
    Restore(usize, &'a RestoreDetails),
    Alert,
    Callback,
    Reply,
    Forward,
    DeadLetter(Slot),
    Redrive(Slot),
    Retry(Slot),
}

pub(crate) struct Rules {
    pub limits: Limits,
    pub seal: Seal,
    pub validation: Validation,
    pub id: Id,
    pub unique_key: Key,
    pub order: Order,
    pub batch: Joins,
    pub inherits: Inherits,
}

/// The queue's `max_packages` and `max_bytes`, and the cluster's budgets.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum Limits {
    All,
    /// Running work must be able to finish, so only the ceilings apply.
    Ceiling,
    /// The caller has reserved capacity in all of its queues together.
    Reserved,
    Exempt,
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum Seal {
    Applies,
    /// Not in the parent's queue, so that a sealed queue can drain.
    Elsewhere,
    Exempt,
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum Validation {
    Full,
    /// The destinations of replies and results may be gone, and the server may have added labels.
    Relaxed,
    Exempt,
}

/// What happens if the queue knows the id.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum Id {
    Deduplicate,
    Rename,
    /// Only a stored package counts, not a tombstone.
    Reuse,
    Same,
}

/// What happens if an unfinished package has the unique key.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum Key {
    /// It is a duplicate, or with debounce a replacement.
    Deduplicate,
    Refuse,
    /// Such a package has no key.
    None,
}

/// The position in its queue and group.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum Order {
    Last,
    Original,
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum Joins {
    Named,
    /// Its parent's batch, unless it names another or is detached.
    Parent,
    /// The batch that it was in, if that is still open or sealed.
    Former,
    None,
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum Inherits {
    Nothing,
    /// The id, kind, priority and user labels.
    Metadata,
    /// Also the payload, options, inputs, checkpoint and steps.
    All,
}

impl Origin<'_> {
    #[inline(always)]
    #[rustfmt::skip]
    pub fn rules(self) -> Rules {
        let (limits, seal, validation, id, unique_key, order, batch, inherits) = match self {
            Self::Submit(_)      => (Limits::All,      Seal::Applies,   Validation::Full,    Id::Deduplicate, Key::Deduplicate, Order::Last,     Joins::Named,  Inherits::Nothing),
            Self::Publish        => (Limits::All,      Seal::Applies,   Validation::Full,    Id::Deduplicate, Key::Deduplicate, Order::Last,     Joins::None,   Inherits::Nothing),
            Self::Schedule       => (Limits::All,      Seal::Applies,   Validation::Full,    Id::Deduplicate, Key::Deduplicate, Order::Last,     Joins::None,   Inherits::Nothing),
            Self::AwaitedChild { .. } |
            Self::Child { .. }   => (Limits::Ceiling,  Seal::Elsewhere, Validation::Full,    Id::Deduplicate, Key::Deduplicate, Order::Last,     Joins::Parent, Inherits::Nothing),
            Self::Restore(..)    => (Limits::All,      Seal::Applies,   Validation::Relaxed, Id::Reuse,       Key::Deduplicate, Order::Original, Joins::Former, Inherits::All),
            Self::Alert          => (Limits::Reserved, Seal::Exempt,    Validation::Exempt,  Id::Rename,      Key::None,        Order::Last,     Joins::None,   Inherits::Nothing),
            Self::Callback       => (Limits::Exempt,   Seal::Exempt,    Validation::Exempt,  Id::Rename,      Key::None,        Order::Last,     Joins::None,   Inherits::Nothing),
            Self::Reply          => (Limits::Exempt,   Seal::Exempt,    Validation::Exempt,  Id::Rename,      Key::None,        Order::Last,     Joins::None,   Inherits::Metadata),
            Self::Forward        => (Limits::Exempt,   Seal::Exempt,    Validation::Exempt,  Id::Rename,      Key::None,        Order::Last,     Joins::None,   Inherits::Metadata),
            Self::DeadLetter(_)  => (Limits::Exempt,   Seal::Exempt,    Validation::Exempt,  Id::Rename,      Key::None,        Order::Last,     Joins::None,   Inherits::All),
            Self::Redrive(_)     => (Limits::Exempt,   Seal::Exempt,    Validation::Exempt,  Id::Reuse,       Key::Refuse,      Order::Last,     Joins::Former, Inherits::All),
            Self::Retry(_)       => (Limits::Exempt,   Seal::Exempt,    Validation::Exempt,  Id::Same,        Key::Refuse,      Order::Original, Joins::Former, Inherits::All),
        };
        Rules { limits, seal, validation, id, unique_key, order, batch, inherits }
    }

    #[inline(always)]
    pub fn is_stopped_by_seal(self, queue: QueueNo) -> bool {
        match self.rules().seal {
            Seal::Applies => true,
            Seal::Elsewhere => {
                !matches!(self, Self::Child { parent_queue, .. } | Self::AwaitedChild { parent_queue, .. } if parent_queue == queue)
            }
            Seal::Exempt => false,
        }
    }
}

/// The package's field path in the request, for errors.
impl fmt::Display for Origin<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Submit(index) | Self::Restore(index, _) => write!(f, "packages[{index}]"),
            Self::Child { completion, index, .. } => write!(f, "completions[{completion}].children[{index}]"),
            Self::AwaitedChild { wait, .. } => write!(f, "waits[{wait}].child"),
            _ => f.write_str("package"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_reference_has_the_same_table() {
        let page =
            std::fs::read_to_string(concat!(env!("CARGO_MANIFEST_DIR"), "/../../docs/reference/admission.md")).unwrap();
        for (name, origin) in [
            ("Submit", Origin::Submit(0)),
            ("Publish", Origin::Publish),
            ("Schedule", Origin::Schedule),
            ("Child", Origin::Child { completion: 0, index: 0, parent_queue: 0 }),
            ("Restore", Origin::Restore(0, &RestoreDetails::default())),
            ("Alert", Origin::Alert),
            ("Batch callback", Origin::Callback),
            ("Reply", Origin::Reply),
            ("Forwarded result", Origin::Forward),
            ("Dead letter", Origin::DeadLetter(0)),
            ("Redrive to another queue", Origin::Redrive(0)),
            ("Retry, or redrive in place", Origin::Retry(0)),
        ] {
            let Rules { limits, seal, validation, id, unique_key, order, batch, inherits } = origin.rules();
            let cells =
                format!("{limits:?} {seal:?} {validation:?} {id:?} {unique_key:?} {order:?} {batch:?} {inherits:?}");
            let row = format!("| {name} | {} |", cells.replace(' ', " | "));
            assert!(page.contains(&row), "missing: {row}");
        }
    }
}
