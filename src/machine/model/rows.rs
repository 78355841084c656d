//! A compact row encoding for submits and completions, which make up most of the log and mostly repeat their
//! neighbours' fields.
//!
//! ```text
//! package:    flags | queue? | id | kind? | content type? | options?  | content hash | length of the payload
//! completion: flags | queue? | id |         content type? | children? | fence        | length of the result
//! ```
//!
//! The flags byte says which `?` fields are present. An absent field repeats the previous row, or is empty in the
//! first. Children and logs are never repeated. An id is a string, or the 16 bytes of a canonical UUID. Options are a
//! `NewPackage`. Children, and a report that has a log, are a `Completion` with nothing else set.
//! Strings and messages are length-prefixed. Numbers
//! are varints, except for the hash: 8 bytes, little endian.
//!
//! Invariants: the encoding is persisted and never changes. A command behaves the same in rows as in its plain form.

use std::borrow::Cow;
use std::rc::Rc;

use bytes::Bytes;
use prost::encoding::{encoded_len_varint, key_len};
use prost::{DecodeError, Message};
use wharf_base::proto::write;
use wharf_base::types::PackageId;

use crate::model::command::{Command, Complete, CompleteRows, Completion, NewPackage, Op, Submit, SubmitRows};
use crate::model::entry::{CompletionCommon, More, PackageCommon, Step, WrittenCompletion, WrittenPackage, written};
use crate::model::profile::LABEL_BYTES;
use crate::model::reject::Broken;
use crate::model::version;
use crate::tables::ids::HashedId;

const QUEUE: u8 = 1;
const UUID: u8 = 2;

const KIND: u8 = 4;
const CONTENT_TYPE: u8 = 8;

/// Options, or children and a log.
const MORE: u8 = 16;
/// Larger labels are repeated in each row, because an entry's size is what bounds its work.
const SHARED_LABELS_BYTES: usize = 256;
/// The field numbers of `Batch.commands`, the two commands, and their payloads or results.
const COMMANDS: u32 = 4;
const SUBMIT_ROWS: u32 = 41;

const COMPLETE_ROWS: u32 = 42;
const BODIES: u32 = 4;

/// The maximum size of the other fields of `Batch`: three varints.
pub const STAMPS_BYTES: usize = 3 * 11;

/// A command encoded as a field of `Batch`, with [`STAMPS_BYTES`] of spare capacity.
#[derive(Debug, PartialEq, Eq)]
pub struct Framed {
    pub bytes: Vec<u8>,
    /// How many packages it submits or settles.
    pub packages: usize,
}

/// Encodes a command for this machine version.
pub fn frame(command: &Command, version: u32) -> Framed {
    let packages = match &command.op {
        Some(Op::Submit(Submit { packages, atomic })) if version >= version::ROWS => {
            let rows = Writer::all(packages, Writer::package);
            return submit_rows(rows, *atomic, packages.iter().map(|package| &*package.payload));
        }
        Some(Op::Complete(Complete { speaker, completions })) if version >= version::ROWS => {
            let rows = Writer::all(completions, Writer::completion);
            let micros = completions.iter().map(|one| one.report.as_ref().map_or(0, |report| report.duration_micros));
            let durations_micros = if micros.clone().all(|micros| micros == 0) { Vec::new() } else { micros.collect() };
            let (count, speaker) = (completions.len() as u32, speaker.clone());
            let op = CompleteRows { count, rows, speaker, results: Bytes::new(), durations_micros };
            return with_bodies(COMPLETE_ROWS, &op, completions.iter().map(|completion| &*completion.result));
        }
        Some(Op::Submit(submit)) => submit.packages.len(),
        Some(Op::Complete(complete)) => complete.completions.len(),
        Some(Op::Fail(fail)) => fail.failed.len(),
        Some(Op::Release(release)) => release.leases.len(),
        _ => 0,
    };
    let mut bytes = begin(command.encoded_len());
    command.encode_raw(&mut bytes);
    Framed { bytes, packages }
}

fn submit_rows<'a>(rows: Bytes, atomic: bool, payloads: impl Bodies<'a>) -> Framed {
    with_bodies(
        SUBMIT_ROWS,
        &SubmitRows { count: payloads.len() as u32, rows, atomic, payloads: Bytes::new() },
        payloads,
    )
}

