//! Makes user-supplied text safe to print in an error or a log line.

use std::borrow::Cow;

/// Whether `c` can break a line, control a terminal or reorder the text around it.
pub fn is_control(c: char) -> bool {
    c.is_control()
        || matches!(c, '\u{61c}' | '\u{200e}' | '\u{200f}' | '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}')
}

/// Replaces control characters with escapes such as `\n` and `\u{1b}`. Escaping twice changes nothing.
pub fn escape(text: &str) -> Cow<'_, str> {
    if !text.contains(is_control) {
        return text.into();
    }
    let mut escaped = String::with_capacity(text.len());
    for c in text.chars() {
        if is_control(c) {
            escaped.extend(c.escape_default());
        } else {
            escaped.push(c);
        }
    }
    escaped.into()
}

/// Escapes the control characters that JSON allows in strings. The document keeps its value.
pub fn escape_json(json: String) -> String {
    let is_unescaped = |c: char| c >= ' ' && is_control(c);
    if !json.contains(is_unescaped) {
        return json;
    }
    let mut escaped = String::with_capacity(json.len());
    for c in json.chars() {
        if is_unescaped(c) {
            escaped += &format!("\\u{:04x}", u32::from(c));
        } else {
            escaped.push(c);
        }
    }
    escaped
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn json_keeps_its_layout() {
        assert_eq!(escape_json("[\n\"ä\u{7f}\u{9b}\u{202e}\"]".into()), "[\n\"ä\\u007f\\u009b\\u202e\"]");
    }

    #[test]
    fn only_control_characters_are_escaped() {
        let escaped = escape("ä\n\u{1b}[2J\u{202e}\u{85} 'b\\");
        assert_eq!(escaped, r"ä\n\u{1b}[2J\u{202e}\u{85} 'b\");
        assert_eq!(escape(&escaped), escaped);
    }
}
