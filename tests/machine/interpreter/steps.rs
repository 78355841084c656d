//! The lines for durable steps, signals, progress and `ChangePackages`.

use bytes::Bytes;
use wharf_base::proto::internal::record_steps::Record;
use wharf_base::proto::internal::suspend::Wait;
use wharf_base::proto::internal::suspend::wait::Due;
use wharf_machine::command::{ChangePackages, Op, RecordSteps, ReportProgress, Signal, Suspend};
use wharf_machine::select::Action;
use wharf_machine::steps::{DurableStep, Status};

use super::{Result, Runner};
use crate::parse::Args;

fn value(args: &mut Args) -> Result<Bytes> {
    let size = args.size("size")?.unwrap_or(0);
    Ok(args.text("value").unwrap_or_else(|| "x".repeat(size as usize)).into())
}

impl Runner {
    pub(super) fn handler_command(&mut self, line: &str, args: &mut Args, ids: &mut Vec<String>) -> Result<Op> {
        let lease = Some(self.lease(&args.word("session")?, &args.word("package")?)?);
        Ok(match line {
            "step" => {
                let status = Status::from_str_name(&args.text("status").unwrap_or("COMPLETED".into()))
                    .ok_or("unknown status")?;
                let step = DurableStep { status: status.into(), value: value(args)?, ..DurableStep::default() };
                *ids = args.rest();
                let record = |name: &String| Record {
                    lease: lease.clone(),
                    step: Some(DurableStep { name: name.clone(), ..step.clone() }),
                };
                Op::RecordSteps(RecordSteps { records: ids.iter().map(record).collect() })
            }
            "suspend" => {
                let (name, timeout) = (args.text("name"), args.millis("timeout")?.map(Due::DelayMs));
                let named = |default: &str| Wait { name: name.clone().unwrap_or(default.into()), ..Wait::default() };
                let sleep = args.millis("sleep")?.map(|ms| Wait { due: Some(Due::DelayMs(ms)), ..named("sleep") });
                let signal =
                    args.text("signal").map(|signal| Wait { due: timeout, signal: signal.clone(), ..named(&signal) });
                let children = self
                    .children(args)?
                    .into_iter()
                    .map(|child| Wait { child: Some(child.clone()), ..named(&child.id) });
                let waits = sleep.into_iter().chain(signal).chain(children).collect();
                Op::Suspend(Suspend {
                    lease,
                    waits,
                    snooze_ms: args.millis("snooze")?.unwrap_or(0),
                    refusal: String::new(),
                })
            }
            _ => Op::ReportProgress(ReportProgress {
                lease,
                millionths: args.word("millionths")?.parse()?,
                message: args.word("message")?,
            }),
        })
    }

    pub(super) fn signal(&self, args: &mut Args) -> Result<Op> {
        let (queue, id) = self.package_name(args)?;
        Ok(Op::Signal(Signal {
            queue,
            id,
            name: args.word("signal")?,
            value: value(args)?,
            content_type: String::new(),
        }))
    }

    pub(super) fn change_packages(&self, args: &mut Args) -> Result<Op> {
        let (queue, action) =
            (args.word("queue")?, Action::from_str_name(&args.word("action")?).ok_or("unknown action")?);
        let seqs = args
            .rest()
            .iter()
            .map(|id| self.harness.machine.package(&queue, id).map_or(u64::MAX, |view| view.seq))
            .collect();
        let max_revision = args.number("max_revision")?.unwrap_or(u64::MAX);
        Ok(Op::ChangePackages(ChangePackages {
            queue,
            seqs,
            max_revision,
            action: action.into(),
            ..ChangePackages::default()
        }))
    }

    pub(super) fn steps(&self, args: &mut Args) -> Result<String> {
        let (queue, id) = self.package_name(args)?;
        let view = self.harness.machine.package(&queue, &id).map_err(|reject| format!("{reject:?}"))?;
        let run = view.run.unwrap_or_default();
        let line =
            |words: &[&str]| words.iter().copied().filter(|word| !word.is_empty()).collect::<Vec<_>>().join(" ") + "\n";
        let progress =
            run.progress.as_ref().map(|report| format!("{} {}", report.millionths, report.message)).unwrap_or_default();
        let mut out = line(&[
            &id,
            view.state.as_str(),
            &format!("attempts={}", view.attempts),
            &run.id,
            &progress,
            run.suspension.as_ref().map_or("", |suspension| &suspension.refusal),
        ]);
        for step in run.steps() {
            let (child, value) = (
                step.child.as_ref().map_or("", |child| &child.id),
                String::from_utf8_lossy(&step.value[..step.value.len().min(10)]),
            );
            out += &line(&[
                " ",
                step.kind().as_str_name(),
                &step.name,
                step.status().as_str_name(),
                child,
                &value,
                &step.code,
                &step.error,
            ]);
        }
        Ok(out)
    }
}
