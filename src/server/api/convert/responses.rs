//! Answers of which a stream gives hundreds at once: written as soon as their requests are read, without making
//! messages of them first.
//!
//! Invariant: a client reads what the messages would have told it.

use prost::Message;
use wharf_base::proto::v1;
use wharf_base::proto::write::{bytes, bytes_len, head, number, number_len};

use crate::api::errors::{self, BatchBudget, Refusal};
use crate::dispatch::Settled;

/// What an answer takes that names a package by a UUID, in a queue whose name is not long.
const ANSWER_BYTES: usize = 80;

/// Room for the answers to so many settlements.
pub fn with_capacity(settlements: usize) -> Settled {
    Settled { written: Vec::with_capacity(settlements * ANSWER_BYTES), ..Settled::default() }
}

/// Adds a settlement that is taken unless something is said against it, as its client names it.
pub fn taken(queue: &str, id: &str, fence: u64, Settled { count, written, .. }: &mut Settled) {
    let (queue, id) = (queue.as_bytes(), id.as_bytes());
    head(1, bytes_len(queue) + bytes_len(id) + number_len(fence), written);
    bytes(1, queue, written);
    bytes(2, id, written);
    number(3, fence, written);
    *count += 1;
}

/// The outcomes of settlements, for their worker. `on_refusal` gets the fence of each refused one.
pub fn outcomes(settled: Settled, on_refusal: impl Fn(u64, &Refusal)) -> v1::Settled {
    if settled.refused.is_empty() {
        return v1::Settled::written(settled.written);
    }
    let mut told = v1::Settled::decode(&settled.written[..]).expect("it was written here");
    let mut budget = BatchBudget::default();
    for (place, refusal) in settled.refused {
        let v1::Outcome { queue, id, status, fence } = &mut told.outcomes[place];
        let refusal = Refusal::from(&*refusal);
        on_refusal(*fence, &refusal);
        budget.fit(queue, id, status.insert(errors::message(refusal)));
    }
    told
}

/// Shortens the errors among submit results, so that the response fits a default gRPC client's message limit.
pub fn bounded(mut results: Vec<v1::SubmitResult>) -> Vec<v1::SubmitResult> {
    let mut budget = BatchBudget::default();
    for v1::SubmitResult { queue, id, error, .. } in &mut results {
        if let Some(error) = error {
            budget.fit(queue, id, error);
        }
    }
    results
}

/// The results of one request to submit, in the order of its packages.
#[derive(Default)]
pub struct Results {
    /// As fields of the stream's answer, for as long as there is nothing to tell but names.
    written: Vec<u8>,
    /// All of them, else.
    told: Vec<v1::SubmitResult>,
}

impl Results {
    /// Of so many packages.
    pub fn with_capacity(packages: usize) -> Self {
        Self { written: Vec::with_capacity(packages * ANSWER_BYTES), told: Vec::new() }
    }

    /// Adds a package that is taken unless something is said against it.
    pub fn taken(&mut self, queue: &str, id: &str) {
        if self.told.is_empty() {
            let (queue, id) = (queue.as_bytes(), id.as_bytes());
            head(2, bytes_len(queue) + bytes_len(id), &mut self.written);
            bytes(1, queue, &mut self.written);
            bytes(2, id, &mut self.written);
        } else {
            self.told.push(v1::SubmitResult { queue: queue.to_owned(), id: id.to_owned(), ..Default::default() });
        }
    }

    /// All, for who has more to tell or to ask.
    pub fn told(&mut self) -> &mut Vec<v1::SubmitResult> {
        if !self.written.is_empty() {
            let written = std::mem::take(&mut self.written);
            self.told = v1::SubmitStreamResponse::decode(&written[..]).expect("it was written here").results;
        }
        &mut self.told
    }

    /// The answer to a request of a stream.
    pub fn answer(self, seq: u64, revision: u64) -> v1::SubmitStreamResponse {
        let mut answer = match self.told.is_empty() {
            true => v1::SubmitStreamResponse::written(self.written),
            false => bounded(self.told).into(),
        };
        answer.seq = seq;
        answer.revision = revision;
        answer
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::dispatch;
    use crate::raft::handle::ProposeError;

    #[test]
    fn outcomes_are_written_as_the_messages_would_be() {
        let long = "ü".repeat(100);
        let refusal = Arc::new(dispatch::Refusal::Propose(ProposeError::DiskFull));
        for refused in [vec![], vec![2], vec![0, 1, 2]] {
            let ids = ["a", long.as_str(), ""];
            let mut settled = with_capacity(ids.len());
            ids.iter().for_each(|id| taken("jobs", id, 300, &mut settled));
            settled.refused = refused.iter().map(|place| (*place, refusal.clone())).collect();
            let known = ids.iter().enumerate().map(|(place, id)| v1::Outcome {
                queue: "jobs".into(),
                id: (*id).into(),
                fence: 300,
                status: refused.contains(&place).then(|| errors::message(Refusal::from(&*refusal))),
            });
            let known = v1::Settled::from(known.collect::<Vec<_>>());
            assert_eq!(outcomes(settled, |_, _| {}).encode_to_vec(), known.encode_to_vec());
        }
    }

    #[test]
    fn results_are_read_as_they_were_written_or_told() {
        let results = || {
            let mut results = Results::with_capacity(2);
            results.taken("jobs", "a");
            results.taken("jobs", "b");
            results
        };
        let read = |results: Results| {
            let answer = v1::SubmitStreamResponse::decode(&results.answer(7, 9).encode_to_vec()[..]).unwrap();
            assert_eq!((answer.seq, answer.revision), (7, 9));
            answer.results
        };
        let result =
            |id: &str, duplicate| v1::SubmitResult { queue: "jobs".into(), id: id.into(), duplicate, error: None };
        assert_eq!(read(results()), [result("a", false), result("b", false)]);
        let mut changed = results();
        changed.told()[1].duplicate = true;
        changed.taken("jobs", "c");
        assert_eq!(read(changed), [result("a", false), result("b", true), result("c", false)]);
        assert_eq!(read(Results::default()), []);
    }

    #[test]
    fn a_full_batch_of_refused_settlements_fits_a_default_client() {
        let count = wharf_base::types::limits::MAX_SETTLEMENTS_A_MESSAGE;
        let fields = vec![("id".to_owned(), "x".repeat(400)); 10];
        let refusal = Arc::new(dispatch::Refusal::Fields { fields, not_yet: false });
        let mut settled = with_capacity(count);
        (0..count).for_each(|_| taken("jobs", &"i".repeat(5_000), 1, &mut settled));
        settled.refused = (0..count).map(|place| (place, refusal.clone())).collect();
        let told = outcomes(settled, |_, _| {});
        assert!(told.encoded_len() < 4 << 20, "{} bytes", told.encoded_len());
        let last = told.outcomes[count - 1].status.clone().expect("an error");
        assert_eq!(errors::reason(&errors::of_message(last)).as_deref(), Some("BAD_FIELD"));
    }
}
