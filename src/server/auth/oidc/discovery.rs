//! Fetches an issuer's discovery document, and the key set that it names.

use std::time::Duration;

use bytes::Bytes;
use serde_json::Value;
use tokio::time::timeout;
use wharf_base::env::Env;
use wharf_base::input::quote;
use wharf_base::tls::is_loopback;
use wharf_base::types::{Webhook as Url, limits};
use wharf_machine::command::Provider;

use super::signature::parse_keys;
use crate::notify::{Trust, get};

pub const TIMEOUT: Duration = Duration::from_millis(limits::KEY_FETCH_TIMEOUT_MS);

fn secure_url(text: &str, allow_loopback: bool) -> Result<Url, String> {
    let url = Url::parse(text).map_err(|why| format!("{} {why}", quote(text)))?;
    if url.is_secure() || (allow_loopback && is_loopback(&url.addr())) {
        return Ok(url);
    }
    Err(format!("{} must use HTTPS; only an issuer on loopback can use HTTP", quote(text)))
}

/// Whether the console can sign in with this provider.
pub fn offers_sign_in(provider: &Provider) -> bool {
    [&provider.client_id, &provider.authorization_endpoint, &provider.token_endpoint]
        .iter()
        .all(|text| !text.is_empty())
}

/// Returns the provider with the keys and endpoints that its issuer publishes now.
pub async fn discover(env: &Env, provider: &Provider, within: Duration) -> Result<Provider, String> {
    let timed_out = |_| format!("{} did not respond within {} ms", quote(&provider.issuer), within.as_millis());
    timeout(within, Box::pin(fetch(env, provider))).await.map_err(timed_out)?
}

async fn fetch(env: &Env, provider: &Provider) -> Result<Provider, String> {
    let is_local = is_loopback(&secure_url(&provider.issuer, true)?.addr());
    let trust = if provider.ca.is_empty() { Trust::default() } else { Trust::only(&provider.ca)? };
    let url = format!("{}/.well-known/openid-configuration", provider.issuer.trim_end_matches('/'));
    let document: Value = serde_json::from_slice(&download(env, &trust, &url, is_local).await?)
        .map_err(|error| format!("{} is not JSON: {error}", quote(&url)))?;
    let field = |name: &str| document[name].as_str().ok_or_else(|| format!("the discovery document has no `{name}`"));
    if field("issuer")? != provider.issuer {
        return Err(format!("the discovery document is for another issuer, {}", quote(field("issuer")?)));
    }
    let keys = parse_keys(&download(env, &trust, field("jwks_uri")?, is_local).await?)?;
    let endpoint =
        |name| field(name).ok().filter(|url| secure_url(url, is_local).is_ok()).unwrap_or_default().to_owned();
    let (authorization_endpoint, token_endpoint) = (endpoint("authorization_endpoint"), endpoint("token_endpoint"));
    Ok(Provider { keys, authorization_endpoint, token_endpoint, ..provider.clone() })
}

async fn download(env: &Env, trust: &Trust, url: &str, allow_loopback: bool) -> Result<Bytes, String> {
    let body = get(env, trust, &secure_url(url, allow_loopback)?, limits::MAX_PROVIDER_BYTES).await;
    body.map_err(|why| format!("cannot fetch {}: {why}", quote(url)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_issuer_on_loopback_can_use_http() {
        for (url, allow_loopback, is_accepted) in [
            ("https://login.example", false, true),
            ("http://login.example", true, false),
            ("http://localhost.example", true, false),
            ("http://[::1]:1/keys", true, true),
            ("http://127.0.0.1:1/keys", false, false),
            ("javascript:alert(1)", true, false),
        ] {
            assert_eq!(secure_url(url, allow_loopback).is_ok(), is_accepted, "{url}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn an_unresponsive_issuer_times_out() {
        let env = Env::real();
        let listener = env.net.bind("127.0.0.1:0").await.unwrap();
        let provider = Provider { issuer: format!("http://{}", listener.local_addr().unwrap()), ..Provider::default() };
        let error = discover(&env, &provider, TIMEOUT).await.unwrap_err();
        assert!(error.ends_with(&format!("within {} ms", limits::KEY_FETCH_TIMEOUT_MS)), "{error}");
    }
}
