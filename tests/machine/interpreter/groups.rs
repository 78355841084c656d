//! Script lines for pauses, and for the limits of single kinds and groups.

use std::fmt::Write as _;

use wharf_base::types::Wall;
use wharf_machine::command::{GroupLimits, Op, PauseGroup, ReleaseAndPause, UpdateGroup};

use super::{Result, Runner};
use crate::harness::WALL_BEGIN;
use crate::parse::{self, Args};
use crate::render;

fn paused(until: Option<Wall>) -> String {
    until.map_or("paused".into(), |end| format!("paused until {}ms", end.0 - WALL_BEGIN))
}

impl Runner {
    pub(super) fn change_group(&self, args: &mut Args) -> Result<Op> {
        let (action, (queue, key)) = (args.word("change")?, self.split(&args.word("group")?));
        Ok(match action.as_str() {
            "set" | "reset" => {
                let own =
                    GroupLimits { concurrency: args.number("concurrency")?, rate_limit: parse::rate_limit(args, "")? };
                Op::UpdateGroup(UpdateGroup { queue, key, limits: Some(own), reset: action == "reset" })
            }
            "pause" => Op::PauseGroup(PauseGroup { queue, key, duration_ms: args.millis("for")? }),
            "resume" => Op::PauseGroup(PauseGroup { queue, key, duration_ms: Some(0) }),
            other => return Err(format!("unknown change `{other}`").into()),
        })
    }

    pub(super) fn release_and_pause(&self, args: &mut Args) -> Result<Op> {
        let lease = Some(self.lease(&args.word("session")?, &args.word("package")?)?);
        Ok(Op::ReleaseAndPause(ReleaseAndPause {
            lease,
            duration_ms: parse::millis(&args.word("duration")?)?,
            report: None,
        }))
    }

    pub(super) fn groups(&self, args: &mut Args) -> Result<String> {
        let (prefix, max) = (args.next().unwrap_or_default(), args.number("max")?.unwrap_or(usize::MAX));
        let listed = self.harness.machine.groups(&self.queue, &prefix, args.flag("paused")?, max);
        let (groups, total) = listed.map_err(|reject| render::reject(&reject))?;
        let mut out = format!("groups: {total}\n");
        for view in groups {
            let counts =
                [("scheduled", view.scheduled), ("ready", view.ready), ("leased", view.leased), ("dead", view.dead)];
            let (mut words, own) = (vec![view.key], view.limits.unwrap_or_default());
            words.extend(counts.iter().filter(|(_, count)| *count > 0).map(|(name, count)| format!("{name}={count}")));
            words.extend(own.concurrency.map(|limit| format!("concurrency={limit}")));
            words.extend(own.rate_limit.map(|limit| format!("rate={}/{}ms", limit.count, limit.period_ms)));
            words.extend(view.throttled.then(|| "throttled".into()));
            words.extend(view.paused.then(|| paused(view.resume)));
            writeln!(out, "  {}", words.join(" "))?;
        }
        Ok(out)
    }

    /// The end of a line of `explain`.
    pub(super) fn restrictions(&self, queue: &str, id: &str) -> String {
        let found = self.harness.machine.restrictions(queue, id);
        let parts = [
            found.queue_resume.map(|end| format!("; queue {}", paused(Some(end)))),
            found.group.filter(|group| group.paused).map(|group| format!("; group {}", paused(group.resume))),
            found.full_kind.map(|(kind, limit)| format!("; {kind} is at its limit of {limit}")),
            found.kept_for.map(|id| format!(", with a slot kept for {id}")),
        ];
        parts.into_iter().flatten().collect()
    }
}
