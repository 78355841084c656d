//! The content hash, which tells a repeated submit or publish from a different one with the same id.
//!
//! The hashes are stored, so their input format must never change.

use wharf_base::proto::internal::new_package::{Expiry, Schedule};
use wharf_machine::command::{Flow, NewPackage, PackageRef};
use xxhash_rust::xxh3::{Xxh3Default, xxh3_64};

/// W3C trace context. It differs between the retries of one submit, so it is not content.
const TRACE_LABELS: [&str; 2] = wharf_base::proto::TraceContext::LABELS;

/// The time zones of a task's arguments. Older SDKs send the same call without it, so it is not content either.
const ZONES_LABEL: &str = "task.zones";

/// Hashes the fields that the client set, except the queue, the id and the labels above.
pub fn content(package: &NewPackage) -> u64 {
    let NewPackage {
        kind,
        payload,
        content_type,
        labels,
        priority,
        schedule,
        expiry,
        max_attempts,
        reply_to,
        forward_to,
        flow,
        // The key, and what the server sets.
        queue: _,
        id: _,
        forward_heard: _,
        authority: _,
        content_hash: _,
    } = package;
    let mut input = Hasher::new();
    input.part(1, kind.as_bytes());
    input.part(2, payload);
    input.part(3, content_type.as_bytes());
    // In key order.
    for (key, value) in labels.iter().filter(|(key, _)| !TRACE_LABELS.contains(&key.as_str()) && *key != ZONES_LABEL) {
        input.part(4, key.as_bytes());
        input.part(5, value.as_bytes());
    }
    if let Some(priority) = priority {
        input.part(6, &priority.to_le_bytes());
    }
    match schedule {
        Some(Schedule::NotBeforeWall(wall)) => input.part(7, &wall.to_le_bytes()),
        Some(Schedule::DelayMs(ms)) => input.part(8, &ms.to_le_bytes()),
        None => {}
    }
    match expiry {
        Some(Expiry::ExpireWall(wall)) => input.part(9, &wall.to_le_bytes()),
        Some(Expiry::TtlMs(ms)) => input.part(10, &ms.to_le_bytes()),
        None => {}
    }
    if let Some(attempts) = max_attempts {
        input.part(11, &attempts.to_le_bytes());
    }
    for (tag, queue) in [(12, reply_to), (13, forward_to)] {
        if !queue.is_empty() {
            input.part(tag, queue.as_bytes());
        }
    }
    if let Some(flow) = flow {
        // A task's call must stay a duplicate of one by an SDK that had no `unique_per_kind`.
        let Flow { group, unique, unique_per_kind: _, debounce_ms, debounce_max_ms, batch, detached, after } = &**flow;
        input.part(14, group.as_bytes());
        input.part(15, unique.as_bytes());
        input.part(16, [*debounce_ms, *debounce_max_ms, u64::from(*detached)].map(u64::to_le_bytes).as_flattened());
        input.part(17, batch.as_bytes());
        for PackageRef { queue, id, completed: _ } in after {
            input.part(18, queue.as_bytes());
            input.part(19, id.as_bytes());
        }
    }
    input.digest()
}

/// Combines a content hash with the subject of a publish.
pub fn with_subject(subject: &str, content: u64) -> u64 {
    let mut input = Hasher::new();
    input.add(&content.to_le_bytes());
    input.add(subject.as_bytes());
    input.digest()
}

/// Hashes the concatenation of its inputs. Short input is buffered and hashed at once, which is faster than streaming.
struct Hasher {
    buffer: [u8; BUFFER_BYTES],
    /// The bytes of `buffer` in use. It counts as full once `hash` is set.
    len: usize,
    /// The streaming hasher, once the buffer has overflowed.
    hash: Option<Xxh3Default>,
}

const BUFFER_BYTES: usize = 512;

impl Hasher {
    fn new() -> Self {
        Self { buffer: [0; BUFFER_BYTES], len: 0, hash: None }
    }

    /// Appends a tag, a length and the bytes.
    fn part(&mut self, tag: u8, bytes: &[u8]) {
        let len = (bytes.len() as u64).to_le_bytes();
        if let Some([first, rest @ ..]) = self.buffer[self.len..].first_chunk_mut::<9>() {
            *first = tag;
            *rest = len;
            self.len += 9;
        } else {
            self.add(&[tag]);
            self.add(&len);
        }
        // Kinds and content types are usually empty.
        if !bytes.is_empty() {
            self.add(bytes);
        }
    }

