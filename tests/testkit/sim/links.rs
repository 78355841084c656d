//! The links between hosts, and what faults make of them.

use super::stage::{Stage, host};

/// From whom to whom.
pub type Links = Vec<(String, String)>;

/// What a link does in one direction.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default)]
pub enum Link {
    #[default]
    Well,
    Held,
    Cut,
}

/// Two hosts, in order of their names.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Pair(String, String);

impl Pair {
    /// The pair, and which way of it goes `from` one `to` the other.
    pub fn of(from: &str, to: &str) -> (Self, usize) {
        let backwards = from > to;
        let (a, b) = if backwards { (to, from) } else { (from, to) };
        (Self(a.to_owned(), b.to_owned()), usize::from(backwards))
    }

    /// turmoil holds and releases both ways at once.
    pub fn change(&self, was: [Link; 2], is: [Link; 2], stage: &Stage) {
        let Self(a, b) = self;
        if was.contains(&Link::Held) {
            stage.release(a, b);
        }
        if is.contains(&Link::Held) {
            stage.hold(a, b);
        }
        for (state, (from, to)) in is.into_iter().zip([(a, b), (b, a)]) {
            match state {
                Link::Cut => stage.cut(from, to),
                Link::Well => stage.mend(from, to),
                Link::Held => {}
            }
        }
    }
}

pub fn both(a: &str, b: &str) -> [(String, String); 2] {
    [(a.to_owned(), b.to_owned()), (b.to_owned(), a.to_owned())]
}

/// The links, both ways, between nodes that are not together.
pub fn between(count: u64, together: impl Fn(u64, u64) -> bool) -> Links {
    let all = (1..=count).flat_map(|a| (a + 1..=count).map(move |b| (a, b)));
    all.filter(|(a, b)| !together(*a, *b)).flat_map(|(a, b)| both(&host(a), &host(b))).collect()
}
