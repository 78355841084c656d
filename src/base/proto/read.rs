//! Fast decoders for the high-volume messages: submits, completions, deliveries and outcomes. They handle the common
//! fields and give the same result as prost. Anything else falls back to prost.

use std::any::Any;

use bytes::Bytes;
use prost::Message;
use prost::encoding::decode_varint;
use prost_types::{Duration, Timestamp};

use super::v1;
use super::v1::work_request::Request;
use super::v1::work_response::Response;
pub use crate::compat::read::*;

/// Like [`Message::decode`], with `bytes` fields as slices of `whole`. Returns `None` if prost must decode the message.
pub fn message<U: 'static>(whole: &Bytes) -> Option<U> {
    let mut read: Option<U> = None;
    let fields = Fields { whole, left: whole };
    let place: &mut dyn Any = &mut read;
    if let Some(submit) = place.downcast_mut::<Option<v1::SubmitStreamRequest>>() {
        *submit = fields.submit();
    } else if let Some(work) = place.downcast_mut::<Option<v1::WorkRequest>>() {
        *work = fields.work();
    }
    read
}

/// Like [`message`], for a `WorkResponse`. Outcomes lack their queue and id, since workers identify leases by fence.
pub fn work_response(whole: &Bytes) -> Option<v1::WorkResponse> {
    Fields { whole, left: whole }.response()
}

/// The wire value of a field.
enum Value<'a> {
    Number(u64),
    Bytes(&'a [u8]),
}

/// Reads a varint, or returns `None` if it is invalid. Most have one byte, and most package lengths have two.
#[inline(always)]
pub fn varint(left: &mut &[u8]) -> Option<u64> {
    match **left {
        [first, ref rest @ ..] if first < 0x80 => {
            *left = rest;
            Some(u64::from(first))
        }
        [first, second, ref rest @ ..] if second < 0x80 => {
            *left = rest;
            Some(u64::from(first & 0x7f) | u64::from(second) << 7)
        }
        _ => long_varint(left),
    }
}

/// Fences and timestamps usually take up to five bytes. If eight bytes remain, they are decoded as one word.
fn long_varint(left: &mut &[u8]) -> Option<u64> {
    let word = left.first_chunk().map_or(u64::MAX, |word| u64::from_le_bytes(*word));
    let ends = !word & 0x8080_8080_8080_8080;
    if ends == 0 {
        return decode_varint(left).ok();
    }
    *left = &left[ends.trailing_zeros() as usize / 8 + 1..];
    // Mask the varint's 7-bit groups, then pack them into pairs, fours and halves.
    let sevens = word & (ends ^ (ends - 1)) & 0x7f7f_7f7f_7f7f_7f7f;
    let pairs = (sevens & 0x007f_007f_007f_007f) | (sevens & 0x7f00_7f00_7f00_7f00) >> 1;
    let fours = (pairs & 0x0000_3fff_0000_3fff) | (pairs & 0x3fff_0000_3fff_0000) >> 2;
    Some((fours & 0x0fff_ffff) | (fours >> 32) << 28)
}

/// Like [`str::from_utf8`], but about four times faster for short ASCII strings such as ids.
#[inline]
#[expect(unsafe_code, reason = "ASCII is UTF-8")]
pub fn utf8(bytes: &[u8]) -> Option<&str> {
    if bytes.is_ascii() { Some(unsafe { str::from_utf8_unchecked(bytes) }) } else { str::from_utf8(bytes).ok() }
}

/// The unread fields of one message.
#[derive(Clone, Copy)]
struct Fields<'a> {
    whole: &'a Bytes,
    left: &'a [u8],
}

impl<'a> Fields<'a> {
    /// The fields of a nested message.
    fn within(self, left: &'a [u8]) -> Self {
        Self { left, ..self }
    }

    /// Reads the next field's number and value. Callers must reject the invalid number 0.
    #[inline(always)]
    fn next(&mut self) -> Option<(u32, Value<'a>)> {
        let (key, value) = match *self.left {
            [key, value, ref rest @ ..] if key | value < 0x80 => {
                self.left = rest;
                (key.into(), value.into())
            }
            _ => (u32::try_from(varint(&mut self.left)?).ok()?, varint(&mut self.left)?),
        };
        let value = match key & 7 {
            0 => Value::Number(value),
            2 => {
                let (bytes, left) = self.left.split_at_checked(usize::try_from(value).ok()?)?;
                self.left = left;
                Value::Bytes(bytes)
            }
            _ => return None,
        };
        Some((key >> 3, value))
    }

