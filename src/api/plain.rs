//! Requests with many packages that have no options and no fault, as most have: they go from the bytes that they came in to the
//! rows of their command, and no message is made in between.
//!
//! Invariant: command and answers are, byte for byte, those of the way that all other requests take (`submit`, `worker::reader`).
//! Nothing is refused here: what is not plain goes that way.

use super::admission::content_hash;
use super::admission::validate::{At, Problems};
use super::answers::{self, Results};
use crate::dispatch::Settled;
use crate::machine::command::Speaker;
use crate::machine::rows::{self, Framed};
use crate::proto::read::{self, PlainCompletion, PlainDone, PlainSubmit};
use crate::types::{QueueName, limits};

/// A request of a submit stream, ready to be proposed.
pub struct Submit {
    pub seq: u64,
    pub command: Framed,
    pub results: Results,
}

impl Submit {
    /// None: it is not plain.
    pub fn of(message: &[u8]) -> Option<Self> {
        let PlainSubmit { seq, atomic, packages } = read::plain_submit(message, limits::MAX_PACKAGES_A_SUBMIT)?;
        let (mut problems, mut results) = (Problems::default(), Results::with_capacity(packages.len()));
        let mut is_canonical = canonical();
        for package in &packages {
            // The id that one without would get is made on the other way.
            if package.id.is_empty() || !is_canonical(package.queue) {
                return None;
            }
            problems.package(At::Top, package.id, package.kind, package.content_type, package.payload.len());
            results.taken(package.queue, package.id);
        }
        problems.is_empty().then(|| Self {
            seq,
            command: rows::submit(&packages, atomic, content_hash::plain()),
            results,
        })
    }
}

/// A worker's `Done`, checked.
pub struct Done<'a> {
    pub received_fence: u64,
    completions: Vec<PlainCompletion<'a>>,
    /// The answers to come.
    pub settled: Settled,
}

impl<'a> Done<'a> {
    /// None: it is not plain.
    pub fn of(message: &'a [u8]) -> Option<Self> {
        let PlainDone { received_fence, completions } = read::plain_done(message, limits::MAX_SETTLEMENTS_A_MESSAGE)?;
        let (mut problems, mut settled) = (Problems::default(), answers::with_capacity(completions.len()));
        let mut is_canonical = canonical();
        for completion in &completions {
            if !is_canonical(completion.queue) {
                return None;
            }
            problems.result(At::Top, completion.result.len(), completion.result_content_type);
            problems.id(At::Top, completion.id);
            answers::taken(completion.queue, completion.id, completion.fence, &mut settled);
        }
        problems.is_empty().then_some(Self { received_fence, completions, settled })
    }

    pub fn command(&self, speaker: Speaker) -> Framed {
        rows::complete(&self.completions, speaker)
    }
}

/// Whether each text is the name of a queue as it is stored. Mostly it is the one before it again.
fn canonical<'a>() -> impl FnMut(&'a str) -> bool {
    let mut last = None;
    move |text| {
        last.replace(text).is_some_and(|last| std::ptr::eq(last, text))
            || QueueName::canonical(text).is_ok_and(|name| name.len() == text.len())
    }
}

#[cfg(test)]
mod tests {
    use prost::Message;

    use super::super::convert;
    use super::*;
    use crate::machine::command::{self, Command, Complete, Completion, Op};
    use crate::machine::version;
    use crate::proto::v1;
    use crate::proto::v1::work_request::Request;

    const PLAIN: usize = 9;

    /// The first [`PLAIN`] sorts are.
    fn packages() -> Vec<v1::NewPackage> {
        let id = "01890a5d-ac96-774b-bcce-b302099a8057".into();
        let usual = v1::NewPackage { queue: "jobs".into(), id, payload: vec![7; 256].into(), ..Default::default() };
        let changes: &[fn(&mut v1::NewPackage)] = &[
            |_| {},
            |new| new.queue = "team/jobs".into(),
            |new| new.id = "größe".into(),
            |new| new.id = "i".repeat(limits::MAX_ID_BYTES),
            |new| new.kind = "mail".into(),
            |new| new.content_type = "a/b".into(),
            |new| new.payload.clear(),
            |new| new.payload = vec![8; 490].into(),
            |new| new.payload = vec![9; 5_000].into(),
            |new| new.queue.clear(),
            |new| new.queue = "default/jobs".into(),
            |new| new.queue = "no queue".into(),
            |new| new.id.clear(),
            |new| new.id = "a\nb".into(),
            |new| new.id = "i".repeat(limits::MAX_ID_BYTES + 1),
            |new| new.content_type = "t".repeat(limits::MAX_WORD_BYTES + 1),
            |new| new.labels = [("a".into(), "b".into())].into(),
            |new| new.priority = Some(0),
            |new| new.kind = "k".repeat(limits::MAX_WORD_BYTES + 1),
        ];
        let changed = changes.iter().map(|change| {
            let mut package = usual.clone();
            change(&mut package);
            package
        });
        changed.collect()
    }

