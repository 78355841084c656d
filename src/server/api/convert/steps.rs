//! Durable steps and progress, as the API shows them.

use wharf_base::proto::v1;
use wharf_base::types::{Fence, Wall};
use wharf_machine::steps::{DurableStep, Run};

use super::timestamp;

pub fn steps<'a>(steps: impl Iterator<Item = &'a DurableStep>, with_values: bool) -> Vec<v1::Step> {
    let time = |wall| (wall != 0).then(|| timestamp(Wall(wall)));
    let shown = |step: &DurableStep| {
        let DurableStep {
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
            child: child.map(|child| v1::PackageRef { queue: child.queue, id: child.id }),
        }
    };
    steps.map(shown).collect()
}

/// The last report of the lease with this fence.
pub fn progress(run: Option<&Run>, fence: Fence) -> Option<Box<v1::Progress>> {
    let report = run?.progress.as_ref().filter(|report| report.fence == fence.0)?;
    let (fraction, time) = (f64::from(report.millionths) / 1e6, Some(timestamp(Wall(report.time))));
    Some(Box::new(v1::Progress { fraction, message: report.message.clone(), time }))
}
