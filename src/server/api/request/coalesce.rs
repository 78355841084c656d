//! The requests of a stream, read so that those which arrived together can become one command.
//!
//! Most clients put one package into a message. A command for each would cost every node several times what the package does.
//!
//! Invariants: requests are given in their order, each once. Nothing is waited for to fill a command: it takes what is there.

use futures::{FutureExt, Stream, StreamExt};
use tonic::Status;
use wharf_base::proto::incoming::Incoming;
use wharf_base::types::limits;

/// A request with more packages gains little by joining others, and is not measured for that.
pub const FEW: usize = 32;

/// A request that may share a command with its neighbours.
pub trait Joinable {
    /// What it brings into one. None: it needs a command of its own.
    fn share(&self) -> Option<Share>;
}

/// What a request takes of a command.
#[derive(Clone, Copy)]
pub struct Share {
    pub packages: usize,
    pub bytes: usize,
}

/// See the module.
pub struct Inbound<R, S = Incoming<R>> {
    stream: S,
    /// What was read and did not fit: a request, an error or the end.
    ahead: Option<Result<Option<R>, Status>>,
}

impl<R: Joinable, S: Stream<Item = Result<R, Status>> + Unpin> Inbound<R, S> {
    pub fn new(stream: S) -> Self {
        Self { stream, ahead: None }
    }

    /// Waits for the next request. None: the client has said all. Cancel safe.
    pub async fn next(&mut self) -> Result<Option<R>, Status> {
        match self.ahead.take() {
            Some(ahead) => ahead,
            None => self.stream.next().await.transpose(),
        }
    }

    /// The requests that have arrived behind `first` and fit into one command with it, of `most` packages.
    pub fn joining(&mut self, first: &R, most: usize) -> Vec<R> {
        let mut room = Share { packages: most.min(limits::MAX_JOINED_PACKAGES), bytes: limits::MAX_JOINED_BYTES };
        let mut fits = |request: &R| {
            let Share { packages, bytes } = request.share()?;
            room =
                Share { packages: room.packages.checked_sub(packages.max(1))?, bytes: room.bytes.checked_sub(bytes)? };
            Some(())
        };
        let mut joining = Vec::new();
        if fits(first).is_none() {
            return joining;
        }
        loop {
            match self.next().now_or_never() {
                Some(Ok(Some(request))) if fits(&request).is_some() => joining.push(request),
                other => {
                    self.ahead = other;
                    return joining;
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

    impl Joinable for Request {
        fn share(&self) -> Option<Share> {
            self.map(|(packages, bytes)| Share { packages, bytes })
        }
    }

    /// How many requests each command gets, of a stream that stays open.
    fn commands(requests: &[Request], most: usize) -> Vec<usize> {
        let mut inbound = Inbound::new(stream::iter(requests.iter().copied().map(Ok)).chain(stream::pending()));
        let (mut read, mut sizes) = (Vec::new(), Vec::new());
        while let Some(Ok(Some(first))) = inbound.next().now_or_never() {
            let others = inbound.joining(&first, most);
            sizes.push(1 + others.len());
            read.extend([first].into_iter().chain(others));
        }
        assert_eq!(read, requests);
        sizes
    }

    #[test]
    fn what_has_arrived_joins_as_far_as_it_fits() {
        let (packages, bytes) = (limits::MAX_JOINED_PACKAGES, limits::MAX_JOINED_BYTES);
        assert_eq!(commands(&[SMALL, SMALL, None, None, SMALL], usize::MAX), [2, 1, 1, 1]);
        assert_eq!(commands(&[SMALL; 5], 2), [2, 2, 1]);
        assert_eq!(commands(&vec![Some((0, 0)); packages + 1], usize::MAX), [packages, 1]);
        let large = [SMALL, Some((1, bytes - 1)), SMALL, Some((1, bytes + 1)), SMALL];
        assert_eq!(commands(&large, usize::MAX), [2, 1, 1, 1]);
    }

    #[tokio::test]
    async fn an_error_is_told_after_what_came_before_it() {
        let mut inbound = Inbound::new(stream::iter([Ok(SMALL), Err(Status::out_of_range("too large"))]));
        assert_eq!(inbound.joining(&SMALL, usize::MAX), [SMALL]);
        assert!(inbound.next().await.is_err());
    }
}
