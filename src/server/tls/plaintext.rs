//! Answers a plaintext request on a TLS port with an error that HTTP and gRPC clients can show.

use std::collections::HashMap;
use std::convert::Infallible;

use axum::response::{IntoResponse, Response};
use http::{Request, StatusCode, Version};
use hyper_util::rt::{TokioExecutor, TokioIo};
use hyper_util::server::conn::auto::Builder;
use tonic::{Code, Status};
use tonic_types::{ErrorDetails, StatusExt};
use wharf_base::env::BoxStream;

/// Serves the connection, with small buffers, until the client or the caller's timeout closes it.
pub async fn reject(stream: BoxStream) {
    let mut server = Builder::new(TokioExecutor::new());
    server.http1().keep_alive(false).max_buf_size(16 << 10);
    server.http2().initial_connection_window_size(64 << 10).max_concurrent_streams(16);
    let service = hyper::service::service_fn(|request| std::future::ready(Ok::<_, Infallible>(response(&request))));
    // The response is best effort.
    let _ = server.serve_connection(TokioIo::new(stream), service).await;
}

fn response<B>(request: &Request<B>) -> Response {
    if request.version() != Version::HTTP_2 {
        return (StatusCode::BAD_REQUEST, "this port requires TLS; use https://\n").into_response();
    }
    let message = "this port requires TLS, but the client used plaintext. Set WHARF_CA to the cluster's CA file, or use an https:// address";
    let details = ErrorDetails::with_error_info("TLS_REQUIRED", "wharf", HashMap::new());
    Status::with_error_details(Code::Unauthenticated, message, details).into_http()
}
