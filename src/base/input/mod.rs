//! Reads what users write: text files, and the durations, sizes, times and addresses in flags and files.
//!
//! The command line and the node configuration share these parsers, so a value is written the same way everywhere.
//!
//! Invariants: no input is read past its size limit, and no error quotes more than a bounded excerpt of it. Ambiguous
//! input is refused, never guessed.

mod content;
pub mod de;
mod lines;
#[cfg(test)]
mod tests;
mod text;
mod values;

use std::borrow::Cow;

pub use content::{checked_json, checked_message};
pub use lines::{Line, Lines};
pub use text::{BYTE_ORDER_MARK, Error, MAX_FILE_BYTES, TextFile, read_bytes};
pub use values::{ADMIN_PORT, CLIENT_PORT, PEER_PORT, address, boolean, duration, rate, size, timestamp};

/// Characters of a value or a source line that an error quotes.
const EXCERPT_CHARS: usize = 80;

/// Replaces line breaks, terminal controls and bidirectional controls with visible escapes such as `\n`.
pub fn escape(text: &str) -> Cow<'_, str> {
    if !text.chars().any(is_unprintable) {
        return Cow::Borrowed(text);
    }
    let mut escaped = String::with_capacity(text.len());
    for c in text.chars() {
        if is_unprintable(c) { escaped.extend(c.escape_default()) } else { escaped.push(c) }
    }
    Cow::Owned(escaped)
}

/// Whether a character is invisible or changes the layout of the text around it.
pub fn is_unprintable(c: char) -> bool {
    c.is_control()
        || matches!(c, '\u{61c}' | '\u{200b}' | '\u{200e}' | '\u{200f}' | '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}' | '\u{feff}')
}

/// A value for an error message: in backticks, escaped and shortened.
pub fn quote(value: &str) -> String {
    format!("`{}`", escape(&shorten(value, EXCERPT_CHARS)))
}

/// Cuts the middle out of a text that is longer than `max` characters.
pub fn shorten(text: &str, max: usize) -> Cow<'_, str> {
    let count = text.chars().count();
    if count <= max {
        return Cow::Borrowed(text);
    }
    let (head, tail) = (max / 4, max - max / 4);
    Cow::Owned(text.chars().take(head).chain(['…']).chain(text.chars().skip(count - tail)).collect())
}
