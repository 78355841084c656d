//! The model of stranded packages, which return with their dead dependencies.

use wharf_base::types::State;
use wharf_machine::Machine;

use super::{LETTERS, Model};

#[derive(Default)]
pub struct Fate {
    /// It was cancelled for a dependency, and has not returned.
    pub is_stranded: bool,
    /// It was discarded, or a dependency has failed for good.
    pub is_lost: bool,
    /// The current records of its dead dependencies.
    dead: Vec<usize>,
    moved_to: Option<usize>,
    is_renamed: bool,
}

impl Fate {
    /// `record` is the one with which the dependency can return.
    pub fn note_failure(&mut self, record: Option<usize>) {
        self.is_lost |= record.is_none();
        self.dead.extend(record);
    }
}

impl Model {
    pub(super) fn next_order(&mut self) -> usize {
        self.last_order += 1;
        self.last_order
    }

    /// Only the original id outlasts its record.
    pub(super) fn latest_record(&self, at: usize) -> usize {
        let fate = &self.packages[at].fate;
        let last = std::iter::successors(Some(at), |at| self.packages[*at].fate.moved_to).last();
        last.filter(|_| !(fate.is_lost && fate.is_renamed)).unwrap_or(at)
    }

    pub(super) fn can_return(&self, at: usize) -> bool {
        let (package, fate) = (&self.packages[at], &self.packages[at].fate);
        match package.state {
            State::Dead => !package.gone,
            State::Cancelled => fate.is_stranded && !fate.is_lost && fate.dead.iter().all(|at| self.can_return(*at)),
            state => package.key.0 == LETTERS && !state.is_finished(),
        }
    }

    pub(super) fn note_end(&mut self, at: usize, moved_to: Option<&str>) {
        let copy =
            moved_to.and_then(|to| to.split_once('/')).map(|(queue, id)| self.by_key[&(queue.into(), id.into())]);
        self.packages[at].fate.moved_to = copy;
        let (state, is_letter) = (self.packages[at].state, self.packages[at].key.0 == LETTERS);
        if let Some(copy) = copy {
            self.packages[copy].fate.is_renamed = !self.requests.contains_key(&self.packages[copy].key.1);
            if is_letter {
                self.note_return(at, copy);
            }
        }
        let record = Some(copy.unwrap_or(at)).filter(|record| self.can_return(*record));
        for other in
            self.packages.iter_mut().filter(|other| state != State::Completed && other.awaits.contains(&(at, true)))
        {
            other.fate.note_failure(record);
        }
    }

    pub(super) fn note_return(&mut self, dead: usize, record: usize) {
        for other in self.packages.iter_mut().filter(|other| other.fate.dead.contains(&dead)) {
            other.fate.dead.retain(|at| *at != dead);
            other.awaits.push((record, true));
        }
    }

    pub(super) fn bring_back(&mut self, at: usize) {
        let package = &self.packages[at];
        assert!(package.fate.is_stranded && package.fate.dead.is_empty(), "{:?} returns without a cause", package.key);
        assert_eq!(
            self.holders(&package.key.0, &package.kind, &package.flow),
            [0; 0],
            "{:?} takes a held key",
            package.key
        );
        if package.awaits.iter().any(|(awaited, _)| self.packages[*awaited].order > package.order) {
            self.packages[at].order = self.next_order();
        }
        let package = &mut self.packages[at];
        (package.doomed, package.fate.is_stranded) = (package.fate.is_lost, false);
        self.note_return(at, at);
        self.seen.insert("returned dependent");
    }

    pub(super) fn compare_stranded(&self, machine: &Machine) {
        for (at, package) in self.packages.iter().enumerate().filter(|(_, package)| package.fate.is_stranded) {
            let is_kept = machine.job(&package.key.0, &package.key.1, &|_| true).is_ok_and(|job| job.is_stranded);
            assert_eq!(is_kept, self.can_return(at), "{:?} is stranded", package.key);
            let has_cause = !package.fate.dead.is_empty() || !package.flow.unique.is_empty();
            assert!(!is_kept || has_cause, "{:?} has not returned", package.key);
        }
    }
}
