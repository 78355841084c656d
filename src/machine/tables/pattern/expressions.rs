//! Which of many regular expressions match a subject, at a cost that hardly grows with their number.
//!
//! Nearly every expression wants some text in what it matches: `^orders\.[a-z]+$` wants `orders.`. One search finds all such
//! texts of a subject, and only the few expressions that want one of them are tried. Those that no text of their own tells from
//! the others are searched as one set.
//!
//! Invariant: texts leave out only what cannot match; what does match is for `regex` to say.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, OnceLock};

use aho_corasick::AhoCorasick;
use regex::bytes::{RegexSet, RegexSetBuilder};
use regex_syntax::ParserBuilder;
use regex_syntax::hir::literal::Extractor;
use regex_syntax::hir::{Hir, HirKind};
use wharf_base::types::{QueueName, limits};

/// Far more than an expression was checked against, so that another version of the library still compiles every stored one.
const ROOM: usize = 64 * limits::MAX_REGEX_PROGRAM_BYTES;
/// What searches remember of earlier ones: of one expression, and of the set, which begins anew all the time if that is too
/// little for a thousand.
const MEMORY_BYTES: usize = 128 << 10;
const SET_MEMORY_BYTES: usize = 16 << 20;

/// If more than so many expressions want the same text, it tells none of them from the others.
const MOST_TO_TRY: usize = 8;
/// Texts that are looked for in the place of one part of an expression, and their bytes.
const MOST_TEXTS: usize = 16;
const MOST_TEXT_BYTES: usize = 32;

/// Parts of an expression that make one text.
const PARTS_A_TEXT: usize = 8;
/// Whatever is matched has one of these.
type Texts = Vec<Box<[u8]>>;

/// Whether it may be an expression.
pub fn check(regex: &str) -> Result<(), regex::Error> {
    set_of([regex], limits::MAX_REGEX_PROGRAM_BYTES, MEMORY_BYTES).map(drop)
}

/// One expression.
#[derive(Debug)]
pub struct Expression {
    regex: Box<str>,
    wants: Vec<Texts>,
    /// Made when it is first tried. None: the library takes it no more, and it matches nothing.
    program: OnceLock<Option<RegexSet>>,
}

impl Expression {
    pub fn new(regex: &str) -> Self {
        Self { regex: regex.into(), wants: wants(regex), program: OnceLock::new() }
    }

    fn matches(&self, subject: &[u8]) -> bool {
        let program = self.program.get_or_init(|| set_of([&self.regex], ROOM, MEMORY_BYTES).ok());
        program.as_ref().is_some_and(|program| program.is_match(subject))
    }
}

impl PartialEq for Expression {
    fn eq(&self, other: &Self) -> bool {
        self.regex == other.regex
    }
}

/// From each of its parts on: how what it matches may go on there.
fn wants(regex: &str) -> Vec<Texts> {
    // As `regex` reads it.
    let Ok(mut whole) = ParserBuilder::new().unicode(false).utf8(false).build().parse(regex) else { return Vec::new() };
    while let HirKind::Capture(group) = whole.kind() {
        whole = Hir::clone(&group.sub);
    }
    let parts = match whole.kind() {
        HirKind::Concat(parts) => parts.as_slice(),
        _ => std::slice::from_ref(&whole),
    };
    let mut extractor = Extractor::new();
    extractor.limit_total(MOST_TEXTS).limit_literal_len(MOST_TEXT_BYTES);
    let texts = |first: usize| -> Option<Texts> {
        let some = parts[first..].iter().take(PARTS_A_TEXT).cloned();
        let found = extractor.extract(&Hir::concat(some.collect()));
        // None: there may be anything; 0: nothing need be there.
        found.min_literal_len().filter(|shortest| *shortest > 0)?;
        Some(found.literals()?.iter().map(|text| text.as_bytes().into()).collect())
    };
    (0..parts.len()).filter_map(texts).collect()
}

/// Expressions with the names of their routes, ready to be found.
#[derive(Clone, Debug)]
pub struct Finder {
    all: Vec<(QueueName, Arc<Expression>)>,
    texts: AhoCorasick,
    /// By text: places of those that want it.
    wanted: Vec<Vec<usize>>,
    /// Places of those that no text tells from the others.
    others: Vec<usize>,
    /// The others. None: they do not fit together, and are tried one by one.
    set: Option<RegexSet>,
}

impl Finder {
    pub fn new(expressions: &BTreeMap<QueueName, Arc<Expression>>) -> Self {
        let all: Vec<_> = expressions.iter().map(|(name, expression)| (name.clone(), expression.clone())).collect();
        let mut wishes: BTreeMap<&[u8], usize> = BTreeMap::new();
        for text in expressions.values().flat_map(|expression| expression.wants.iter().flatten()) {
            *wishes.entry(text).or_default() += 1;
        }
        let mut wanted: BTreeMap<&[u8], Vec<usize>> = BTreeMap::new();
        let mut others = Vec::new();
        for (place, expression) in expressions.values().enumerate() {
            // Those that the fewest want; of these the longest.
            let wishes = |texts: &Texts| texts.iter().map(|text| wishes[&**text]).max().unwrap_or_default();
            let shortest = |texts: &Texts| texts.iter().map(|text| text.len()).min();
            let own = expression.wants.iter().min_by_key(|texts| (wishes(texts), Reverse(shortest(texts))));
            match own.filter(|texts| wishes(texts) <= MOST_TO_TRY) {
                Some(texts) => texts.iter().for_each(|text| wanted.entry(text).or_default().push(place)),
                None => others.push(place),
            }
        }
        let texts = AhoCorasick::new(wanted.keys()).expect("some thousand short texts are less than it takes");
        let set = set_of(others.iter().map(|place| &all[*place].1.regex), ROOM * others.len(), SET_MEMORY_BYTES).ok();
        let wanted = wanted.into_values().collect();
        Self { all, texts, wanted, others, set }
    }