/// The payload or result of each row.
trait Bodies<'a>: ExactSizeIterator<Item = &'a [u8]> + Clone {}

impl<'a, I: ExactSizeIterator<Item = &'a [u8]> + Clone> Bodies<'a> for I {}

/// Allocates the buffer for a command of this length, and writes its header.
fn begin(len: usize) -> Vec<u8> {
    let mut framed = Vec::with_capacity(write::message_len(len) + STAMPS_BYTES);
    write::head(COMMANDS, len, &mut framed);
    framed
}

/// Encodes `op` as if it contained `bodies`, so that they are copied only once.
fn with_bodies<'a>(tag: u32, op: &impl Message, bodies: impl Bodies<'a>) -> Framed {
    let (packages, bodies_len) = (bodies.len(), bodies.clone().map(<[u8]>::len).sum());
    let len = op.encoded_len() + write::message_len(bodies_len);
    let mut framed = begin(key_len(tag) + encoded_len_varint(len as u64) + len);
    write::head(tag, len, &mut framed);
    op.encode_raw(&mut framed);
    write::head(BODIES, bodies_len, &mut framed);
    bodies.filter(|body| !body.is_empty()).for_each(|body| framed.extend_from_slice(body));
    Framed { bytes: framed, packages }
}

struct Writer {
    rows: Vec<u8>,
    /// The current row's flags.
    flags: u8,
}

impl Writer {
    /// `row` gets each item with the one before it.
    fn all<T: Default>(items: &[T], mut row: impl FnMut(&mut Self, &T, &T)) -> Bytes {
        const USUAL_BYTES: usize = 28;
        let mut writer = Self { rows: Vec::with_capacity((items.len() + 3) * USUAL_BYTES), flags: 0 };
        let mut before = &T::default();
        for item in items {
            let begin = writer.rows.len();
            writer.rows.push(0);
            row(&mut writer, item, before);
            writer.rows[begin] = std::mem::take(&mut writer.flags);
            before = item;
        }
        writer.rows.into()
    }

    fn package(&mut self, package: &NewPackage, before: &NewPackage) {
        let labels_bytes: usize = package.labels.iter().map(|(key, value)| key.len() + value.len() + LABEL_BYTES).sum();
        let depends = package.flow.as_ref().is_some_and(|flow| !flow.after.is_empty());
        let writes_options = labels_bytes > SHARED_LABELS_BYTES || depends || options(package) != options(before);
        self.changed(QUEUE, &package.queue, &before.queue);
        self.id(&package.id);
        self.changed(KIND, &package.kind, &before.kind);
        self.changed(CONTENT_TYPE, &package.content_type, &before.content_type);
        if writes_options {
            let (queue, id, kind, content_type, payload, content_hash) = Default::default();
            self.more(&NewPackage { queue, id, kind, content_type, payload, content_hash, ..package.clone() });
        }
        self.rows.extend_from_slice(&package.content_hash.to_le_bytes());
        self.length(package.payload.len());
    }

    fn completion(&mut self, completion: &Completion, before: &Completion) {
        let Completion { queue, id, fence, result, result_content_type, children, report } = completion;
        let log = report.as_ref().filter(|report| report.log.is_some());
        self.changed(QUEUE, queue, &before.queue);
        self.id(id);
        self.changed(CONTENT_TYPE, result_content_type, &before.result_content_type);
        if !children.is_empty() || log.is_some() {
            self.more(&Completion { children: children.clone(), report: log.cloned(), ..Completion::default() });
        }
        write::varint(*fence, &mut self.rows);
        self.length(result.len());
    }

    #[inline]
    fn changed(&mut self, flag: u8, text: &str, before: &str) {
        if non_empty(text) != non_empty(before) {
            self.flags |= flag;
            self.text(text);
        }
    }

    fn id(&mut self, id: &str) {
        let Some(uuid) = PackageId::uuid_of(id) else { return self.text(id) };
        self.flags |= UUID;
        self.rows.extend_from_slice(&uuid);
    }

    fn more(&mut self, message: &impl Message) {
        self.flags |= MORE;
        self.length(message.encoded_len());
        message.encode_raw(&mut self.rows);
    }

