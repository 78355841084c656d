//! Coalesces the small requests that arrive together on a stream into one command.
//!
//! Most clients send one package per message. A command for each would cost every node several times as much as the
//! package itself. Requests are returned once and in order, and only those that have already arrived are coalesced.

use futures::{FutureExt, Stream, StreamExt};
use tonic::Status;
use wharf_base::proto::incoming::Incoming;
use wharf_base::types::limits;

/// A request with more packages gains little from coalescing, so its size is not even computed.
pub const SMALL_REQUEST_ITEMS: usize = 32;

/// A request that may share a command with adjacent requests.
pub trait Coalesce {
    /// Its size within a command, or `None` if it needs a command of its own.
    fn size(&self) -> Option<Size>;
}

#[derive(Clone, Copy)]
pub struct Size {
    pub packages: usize,
    pub bytes: usize,
}

/// A request stream with one item of lookahead.
pub struct Inbound<R, S = Incoming<R>> {
    stream: S,
    /// An item that was read but did not fit: a request, an error or the end of the stream.
    ahead: Option<Result<Option<R>, Status>>,
}

impl<R: Coalesce, S: Stream<Item = Result<R, Status>> + Unpin> Inbound<R, S> {
    pub fn new(stream: S) -> Self {
        Self { stream, ahead: None }
    }

    /// Waits for the next request. Returns `None` when the client has closed its side. Cancel safe.
    pub async fn next(&mut self) -> Result<Option<R>, Status> {
        match self.ahead.take() {
            Some(ahead) => ahead,
            None => self.stream.next().await.transpose(),
        }
    }

    /// Takes the requests that have already arrived after `first` and fit in one command with it, up to `most`
    /// packages.
    pub fn coalesce_with(&mut self, first: &R, most: usize) -> Vec<R> {
        let mut left = Size { packages: most.min(limits::MAX_COALESCED_PACKAGES), bytes: limits::MAX_COALESCED_BYTES };
        let mut fits = |request: &R| {
            let Size { packages, bytes } = request.size()?;
            left =
                Size { packages: left.packages.checked_sub(packages.max(1))?, bytes: left.bytes.checked_sub(bytes)? };
            Some(())
        };
        let mut joined = Vec::new();
        if fits(first).is_none() {
            return joined;
        }
        loop {
            match self.next().now_or_never() {
                Some(Ok(Some(request))) if fits(&request).is_some() => joined.push(request),
                other => {
                    self.ahead = other;
                    return joined;
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use futures::stream;

    use super::*;

    /// Packages and bytes.
    type Request = Option<(usize, usize)>;
    const SMALL: Request = Some((1, 1));

    impl Coalesce for Request {
        fn size(&self) -> Option<Size> {
            self.map(|(packages, bytes)| Size { packages, bytes })
        }
    }

    /// The number of requests in each command, for a stream that stays open.
    fn commands(requests: &[Request], most: usize) -> Vec<usize> {
        let mut inbound = Inbound::new(stream::iter(requests.iter().copied().map(Ok)).chain(stream::pending()));
        let (mut read, mut sizes) = (Vec::new(), Vec::new());
        while let Some(Ok(Some(first))) = inbound.next().now_or_never() {
            let others = inbound.coalesce_with(&first, most);
            sizes.push(1 + others.len());
            read.extend([first].into_iter().chain(others));
        }
        assert_eq!(read, requests);
        sizes
    }

    #[test]
    fn buffered_requests_are_coalesced_up_to_the_limits() {
        let (packages, bytes) = (limits::MAX_COALESCED_PACKAGES, limits::MAX_COALESCED_BYTES);
        assert_eq!(commands(&[SMALL, SMALL, None, None, SMALL], usize::MAX), [2, 1, 1, 1]);
        assert_eq!(commands(&[SMALL; 5], 2), [2, 2, 1]);
        assert_eq!(commands(&vec![Some((0, 0)); packages + 1], usize::MAX), [packages, 1]);
        let large = [SMALL, Some((1, bytes - 1)), SMALL, Some((1, bytes + 1)), SMALL];
        assert_eq!(commands(&large, usize::MAX), [2, 1, 1, 1]);
    }

    #[tokio::test]
    async fn an_error_is_returned_after_the_preceding_requests() {
        let mut inbound = Inbound::new(stream::iter([Ok(SMALL), Err(Status::out_of_range("too large"))]));
        assert_eq!(inbound.coalesce_with(&SMALL, usize::MAX), [SMALL]);
        assert!(inbound.next().await.is_err());
    }
}
