//! Payloads that are shared between packages, or stored in files.

use std::sync::OnceLock;

use wharf_base::types::limits;
use wharf_base::types::stored::StoredPayload;

use crate::model::body::PackageBody;

/// A payload in a file. It counts once towards the file's live bytes, however many packages hold it.
pub type StoredRef = triomphe::Arc<StoredPayload>;

/// A payload in memory that the copies of a publish share. It is written to a file once for all of them.
pub struct SharedPayload {
    bytes: Box<[u8]>,
    stored: OnceLock<StoredRef>,
}

impl SharedPayload {
    pub fn bytes(&self) -> &[u8] {
        &self.bytes
    }

    pub fn stored(&self) -> Option<&StoredRef> {
        self.stored.get()
    }

    /// Records a durable copy, and returns the first one that was recorded.
    pub fn store(&self, copy: StoredRef) -> &StoredRef {
        self.stored.get_or_init(|| copy)
    }
}

/// The payload of the publish that is being applied.
pub(crate) struct FanOut {
    source: bytes::Bytes,
    shared: triomphe::Arc<SharedPayload>,
}

impl FanOut {
    /// None if there is nothing to save by sharing.
    pub fn new(payload: &bytes::Bytes, copies: usize) -> Option<Self> {
        (copies > 1 && payload.len() > limits::INLINE_PAYLOAD_BYTES).then(|| {
            let shared = SharedPayload { bytes: payload[..].into(), stored: OnceLock::new() }.into();
            Self { source: payload.clone(), shared }
        })
    }

    /// None for the payload of any other package that the command creates.
    pub fn share(&self, payload: &[u8]) -> Option<triomphe::Arc<SharedPayload>> {
        std::ptr::eq(payload, &self.source[..]).then(|| self.shared.clone())
    }
}

/// The bytes of the payloads above `INLINE_PAYLOAD_BYTES`. A shared payload counts once per package. Only the sum of
/// `cached` and `stored` is the same on every node.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct PayloadBytes {
    pub cached: u64,
    /// The part of `cached` that is shared.
    pub shared: u64,
    pub stored: u64,
}

impl PayloadBytes {
    #[inline(always)]
    pub fn add(&mut self, body: &PackageBody) {
        match body.stored() {
            Some(_) => self.stored += body.payload_len() as u64,
            None => self.cached += body.cached_bytes(),
        }
        self.shared += body.shared().map_or(0, |shared| shared.bytes.len() as u64);
    }

    #[inline(always)]
    pub fn remove(&mut self, body: &PackageBody) {
        match body.stored() {
            Some(_) => self.stored -= body.payload_len() as u64,
            None => self.cached -= body.cached_bytes(),
        }
        self.shared -= body.shared().map_or(0, |shared| shared.bytes.len() as u64);
    }
}
