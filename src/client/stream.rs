//! Opens the high-volume bidirectional streams of submitters and workers. Their requests are already encoded.

use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Response, Status};
use wharf_base::proto::incoming::{Incoming, Read};
use wharf_base::proto::outgoing;
use wharf_base::proto::write::Written;
use wharf_base::types::limits;

use super::security::Channel;

/// Creates the send queue for messages of up to `batch` packages. It is longer for small ones, to send them together.
pub(super) fn queue(batch: usize) -> (mpsc::Sender<Written>, mpsc::Receiver<Written>) {
    mpsc::channel(limits::CLIENT_STREAM_QUEUE.max(limits::MAX_COALESCED_PACKAGES / batch))
}

/// Calls a bidirectional streaming RPC.
pub(super) async fn open<H: Read>(
    channel: Channel,
    method: &'static str,
    requests: mpsc::Receiver<Written>,
) -> Result<Response<Incoming<H>>, Status> {
    outgoing::call(channel, method, ReceiverStream::new(requests), limits::MAX_CLIENT_MESSAGE_BYTES).await
}
