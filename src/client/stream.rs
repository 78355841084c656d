//! Streams that carry much: what is said was written already, and what is heard is read no further than it is looked at.

use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Response, Status};
use wharf_base::proto::incoming::{Incoming, Read};
use wharf_base::proto::outgoing;
use wharf_base::proto::write::Written;
use wharf_base::types::limits;

use super::security::Channel;

/// Where messages of at most `batch` packages wait for the network. Small ones leave together only if many have room.
pub(super) fn queue(batch: usize) -> (mpsc::Sender<Written>, mpsc::Receiver<Written>) {
    mpsc::channel(limits::CLIENT_STREAM_QUEUE.max(limits::MAX_JOINED_PACKAGES / batch))
}

/// Calls a method of which both sides are streams.
pub(super) async fn open<H: Read>(
    channel: Channel,
    method: &'static str,
    said: mpsc::Receiver<Written>,
) -> Result<Response<Incoming<H>>, Status> {
    outgoing::call(channel, method, ReceiverStream::new(said), limits::MAX_CLIENT_MESSAGE_BYTES).await
}
