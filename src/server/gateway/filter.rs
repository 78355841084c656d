//! Rejects empty selections, which would widen an action. Unlike protobuf, JSON distinguishes an empty
//! value from an absent one.

use prost_reflect::MessageDescriptor;
use serde_json::Value;

use super::error::Error;

const SCOPE: &[&str] =
    &["queue", "originQueue", "origin_queue", "allQueues", "all_queues", "maxRevision", "max_revision"];

/// These fields come from an earlier list, count or group of failures, whose filter the caller may repeat unchanged.
const REVIEWED: &[&str] = &["ids", "errorPattern", "error_pattern", "maxRevision", "max_revision"];

/// Refuses a request with an empty list, or with an empty or null condition. Beside a [`REVIEWED`] field, some conditions
/// may be empty, but not all.
pub fn check_not_empty(descriptor: &MessageDescriptor, request: &[u8]) -> Result<(), Error> {
    let request: Value = serde_json::from_slice(request).map_err(|error| Error::bad_field("body", error))?;
    let filter = descriptor.get_field_by_name("filter").and_then(|field| field.kind().as_message().cloned());
    for (prefix, object, message) in
        [("", &request, Some(descriptor)), ("filter.", &request["filter"], filter.as_ref())]
    {
        let field = |name: &str| message?.get_field_by_json_name(name).or_else(|| message?.get_field_by_name(name));
        // Go writes an empty slice as `null`.
        let is_empty = |(name, value): &(&String, &Value)| {
            is_empty_list(value) || (value.is_null() && field(name).is_some_and(|field| field.is_list()))
        };
        if let Some((name, _)) = object.as_object().into_iter().flatten().find(is_empty) {
            let problem = "is empty, so it selects nothing. To select regardless of it, omit the field";
            return Err(Error::bad_field(&format!("{prefix}{name}"), problem));
        }
    }
    let fields = || request["filter"].as_object().into_iter().flatten();
    let is_reviewed = fields().any(|field @ (name, value)| {
        REVIEWED.contains(&name.as_str()) && !is_unset(field) && value != "0" && value != 0
    });
    let has_condition = fields().any(|field| !SCOPE.contains(&field.0.as_str()) && !is_unset(field));
    // Without a queue, the service requires another scope.
    let refused = fields().find(|field| is_unset(*field) && field.0 != "queue" && !(is_reviewed && has_condition));
    refused.map_or(Ok(()), |(name, _)| {
        let problem = "is empty, so the action would apply regardless of it. If you want that, omit the empty fields";
        Err(Error::bad_field(&format!("filter.{name}"), problem))
    })
}

fn is_unset((name, value): (&String, &Value)) -> bool {
    match value {
        Value::Null => true,
        Value::Object(entries) => entries.is_empty(),
        // The empty pattern selects the failures without a message.
        _ => value == "" && !matches!(name.as_str(), "errorPattern" | "error_pattern"),
    }
}

fn is_empty_list(value: &Value) -> bool {
    value.as_array().is_some_and(Vec::is_empty)
}

/// Makes the filters of a `GroupFailuresResponse` valid in an action.
pub fn omit_empty_lists(response: &[u8]) -> serde_json::Result<String> {
    let mut response: Value = serde_json::from_slice(response)?;
    let groups = response["groups"].as_array_mut().into_iter().flatten();
    for filter in groups.filter_map(|group| group["filter"].as_object_mut()) {
        filter.retain(|_, value| !is_empty_list(value));
    }
    Ok(response.to_string())
}

#[cfg(test)]
mod tests {
    use crate::gateway::json;

    #[tokio::test]
    async fn an_empty_selection_is_refused() {
        let descriptor = json::POOL.get_message_by_name("wharf.v1.ChangePackagesRequest").unwrap();
        for (fields, is_valid) in [
            (r#""ids":[]"#, false),
            (r#""ids":null"#, false),
            (r#""states":null,"kind":"k""#, false),
            (r#""ids":["a"],"kind":null"#, true),
            (r#""kind":"","labels":{},"maxRevision":"7""#, false),
            (r#""maxRevision":"7""#, true),
            (r#""ids":["a"],"kind":"""#, true),
            (r#""errorPattern":"""#, true),
            (r#""errorPattern":null"#, false),
            (r#""groupKey":null"#, false),
            (r#""groupKey":null,"maxRevision":"7""#, false),
            (r#""originQueue":"","maxRevision":"7""#, false),
            (r#""originQueue":"""#, false),
            (r#""states":["DEAD"],"groupKey":"""#, false),
            (r#""states":["DEAD"],"labels":{},"maxRevision":"0""#, false),
            (r#""states":["DEAD"],"groupKey":"","maxRevision":"7""#, true),
            (r#""errorPattern":"e","originQueue":"","labels":{},"maxRevision":"0""#, true),
            (r#""ids":[],"conditions":["DEAD"]"#, false),
            (r#""states":[],"kind":"k""#, false),
        ] {
            let body = format!(r#"{{"action":"PURGE","filter":{{"queue":"q",{fields}}}}}"#);
            assert_eq!(json::parse(descriptor.clone(), body.into()).await.is_ok(), is_valid, "{fields}");
        }
    }
}
