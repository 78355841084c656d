//! How much of a refusal is told. It travels in headers, of which many clients take 8 KiB: who gets more hears nothing of the
//! refusal, or gives up the connection, with all that others do on it.

use tonic_types::FieldViolation;
use wharf_base::types::limits;

use crate::api::text::cut;

/// What is wrong and what to do, or the beginning of it.
pub(super) fn message(message: String) -> String {
    cut(message, limits::MAX_REFUSAL_BYTES)
}

/// A text that the refusal names, or the beginning of it.
pub(super) fn text(text: String) -> String {
    cut(text, limits::MAX_REFUSAL_TEXT_BYTES)
}

/// The first of these fields, with their problems: as many as there is room for.
pub(super) fn fields(fields: &[(String, String)]) -> Vec<FieldViolation> {
    let mut bytes = 0;
    let all = fields.iter().map(|(path, problem)| FieldViolation::new(text(path.clone()), text(problem.clone())));
    let fits = all.take_while(|field| {
        bytes += field.field.len() + field.description.len();
        bytes <= limits::MAX_REFUSAL_FIELDS_BYTES
    });
    fits.collect()
}

#[cfg(test)]
mod tests {
    use tonic::Status;
    use tonic_types::StatusExt;
    use wharf_machine::Reject;

    use super::super::Refusal;
    use super::*;

    /// As clients count them: each header is 32 bytes more than it says.
    fn header_bytes(status: Status) -> usize {
        let response: http::Response<()> = status.into_http();
        response.headers().iter().map(|(name, value)| name.as_str().len() + value.len() + 32).sum()
    }

    #[test]
    fn whatever_is_refused_fits_the_headers_of_the_answer() {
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
}