    /// Counts the length-delimited fields with this number. The count is used to preallocate, and `codec` bounds only
    /// fields of this wire type.
    fn count(mut self, number: u32) -> Option<usize> {
        let mut count = 0;
        while !self.left.is_empty() {
            count += usize::from(matches!(self.next()?, (found, Value::Bytes(_)) if found == number));
        }
        Some(count)
    }

    /// Decodes a message that has only the repeated field 1. Items are filled in place, because some are large.
    fn list<T: Default>(mut self, mut fill: impl FnMut(Self, &mut T) -> Option<()>) -> Option<Vec<T>> {
        let mut list = Vec::with_capacity(self.count(1)?);
        while !self.left.is_empty() {
            let (1, Value::Bytes(item)) = self.next()? else { return None };
            list.push(T::default());
            fill(self.within(item), list.last_mut()?)?;
        }
        Some(list)
    }

    fn submit(mut self) -> Option<v1::SubmitStreamRequest> {
        let packages = Vec::with_capacity(self.count(2)?);
        let mut submit = v1::SubmitStreamRequest { packages, ..Default::default() };
        let mut queue = "";
        while !self.left.is_empty() {
            let field = self.left;
            match self.next()? {
                (1, Value::Number(seq)) => submit.seq = seq,
                (2, Value::Bytes(package)) => {
                    submit.packages.push(v1::NewPackage::default());
                    if self.within(package).package(submit.packages.last_mut()?, &mut queue).is_none() {
                        submit.packages.pop();
                        // Merge it as a field of the request, so that prost's recursion limit is unchanged.
                        let field = &field[..field.len() - self.left.len()];
                        submit.merge(self.whole.slice_ref(field)).ok()?;
                    }
                }
                (3, Value::Number(atomic)) => submit.atomic = atomic != 0,
                _ => return None,
            }
        }
        Some(submit)
    }

    /// Fills in a package in place, because it is large. `queue` caches the last validated queue name.
    fn package(mut self, package: &mut v1::NewPackage, queue: &mut &'a str) -> Option<()> {
        while !self.left.is_empty() {
            match self.next()? {
                (1, Value::Bytes(name)) => package.queue = cached_text(name, queue)?.to_owned(),
                (2, Value::Bytes(id)) => package.id = text(id)?,
                (3, Value::Bytes(kind)) => package.kind = text(kind)?,
                (4, Value::Bytes(payload)) => package.payload = self.whole.slice_ref(payload),
                (5, Value::Bytes(content_type)) => package.content_type = text(content_type)?,
                (6, Value::Bytes(label)) => package.labels.extend([self.within(label).label()?]),
                _ => return None,
            }
        }
        Some(())
    }

    fn work(mut self) -> Option<v1::WorkRequest> {
        let mut work = v1::WorkRequest::default();
        while !self.left.is_empty() {
            match self.next()? {
                (1, Value::Number(fence)) => work.received_fence = fence,
                (3, Value::Bytes(done)) if work.request.is_none() => {
                    let mut queue = "";
                    let completions = self.within(done).list(|item, to| item.completion(to, &mut queue))?;
                    work.request = Some(Request::Done(v1::Done { completions }));
                }
                _ => return None,
            }
        }
        Some(work)
    }

    fn completion(mut self, completion: &mut v1::Completion, queue: &mut &'a str) -> Option<()> {
        while !self.left.is_empty() {
            match self.next()? {
                (1, Value::Bytes(name)) => completion.queue = cached_text(name, queue)?.to_owned(),
                (2, Value::Bytes(id)) => completion.id = text(id)?,
                (3, Value::Number(fence)) => completion.fence = fence,
                (4, Value::Bytes(result)) => completion.result = self.whole.slice_ref(result),
                (5, Value::Bytes(content_type)) => completion.result_content_type = text(content_type)?,
                (6, Value::Bytes(child)) => {
                    completion.children.push(v1::NewPackage::default());
                    self.within(child).package(completion.children.last_mut()?, queue)?;
                }
                _ => return None,
            }
        }
        Some(())
    }

    fn response(mut self) -> Option<v1::WorkResponse> {
        let mut response = v1::WorkResponse::default();
        while !self.left.is_empty() {
            match self.next()? {
                (1, Value::Number(revision)) => response.revision = revision,
                (3, Value::Bytes(deliver)) if response.response.is_none() => {
                    let mut queue = "";
                    let deliveries = self.within(deliver).list(|item, to| item.delivery(to, &mut queue))?;
                    response.response = Some(Response::Deliver(deliveries.into()));
                }
                (4, Value::Bytes(settled)) if response.response.is_none() => {
                    response.response = Some(Response::Settled(self.within(settled).list(Self::outcome)?.into()));
                }
                _ => return None,
            }
        }
        Some(response)
    }