    fn text(&mut self, text: &str) {
        self.length(text.len());
        self.rows.extend_from_slice(text.as_bytes());
    }

    fn length(&mut self, len: usize) {
        write::varint(len as u64, &mut self.rows);
    }
}

/// The fields without a column of their own. Destructures exhaustively, so that a new field cannot be missed.
fn options(package: &NewPackage) -> impl PartialEq {
    let NewPackage {
        queue: _,
        id: _,
        kind: _,
        content_type: _,
        payload: _,
        content_hash: _,
        labels,
        priority,
        schedule,
        expiry,
        max_attempts,
        reply_to,
        forward_to,
        forward_heard,
        flow,
        authority,
    } = package;
    (
        labels,
        priority,
        schedule,
        expiry,
        max_attempts,
        non_empty(reply_to),
        non_empty(forward_to),
        forward_heard,
        flow,
        authority,
    )
}

/// Most strings here are empty, and comparing those through their dangling pointers is slow on some CPUs.
fn non_empty(text: &str) -> Option<&str> {
    Some(text).filter(|text| !text.is_empty())
}

impl<'a> Step<'a> {
    pub fn read(command: &'a Command) -> Result<Self, Broken> {
        let malformed = || Broken::Invariant("a command's rows are malformed".to_owned());
        Ok(match command.op.as_ref().ok_or(Broken::UnknownCommand)? {
            Op::Submit(op) => Self::Submit { packages: written(&op.packages), atomic: op.atomic },
            Op::SubmitRows(op) => Self::Submit { packages: packages(op).ok_or_else(malformed)?, atomic: op.atomic },
            Op::Complete(op) => Self::Complete(op.speaker.as_ref(), written(&op.completions)),
            Op::CompleteRows(op) => Self::Complete(op.speaker.as_ref(), completions(op).ok_or_else(malformed)?),
            op => Self::Other(op),
        })
    }
}

/// Decodes packages in place. Returns `None` if the rows are malformed.
pub fn packages(op: &SubmitRows) -> Option<Vec<WrittenPackage<'_>>> {
    let mut common = Rc::<PackageCommon<'_>>::default();
    Reader::all(op.count, &op.rows, &op.payloads, |row| {
        if row.has(QUEUE) {
            Rc::make_mut(&mut common).queue = row.text();
        }
        let id = row.id();
        if row.has(KIND) {
            Rc::make_mut(&mut common).kind = row.text();
        }
        if row.has(CONTENT_TYPE) {
            Rc::make_mut(&mut common).content_type = row.text();
        }
        if row.has(MORE) {
            Rc::make_mut(&mut common).more = More::Read(Rc::new(row.message(NewPackage::decode)));
        }
        let (content_hash, payload) = (u64::from_le_bytes(row.fixed()), row.body());
        WrittenPackage {
            named: HashedId { hash: HashedId::hash_of(&id), id },
            payload,
            content_hash,
            common: common.clone(),
        }
    })
}

/// Like [`packages`], for completions.
pub fn completions(op: &CompleteRows) -> Option<Vec<WrittenCompletion<'_>>> {
    let (around, children) = (&op.results, Cow::Borrowed(&[][..]));
    let mut childless = Rc::new(CompletionCommon { queue: "", around, result_content_type: "", children, log: None });
    let mut durations = op.durations_micros.iter().copied();
    Reader::all(op.count, &op.rows, &op.results, |row| {
        if row.has(QUEUE) {
            Rc::make_mut(&mut childless).queue = row.text();
        }
        let id = row.id();
        if row.has(CONTENT_TYPE) {
            Rc::make_mut(&mut childless).result_content_type = row.text();
        }
        let mut common = childless.clone();
        if row.has(MORE) {
            let more = row.message(|bytes| Completion::decode(op.rows.slice_ref(bytes)));
            let own = Rc::make_mut(&mut common);
            (own.children, own.log) = (more.children.into(), more.report);
        }
        let run_micros = durations.next().unwrap_or(0);
        WrittenCompletion { id, fence: row.number(), result: row.body(), run_micros, common }
    })
}

/// The unread input. A failed read returns a default and invalidates the whole result, which lets rows be constructed
/// directly in the output vector.
struct Reader<'a> {
    rows: &'a [u8],
    bodies: &'a [u8],
    /// The current row's unconsumed flags.
    flags: u8,
    is_malformed: bool,
}

