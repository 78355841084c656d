//! `ExplainPackage`: says in plain words why a package is not running, and what would change that.

mod flow;
mod job;
mod steps;

use wharf_base::proto::text::escape;
use wharf_base::proto::v1::reason::Code;
use wharf_base::proto::v1::{self};
use wharf_base::types::permission::Action;
use wharf_base::types::{Cause, QueueName, State, Wall};
use wharf_machine::explain::{Explanation, Why};
use wharf_machine::flow::Restrictions;
use wharf_machine::job::Job;
use wharf_machine::view::FailureView;
use wharf_machine::{Machine, Reject};

use self::steps::{remarks, why_final, why_suspended};
use crate::api::admission::validate::{At, Problems};
use crate::api::convert;
use crate::api::errors::Refusal;
use crate::api::request::{Call, Core, Placement, Rpc};
use crate::api::services::job::follow;
use crate::api::text::shell_quote;
use crate::raft::shortages;

impl Rpc for v1::ExplainPackageRequest {
    fn placement(&self) -> Placement {
        Placement::LeaderRead
    }

    async fn run(&self, core: &Core, call: &Call) -> Result<Self::Response, Refusal> {
        let mut problems = Problems::default();
        let queue = problems.queue(At::Top, "queue", &self.queue);
        problems.id(At::Top, &self.id);
        problems.check()?;
        let read = |machine: &Machine| explain_job(machine, core, call, &queue, &self.id);
        let (explained, revision) = core.read(false, call, read).await?;
        let (state, reasons) = explained?;
        Ok(v1::ExplainPackageResponse { state: state as i32, reasons, revision: revision.0 })
    }
}

type Explained = Result<(State, Vec<v1::Reason>), Reject>;

/// The state and the reasons are those of the job's current record.
fn explain_job(machine: &Machine, core: &Core, call: &Call, queue: &str, id: &str) -> Explained {
    let job = follow(machine, call, queue, id)?;
    let (state, mut reasons) = explain_current(machine, core, call, &job, queue, id)?;
    let Some(run) = &job.current.run else { return Ok((state, reasons)) };
    reasons.extend(steps::why_rolled_back(queue, id, job.state, run));
    reasons.extend(
        machine
            .children_with_effects(run, job.state.is_finished())
            .take(steps::MAX_SHOWN)
            .map(steps::why_not_rolled_back),
    );
    if let Some(parent) = machine.parent_of(job.current.queue.as_str(), &job.current.id.text()) {
        let is_readable = call.grant().allows(Action::Read, parent.queue.as_str());
        let reason = steps::why_awaited(queue, id, run, &parent, is_readable);
        // The usual advice is to retry it.
        for other in reasons.iter_mut().filter(|_| parent.has_moved_on) {
            other.remedy = format!("see the failure with: wharf get {}", arguments(queue, id));
        }
        reasons.push(reason);
    }
    reasons.extend(steps::why_not_undone(queue, id, job.state, run));
    Ok((state, reasons))
}

fn explain_current(machine: &Machine, core: &Core, call: &Call, job: &Job<'_>, queue: &str, id: &str) -> Explained {
    let (now_in, now_as) = (job.current.queue.as_str(), &*job.current.id.text());
    let is_named = (now_in, now_as) == (queue, id);
    if !is_named && !job.state.is_finished() {
        let (state, mut reasons) = explain_record(machine, core, call, now_in, now_as)?;
        if let Some(first) = reasons.first_mut() {
            first.why = format!(
                "the job continues as `{now_in}/{}`, which is {}: {}",
                escape(now_as),
                state.as_str(),
                first.why
            );
        }
        return Ok((state, reasons));
    }
    let Some(reason) = job::why_finished(machine, call, job, queue, id) else {
        return explain_record(machine, core, call, queue, id);
    };
    Ok((job.state, [reason].into_iter().chain(why_undelivered(machine, call, queue, id)).collect()))
}

