//! Matches subjects against route patterns. This is part of the state machine, because routing must be the same on
//! every node and in every version.
//!
//! A subject is a list of dot-separated words. A pattern is a subject, a glob (`*`: one word; a final `>`: one or
//! more), or a regular expression over bytes. Unicode is disabled, so that newer Unicode tables cannot change a match.

mod expressions;

use std::collections::{BTreeMap, BTreeSet};
use std::str::Split;
use std::sync::{Arc, OnceLock};

use wharf_base::proto::internal::route::Pattern;
use wharf_base::types::{QueueName, limits};

use crate::tables::pattern::expressions::{Expression, Finder};

/// A human-readable reason why a subject or pattern is invalid.
pub type Problem = String;

/// Validates the subject of a publish.
pub fn check_subject(subject: &str) -> Result<(), Problem> {
    check_words(subject, |word| !word.contains(['*', '>']))
}

/// Validates and canonicalizes a result's destination: a queue name, or else a subject.
pub fn destination(text: &str) -> Result<String, Problem> {
    if let Ok(name) = QueueName::parse(text) {
        return Ok(name.to_string());
    }
    let problem = |problem| format!("is not a valid queue name or subject: {problem}");
    check_subject(text).map(|()| text.to_owned()).map_err(problem)
}

/// Validates a list of dot-separated words.
fn check_words(text: &str, is_allowed: impl Fn(&str) -> bool) -> Result<(), Problem> {
    if text.is_empty() || text.len() > limits::MAX_SUBJECT_BYTES {
        return Err(format!("must be 1 to {} bytes, got {}", limits::MAX_SUBJECT_BYTES, text.len()));
    }
    if !text.bytes().all(|byte| byte.is_ascii_graphic()) {
        return Err("must be printable ASCII without spaces".to_owned());
    }
    match text.split('.').find(|word| word.is_empty() || !is_allowed(word)) {
        None => Ok(()),
        Some("") => Err("must not have an empty word between dots".to_owned()),
        Some(word) => Err(format!(
            "`{word}` is not allowed here: wildcards are valid only in patterns, where `*` must be a whole word and \
             `>` the whole last word"
        )),
    }
}

pub fn check(pattern: Option<&Pattern>) -> Result<(), (&'static str, Problem)> {
    match pattern {
        None => Err(("pattern", "one of exact, glob and regex must be set".to_owned())),
        Some(Pattern::Exact(subject)) => check_subject(subject).map_err(|problem| ("exact", problem)),
        Some(Pattern::Glob(glob)) => check_glob(glob).map_err(|problem| ("glob", problem)),
        Some(Pattern::Regex(regex)) => check_regex(regex).map_err(|problem| ("regex", problem)),
    }
}

fn check_glob(glob: &str) -> Result<(), Problem> {
    let words = glob.strip_suffix(".>").unwrap_or(if glob == ">" { "*" } else { glob });
    check_words(words, |word| word == "*" || !word.contains(['*', '>']))
}

fn check_regex(regex: &str) -> Result<(), Problem> {
    if regex.is_empty() || regex.len() > limits::MAX_REGEX_BYTES {
        return Err(format!("must be 1 to {} bytes, got {}", limits::MAX_REGEX_BYTES, regex.len()));
    }
    if !regex.is_ascii() || uses_unicode(regex) {
        return Err("must be ASCII, without Unicode classes or the `u` flag".to_owned());
    }
    // The error's last line is the reason. Earlier lines only mark the position.
    let why = |error: regex::Error| {
        let text = error.to_string();
        let last = text.lines().last().unwrap_or("is not a valid regular expression");
        last.strip_prefix("error: ").unwrap_or(last).to_owned()
    };
    expressions::check(regex).map_err(why)
}

/// `\p{..}`, or a group of flags that sets `u`.
fn uses_unicode(regex: &str) -> bool {
    let flags = regex.split("(?").skip(1).map(|rest| rest.split([':', ')', '-', '<', 'P']).next().unwrap_or_default());
    let classes = regex.replace("\\\\", "");
    classes.contains("\\p") || classes.contains("\\P") || flags.into_iter().any(|set| set.contains('u'))
}

