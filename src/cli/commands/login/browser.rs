//! The authorization code flow with PKCE, which returns to a port on loopback (RFC 8252).

use std::collections::HashMap;
use std::convert::Infallible;
use std::process::{Command, Stdio};
use std::time::Duration;

use anyhow::Context;
use futures::{StreamExt, stream};
use http::header::CONTENT_TYPE;
use http::{Request, Response, StatusCode};
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use oauth2::url::form_urlencoded;
use oauth2::{AuthUrl, AuthorizationCode, CsrfToken, PkceCodeChallenge, RedirectUrl};
use parking_lot::Mutex;
use tokio::time::timeout;
use wharf_base::env::{BoxStream, Env};

use super::Flow;
use crate::exit::{Exit, Failure};
use crate::output;
use crate::tools::login::oauth::Tokens;

const PATH: &str = "/callback";
const SIGN_IN_TIMEOUT: Duration = Duration::from_secs(10 * 60);
/// Browsers open connections that they never use.
const MAX_CONNECTIONS: usize = 32;
const CONNECTION_TIMEOUT: Duration = Duration::from_secs(10);

type Parameters = HashMap<String, String>;

pub async fn sign_in(flow: &Flow, port: u16) -> anyhow::Result<Tokens> {
    let (provider, addr) = (&flow.provider, format!("127.0.0.1:{port}"));
    let listener = Env::real().net.bind(&addr).await.with_context(|| format!("cannot listen on {addr}"))?;
    let client = provider
        .client()?
        .set_auth_uri(AuthUrl::new(flow.endpoint("authorization_endpoint")?)?)
        .set_redirect_uri(RedirectUrl::new(format!("http://{}{PATH}", listener.local_addr()?))?);
    let ((challenge, verifier), nonce) = (PkceCodeChallenge::new_random_sha256(), CsrfToken::new_random());
    let request = client.authorize_url(CsrfToken::new_random).add_scopes(flow.provider.scopes());
    let (url, state) = request.set_pkce_challenge(challenge).add_extra_param("nonce", nonce.secret()).url();
    output::note(format_args!("sign in with {} in your browser. If it does not open, visit:", provider.name));
    output::note(&url);
    open(url.as_str());

    let connections = stream::unfold(listener, async |mut listener| Some((listener.accept().await.ok()?.0, listener)));
    let answers = connections.map(|connection| answer(connection, state.secret())).buffer_unordered(MAX_CONNECTIONS);
    let redirect = timeout(SIGN_IN_TIMEOUT, std::pin::pin!(answers.filter_map(std::future::ready)).next()).await;
    let mut redirect = redirect.ok().flatten().ok_or_else(|| {
        Failure::new(Exit::Failed, "the browser did not return from the provider").next("wharf login --device")
    })?;
    // RFC 9207.
    if redirect.get("iss").is_some_and(|issuer| *issuer != provider.issuer) {
        return Err(provider.invalid("it names another issuer").into());
    }
    let Some(code) = redirect.remove("code") else {
        let reason: Vec<_> = ["error", "error_description"].iter().filter_map(|name| redirect.remove(*name)).collect();
        return Err(provider.refusal(&if reason.is_empty() { "no code".to_owned() } else { reason.join(": ") }).into());
    };
    let exchange = client.exchange_code(AuthorizationCode::new(code)).set_pkce_verifier(verifier);
    let response = exchange.request_async(&flow.http).await.map_err(|error| provider.failure(error))?;
    Ok(provider.tokens(&response, Some(("nonce", nonce.secret())))?)
}

/// A failure is ignored, because the URL has been printed.
fn open(url: &str) {
    let default = if cfg!(target_os = "macos") { "open" } else { "xdg-open" };
    let program = std::env::var_os("BROWSER").filter(|name| !name.is_empty()).unwrap_or_else(|| default.into());
    let _ = Command::new(program).arg(url).stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null()).spawn();
}

/// Serves one request, and returns its parameters if it is the provider's redirect. Any web page can make the browser call this
/// port, so a request without the right `state` changes nothing.
async fn answer(connection: BoxStream, state: &str) -> Option<Parameters> {
    let redirect = Mutex::new(None);
    let service = service_fn(|request: Request<_>| {
        let query = request.uri().query().unwrap_or_default();
        let parameters: Parameters = form_urlencoded::parse(query.as_bytes()).into_owned().collect();
        let (status, text) = if request.uri().path() == PATH && parameters.get("state").is_some_and(|own| own == state)
        {
            *redirect.lock() = Some(parameters);
            (StatusCode::OK, "You can close this tab. The terminal shows whether you are signed in to Wharf.\n")
        } else {
            (StatusCode::BAD_REQUEST, "This is not the sign-in that `wharf login` is waiting for.\n")
        };
        let mut response = Response::new(text.to_owned());
        *response.status_mut() = status;
        response.headers_mut().insert(CONTENT_TYPE, http::HeaderValue::from_static("text/plain; charset=utf-8"));
        std::future::ready(Ok::<_, Infallible>(response))
    });
    let serving = http1::Builder::new().keep_alive(false).serve_connection(TokioIo::new(connection), service);
    let _ = timeout(CONNECTION_TIMEOUT, serving).await;
    redirect.into_inner()
}
