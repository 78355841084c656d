//! Describes the valid form of a JSON value that could not be parsed.

use prost_reflect::{Kind, MessageDescriptor};
use serde_path_to_error::{Path, Segment};

/// What the value at `path` in a message must look like.
pub fn form(message: MessageDescriptor, path: &Path) -> Option<String> {
    let (mut kind, mut is_list) = (Kind::Message(message), false);
    for segment in path {
        is_list = false;
        let (Segment::Map { key }, Kind::Message(parent)) = (segment, &kind) else { continue };
        let field = match parent.is_map_entry() {
            true => Some(parent.map_entry_value_field()),
            false => parent.get_field_by_json_name(key).or_else(|| parent.get_field_by_name(key)),
        };
        let Some(field) = field else { break };
        (kind, is_list) = (field.kind(), field.is_list());
    }
    let form = of_kind(&kind)?;
    Some(if is_list { format!("a list in which each item is {form}") } else { form })
}

fn of_kind(kind: &Kind) -> Option<String> {
    Some(match kind {
        Kind::Enum(names) => {
            let names =
                names.values().map(|value| value.name().to_owned()).filter(|name| !name.ends_with("UNSPECIFIED"));
            format!("one of {}", names.collect::<Vec<_>>().join(", "))
        }
        Kind::Bytes => r#"base64, such as "aGk=" for the text hi"#.to_owned(),
        Kind::Uint32 | Kind::Uint64 => "a whole number without a sign or a unit".to_owned(),
        Kind::Message(message) if !message.is_map_entry() => match message.full_name() {
            "google.protobuf.Duration" => r#"seconds with the suffix s, such as "300s" or "1.5s""#.to_owned(),
            "google.protobuf.Timestamp" => r#"an RFC 3339 time, such as "2030-01-31T08:00:00Z""#.to_owned(),
            "google.protobuf.FieldMask" => r#"a string of camelCase names, such as "lease,maxAttempts""#.to_owned(),
            _ => {
                let names: Vec<_> = message.fields().map(|field| field.json_name().to_owned()).collect();
                format!("an object with keys from [{}]", names.join(", "))
            }
        },
        _ => return None,
    })
}
