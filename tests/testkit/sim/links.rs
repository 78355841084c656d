//! The states of simulated network links, and helpers to select links.

use super::simulator::{Simulator, host};

/// Pairs of source and destination host names.
pub type Links = Vec<(String, String)>;

/// The state of one direction of a link, from best to worst.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default)]
pub enum Link {
    #[default]
    Open,
    Held,
    Cut,
}

/// Two hosts, in order of their names.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Pair(String, String);

impl Pair {
    /// The pair, and the index of the direction from `from` to `to`.
    pub fn of(from: &str, to: &str) -> (Self, usize) {
        let backwards = from > to;
        let (a, b) = if backwards { (to, from) } else { (from, to) };
        (Self(a.to_owned(), b.to_owned()), usize::from(backwards))
    }

    /// Applies a change of state. turmoil holds and releases both directions at once.
    pub fn change(&self, was: [Link; 2], is: [Link; 2], sim: &Simulator) {
        let Self(a, b) = self;
        if was.contains(&Link::Held) {
            sim.release(a, b);
        }
        if is.contains(&Link::Held) {
            sim.hold(a, b);
        }
        for (state, (from, to)) in is.into_iter().zip([(a, b), (b, a)]) {
            match state {
                Link::Cut => sim.cut(from, to),
                Link::Open => sim.repair(from, to),
                Link::Held => {}
            }
        }
    }
}

pub fn both(a: &str, b: &str) -> [(String, String); 2] {
    [(a.to_owned(), b.to_owned()), (b.to_owned(), a.to_owned())]
}

/// Both directions of the links between nodes that are not `together`.
pub fn between(count: u64, together: impl Fn(u64, u64) -> bool) -> Links {
    let all = (1..=count).flat_map(|a| (a + 1..=count).map(move |b| (a, b)));
    all.filter(|(a, b)| !together(*a, *b)).flat_map(|(a, b)| both(&host(a), &host(b))).collect()
}
