//! Translates the ECMA-262 regular expressions of schemas for the `regex` crate, which matches in linear time.
//!
//! `\d`, `\w`, `\s` and `\b` keep their ECMA-262 meanings, which need no Unicode tables. Lookaround and backreferences
//! cannot be matched in linear time and are rejected, as are Unicode classes (`\p`).

use regex::bytes::{Regex, RegexBuilder};
use wharf_base::types::limits;

use super::Problem;

pub(super) struct Pattern {
    text: String,
    regex: Regex,
    /// The regex searches text that was [`folded`].
    folds: bool,
    /// An upper bound of the compiled size in KiB, which determines the cost per byte searched.
    kib: u64,
}

/// The contents of the classes that depend on how the searched text is encoded.
struct Alphabet {
    space: &'static str,
    line_end: &'static str,
}

const CLASS_ESCAPES: [char; 6] = ['d', 'D', 'w', 'W', 's', 'S'];
const DIGIT: &str = "0-9";
const WORD: &str = "0-9A-Za-z_";
const UNICODE: Alphabet = Alphabet {
    space: r"\t-\r \x{A0}\x{1680}\x{2000}-\x{200A}\x{2028}\x{2029}\x{202F}\x{205F}\x{3000}\x{FEFF}",
    line_end: r"\n\r\x{2028}\x{2029}",
};
const FOLDED: Alphabet = Alphabet { space: r"\t-\r \x81\x82", line_end: r"\n\r\x82" };

/// One byte per character. An ASCII pattern can tell only three kinds of other characters apart, and without UTF-8
/// sequences `.{1,255}` compiles to a small fraction of the size.
fn folded(text: &str) -> Vec<u8> {
    let fold = |c: char| match c {
        '\0'..='\x7F' => c as u8,
        '\u{2028}' | '\u{2029}' => 0x82,
        '\u{A0}' | '\u{1680}' | '\u{2000}'..='\u{200A}' | '\u{202F}' | '\u{205F}' | '\u{3000}' | '\u{FEFF}' => 0x81,
        _ => 0x80,
    };
    text.chars().map(fold).collect()
}

impl Pattern {
    pub fn new(text: &str) -> Result<Self, Problem> {
        // Inline flags change what `.` and letters match, so those patterns keep the library's meaning.
        let has_flags = text.split("(?").skip(1).any(|rest| !rest.starts_with([':', '<']));
        if has_flags {
            return Self::build(text, &translated(text, &UNICODE, false)?, false);
        }
        if text.is_ascii() && ![r"\u", r"\U", r"\x"].iter().any(|escape| text.contains(escape)) {
            return Self::build(text, &translated(text, &FOLDED, true)?, true);
        }
        // The library's `.` is smaller, and a stored pattern may fit only with it.
        Self::build(text, &translated(text, &UNICODE, true)?, false)
            .or_else(|_| Self::build(text, &translated(text, &UNICODE, false)?, false))
    }

    fn build(text: &str, translated: &str, folds: bool) -> Result<Self, Problem> {
        // The library does not expose the compiled size, so find the smallest limit under which the pattern compiles.
        let mut size_limit = 1 << 10;
        loop {
            let built = RegexBuilder::new(translated)
                .unicode(!folds)
                .size_limit(size_limit)
                .dfa_size_limit(limits::MAX_SCHEMA_PATTERN_BYTES)
                .build();
            match built {
                Ok(regex) => return Ok(Self { text: text.to_owned(), regex, folds, kib: (size_limit >> 10) as u64 }),
                Err(regex::Error::CompiledTooBig(_)) if size_limit < limits::MAX_SCHEMA_PATTERN_BYTES => {
                    size_limit *= 2
                }
                Err(regex::Error::CompiledTooBig(_)) => return Err("is too large when compiled".to_owned()),
                Err(error) => {
                    let text = error.to_string();
                    let last = text.lines().last().unwrap_or("is not a valid regular expression");
                    return Err(last.strip_prefix("error: ").unwrap_or(last).to_owned());
                }
            }
        }
    }

    pub fn text(&self) -> &str {
        &self.text
    }

    pub fn is_match(&self, text: &str) -> bool {
        if self.folds && !text.is_ascii() {
            return self.regex.is_match(&folded(text));
        }
        self.regex.is_match(text.as_bytes())
    }

    /// The steps of a search.
    pub fn cost(&self, text: &str) -> u64 {
        1 + text.len() as u64 * self.kib / 4
    }
}