    fn delivery(mut self, delivery: &mut v1::Delivery, queue: &mut &'a str) -> Option<()> {
        while !self.left.is_empty() {
            match self.next()? {
                (1, Value::Bytes(package)) => {
                    self.within(package).delivered(delivery.package.get_or_insert_default(), queue)?;
                }
                (2, Value::Number(fence)) => delivery.fence = fence,
                (3, Value::Bytes(lease)) => {
                    let Duration { seconds, nanos } = delivery.lease.get_or_insert_default();
                    self.within(lease).time(seconds, nanos)?;
                }
                (4, Value::Number(attempt)) => delivery.attempt = attempt as u32,
                (5, Value::Bytes(checkpoint)) => delivery.checkpoint = self.whole.slice_ref(checkpoint),
                (6, Value::Number(count)) => delivery.redeliveries = count as u32,
                _ => return None,
            }
        }
        Some(())
    }

    /// Handles the fields that the server sets in a delivered package.
    fn delivered(mut self, package: &mut v1::Package, queue: &mut &'a str) -> Option<()> {
        while !self.left.is_empty() {
            match self.next()? {
                (1, Value::Bytes(name)) => package.queue = cached_text(name, queue)?.to_owned(),
                (2, Value::Bytes(id)) => package.id = text(id)?,
                (3, Value::Bytes(kind)) => package.kind = text(kind)?,
                (4, Value::Bytes(payload)) => package.payload = self.whole.slice_ref(payload),
                (5, Value::Bytes(content_type)) => package.content_type = text(content_type)?,
                (6, Value::Bytes(label)) => package.labels.extend([self.within(label).label()?]),
                (7, Value::Number(priority)) => package.priority = priority as u32,
                (9, Value::Bytes(time)) => self.within(time).timestamp(&mut package.not_before)?,
                (10, Value::Bytes(time)) => self.within(time).timestamp(&mut package.expire_time)?,
                (11, Value::Number(attempts)) => package.max_attempts = attempts as u32,
                (12, Value::Bytes(reply_to)) => package.reply_to = text(reply_to)?,
                (13, Value::Bytes(forward_to)) => package.forward_to = text(forward_to)?,
                (14, Value::Number(state)) => package.state = state as i32,
                (15, Value::Number(attempts)) => package.attempts = attempts as u32,
                (16, Value::Number(fence)) => package.fence = fence,
                (20, Value::Bytes(time)) => self.within(time).timestamp(&mut package.create_time)?,
                _ => return None,
            }
        }
        Some(())
    }

    fn label(mut self) -> Option<(String, String)> {
        let mut label = (String::new(), String::new());
        while !self.left.is_empty() {
            match self.next()? {
                (1, Value::Bytes(key)) => label.0 = text(key)?,
                (2, Value::Bytes(value)) => label.1 = text(value)?,
                _ => return None,
            }
        }
        Some(label)
    }

    #[inline(always)]
    fn timestamp(self, time: &mut Option<Timestamp>) -> Option<()> {
        let Timestamp { seconds, nanos } = time.get_or_insert_default();
        self.time(seconds, nanos)
    }

    /// Timestamps and durations have the same encoding.
    #[inline(always)]
    fn time(mut self, seconds: &mut i64, nanos: &mut i32) -> Option<()> {
        while !self.left.is_empty() {
            match self.next()? {
                (1, Value::Number(number)) => *seconds = number as i64,
                (2, Value::Number(number)) => *nanos = number as i32,
                _ => return None,
            }
        }
        Some(())
    }

    /// Handles only accepted settlements.
    fn outcome(mut self, outcome: &mut v1::Outcome) -> Option<()> {
        while !self.left.is_empty() {
            match self.next()? {
                // The package's queue and id.
                (1 | 2, Value::Bytes(_)) => {}
                (3, Value::Number(fence)) => outcome.fence = fence,
                _ => return None,
            }
        }
        Some(())
    }
}

fn text(bytes: &[u8]) -> Option<String> {
    utf8(bytes).map(str::to_owned)
}