fn explain_record(machine: &Machine, core: &Core, call: &Call, queue: &str, id: &str) -> Explained {
    let (explained, package) = (machine.explain(queue, id)?, machine.package(queue, id)?);
    let (state, run) = (explained.state, package.run.as_ref());
    let parked = machine.shortage_of(queue, id).filter(|_| state == State::Scheduled).map(|shortage| {
        let why = shortages::describe(&shortage, &|name| call.grant().allows(Action::Read, name));
        let remedy = shortages::remedy(&shortage);
        let (why, remedy) = if machine.is_parked_before_start(queue, id) {
            let remedy =
                format!("{remedy}. If it needs no space there: wharf queue update {queue} --park-backlog=false");
            (format!("it is parked behind another package of its queue and kind: {why}"), remedy)
        } else {
            (format!("it is parked, and will run again: {why}"), remedy.to_owned())
        };
        vec![v1::Reason { code: Code::Suspended.into(), why, remedy }]
    });
    let specific = parked.or_else(|| match state {
        State::Leased => core.refusals.explain(package.fence.0).map(|refused| vec![refused]),
        State::Dead => why_final(queue, id, run?),
        State::Scheduled if package.last_failure.as_ref().is_some_and(|failure| failure.is_unrunnable()) => {
            Some(vec![why_unrunnable(queue, id, package.last_failure.as_ref()?)])
        }
        State::Cancelled
            if run?.cancellation().is_some()
                && run?.rollback().is_none()
                && package.last_failure.as_ref()?.cause != Cause::Released =>
        {
            let why = "the package was cancelled, and its handler failed instead of finishing the clean-up".to_owned();
            let remedy = format!("see the failure with: wharf get {}", arguments(queue, id));
            Some(vec![v1::Reason { code: Code::Finished.into(), why, remedy }])
        }
        _ => why_suspended(queue, id, run.filter(|_| explained.reasons == [Why::Suspended])?),
    });
    let mut reasons = specific.unwrap_or_else(|| all_in_words(queue, id, &explained, &machine.restrictions(queue, id)));
    let is_dead_job = state == State::Ready && job::note_dead_letter(machine, call, queue, id, &mut reasons);
    if state == State::Ready && !is_dead_job && machine.is_overtaken(queue, id) {
        reasons.retain(|reason| reason.code() != Code::Next);
        reasons.push(why_overtaken());
    }
    reasons.extend(run.iter().flat_map(|run| remarks(queue, id, state, run)));
    reasons.extend(why_undelivered(machine, call, queue, id));
    Ok((state, reasons))
}

fn why_unrunnable(queue: &str, id: &str, FailureView { worker, message, .. }: &FailureView) -> v1::Reason {
    let why = format!("worker `{worker}` could not run it, so it waits for a worker of another release: {message}");
    let remedy = format!("deploy a release that can run it, or run: wharf cancel {}", arguments(queue, id));
    v1::Reason { code: Code::Suspended.into(), why: escape(&why).into_owned(), remedy }
}

fn why_overtaken() -> v1::Reason {
    v1::Reason {
        code: Code::Behind.into(),
        why: "its workers first get continuations that were submitted near a ceiling, whatever its priority".to_owned(),
        remedy: "wait for them, start more workers, or raise the ceiling; see: wharf quota list".to_owned(),
    }
}

/// A failure is never refused, so its reply or dead letter can lack a destination.
fn why_undelivered(machine: &Machine, call: &Call, queue: &str, id: &str) -> Vec<v1::Reason> {
    let is_visible = |target: &QueueName| call.grant().allows(Action::Read, target.as_str());
    let reply = machine.missing_reply_queue(queue, id).filter(is_visible).map(|target| {
        format!("its reply queue `{target}` does not exist: it was deleted, or no more queues were allowed")
    });
    let letter = machine.lacks_dead_letter(queue, id).then(|| {
        "it has no dead letter: when it died, the dead-letter queue's quota was full or the setting was not active"
            .to_owned()
    });
    let reason = |why| v1::Reason { code: Code::Finished.into(), why, remedy: "see: wharf quota list".to_owned() };
    reply.into_iter().chain(letter).map(reason).collect()
}

/// A package as the arguments of a command. Queue names never need quoting, and an id must not be parsed as a flag.
fn arguments(queue: &str, id: &str) -> String {
    format!("{queue} {}{}", if id.starts_with('-') { "-- " } else { "" }, shell_quote(id))
}

fn all_in_words(queue: &str, id: &str, explained: &Explanation, restrictions: &Restrictions) -> Vec<v1::Reason> {
    let mut reasons = flow::why_restricted(queue, restrictions);
    let is_restricted = !reasons.is_empty();
    // More workers would not start a restricted package, and neither would its turn.
    let applies = |why: &&Why| !is_restricted || !matches!(why, Why::Next | Why::Behind { .. } | Why::NoCredit { .. });
    for why in explained.reasons.iter().filter(applies) {
        reasons.push(
            flow::own_limit(queue, restrictions, why).unwrap_or_else(|| in_words(queue, id, explained.state, why)),
        );
    }
    reasons
}

