//! Copies a request's W3C trace headers to the packages that it submits.

use bytes::Bytes;
use http::request::Parts;
use wharf_base::proto::v1::{CallPackageRequest, NewPackage, PublishRequest, SubmitRequest};
use wharf_base::proto::{TraceContext, Unary};
use wharf_base::types::limits;

use super::error::Error;
use super::{bridge, json};

/// Invalid headers are ignored, as the standard requires.
pub fn context(head: &Parts) -> Option<TraceContext> {
    let traceparent = bridge::text(head, "traceparent").ok()?.filter(|text| is_traceparent(text))?.to_owned();
    let states: Vec<_> = head.headers.get_all("tracestate").iter().filter_map(|value| value.to_str().ok()).collect();
    let state = states.join(",").replace('\t', " ");
    let tracestate = (1..=limits::MAX_LABEL_VALUE_BYTES).contains(&state.len()).then_some(state);
    Some(TraceContext { traceparent, tracestate })
}

fn is_traceparent(text: &str) -> bool {
    text.split('-').map(str::len).eq([2, 32, 16, 2])
        && text.bytes().all(|byte| matches!(byte, b'0'..=b'9' | b'a'..=b'f' | b'-'))
        && text.split('-').skip(1).take(2).all(|id| id.contains(|c| c != '0'))
        && !text.starts_with("ff")
}

/// Adds the context to an encoded request, if the RPC at `path` submits packages.
pub fn attach(context: Option<TraceContext>, path: &str, message: Bytes) -> Result<Bytes, Error> {
    let Some(context) = &context else { return Ok(message) };
    match path {
        SubmitRequest::PATH => rewrite::<SubmitRequest>(context, message, |request| &mut request.packages),
        CallPackageRequest::PATH => {
            rewrite::<CallPackageRequest>(context, message, |request| request.package.as_mut_slice())
        }
        PublishRequest::PATH => rewrite::<PublishRequest>(context, message, |request| request.package.as_mut_slice()),
        _ => Ok(message),
    }
}

fn rewrite<R: Unary>(
    context: &TraceContext,
    message: Bytes,
    packages: fn(&mut R) -> &mut [NewPackage],
) -> Result<Bytes, Error> {
    let mut request = R::decode(message).map_err(json::internal)?;
    context.pass_on(packages(&mut request));
    Ok(request.encode_to_vec().into())
}
