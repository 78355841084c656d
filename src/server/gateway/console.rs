//! Serves the web console's files, which are embedded from `src/console`.

use axum::extract::Request;
use axum::response::{IntoResponse, Response};
use http::{StatusCode, header};
use include_dir::{Dir, include_dir};

use super::error::Error;

static FILES: Dir<'_> = include_dir!("$CARGO_MANIFEST_DIR/../console");

const POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; connect-src 'self'; \
                      base-uri 'none'; form-action 'none'; frame-ancestors 'none'; require-trusted-types-for 'script'";

pub async fn file(request: Request) -> Result<Response, Error> {
    let path = request.uri().path().strip_prefix('/').filter(|path| !path.is_empty()).unwrap_or("index.html");
    let contents = FILES.get_file(path).ok_or_else(Error::no_route)?.contents();
    let content_type = match path.rsplit('.').next() {
        Some("html") => "text/html; charset=utf-8",
        Some("js") => "text/javascript; charset=utf-8",
        Some("css") => "text/css; charset=utf-8",
        Some("svg") => "image/svg+xml",
        _ => "application/octet-stream",
    };
    let tag = format!("\"{:016x}\"", xxhash_rust::xxh3::xxh3_64(contents));
    let headers = [
        (header::CONTENT_TYPE, content_type),
        (header::CONTENT_SECURITY_POLICY, POLICY),
        (header::CACHE_CONTROL, "no-cache"),
        (header::ETAG, &tag),
    ];
    Ok(match request.headers().get(header::IF_NONE_MATCH) {
        Some(cached) if cached == &tag => (StatusCode::NOT_MODIFIED, headers).into_response(),
        _ => (headers, contents).into_response(),
    })
}
