//! The rows of queues with `history_details`. They are not JSON, so that a search compares payloads without decoding them.
//!
//! ```text
//! payload: omission (1 byte, 0 for none) | length of the content type (2 bytes) | content type | payload
//! log:     dropped bytes (8 bytes) | text
//! ```

use serde::{Deserialize, Serialize};

use super::Error;

/// Why a payload or a log is missing. The numbers are the API's.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub enum Omission {
    NotRecorded = 1,
    NotCaptured = 2,
    TooLarge = 3,
    InGap = 4,
}

/// The payload that a package has had since `revision`.
#[derive(Clone, Debug, PartialEq)]
pub struct Payload {
    pub queue: String,
    pub create_revision: u64,
    pub revision: u64,
    pub time_ms: u64,
    pub content_type: String,
    pub bytes: Result<Vec<u8>, Omission>,
}

/// The last lines that the handler logged during a lease.
#[derive(Clone, Debug, PartialEq)]
pub struct Log {
    pub queue: String,
    pub fence: u64,
    pub text: Vec<u8>,
    pub dropped_bytes: u64,
}

/// A payload's row, read in place.
pub(super) struct StoredPayload<'a> {
    pub content_type: &'a [u8],
    pub bytes: Result<&'a [u8], Omission>,
}

fn truncated() -> Error {
    Error::Damaged("a truncated payload or log".to_owned())
}

impl Payload {
    pub(super) fn to_bytes(&self) -> Vec<u8> {
        let omission = self.bytes.as_ref().err().map_or(0, |omission| *omission as u8);
        let length = (self.content_type.len() as u16).to_be_bytes();
        [&[omission][..], &length, self.content_type.as_bytes(), self.bytes.as_deref().unwrap_or_default()].concat()
    }
}

impl<'a> StoredPayload<'a> {
    pub fn parse(value: &'a [u8]) -> Result<Self, Error> {
        let (&[omission, high, low], rest) = value.split_first_chunk().ok_or_else(truncated)?;
        let (content_type, payload) =
            rest.split_at_checked(u16::from_be_bytes([high, low]).into()).ok_or_else(truncated)?;
        let bytes = match omission {
            0 => Ok(payload),
            3 => Err(Omission::TooLarge),
            4 => Err(Omission::InGap),
            _ => Err(Omission::NotRecorded),
        };
        Ok(Self { content_type, bytes })
    }
}

impl Log {
    pub(super) fn to_bytes(&self) -> Vec<u8> {
        [&self.dropped_bytes.to_be_bytes()[..], &self.text].concat()
    }

    pub(super) fn from_bytes(queue: &str, fence: u64, value: &[u8]) -> Result<Self, Error> {
        let (dropped, text) = value.split_first_chunk().ok_or_else(truncated)?;
        Ok(Self { queue: queue.to_owned(), fence, text: text.to_vec(), dropped_bytes: u64::from_be_bytes(*dropped) })
    }
}