/// An index of route patterns, searched by subject.
#[derive(Clone, Debug, Default)]
pub struct Patterns {
    /// Subjects and globs.
    words: Words,
    regexes: BTreeMap<QueueName, Arc<Expression>>,
    /// Built lazily from `regexes`.
    finder: OnceLock<Finder>,
}

impl Patterns {
    pub fn insert(&mut self, name: &QueueName, pattern: &Pattern) {
        match pattern {
            Pattern::Exact(words) | Pattern::Glob(words) => self.words.insert(words.split('.'), name),
            Pattern::Regex(regex) => {
                self.regexes.insert(name.clone(), Arc::new(Expression::new(regex)));
                self.finder = OnceLock::new();
            }
        }
    }

    pub fn remove(&mut self, name: &QueueName, pattern: &Pattern) {
        match pattern {
            Pattern::Exact(words) | Pattern::Glob(words) => self.words.remove(words.split('.'), name),
            Pattern::Regex(_) => {
                self.regexes.remove(name);
                self.finder = OnceLock::new();
            }
        }
    }

    /// Whether both contain the same routes.
    pub fn same(&self, other: &Self) -> bool {
        (&self.words, &self.regexes) == (&other.words, &other.regexes)
    }

    pub fn regexes(&self) -> usize {
        self.regexes.len()
    }

    /// The names of the matching routes, sorted.
    pub fn matching(&self, subject: &str) -> Vec<&QueueName> {
        let mut found = Vec::new();
        self.words.find(subject.split('.'), &mut found);
        if !self.regexes.is_empty() {
            self.finder.get_or_init(|| Finder::new(&self.regexes)).find(subject.as_bytes(), &mut found);
        }
        // A route has one pattern, so there are no duplicates. The routes of one pattern are already sorted.
        found.sort_unstable();
        found
    }
}

/// A trie node: the patterns that start with the same words.
#[derive(Clone, Debug, Default, PartialEq)]
struct Words {
    /// Routes whose pattern ends here.
    ends: BTreeSet<QueueName>,
    /// Children by next word. The word may be `*` or `>`, which no subject contains.
    next: BTreeMap<Box<str>, Words>,
}

impl Words {
    fn insert(&mut self, mut words: Split<'_, char>, name: &QueueName) {
        match words.next() {
            Some(word) => self.next.entry(word.into()).or_default().insert(words, name),
            None => drop(self.ends.insert(name.clone())),
        }
    }

    fn remove(&mut self, mut words: Split<'_, char>, name: &QueueName) {
        let Some(word) = words.next() else {
            self.ends.remove(name);
            return;
        };
        if let Some(next) = self.next.get_mut(word) {
            next.remove(words, name);
            if next.ends.is_empty() && next.next.is_empty() {
                self.next.remove(word);
            }
        }
    }