impl<'a> Reader<'a> {
    /// No byte and no flag may be left over.
    fn all<T>(count: u32, rows: &'a [u8], bodies: &'a [u8], mut row: impl FnMut(&mut Self) -> T) -> Option<Vec<T>> {
        let mut reader = Self { rows, bodies, flags: 0, is_malformed: false };
        let count = Some(count as usize).filter(|count| *count <= rows.len())?;
        let items = (0..count).map(|_| {
            reader.is_malformed |= reader.flags != 0;
            [reader.flags] = reader.fixed();
            row(&mut reader)
        });
        let items = items.collect();
        (!reader.is_malformed && reader.flags == 0 && reader.rows.is_empty() && reader.bodies.is_empty())
            .then_some(items)
    }

    #[inline(always)]
    fn or_malformed<T: Default>(&mut self, read: Option<T>) -> T {
        self.is_malformed |= read.is_none();
        read.unwrap_or_default()
    }

    fn has(&mut self, flag: u8) -> bool {
        let has = self.flags & flag != 0;
        self.flags &= !flag;
        has
    }

    #[inline(always)]
    fn id(&mut self) -> PackageId {
        if self.has(UUID) { PackageId::uuid(self.fixed()) } else { self.text().into() }
    }

    fn message<M: Default>(&mut self, decode: impl FnOnce(&'a [u8]) -> Result<M, DecodeError>) -> M {
        let message = decode(self.bytes()).ok();
        self.or_malformed(message)
    }

    fn text(&mut self) -> &'a str {
        let text = str::from_utf8(self.bytes()).ok();
        self.or_malformed(text)
    }

    fn bytes(&mut self) -> &'a [u8] {
        let bytes = usize::try_from(self.number()).ok().and_then(|len| self.rows.split_off(..len));
        self.or_malformed(bytes)
    }

    #[inline]
    fn body(&mut self) -> &'a [u8] {
        let body = usize::try_from(self.number()).ok().and_then(|len| self.bodies.split_off(..len));
        self.or_malformed(body)
    }

    #[inline]
    fn fixed<const N: usize>(&mut self) -> [u8; N]
    where
        [u8; N]: Default,
    {
        let bytes = self.rows.split_off(..N).and_then(|bytes| bytes.try_into().ok());
        self.or_malformed(bytes)
    }

    #[inline]
    fn number(&mut self) -> u64 {
        let number = prost::encoding::decode_varint(&mut self.rows).ok();
        self.or_malformed(number)
    }
}

#[cfg(test)]
mod tests {
    use wharf_base::proto::internal::new_package::{Expiry, Schedule};

    use super::*;
    use crate::command::Batch;
    use crate::model::command::{RunReport, Speaker};

    const ID: &str = "01890a5d-ac96-774b-bcce-b302099a8057";
    const VARIANTS: usize = 16;

    /// Each variant differs from the first in one field.
    fn package(variant: usize) -> NewPackage {
        let (payload, content_hash) = (vec![variant as u8; variant * 13].into(), u64::MAX - variant as u64);
        let plain = NewPackage { queue: "jobs".into(), id: ID.into(), payload, content_hash, ..NewPackage::default() };
        match variant {
            1 => NewPackage { kind: "mail".into(), ..plain },
            2 => NewPackage { content_type: "text/plain".into(), ..plain },
            3 => NewPackage { labels: [("a".into(), "b".into())].into(), ..plain },
            4 => NewPackage { priority: Some(0), ..plain },
            5 => NewPackage { schedule: Some(Schedule::DelayMs(7)), ..plain },
            6 => NewPackage { expiry: Some(Expiry::TtlMs(7)), ..plain },
            7 => NewPackage { max_attempts: Some(7), ..plain },
            8 => NewPackage { reply_to: "answers".into(), ..plain },
            9 => NewPackage { forward_to: "results".into(), ..plain },
            10 => NewPackage { forward_heard: true, ..plain },
            11 => NewPackage { queue: "mail".into(), ..plain },
            12 => NewPackage { id: ID.to_uppercase(), ..plain },
            13 => NewPackage { id: "größe".into(), ..plain },
            14 => NewPackage { payload: vec![1; 20_000].into(), ..plain },
            15 => NewPackage::default(),
            _ => plain,
        }
    }

