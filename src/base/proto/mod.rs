//! Generated protobuf messages and gRPC services, and their codecs. On a node, public types are used only at the API
//! boundary. The internal types define the log, snapshots and peer traffic.

mod attribute;
#[doc(hidden)]
pub mod codec;
#[doc(hidden)]
pub mod direct;
#[doc(hidden)]
pub mod durations;
#[doc(hidden)]
mod filter;
pub mod incoming;
mod lists;
#[doc(hidden)]
pub mod outgoing;
mod package;
mod streams;
#[doc(hidden)]
pub mod text;
mod trace;
#[doc(hidden)]
pub mod write;

pub use package::NotCompleted;
pub use trace::TraceContext;

/// The public API, `wharf.v1`.
pub mod v1 {
    #![allow(missing_docs, clippy::all)]
    pub use super::lists::{Deliver, Settled, SubmitStreamResponse};
    tonic::include_proto!("wharf.v1");
}

/// Peer traffic and stored bytes.
#[cfg(feature = "server")]
#[doc(hidden)]
pub mod internal {
    #![allow(missing_docs, clippy::all)]
    tonic::include_proto!("wharf.internal.v1");

    /// The descriptors of the records in a snapshot.
    pub const SNAPSHOT_DESCRIPTOR_SET: &[u8] = tonic::include_file_descriptor_set!("wharf_snapshot");
}

/// The public API's descriptor set, for gRPC reflection.
pub const DESCRIPTOR_SET: &[u8] = tonic::include_file_descriptor_set!("wharf_v1");

/// The request of a unary RPC in `wharf.v1`. The implementations are generated.
pub trait Unary: prost::Message + Clone + Default + 'static {
    type Response: prost::Message + Default + 'static;
    /// The gRPC method path.
    const PATH: &'static str;
}

include!(concat!(env!("OUT_DIR"), "/unary.rs"));