    pub(crate) fn find<'a>(&'a self, mut words: Split<'_, char>, found: &mut Vec<&'a QueueName>) {
        let Some(word) = words.next() else {
            found.extend(self.ends.iter());
            return;
        };
        if let Some(rest) = self.next.get(">") {
            found.extend(rest.ends.iter());
        }
        for next in ["*", word].into_iter().filter_map(|word| self.next.get(word)) {
            next.find(words.clone(), found);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn of(patterns: &[Pattern]) -> Patterns {
        let mut all = Patterns::default();
        for (place, pattern) in patterns.iter().enumerate() {
            check(Some(pattern)).unwrap_or_else(|problem| panic!("{pattern:?}: {problem:?}"));
            all.insert(&QueueName::parse(&format!("r{place}")).unwrap(), pattern);
        }
        all
    }

    fn matched(patterns: &[Pattern], subject: &str) -> Vec<String> {
        of(patterns).matching(subject).iter().map(ToString::to_string).collect()
    }

    fn exact(text: &str) -> Pattern {
        Pattern::Exact(text.into())
    }

    fn glob(text: &str) -> Pattern {
        Pattern::Glob(text.into())
    }

    fn regex(text: &str) -> Pattern {
        Pattern::Regex(text.into())
    }

    #[test]
    fn words_match_words() {
        let patterns = [exact("a.b"), glob("a.*"), glob("a.>"), glob("*.b"), glob(">"), glob("a.*.c"), glob("*.>")];
        assert_eq!(matched(&patterns, "a.b"), ["r0", "r1", "r2", "r3", "r4", "r6"]);
        assert_eq!(matched(&patterns, "a"), ["r4"]);
        assert_eq!(matched(&patterns, "a.x.c"), ["r2", "r4", "r5", "r6"]);
        assert_eq!(matched(&patterns, "ab.b"), ["r3", "r4", "r6"]);
        // `a.*` must not match a prefix of the word `ab`.
        assert_eq!(matched(&[glob("a.*"), glob("ab.*")], "ab.x"), ["r1"]);
    }

    #[test]
    fn expressions_match_bytes_anywhere() {
        let patterns =
            [regex("^orders\\."), regex("created$"), regex("e[uw]\\.[a-z]+"), regex("(?i)EU"), regex("\\w+")];
        assert_eq!(matched(&patterns, "orders.eu.created"), ["r0", "r1", "r2", "r3", "r4"]);
        assert_eq!(matched(&patterns, "users.us"), ["r4"]);
    }

    #[test]
    fn the_largest_expressions_fit_together() {
        let fits = |n: usize| check(Some(&regex(&format!("a{{{n}}}")))).is_ok();
        let most = (1..limits::MAX_REGEX_PROGRAM_BYTES).rev().find(|n| n % 16 == 0 && fits(*n)).unwrap();
        assert!(most > 100 && !fits(most + 16));
        for count in [1, 2, 26] {
            let letters = ('a'..='z').take(count);
            let patterns: Vec<_> = letters.map(|letter| regex(&format!("{letter}{{{most}}}"))).collect();
            assert_eq!(matched(&patterns, "a"), [""; 0]);
        }
    }

    #[test]
    fn removed_patterns_no_longer_match() {
        let patterns = [exact("a"), glob("*"), regex("a")];
        let mut all = of(&patterns);
        assert_eq!(all.matching("a").len(), 3);
        for (place, pattern) in patterns.iter().enumerate() {
            all.remove(&QueueName::parse(&format!("r{place}")).unwrap(), pattern);
            assert_eq!(all.matching("a").len(), 2 - place);
        }
    }

    #[test]
    fn invalid_patterns_are_rejected() {
        for bad in ["", ".", "a..b", "a.", "a b", "a.*", ">", "ä"] {
            assert!(check_subject(bad).is_err(), "{bad}");
        }
        for bad in ["", "a.>.b", "a*", "a.>b", "a..*", "a b.*", ">.a", ".>"] {
            assert!(check(Some(&glob(bad))).is_err(), "{bad}");
        }
        for bad in ["", "(", "a{1000}{1000}", "\\pL", "(?u)a", "(?iu:a)", "ä", "(?=a)", "(a)\\1"] {
            assert!(check(Some(&regex(bad))).is_err(), "{bad}");
        }
        // A single `Regex` would search these literals without compiling a program, and so escape the size limit.
        let letters = ('a'..='z').map(|letter| format!("(?:{letter}{{10}}){{10}}"));
        let words = format!("zz|{}", letters.collect::<Vec<_>>().join("|"));
        assert!(words.len() <= limits::MAX_REGEX_BYTES && check(Some(&regex(&words))).is_err(), "{words}");
        for good in ["(?i)a", "(?-u)a", "(?P<user>a)", "(?<url>a)", "\\\\p", "a|b"] {
            assert!(check(Some(&regex(good))).is_ok(), "{good}");
        }
        assert!(check(None).is_err());
        let longest = "x".repeat(limits::MAX_SUBJECT_BYTES);
        assert!(check_subject(&longest).is_ok() && check_subject(&(longest + "x")).is_err());
        let longest = "x".repeat(limits::MAX_REGEX_BYTES);
        assert!(check(Some(&regex(&longest))).is_ok() && check(Some(&regex(&(longest + "x")))).is_err());
    }
}