    /// Each sort before and behind each other, and whether both are plain.
    fn neighbours<T: Clone>(sorts: &[T]) -> impl Iterator<Item = (Vec<T>, bool)> {
        let pairs = (0..sorts.len()).flat_map(|one| (0..sorts.len()).map(move |other| (one, other)));
        pairs.map(|(one, other)| {
            ([one, other, other, one].map(|sort| sorts[sort].clone()).into(), one.max(other) < PLAIN)
        })
    }

    fn framed(op: Op) -> Framed {
        rows::frame(&Command { op: Some(op) }, version::CURRENT)
    }

    fn submit(packages: Vec<v1::NewPackage>, atomic: bool) -> Vec<u8> {
        v1::SubmitStreamRequest { seq: 300, packages, atomic }.encode_to_vec()
    }

    fn done(completions: Vec<v1::Completion>) -> Vec<u8> {
        v1::WorkRequest { received_fence: 300, request: Some(Request::Done(v1::Done { completions })) }.encode_to_vec()
    }

    /// Of a package of each sort one of the same: what has options has children.
    fn completion(package: &v1::NewPackage) -> v1::Completion {
        let v1::NewPackage { queue, id, payload: result, content_type: result_content_type, .. } = package.clone();
        let has_options = package.priority.is_some() || !package.labels.is_empty() || package.kind.len() > 4;
        let children = has_options.then(|| package.clone()).into_iter().collect();
        v1::Completion { queue, id, fence: 1 << (result.len() % 64), result, result_content_type, children }
    }

    /// If it is plain, it is what the other way makes of it.
    fn is_plain_submit(message: &[u8]) -> bool {
        let Some(mut plain) = Submit::of(message) else { return false };
        let v1::SubmitStreamRequest { seq, packages, atomic } = Message::decode(message).expect("prost reads it");
        let mut problems = Problems::default();
        let convert = |package| convert::new_package(package, At::Top, &mut problems, || panic!("it has no id"));
        let packages: Vec<_> = packages.into_iter().map(convert).collect();
        assert!(problems.is_empty());
        let names = plain.results.told().iter().map(|result| (&result.queue, &result.id));
        assert!(names.eq(packages.iter().map(|package| (&package.queue, &package.id))));
        assert_eq!((plain.seq, plain.command), (seq, framed(Op::Submit(command::Submit { packages, atomic }))));
        true
    }

    #[test]
    fn a_submit_is_what_the_other_way_makes_of_it_or_is_left_to_that() {
        for (nth, (packages, is_plain)) in neighbours(&packages()).enumerate() {
            assert_eq!(is_plain_submit(&submit(packages.clone(), nth % 2 == 0)), is_plain, "{packages:?}");
        }
        let good = submit(packages()[..7].to_vec(), true);
        for place in 0..good.len() {
            is_plain_submit(&good[..place]);
            for flip in [1, 8, 0x80] {
                let mut bad = good.clone();
                bad[place] ^= flip;
                is_plain_submit(&bad);
            }
        }
    }

    #[test]
    fn so_is_a_done() {
        let speaker = Speaker { session: "s".into(), epoch: 3, received_fence: 4 };
        for (completions, is_plain) in neighbours(&packages().iter().map(completion).collect::<Vec<_>>()) {
            let message = done(completions.clone());
            let plain = Done::of(&message);
            assert_eq!(plain.is_some(), is_plain, "{completions:?}");
            let Some(plain) = plain else { continue };
            let mut settled = Settled::default();
            let stored = completions.into_iter().map(|one| {
                let v1::Completion { queue, id, fence, result, result_content_type, children: _ } = one;
                answers::taken(&queue, &id, fence, &mut settled);
                Completion { queue, id, fence, result, result_content_type, children: Vec::new() }
            });
            let known =
                framed(Op::Complete(Complete { speaker: Some(speaker.clone()), completions: stored.collect() }));
            assert_eq!((plain.received_fence, plain.command(speaker.clone())), (300, known));
            assert_eq!((plain.settled.count, plain.settled.written), (settled.count, settled.written));
        }
    }

    #[test]
    fn too_many_are_left_to_the_other_way() {
        let package = packages().swap_remove(0);
        for more in [0, 1] {
            let packages = vec![package.clone(); limits::MAX_PACKAGES_A_SUBMIT + more];
            assert_eq!(Submit::of(&submit(packages, false)).is_some(), more == 0);
            let completions = vec![completion(&package); limits::MAX_SETTLEMENTS_A_MESSAGE + more];
            assert_eq!(Done::of(&done(completions)).is_some(), more == 0);
        }
    }
}
