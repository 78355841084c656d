//! Rebuilds package states from the change stream alone and compares them with the machine. `Watch` and history rely on this.

use std::collections::BTreeMap;

use wharf_base::proto::internal::SnapshotRecord;
use wharf_base::proto::internal::snapshot_free::Table;
use wharf_base::proto::internal::snapshot_record::Record;
use wharf_base::types::State;
use wharf_machine::{Applied, Change, Machine};

type Key = (String, String);

/// The state of every package that has ever existed, according to the changes so far.
#[derive(Default)]
pub struct ChangeTracker {
    packages: BTreeMap<Key, State>,
    last: u64,
}

impl ChangeTracker {
    /// Checks and records one batch's changes.
    pub fn follow(&mut self, applied: &Applied, machine: &Machine) -> Result<(), String> {
        for change in applied.changes.iter() {
            let key = key_of(change);
            let invalid = |why: &str| Err(format!("invalid change, {why}: {change:?}"));
            let before = self.packages.get(&key).copied();
            if change.revision.0 <= self.last || change.revision > machine.summary().revision {
                return invalid(&format!("after revision {}", self.last));
            }
            match change.from {
                None if before.is_some_and(|state| !state.is_finished()) => {
                    return invalid("it is not new");
                }
                Some(_) if change.from != before => return invalid(&format!("it was {before:?}")),
                _ => {}
            }
            let leased = change.from == Some(State::Leased);
            let ended = leased && matches!(change.to, State::Ready | State::Scheduled | State::Dead);
            if ended != change.lease_end.is_some() {
                return invalid("a cause must be set exactly when a lease ends without a result");
            }
            let granted = change.to == State::Leased;
            if granted && change.fence.0 != change.revision.0 {
                return invalid("a fence must equal the revision of its grant");
            }
            if (granted || leased) != change.session().is_some() {
                return invalid("a session must be set exactly for leases");
            }
            self.last = change.revision.0;
            self.packages.insert(key, change.to);
        }
        for change in applied.changes.iter() {
            self.compare(change, machine)?;
        }
        Ok(())
    }

    /// Checks that a package's last change equals its current state.
    fn compare(&self, change: Change<'_>, machine: &Machine) -> Result<(), String> {
        let (queue, id) = key_of(change);
        let Ok(view) = machine.package(&queue, &id) else { return Ok(()) };
        if view.revision != change.revision || view.body.is_none() {
            return Ok(());
        }
        let reported = change.package();
        // Times are not compared, because a later command in the batch may have moved the clocks' base or the lease deadline.
        let same = reported.state == view.state
            && reported.fence == view.fence
            && reported.attempts == view.attempts
            && reported.worker == view.worker
            && reported.session == view.session
            && reported.finish == view.finish
            && reported.result == view.result
            && reported.moved_to == view.moved_to
            && reported.last_failure == view.last_failure
            && reported.create_revision == view.create_revision;
        if same { Ok(()) } else { Err(format!("the change has {reported:?}\nbut the state has {view:?}")) }
    }

    /// Checks that every package in the snapshot has the tracked state, and that every other tracked package is finished.
    pub fn matches_snapshot(&self, snapshot: &[u8]) -> Result<(), String> {
        let mut queues = Vec::new();
        let mut stored = BTreeMap::new();
        let mut rest = snapshot;
        while !rest.is_empty() {
            let record: SnapshotRecord =
                prost::Message::decode_length_delimited(&mut rest).map_err(|error| error.to_string())?;
            match record.record {
                Some(Record::Queue(queue)) => queues.push(queue.name),
                Some(Record::Free(free)) if free.table() == Table::Queues => queues.push(String::new()),
                Some(Record::Package(package)) => {
                    let phase = State::from_number(package.phase).ok_or("a state")?;
                    stored.insert((queues[package.queue as usize].clone(), package.id), phase);
                }
                _ => {}
            }
        }
        for (key, state) in &stored {
            if self.packages.get(key) != Some(state) {
                return Err(format!("{key:?} is {state:?}, the changes say {:?}", self.packages.get(key)));
            }
        }
        let lost = self.packages.iter().find(|(key, state)| !state.is_finished() && !stored.contains_key(*key));
        lost.map_or(Ok(()), |lost| Err(format!("{lost:?} is in the changes but not in the state")))
    }
}

fn key_of(change: Change<'_>) -> Key {
    (change.queue().to_string(), change.id.to_string())
}
