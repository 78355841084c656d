//! Explains the records of a job that has moved, and stranded packages.

use wharf_base::proto::text::escape;
use wharf_base::proto::v1;
use wharf_base::proto::v1::reason::Code;
use wharf_base::types::State;
use wharf_base::types::permission::Action;
use wharf_machine::Machine;
use wharf_machine::job::Job;
use wharf_machine::view::{Input, PackageView};

use super::{arguments, count};
use crate::api::request::Call;
use crate::api::services::job::follow;

/// None: the named record is the whole story.
pub(super) fn why_finished(machine: &Machine, call: &Call, job: &Job<'_>, queue: &str, id: &str) -> Option<v1::Reason> {
    let named = arguments(queue, id);
    let PackageView { queue: now_in, id: now_as, state, moved_to, body, .. } = &job.current;
    let (place, current) = (format!("`{now_in}/{now_as}`"), arguments(now_in.as_str(), &now_as.text()));
    let (why, remedy) = if let Some(input) = job.dead_dependency {
        (
            format!(
                "it was cancelled because its dependency `{}` of queue `{}` failed, and returns when that does",
                input.id, input.queue
            ),
            how_to_retry(machine, call, input),
        )
    } else if job.is_stranded {
        (
            "its dead dependency was retried, but another package had its unique key".to_owned(),
            format!("cancel it, or run once the key is free: wharf retry {named}"),
        )
    } else if let Some(to) = moved_to.clone().filter(|to| *state == State::Dead && is_waiting_letter(machine, call, to))
    {
        return Some(super::in_words(queue, id, State::Dead, &super::Why::Moved { to }));
    } else if job.current.has_unknown_outcome() {
        (
            "the job died, and its last record was removed, was moved before an upgrade, or is in a queue that you may not read".to_owned(),
            format!(
                "a copy may have run since; see the history of any queue that it moved to, and: wharf history {queue}"
            ),
        )
    } else if moved_to.is_some() || (body.is_none() && *state == State::Dead) {
        (
            "the job failed permanently, and was removed or is in a dead-letter queue that you may not read".to_owned(),
            format!("see the failure with: wharf get {named}"),
        )
    } else if body.is_none() && current == named {
        return Some(super::in_words(queue, id, *state, &super::Why::Finished));
    } else if body.is_none() {
        (
            format!("the job continued as {place}, which is {} and has been removed", state.as_str()),
            format!("to inspect it: wharf get {named}"),
        )
    } else if current == named {
        return None;
    } else if job.retry_in.is_some() && *state == State::Dead {
        (
            format!("the job has failed permanently again, as {place}"),
            format!("fix the cause, then run: wharf retry {named}"),
        )
    } else if job.retry_in.is_some() {
        let to = format!("{now_in}/{now_as}").into();
        return Some(super::in_words(queue, id, State::Dead, &super::Why::Moved { to }));
    } else if job.state == State::Dead {
        let fate = if state.is_finished() { "was consumed or cancelled" } else { "is leased to a worker" };
        (
            format!("the job failed permanently, and its dead letter {place} {fate}"),
            format!("to inspect that: wharf get {current}"),
        )
    } else {
        (
            format!("the job continued as {place}, which is {}", state.as_str()),
            format!("to inspect it: wharf get {named}"),
        )
    };
    Some(v1::Reason { code: Code::Finished.into(), why: escape(&why).into_owned(), remedy })
}

/// A dead letter from version 0.1 is no record of its job, and is found only by its `QUEUE/ID`.
fn is_waiting_letter(machine: &Machine, call: &Call, name: &str) -> bool {
    name.match_indices('/').take(2).map(|(at, _)| (&name[..at], &name[at + 1..])).any(|(queue, id)| {
        call.grant().allows(Action::Read, queue)
            && follow(machine, call, queue, id)
                .is_ok_and(|job| job.original.is_none() && job.retry_in.is_some_and(|to| to.as_str() != queue))
    })
}

fn how_to_retry(machine: &Machine, call: &Call, dependency: &Input) -> String {
    let name = match machine.displaced_dependency(dependency) {
        None => arguments(dependency.queue.as_str(), &dependency.id),
        Some(copy) if call.grant().allows(Action::Read, copy.queue.as_str()) => {
            arguments(copy.queue.as_str(), &copy.id.text())
        }
        Some(_) => {
            return "that one is in a queue that you may not read, and another package has taken its id".to_owned();
        }
    };
    format!("see how to retry that one: wharf explain {name}")
}

/// A dead-letter queue usually has no workers, and starting one would consume the job. So if the package is a waiting dead letter,
/// this keeps only the first reason, advises a retry instead, and returns true.
pub(super) fn note_dead_letter(
    machine: &Machine,
    call: &Call,
    queue: &str,
    id: &str,
    reasons: &mut Vec<v1::Reason>,
) -> bool {
    let Some(job) = follow(machine, call, queue, id).ok().filter(|job| job.retry_in.is_some()) else { return false };
    let attempts = job.current.body.as_ref().and_then(|body| body.labels().find(|(key, _)| **key == *"wharf.attempts"));
    let attempts = attempts.and_then(|(_, attempts)| attempts.parse().ok());
    let after = attempts.map(|attempts| format!(" after {}", count(attempts, "attempt"))).unwrap_or_default();
    reasons.truncate(1);
    for reason in reasons {
        reason.why = format!("the job failed permanently{after}, and waits as a dead letter; {}", reason.why);
        reason.remedy = format!("fix the cause, then send it back: wharf retry {}", arguments(queue, id));
    }
    true
}