/// Validates UTF-8, unless the bytes equal the `last` validated string, as they usually do.
#[inline]
fn cached_text<'a>(bytes: &'a [u8], last: &mut &'a str) -> Option<&'a str> {
    if bytes != last.as_bytes() {
        *last = utf8(bytes)?;
    }
    Some(last)
}

#[cfg(test)]
mod tests {
    use std::fmt::Debug;

    use super::*;

    /// Cycles through a repeated, a different and an empty queue name.
    fn queue(place: usize) -> String {
        ["jobs", "jobs", "größe", ""][place % 4].into()
    }

    fn package(place: usize) -> v1::NewPackage {
        let plain = v1::NewPackage {
            queue: queue(place),
            id: format!("größe-{place}"),
            payload: vec![b'x'; place * 50].into(),
            ..Default::default()
        };
        match place % 5 {
            0 => plain,
            1 => v1::NewPackage { kind: "mail".into(), content_type: "text/plain".into(), ..plain },
            2 => v1::NewPackage { labels: [("a".into(), "b".into())].into(), ..plain },
            3 => v1::NewPackage { priority: Some(0), ..plain },
            _ => v1::NewPackage { max_attempts: Some(7), reply_to: "answers".into(), ..plain },
        }
    }

    fn completion(place: usize) -> v1::Completion {
        v1::Completion {
            queue: queue(place),
            id: place.to_string(),
            fence: 1 << (place * 7),
            result: vec![1; place].into(),
            result_content_type: if place == 3 { "a/b".into() } else { String::new() },
            children: (0..place / 4).map(package).collect(),
        }
    }

    /// Cycles through deliveries with all fields that a leader sets, and with none.
    fn delivery(place: usize) -> v1::Delivery {
        let seconds = place as i64 * 1_000_000_000 - 1;
        let time = |nanos| Some(Timestamp { seconds, nanos });
        let plain = v1::Package {
            queue: "jobs".into(),
            id: format!("größe-{place}"),
            payload: vec![b'x'; place * 50].into(),
            priority: place as u32,
            max_attempts: 300,
            state: v1::State::Leased as i32,
            attempts: u32::MAX,
            fence: 1 << (place * 7),
            create_time: time(place as i32),
            ..Default::default()
        };
        let labels = [("a".into(), "b".into()), (String::new(), "c".into()), ("d".into(), String::new())];
        let package = match place % 5 {
            0 => plain,
            1 => v1::Package { kind: "mail".into(), content_type: "text/plain".into(), ..plain },
            2 => v1::Package { labels: labels.into(), not_before: time(-1), expire_time: time(0), ..plain },
            3 => v1::Package { reply_to: "answers".into(), forward_to: "news.eu".into(), ..plain },
            _ => v1::Package::default(),
        };
        v1::Delivery {
            package: (place != 5).then(|| Box::new(package)),
            fence: 1 << (place * 7),
            lease: (place != 8).then_some(Duration { seconds, nanos: -1 }),
            attempt: place as u32,
            checkpoint: vec![1; place / 3].into(),
            redeliveries: place as u32,
            ..Default::default()
        }
    }

    /// Every truncation of a message, and copies with one bit flipped.
    fn damaged(good: &[u8]) -> impl Iterator<Item = Bytes> {
        (0..good.len()).flat_map(move |place| {
            let flipped = [1, 8, 0x80].map(|flip| {
                let mut bad = good.to_vec();
                bad[place] ^= flip;
                Bytes::from(bad)
            });
            flipped.into_iter().chain([Bytes::copy_from_slice(&good[..place])])
        })
    }

    /// Asserts that prost agrees with whatever `read` decodes.
    fn agree<T: Message + Default + PartialEq + Debug>(read: fn(&Bytes) -> Option<T>, bytes: Bytes) {
        if let Some(read) = read(&bytes) {
            assert_eq!(Some(read), T::decode(bytes.clone()).ok(), "{bytes:?}");
        }
    }

    /// Checks a round trip, and agreement with prost on damaged copies.
    fn check<T: Message + Default + PartialEq + Debug>(read: fn(&Bytes) -> Option<T>, expected: &T) {
        let good = expected.encode_to_vec();
        assert_eq!(read(&good.clone().into()).as_ref(), Some(expected));
        damaged(&good).for_each(|bytes| agree(read, bytes));
    }

