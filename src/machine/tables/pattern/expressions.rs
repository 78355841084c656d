//! Matches a subject against many regular expressions, at a cost that barely grows with their number.
//!
//! Most expressions require a literal: `^orders\.[a-z]+$` requires `orders.`. One search finds all such literals in a
//! subject, and only the expressions that require one of them are run. Expressions without a distinctive literal are
//! run as one set.
//!
//! Invariant: the prefilter excludes only expressions that cannot match. The `regex` crate decides what does.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, OnceLock};

use aho_corasick::AhoCorasick;
use regex::bytes::{RegexSet, RegexSetBuilder};
use regex_syntax::ParserBuilder;
use regex_syntax::hir::literal::Extractor;
use regex_syntax::hir::{Hir, HirKind};
use wharf_base::types::{QueueName, limits};

/// Far above the validation limit, so that another version of the library still compiles every stored expression.
const MAX_PROGRAM_BYTES: usize = 64 * limits::MAX_REGEX_PROGRAM_BYTES;
/// DFA cache sizes for one expression and for the set. The set's cache thrashes unless it fits a thousand expressions.
const CACHE_BYTES: usize = 128 << 10;
const SET_CACHE_BYTES: usize = 16 << 20;

/// A literal that more expressions than this require is not distinctive.
const MAX_CANDIDATES: usize = 8;
/// Limits on the number and length of the literals extracted at one position of an expression.
const MAX_LITERALS: usize = 16;
const MAX_LITERAL_BYTES: usize = 32;

/// The maximum number of consecutive subexpressions that form a literal.
const PARTS_PER_LITERAL: usize = 8;
/// Every match contains one of these.
type Literals = Vec<Box<[u8]>>;

/// Checks the syntax and the compiled size.
pub fn check(regex: &str) -> Result<(), regex::Error> {
    set_of([regex], limits::MAX_REGEX_PROGRAM_BYTES, CACHE_BYTES).map(drop)
}

#[derive(Debug)]
pub struct Expression {
    regex: Box<str>,
    required_literals: Vec<Literals>,
    /// Compiled on first use. `None` if the library no longer accepts the expression, which then matches nothing.
    program: OnceLock<Option<RegexSet>>,
}

impl Expression {
    pub fn new(regex: &str) -> Self {
        Self { regex: regex.into(), required_literals: required_literals(regex), program: OnceLock::new() }
    }

    fn matches(&self, subject: &[u8]) -> bool {
        let program = self.program.get_or_init(|| set_of([&self.regex], MAX_PROGRAM_BYTES, CACHE_BYTES).ok());
        program.as_ref().is_some_and(|program| program.is_match(subject))
    }
}

impl PartialEq for Expression {
    fn eq(&self, other: &Self) -> bool {
        self.regex == other.regex
    }
}

/// For each top-level subexpression, the literals with which a match can continue from there.
fn required_literals(regex: &str) -> Vec<Literals> {
    // Parse with the same flags as `regex`.
    let Ok(mut whole) = ParserBuilder::new().unicode(false).utf8(false).build().parse(regex) else { return Vec::new() };
    while let HirKind::Capture(group) = whole.kind() {
        whole = Hir::clone(&group.sub);
    }
    let parts = match whole.kind() {
        HirKind::Concat(parts) => parts.as_slice(),
        _ => std::slice::from_ref(&whole),
    };
    let mut extractor = Extractor::new();
    extractor.limit_total(MAX_LITERALS).limit_literal_len(MAX_LITERAL_BYTES);
    let literals = |first: usize| -> Option<Literals> {
        let some = parts[first..].iter().take(PARTS_PER_LITERAL).cloned();
        let found = extractor.extract(&Hir::concat(some.collect()));
        // `None` means any text can match, and 0 that no text is required.
        found.min_literal_len().filter(|shortest| *shortest > 0)?;
        Some(found.literals()?.iter().map(|text| text.as_bytes().into()).collect())
    };
    (0..parts.len()).filter_map(literals).collect()
}

/// A searchable set of expressions, with their route names.
#[derive(Clone, Debug)]
pub struct Finder {
    all: Vec<(QueueName, Arc<Expression>)>,
    literals: AhoCorasick,
    /// For each literal, the indexes of the expressions that require it.
    by_literal: Vec<Vec<usize>>,
    /// The indexes of the expressions without a distinctive literal.
    others: Vec<usize>,
    /// `others`, compiled together. `None` if that is too large, in which case they are run one by one.
    set: Option<RegexSet>,
}

impl Finder {
    pub fn new(expressions: &BTreeMap<QueueName, Arc<Expression>>) -> Self {
        let all: Vec<_> = expressions.iter().map(|(name, expression)| (name.clone(), expression.clone())).collect();
        let mut frequency: BTreeMap<&[u8], usize> = BTreeMap::new();
        for text in expressions.values().flat_map(|expression| expression.required_literals.iter().flatten()) {
            *frequency.entry(text).or_default() += 1;
        }
        let mut by_literal: BTreeMap<&[u8], Vec<usize>> = BTreeMap::new();
        let mut others = Vec::new();
        for (index, expression) in expressions.values().enumerate() {
            // Prefer the rarest literals, then the longest.
            let frequency =
                |literals: &Literals| literals.iter().map(|text| frequency[&**text]).max().unwrap_or_default();
            let shortest = |literals: &Literals| literals.iter().map(|text| text.len()).min();
            let own = expression
                .required_literals
                .iter()
                .min_by_key(|literals| (frequency(literals), Reverse(shortest(literals))));
            match own.filter(|literals| frequency(literals) <= MAX_CANDIDATES) {
                Some(literals) => literals.iter().for_each(|text| by_literal.entry(text).or_default().push(index)),
                None => others.push(index),
            }
        }
        let literals = AhoCorasick::new(by_literal.keys()).expect("a few thousand short literals fit");
        let set =
            set_of(others.iter().map(|index| &all[*index].1.regex), MAX_PROGRAM_BYTES * others.len(), SET_CACHE_BYTES)
                .ok();
        let by_literal = by_literal.into_values().collect();
        Self { all, literals, by_literal, others, set }
    }

