//! Why a package is not being worked on, in plain words, and what would change it.

use wharf_base::proto::v1::reason::Code;
use wharf_base::proto::v1::{self};
use wharf_base::types::State;
use wharf_machine::explain::Why;

use crate::api::admission::validate::{At, Problems};
use crate::api::errors::Refusal;
use crate::api::request::authorize::Action;
use crate::api::request::context::Call;
use crate::api::request::forward::{Place, Rpc};
use crate::api::{Core, convert};

impl Rpc for v1::ExplainPackageRequest {
    const ACTION: Action = Action::Read;

    fn place(&self) -> Place {
        Place::LeaderRead
    }

    async fn run(&self, core: &Core, call: &Call) -> Result<Self::Response, Refusal> {
        let mut problems = Problems::default();
        let queue = problems.queue(At::Top, "queue", &self.queue);
        problems.id(At::Top, &self.id);
        problems.check()?;
        let (explained, revision) = core.read(false, call, |machine| machine.explain(&queue, &self.id)).await?;
        let explained = explained?;
        let state = explained.state;
        let reasons = explained.reasons.iter().map(|why| in_words(&queue, &self.id, state, why)).collect();
        Ok(v1::ExplainPackageResponse { state: state as i32, reasons, revision: revision.0 })
    }
}

fn in_words(queue: &str, id: &str, state: State, why: &Why) -> v1::Reason {
    let (code, text, remedy) = match why {
        Why::Finished => {
            let text = match state {
                State::Completed => "it was completed",
                State::Cancelled => "it was cancelled",
                State::Expired => "its time was over before a worker had it",
                _ => "it failed for good, and is gone",
            };
            let remedy = format!("`wharf get {queue} {id}` shows it; it can be submitted anew with another id");
            (Code::Finished, text.to_owned(), remedy)
        }
        Why::Failed => (
            Code::Finished,
            "it failed for good".to_owned(),
            format!("`wharf get {queue} {id}` tells what failed; once that is mended: wharf retry {queue} {id}"),
        ),
        Why::Moved { to } => (
            Code::Finished,
            format!("it failed for good, and lives on as `{to}` among the dead letters"),
            "`wharf queue redrive` with the name of that queue brings its dead letters back".to_owned(),
        ),
        Why::InHand { worker, until } => (
            Code::InHand,
            format!("worker `{worker}` works on it; its lease lasts until {} unless it is extended", time(*until)),
            "wait for it, or cancel the package: its worker is told to stop".to_owned(),
        ),
        Why::Prefetched { worker, before } => (
            Code::Prefetched,
            format!("worker `{worker}` has it, and {before} before it"),
            "a worker with less `max_in_flight`, or more `concurrency`, begins sooner what it holds; what it holds too long is \
             given to others by itself"
                .to_owned(),
        ),
        Why::Backoff { until, attempts } => (
            Code::Backoff,
            format!("{} failed; the next begins after {}", count(*attempts as usize, "attempt"), time(*until)),
            format!("a shorter `backoff` of the queue acts from the next failure on; `wharf get {queue} {id}` tells what failed"),
        ),
        Why::NotBefore { until } => (
            Code::NotBefore,
            format!("it is scheduled, not before {}", time(*until)),
            "wait, or cancel it and submit another".to_owned(),
        ),
        Why::QueuePaused => (
            Code::QueuePaused,
            format!("queue `{queue}` is paused"),
            format!("wharf queue resume {queue}"),
        ),
        Why::QueueDeleting => (
            Code::QueueDeleting,
            format!("queue `{queue}` is being deleted, and the package with it"),
            "submit it to another queue".to_owned(),
        ),
        Why::QueueCap { limit } => (
            Code::QueueCap,
            format!("as many packages of the queue are in workers' hands as its `max_in_flight` allows: {limit}"),
            format!("wait for one to end, or raise it: wharf queue update {queue} --max-in-flight N"),
        ),
        Why::NoWorkers => (
            Code::NoWorkers,
            format!("no worker subscribes to queue `{queue}`"),
            format!("start one: wharf work --queue {queue} --exec CMD"),
        ),
        Why::KindNotTaken { kind, workers } => (
            Code::KindNotTaken,
            format!("{} to the queue, none takes the kind `{kind}`", who(*workers, "subscribes", "subscribe")),
            format!("start one that does: wharf work --queue {queue} --kind '{kind}' --exec CMD"),
        ),
        Why::Detached { workers } => (
            Code::Detached,
            format!("{} would take it, and cannot be reached", count(*workers, "worker")),
            "see whether they run and reach the cluster; they are forgotten after `session_grace`".to_owned(),
        ),
        Why::BetweenCalls { workers } => (
            Code::BetweenCalls,
            who(
                *workers,
                "would take it, and works by calls: none is under way",
                "would take it, and work by calls: none is under way",
            ),
            format!("wait for the next call, or start another worker: wharf work --queue {queue} --exec CMD"),
        ),
        Why::Draining { workers } => (
            Code::Draining,
            who(*workers, "would take it, and finishes and leaves", "would take it, and finish and leave"),
            format!("start another: wharf work --queue {queue} --exec CMD"),
        ),
        Why::Silent { workers } => (
            Code::Silent,
            who(
                *workers,
                "let a lease run out, and gets nothing until it is heard from",
                "let a lease run out, and get nothing until they are heard from",
            ),
            "see whether it hangs; restart it, or give its work a longer lease".to_owned(),
        ),
        Why::NoCredit { workers } => (
            Code::NoCredit,
            who(
                *workers,
                "would take it, and holds as much as it asked for",
                "would take it, and hold as much as they asked for",
            ),
            "wait, start more workers, or give them more `max_in_flight` or `concurrency`".to_owned(),
        ),
        Why::Suspect { workers } => (
            Code::Suspect,
            format!(
                "it was in hand when a worker died; {}: one at a time, so that the guilty one is found",
                who(
                    *workers,
                    "would take it, and holds another such package",
                    "would take it, and hold one such package each"
                )
            ),
            "wait for the other one to end, or start more workers".to_owned(),
        ),
        Why::Behind { higher, older } => (
            Code::Behind,
            format!("{higher} of higher priority go before it, and {older} that came before it with its own"),
            "start more workers, or submit it with a higher priority".to_owned(),
        ),
        Why::Next => (Code::Next, "nothing stands in its way: it is the next".to_owned(), "wait".to_owned()),
    };
    v1::Reason { code: code as i32, why: text, remedy }
}