    fn completion(variant: usize) -> Completion {
        let NewPackage { queue, id, payload: result, content_type: result_content_type, .. } = package(variant);
        let children = (0..variant % 3).map(package).collect();
        let log = (variant % 4 == 3).then(|| "a line".into());
        let report = (variant % 2 == 1).then(|| RunReport { duration_micros: 1 << variant, log, dropped_log_bytes: 0 });
        Completion { queue, id, fence: u64::MAX >> (4 * variant), result, result_content_type, children, report }
    }

    fn stored(op: &Op, version: u32) -> Op {
        let framed = frame(&Command { op: Some(op.clone()) }, version);
        Batch::decode(&framed.bytes[..]).expect("a batch").commands.remove(0).op.expect("known")
    }

    /// The plain form of a command in rows.
    fn plain(op: &Op) -> Option<Op> {
        let package =
            |new: WrittenPackage<'_>| NewPackage { payload: Bytes::copy_from_slice(new.payload), ..new.bare() };
        let completion = |one: WrittenCompletion<'_>| Completion {
            queue: one.queue.to_owned(),
            id: one.id.to_string(),
            fence: one.fence,
            result: one.around.slice_ref(one.result),
            result_content_type: one.result_content_type.to_owned(),
            children: one.children.to_vec(),
            report: (one.run_micros > 0)
                .then(|| RunReport { duration_micros: one.run_micros, ..one.log.clone().unwrap_or_default() }),
        };
        Some(match op {
            Op::SubmitRows(op) => {
                Op::Submit(Submit { packages: packages(op)?.into_iter().map(package).collect(), atomic: op.atomic })
            }
            Op::CompleteRows(op) => {
                let completions = completions(op)?.into_iter().map(completion).collect();
                Op::Complete(Complete { speaker: op.speaker.clone(), completions })
            }
            other => panic!("not in rows: {other:?}"),
        })
    }

    fn both(variants: &[usize]) -> [Op; 2] {
        let speaker = variants.first().map(|_| Speaker { session: "s".into(), epoch: 3, received_fence: 4 });
        [
            Op::Submit(Submit { packages: variants.iter().copied().map(package).collect(), atomic: speaker.is_some() }),
            Op::Complete(Complete { speaker, completions: variants.iter().copied().map(completion).collect() }),
        ]
    }

    #[test]
    fn every_pair_of_variants_round_trips() {
        let pairs = (0..VARIANTS).flat_map(|one| (0..VARIANTS).flat_map(move |other| both(&[one, other, other, one])));
        for op in pairs.chain(both(&[])) {
            assert_eq!(stored(&op, version::ROWS - 1), op, "older members know no rows");
            assert_eq!(plain(&stored(&op, version::ROWS)), Some(op));
        }
    }

    #[test]
    fn shared_fields_are_written_once_unless_large() {
        let second_row = |package: NewPackage| {
            let [one, two] = [1, 2].map(|count| Writer::all(&vec![package.clone(); count], Writer::package).len());
            two - one
        };
        assert_eq!(second_row(package(3)), 1 + 16 + 8 + 1);
        let labels = [("a".into(), "b".repeat(SHARED_LABELS_BYTES))].into();
        assert!(second_row(NewPackage { labels, ..package(3) }) > SHARED_LABELS_BYTES);
    }

    #[test]
    fn malformed_rows_are_rejected() {
        let Op::SubmitRows(whole) = stored(&both(&[1, 3, 13])[0], version::ROWS) else { panic!("not in rows") };
        let with = |rows| SubmitRows { rows, ..whole.clone() };
        let mut wrong: Vec<_> = (0..whole.rows.len()).map(|len| with(whole.rows.slice(..len))).collect();
        wrong.push(with([&[whole.rows[0] | MORE << 1], &whole.rows[1..]].concat().into()));
        wrong.extend([2, 4, u32::MAX].map(|count| SubmitRows { count, ..whole.clone() }));
        let payloads = [whole.payloads.slice(1..), whole.payloads.repeat(2).into()];
        wrong.extend(payloads.map(|payloads| SubmitRows { payloads, ..whole.clone() }));
        for op in wrong {
            assert!(packages(&op).is_none(), "{op:?}");
        }
    }
}