/// Translates to the library's syntax. Without `ecma_dot`, `.` keeps the library's meaning.
fn translated(pattern: &str, alphabet: &Alphabet, ecma_dot: bool) -> Result<String, Problem> {
    let Alphabet { space, line_end } = alphabet;
    let mut out = String::with_capacity(pattern.len());
    let mut in_class = false;
    // In a class: whether the previous item can start a range, and whether it was a range's `-`.
    let (mut starts_range, mut in_range) = (false, false);
    let mut chars = pattern.chars();
    let is_class_escape = |text: &str| text.strip_prefix('\\').is_some_and(|rest| rest.starts_with(CLASS_ESCAPES));
    loop {
        let is_single = !is_class_escape(chars.as_str());
        let Some(c) = chars.next() else { return Ok(out) };
        let rest = chars.as_str();
        let is_range = c == '-' && starts_range && !rest.starts_with(']') && !is_class_escape(rest);
        (starts_range, in_range) = (in_class && is_single && !in_range && !is_range, in_class && is_range);
        match c {
            '\\' => match chars.next() {
                None => return Err("ends with a `\\`".to_owned()),
                Some('d') => out += &format!("[{DIGIT}]"),
                Some('D') => out += &format!("[^{DIGIT}]"),
                Some('w') => out += &format!("[{WORD}]"),
                Some('W') => out += &format!("[^{WORD}]"),
                Some('s') => out += &format!("[{space}]"),
                Some('S') => out += &format!("[^{space}]"),
                Some('b') if in_class => out += r"\x08",
                Some('b') => out += r"(?-u:\b)",
                Some('0') if !chars.as_str().starts_with(|c: char| c.is_ascii_digit()) => out += r"\x00",
                Some('c') => match chars.next().filter(char::is_ascii_alphabetic) {
                    Some(letter) => out += &format!(r"\x{:02X}", letter as u8 % 32),
                    None => return Err("`\\c` must be followed by a letter".to_owned()),
                },
                Some(known @ ('B' | 'p' | 'P')) => return Err(format!("`\\{known}` is not supported")),
                Some(literal @ ('/' | '<' | '>')) => out.push(literal),
                Some(other) => out.extend(['\\', other]),
            },
            '[' if in_class => out += r"\[",
            '[' if rest.starts_with("^]") => {
                chars.nth(1);
                out += "(?s:.)";
            }
            '[' if rest.starts_with(']') => return Err("an empty `[]` is not supported".to_owned()),
            '[' => {
                in_class = true;
                out.push('[');
                if rest.starts_with('^') {
                    out.extend(chars.next());
                }
            }
            ']' if in_class => {
                in_class = false;
                out.push(']');
            }
            // Doubled, these are set operators in the library.
            '&' | '~' | '-' if in_class && !is_range => out.extend(['\\', c]),
            '.' if ecma_dot && !in_class => out += &format!("[^{line_end}]"),
            _ => out.push(c),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn patterns_follow_ecma_262() {
        for (pattern, yes, no) in [
            (r"^\d+$", "12", "१२"),
            (r"^\w\S+\s$", "a- ", "ä- "),
            (r"^[\w-]+@[\w.&~[]+$", "a-b@c.d", "a b@c"),
            (r"\bcat\b", "a cat", "concat"),
            (r"^a\/b$", "a/b", "ab"),
            (r"^.\u00e4$", "ää", "ä"),
            (r"[^\D5]", "a4", "a5"),
            (r"^.{1,255}$", "größe 😀", ""),
            (r"^.{2}$", "ä😀", "ä"),
            (r"^.+$", "a\u{A0}", "a\rb"),
            (r"^.+ä$", "aä", "\u{2028}ä"),
            (r"^\S{1,255}$", "ä", "a\u{3000}"),
            (r"^[^/]{1,255}$", "ä", "ä/"),
            (r"^[^\0]+\cJ$", "a\n", "\0\n"),
            (r"^\<svg", "<svg/>", "svg"),
            (r"^[+--]$", ",", "."),
            (r"^[\w-.]+[a-c-e]$", "a-.-", "ad"),
            (r"^[^]$", "\n", ""),
        ] {
            let compiled = Pattern::new(pattern).unwrap_or_else(|problem| panic!("{pattern}: {problem}"));
            assert!(compiled.is_match(yes) && !compiled.is_match(no), "{pattern}");
        }
    }

    #[test]
    fn unsupported_syntax_is_rejected() {
        for pattern in [r"(?=a)b", r"(?!a)b", r"(a)\1", r"a\Bb", r"\p{L}", "[]", "(", r"a\"] {
            assert!(Pattern::new(pattern).is_err(), "{pattern}");
        }
    }

    #[test]
    fn large_programs_cost_more_and_too_large_ones_are_refused() {
        let small = Pattern::new("^[a-z]+$").unwrap_or_else(|problem| panic!("{problem}"));
        let large = Pattern::new("^(abc|def){100}$").unwrap_or_else(|problem| panic!("{problem}"));
        let text = "x".repeat(1_000);
        assert!(large.cost(&text) > 10 * small.cost(&text));
        let problem = Pattern::new("(a{100}){1000}").map(drop).unwrap_err();
        assert!(
            problem.contains("too large"),
            "{problem}: MAX_SCHEMA_PATTERN_BYTES {}",
            limits::MAX_SCHEMA_PATTERN_BYTES
        );
    }
}
