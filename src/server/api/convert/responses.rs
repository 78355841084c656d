//! Encodes the per-package results of submits and settlements while their requests are read, without building messages
//! first.
//!
//! A stream returns hundreds of results at once. The bytes decode to the same messages that prost would have encoded.

use prost::Message;
use wharf_base::proto::v1;
use wharf_base::proto::write::{bytes, bytes_len, head, number, number_len};

use crate::api::errors::{self, BatchBudget, Refusal};
use crate::dispatch::Settled;

/// The encoded size of a result with a UUID and a short queue name.
const RESULT_BYTES: usize = 80;

/// Preallocates for this many settlements.
pub fn with_capacity(settlements: usize) -> Settled {
    Settled { written: Vec::with_capacity(settlements * RESULT_BYTES), ..Settled::default() }
}

/// Appends a successful outcome, with the queue and id as the client sent them. A refusal can be added later.
pub fn push_ok(queue: &str, id: &str, fence: u64, Settled { count, written, .. }: &mut Settled) {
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
    let mut decoded = v1::Settled::decode(&settled.written[..]).expect("this module encoded it");
    let mut budget = BatchBudget::default();
    for (index, refusal) in settled.refused {
        let v1::Outcome { queue, id, status, fence } = &mut decoded.outcomes[index];
        let refusal = Refusal::from(&*refusal);
        on_refusal(*fence, &refusal);
        budget.fit(queue, id, status.insert(errors::message(refusal)));
    }
    decoded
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

/// The results of one submit request, in the order of its packages.
#[derive(Default)]
pub struct Results {
    /// Encoded fields of a `SubmitStreamResponse`, used while every result is only a queue and an id.
    written: Vec<u8>,
    /// All results, once any of them needs more than that.
    decoded: Vec<v1::SubmitResult>,
}

impl Results {
    pub fn with_capacity(packages: usize) -> Self {
        Self { written: Vec::with_capacity(packages * RESULT_BYTES), decoded: Vec::new() }
    }

    /// Appends a successful result. An error can be added later.
    pub fn push_ok(&mut self, queue: &str, id: &str) {
        if self.decoded.is_empty() {
            let (queue, id) = (queue.as_bytes(), id.as_bytes());
            head(2, bytes_len(queue) + bytes_len(id), &mut self.written);
            bytes(1, queue, &mut self.written);
            bytes(2, id, &mut self.written);
        } else {
            self.decoded.push(v1::SubmitResult { queue: queue.to_owned(), id: id.to_owned(), ..Default::default() });
        }
    }

    /// Decodes the results if necessary, so that they can be read or changed.
    pub fn decoded(&mut self) -> &mut Vec<v1::SubmitResult> {
        if !self.written.is_empty() {
            let written = std::mem::take(&mut self.written);
            self.decoded = v1::SubmitStreamResponse::decode(&written[..]).expect("this module encoded it").results;
        }
        &mut self.decoded
    }

    /// The response to a streamed request.
    pub fn into_response(self, seq: u64, revision: u64) -> v1::SubmitStreamResponse {
        let mut response = match self.decoded.is_empty() {
            true => v1::SubmitStreamResponse::written(self.written),
            false => bounded(self.decoded).into(),
        };
        response.seq = seq;
        response.revision = revision;
        response
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::dispatch;
    use crate::raft::handle::ProposeError;

    #[test]
    fn outcomes_encode_like_their_messages() {
        let long = "ü".repeat(100);
        let refusal = Arc::new(dispatch::Refusal::Propose(ProposeError::DiskFull));
        for refused in [vec![], vec![2], vec![0, 1, 2]] {
            let ids = ["a", long.as_str(), ""];
            let mut settled = with_capacity(ids.len());
            ids.iter().for_each(|id| push_ok("jobs", id, 300, &mut settled));
            settled.refused = refused.iter().map(|index| (*index, refusal.clone())).collect();
            let expected = ids.iter().enumerate().map(|(index, id)| v1::Outcome {
                queue: "jobs".into(),
                id: (*id).into(),
                fence: 300,
                status: refused.contains(&index).then(|| errors::message(Refusal::from(&*refusal))),
            });
            let expected = v1::Settled::from(expected.collect::<Vec<_>>());
            assert_eq!(outcomes(settled, |_, _| {}).encode_to_vec(), expected.encode_to_vec());
        }
    }

    #[test]
    fn results_decode_the_same_in_both_forms() {
        let results = || {
            let mut results = Results::with_capacity(2);
            results.push_ok("jobs", "a");
            results.push_ok("jobs", "b");
            results
        };
        let read = |results: Results| {
            let response = v1::SubmitStreamResponse::decode(&results.into_response(7, 9).encode_to_vec()[..]).unwrap();
            assert_eq!((response.seq, response.revision), (7, 9));
            response.results
        };
        let result =
            |id: &str, duplicate| v1::SubmitResult { queue: "jobs".into(), id: id.into(), duplicate, error: None };
        assert_eq!(read(results()), [result("a", false), result("b", false)]);
        let mut changed = results();
        changed.decoded()[1].duplicate = true;
        changed.push_ok("jobs", "c");
        assert_eq!(read(changed), [result("a", false), result("b", true), result("c", false)]);
        assert_eq!(read(Results::default()), []);
    }

    #[test]
    fn a_full_batch_of_refused_settlements_fits_a_default_client() {
        let count = wharf_base::types::limits::MAX_SETTLEMENTS_PER_MESSAGE;
        let fields = vec![("id".to_owned(), "x".repeat(400)); 10];
        let refusal = Arc::new(dispatch::Refusal::Fields { fields, not_yet: false });
        let mut settled = with_capacity(count);
        (0..count).for_each(|_| push_ok("jobs", &"i".repeat(5_000), 1, &mut settled));
        settled.refused = (0..count).map(|index| (index, refusal.clone())).collect();
        let decoded = outcomes(settled, |_, _| {});
        assert!(decoded.encoded_len() < 4 << 20, "{} bytes", decoded.encoded_len());
        let last = decoded.outcomes[count - 1].status.clone().expect("an error");
        assert_eq!(errors::reason(&errors::of_message(last)).as_deref(), Some("BAD_FIELD"));
    }
}
