//! Queue names: `name` or `namespace/name`.

use std::borrow::Borrow;
use std::fmt;
use std::sync::Arc;

use super::limits;
use crate::proto::text::escape;

/// A validated queue name in canonical form: `name` in the namespace `default`, and otherwise `namespace/name`. Cheap
/// to clone.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct QueueName(Arc<str>);

/// The prefix of generated queue names.
pub const PRIVATE: &str = "private/";

/// Why a string is not a valid queue name.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    #[error("a queue name must not be empty")]
    Empty,
    #[error("each part of a queue name must be at most {max} bytes, but one is {len}", max = limits::MAX_NAME_BYTES)]
    TooLong { len: usize },
    #[error(
        "`{}` is not a valid queue name: use letters, digits, `.`, `_` and `-`, start with a letter or digit, and \
         put at most one `/` between namespace and name",
        escape(.0)
    )]
    Malformed(String),
}

impl QueueName {
    /// Validates a name and converts it to canonical form.
    pub fn parse(text: &str) -> Result<Self, Error> {
        Self::canonical(text).map(|canonical| Self(canonical.into()))
    }

    /// Like [`Self::parse`], but returns the canonical name as a suffix of `text`, without allocating.
    pub fn canonical(text: &str) -> Result<&str, Error> {
        if text.is_empty() {
            return Err(Error::Empty);
        }
        // Most names have no namespace.
        if text.len() <= limits::MAX_NAME_BYTES && is_part(text) {
            return Ok(text);
        }
        let canonical = text.strip_prefix("default/").unwrap_or(text);
        let mut parts = 0;
        for part in canonical.split('/') {
            parts += 1;
            if part.len() > limits::MAX_NAME_BYTES {
                return Err(Error::TooLong { len: part.len() });
            }
            if !is_part(part) {
                return Err(Error::Malformed(text.to_owned()));
            }
        }
        let slashes_ok = parts <= 2 && !(parts == 2 && text.len() != canonical.len());
        if !slashes_ok {
            return Err(Error::Malformed(text.to_owned()));
        }
        Ok(canonical)
    }

    /// Returns the canonical name of the private queue with this unique id.
    pub fn private(id: &str) -> String {
        format!("{PRIVATE}{id}")
    }

    /// Whether this is one of the cluster's internal queues.
    pub fn is_own(&self) -> bool {
        self.0.starts_with("wharf/")
    }

    /// Whether the name is in the namespace of [`Self::private`].
    pub fn is_private(&self) -> bool {
        self.0.starts_with(PRIVATE)
    }

    /// The namespace of a canonical name. That of the default namespace is empty.
    pub fn namespace_of(name: &str) -> &str {
        name.split_once('/').map_or("", |(namespace, _)| namespace)
    }

    /// The canonical text.
    #[inline]
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

/// Whether `text` is valid as a namespace or as a name within one. Callers check the length first.
fn is_part(text: &str) -> bool {
    let first_ok = text.bytes().next().is_some_and(|b| b.is_ascii_alphanumeric());
    // Unlike `all`, `fold` does not short-circuit, so several bytes can be looked up in parallel.
    first_ok && text.bytes().fold(true, |ok, b| ok & IN_NAMES[usize::from(b)])
}

/// Whether each byte value is allowed in a name.
static IN_NAMES: [bool; 256] = {
    let mut in_names = [false; 256];
    let mut b = 0;
    while b < in_names.len() {
        in_names[b] = (b as u8).is_ascii_alphanumeric() || matches!(b as u8, b'.' | b'_' | b'-');
        b += 1;
    }
    in_names
};

/// Names compare like their strings.
impl Borrow<str> for QueueName {
    #[inline]
    fn borrow(&self) -> &str {
        &self.0
    }
}

impl fmt::Display for QueueName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_are_validated_and_canonicalized() {
        let name = |text| QueueName::parse(text).map(|n| n.as_str().to_owned());
        assert_eq!(name("jobs").as_deref(), Ok("jobs"));
        assert_eq!(name("default/jobs").as_deref(), Ok("jobs"));
        assert_eq!(name("team-a/jobs.v2").as_deref(), Ok("team-a/jobs.v2"));
        for bad in ["", "/", "a/", "/a", "a/b/c", "default/a/b", "a b", "-a", "ä", "default/"] {
            assert!(name(bad).is_err(), "{bad:?}");
        }
        assert!(QueueName::parse(&"x".repeat(limits::MAX_NAME_BYTES)).is_ok());
        assert_eq!(name(&"x".repeat(256)), Err(Error::TooLong { len: 256 }));
    }
}
