//! Builds the per-package results of submits and settlements, within the size that a default gRPC client accepts.

use prost::Message;
use wharf_base::proto::v1;
use wharf_machine::Reply;

use crate::api::errors::{self, BatchBudget, Refusal};
use crate::dispatch::Settled;

/// The encoded size of an outcome with a UUID and a short queue name.
const OUTCOME_BYTES: usize = 80;

/// Preallocates for this many settlements.
pub fn with_capacity(settlements: usize) -> Settled {
    Settled { written: Vec::with_capacity(settlements * OUTCOME_BYTES), ..Settled::default() }
}

/// Appends a successful outcome, with the queue and id as the client sent them. A refusal can be added later.
pub fn push_ok(queue: &str, id: &str, fence: u64, Settled { count, written, .. }: &mut Settled) {
    let outcome = v1::Outcome { queue: queue.to_owned(), id: id.to_owned(), fence, status: None, state: 0 };
    // Concatenated messages decode as one, with their lists joined.
    v1::Settled::from(vec![outcome]).encode_raw(written);
    *count += 1;
}

/// Moves the states from the reply to a `Fail` into its outcomes. What remains is the reply to any other settlement.
pub(crate) fn take_states(reply: Reply, settled: &mut Settled) -> Reply {
    let Reply::Failed(each) = reply else { return reply };
    let mut decoded = v1::Settled::decode(&settled.written[..]).expect("this module encoded it");
    let results = decoded.outcomes.iter_mut().zip(each);
    let results = results.map(|(outcome, result)| result.map(|state| outcome.state = state as i32)).collect();
    settled.written = decoded.encode_to_vec();
    Reply::Settled(results)
}

/// The outcomes of settlements, for their worker. `on_refusal` gets the fence of each refused one.
pub fn outcomes(settled: Settled, on_refusal: impl Fn(u64, &Refusal)) -> v1::Settled {
    if settled.refused.is_empty() {
        return v1::Settled::written(settled.written);
    }
    let mut decoded = v1::Settled::decode(&settled.written[..]).expect("this module encoded it");
    let mut budget = BatchBudget::default();
    for (index, refusal) in settled.refused {
        let v1::Outcome { queue, id, status, fence, state: _ } = &mut decoded.outcomes[index];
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
                state: 0,
                status: refused.contains(&index).then(|| errors::message(Refusal::from(&*refusal))),
            });
            let expected = v1::Settled::from(expected.collect::<Vec<_>>());
            assert_eq!(outcomes(settled, |_, _| {}).encode_to_vec(), expected.encode_to_vec());
        }
    }

    #[test]
    fn a_full_batch_of_refused_settlements_fits_a_default_client() {
        let count = wharf_base::types::limits::MAX_SETTLEMENTS_PER_MESSAGE;
        let fields = vec![("id".to_owned(), "x".repeat(400)); 10];
        let refusal = Arc::new(dispatch::Refusal::Fields(fields));
        let mut settled = with_capacity(count);
        (0..count).for_each(|_| push_ok("jobs", &"i".repeat(5_000), 1, &mut settled));
        settled.refused = (0..count).map(|index| (index, refusal.clone())).collect();
        let decoded = outcomes(settled, |_, _| {});
        assert!(decoded.encoded_len() < 4 << 20, "{} bytes", decoded.encoded_len());
        let last = decoded.outcomes[count - 1].status.clone().expect("an error");
        assert_eq!(errors::reason(&errors::of_message(last)).as_deref(), Some("BAD_FIELD"));
    }
}
