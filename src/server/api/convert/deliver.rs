//! Encodes deliveries for worker streams without building messages first, because they are the leader's most frequent
//! output.
//!
//! The bytes are identical to prost's encoding of [`delivery`](super::delivery).

use std::collections::BTreeMap;

use prost_types::Timestamp;
use wharf_base::proto::v1;
use wharf_base::proto::write::{COPIED_BYTES, Written, bytes, bytes_len, head, message_len, number, number_len, time};
use wharf_base::types::{QueueName, State, Wall};
use wharf_machine::effect::Delivery;

use super::{duration, timestamp};

/// The message for a worker's stream.
pub fn encoded(deliveries: &[Delivery]) -> v1::Deliver {
    let mut all = Written::with_capacity(deliveries.iter().map(copied_bytes).sum());
    let mut common = Common::default();
    for (index, delivery) in deliveries.iter().enumerate() {
        deliveries.get(index + 2).inspect(|later| later.body.fetch_payload());
        if index == 0 || !is_alike(delivery, &deliveries[index - 1]) {
            common.write(delivery);
        }
        match (&delivery.inputs, &delivery.run) {
            (None, None) => common.encode(delivery, &mut all),
            _ => prost::encoding::message::encode(1, &super::delivery(delivery.clone()), all.fields()),
        }
    }
    v1::Deliver::written(all)
}

/// Roughly how many bytes of a delivery are copied into the buffer. Large payloads are shared instead.
fn copied_bytes(delivery: &Delivery) -> usize {
    let payload = delivery.body.payload().len();
    delivery.weight() - if payload > COPIED_BYTES { payload } else { 0 }
}

/// Encoded fields that consecutive deliveries usually share, grouped by their position among the fields that vary.
#[derive(Default)]
struct Common {
    before_id: Vec<u8>,
    before_payload: Vec<u8>,
    after_payload: Vec<u8>,
    after_fence: Vec<u8>,
    /// Fields of the `Delivery`. The others belong to its `Package`.
    after_delivery_fence: Vec<u8>,
    after_redeliveries: Vec<u8>,
}

/// Whether two deliveries agree in every field of [`Common`].
fn is_alike(one: &Delivery, other: &Delivery) -> bool {
    let numbers = |delivery: &Delivery| {
        let Delivery {
            body,
            fence: _,
            lease_ms,
            attempt,
            max_attempts,
            priority,
            checkpoint: _,
            inputs: _,
            redeliveries: _,
            run: _,
            above_limit,
            suspect,
            depth,
            max_result,
            capture_log,
        } = delivery;
        let flags = [*above_limit, *suspect, *capture_log];
        (body.create(), *lease_ms, *attempt, *max_attempts, *priority, flags, *depth, *max_result)
    };
    one.body.profile().is(other.body.profile()) && numbers(one) == numbers(other)
}

impl Common {
    /// Encodes the shared fields in field number order.
    fn write(&mut self, delivery: &Delivery) {
        let body = &delivery.body;
        bytes(1, body.queue().as_str().as_bytes(), cleared(&mut self.before_id));
        bytes(3, body.kind().as_bytes(), cleared(&mut self.before_payload));
        let to = cleared(&mut self.after_payload);
        bytes(5, body.content_type().as_bytes(), to);
        labels(body.labels(), to);
        number(7, delivery.priority.into(), to);
        let [group, unique, batch] = body.relations().map_or([""; 3], |relations| relations.keys()).map(str::as_bytes);
        bytes(8, group, to);
        if let Some(wall) = body.not_before() {
            wall_time(9, wall, to);
        }
        if let Some(wall) = body.expire() {
            wall_time(10, wall, to);
        }
        number(11, delivery.max_attempts.into(), to);
        bytes(12, body.reply_to().map_or("", QueueName::as_str).as_bytes(), to);
        bytes(13, body.forward_to().unwrap_or_default().as_bytes(), to);
        number(14, State::Leased as u64, to);
        number(15, delivery.attempt.saturating_sub(1).into(), to);
        wall_time(20, body.create(), cleared(&mut self.after_fence));
        bytes(31, unique, &mut self.after_fence);
        bytes(32, batch, &mut self.after_fence);
        let (lease, to) = (duration(delivery.lease_ms), cleared(&mut self.after_delivery_fence));
        time(3, lease.seconds, lease.nanos, to);
        number(4, delivery.attempt.into(), to);
        let to = cleared(&mut self.after_redeliveries);
        number(9, delivery.above_limit.into(), to);
        number(10, delivery.suspect.into(), to);
        number(11, body.max_attempts().is_none().into(), to);
        number(12, delivery.depth.into(), to);
        prost::encoding::uint32::encode(14, &delivery.max_result, to);
        number(15, delivery.capture_log.into(), to);
    }

