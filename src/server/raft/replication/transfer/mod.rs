//! Brings a member up to date when the log that it needs has been purged (`docs/adr/0035`).
//!
//! The leader first *offers* the list of its snapshot's payloads, and the member answers which of them it has. The leader then sends
//! the state with only the others inline. The member journals payloads as they arrive, so the next offer after an interruption finds
//! them.
//!
//! Invariants: a snapshot is installed only after its payloads are durable. A payload that the leader cannot read is taken from
//! the member's own copy if it has one.

mod inventory;
pub mod progress;
pub mod receive;
pub mod send;

use std::time::Duration;

use wharf_base::proto::internal::SnapshotPackage;
use wharf_base::types::limits;
use wharf_storage::payloads::Key;

/// Either side gives up when no chunk has passed for this long.
const IDLE_TIMEOUT: Duration = Duration::from_secs(60);

/// None if the payload is too small to be in a file.
fn key_of(package: &SnapshotPackage) -> Option<Key> {
    let (len, crc) = match package.stored {
        Some(at) => (at.len, at.crc),
        None if package.payload.len() <= limits::INLINE_PAYLOAD_BYTES => return None,
        None => (package.payload.len() as u32, crc32c::crc32c(&package.payload)),
    };
    Some(Key::new(len, crc, package.content_hash, package.create_revision))
}