    #[test]
    fn varints_of_every_length_are_decoded() {
        for shift in 0..64 {
            for value in [(1 << shift) - 1, 1 << shift, u64::MAX << shift] {
                let mut written = Vec::new();
                prost::encoding::encode_varint(value, &mut written);
                let len = written.len();
                for behind in [&[][..], &[7], &[7; 8], &[0xff; 8]] {
                    let both = [&written, behind].concat();
                    let mut left = &both[..];
                    assert_eq!((varint(&mut left), left), (Some(value), behind));
                }
                for part in 0..len {
                    assert_eq!(varint(&mut &written[..part]), None, "{part} bytes of {value}");
                }
            }
        }
        // A non-minimal encoding.
        assert_eq!(varint(&mut &[0x81, 0][..]), Some(1));
    }

    #[test]
    fn utf8_matches_std_wherever_a_non_ascii_byte_is() {
        for (place, odd) in
            (0..80).flat_map(|place| [&b"a"[..], "ö".as_bytes(), &[0x80], &[0xc3]].map(|odd| (place, odd)))
        {
            let bytes = [&[b'x'; 80][..place], odd, &[b'x'; 80][place..]].concat();
            assert_eq!(utf8(&bytes), str::from_utf8(&bytes).ok());
        }
    }

    #[test]
    fn decoding_matches_prost() {
        let packages = (0..9).map(package).collect();
        check(message, &v1::SubmitStreamRequest { seq: u64::MAX, packages, atomic: true });
        check(message, &v1::SubmitStreamRequest::default());
        let done = v1::Done { completions: (0..9).map(completion).collect() };
        check(message, &v1::WorkRequest { received_fence: 300, request: Some(Request::Done(done)) });
        check(message, &v1::WorkRequest::default());
        let deliver = (0..9).map(delivery).collect::<Vec<_>>().into();
        check(work_response, &v1::WorkResponse { revision: 300, response: Some(Response::Deliver(deliver)) });
        check(work_response, &v1::WorkResponse::default());
    }

    #[test]
    fn outcomes_omit_the_queue_and_id() {
        let outcome = |place: u64| v1::Outcome {
            queue: "jobs".into(),
            id: format!("p{place}"),
            fence: place << 20,
            status: None,
        };
        let settled = (0..5).map(outcome).collect::<Vec<_>>().into();
        let good = v1::WorkResponse { revision: 300, response: Some(Response::Settled(settled)) }.encode_to_vec();
        assert!(work_response(&good.clone().into()).is_some());
        for bytes in damaged(&good).chain([Bytes::from(good.clone())]) {
            // The fast path does not check that the omitted names are UTF-8.
            let (Some(read), Ok(mut expected)) = (work_response(&bytes), v1::WorkResponse::decode(bytes.clone()))
            else {
                continue;
            };
            if let Some(Response::Settled(settled)) = &mut expected.response {
                for outcome in &mut settled.outcomes {
                    (outcome.queue, outcome.id) = (String::new(), String::new());
                }
            }
            assert_eq!(read, expected, "{bytes:?}");
        }
    }

    #[test]
    fn unknown_groups_have_the_same_depth_limit_as_in_prost() {
        let within = |number: u32, inner: Vec<u8>| {
            let mut outer = Vec::new();
            prost::encoding::bytes::encode(number, &inner, &mut outer);
            outer
        };
        for depth in 90..110 {
            let groups: Vec<u8> = [[0x83_u8, 1].repeat(depth), [0x84, 1].repeat(depth)].concat();
            agree::<v1::SubmitStreamRequest>(message, within(2, groups.clone()).into());
            agree::<v1::WorkRequest>(message, within(3, within(1, groups)).into());
        }
    }

    /// Varints with the field number of packages or completions must not cause a preallocation.
    #[test]
    fn only_length_delimited_fields_are_counted() {
        for (number, field) in [(2, [0x10_u8, 0]), (1, [0x08, 0])] {
            let whole = Bytes::from(field.repeat(1000));
            assert_eq!(Fields { whole: &whole, left: &whole }.count(number), Some(0));
        }
    }

    #[test]
    fn other_messages_fall_back_to_prost() {
        let ping = v1::WorkRequest { received_fence: 1, request: Some(Request::Ping(v1::Ping {})) };
        assert_eq!(message::<v1::WorkRequest>(&ping.encode_to_vec().into()), None);
        let pong = v1::WorkResponse { revision: 1, response: Some(Response::Pong(v1::Pong::default())) };
        assert_eq!(work_response(&pong.encode_to_vec().into()), None);
        let submit = v1::SubmitRequest { packages: vec![package(0)], atomic: false };
        assert_eq!(message::<v1::SubmitRequest>(&submit.encode_to_vec().into()), None);
    }
}
