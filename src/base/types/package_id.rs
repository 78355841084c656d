//! A compact representation of package ids, of which a node stores millions.

use std::fmt;
use std::num::NonZero;
use std::ops::Deref;
use std::sync::Arc;

use uuid::Uuid;
use uuid::fmt::Hyphenated;

/// Ids up to this length are stored inline, after a length byte.
const INLINE_BYTES: usize = 23;
/// The value of the length byte that marks a UUID.
const UUID: NonZero<u64> = NonZero::new(0xff).expect("it is not 0");

/// A package id. Most take 24 bytes and no allocation. A canonical UUID, as the SDKs generate, is stored as its 16
/// bytes.
///
/// Invariant: each string has exactly one representation, so representations can be compared for equality directly.
#[derive(Clone, PartialEq, Eq, Hash)]
pub struct PackageId(Form);

#[derive(Clone, PartialEq, Eq, Hash)]
enum Form {
    /// Either [`UUID`] and the upper and lower halves, or a short string's length plus one and its bytes, in
    /// little-endian order. Ids are copied constantly, and whole words avoid store-forwarding stalls.
    Words(NonZero<u64>, u64, u64),
    Long(Arc<str>),
}

impl PackageId {
    /// Returns the bytes of the UUID, if `text` is a canonical one.
    pub fn uuid_of(text: &str) -> Option<[u8; 16]> {
        canonical_uuid(text.as_bytes()).map(|(high, low)| Uuid::from_u64_pair(high, low).into_bytes())
    }

    /// Creates an id from the result of [`Self::uuid_of`].
    #[inline]
    pub fn uuid(bytes: [u8; 16]) -> Self {
        let uuid = u128::from_be_bytes(bytes);
        Self(Form::Words(UUID, (uuid >> 64) as u64, uuid as u64))
    }

    /// Creates an id from a string that is not a canonical UUID.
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
                bytes[..INLINE_BYTES].copy_from_slice(&words.as_flattened()[1..]);
            }
            Form::Long(ref text) => return Text::Kept(text),
        }
        Text::Made { bytes, len: self.len() }
    }

    /// Calls `visit` with a tag and bytes that together identify this id: 1 and a UUID's 16 bytes, or 0 and the text.
    #[inline(always)]
    pub fn show<R>(&self, visit: impl FnOnce(u64, &[u8]) -> R) -> R {
        match self.0 {
            Form::Words(UUID, high, low) => visit(1, Uuid::from_u64_pair(high, low).as_bytes()),
            _ => visit(0, self.text().as_ref()),
        }
    }

    /// The length of the id's text in bytes.
    #[inline]
    pub fn len(&self) -> usize {
        match &self.0 {
            Form::Words(UUID, ..) => Hyphenated::LENGTH,
            Form::Words(first, ..) => usize::from(first.get() as u8) - 1,
            Form::Long(text) => text.len(),
        }
    }

    /// Whether the id has no heap allocation.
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

/// Parses a UUID only in its canonical form: hyphenated and in lower case.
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

/// Decodes eight hexadecimal digits in parallel. The second value is 0 only if all are valid and in lower case.
#[inline]
fn hexadecimal(digits: u64) -> (u64, u64) {
    const EACH: u64 = 0x0101_0101_0101_0101;
    // Letters have bit 6 set. `a` is 0x61, so its low nibble plus 9 is its value.
    let letters = (digits >> 6) & EACH;
    let values = (digits & (0x0f * EACH)) + 9 * letters;
    // Validate by encoding the values again and comparing. No operation carries into the next byte.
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
            Self::Made { .. } => std::str::from_utf8(self.as_ref()).expect("the bytes came from a str"),
            Self::Kept(text) => text,
        }
    }
}

/// Skips the UTF-8 check of `deref`.
impl AsRef<[u8]> for Text<'_> {
    #[inline]
    fn as_ref(&self) -> &[u8] {
        match self {
            Self::Made { bytes, len } => &bytes[..*len],
            Self::Kept(text) => text.as_bytes(),
        }
    }
}

/// Ids are ordered like their strings.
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
    fn every_representation_behaves_like_its_string() {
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
    fn non_ascii_bytes_are_never_a_uuid() {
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
    fn only_canonical_uuids_are_parsed() {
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
