//! A package between its caller and its answer.

use std::panic::{AssertUnwindSafe, catch_unwind};

use tokio::sync::oneshot;
use tokio::time::Instant;
use wharf_base::types::fetch::fetch_line;

use super::wire::Kept;
use crate::{Error, Submitted, Taken};

/// Told of an answer where it arrives.
pub(super) type Then = Box<dyn FnOnce(Result<Taken<'_>, Error>) + Send>;

/// Where an answer goes.
pub(super) enum Answer {
    Ticket(oneshot::Sender<Result<Submitted, Error>>),
    Then(Then),
}

/// A package that was handed in.
pub(super) struct Arrived {
    pub package: Kept,
    pub answer: Answer,
}

/// A package of which the cluster has not answered. Whoever drops one gives its room back (`Outlet::make_room`).
pub(super) struct Waiting {
    pub package: Kept,
    /// None: its time was over, and whoever waited knows that.
    pub answer: Option<Answer>,
    pub deadline: Instant,
    /// An earlier try may have been carried out.
    pub unknown: bool,
}

impl Waiting {
    pub fn answer(&mut self, result: Result<Taken<'_>, Error>) {
        let result = result.map_err(|error| error.or_unknown(self.unknown));
        match self.answer.take() {
            // Whoever dropped the ticket does not want to know.
            Some(Answer::Ticket(answer)) => drop(answer.send(result.map(Submitted::from))),
            Some(Answer::Then(then)) => catch_unwind(AssertUnwindSafe(|| then(result))).unwrap_or_else(|_| {
                // What it said, and where, the panic hook has told.
                tracing::error!("a callback of `submit_then` panicked");
            }),
            None => {}
        }
    }

    /// Asks for the memory of whoever is to be told: it was last touched a round of Raft ago.
    pub fn fetch(&self) {
        if let Some(Answer::Then(then)) = &self.answer {
            fetch_line(std::ptr::from_ref(&**then).cast::<u8>());
        }
    }

    pub fn expire(&mut self) {
        self.answer(Err(Error::unreachable("no node confirmed the package before its deadline")));
    }
}