    /// Appends the names of the matching routes.
    pub fn find<'a>(&'a self, subject: &[u8], found: &mut Vec<&'a QueueName>) {
        let mut indexes = BTreeSet::<usize>::new();
        for text in self.literals.find_overlapping_iter(subject) {
            indexes.extend(&self.by_literal[text.pattern()]);
        }
        indexes.retain(|index| self.all[*index].1.matches(subject));
        match &self.set {
            Some(set) => indexes.extend(set.matches(subject).iter().map(|index| self.others[index])),
            None => indexes.extend(self.others.iter().filter(|index| self.all[**index].1.matches(subject))),
        }
        found.extend(indexes.into_iter().map(|index| &self.all[index].0));
    }
}

/// Compiles a set, even for one expression: a single `Regex` may use a strategy that escapes the size limit.
fn set_of<T: AsRef<str>>(
    regexes: impl IntoIterator<Item = T>,
    max_bytes: usize,
    cache_bytes: usize,
) -> Result<RegexSet, regex::Error> {
    RegexSetBuilder::new(regexes).unicode(false).size_limit(max_bytes).dfa_size_limit(cache_bytes).build()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn finder(regexes: &[String]) -> Finder {
        let name = |index| QueueName::parse(&format!("r{index:05}")).unwrap();
        Finder::new(&regexes.iter().enumerate().map(|(n, regex)| (name(n), Arc::new(Expression::new(regex)))).collect())
    }

    fn found(finder: &Finder, subject: &str) -> Vec<usize> {
        let mut found = Vec::new();
        finder.find(subject.as_bytes(), &mut found);
        found.iter().map(|name| name.as_str()[1..].parse().unwrap()).collect()
    }

    /// Runs every three-part expression against every subject of up to four characters.
    #[test]
    fn prefilter_does_not_change_matches() {
        const PARTS: [&str; 14] =
            ["a", "b.", "[ab]", "a*", "(b+)", "(?:a|bb)", "(a.*b|ab)", "^", "$", ".", "\\b", "(?i:A)", "b?", "a{2}"];
        let with = |begin: &str| PARTS.map(|part| format!("{begin}{part}"));
        let regexes: Vec<String> = with("").iter().flat_map(|one| with(one)).flat_map(|two| with(&two)).collect();
        let letters = |subject: usize| (0..4).map(move |index| ["a", "b", ".", ""][subject / 4_usize.pow(index) % 4]);
        let subjects: BTreeSet<String> = (0..4_usize.pow(4)).map(|subject| letters(subject).collect()).collect();
        let (mut by_text, mut by_set) = (0, 0);
        // In chunks, or no literal would be distinctive.
        for regexes in regexes.chunks(40) {
            let alone: Vec<_> =
                regexes.iter().map(|regex| set_of([regex], MAX_PROGRAM_BYTES, CACHE_BYTES).unwrap()).collect();
            let finder = finder(regexes);
            (by_text, by_set) = (by_text + finder.by_literal.len(), by_set + finder.others.len());
            for subject in &subjects {
                let matches = |index: &usize| alone[*index].is_match(subject.as_bytes());
                let expected: Vec<usize> = (0..regexes.len()).filter(matches).collect();
                assert_eq!(found(&finder, subject), expected, "{subject:?}");
            }
        }
        assert!(by_text > 100 && by_set > 100, "{by_text}, {by_set}");
    }

    #[test]
    fn only_candidates_are_compiled() {
        let regexes = |regex: fn(usize) -> String| (0..100).map(regex).collect::<Vec<_>>();
        let tried = |finder: &Finder| finder.all.iter().filter(|(_, one)| one.program.get().is_some()).count();
        let with_text: [fn(usize) -> String; 3] =
            [|n| format!("^a\\.[a-z]+\\.x{n}$"), |n| format!(".*(x{n}[.]).*"), |n| format!("(?i)(^A.x{n}Y)")];
        for regex in with_text {
            let finder = finder(&regexes(regex));
            assert_eq!(found(&finder, "a.b.c.d"), [0; 0]);
            assert_eq!((finder.others.len(), tried(&finder)), (0, 0), "{}", regex(0));
        }
        // These have no distinctive literal.
        let finder = finder(&regexes(|n| format!("^a\\.[b-z]{{{n}}}$")));
        assert_eq!((found(&finder, "a.bcd"), finder.others.len(), tried(&finder)), (vec![3], 100, 0));
    }

    #[test]
    fn oversized_sets_are_run_one_by_one() {
        let regexes: Vec<String> = (0..20).map(|n| format!("^[a-z]{{{n}}}$")).collect();
        let apart = Finder { set: None, ..finder(&regexes) };
        assert_eq!((apart.others.len(), found(&apart, "abc")), (20, vec![3]));
    }
}
