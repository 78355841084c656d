//! The [`Machine`]: the state, its index, and what the current log entry has produced so far.

pub mod budget;
pub mod lookup;
pub mod preload;

use std::collections::{BTreeMap, BTreeSet};

use wharf_base::types::{PackageId, QueueName};

use crate::index::Index;
use crate::model::alert::Tallies;
use crate::model::change::{AttributeChange, ChangeList, Publication};
use crate::model::effect::Effect;
use crate::model::package::{Extra, Package};
use crate::model::payload::FanOut;
use crate::model::state::State;
use crate::model::{QueueNo, SessionNo, Slot, version};

/// Where in the log a batch stands.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Meta {
    /// The log index.
    pub index: u64,
    /// The term of the leader that wrote it.
    pub term: u64,
}

/// The state machine. Made empty, or restored from a snapshot; changed only by [`Machine::apply`].
pub struct Machine {
    pub(crate) state: State,
    pub(crate) index: Index,
    pub(crate) pending: Pending,
    /// The highest machine version that this program applies. No part of the state.
    pub(crate) knows: u32,
    /// Somebody will deliver what is granted. No part of the state.
    pub(crate) delivers: bool,
    /// Somebody hears what is published. No part of the state.
    pub(crate) listens: bool,
    /// How many queues got what was published last: the next mostly goes to as many. No part of the state.
    pub(crate) last_fan_out: usize,
}

/// What the batch under way gathers. Empty between batches.
#[derive(Default)]
pub(crate) struct Pending {
    pub effects: Vec<Effect>,
    pub changes: ChangeList,
    pub attributes: Vec<AttributeChange>,
    pub publications: Vec<Publication>,
    /// New packages whose time is over, of the command under way.
    pub overdue: Vec<Slot>,
    /// Queues whose last live package went: perhaps ended.
    pub emptied: Vec<QueueNo>,
    /// Queues of which completions of the command under way ended packages, and sessions that held those.
    pub ended_in: BTreeSet<QueueNo>,
    pub ended_by: BTreeSet<SessionNo>,
    /// Those queues, of the whole batch.
    pub worked: BTreeSet<QueueNo>,
    /// What the last package got that ended with nothing rare of its own.
    pub ending: Option<triomphe::Arc<Extra>>,
    /// Packages changed by the command under way.
    pub work: usize,
    /// What happened that alerts want to hear of.
    pub events: Tallies,
    /// Queues, by name, that alerts watch and that came, went, or are old now.
    pub looks: BTreeSet<String>,
    /// Alerts that may have something to tell.
    pub alarmed: BTreeSet<QueueName>,
    /// The package whose children are being added.
    pub parent: Option<Slot>,
    /// While a debounced package is replaced, its reply is put off until the end of the command.
    pub is_replacing: bool,
    /// Packages of this command whose unique key was held, with the holder.
    pub duplicates: BTreeMap<(QueueNo, PackageId), PackageId>,
    pub replies: Vec<Package>,
    pub fan_out: Option<FanOut>,
    /// Batches that may have finished.
    pub batches: Vec<std::sync::Arc<str>>,
}

impl Default for Machine {
    fn default() -> Self {
        Self::new()
    }
}

impl Machine {
    /// The empty state, as every cluster begins.
    pub fn new() -> Self {
        Self::of(State::new())
    }

    pub(crate) fn of(state: State) -> Self {
        Self {
            index: Index::rebuild(&state),
            state,
            pending: Pending::default(),
            knows: version::CURRENT,
            delivers: true,
            listens: true,
            last_fan_out: 0,
        }
    }

    /// The same for a program that applies versions up to `knows`.
    pub fn knowing(self, knows: u32) -> Self {
        Self { knows, ..self }
    }

    /// The version of the rules in force.
    pub fn version(&self) -> u32 {
        self.state.version
    }

    /// Without `Deliver` effects, for a node that would throw them away; or with them again.
    pub fn deliver(&mut self, delivers: bool) {
        self.delivers = delivers;
    }

    /// Without [`Applied::publications`], where nobody hears them; or with them again.
    pub fn listen(&mut self, listens: bool) {
        self.listens = listens;
    }
}
