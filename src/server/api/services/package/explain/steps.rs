//! Explains what a package's steps wait for.

use wharf_base::proto::internal::AwaitedChild;
use wharf_base::proto::text::escape;
use wharf_base::proto::v1;
use wharf_base::proto::v1::reason::Code;
use wharf_base::types::{State, Wall};
use wharf_machine::explain::Why;
use wharf_machine::steps::{ChildEffects, DurableStep, Kind, NO_ROLLBACK_WORKER, Parent, Run, Status};

use super::{arguments, count, in_words, time};
use crate::api::text::shell_quote;

pub const MAX_SHOWN: usize = 10;

pub fn why_suspended(queue: &str, id: &str, run: &Run) -> Option<Vec<v1::Reason>> {
    let (suspension, package) = (run.suspension.as_ref()?, arguments(queue, id));
    let command = |command: &str, name: &str| {
        let separator = if name.starts_with('-') && !id.starts_with('-') { "-- " } else { "" };
        format!("wharf {command} {package} {separator}{}", shell_quote(name))
    };
    let of_step = |step @ DurableStep { name, due, signal, child, .. }: &DurableStep| {
        let until = if *due == 0 { String::new() } else { format!(" until {}", time(Wall(*due))) };
        let (what, remedy) = match (child, step.kind()) {
            (Some(child), _) => (
                format!("waits for child `{}` of queue `{}`", child.id, child.queue),
                format!("see why that one waits: wharf explain {}", arguments(&child.queue, &child.id)),
            ),
            (_, Kind::Wait) => (format!("waits for signal `{signal}`"), command("signal", signal) + " VALUE"),
            (_, Kind::Receive) => (format!("waits for message `{signal}`"), command("send", signal) + " VALUE"),
            (_, kind) => (
                if kind == Kind::Run { "has failed, and backs off" } else { "sleeps" }.to_owned(),
                format!("wait, or run: {}", command("wake", name)),
            ),
        };
        (format!("step `{name}` {what}{until}"), remedy)
    };
    let (mut reasons, until) =
        (run.active().take(MAX_SHOWN).map(of_step).collect::<Vec<_>>(), time(Wall(suspension.due)));
    reasons.extend(match (run.active().count(), &*suspension.refusal) {
        (0, "") => Some((
            match &*suspension.reason {
                "" => format!("its handler has snoozed it until {until}"),
                reason => format!("its handler has snoozed it until {until}: {reason}"),
            },
            format!("wait, or run: wharf retry --now {package}"),
        )),
        (0, NO_ROLLBACK_WORKER) => Some((
            "its rollback needs a worker whose SDK supports `undo`, and none has a free slot".to_owned(),
            "start a worker that runs the job's durable steps".to_owned(),
        )),
        (0, refusal) => Some((
            format!("its next step was refused with {refusal}; it tries again at {until}"),
            "let other packages finish, or raise the limit; see: wharf doctor".to_owned(),
        )),
        (..=MAX_SHOWN, _) => None,
        (active, _) => Some((
            format!("it also waits for {}", count(active - MAX_SHOWN, "other step")),
            format!("wharf steps {package}"),
        )),
    });
    let reason = |(why, remedy): (String, _)| v1::Reason {
        code: Code::Suspended.into(),
        why: escape(&why).into_owned(),
        remedy,
    };
    Some(reasons.into_iter().map(reason).collect())
}

