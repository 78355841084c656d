//! Package ids, small: there are millions of them.

use std::fmt;
use std::num::NonZero;
use std::ops::Deref;
use std::sync::Arc;

use uuid::Uuid;
use uuid::fmt::Hyphenated;

/// Bytes of an id that are kept in place, behind one that tells how many they are.
const IN_PLACE: usize = 23;
/// In the place of that one.
const UUID: NonZero<u64> = NonZero::new(0xff).expect("it is not 0");

/// A package's id as its client gave it, in 24 bytes for most. A UUID in its canonical text, which is what SDKs mint, is
/// kept as its 16 bytes.
///
/// Invariant: one text has one form, so that equality of forms is equality of texts.
#[derive(Clone, PartialEq, Eq, Hash)]
pub struct PackageId(Form);

#[derive(Clone, PartialEq, Eq, Hash)]
enum Form {
    /// [`UUID`] and its upper and lower half; or the bytes of a short text behind one more than their count, lowest first. Ids are copied
    /// all the time: anything but whole words is read back in other pieces than it was written in, and the processor waits for that.
    Words(NonZero<u64>, u64, u64),
    Long(Arc<str>),
}

impl PackageId {
    /// The bytes of the UUID whose canonical text this is.
    pub fn uuid_of(text: &str) -> Option<[u8; 16]> {
        canonical_uuid(text.as_bytes()).map(|(high, low)| Uuid::from_u64_pair(high, low).into_bytes())
    }

    /// Of what [`Self::uuid_of`] gave.
    #[inline]
    pub fn uuid(bytes: [u8; 16]) -> Self {
        let uuid = u128::from_be_bytes(bytes);
        Self(Form::Words(UUID, (uuid >> 64) as u64, uuid as u64))
    }

    /// Of a text that is no canonical UUID.
    #[inline]
    fn other(text: &str) -> Self {
        let mut words = [[0; 8]; 3];
        let Some(place) = words.as_flattened_mut()[1..].get_mut(..text.len()) else {
            return Self(Form::Long(text.into()));
        };
        place.copy_from_slice(text.as_bytes());
        words[0][0] = text.len() as u8;
        let [first, second, third] = words.map(u64::from_le_bytes);
        Self(Form::Words(NonZero::<u64>::MIN.saturating_add(first), second, third))
    }

    #[inline]
    pub fn text(&self) -> Text<'_> {
        let mut bytes = [0; Hyphenated::LENGTH];
        match self.0 {
            Form::Words(UUID, high, low) => {
                Uuid::from_u64_pair(high, low).hyphenated().encode_lower(&mut bytes);
            }
            Form::Words(first, second, third) => {
                let words = [first.get(), second, third].map(u64::to_le_bytes);
                bytes[..IN_PLACE].copy_from_slice(&words.as_flattened()[1..]);
            }
            Form::Long(ref text) => return Text::Kept(text),
        }
        Text::Made { bytes, len: self.len() }
    }

    /// Shows what tells it from all others: the number of its form, and the bytes of that.
    #[inline(always)]
    pub fn show<R>(&self, look: impl FnOnce(u64, &[u8]) -> R) -> R {
        match self.0 {
            Form::Words(UUID, high, low) => look(1, Uuid::from_u64_pair(high, low).as_bytes()),
            _ => look(0, self.text().as_ref()),
        }
    }

    /// Bytes of its text.
    #[inline]
    pub fn len(&self) -> usize {
        match &self.0 {
            Form::Words(UUID, ..) => Hyphenated::LENGTH,
            Form::Words(first, ..) => usize::from(first.get() as u8) - 1,
            Form::Long(text) => text.len(),
        }
    }

    /// It has no memory but its own.
    #[inline]
    pub fn is_in_place(&self) -> bool {
        !matches!(self.0, Form::Long(_))
    }

    #[inline]
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }
}

impl From<&str> for PackageId {
    #[inline]
    fn from(text: &str) -> Self {
        match canonical_uuid(text.as_bytes()) {
            Some((high, low)) => Self(Form::Words(UUID, high, low)),
            None => Self::other(text),
        }
    }
}

/// Only the text that the UUID itself would give: with hyphens, and in lower case.
#[inline]
fn canonical_uuid(text: &[u8]) -> Option<(u64, u64)> {
    let text: &[u8; Hyphenated::LENGTH] = text.try_into().ok()?;
    let four = |at: usize| u64::from(u32::from_be_bytes([text[at], text[at + 1], text[at + 2], text[at + 3]]));
    let eight = |first: usize, then: usize| hexadecimal((four(first) << 32) | four(then));
    let (one, two, three, last) = (eight(0, 4), eight(9, 14), eight(19, 24), eight(28, 32));
    let hyphens = [text[8], text[13], text[18], text[23]] == [b'-'; 4];
    if !hyphens || (one.1 | two.1 | three.1 | last.1) != 0 {
        return None;
    }
    Some(((one.0 << 32) | two.0, (three.0 << 32) | last.0))
}

