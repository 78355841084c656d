//! Packages on their way to workers, encoded as they leave: a leader says nothing as often, so it makes no messages of them
//! first.
//!
//! Invariant: the bytes are those of what [`convert::delivery`](super::convert::delivery) makes of each.

use std::collections::BTreeMap;

use prost_types::Timestamp;

use super::convert::{duration, timestamp};
use crate::machine::effect::Delivery;
use crate::proto::v1;
use crate::proto::write::{COPIED_BYTES, Written, bytes, bytes_len, head, message_len, number, time};
use crate::types::{QueueName, State, Wall};

/// The message for a worker's stream.
pub fn encoded(deliveries: &[Delivery]) -> v1::Deliver {
    let mut all = Written::with_capacity(deliveries.iter().map(copied_bytes).sum());
    let mut fields = Vec::new();
    // Packages that follow each other mostly came at one time: it is written once.
    let (mut wall, mut create) = (None, Vec::new());
    for (place, delivery) in deliveries.iter().enumerate() {
        deliveries.get(place + 2).inspect(|later| later.body.fetch_payload());
        if wall != Some(delivery.body.create()) {
            create.clear();
            moment(20, delivery.body.create(), &mut create);
            wall = Some(delivery.body.create());
        }
        encode(delivery, &create, &mut fields, &mut all);
    }
    v1::Deliver::written(all)
}

/// About what is copied of it at once.
fn copied_bytes(delivery: &Delivery) -> usize {
    let payload = delivery.body.payload().len();
    delivery.weight() - if payload > COPIED_BYTES { payload } else { 0 }
}

/// Adds one to `all`, with its field `create`. What surrounds its payload is written to `fields` first, since messages
/// begin with their length.
fn encode(delivery: &Delivery, create: &[u8], fields: &mut Vec<u8>, all: &mut Written) {
    let body = &delivery.body;
    let payload = body.payload();
    fields.clear();
    // Of the `Package`, in the order of their numbers.
    bytes(1, body.queue().as_str().as_bytes(), fields);
    bytes(2, body.id().text().as_ref(), fields);
    bytes(3, body.kind().as_bytes(), fields);
    if !payload.is_empty() {
        head(4, payload.len(), fields);
    }
    let before_payload = fields.len();
    bytes(5, body.content_type().as_bytes(), fields);
    labels(body.labels(), fields);
    number(7, delivery.priority.into(), fields);
    if let Some(wall) = body.not_before() {
        moment(9, wall, fields);
    }
    if let Some(wall) = body.expire() {
        moment(10, wall, fields);
    }
    number(11, delivery.max_attempts.into(), fields);
    bytes(12, body.reply_to().map_or("", QueueName::as_str).as_bytes(), fields);
    bytes(13, body.forward_to().unwrap_or_default().as_bytes(), fields);
    number(14, State::Leased as u64, fields);
    number(15, delivery.attempt.saturating_sub(1).into(), fields);
    number(16, delivery.fence.0, fields);
    fields.extend_from_slice(create);
    // Of the `Delivery`, after its package.
    let after_package = fields.len();
    number(2, delivery.fence.0, fields);
    let lease = duration(delivery.lease_ms);
    time(3, lease.seconds, lease.nanos, fields);
    number(4, delivery.attempt.into(), fields);
    bytes(5, &delivery.checkpoint, fields);

    let package = after_package + payload.len();
    let to = all.fields();
    head(1, message_len(package) + fields.len() - after_package, to);
    head(1, package, to);
    to.extend_from_slice(&fields[..before_payload]);
    if payload.len() > COPIED_BYTES {
        all.share(body.share_payload());
    } else {
        to.extend_from_slice(payload);
    }
    all.fields().extend_from_slice(&fields[before_payload..]);
}

/// As a map is written: each key once, in order. So they stand already, nearly always.
fn labels(labels: &[(Box<str>, Box<str>)], to: &mut Vec<u8>) {
    if labels.is_sorted_by(|one, other| one.0 < other.0) {
        return labels.iter().for_each(|(key, value)| label(key, value, to));
    }
    let map: BTreeMap<&str, &str> = labels.iter().map(|(key, value)| (&**key, &**value)).collect();
    map.into_iter().for_each(|(key, value)| label(key, value, to));
}

fn label(key: &str, value: &str, to: &mut Vec<u8>) {
    let (key, value) = (key.as_bytes(), value.as_bytes());
    head(6, bytes_len(key) + bytes_len(value), to);
    bytes(1, key, to);
    bytes(2, value, to);
}

fn moment(tag: u32, wall: Wall, to: &mut Vec<u8>) {
    let Timestamp { seconds, nanos } = timestamp(wall);
    time(tag, seconds, nanos, to);
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use prost::Message;

    use super::super::convert;
    use super::*;
    use crate::machine::view::{BodyOptions, PackageBody, Profile};
    use crate::types::{Blob, Fence};

    /// With those things set whose bits are.
    fn delivery(set: u32) -> Delivery {
        let is = |bit: u32| set & (1 << bit) != 0;
        let label = |key: &str, value: &str| -> (Box<str>, Box<str>) { (key.into(), value.into()) };
        let mut labels = if is(0) { vec![label("b", "2"), label("a", ""), label("", "1")] } else { Vec::new() };
        match set % 3 {
            0 => labels.sort(),
            // One key twice: the last counts.
            1 if is(0) => labels.push(label("a", "3")),
            _ => {}
        }
        let options = BodyOptions {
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
            body: PackageBody::new(Arc::new(Profile { queue, kind, options }), id.into(), None, create, &payload),
            fence: Fence(if is(9) { u64::MAX } else { 1 }),
            lease_ms: if is(10) { 60_001 } else { 0 },
            attempt: set % 3,
            max_attempts: set % 300,
            priority: set % 10,
            checkpoint: Blob::copied(&vec![1; set as usize % 7 * 50]),
        }
    }

    #[test]
    fn it_writes_what_the_messages_would() {
        for set in 0..1 << 11 {
            let deliveries = [delivery(set), delivery(!set), delivery(!set)];
            let made: Vec<_> = deliveries.iter().cloned().map(convert::delivery).collect();
            let written = encoded(&deliveries);
            assert_eq!(written.encode_to_vec(), v1::Deliver::from(made.clone()).encode_to_vec(), "{set:b}");
            assert_eq!(v1::Deliver::decode(&*written.encode_to_vec()).unwrap().deliveries, made, "{set:b}");
        }
    }
}
