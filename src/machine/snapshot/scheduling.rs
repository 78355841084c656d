//! The snapshot records of schedules, batches, rate limits and dependencies.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use wharf_base::proto::internal::snapshot_record::Record;
use wharf_base::proto::internal::{
    SnapshotBatch, SnapshotBucket, SnapshotCascade, SnapshotFlow, SnapshotInput, SnapshotPackage, SnapshotSchedule,
};
use wharf_base::types::{Blob, QueueName, Revision, Ticks, Wall};

use crate::model::package::Package;
use crate::model::queue::{Bucket, NANOS_PER_MS};
use crate::model::reject::Broken;
use crate::model::run::Mark;
use crate::model::scheduling::{
    BatchStatus, BatchView, Cascade, Input, Inputs, Relations, ScheduleView, SharedResult, key,
};
use crate::model::state::State;
use crate::snapshot::load::broken;

pub fn records(state: &State) -> impl Iterator<Item = Record> {
    let schedules = state.schedules.values().map(|schedule| Record::Schedule(store_schedule(schedule)));
    let batches = state.batches.values().map(|batch| Record::Batch(store_batch(batch)));
    schedules.chain(batches).chain(state.cascades.iter().map(|cascade| Record::Cascade(store_cascade(cascade))))
}

fn store_schedule(view: &ScheduleView) -> SnapshotSchedule {
    let ScheduleView {
        stored,
        revision,
        paused,
        handled,
        due,
        running,
        last_id,
        former_queue,
        last,
        fired,
        skipped,
        missed,
        failed,
        last_error,
        handled_spans,
    } = view.clone();
    let (schedule, revision, handled, due, last) = (Some((*stored).clone()), revision.0, handled.0, due.0, last.0);
    SnapshotSchedule {
        schedule,
        revision,
        paused,
        handled,
        due,
        running,
        last_id,
        former_queue,
        last,
        fired,
        skipped,
        missed,
        failed,
        last_error,
        handled_spans,
    }
}

pub fn load_schedule(record: SnapshotSchedule, state: &mut State) -> Result<(), Broken> {
    let SnapshotSchedule {
        schedule,
        revision,
        paused,
        handled,
        due,
        running,
        last_id,
        former_queue,
        last,
        fired,
        skipped,
        missed,
        failed,
        last_error,
        handled_spans,
    } = record;
    let stored = Arc::new(schedule.ok_or_else(|| broken("a schedule without content"))?);
    let name = QueueName::parse(&stored.name).map_err(broken)?;
    let (revision, handled, due, last) = (Revision(revision), Wall(handled), Wall(due), Wall(last));
    let view = ScheduleView {
        stored,
        revision,
        paused,
        handled,
        due,
        running,
        last_id,
        former_queue,
        last,
        fired,
        skipped,
        missed,
        failed,
        last_error,
        handled_spans,
    };
    state.schedules.insert(name, Arc::new(view));
    Ok(())
}

fn store_batch(view: &BatchView) -> SnapshotBatch {
    let BatchView {
        name,
        callback,
        idle_ms,
        revision,
        status,
        pending,
        outcomes,
        awaited_dead,
        create,
        finish,
        since,
        callback_id,
    } = view;
    SnapshotBatch {
        name: name.to_string(),
        callback: Some((**callback).clone()),
        idle_ms: *idle_ms,
        revision: revision.0,
        status: *status as u32,
        pending: *pending,
        outcomes: outcomes.to_vec(),
        awaited_dead: *awaited_dead,
        create: create.0,
        finish: finish.0,
        since: since.0,
        callback_id: callback_id.clone(),
    }
}

pub fn load_batch(record: SnapshotBatch, state: &mut State) -> Result<(), Broken> {
    let SnapshotBatch {
        name,
        callback,
        idle_ms,
        revision,
        status,
        pending,
        outcomes,
        awaited_dead,
        create,
        finish,
        since,
        callback_id,
    } = record;
    let statuses = [BatchStatus::Open, BatchStatus::Sealed, BatchStatus::Finished, BatchStatus::Expired];
    let view = BatchView {
        name: name.into(),
        callback: Arc::new(callback.ok_or_else(|| broken("a batch without a callback"))?),
        idle_ms,
        revision: Revision(revision),
        status: statuses
            .into_iter()
            .find(|known| *known as u32 == status)
            .ok_or_else(|| broken("an unknown batch status"))?,
        pending,
        outcomes: outcomes.try_into().map_err(|_| broken("a batch without its four counts"))?,
        awaited_dead,
        create: Wall(create),
        finish: Wall(finish),
        since: Ticks(since),
        callback_id,
    };
    state.batches.insert(view.name.clone(), Arc::new(view));
    Ok(())
}

fn store_cascade(
    Cascade {
        create_revision,
        revision,
        failure,
        result,
        content_type,
        orphan,
        deadline,
        code,
        successor,
        of_letter,
        is_unwanted,
        mark,
        is_forced,
    }: &Cascade,
) -> SnapshotCascade {
    SnapshotCascade {
        create_revision: *create_revision,
        revision: *revision,
        failure: text(failure),
        result: result.to_bytes(),
        content_type: text(content_type),
        orphan: orphan.as_deref().cloned(),
        deadline: deadline.unwrap_or_default().0,
        code: text(code),
        successor: successor.as_deref().cloned(),
        of_letter: *of_letter,
        is_unwanted: *is_unwanted,
        mark: (*mark).into(),
        is_forced: *is_forced,
    }
}

