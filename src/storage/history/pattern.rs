//! Compares payloads with a search's text and fields.

use std::collections::BTreeMap;

use serde_json::{Number, Value};

use super::Text;

/// JSON inside a string is parsed down to this depth, which bounds the recursion.
const MAX_DEPTH: usize = 32;

pub struct Pattern<'a> {
    /// The text and the fields' values. Few payloads have them all, so few are parsed.
    texts: Vec<Text>,
    fields: &'a BTreeMap<String, String>,
}

impl<'a> Pattern<'a> {
    /// None: every payload matches.
    pub fn new(contains: &str, fields: &'a BTreeMap<String, String>) -> Option<Self> {
        let texts = fields.values().map(String::as_str).chain([contains]).map(Text::new).collect();
        (!contains.is_empty() || !fields.is_empty()).then_some(Self { texts, fields })
    }

    pub fn matches(&self, payload: &[u8]) -> bool {
        if !self.texts.iter().all(|text| text.is_in(payload)) {
            return false;
        }
        self.fields.is_empty()
            || str::from_utf8(payload).ok().and_then(parse).is_some_and(|mut json| {
                parse_strings(&mut json, 0);
                name_celery_arguments(&mut json);
                self.fields.iter().all(|(path, wanted)| has_at_any_depth(&json, path, wanted))
            })
    }
}

/// Python's `NaN` and `Infinity`, which payloads may have, are read as empty arrays and so equal nothing.
fn parse(text: &str) -> Option<Value> {
    let standard = || text.replace("NaN", "[]").replace("-Infinity", "[]").replace("Infinity", "[]");
    serde_json::from_str(text).or_else(|_| serde_json::from_str(&standard())).ok()
}

/// The body of a Celery task is the array `[args, kwargs, options]`.
fn name_celery_arguments(json: &mut Value) {
    if let Some(body) = json.get_mut("body")
        && let Some([args @ Value::Array(_), kwargs @ Value::Object(_), _]) = body.as_array().map(Vec::as_slice)
    {
        let named = serde_json::json!({"args": args, "kwargs": kwargs});
        body.as_array_mut().expect("an array").push(named);
    }
}

/// Replaces each string that holds a JSON object or array, as the body of a Celery task does.
fn parse_strings(json: &mut Value, depth: usize) {
    if let Some(parsed) = json.as_str().filter(|text| text.starts_with(['{', '['])).and_then(parse) {
        *json = parsed;
    }
    match json {
        _ if depth == MAX_DEPTH => {}
        Value::Object(fields) => fields.values_mut().for_each(|value| parse_strings(value, depth + 1)),
        Value::Array(items) => items.iter_mut().for_each(|item| parse_strings(item, depth + 1)),
        _ => {}
    }
}

fn has_at_any_depth(json: &Value, path: &str, wanted: &str) -> bool {
    match json {
        Value::Object(fields) => {
            has(json, path, wanted) || fields.values().any(|value| has_at_any_depth(value, path, wanted))
        }
        Value::Array(items) => items.iter().any(|item| has_at_any_depth(item, path, wanted)),
        _ => false,
    }
}

/// Whether `path` leads from here to the value. A field's own name can contain dots, and a number selects an array's element.
fn has(json: &Value, path: &str, wanted: &str) -> bool {
    let through = |name: &str, value| match path.strip_prefix(name) {
        Some("") => equals(value, wanted),
        Some(rest) => rest.strip_prefix('.').is_some_and(|rest| has(value, rest, wanted)),
        None => false,
    };
    match json {
        Value::Object(fields) => fields.iter().any(|(name, value)| through(name, value)),
        Value::Array(items) => {
            items.iter().enumerate().any(|(at, item)| has(item, path, wanted) || through(&at.to_string(), item))
        }
        _ => false,
    }
}

fn equals(json: &Value, wanted: &str) -> bool {
    match json {
        Value::String(text) => text == wanted,
        Value::Number(number) => wanted.parse::<Number>().is_ok_and(|wanted| match number.is_f64() {
            true => number.as_f64() == wanted.as_f64(),
            false => *number == wanted,
        }),
        Value::Bool(value) => wanted.parse() == Ok(*value),
        Value::Null => wanted == "null",
        Value::Array(items) => items.iter().any(|item| equals(item, wanted)),
        Value::Object(_) => false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn matches(field: &str, payload: &str) -> bool {
        let fields = field.split(',').map(|field| field.split_once('=').unwrap());
        let fields = fields.map(|(path, value)| (path.to_owned(), value.to_owned())).collect();
        Pattern::new("", &fields).unwrap().matches(payload.as_bytes())
    }

    #[test]
    fn a_field_matches_a_whole_value_at_any_depth() {
        for (field, payload) in [
            ("customer=4142", r#"{"customer": 4142}"#),
            ("customer=4142", r#"{"customer": 4142.0}"#),
            ("customer=4142", r#"{"order": {"customer": "4142"}}"#),
            ("customer=4142", r#"[{"customer": [1, 4142]}]"#),
            ("customer=4142", r#"{"body": "[[], {\"customer\": 4142}, {}]"}"#),
            ("args.0=7,kwargs.customer=4142", r#"{"body": "[[7], {\"customer\": 4142, \"x\": NaN}, {}]"}"#),
            ("customer=4142", r#"{"customer": 4142, "range": [-Infinity, Infinity]}"#),
            ("order.lines.sku=a", r#"{"kwargs": {"order": {"lines": [{"sku": "b"}, {"sku": "a"}]}}}"#),
            ("user.id=7,paid=true,note=null", r#"{"user.id": 7, "paid": true, "note": null}"#),
            ("args.1=Jörg", r#"{"args": [4142, "J\u00f6rg"]}"#),
        ] {
            assert!(matches(field, payload), "{field} in {payload}");
        }
        for (field, payload) in [
            ("customer=4142", r#"{"customer": 41420}"#),
            ("customer=4142", r#"{"customer": 7, "order": 4142}"#),
            ("customer=4142", r#"{"customer_id": 4142, "customer": {"id": 4142}}"#),
            ("customer=4142", "customer=4142"),
            ("order.customer=4142", r#"{"order": {"gift": {"customer": 4142}}}"#),
            ("id=9007199254740993", r#"{"id": 9007199254740992, "other": 9007199254740993}"#),
            ("a=1,b=2", r#"{"a": 1, "b": 12}"#),
            ("args.0=Jörg", r#"{"args": [4142, "J\u00f6rg"]}"#),
        ] {
            assert!(!matches(field, payload), "{field} in {payload}");
        }
    }
}