    fn add(&mut self, bytes: &[u8]) {
        if let Some(hash) = &mut self.hash {
            return hash.update(bytes);
        }
        if let Some(slot) = self.buffer.get_mut(self.len..self.len + bytes.len()) {
            slot.copy_from_slice(bytes);
            self.len += bytes.len();
        } else {
            let hash = self.hash.insert(Xxh3Default::new());
            hash.update(&self.buffer[..self.len]);
            hash.update(bytes);
            self.len = BUFFER_BYTES;
        }
    }

    fn digest(&self) -> u64 {
        match &self.hash {
            Some(hash) => hash.digest(),
            None => xxh3_64(&self.buffer[..self.len]),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn part(tag: u8, bytes: &[u8]) -> Vec<u8> {
        [&[tag][..], &(bytes.len() as u64).to_le_bytes(), bytes].concat()
    }

    /// Covers both the buffered and the streaming path.
    #[test]
    fn the_content_hash_is_that_of_the_concatenated_parts() {
        for len in 0..1_000 {
            let payload: Vec<u8> = (0..len).map(|slot| slot as u8).collect();
            let input = [part(1, b"mail"), part(2, &payload), part(3, b"")].concat();
            let package = NewPackage { kind: "mail".into(), payload: payload.into(), ..Default::default() };
            assert_eq!(content(&package), xxh3_64(&input), "{len} bytes");
        }
    }

    /// The payload length varies, so that each field in turn overflows the buffer.
    #[test]
    fn every_field_that_is_set_is_hashed() {
        let mut package = NewPackage {
            kind: "mail".into(),
            content_type: "text/plain".into(),
            labels: [("size", "small"), ("colour", "red")]
                .map(|(key, value)| (key.to_owned(), value.to_owned()))
                .into(),
            priority: Some(3),
            max_attempts: Some(5),
            reply_to: "ends".into(),
            forward_to: "results".into(),
            // These are not hashed.
            queue: "jobs".into(),
            id: "a".into(),
            content_hash: 7,
            forward_heard: true,
            ..Default::default()
        };
        let times = [
            (Schedule::NotBeforeWall(1_000), 7, Expiry::TtlMs(2_000), 10),
            (Schedule::DelayMs(1_000), 8, Expiry::ExpireWall(2_000), 9),
        ];
        for (schedule, schedule_tag, expiry, expiry_tag) in times {
            (package.schedule, package.expiry) = (Some(schedule), Some(expiry));
            for len in 0..=BUFFER_BYTES + 1 {
                package.payload = vec![b'x'; len].into();
                let input = [
                    part(1, b"mail"),
                    part(2, &package.payload),
                    part(3, b"text/plain"),
                    part(4, b"colour"),
                    part(5, b"red"),
                    part(4, b"size"),
                    part(5, b"small"),
                    part(6, &3_u32.to_le_bytes()),
                    part(schedule_tag, &1_000_u64.to_le_bytes()),
                    part(expiry_tag, &2_000_u64.to_le_bytes()),
                    part(11, &5_u32.to_le_bytes()),
                    part(12, b"ends"),
                    part(13, b"results"),
                ];
                assert_eq!(content(&package), xxh3_64(&input.concat()), "{len} bytes, {schedule:?}");
            }
        }
    }

    #[test]
    fn a_publish_adds_its_subject_to_the_content() {
        for len in 0..1_000 {
            let subject = "x".repeat(len);
            let input = [&7_u64.to_le_bytes()[..], subject.as_bytes()].concat();
            assert_eq!(with_subject(&subject, 7), xxh3_64(&input), "{len} bytes");
        }
    }

    #[test]
    fn only_the_two_trace_labels_are_left_out() {
        let hash = |keys: &[&str]| {
            let labels = keys.iter().map(|key| ((*key).to_owned(), "value".to_owned())).collect();
            content(&NewPackage { labels, ..Default::default() })
        };
        assert_eq!(hash(&["wharf.traceparent"]), hash(&[]));
        assert_eq!(hash(&["a", "wharf.traceparent", "wharf.tracestate", "z"]), hash(&["a", "z"]));
        for key in ["traceparent", "wharf.trace", "wharf.traceparent2", "wharf.TraceState"] {
            assert_ne!(hash(&[key]), hash(&[]), "{key}");
        }
    }
}
