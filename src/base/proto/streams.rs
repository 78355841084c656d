//! How the messages of each high-volume stream are decoded.

use prost::Message;
use tonic::Status;

use super::codec::{decode_bounded, malformed};
use super::incoming::{Pieces, Read};
use super::v1;

impl Read for v1::SubmitStreamRequest {
    fn read(message: Pieces) -> Result<Self, Status> {
        decode_bounded(message.whole())
    }
}

impl Read for v1::WorkRequest {
    fn read(message: Pieces) -> Result<Self, Status> {
        decode_bounded(message.whole())
    }
}

impl Read for v1::WorkResponse {
    fn read(message: Pieces) -> Result<Self, Status> {
        Self::decode(message.whole()).map_err(malformed)
    }
}

impl Read for v1::SubmitStreamResponse {
    fn read(message: Pieces) -> Result<Self, Status> {
        Self::decode(message.whole()).map_err(malformed)
    }
}

#[cfg(feature = "server")]
impl Read for super::internal::AppendRequest {
    /// Each large entry arrives in its own frame.
    const IN_PIECES: bool = true;

    fn read(message: Pieces) -> Result<Self, Status> {
        Self::decode(message).map_err(malformed)
    }
}

#[cfg(feature = "server")]
impl Read for super::internal::AppendResponse {
    fn read(message: Pieces) -> Result<Self, Status> {
        Self::decode(message).map_err(malformed)
    }
}