fn in_words(queue: &str, id: &str, state: State, why: &Why) -> v1::Reason {
    let package = arguments(queue, id);
    let start_worker = format!("wharf work --queue {queue} --exec CMD");
    let (code, text, remedy) = match why {
        Why::Finished if state == State::Dead => (
            Code::Finished,
            "the package failed permanently and has been removed".to_owned(),
            format!("before you submit it with another id, check whether a copy was retried: wharf history {queue}"),
        ),
        Why::Finished => {
            let text = match state {
                State::Completed => "the package was completed",
                State::Cancelled => "the package was cancelled or purged",
                _ => "the package expired while it was waiting for a worker",
            };
            let remedy = format!("to run it again, submit it with another id; to inspect it: wharf get {package}");
            (Code::Finished, text.to_owned(), remedy)
        }
        Why::Failed => (
            Code::Finished,
            "the package failed permanently".to_owned(),
            format!("see the failure with `wharf get {package}`, fix the cause, then run: wharf retry {package}"),
        ),
        Why::Moved { to } => (
            Code::Finished,
            format!("the package failed permanently and was moved to a dead-letter queue as `{to}`"),
            format!("run `wharf retry {package}`, or `wharf queue redrive` for the whole dead-letter queue"),
        ),
        Why::InHand { worker, until } => (
            Code::InHand,
            format!("worker `{worker}` is running the package; its lease expires at {} unless extended", time(*until)),
            "wait, or cancel the package to stop the worker".to_owned(),
        ),
        Why::WithStuckWorker { worker } => (
            Code::Stuck,
            format!("worker `{worker}` holds the package, and is stuck: its handlers have outlived their timeout"),
            "restart the worker; cancelling the package does not stop a handler that hangs".to_owned(),
        ),
        Why::Prefetched { worker, before } => (
            Code::Prefetched,
            format!("worker `{worker}` has prefetched the package, behind {}", count(*before, "other package")),
            "lower the worker's `max_in_flight` or raise its `concurrency`; the package is reassigned when another worker \
             is idle"
                .to_owned(),
        ),
        Why::Backoff { until, attempts } => (
            Code::Backoff,
            format!("{} failed; the next starts after {}", count(*attempts as usize, "attempt"), time(*until)),
            format!("see the failure with `wharf get {package}`; to end the backoff, run: wharf retry --now {package}"),
        ),
        Why::NotBefore { until } => (
            Code::NotBefore,
            format!("the package is scheduled for {}", time(*until)),
            format!("wait, or run: wharf retry --now {package}"),
        ),
        Why::GroupBlocked { group, by, state } => {
            let first = arguments(queue, &by.text());
            let remedy = match state {
                State::Dead => format!(
                    "fix the cause and run `wharf retry {first}`, or discard it: wharf purge {queue} --id={}",
                    shell_quote(&by.text())
                ),
                _ => format!("see why that one waits: wharf explain {first}"),
            };
            (
                Code::GroupBlocked,
                format!(
                    "another package of group `{group}` goes first: its earlier package `{by}` is {}",
                    state.as_str()
                ),
                remedy,
            )
        }
        Why::GroupCap { group, limit } => (
            Code::GroupCap,
            format!("group `{group}` has reached the queue's `group_concurrency` of {limit}"),
            format!(
                "wait for a lease of the group to end, or raise the limit: wharf queue update {queue} --group-concurrency N"
            ),
        ),
        Why::RateLimited { group, until } => {
            let whose = group.as_ref().map_or_else(|| "the queue".to_owned(), |group| format!("group `{group}`"));
            let flag = if group.is_some() { "--group-rate-limit" } else { "--rate-limit" };
            (
                Code::RateLimited,
                format!("{whose} has reached its rate limit; the next package can start at {}", time(*until)),
                format!("wait, or raise the limit: wharf queue update {queue} {flag} RATE"),
            )
        }
        Why::Dependency { queue: other, id, count: waiting } => (
            Code::Dependency,
            match waiting {
                1 => format!("it waits for 1 other package: `{id}` of queue `{other}`"),
                _ => format!("it waits for {waiting} other packages, starting with `{id}` of queue `{other}`"),
            },
            format!(
                "see why that one is not completed: wharf explain {other} {}{}",
                if id.starts_with('-') { "-- " } else { "" },
                shell_quote(id)
            ),
        ),
        Why::UniqueKeyBusy { id } => (
            Code::UniqueKeyBusy,
            format!("package `{id}` has the same unique key and has not finished"),
            "wait for that package to finish, or cancel it".to_owned(),
        ),
        Why::QueuePaused => {
            (Code::QueuePaused, format!("queue `{queue}` is paused"), format!("wharf queue resume {queue}"))
        }
        Why::QueueDeleting => (
            Code::QueueDeleting,
            format!("queue `{queue}` is being deleted, along with its packages"),
            "submit the package to another queue".to_owned(),
        ),
        Why::QueueCap { limit } => (
            Code::QueueCap,
            format!("the queue has reached its `max_in_flight` limit of {limit}"),
            format!("wait for a lease to end, or raise the limit: wharf queue update {queue} --max-in-flight N"),
        ),
        Why::NoWorkers => {
            (Code::NoWorkers, format!("no worker subscribes to queue `{queue}`"), format!("start one: {start_worker}"))
        }
        Why::KindNotTaken { kind, workers } => (
            Code::KindNotTaken,
            format!("the queue has {}, but none accepts kind `{kind}`", count(*workers, "worker")),
            format!("start one that does: wharf work --queue {queue} --kind={} --exec CMD", shell_quote(kind)),
        ),
        Why::Detached { workers } => (
            Code::Detached,
            eligible(*workers, "disconnected"),
            "check that the workers are running and can reach the cluster; their sessions close after `session_grace`"
                .to_owned(),
        ),
        Why::BetweenCalls { workers } => (
            Code::BetweenCalls,
            eligible(*workers, "between polls, with no `LeasePackages` call in progress"),
            format!("wait for the next poll, or start another worker: {start_worker}"),
        ),
        Why::Draining { workers } => {
            (Code::Draining, eligible(*workers, "draining"), format!("start another worker: {start_worker}"))
        }
        Why::Silent { workers } => (
            Code::Silent,
            eligible(*workers, "unresponsive after a lease timed out"),
            "deliveries resume when the worker responds; restart it if it is hung, or lengthen the queue's `lease`"
                .to_owned(),
        ),
        Why::Stuck { workers } => (
            Code::Stuck,
            eligible(*workers, "stuck: handlers that have outlived their timeout or their lease hold every slot"),
            "restart the workers that `wharf worker list` shows as STUCK, and give the calls in their handlers a timeout"
                .to_owned(),
        ),
        Why::NoCredit { workers } => (
            Code::NoCredit,
            eligible(*workers, "at capacity"),
            "wait, start more workers, or raise their `max_in_flight` or `concurrency`".to_owned(),
        ),
        Why::Suspect { workers } => (
            Code::Suspect,
            format!(
                "{}: a package that was running when a worker died or a batch timed out; a worker runs only one at a \
                 time, and a batch handler runs such packages in smaller batches",
                eligible(*workers, "isolating a suspect")
            ),
            "wait for the other package to finish, or start more workers".to_owned(),
        ),
        Why::Behind { higher, older } => (
            Code::Behind,
            format!("packages ahead of it: {higher} with higher priority and {older} older with the same priority"),
            "start more workers, or submit with a higher priority".to_owned(),
        ),
        Why::Suspended => {
            (Code::Suspended, "its handler has suspended it".to_owned(), format!("wharf steps {package}"))
        }
        Why::Deadlocked { queue: other, id } => (
            Code::Suspended,
            format!("it is deadlocked: its child `{id}` of queue `{other}` can start only after it has finished"),
            format!(
                "raise `group_concurrency` again if it was lowered to 1, or run: wharf cancel {}",
                arguments(other, id)
            ),
        ),
        Why::Next => (Code::Next, "the package is next in line".to_owned(), "wait".to_owned()),
    };
    v1::Reason { code: code as i32, why: escape(&text).into_owned(), remedy }
}

