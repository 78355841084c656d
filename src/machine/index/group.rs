//! The packages of one group, and which of them may start next.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use wharf_base::types::mutant::Mutant;
use wharf_base::types::{State as Phase, mutant};

use crate::index::{mark, toggle};
use crate::model::Slot;
use crate::model::package::Package;
use crate::model::settings::Settings;

/// The unfinished and DEAD packages of one group. The maps are by sequence number.
#[derive(Clone, Debug, Default)]
pub struct Group {
    pub ready: BTreeMap<u64, Slot>,
    pub scheduled: BTreeMap<u64, Slot>,
    pub dead: BTreeMap<u64, Slot>,
    pub leased: u32,
    /// Its one package in the queue's ready order.
    pub offered: Option<Slot>,
    /// It is in `Index::dirty`.
    pub dirty: bool,
    /// While it is dirty: the turn of an offered package that left without starting. 0: none.
    pub unused_turn: u64,
    /// None while no package is READY.
    kinds: Option<Kinds>,
}

type ByKind = BTreeSet<(Arc<str>, u64)>;

/// The kinds of the READY packages. Most groups have one, and need no second order.
#[derive(Clone, Debug)]
enum Kinds {
    One(Arc<str>),
    Mixed(Box<ByKind>),
}

/// Why a group cannot start a package.
pub enum Blocked {
    NothingReady,
    /// By an earlier package that is SCHEDULED or DEAD.
    Behind(Slot),
    Full,
}

impl Group {
    pub fn is_empty(&self) -> bool {
        self.leased == 0 && self.ready.is_empty() && self.scheduled.is_empty() && self.dead.is_empty()
    }

    /// This depends on a node's history: it stays true until no package is READY.
    pub fn may_have_several_kinds(&self) -> bool {
        matches!(self.kinds, Some(Kinds::Mixed(_)))
    }

    /// Adds or removes a package in its current state.
    pub fn set(&mut self, slot: Slot, package: &Package, present: bool) {
        match package.phase {
            Phase::Ready => self.set_ready(slot, package, present),
            Phase::Scheduled => toggle(&mut self.scheduled, package.seq, slot, present),
            Phase::Leased if present => (self.leased, self.unused_turn) = (self.leased + 1, 0),
            Phase::Leased => self.leased -= 1,
            _ => toggle(&mut self.dead, package.seq, slot, present),
        }
    }

    fn set_ready(&mut self, slot: Slot, package: &Package, present: bool) {
        let kind = package.body.kind();
        if matches!(&self.kinds, Some(Kinds::One(only)) if !Arc::ptr_eq(only, kind) && only != kind) {
            self.kinds = Some(Kinds::Mixed(Box::new(self.by_kind())));
        }
        if let Kinds::Mixed(by_kind) = self.kinds.get_or_insert_with(|| Kinds::One(kind.clone())) {
            mark(by_kind, (kind.clone(), package.seq), present);
        }
        toggle(&mut self.ready, package.seq, slot, present);
        self.kinds.take_if(|_| self.ready.is_empty());
        if let Some(turn) = package.position() {
            (self.offered, self.unused_turn) = if present { (Some(slot), 0) } else { (None, turn) };
        }
    }

    fn by_kind(&self) -> ByKind {
        match &self.kinds {
            None => ByKind::new(),
            Some(Kinds::One(kind)) => self.ready.keys().map(|seq| (kind.clone(), *seq)).collect(),
            Some(Kinds::Mixed(by_kind)) => ByKind::clone(by_kind),
        }
    }

    /// The package that may start next, apart from rate limits. Without strict order, it is the oldest of a `served`
    /// kind, if any.
    pub fn next(&self, settings: &Settings, served: &BTreeSet<Arc<str>>) -> Result<Slot, Blocked> {
        let oldest = if mutant::is(Mutant::IgnoreGroupOrder) {
            self.ready.last_key_value()
        } else {
            self.ready.first_key_value()
        };
        let (seq, mut slot) = oldest.ok_or(Blocked::NothingReady)?;
        if settings.group_concurrency == 1 {
            let dead = self.dead.first_key_value().filter(|_| settings.dead_blocks_group);
            let first = dead.into_iter().chain(self.scheduled.first_key_value()).min();
            if let Some((_, blocker)) = first.filter(|(earlier, _)| *earlier < seq) {
                return Err(Blocked::Behind(*blocker));
            }
        } else if let Some(Kinds::Mixed(by_kind)) = &self.kinds {
            let heads =
                served.iter().filter_map(|kind| by_kind.range((kind.clone(), 0)..=(kind.clone(), u64::MAX)).next());
            slot = heads.map(|(_, seq)| seq).min().map_or(slot, |seq| &self.ready[seq]);
        }
        if (1..=self.leased).contains(&settings.group_concurrency) { Err(Blocked::Full) } else { Ok(*slot) }
    }
}

impl PartialEq for Group {
    fn eq(&self, other: &Self) -> bool {
        let Self { ready, scheduled, dead, leased, offered, dirty, unused_turn, kinds: _ } = self;
        (ready, scheduled, dead) == (&other.ready, &other.scheduled, &other.dead)
            && (*leased, *offered, *dirty, *unused_turn)
                == (other.leased, other.offered, other.dirty, other.unused_turn)
            && self.by_kind() == other.by_kind()
    }
}
