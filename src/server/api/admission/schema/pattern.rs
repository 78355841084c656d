//! Patterns of schemas: expressions as ECMA-262 writes them, searched in linear time.
//!
//! `\d`, `\w`, `\s` and `\b` mean there what they mean here, so that no table of Unicode is needed for them. What has
//! no linear search (looking around, referring back) is refused, and so are classes of Unicode (`\p`).

use regex::{Regex, RegexBuilder};
use wharf_base::types::limits;

use super::Problem;

pub(super) struct Pattern {
    text: String,
    regex: Regex,
    /// What its program may take at most, in KiB: what each byte that is searched costs.
    kib: u64,
}

const DIGIT: &str = "0-9";
const WORD: &str = "0-9A-Za-z_";
const SPACE: &str = r"\t-\r \x{A0}\x{1680}\x{2000}-\x{200A}\x{2028}\x{2029}\x{202F}\x{205F}\x{3000}\x{FEFF}";

impl Pattern {
    pub fn new(text: &str) -> Result<Self, Problem> {
        let translated = translated(text)?;
        // The library does not tell how large a program is: the smallest room that it fits in does.
        let mut room = 1 << 10;
        loop {
            let built = RegexBuilder::new(&translated)
                .size_limit(room)
                .dfa_size_limit(limits::MAX_SCHEMA_PATTERN_BYTES)
                .build();
            match built {
                Ok(regex) => return Ok(Self { text: text.to_owned(), regex, kib: (room >> 10) as u64 }),
                Err(regex::Error::CompiledTooBig(_)) if room < limits::MAX_SCHEMA_PATTERN_BYTES => room *= 2,
                Err(regex::Error::CompiledTooBig(_)) => return Err("is too large once it is compiled".to_owned()),
                Err(error) => {
                    let text = error.to_string();
                    let last = text.lines().last().unwrap_or("is no regular expression");
                    return Err(last.strip_prefix("error: ").unwrap_or(last).to_owned());
                }
            }
        }
    }

    pub fn text(&self) -> &str {
        &self.text
    }

    pub fn is_match(&self, text: &str) -> bool {
        self.regex.is_match(text)
    }

    /// The steps of a search.
    pub fn cost(&self, text: &str) -> u64 {
        1 + text.len() as u64 * self.kib / 4
    }
}

/// As the library writes it.
fn translated(pattern: &str) -> Result<String, Problem> {
    let mut out = String::with_capacity(pattern.len());
    let mut in_class = false;
    let mut chars = pattern.chars().peekable();
    while let Some(c) = chars.next() {
        match c {
            '\\' => match chars.next() {
                None => return Err("ends with a `\\`".to_owned()),
                Some('d') => out += &format!("[{DIGIT}]"),
                Some('D') => out += &format!("[^{DIGIT}]"),
                Some('w') => out += &format!("[{WORD}]"),
                Some('W') => out += &format!("[^{WORD}]"),
                Some('s') => out += &format!("[{SPACE}]"),
                Some('S') => out += &format!("[^{SPACE}]"),
                Some('b') if in_class => out += r"\x08",
                Some('b') => out += r"(?-u:\b)",
                Some(known @ ('B' | 'p' | 'P')) => return Err(format!("`\\{known}` is not supported")),
                Some('/') => out.push('/'),
                Some(other) => out.extend(['\\', other]),
            },
            '[' if in_class => out += r"\[",
            '[' => {
                in_class = true;
                out.push('[');
                if chars.next_if_eq(&'^').is_some() {
                    out.push('^');
                }
                if chars.peek() == Some(&']') {
                    return Err("an empty `[]` is not supported".to_owned());
                }
            }
            ']' if in_class => {
                in_class = false;
                out.push(']');
            }
            // They join classes there.
            '&' | '~' if in_class => out.extend(['\\', c]),
            _ => out.push(c),
        }
    }
    Ok(out)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn patterns_mean_what_ecma_says() {
        for (pattern, yes, no) in [
            (r"^\d+$", "12", "१२"),
            (r"^\w\S+\s$", "a- ", "ä- "),
            (r"^[\w-]+@[\w.&~[]+$", "a-b@c.d", "a b@c"),
            (r"\bcat\b", "a cat", "concat"),
            (r"^a\/b$", "a/b", "ab"),
            (r"^.\u00e4$", "ää", "ä"),
            (r"[^\D5]", "a4", "a5"),
        ] {
            let compiled = Pattern::new(pattern).unwrap_or_else(|problem| panic!("{pattern}: {problem}"));
            assert!(compiled.is_match(yes) && !compiled.is_match(no), "{pattern}");
        }
    }

    #[test]
    fn what_is_not_searched_here_is_refused() {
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
