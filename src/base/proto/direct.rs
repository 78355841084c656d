//! The way past tonic for the body of a stream that brings much. tonic still makes or takes its call, but sees an empty body; the real
//! one travels among the extensions of its request or response, to [`incoming`](super::incoming).

use std::sync::Arc;
use std::task::{Context, Poll};

use http::{Extensions, Request, StatusCode};
use parking_lot::Mutex;
use tonic::body::Body;
use tonic::server::NamedService;
use tower::Service;

/// A body on its way. Extensions must be `Clone` and `Sync`.
#[derive(Clone)]
pub(super) struct Aside {
    /// Of its response, if it is that of one.
    pub status: Option<StatusCode>,
    body: Arc<Mutex<Body>>,
    /// No message may be longer.
    pub most_bytes: usize,
}

impl Aside {
    /// Leaves an empty one in its place.
    pub fn new(status: Option<StatusCode>, body: &mut Body, most_bytes: usize) -> Self {
        Self { status, body: Arc::new(Mutex::new(std::mem::take(body))), most_bytes }
    }

    pub fn put(self, among: &mut Extensions) {
        among.insert(self);
    }

    pub fn take_body(&self) -> Body {
        std::mem::take(&mut self.body.lock())
    }
}

/// A service of which one method takes its requests as `Incoming`.
#[derive(Clone)]
pub struct Direct<S> {
    pub service: S,
    /// Its path.
    pub method: &'static str,
    /// No request of it may be longer.
    pub most_bytes: usize,
}

impl<S: NamedService> NamedService for Direct<S> {
    const NAME: &'static str = S::NAME;
}

impl<S: Service<Request<Body>>> Service<Request<Body>> for Direct<S> {
    type Response = S::Response;
    type Error = S::Error;
    type Future = S::Future;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), S::Error>> {
        self.service.poll_ready(context)
    }

    fn call(&mut self, mut request: Request<Body>) -> Self::Future {
        if request.uri().path() == self.method {
            Aside::new(None, request.body_mut(), self.most_bytes).put(request.extensions_mut());
        }
        self.service.call(request)
    }
}
