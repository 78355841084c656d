//! Converts a serialized state between its two forms, one record at a time. A node's snapshots refer to its payload files.
//! Backups and snapshot transfers have the payloads inline.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, Read, Write};

use bytes::Bytes;
use prost::Message;
use prost::encoding::decode_varint;
use wharf_base::proto::internal::snapshot_free::Table;
use wharf_base::proto::internal::snapshot_record::Record;
use wharf_base::proto::internal::{PayloadLocation, SnapshotPackage, SnapshotRecord};
use wharf_base::types::limits;
use wharf_base::types::stored::{MISSING_FILE, Pins, StoredPayload};
use wharf_machine::payloads::{Found, StoredRef};
use wharf_machine::version;
use wharf_storage::payloads::{PayloadFiles, Reader, Writer};

/// No record is larger.
const MAX_RECORD_BYTES: u64 = 64 << 20;
const READ_BYTES: u64 = 64 << 10;

/// Changes the packages of a state.
pub trait Change {
    fn change(&mut self, queue: &str, package: &mut SnapshotPackage) -> io::Result<bool>;
}

impl Change for () {
    fn change(&mut self, _: &str, _: &mut SnapshotPackage) -> io::Result<bool> {
        Ok(false)
    }
}

/// Writes and syncs the payloads of these packages, which must be in memory. A shared payload is written only once.
pub(crate) fn write_payloads(writer: &mut Writer, packages: &[Found]) -> io::Result<Vec<StoredRef>> {
    let stored = put_payloads(packages, |payload| writer.put(payload))?;
    writer.sync()?;
    Ok(share_locations(packages, stored))
}

/// Gets a location for each package's payload. `put` sees a shared payload only once.
pub(super) fn put_payloads(
    packages: &[Found],
    mut put: impl FnMut(&[u8]) -> io::Result<StoredPayload>,
) -> io::Result<Vec<StoredRef>> {
    let mut unsynced = BTreeMap::new();
    let put = |Found { body, .. }: &Found| {
        let Some(shared) = body.shared() else { return put(body.payload()).map(StoredRef::new) };
        Ok(match (shared.stored(), unsynced.entry(std::ptr::from_ref(shared))) {
            (Some(stored), _) => stored.clone(),
            (None, Entry::Occupied(entry)) => StoredRef::clone(entry.get()),
            (None, Entry::Vacant(entry)) => entry.insert(StoredRef::new(put(shared.bytes())?)).clone(),
        })
    };
    packages.iter().map(put).collect()
}

/// Makes the locations of shared payloads known to their other owners.
pub(super) fn share_locations(packages: &[Found], stored: Vec<StoredRef>) -> Vec<StoredRef> {
    let record = |(one, stored): (&Found, StoredRef)| match one.body.shared() {
        Some(shared) => shared.store(stored).clone(),
        None => stored,
    };
    packages.iter().zip(stored).map(record).collect()
}

/// Replaces locations with payloads.
pub struct Inline<F> {
    files: PayloadFiles,
    reader: Reader,
    fallback: F,
    /// The shared payloads that were inlined, if each is inlined only once.
    inlined: Option<BTreeSet<u64>>,
}

impl<F: FnMut(&str, &SnapshotPackage) -> io::Result<Option<Bytes>>> Inline<F> {
    /// `fallback` supplies a payload that cannot be read. If it has none, the package is marked as missing its payload.
    pub fn new(files: &PayloadFiles, fallback: F) -> Self {
        Self { files: files.clone(), reader: files.reader(), fallback, inlined: None }
    }

    /// Whether a shared payload is inlined only in its first package. Readers before machine version 6 would lose the others.
    pub fn deduplicating(self, is_on: bool) -> Self {
        Self { inlined: is_on.then(BTreeSet::new), ..self }
    }
}

impl<F: FnMut(&str, &SnapshotPackage) -> io::Result<Option<Bytes>>> Change for Inline<F> {
    fn change(&mut self, queue: &str, package: &mut SnapshotPackage) -> io::Result<bool> {
        let Some(at) = package.stored else { return Ok(false) };
        if package.shared_payload != 0 && self.inlined.as_mut().is_some_and(|all| !all.insert(package.shared_payload)) {
            package.stored = Some(missing(at.len, at.crc));
            return Ok(true);
        }
        let stored = self.files.resolve(at);
        let payload = match self.reader.read(&stored) {
            Ok(payload) => Some(Bytes::copy_from_slice(payload)),
            // A new snapshot without that file is about to be taken.
            Err(error) if at.file != MISSING_FILE && stored.file().is_released() => return Err(error),
            Err(_) => (self.fallback)(queue, package)?,
        };
        package.stored = payload.is_none().then_some(missing(at.len, at.crc));
        package.payload = payload.unwrap_or_default();
        Ok(true)
    }
}

/// Replaces payloads with locations. The default discards all payloads that could be in files.
#[derive(Default)]
pub struct Extract {
    writer: Option<Writer>,
    only_queue: Option<String>,
    /// By `SnapshotPackage::shared_payload`.
    shared: BTreeMap<u64, PayloadLocation>,
    pins: Pins,
    failure: Option<io::Error>,
}

impl Extract {
    /// Writes the payloads to new files.
    pub fn to(files: &PayloadFiles) -> Self {
        Self { writer: Some(files.writer()), ..Self::default() }
    }

    /// Discards those of other queues, except of packages that wait for a dependency.
    pub fn only(self, queue: &str) -> Self {
        Self { only_queue: Some(queue.to_owned()), ..self }
    }