pub fn load_cascade(
    SnapshotCascade {
        create_revision,
        revision,
        failure,
        result,
        content_type,
        orphan,
        deadline,
        code,
        successor,
        of_letter,
        is_unwanted,
        mark,
        is_forced,
    }: SnapshotCascade,
    state: &mut State,
) {
    let (failure, result, content_type) = (key(&failure), Blob::copied(&result), key(&content_type));
    state.cascades.push_back(Cascade {
        create_revision,
        revision,
        failure,
        result,
        content_type,
        orphan: orphan.map(Box::new),
        deadline: (deadline != 0).then_some(Wall(deadline)),
        code: key(&code),
        successor: successor.map(Box::new),
        of_letter,
        is_unwanted,
        mark: Mark::try_from(mark).unwrap_or(Mark::Plain),
        is_forced,
    });
}

fn text(text: &Option<Arc<str>>) -> String {
    text.as_deref().unwrap_or_default().to_owned()
}

pub fn store_bucket((group, Bucket { tat, due, empty }): (&Arc<str>, &Bucket)) -> SnapshotBucket {
    let (tat, tat_nanos) = ((tat / NANOS_PER_MS) as u64, (tat % NANOS_PER_MS) as u32);
    SnapshotBucket { group: group.to_string(), tat, tat_nanos, due: due.0, empty: *empty }
}

pub fn load_bucket(SnapshotBucket { group, tat, tat_nanos, due, empty }: SnapshotBucket) -> (Arc<str>, Bucket) {
    (group.into(), Bucket { tat: u128::from(tat) * NANOS_PER_MS + u128::from(tat_nanos), due: Ticks(due), empty })
}

pub fn store_relations(Relations { group, unique, unique_per_kind, deadline, batch }: &Relations) -> SnapshotFlow {
    SnapshotFlow {
        group: text(group),
        unique: text(unique),
        unique_per_kind: *unique_per_kind,
        deadline: deadline.map(|wall| wall.0),
        batch: text(batch),
    }
}

pub fn load_relations(
    SnapshotFlow { group, unique, unique_per_kind, deadline, batch }: SnapshotFlow,
) -> Box<Relations> {
    Box::new(Relations {
        group: key(&group),
        unique: key(&unique),
        unique_per_kind,
        deadline: deadline.map(Wall),
        batch: key(&batch),
    })
}

pub fn store_input(
    Input { queue, id, awaits, is_predecessor, result, content_type, omitted }: &Input,
) -> SnapshotInput {
    SnapshotInput {
        queue: queue.to_string(),
        id: id.to_string(),
        awaits: *awaits,
        predecessor: *is_predecessor,
        result: result.to_bytes(),
        content_type: text(content_type),
        omitted: *omitted,
        shared_result: 0,
    }
}

pub fn load_inputs(records: Vec<SnapshotInput>, results: &mut Results) -> Result<Inputs, Broken> {
    let inputs = records.into_iter().map(|record| {
        let SnapshotInput { queue, id, awaits, predecessor, result, content_type, omitted, shared_result } = record;
        let (queue, result) = (QueueName::parse(&queue).map_err(broken)?, results.load(&result, shared_result)?);
        Ok(Input {
            queue,
            id: id.into(),
            awaits,
            is_predecessor: predecessor,
            result,
            content_type: key(&content_type),
            omitted,
        })
    });
    let inputs: Vec<Input> = inputs.collect::<Result<_, Broken>>()?;
    Ok((!inputs.is_empty()).then(|| Arc::new(inputs)))
}

/// The shared results of a snapshot so far, numbered from 1. The first input that has one contains it, and the others
/// its number.
#[derive(Default)]
pub struct Results {
    numbers: BTreeMap<SharedResult, u64>,
    loaded: Vec<Blob>,
}

impl Results {
    fn number(&mut self, result: SharedResult) -> (u64, bool) {
        let next = self.numbers.len() as u64 + 1;
        let number = *self.numbers.entry(result).or_insert(next);
        (number, number == next)
    }

    /// Replaces the results in a package's record that were written before.
    pub fn deduplicate(&mut self, package: &Package, record: &mut SnapshotPackage) {
        for (input, record) in package.each_input().zip(record.rare.iter_mut().flat_map(|rare| &mut rare.inputs)) {
            if let Some((number, false)) = SharedResult::of(&input.result).map(|result| self.number(result)) {
                (record.result, record.shared_result) = (Bytes::new(), number);
            }
        }
    }

    /// Equal results of an older snapshot are shared too.
    fn load(&mut self, bytes: &[u8], mut number: u64) -> Result<Blob, Broken> {
        if number == 0 {
            let result = Blob::copied(bytes);
            let Some((known, is_new)) = SharedResult::of(&result).map(|result| self.number(result)) else {
                return Ok(result);
            };
            self.loaded.extend(is_new.then_some(result));
            number = known;
        }
        self.loaded.get(number as usize - 1).cloned().ok_or_else(|| broken("a reference to an unknown result"))
    }
}
