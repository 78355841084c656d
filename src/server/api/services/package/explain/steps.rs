//! Explains what a package's steps wait for.

use wharf_base::proto::text::escape;
use wharf_base::proto::v1;
use wharf_base::proto::v1::reason::Code;
use wharf_base::types::{State, Wall};
use wharf_machine::explain::Why;
use wharf_machine::steps::{DurableStep, Kind, Run, Status};

use super::{arguments, count, in_words, time};
use crate::api::text::shell_quote;

pub fn why_suspended(queue: &str, id: &str, run: &Run) -> Option<Vec<v1::Reason>> {
    const MAX_SHOWN: usize = 10;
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
            format!("its handler has snoozed it until {until}"),
            format!("wait, or run: wharf retry --now {package}"),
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

/// A DEAD package whose handler continued after a failed step.
pub fn why_final(queue: &str, id: &str, run: &Run) -> Option<Vec<v1::Reason>> {
    let step = run.for_handler().find(|step| step.kind() == Kind::Run && step.status() == Status::Failed)?;
    let why = format!("a retry does not repeat step `{}`, because the handler continued after its failure", step.name);
    let remedy = format!(
        "to repeat it and the later steps: wharf retry --from-step={} {}",
        shell_quote(&step.name),
        arguments(queue, id)
    );
    Some(vec![
        in_words(queue, id, State::Dead, &Why::Failed),
        v1::Reason { code: Code::Finished.into(), why: escape(&why).into_owned(), remedy },
    ])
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
    let cancellation = run.cancellation().map(|entry| {
        let state = match entry.status() == Status::Pending && !run.is_cancelling() {
            true => "but is not interrupted while it may be compensating a failure; it has",
            false => "and can clean up",
        };
        let why = format!("it is being cancelled, {state} until {}", time(Wall(entry.due)));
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
    cancellation.into_iter().chain(failure).collect()
}