/// A DEAD package with a failed step that a retry does not repeat.
pub fn why_final(queue: &str, id: &str, run: &Run) -> Option<Vec<v1::Reason>> {
    let is_rolled_back = |step: &DurableStep| step.child.as_ref().is_some_and(|child| child.is_rolled_back);
    let is_final =
        |step: &DurableStep| step.status() == Status::Failed && (step.kind() == Kind::Run || is_rolled_back(step));
    let mut steps = run.for_handler().skip_while(|step| !is_final(step));
    let (step, package) = (steps.next().filter(|_| run.rollback().is_none())?, arguments(queue, id));
    let because =
        if is_rolled_back(step) { "its child was rolled back" } else { "the handler continued after its failure" };
    let why = format!("a retry does not repeat step `{}`, because {because}", step.name);
    // Repeating the step would forget the later ones, which may have compensated for it.
    let has_run = |later: &&DurableStep| matches!(later.kind(), Kind::Run | Kind::Call) && !later.undo;
    let remedy = match steps.find(has_run) {
        Some(later) => format!(
            "a retry resumes with the later steps, from `{}` on; see: wharf steps {package}",
            escape(&later.name)
        ),
        None => format!("to repeat it: wharf retry --from-step={} {package}", shell_quote(&step.name)),
    };
    Some(vec![
        in_words(queue, id, State::Dead, &Why::Failed),
        v1::Reason { code: Code::Finished.into(), why: escape(&why).into_owned(), remedy },
    ])
}

fn pending_undos(run: &Run) -> usize {
    run.pending_undos_of_job().count()
}

/// A job that has stopped without a rollback, although it has something to undo.
pub fn why_not_undone(queue: &str, id: &str, state: State, run: &Run) -> Option<v1::Reason> {
    let (pending, package) = (pending_undos(run), arguments(queue, id));
    if state == State::Dead && run.rollback_waits() {
        let why = "it was cancelled, but cannot return to its queue for the rollback yet".to_owned();
        let remedy = "wait until no worker holds its dead letter and its unique key is free, or create its queue again";
        return Some(v1::Reason { code: Code::Finished.into(), why, remedy: remedy.to_owned() });
    }
    if pending == 0 || !state.is_finished() || state == State::Completed || run.rollback_of_job().is_some() {
        return None;
    }
    let remedy = match state {
        State::Dead => format!(
            "until it is retried or rolled back, a purge and keep_dead spare it; to roll it back: wharf cancel {package}"
        ),
        _ => format!("compensate for its steps by hand; see: wharf steps {package}"),
    };
    let why = format!("it has {} that did not run, because no rollback has started", count(pending, "undo"));
    Some(v1::Reason { code: Code::Finished.into(), why, remedy })
}

/// The rollback of a job in this state, if one has started.
pub fn why_rolled_back(queue: &str, id: &str, state: State, run: &Run) -> Option<v1::Reason> {
    let (entry, package) = (run.rollback_of_job()?, arguments(queue, id));
    let (left, see) = (count(pending_undos(run), "undo"), format!("wharf steps {package}"));
    let (code, what, remedy) = match state {
        _ if entry.status() == Status::Completed => (Code::Finished, "it was rolled back".to_owned(), see),
        State::Dead => (
            Code::Finished,
            format!("its rollback has stopped with {left} left"),
            format!("fix the cause, then resume the rollback: wharf retry {package}"),
        ),
        _ if state.is_finished() => (Code::Finished, format!("its rollback was ended with {left} left"), see),
        _ => (Code::Suspended, format!("it is being rolled back, with {left} left"), see),
    };
    let why = if entry.error.is_empty() { what } else { format!("{what}; the cause of the rollback: {}", entry.error) };
    Some(v1::Reason { code: code.into(), why: escape(&why).into_owned(), remedy })
}

pub fn why_not_rolled_back((AwaitedChild { queue, id, .. }, effects): (&AwaitedChild, ChildEffects)) -> v1::Reason {
    let (child, named) = (format!("its child `{id}` of queue `{queue}`"), arguments(queue, id));
    let roll_back = format!("to roll the child back: wharf cancel {named}");
    let (why, remedy) = match effects {
        ChildEffects::Dead => (format!("{child} is dead, and has undos that did not run"), roll_back),
        ChildEffects::Running => (format!("{child} has undos, and is still running"), roll_back),
        _ => (
            format!("the rollback of {child} has failed or cannot start yet, so that child still has effects"),
            format!("see the child: wharf explain {named}"),
        ),
    };
    v1::Reason { code: Code::Finished.into(), why: escape(&why).into_owned(), remedy }
}