    /// Makes the payloads durable. Fails if any of them could not be written.
    pub fn finish(mut self) -> io::Result<Pins> {
        self.failure.map_or(Ok(()), Err)?;
        self.writer.as_mut().map_or(Ok(()), Writer::sync).map(|()| self.pins)
    }
}

impl Change for Extract {
    fn change(&mut self, queue: &str, package: &mut SnapshotPackage) -> io::Result<bool> {
        if let Some(at) = self.shared.get(&package.shared_payload) {
            (package.payload, package.stored) = (Bytes::new(), Some(*at));
            return Ok(true);
        }
        if package.payload.len() <= limits::INLINE_PAYLOAD_BYTES {
            // A location in another node's files is invalid on this node.
            package.stored = package.stored.map(|at| missing(at.len, at.crc));
            return Ok(package.stored.is_some());
        }
        let payload = std::mem::take(&mut package.payload);
        let is_dependent = package.rare.iter().flat_map(|rare| &rare.inputs).any(|input| input.awaits != 0);
        // A later copy of a shared payload may be in the wanted queue.
        let is_wanted =
            is_dependent || package.shared_payload != 0 || self.only_queue.as_ref().is_none_or(|only| only == queue);
        package.stored = Some(match self.writer.as_mut().filter(|_| is_wanted) {
            Some(writer) => {
                let stored = writer.put(&payload);
                let stored =
                    stored.inspect_err(|error| self.failure = Some(io::Error::new(error.kind(), error.to_string())))?;
                self.pins.add(&stored);
                self.shared
                    .extend((package.shared_payload != 0).then_some((package.shared_payload, stored.location())));
                stored.location()
            }
            None => missing(payload.len() as u32, crc32c::crc32c(&payload)),
        });
        Ok(true)
    }
}

/// The location of a payload that is in no file.
pub(crate) fn missing(len: u32, crc: u32) -> PayloadLocation {
    PayloadLocation { file: MISSING_FILE, offset: 0, len, crc }
}

/// Applies a [`Change`] to the state that is read from or written to `inner`.
pub struct Rewriter<S, C> {
    inner: S,
    change: C,
    input: Vec<u8>,
    consumed: usize,
    output: io::Cursor<Vec<u8>>,
    version: u32,
    /// By number.
    queues: Vec<String>,
    has_ended: bool,
}

impl<S, C: Change> Rewriter<S, C> {
    pub fn new(inner: S, change: C) -> Self {
        let (input, output, queues) = Default::default();
        Self { inner, change, input, consumed: 0, output, version: 0, queues, has_ended: false }
    }

    /// Whether the state's last record has passed.
    pub fn has_ended(&self) -> bool {
        self.has_ended
    }

    pub fn change_mut(&mut self) -> &mut C {
        &mut self.change
    }

    pub fn into_parts(self) -> (S, C) {
        (self.inner, self.change)
    }

    /// Replaces the output with the next record. Returns false if the input has no complete one.
    fn step(&mut self) -> io::Result<bool> {
        const MAX_VARINT_BYTES: usize = 10;
        let invalid = |error: &dyn std::fmt::Display| {
            io::Error::new(io::ErrorKind::InvalidData, format!("invalid record in the state: {error}"))
        };
        let all = &self.input[self.consumed..];
        let mut rest = all;
        let len = match decode_varint(&mut rest) {
            Ok(len) if len > MAX_RECORD_BYTES => return Err(invalid(&format_args!("it has {len} bytes"))),
            Ok(len) if len <= rest.len() as u64 => len as usize,
            Err(error) if all.len() >= MAX_VARINT_BYTES => return Err(invalid(&error)),
            _ => {
                self.input.drain(..std::mem::take(&mut self.consumed));
                return Ok(false);
            }
        };
        let whole = &all[..all.len() - rest.len() + len];
        let mut record = SnapshotRecord::decode(&rest[..len]).map_err(|error| invalid(&error))?;
        let mut is_changed = false;
        match &mut record.record {
            Some(Record::Globals(globals)) => self.version = globals.version,
            Some(Record::Queue(queue)) => self.queues.push(queue.name.clone()),
            Some(Record::Free(free)) if free.table == Table::Queues as i32 => self.queues.push(String::new()),
            Some(Record::Package(package)) if self.version >= version::PAYLOAD_FILES => {
                let queue = self.queues.get(package.queue as usize).map_or("", String::as_str);
                is_changed = self.change.change(queue, package)?;
            }
            Some(Record::End(_)) => self.has_ended = true,
            _ => {}
        }
        self.output.set_position(0);
        let output = self.output.get_mut();
        output.clear();
        match is_changed {
            true => record.encode_length_delimited(output).map_err(io::Error::other)?,
            false => output.extend_from_slice(whole),
        }
        self.consumed += whole.len();
        Ok(true)
    }
}

impl<R: Read, C: Change> Read for Rewriter<R, C> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        while self.output.position() == self.output.get_ref().len() as u64 && !self.step()? {
            if (&mut self.inner).take(READ_BYTES).read_to_end(&mut self.input)? == 0 {
                break;
            }
        }
        self.output.read(buffer)
    }
}

impl<W: Write, C: Change> Write for Rewriter<W, C> {
    fn write(&mut self, data: &[u8]) -> io::Result<usize> {
        self.input.extend_from_slice(data);
        while self.step()? {
            self.inner.write_all(self.output.get_ref())?;
        }
        Ok(data.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        self.inner.flush()
    }
}