    /// Appends a delivery that has these shared fields.
    fn encode(&self, Delivery { body, fence, checkpoint, redeliveries, .. }: &Delivery, all: &mut Written) {
        let (id, payload) = (body.id().text(), body.payload());
        let id: &[u8] = id.as_ref();
        let shared = [&self.before_id, &self.before_payload, &self.after_payload, &self.after_fence];
        // The fence is field 16, whose key takes two bytes.
        let own = bytes_len(id) + bytes_len(payload) + number_len(fence.0) + usize::from(fence.0 != 0);
        let package = shared.iter().map(|fields| fields.len()).sum::<usize>() + own;
        let to = all.fields();
        let rest = self.after_delivery_fence.len() + bytes_len(checkpoint) + number_len((*redeliveries).into());
        head(1, message_len(package) + number_len(fence.0) + rest + self.after_redeliveries.len(), to);
        head(1, package, to);
        to.extend_from_slice(&self.before_id);
        bytes(2, id, to);
        to.extend_from_slice(&self.before_payload);
        if payload.len() > COPIED_BYTES {
            all.payload(4, &body.share_payload());
        } else {
            bytes(4, payload, to);
        }
        let to = all.fields();
        to.extend_from_slice(&self.after_payload);
        number(16, fence.0, to);
        to.extend_from_slice(&self.after_fence);
        number(2, fence.0, to);
        to.extend_from_slice(&self.after_delivery_fence);
        bytes(5, checkpoint, to);
        number(6, (*redeliveries).into(), to);
        to.extend_from_slice(&self.after_redeliveries);
    }
}

fn cleared(fields: &mut Vec<u8>) -> &mut Vec<u8> {
    fields.clear();
    fields
}

/// Encodes labels as a map, with each key once and in order. They are almost always sorted already.
fn labels<'a>(labels: impl Iterator<Item = (&'a str, &'a str)> + Clone, to: &mut Vec<u8>) {
    if labels.clone().is_sorted_by(|one, other| one.0 < other.0) {
        return labels.for_each(|(key, value)| label(key, value, to));
    }
    labels.collect::<BTreeMap<_, _>>().into_iter().for_each(|(key, value)| label(key, value, to));
}

fn label(key: &str, value: &str, to: &mut Vec<u8>) {
    let (key, value) = (key.as_bytes(), value.as_bytes());
    head(6, bytes_len(key) + bytes_len(value), to);
    bytes(1, key, to);
    bytes(2, value, to);
}

fn wall_time(tag: u32, wall: Wall, to: &mut Vec<u8>) {
    let Timestamp { seconds, nanos } = timestamp(wall);
    time(tag, seconds, nanos, to);
}

#[cfg(test)]
mod tests {
    use prost::Message;
    use wharf_base::types::{Blob, Fence};
    use wharf_machine::view::{BodyOptions, Input, PackageBody, Profile, Relations};

    use super::*;
    use crate::api::convert;

