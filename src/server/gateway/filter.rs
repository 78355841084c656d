//! Rejects filters whose conditions are all empty, which would act on a whole queue. Unlike protobuf, JSON distinguishes an empty
//! value from an absent one.

use serde_json::Value;

use super::error::Error;

const SCOPE: &[&str] =
    &["queue", "originQueue", "origin_queue", "allQueues", "all_queues", "maxRevision", "max_revision"];

/// Refuses a request whose filter has conditions, all of which are empty.
pub fn check_not_empty(request: &[u8]) -> Result<(), Error> {
    let request: Value = serde_json::from_slice(request).map_err(|error| Error::bad_field("body", error))?;
    let fields = request["filter"].as_object().into_iter().flatten();
    let given: Vec<_> = fields.filter(|(name, value)| !SCOPE.contains(&name.as_str()) && !value.is_null()).collect();
    let is_empty = |(name, value): &(&String, &Value)| match value {
        Value::Array(items) => items.is_empty(),
        Value::Object(entries) => entries.is_empty(),
        // The empty pattern selects the failures without a message.
        _ => value.as_str() == Some("") && !matches!(name.as_str(), "errorPattern" | "error_pattern"),
    };
    match given.first() {
        Some((name, _)) if given.iter().all(is_empty) => Err(Error::bad_field(
            &format!("filter.{name}"),
            "is empty, so the action would apply to every package. If you want that, omit the empty fields",
        )),
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use crate::gateway::json;

    #[tokio::test]
    async fn an_empty_selection_is_refused() {
        let descriptor = json::POOL.get_message_by_name("wharf.v1.ChangePackagesRequest").unwrap();
        for (fields, is_valid) in [
            (r#""ids":[]"#, false),
            (r#""kind":"","labels":{},"maxRevision":"7""#, false),
            (r#""maxRevision":"7""#, true),
            (r#""ids":["a"],"kind":"""#, true),
            (r#""ids":[],"errorPattern":"""#, true),
        ] {
            let body = format!(r#"{{"action":"PURGE","filter":{{"queue":"q",{fields}}}}}"#);
            assert_eq!(json::parse(descriptor.clone(), body.into()).await.is_ok(), is_valid, "{fields}");
        }
    }
}
