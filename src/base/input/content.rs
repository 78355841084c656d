//! Checks that a value is what its content type says, so that a handler can decode it.

use serde::de::IgnoredAny;

use super::BYTE_ORDER_MARK;

fn media_type(content_type: &str) -> String {
    content_type.split(';').next().unwrap_or_default().trim().to_ascii_lowercase()
}

/// If the content type is JSON, checks that the value parses, and removes the byte order mark that some editors write. Python's `NaN`
/// and `Infinity` are accepted. An error follows a name for the value.
pub fn checked_json<'a>(value: &'a [u8], content_type: &str) -> Result<&'a [u8], String> {
    let media_type = media_type(content_type);
    if media_type != "application/json" && !media_type.ends_with("+json") {
        return Ok(value);
    }
    let text = utf8(value.strip_prefix(BYTE_ORDER_MARK).unwrap_or(value))?;
    if let Some(offset) = text.find('\0') {
        return Err(format!("contains NUL at byte {}; save it as UTF-8", offset + 1));
    }
    // An empty array is valid wherever these are, and in no other place. The padding keeps the columns.
    let standard = || text.replace("NaN", "[ ]").replace("-Infinity", "[       ]").replace("Infinity", "[      ]");
    parse(text.as_bytes()).or_else(|_| parse(standard().as_bytes())).map(|()| text.as_bytes())
}

fn parse(value: &[u8]) -> Result<(), String> {
    serde_json::from_slice::<IgnoredAny>(value).map(drop).map_err(|error| format!("is not valid JSON: {error}"))
}

/// Like [`checked_json`], for a signal or a message. Such a value cannot be corrected later, so `application/json` must be
/// standard JSON, and text must be UTF-8.
pub fn checked_message<'a>(value: &'a [u8], content_type: &str) -> Result<&'a [u8], String> {
    let (value, media_type) = (checked_json(value, content_type)?, media_type(content_type));
    if media_type.starts_with("text/") {
        utf8(value)?;
    } else if media_type == "application/json" {
        parse(value)?;
    }
    Ok(value)
}

fn utf8(value: &[u8]) -> Result<&str, String> {
    str::from_utf8(value)
        .map_err(|error| format!("is not valid UTF-8 at byte {}; save it as UTF-8", error.valid_up_to() + 1))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_spelling_of_json_is_checked() {
        for json in ["application/json", "Application/JSON; charset=utf-8", "application/cloudevents+json"] {
            assert_eq!(checked_json("\u{feff}\"crème\"\r\n".as_bytes(), json), Ok("\"crème\"\r\n".as_bytes()));
            for (value, why) in [
                (&b"\"cr\xe8me\""[..], "UTF-8 at byte 4"),
                (b"\xff\xfe1\0", "UTF-8 at byte 1"),
                (b"1\0", "NUL at byte 2"),
            ] {
                assert!(checked_json(value, json).unwrap_err().contains(why), "{json}: {why}");
            }
        }
    }

    #[test]
    fn json_must_parse() {
        for value in ["", "{'a': 1}", "{\"a\": 1,}", "1 2", "{NaN: 1}", "1NaN", "[NaN, nan]"] {
            assert!(
                checked_json(value.as_bytes(), "application/json").unwrap_err().contains("not valid JSON"),
                "{value}"
            );
        }
    }

    #[test]
    fn only_a_message_must_be_standard_json() {
        let value = &br#"{"price": NaN, "range": [-Infinity, Infinity], "name": "NaN"}"#[..];
        assert_eq!(checked_json(value, "application/json"), Ok(value));
        assert_eq!(checked_message(value, "application/cloudevents+json"), Ok(value));
        assert!(checked_message(value, "application/json").unwrap_err().contains("not valid JSON"));
    }

    #[test]
    fn only_the_text_of_a_message_must_be_utf8() {
        let value = &b"\xef\xbb\xbfcr\xe8me"[..];
        assert_eq!(checked_json(value, "text/csv"), Ok(value));
        assert_eq!(checked_message(value, "application/octet-stream"), Ok(value));
        assert!(checked_message(value, "text/plain; charset=windows-1252").is_err());
    }
}