fn count(number: usize, what: &str) -> String {
    format!("{number} {what}{}", if number == 1 { "" } else { "s" })
}

/// What one worker does, or what several do.
fn who(workers: usize, one: &str, several: &str) -> String {
    format!("{} {}", count(workers, "worker"), if workers == 1 { one } else { several })
}

fn time(at: wharf_base::types::Wall) -> String {
    convert::timestamp(at).to_string()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_has_ended_says_how_to_begin_anew() {
        let remedy = |state, why| in_words("jobs", "a", state, &why).remedy;
        for state in [State::Completed, State::Cancelled, State::Expired, State::Dead] {
            assert!(remedy(state, Why::Finished).contains("another id"), "{state:?}");
        }
        assert!(remedy(State::Dead, Why::Failed).ends_with("wharf retry jobs a"));
        assert!(remedy(State::Dead, Why::Moved { to: "dead/a#7".into() }).contains("wharf queue redrive"));
    }

    #[test]
    fn one_worker_and_several_are_told_of_in_plain_words() {
        let why = |why| in_words("jobs", "a", State::Ready, &why).why;
        assert_eq!(why(Why::NoCredit { workers: 1 }), "1 worker would take it, and holds as much as it asked for");
        assert_eq!(why(Why::NoCredit { workers: 3 }), "3 workers would take it, and hold as much as they asked for");
        let between = why(Why::BetweenCalls { workers: 1 });
        assert_eq!(between, "1 worker would take it, and works by calls: none is under way");
    }
}
