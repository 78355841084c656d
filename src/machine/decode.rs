//! Reads a stored batch. It finds what prost would, and copies nothing where it counts: packages that are submitted and
//! completed, thousands a batch, with the usual fields. Whatever else there is, prost reads.

use std::hint::black_box;

use bytes::Bytes;
use prost::{DecodeError, Message};

use super::command::{Batch, Command, Completion, NewPackage, Speaker};
use super::entry::{Entry, More, Step, WrittenCompletion, WrittenPackage};
use super::tables::ids::Named;
use crate::proto::read::{text_again, varint};
use crate::types::PackageId;

/// What processors fetch from memory at once.
const LINE_BYTES: usize = 64;
/// So much of a batch is looked at ahead: more would push out again what is read first.
const AHEAD_BYTES: usize = 512 << 10;

/// What [`Batch::decode`] gives, as far as possible where it stands in `bytes`.
pub fn batch(bytes: &Bytes) -> Result<Entry<'_>, DecodeError> {
    warm(bytes);
    match Fields::of(bytes).batch() {
        Some(entry) => Ok(entry),
        None => Batch::decode(bytes.clone()).map(Entry::from),
    }
}

/// The batch has left the caches since it came. Where a package begins only the one before tells, so that reading would wait
/// for memory at each; looked at in a loop that depends on nothing, the waits overlap.
fn warm(bytes: &[u8]) {
    let ahead = &bytes[..bytes.len().min(AHEAD_BYTES)];
    black_box(ahead.iter().step_by(LINE_BYTES).fold(0u8, |seen, byte| seen ^ byte));
}

/// The value of a field, as it was written.
enum Value<'a> {
    Varint(u64),
    Fixed64(u64),
    Bytes(&'a [u8]),
}

/// The fields of one message. Every answer may be `None`: it holds something that is left to prost.
#[derive(Clone)]
struct Fields<'a> {
    whole: &'a Bytes,
    left: &'a [u8],
}

impl<'a> Fields<'a> {
    fn of(whole: &'a Bytes) -> Self {
        Self { whole, left: whole }
    }

    /// The fields of a message within.
    fn within(&self, left: &'a [u8]) -> Self {
        Self { whole: self.whole, left }
    }

    /// The next field's number and value; the inner one is `None` at the end.
    #[inline(always)]
    fn next(&mut self) -> Option<Option<(u64, Value<'a>)>> {
        if self.left.is_empty() {
            return Some(None);
        }
        let key = varint(&mut self.left)?;
        let value = match key & 7 {
            0 => Value::Varint(varint(&mut self.left)?),
            1 => {
                let (value, left) = self.left.split_first_chunk()?;
                self.left = left;
                Value::Fixed64(u64::from_le_bytes(*value))
            }
            2 => {
                let len = usize::try_from(varint(&mut self.left)?).ok()?;
                let (value, left) = self.left.split_at_checked(len)?;
                self.left = left;
                Value::Bytes(value)
            }
            _ => return None,
        };
        Some(Some((key >> 3, value)))
    }

    /// How many fields have this number.
    fn count(&self, number: u64) -> Option<usize> {
        let (mut fields, mut count) = (self.clone(), 0);
        while let Some((field, _)) = fields.next()? {
            count += usize::from(field == number);
        }
        Some(count)
    }

    fn share(&self, bytes: &[u8]) -> Bytes {
        self.whole.slice_ref(bytes)
    }

    fn batch(mut self) -> Option<Entry<'a>> {
        let mut entry = Entry { commands: Vec::with_capacity(self.count(4)?), ..Entry::default() };
        while let Some(field) = self.next()? {
            match field {
                (1, Value::Varint(version)) => entry.min_version = u32::try_from(version).ok()?,
                (2, Value::Varint(ticks)) => entry.ticks = ticks,
                (3, Value::Varint(wall)) => entry.wall = wall,
                (4, Value::Bytes(command)) => entry.commands.push(self.within(command).command(command)?),
                _ => return None,
            }
        }
        Some(entry)
    }

    fn command(mut self, whole: &'a [u8]) -> Option<Step<'a>> {
        match self.next()? {
            Some((1, Value::Bytes(submit))) if self.left.is_empty() => self.within(submit).submit(),
            Some((2, Value::Bytes(complete))) if self.left.is_empty() => self.within(complete).complete(),
            _ => Some(Step::from(Command::decode(self.share(whole)).ok()?.op)),
        }
    }

    fn submit(mut self) -> Option<Step<'a>> {
        let (mut packages, mut atomic, mut queue) = (Vec::with_capacity(self.count(1)?), false, "");
        while let Some(field) = self.next()? {
            match field {
                (1, Value::Bytes(package)) => packages.push(self.within(package).package(package, &mut queue)?),
                (2, Value::Varint(value)) => atomic = value != 0,
                _ => return None,
            }
        }
        Some(Step::Submit { packages, atomic })
    }

    fn package(mut self, whole: &'a [u8], last_queue: &mut &'a str) -> Option<WrittenPackage<'a>> {
        let (mut queue, mut id, mut kind, mut content_type) = ("", PackageId::EMPTY, "", "");
        let (mut payload, mut content_hash, mut usual): (&[u8], _, _) = (&[], 0, true);
        while let Some(field) = self.next()? {
            match field {
                (1, Value::Bytes(bytes)) => queue = text_again(bytes, last_queue)?,
                (2, Value::Bytes(bytes)) => id = PackageId::read(bytes)?,
                (3, Value::Bytes(bytes)) => kind = text(bytes)?,
                (4, Value::Bytes(bytes)) => payload = bytes,
                (5, Value::Bytes(bytes)) => content_type = text(bytes)?,
                (13, Value::Fixed64(hash)) => content_hash = hash,
                _ => usual = false,
            }
        }
        let more = match usual {
            true => More::default(),
            false => More::Read(Box::new(NewPackage::decode(self.share(whole)).ok()?)),
        };
        Some(WrittenPackage { queue, named: Named::from(&id), kind, payload, content_type, content_hash, more })
    }

    fn complete(mut self) -> Option<Step<'a>> {
        let (mut speaker, mut written, mut queue) = (None, Vec::with_capacity(self.count(2)?), "");
        while let Some(field) = self.next()? {
            match field {
                (1, Value::Bytes(bytes)) if speaker.is_none() => speaker = Some(Speaker::decode(bytes).ok()?),
                (2, Value::Bytes(one)) => written.push(self.within(one).completion(one, &mut queue)?),
                _ => return None,
            }
        }
        Some(Step::Complete(speaker, written))
    }

    fn completion(mut self, whole: &'a [u8], last_queue: &mut &'a str) -> Option<WrittenCompletion<'a>> {
        let (mut queue, mut id, mut result_content_type) = ("", PackageId::EMPTY, "");
        let (mut result, mut fence, mut usual): (&[u8], _, _) = (&[], 0, true);
        while let Some(field) = self.next()? {
            match field {
                (1, Value::Bytes(bytes)) => queue = text_again(bytes, last_queue)?,
                (2, Value::Bytes(bytes)) => id = PackageId::read(bytes)?,
                (3, Value::Varint(value)) => fence = value,
                (4, Value::Bytes(bytes)) => result = bytes,
                (5, Value::Bytes(bytes)) => result_content_type = text(bytes)?,
                _ => usual = false,
            }
        }
        let children = if usual { Vec::new() } else { Completion::decode(self.share(whole)).ok()?.children };
        let (around, children) = (self.whole, children.into());
        Some(WrittenCompletion { queue, id, fence, result, around, result_content_type, children })
    }
}