fn count(number: usize, what: &str) -> String {
    format!("{number} {what}{}", if number == 1 { "" } else { "s" })
}

/// Describes the workers that accept the package's queue and kind.
fn eligible(workers: usize, state: &str) -> String {
    format!("{} {} {state}", count(workers, "eligible worker"), if workers == 1 { "is" } else { "are" })
}

fn time(at: Wall) -> String {
    convert::timestamp(at).to_string()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_finished_package_explains_how_to_run_it_again() {
        let remedy = |state, why| in_words("jobs", "a", state, &why).remedy;
        for state in [State::Completed, State::Cancelled, State::Expired, State::Dead] {
            assert!(remedy(state, Why::Finished).contains("another id"), "{state:?}");
        }
        assert!(remedy(State::Dead, Why::Failed).ends_with("wharf retry jobs a"));
        assert!(remedy(State::Dead, Why::Moved { to: "dead/a#7".into() }).contains("wharf queue redrive"));
    }

    #[test]
    fn the_verb_agrees_with_the_number_of_workers() {
        let why = |why| in_words("jobs", "a", State::Ready, &why).why;
        assert_eq!(why(Why::NoCredit { workers: 1 }), "1 eligible worker is at capacity");
        assert_eq!(why(Why::NoCredit { workers: 3 }), "3 eligible workers are at capacity");
    }

    #[test]
    fn user_text_is_quoted_in_commands_and_escaped_in_prose() {
        let remedy = |id| in_words("jobs", id, State::Dead, &Why::Failed).remedy;
        assert!(remedy("order 7; echo oops").ends_with("wharf retry jobs 'order 7; echo oops'"));
        assert!(remedy("--help").ends_with("wharf retry jobs -- --help"));

        let reason = in_words("jobs", "a", State::Ready, &Why::KindNotTaken { kind: "a'\nb".into(), workers: 1 });
        assert_eq!(reason.why, r"the queue has 1 worker, but none accepts kind `a'\nb`");
        assert!(reason.remedy.contains(r"--kind=$'a\'\nb' "), "{}", reason.remedy);
    }
}
