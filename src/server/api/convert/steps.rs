//! Durable steps and progress, as the API shows them.

use wharf_base::proto::v1;
use wharf_base::proto::v1::step::Type;
use wharf_base::types::{Fence, Wall};
use wharf_machine::steps::{DurableStep, Run};
use wharf_machine::view::PackageBody;

use super::timestamp;

pub fn steps<'a>(steps: impl Iterator<Item = &'a DurableStep>, with_values: bool) -> Vec<v1::Step> {
    let time = |wall| (wall != 0).then(|| timestamp(Wall(wall)));
    let shown = |step: &DurableStep| {
        let DurableStep {
            is_unwanted: _,
            name,
            kind,
            status,
            value,
            content_type,
            error,
            code,
            create,
            finish,
            due,
            signal,
            child,
            active: _,
            value_hash: _,
            fence: _,
            of_letter: _,
            order,
            handled,
            attempts,
            generation: _,
            tracked: _,
            no_progress: _,
            group: _,
            undo,
            won_races,
        } = step.clone();
        v1::Step {
            name,
            r#type: kind,
            status,
            value: if with_values { value } else { Default::default() },
            content_type,
            error,
            error_code: code,
            create_time: time(create),
            finish_time: time(finish),
            due_time: time(due),
            signal,
            order,
            handled,
            attempts,
            undo,
            won_races,
            run_id: String::new(),
            child_code: child.as_ref().map(|child| child.code.clone()).unwrap_or_default(),
            child: child.map(|child| v1::PackageRef { queue: child.queue, id: child.id }),
        }
    };
    steps.map(shown).collect()
}

/// The steps and the run id of a delivery.
pub fn for_handler(run: &Run, body: &PackageBody) -> (Vec<v1::Step>, String) {
    let (mut shown, is_withheld) = (steps(run.for_handler(), true), run.withheld());
    for (shown, step) in shown.iter_mut().zip(run.for_handler()) {
        if is_withheld(step) {
            (shown.status, shown.finish_time) = (v1::step::Status::Pending.into(), None);
        }
        if step.generation != run.generation {
            shown.run_id = run.id_in(step.generation, body);
        }
    }
    if let Some(at) = shown.iter().position(|step| step.r#type() == Type::Cancellation) {
        let entry = shown.remove(at);
        shown.extend((entry.status() != v1::step::Status::Pending || run.is_cancelling()).then_some(entry));
    }
    let is_default = run.is_letter || (run.id.is_empty() && run.generation == 0);
    (shown, if is_default { String::new() } else { run.id_in(run.generation, body) })
}

/// The attempt after whose failure the package is DEAD, unless it completes another step first.
pub fn last_attempt(max_attempts: u32, run: Option<&Run>) -> u32 {
    max_attempts.saturating_add(run.map_or(0, |run| run.excused_attempts))
}

/// The last report of the lease with this fence.
pub fn progress(run: Option<&Run>, fence: Fence) -> Option<Box<v1::Progress>> {
    let report = run?.progress.as_ref().filter(|report| report.fence == fence.0)?;
    let (fraction, time) = (f64::from(report.millionths) / 1e6, Some(timestamp(Wall(report.time))));
    Some(Box::new(v1::Progress { fraction, message: report.message.clone(), time }))
}
