//! An unconfirmed package of a submitter, and the way its outcome returns to the caller.

use std::panic::{AssertUnwindSafe, catch_unwind};

use tokio::sync::oneshot;
use tokio::time::Instant;
use wharf_base::types::fetch::fetch_line;

use super::order::{Keys, Stopped};
use crate::{Error, NewPackage, Submitted, SubmittedRef};

/// Callback that receives the outcome in the submitter's task.
pub(super) type Then = Box<dyn FnOnce(Result<SubmittedRef<'_>, Error>) + Send>;

/// Where to deliver a package's outcome.
pub(super) enum Answer {
    Ticket(oneshot::Sender<Result<Submitted, Error>>),
    Then(Then),
}

/// A package in the inbox.
pub(super) struct Arrived {
    pub package: Box<NewPackage>,
    pub keys: Keys,
    pub answer: Answer,
}

/// An unconfirmed package. Code that drops one must free its window slot with `Receiver::free_slots`.
pub(super) struct Waiting {
    pub package: Box<NewPackage>,
    pub keys: Keys,
    /// Position in submission order.
    pub position: u64,
    /// None once the caller has received an outcome.
    pub answer: Option<Answer>,
    pub deadline: Instant,
    /// It is not sent again, whatever happens to earlier packages.
    pub is_final: bool,
    /// The retryable error of the last attempt.
    pub refusal: Option<Error>,
    /// An earlier attempt may have been applied.
    pub unknown: bool,
}

/// The confirmations since the deadlines were last extended.
#[derive(Clone, Copy)]
pub(super) struct Progress {
    /// The earliest package among them.
    pub position: u64,
    /// One timeout after the latest of them.
    pub deadline: Instant,
}

impl Waiting {
    /// The timeout restarts whenever an earlier package is confirmed.
    pub fn extend(&mut self, progress: Option<Progress>) {
        if let Some(progress) = progress.filter(|progress| progress.position < self.position && !self.is_final) {
            self.deadline = self.deadline.max(progress.deadline);
        }
    }

    /// Makes the next `Backlog::expire` fail the package.
    pub fn give_up(&mut self, now: Instant) {
        (self.deadline, self.is_final) = (now, true);
    }

    pub fn answer(&mut self, result: Result<SubmittedRef<'_>, Error>) {
        let result = result.map_err(|error| error.or_unknown(self.unknown));
        match self.answer.take() {
            // The caller may have dropped the ticket.
            Some(Answer::Ticket(answer)) => drop(answer.send(result.map(Submitted::from))),
            Some(Answer::Then(then)) => catch_unwind(AssertUnwindSafe(|| then(result))).unwrap_or_else(|_| {
                // The panic hook has reported the message and location.
                tracing::error!("a callback of `submit_then` panicked");
            }),
            None => {}
        }
    }

    /// Prefetches the callback, which was last accessed a Raft round trip ago.
    pub fn fetch(&self) {
        if let Some(Answer::Then(then)) = &self.answer {
            fetch_line(std::ptr::from_ref(&**then).cast::<u8>());
        }
    }

    /// Fails the package with its last refusal, or else the one that `delayed` it, and stops its keys.
    pub fn expire(&mut self, delayed: Option<&Error>, stopped: &mut Stopped) {
        let refusal = self.refusal.take().or_else(|| delayed.cloned());
        let error = refusal.unwrap_or_else(|| Error::unreachable("no node confirmed the package before its deadline"));
        stopped.stop(&self.keys, &error);
        self.answer(Err(error));
    }
}