/// The number that eight digits make, all read at once; and 0, or else they are no digits of lower case.
#[inline]
fn hexadecimal(digits: u64) -> (u64, u64) {
    const EACH: u64 = 0x0101_0101_0101_0101;
    // Letters have this bit. The first, 0x61, ends in 1 and means 10.
    let letters = (digits >> 6) & EACH;
    let values = (digits & (0x0f * EACH)) + 9 * letters;
    // What is written for these values must be what was read. Nothing here goes beyond its byte.
    let letters = ((values + 6 * EACH) >> 4) & EACH;
    let written = values + 0x30 * EACH + 0x27 * letters;
    let wrong = (written ^ digits) | (values & (0xf0 * EACH));
    let pairs = (values | (values >> 4)) & 0x00ff_00ff_00ff_00ff;
    let fours = (pairs | (pairs >> 8)) & 0x0000_ffff_0000_ffff;
    ((fours | (fours >> 16)) & 0xffff_ffff, wrong)
}

/// An id's text, borrowed or on the stack.
pub enum Text<'a> {
    Made { bytes: [u8; Hyphenated::LENGTH], len: usize },
    Kept(&'a str),
}

impl Deref for Text<'_> {
    type Target = str;

    #[inline]
    fn deref(&self) -> &str {
        match self {
            Self::Made { .. } => std::str::from_utf8(self.as_ref()).expect("it was made of a text"),
            Self::Kept(text) => text,
        }
    }
}

/// Without a look at whether it is UTF-8, which it is.
impl AsRef<[u8]> for Text<'_> {
    #[inline]
    fn as_ref(&self) -> &[u8] {
        match self {
            Self::Made { bytes, len } => &bytes[..*len],
            Self::Kept(text) => text.as_bytes(),
        }
    }
}

/// As their texts do.
impl Ord for PackageId {
    #[inline]
    fn cmp(&self, other: &Self) -> std::cmp::Ordering {
        self.text().cmp(&*other.text())
    }
}

impl PartialOrd for PackageId {
    #[inline]
    fn partial_cmp(&self, other: &Self) -> Option<std::cmp::Ordering> {
        Some(self.cmp(other))
    }
}

impl fmt::Display for PackageId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(&self.text())
    }
}

impl fmt::Debug for PackageId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(&*self.text(), f)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_id_is_its_text_whatever_its_form() {
        let uuid = "01a20e32-c931-7b7d-adb0-6221947be5b6";
        let near_misses = ["01A20E32-C931-7B7D-ADB0-6221947BE5B6", "01a20e32c931-7b7d-adb0-6221947be5b6-", &uuid[1..]];
        let texts =
            [uuid, "", "order-1", "a text of 23 bytes, see", "a text of 24 bytes, look", "größe-π", "\0", "\0\0"];
        let wide = "x".repeat(256);
        let all: Vec<&str> = texts.into_iter().chain(near_misses).chain([wide.as_str()]).collect();
        for text in &all {
            let id = PackageId::from(*text);
            assert_eq!((&*id.text(), id.len(), id.to_string().as_str()), (*text, text.len(), *text));
            assert_eq!(format!("{id:?}"), format!("{text:?}"));
            assert!(PackageId::uuid_of(text).is_none_or(|bytes| PackageId::uuid(bytes) == id), "{text}");
            for other in &all {
                assert_eq!(id == PackageId::from(*other), text == other, "{text} {other}");
                let shown = |id: &PackageId| id.show(|form, bytes| (form, bytes.to_vec()));
                assert_eq!(shown(&id) == shown(&PackageId::from(*other)), text == other, "{text} {other}");
                assert_eq!(id.cmp(&PackageId::from(*other)), text.cmp(other), "{text} {other}");
            }
        }
        assert_eq!(size_of::<PackageId>(), 24);
        assert!(matches!(PackageId::from(uuid).0, Form::Words(UUID, ..)));
        assert!(matches!(PackageId::from(near_misses[0]).0, Form::Long(_)));
    }

    #[test]
    fn bytes_that_are_no_text_are_no_id() {
        let uuid = "01a20e32-c931-7b7d-adb0-6221947be5b6";
        for text in ["order-1", uuid, "x".repeat(100).as_str()] {
            for place in 0..text.len() {
                let mut bytes = text.as_bytes().to_vec();
                bytes[place] |= 0x80;
                assert_eq!(canonical_uuid(&bytes), None, "{text} at {place}");
            }
        }
    }

    #[test]
    fn only_the_text_that_a_uuid_gives_is_kept_as_one() {
        let uuids = ["01a20e32-c931-7b7d-adb0-6221947be5b6", "fedcba98-7654-3210-0123-456789abcdef"];
        for uuid in uuids {
            for place in 0..uuid.len() {
                for byte in 0..128 {
                    let mut text = uuid.as_bytes().to_vec();
                    text[place] = byte;
                    let text = std::str::from_utf8(&text).unwrap();
                    let expected = Uuid::try_parse(text).ok().filter(|uuid| uuid.hyphenated().to_string() == text);
                    assert_eq!(canonical_uuid(text.as_bytes()), expected.map(|uuid| uuid.as_u64_pair()), "{text}");
                }
            }
        }
        assert_eq!(canonical_uuid(format!("ö{}", &uuids[0][2..]).as_bytes()), None);
    }
}
