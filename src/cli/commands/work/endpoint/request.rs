//! Builds the HTTP request that describes a package.

use bytes::Bytes;
use http::{HeaderMap, HeaderName, HeaderValue, Request, header};
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use wharf_base::types::Webhook;
use wharf_client::{Delivery, Package, TraceContext};

/// All but the unreserved characters of a URL, so that both URL decoders and form decoders restore the text.
const ENCODED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'.').remove(b'_').remove(b'~');
const TRACE_HEADERS: [&str; 2] = ["traceparent", "tracestate"];
const FRAMING_HEADERS: [&str; 5] = ["connection", "content-length", "transfer-encoding", "accept-encoding", "upgrade"];

/// Validates a header that the user adds. Errors do not quote what could be a secret.
pub fn extra_header(name: &str, value: &str) -> Result<(HeaderName, HeaderValue), String> {
    let name =
        HeaderName::try_from(name.trim()).map_err(|_| "a header name is invalid; use letters, digits and `-`")?;
    let text = name.as_str();
    let has_own_prefix = text.starts_with("wharf-") || text.starts_with("webhook-");
    if has_own_prefix || TRACE_HEADERS.contains(&text) || FRAMING_HEADERS.contains(&text) {
        return Err(format!("header `{name}` is set by the worker"));
    }
    let value = printable(value.trim()).ok_or_else(|| format!("header `{name}` must be one line of ASCII text"))?;
    Ok((name, value))
}

pub fn build(url: &Webhook, extra: &HeaderMap, delivery: &Delivery) -> Request<Bytes> {
    let mut request = wharf_server::notify::http::request(http::Method::POST, url)
        .header(header::CONTENT_TYPE, "application/octet-stream")
        // Some servers require it even for an empty body.
        .header(header::CONTENT_LENGTH, delivery.payload.len())
        .header(header::ACCEPT_ENCODING, "identity")
        .header("wharf-attempt", delivery.attempt)
        .header("wharf-max-attempts", delivery.package.max_attempts)
        .header("wharf-redeliveries", delivery.redeliveries)
        .header("wharf-fence", delivery.fence)
        .body(delivery.payload.clone())
        .expect("the URL was validated");
    request.headers_mut().extend(extra.clone());
    request.headers_mut().extend(describe(&delivery.package));
    request
}

/// The headers whose values a producer chooses.
fn describe(package: &Package) -> HeaderMap {
    let mut headers = HeaderMap::new();
    let mut set = |name: &'static str, text: &str| {
        if let Some(value) = printable(text).filter(|value| !value.is_empty()) {
            headers.insert(name, value);
        }
    };
    let label = |key: &str| package.labels.get(key).map_or("", String::as_str);
    for (name, text) in [
        ("wharf-queue", package.queue.as_str()),
        ("wharf-id", package.id.as_str()),
        ("wharf-kind", package.kind.as_str()),
        ("wharf-group", package.group_key.as_str()),
        ("wharf-batch", package.batch.as_str()),
        ("wharf-subject", label("wharf.subject")),
    ] {
        set(name, &utf8_percent_encode(text, ENCODED).to_string());
    }
    // Standard headers cannot be encoded, so an invalid value is left out.
    set("content-type", package.content_type.trim());
    for (name, key) in TRACE_HEADERS.into_iter().zip(TraceContext::LABELS) {
        set(name, label(key));
    }
    headers
}

fn printable(text: &str) -> Option<HeaderValue> {
    HeaderValue::try_from(text).ok().filter(|_| text.is_ascii())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn text_stays_text() {
        let text = " é%41+\r\nx: y";
        let labels = [("wharf.tracestate".to_owned(), text.to_owned())].into();
        let headers = describe(&Package { id: text.into(), content_type: "a\nb".into(), labels, ..Package::default() });
        assert_eq!(headers["wharf-id"], "%20%C3%A9%2541%2B%0D%0Ax%3A%20y");
        assert_eq!(headers.len(), 1);
    }
}
