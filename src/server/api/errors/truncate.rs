//! Truncates errors to fit a default gRPC client's limits: 8 KiB of metadata and 4 MiB per message.
//!
//! A client that receives larger metadata loses the error, or drops the connection with all its other calls.

use prost::Message;
use tonic::{Code, Status};
use tonic_types::{ErrorDetails, FieldViolation, StatusExt, pb};
use wharf_base::proto::text::escape;
use wharf_base::types::limits;

use crate::api::text::cut;

/// Encoded bytes of a status's message and details. The rest of the 8 KiB is left for the other headers.
const STATUS_BYTES: usize = 7 << 10;
/// Bytes of one response's errors that are returned in full.
const BATCH_BYTES: usize = 1 << 20;
/// Bytes in the message of each error after those.
const BRIEF_BYTES: usize = 256;

/// A message, with control characters escaped.
pub(super) fn message(message: String) -> String {
    printable(message, limits::MAX_REFUSAL_BYTES)
}

/// A metadata value. Programs read these, so it is not escaped.
pub(super) fn text(text: String) -> String {
    cut(text, limits::MAX_REFUSAL_TEXT_BYTES)
}

fn printable(text: String, limit: usize) -> String {
    cut(escape(&cut(text, limit)).into_owned(), limit)
}

/// As many of the first field violations as fit.
pub(super) fn fields(fields: &[(String, String)]) -> Vec<FieldViolation> {
    let mut bytes = 0;
    let text = |text: &String| printable(text.clone(), limits::MAX_REFUSAL_TEXT_BYTES);
    let all = fields.iter().map(|(path, problem)| FieldViolation::new(text(path), text(problem)));
    let fits = all.take_while(|field| {
        // Each also has tags, lengths and possibly a reason.
        bytes += field.field.len() + field.description.len() + 16;
        bytes <= limits::MAX_REFUSAL_FIELDS_BYTES
    });
    fits.collect()
}

/// Builds a status that fits the metadata limit once encoded, shortening the message if necessary.
pub(super) fn status(code: Code, mut message: String, details: ErrorDetails) -> Status {
    loop {
        let status = Status::with_error_details(code, message.clone(), details.clone());
        // The message is percent-encoded and the details are base64.
        let escaped = message.bytes().filter(|byte| !byte.is_ascii_alphanumeric()).count();
        let encoded = message.len() + 2 * escaped + status.details().len().div_ceil(3) * 4;
        if encoded <= STATUS_BYTES || message.is_empty() {
            return status;
        }
        let half = message.len() / 2;
        message = cut(message, half);
    }
}

/// Bounds the failed items of one response. Once the budget is spent, an error keeps its code, reason, metadata and
/// retry delay, and the start of its message.
#[derive(Default)]
pub struct BatchBudget {
    spent: usize,
}

impl BatchBudget {
    /// Shortens one failed item. Its queue and id are echoed from the request, so they can be oversized too.
    pub fn fit(&mut self, queue: &mut String, id: &mut String, error: &mut pb::Status) {
        for echoed in [queue, id] {
            *echoed = text(std::mem::take(echoed));
        }
        self.spent += error.encoded_len();
        if self.spent > BATCH_BYTES {
            error.message = cut(std::mem::take(&mut error.message), BRIEF_BYTES);
            error
                .details
                .retain(|detail| [".ErrorInfo", ".RetryInfo"].iter().any(|name| detail.type_url.ends_with(name)));
        }
    }
}

#[cfg(test)]
mod tests {
    use wharf_machine::Reject;

    use super::super::Refusal;
    use super::*;

    /// Clients count 32 bytes of overhead for each header.
    fn header_bytes(status: Status) -> usize {
        let response: http::Response<()> = status.into_http();
        response.headers().iter().map(|(name, value)| name.as_str().len() + value.len() + 32).sum()
    }

    #[test]
    fn every_error_fits_the_response_headers() {
        const MOST: usize = 8 << 10;
        let long = || "a long name ".repeat(10_000);
        let field = |n: usize| (format!("packages[{n}].queue"), "a queue name must not be empty".to_owned());
        let many = Refusal::BadFields((0..limits::MAX_PROBLEMS).map(field).collect());
        let full = Reject::QueueFull { queue: long(), limit: 1, unit: "bytes" };
        let unknown = Reject::AttributeNotFound { attribute: long() };
        for refusal in [many.clone(), Refusal::BadFields(vec![(long(), long()); 9]), full.into(), unknown.into()] {
            let bytes = header_bytes(refusal.into());
            assert!(bytes < MOST, "{bytes}");
        }

        let of = |refusal: Refusal| {
            let status = Status::from(refusal);
            let fields = status.get_details_bad_request().expect("fields").field_violations;
            (status.message().len(), fields)
        };
        let (_, fields) = of(many);
        let bytes: usize = fields.iter().map(|field| field.field.len() + field.description.len()).sum();
        assert!(bytes <= limits::MAX_REFUSAL_FIELDS_BYTES && fields.len() > 10, "{} fields", fields.len());
        let (message, fields) = of(Refusal::BadFields(vec![(long(), long())]));
        assert_eq!((message, fields[0].field.len()), (limits::MAX_REFUSAL_BYTES, limits::MAX_REFUSAL_TEXT_BYTES));
    }

    #[test]
    fn non_ascii_text_in_a_nested_error_fits_the_headers() {
        use wharf_machine::reject::{Rule, Violation};

        for (count, len) in [(8, 250), (8, 120), (1_000, 1)] {
            let queue = "q".repeat(2 * limits::MAX_NAME_BYTES);
            let violation = Violation { rule: Rule::Label, field: "labels".into(), problem: "ü".repeat(len) };
            let cause = Box::new(Reject::Invalid { queue: "ü".repeat(500), violations: vec![violation; count] });
            let status = Status::from(Refusal::from(Reject::NotPublished { queue, cause }));
            assert!(status.message().starts_with("nothing was published"), "{}", status.message());
            let bytes = header_bytes(status);
            assert!(bytes < 8 << 10, "{count} violations: {bytes}");
        }
    }
}
