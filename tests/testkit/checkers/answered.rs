//! Who is to hear of a package's end hears of it in the step that ends it, once: the next changes after the end are its
//! letters, to whoever asked for word and, if it was completed, to whoever gets its result; and a letter stands nowhere
//! else. Judged by what watches told.

use std::collections::{BTreeMap, BTreeSet};

use wharf_base::types::QueueName;

use super::watched::{Change, watches};
use super::{Violation, is_terminal};
use crate::history::{Event, History, Key};

pub const INVARIANT: &str = "who is to hear of an end hears of it with the end, once";

/// Where word of a package's end goes, and where its result.
#[derive(Clone, Copy)]
struct Asked<'a> {
    reply_to: &'a str,
    forward_to: &'a str,
}

impl<'a> Asked<'a> {
    /// The queues that get a letter of this change, in their order.
    fn letters(self, change: &Change<'_>) -> Vec<&'a str> {
        let ends = is_terminal(change.state) && !is_terminal(change.from);
        let word = Some(self.reply_to).filter(|_| ends);
        let result = Some(self.forward_to).filter(|_| ends && change.state == "COMPLETED");
        word.into_iter().chain(result).filter(|queue| !queue.is_empty()).collect()
    }
}

pub fn check(history: &History) -> Vec<Violation> {
    let mut violations = Vec::new();
    let mut violation =
        |key: &Key, problem| violations.push(Violation { invariant: INVARIANT, about: key.to_string(), problem });
    let mut asked: BTreeMap<&Key, Asked<'_>> = BTreeMap::new();
    for record in history.records() {
        if let Event::Submit { key, reply_to, forward_to } = &record.event
            && !(reply_to.is_empty() && forward_to.is_empty())
        {
            asked.insert(key, Asked { reply_to, forward_to });
        }
    }
    let boxes: BTreeSet<&str> = asked.values().flat_map(|asked| [asked.reply_to, asked.forward_to]).collect();
    let letters = |end: &Change<'_>| asked.get(end.key).map(|asked| asked.letters(end)).unwrap_or_default();
    let tells_of = |letter: &Change<'_>, end: &Change<'_>| {
        let rest = letter.key.id.strip_prefix(end.key.id.as_str());
        letter.from.is_empty() && rest.is_some_and(|rest| rest.is_empty() || rest.starts_with('#'))
    };
    for (watch, told) in watches(history) {
        // A private queue may have gone before, unless something comes to it later.
        let stands = |queue: &str, place: usize| {
            let comes = |later: &Change<'_>| later.from.is_empty() && later.key.queue == queue;
            !QueueName::parse(queue).is_ok_and(|name| name.is_private()) || told.changes[place..].iter().any(comes)
        };
        for (place, change) in told.changes.iter().enumerate() {
            for (by, queue) in (1..).zip(letters(change)) {
                let is_letter = |letter: &Change<'_>| letter.key.queue == queue && tells_of(letter, change);
                let silent = told.beside(place, by).is_some_and(|next| !next.is_some_and(is_letter));
                if silent && stands(queue, place) {
                    let revision = change.revision;
                    violation(change.key, format!("ended at revision {revision}, and {queue} was not told ({watch})"));
                }
            }
            let queue = change.key.queue.as_str();
            if change.from.is_empty() && boxes.contains(queue) {
                // An end has two letters at most.
                let idle = [1, 2].into_iter().all(|back: usize| {
                    let is_end = |end: &Change<'_>| letters(end).get(back - 1) == Some(&queue) && tells_of(change, end);
                    told.beside(place, -(back as isize)).is_some_and(|end| !end.is_some_and(is_end))
                });
                if idle {
                    let revision = change.revision;
                    violation(change.key, format!("tells at revision {revision} of an end that was not ({watch})"));
                }
            }
        }
    }
    violations
}

/// Histories that it must reject; see `super::story`. A letter is `a/ID`.
#[cfg(test)]
pub(super) const BAD: &[&str] = &[
    "c submit 1 reply=a\nx watching 1\nx watched 1 NONE READY rev=2\nx watched 1 READY CANCELLED rev=3\nx upto 9",
    "c submit 1 reply=a\nx watching 1\nx watched 1 NONE READY rev=2\nx watched a/1 NONE READY rev=3\nx upto 9",
    "c submit 1 reply=a\nx watching 1\nx watched 1 READY DEAD rev=3\nx watched a/1 NONE READY rev=4\nx watched a/1#7 NONE READY rev=5",
    "c submit 1 reply=a\nx watching 1\nx watched 1 READY DEAD rev=3\nx watched a/2 NONE READY rev=4",
    "c submit 1 reply=a\nx watching 1\nx watched 1 READY DEAD rev=3\nx watched 2 NONE READY rev=4\nx watched a/1 NONE READY rev=5",
    "c submit 1 reply=a\nc submit 2\nx watching 1\nx watched 2 READY DEAD rev=3\nx watched a/2 NONE READY rev=4",
    "c submit 1 reply=private/a\nc submit 2 reply=private/a\nx watching 1\nx watched 1 READY DEAD rev=3\nx watched 2 READY DEAD rev=4\nx watched private/a/2 NONE READY rev=5",
    // A result that does not go on, and one that was none.
    "c submit 1 forward=a\nx watching 1\nx watched 1 LEASED COMPLETED #2 rev=3\nx upto 9",
    "c submit 1 forward=a\nx watching 1\nx watched 1 LEASED DEAD #2 rev=3\nx watched a/1 NONE READY rev=4",
    "c submit 1 reply=a forward=b\nx watching 1\nx watched 1 LEASED COMPLETED #2 rev=3\nx watched a/1 NONE READY rev=4\nx watched 2 NONE READY rev=5",
];

#[cfg(test)]
mod tests {
    use super::super::{accepts, judge};
    use super::check;

