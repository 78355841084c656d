//! The JSON line that `wharf persist` writes for a package, and its deduplication key.

use std::borrow::Cow;
use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use wharf_client::Package;
use xxhash_rust::xxh3::xxh3_128;

use crate::output::{self, rows};

/// The label in which a publish stores its subject.
const SUBJECT: &str = "wharf.subject";

/// It has only fields that are fixed at submission, so every delivery of a package produces the same line.
#[derive(Serialize)]
pub struct Line {
    #[serde(skip_serializing_if = "String::is_empty")]
    subject: String,
    queue: String,
    id: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    kind: String,
    priority: u32,
    create_time: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    content_type: String,
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    labels: BTreeMap<String, String>,
    #[serde(skip_serializing_if = "String::is_empty")]
    reply_to: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    forward_to: String,
    #[serde(flatten)]
    payload: Option<rows::Payload>,
}

/// The fields that a valid line must have.
#[derive(Deserialize)]
struct RequiredFields<'a> {
    #[serde(borrow, rename = "queue")]
    _queue: Cow<'a, str>,
    #[serde(borrow, rename = "id")]
    _id: Cow<'a, str>,
}

impl From<Package> for Line {
    fn from(package: Package) -> Self {
        let mut labels: BTreeMap<String, String> = package.labels.into_iter().collect();
        Self {
            subject: labels.remove(SUBJECT).unwrap_or_default(),
            payload: rows::Payload::of(&package.payload),
            queue: package.queue,
            id: package.id,
            kind: package.kind,
            priority: package.priority,
            create_time: package.create_time.and_then(output::time).unwrap_or_default(),
            content_type: package.content_type,
            labels,
            reply_to: package.reply_to,
            forward_to: package.forward_to,
        }
    }
}

impl Line {
    /// Appends the line and a newline.
    pub fn write(&self, to: &mut Vec<u8>) {
        serde_json::to_writer(&mut *to, self).expect("a line serializes to memory");
        to.push(b'\n');
    }
}

/// The hash of a complete, valid line. A later package with the same id has another creation time, and so another hash.
pub fn key(line: &[u8]) -> Option<u128> {
    serde_json::from_slice::<RequiredFields<'_>>(line.strip_suffix(b"\n")?).ok()?;
    Some(xxh3_128(line))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn package() -> Package {
        let labels = [(SUBJECT, "orders.eu"), ("a", "b")].map(|(key, value)| (key.to_owned(), value.to_owned()));
        Package {
            queue: "q".into(),
            id: "p1".into(),
            kind: "order".into(),
            priority: 4,
            payload: "two\nlines".into(),
            labels: labels.into_iter().collect(),
            create_time: Some(prost_types::Timestamp { seconds: 0, nanos: 5_000_000 }),
            attempts: 3,
            ..Package::default()
        }
    }

    #[test]
    fn a_package_is_one_line() {
        let mut line = Vec::new();
        Line::from(package()).write(&mut line);
        let expected = r#"{"subject":"orders.eu","queue":"q","id":"p1","kind":"order","priority":4,"create_time":"1970-01-01T00:00:00.005Z","labels":{"a":"b"},"payload":"two\nlines"}"#;
        assert_eq!(String::from_utf8(line).unwrap(), format!("{expected}\n"));
        let mut bytes = Vec::new();
        Line::from(Package { payload: vec![0xff, 0].into(), ..package() }).write(&mut bytes);
        assert!(String::from_utf8(bytes).unwrap().contains(r#""payload_base64":"/wA=""#));
    }

    #[test]
    fn only_a_complete_line_has_a_key() {
        let written = |package| {
            let mut line = Vec::new();
            Line::from(package).write(&mut line);
            line
        };
        let line = written(package());
        assert!(key(&line).is_some());
        for torn in 0..line.len() {
            assert_eq!(key(&line[..torn]), None, "{torn}");
        }
        for other in [&b"{}\n"[..], b"\n", b"\0\0\n", b"{\"queue\":\"q\"}\n"] {
            assert_eq!(key(other), None, "{other:?}");
        }
        let again = Package { attempts: 4, fence: 9, worker: "w".into(), ..package() };
        assert_eq!(key(&written(again)), key(&line), "a redelivery");
        let later = Package { create_time: Some(prost_types::Timestamp { seconds: 9, nanos: 0 }), ..package() };
        assert_ne!(key(&written(later)), key(&line), "a later package with the same id");
    }
}