    /// A delivery whose optional fields are chosen by the bits of `set`.
    fn delivery(set: u32) -> Delivery {
        let is = |bit: u32| set & (1 << bit) != 0;
        let label = |key: &str, value: &str| -> (Box<str>, Box<str>) { (key.into(), value.into()) };
        let mut labels = if is(0) { vec![label("b", "2"), label("a", ""), label("", "1")] } else { Vec::new() };
        match set % 3 {
            0 => labels.sort(),
            // A duplicate key: the last value wins.
            1 if is(0) => labels.push(label("a", "3")),
            _ => {}
        }
        let key = |bit: u32, text: &str| is(bit).then(|| text.into());
        let relations =
            Relations { group: key(1, "g"), unique: key(2, "u"), batch: key(3, "b"), ..Relations::default() };
        let input = Input {
            queue: QueueName::parse("earlier").unwrap(),
            id: "e".into(),
            awaits: 0,
            is_predecessor: is(4),
            result: Blob::copied(b"42"),
            content_type: key(5, "text/plain"),
            omitted: is(6),
        };
        let options = BodyOptions {
            relations: set.is_multiple_of(7).then(|| relations.into()),
            content_type: if is(1) { "text/plain".into() } else { "".into() },
            labels: labels.into(),
            not_before: is(2).then_some(Wall(1_767_225_600_001)),
            expire: is(3).then_some(Wall(0)),
            max_attempts: is(4).then_some(300),
            reply_to: is(4).then(|| QueueName::parse("team/answers").unwrap()),
            forward_to: is(5).then(|| "news.eu".into()),
        };
        let queue = QueueName::parse(if is(5) { "team/jobs" } else { "q" }).unwrap();
        let kind = if is(6) { "größe".into() } else { "".into() };
        let id = if is(7) { "0198c9a4-7d1e-7000-8000-0123456789ab" } else { "a" };
        let create = if is(8) { Wall(1_767_225_600_000) } else { Wall(7) };
        let payload = vec![b'x'; [0, 1, 80, 300, 20_000][set as usize % 5]];
        Delivery {
            body: PackageBody::new(Profile::new(queue, kind, options), id.into(), None, create, &payload),
            fence: Fence(if is(9) { u64::MAX } else { 1 }),
            lease_ms: if is(10) { 60_001 } else { 0 },
            attempt: set % 3,
            max_attempts: set % 300,
            priority: set % 10,
            redeliveries: set % 4 * 100,
            run: None,
            above_limit: is(9),
            capture_log: is(8),
            max_result: u32::from(is(9)) << 20,
            suspect: is(10),
            depth: set % 201,
            checkpoint: Blob::copied(&vec![1; set as usize % 7 * 50]),
            inputs: set.is_multiple_of(11).then(|| std::sync::Arc::new(vec![input])),
        }
    }

    fn check(deliveries: &[Delivery]) {
        let made: Vec<_> = deliveries.iter().cloned().map(convert::delivery).collect();
        let written = encoded(deliveries);
        assert_eq!(written.encode_to_vec(), v1::Deliver::from(made.clone()).encode_to_vec(), "{deliveries:?}");
        assert_eq!(v1::Deliver::decode(&*written.encode_to_vec()).unwrap().deliveries, made, "{deliveries:?}");
    }

    #[test]
    fn the_encoding_matches_prost() {
        for set in 0..1 << 11 {
            check(&[delivery(set), delivery(!set), delivery(!set)]);
        }
    }

    #[test]
    fn deliveries_with_one_profile_may_differ_in_every_other_field() {
        let usual = delivery(0x7f);
        let (profile, create) = (usual.body.profile(), usual.body.create());
        let body =
            |id: &str, create, payload: &[u8]| PackageBody::new(profile.clone(), id.into(), None, create, payload);
        let others = [
            Delivery { body: body("other", create, &[1; 9_000]), ..usual.clone() },
            Delivery { body: body("a", Wall(9), &[]), ..usual.clone() },
            Delivery { fence: Fence(0), ..usual.clone() },
            Delivery { fence: Fence(1 << 30), ..usual.clone() },
            Delivery { lease_ms: 9, ..usual.clone() },
            Delivery { attempt: 9, ..usual.clone() },
            Delivery { max_attempts: 9, ..usual.clone() },
            Delivery { priority: 9, ..usual.clone() },
            Delivery { above_limit: true, ..usual.clone() },
            Delivery { capture_log: true, ..usual.clone() },
            Delivery { max_result: 7, ..usual.clone() },
            Delivery { depth: 9, ..usual.clone() },
            Delivery { suspect: true, ..usual.clone() },
            Delivery { checkpoint: Blob::copied(b"9"), ..usual.clone() },
        ];
        for other in others {
            check(&[usual.clone(), other, usual.clone()]);
        }
    }
}