    #[test]
    fn silence_and_idle_talk_are_found() {
        assert_eq!(judge(check, super::BAD[0]), ["ended at revision 3, and a was not told (x)"]);
        assert_eq!(judge(check, super::BAD[1]), ["tells at revision 3 of an end that was not (x)"]);
    }

    #[test]
    fn each_end_has_its_letters() {
        accepts(
            check,
            &[
                "c submit 1 reply=a\nx watching 1\nx watched 1 READY DEAD rev=3\nx watched a/1 NONE READY rev=4\nx upto 9",
                // It ended twice.
                "c submit 1 reply=a\nx watching 1\nx watched 1 LEASED DEAD rev=3\nx watched a/1 NONE READY rev=4\nx watched 1 DEAD READY rev=5\nx watched 1 READY CANCELLED rev=6\nx watched a/1#8 NONE READY rev=7",
                // Nobody asked; and what comes next is not known yet.
                "c submit 1\nx watching 1\nx watched 1 READY DEAD rev=3\nx upto 9",
                "c submit 1 reply=a\nx watching 1\nx watched 1 READY DEAD rev=3",
                // The private queue was gone.
                "c submit 1 reply=private/a\nx watching 1\nx watched private/a/2 READY CANCELLED rev=2\nx watched 1 READY DEAD rev=3\nx upto 9",
                // It began in between.
                "c submit 1 reply=a\nx watching 4\nx watched a/1 NONE READY rev=4",
                // Word, and the result, which comes once what the queue keeps no longer is gone.
                "c submit 1 reply=a forward=b\nx watching 1\nx watched 1 LEASED COMPLETED #2 rev=3\nx watched a/1 NONE READY rev=4\nx watched b/1 NONE READY rev=6\nx upto 9",
                "c submit 1 forward=a\nx watching 1\nx watched 1 LEASED DEAD #2 rev=3\nx upto 9",
            ],
        );
    }
}