    /// Adds the names of those that match.
    pub fn find<'a>(&'a self, subject: &[u8], found: &mut Vec<&'a QueueName>) {
        let mut places = BTreeSet::<usize>::new();
        for text in self.texts.find_overlapping_iter(subject) {
            places.extend(&self.wanted[text.pattern()]);
        }
        places.retain(|place| self.all[*place].1.matches(subject));
        match &self.set {
            Some(set) => places.extend(set.matches(subject).iter().map(|place| self.others[place])),
            None => places.extend(self.others.iter().filter(|place| self.all[**place].1.matches(subject))),
        }
        found.extend(places.into_iter().map(|place| &self.all[place].0));
    }
}

/// Matches bytes. As a set even for one: a single expression may be searched in another way, which has no size.
fn set_of<T: AsRef<str>>(
    regexes: impl IntoIterator<Item = T>,
    most_bytes: usize,
    memory_bytes: usize,
) -> Result<RegexSet, regex::Error> {
    RegexSetBuilder::new(regexes).unicode(false).size_limit(most_bytes).dfa_size_limit(memory_bytes).build()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn finder(regexes: &[String]) -> Finder {
        let name = |place| QueueName::parse(&format!("r{place:05}")).unwrap();
        Finder::new(&regexes.iter().enumerate().map(|(n, regex)| (name(n), Arc::new(Expression::new(regex)))).collect())
    }

    fn found(finder: &Finder, subject: &str) -> Vec<usize> {
        let mut found = Vec::new();
        finder.find(subject.as_bytes(), &mut found);
        found.iter().map(|name| name.as_str()[1..].parse().unwrap()).collect()
    }

    /// Every expression of three such parts, against every subject of four such letters.
    #[test]
    fn texts_change_nothing_but_the_time() {
        const PARTS: [&str; 14] =
            ["a", "b.", "[ab]", "a*", "(b+)", "(?:a|bb)", "(a.*b|ab)", "^", "$", ".", "\\b", "(?i:A)", "b?", "a{2}"];
        let with = |begin: &str| PARTS.map(|part| format!("{begin}{part}"));
        let regexes: Vec<String> = with("").iter().flat_map(|one| with(one)).flat_map(|two| with(&two)).collect();
        let letters = |subject: usize| (0..4).map(move |place| ["a", "b", ".", ""][subject / 4_usize.pow(place) % 4]);
        let subjects: BTreeSet<String> = (0..4_usize.pow(4)).map(|subject| letters(subject).collect()).collect();
        let (mut by_text, mut by_set) = (0, 0);
        // Not all at once, for then no text would be wanted by few.
        for regexes in regexes.chunks(40) {
            let alone: Vec<_> = regexes.iter().map(|regex| set_of([regex], ROOM, MEMORY_BYTES).unwrap()).collect();
            let finder = finder(regexes);
            (by_text, by_set) = (by_text + finder.wanted.len(), by_set + finder.others.len());
            for subject in &subjects {
                let matches = |place: &usize| alone[*place].is_match(subject.as_bytes());
                let expected: Vec<usize> = (0..regexes.len()).filter(matches).collect();
                assert_eq!(found(&finder, subject), expected, "{subject:?}");
            }
        }
        assert!(by_text > 100 && by_set > 100, "{by_text}, {by_set}");
    }

    #[test]
    fn what_is_tried_is_what_has_the_text() {
        let regexes = |regex: fn(usize) -> String| (0..100).map(regex).collect::<Vec<_>>();
        let tried = |finder: &Finder| finder.all.iter().filter(|(_, one)| one.program.get().is_some()).count();
        let with_text: [fn(usize) -> String; 3] =
            [|n| format!("^a\\.[a-z]+\\.x{n}$"), |n| format!(".*(x{n}[.]).*"), |n| format!("(?i)(^A.x{n}Y)")];
        for regex in with_text {
            let finder = finder(&regexes(regex));
            assert_eq!(found(&finder, "a.b.c.d"), [0; 0]);
            assert_eq!((finder.others.len(), tried(&finder)), (0, 0), "{}", regex(0));
        }
        // Nothing tells them from each other.
        let finder = finder(&regexes(|n| format!("^a\\.[b-z]{{{n}}}$")));
        assert_eq!((found(&finder, "a.bcd"), finder.others.len(), tried(&finder)), (vec![3], 100, 0));
    }

    #[test]
    fn those_that_do_not_fit_together_are_tried_one_by_one() {
        let regexes: Vec<String> = (0..20).map(|n| format!("^[a-z]{{{n}}}$")).collect();
        let apart = Finder { set: None, ..finder(&regexes) };
        assert_eq!((apart.others.len(), found(&apart, "abc")), (20, vec![3]));
    }
}