/// The parent of a dead child. `is_readable`: the caller may know its name.
pub fn why_awaited(queue: &str, id: &str, run: &Run, parent: &Parent, is_readable: bool) -> v1::Reason {
    let (name, explain) = match is_readable {
        true => (
            format!("`{}/{}`", parent.queue, parent.id),
            format!("see the parent: wharf explain {}", arguments(parent.queue.as_str(), &parent.id.text())),
        ),
        false => ("a job in a queue that you may not read".to_owned(), "ask the parent's owner".to_owned()),
    };
    let (why, remedy) = match parent.has_moved_on {
        _ if run.is_unwanted() => {
            (format!("it is a child of {name}, and was cancelled, so it never runs forward again"), explain)
        }
        true => (
            format!(
                "it is a child of {name}, which has moved on and may have compensated for it, so a bulk retry skips it"
            ),
            match pending_undos(run) {
                0 => format!("{explain}; if it should not run: wharf purge {queue} --id={}", shell_quote(id)),
                _ => explain,
            },
        ),
        false if run.rollback_of_job().is_some() => (format!("it is a child of {name}"), explain),
        false => (format!("it is a child of {name}, whose retry also retries it"), explain),
    };
    v1::Reason { code: Code::Finished.into(), why: escape(&why).into_owned(), remedy }
}

/// What else the reader should know: a cancellation, failures that the handler has not acted on, and messages that were never read.
pub fn remarks(queue: &str, id: &str, state: State, run: &Run) -> Vec<v1::Reason> {
    let (package, is_withheld) = (arguments(queue, id), run.withheld());
    let reason = |code: Code, why: String, command| v1::Reason {
        code: code.into(),
        why: escape(&why).into_owned(),
        remedy: format!("{command} {package}"),
    };
    if state.is_finished() {
        let unread = Some(run.messages().count()).filter(|unread| *unread > 0);
        let why = unread.map(|unread| format!("it has {}", count(unread, "unread message")));
        return why.map(|why| reason(Code::Finished, why, "wharf steps")).into_iter().collect();
    }
    let cancellation = run.cancellation().filter(|_| run.rollback().is_none()).map(|entry| {
        let until = time(Wall(entry.due));
        if pending_undos(run) > 0 {
            let why = format!("it is being cancelled, and rolls back at its next step or wait; it has until {until}");
            return reason(Code::Suspended, why, "wait, and see: wharf steps");
        }
        let state = match entry.status() == Status::Pending && !run.is_cancelling() {
            true => "but is not interrupted while it may be compensating a failure; it has",
            false => "and can clean up",
        };
        let why = format!("it is being cancelled, {state} until {until}");
        reason(Code::Suspended, why, "wait, or cancel it now: wharf cancel")
    });
    let failure = run.for_handler().find_map(|step| match step.status() {
        _ if is_withheld(step) => Some((step, "the handler gets the error once its other children have finished")),
        Status::Pending if step.order != 0 && run.suspension.is_some() => {
            Some((step, "the handler waits for other steps first"))
        }
        _ => None,
    });
    let failure = failure
        .map(|(step, next)| reason(Code::Suspended, format!("step `{}` has failed; {next}", step.name), "wharf steps"));
    let is_read =
        |signal: &DurableStep| run.for_handler().any(|step| step.kind() == Kind::Wait && step.signal == signal.name);
    let is_waiting = run.suspension.is_some() && run.rollback().is_none();
    let unread =
        run.for_handler().find(|step| is_waiting && step.kind() == Kind::Signal && !is_read(step)).map(|signal| {
            let why = format!(
                "its signal `{}` is unread, because the handler did not wait for that when it last ran",
                signal.name
            );
            reason(Code::Suspended, why, "if newer code waits for it, run the handler again: wharf wake")
        });
    cancellation.into_iter().chain(failure).chain(unread).collect()
}