fn text(bytes: &[u8]) -> Option<&str> {
    std::str::from_utf8(bytes).ok()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::machine::command::{Complete, Lease, Op, Release, Submit, Tick};
    use crate::proto::internal::new_package::Schedule;

    fn package(place: usize) -> NewPackage {
        let uuid = place.is_multiple_of(3);
        let plain = NewPackage {
            queue: "jobs".into(),
            id: if uuid { format!("01a20e32-c931-7b7d-adb0-{place:012x}") } else { format!("größe-{place}") },
            payload: vec![b'x'; place * 7].into(),
            content_hash: u64::MAX - place as u64,
            ..NewPackage::default()
        };
        match place % 4 {
            0 => plain,
            1 => NewPackage { kind: "mail".into(), content_type: "text/plain".into(), ..plain },
            2 => NewPackage { labels: [("a".into(), "b".into())].into(), priority: Some(0), ..plain },
            _ => NewPackage { schedule: Some(Schedule::DelayMs(7)), reply_to: "answers".into(), ..plain },
        }
    }

    fn ops() -> Vec<Op> {
        let completion = |place: usize| Completion {
            queue: "jobs".into(),
            id: format!("{place}"),
            fence: 1 << (place * 5),
            result: vec![1; place].into(),
            result_content_type: if place == 3 { "a/b".into() } else { String::new() },
            children: (0..place / 4).map(package).collect(),
        };
        let speaker = Some(Speaker { session: "s".into(), epoch: 3, received_fence: u64::MAX });
        vec![
            Op::Submit(Submit { packages: (0..9).map(package).collect(), atomic: false }),
            Op::Submit(Submit { packages: (0..5).map(package).collect(), atomic: true }),
            Op::Submit(Submit::default()),
            Op::Complete(Complete { speaker: speaker.clone(), completions: (0..9).map(completion).collect() }),
            Op::Complete(Complete { speaker: None, completions: Vec::new() }),
            Op::Release(Release { speaker, leases: vec![Lease { queue: "q".into(), id: "i".into(), fence: 1 }] }),
            Op::Tick(Tick {}),
        ]
    }

    fn stored() -> Vec<u8> {
        let commands = ops().into_iter().map(|op| Command { op: Some(op) }).chain([Command { op: None }]).collect();
        Batch { min_version: 1, ticks: 1 << 40, wall: u64::MAX, commands }.encode_to_vec()
    }

    #[test]
    fn it_reads_what_prost_reads() {
        let bytes = Bytes::from(stored());
        let quick = Fields::of(&bytes).batch().expect("it is of the usual form");
        assert_eq!(Batch::from(quick), Batch::decode(bytes.clone()).unwrap());
        assert_eq!(Batch::from(batch(&Bytes::new()).unwrap()), Batch::default());
    }

    #[test]
    fn whatever_is_damaged_is_refused_or_read_as_prost_does() {
        let read = |bytes: &Bytes| batch(bytes).ok().map(Batch::from);
        let good = stored();
        for place in 0..good.len() {
            let cut = Bytes::copy_from_slice(&good[..place]);
            assert_eq!(read(&cut), Batch::decode(cut).ok(), "cut at {place}");
            for flip in [1, 0x80] {
                let mut bad = good.clone();
                bad[place] ^= flip;
                let bad = Bytes::from(bad);
                assert_eq!(read(&bad), Batch::decode(bad).ok(), "byte {place} flipped by {flip}");
            }
        }
    }
}
