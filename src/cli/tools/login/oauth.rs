//! Requests to an identity provider as a public client, and the checks on the ID tokens that it returns.
//!
//! The cluster verifies a token's signature, and decides what it permits.

use std::io;
use std::time::Duration;

use base64::prelude::{BASE64_URL_SAFE_NO_PAD, Engine};
use futures::future::BoxFuture;
use http::header::CONTENT_TYPE;
use oauth2::basic::{BasicErrorResponse, BasicTokenIntrospectionResponse, BasicTokenType};
use oauth2::url::form_urlencoded;
use oauth2::{
    AsyncHttpClient, ClientId, EndpointNotSet, EndpointSet, ErrorResponse, ExtraTokenFields, HttpRequest, HttpResponse,
    RefreshToken, RequestTokenError, Scope, StandardRevocableToken, StandardTokenResponse, TokenResponse, TokenUrl,
};
use serde::{Deserialize, Serialize};
use serde_json::Value;
use tokio::time::timeout;
use wharf_base::env::Env;
use wharf_base::input::shorten;
use wharf_server::auth::Issuer;

use crate::exit::{Exit, Failure};

const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
const MAX_REASON_CHARS: usize = 500;
const CHECK_PROVIDER: &str =
    "ask an administrator to check your account at the provider, and the client's settings and scopes";

/// What is needed to get further tokens from a provider.
#[derive(Clone, Deserialize, Serialize)]
pub struct Provider {
    pub name: String,
    pub issuer: String,
    pub client_id: String,
    pub ca: String,
    pub token_endpoint: String,
    pub revocation_endpoint: Option<String>,
    /// Those to ask for: at a sign-in the configured ones, and afterwards the granted ones. Release 0.4.0 stored none.
    #[serde(default)]
    pub scopes: Vec<String>,
}

#[derive(Clone, Debug, Deserialize, Serialize)]
pub struct IdTokenField {
    id_token: Option<String>,
}

impl ExtraTokenFields for IdTokenField {}

pub type Response = StandardTokenResponse<IdTokenField, BasicTokenType>;

type Client<TokenEndpoint> = oauth2::Client<
    BasicErrorResponse,
    Response,
    BasicTokenIntrospectionResponse,
    StandardRevocableToken,
    BasicErrorResponse,
    EndpointNotSet,
    EndpointNotSet,
    EndpointNotSet,
    EndpointNotSet,
    TokenEndpoint,
>;

/// The OAuth library's transport. It is the HTTP client with which the leader fetches the provider's keys.
pub struct Http(pub Issuer);

impl Http {
    pub fn new(issuer: &str, ca: &str) -> Result<Self, Failure> {
        Issuer::new(Env::real(), issuer, ca).map(Self).map_err(|why| Failure::new(Exit::Failed, why))
    }

    pub async fn discover(&self) -> Result<Value, Failure> {
        let failed = |why| Failure::new(Exit::Unreachable, format!("cannot reach the identity provider: {why}"));
        in_time(self.0.discover()).await.map_err(failed)
    }
}

impl<'c> AsyncHttpClient<'c> for Http {
    type Error = io::Error;
    type Future = BoxFuture<'c, io::Result<HttpResponse>>;

    fn call(&'c self, request: HttpRequest) -> Self::Future {
        Box::pin(async move {
            let response = in_time(self.0.send(request)).await.map_err(io::Error::other)?;
            // An overloaded provider can answer with an OAuth error, which must not count as a refusal.
            match response.status().as_u16() {
                code @ (429 | 500..) => Err(io::Error::other(format!("it returned HTTP {code}"))),
                _ => Ok(response),
            }
        })
    }
}

async fn in_time<T>(request: impl Future<Output = Result<T, String>>) -> Result<T, String> {
    timeout(REQUEST_TIMEOUT, request).await.map_err(|_| format!("no response within {REQUEST_TIMEOUT:?}"))?
}

/// When to refresh a token and when it expires, in milliseconds on this machine's clock, which can differ from the provider's.
#[derive(Clone, Copy, Deserialize, Serialize)]
pub struct Lifetime {
    pub refresh_at: u64,
    pub expires_at: u64,
}

pub fn now() -> u64 {
    Env::real().clock.wall().0
}

pub struct Tokens {
    pub id_token: String,
    pub refresh_token: Option<String>,
    pub subject: String,
    pub lifetime: Lifetime,
    /// The granted scopes.
    pub scopes: Vec<String>,
}

impl Provider {
    pub fn scopes(&self) -> impl Iterator<Item = Scope> {
        self.scopes.iter().cloned().map(Scope::new)
    }

    pub fn client(&self) -> Result<Client<EndpointSet>, Failure> {
        let url = TokenUrl::new(self.token_endpoint.clone()).map_err(|error| self.invalid(error))?;
        Ok(Client::<EndpointNotSet>::new(ClientId::new(self.client_id.clone())).set_token_uri(url))
    }

    /// Fails with [`Exit::Denied`] if another attempt cannot succeed.
    pub async fn refresh(&self, refresh_token: String, subject: &str) -> Result<Tokens, Failure> {
        let (client, http) = (self.client()?, Http::new(&self.issuer, &self.ca)?);
        let token = RefreshToken::new(refresh_token);
        // Without the scope `openid`, some providers return no ID token.
        let response = client.exchange_refresh_token(&token).add_scopes(self.scopes()).request_async(&http).await;
        let mut tokens = self.tokens(&response.map_err(|error| self.failure(error))?, Some(("sub", subject)))?;
        tokens.refresh_token.get_or_insert(token.into_secret());
        Ok(tokens)
    }

    /// Revokes a refresh token (RFC 7009), if the provider supports that. The library refuses to do so on loopback.
    pub async fn revoke(&self, refresh_token: &str) -> anyhow::Result<()> {
        let Some(url) = &self.revocation_endpoint else { return Ok(()) };
        let fields = [("token", refresh_token), ("token_type_hint", "refresh_token"), ("client_id", &self.client_id)];
        let form = form_urlencoded::Serializer::new(String::new()).extend_pairs(fields).finish();
        let request = http::Request::post(url).header(CONTENT_TYPE, "application/x-www-form-urlencoded");
        let status = Http::new(&self.issuer, &self.ca)?.call(request.body(form.into_bytes())?).await?.status();
        anyhow::ensure!(status.is_success(), "it returned HTTP {}", status.as_u16());
        Ok(())
    }

    /// Checks that the ID token is for this client, and has the `expected` claim (OpenID Connect Core, 3.1.3.7 and 12.2).
    pub fn tokens(&self, response: &Response, expected: Option<(&str, &str)>) -> Result<Tokens, Failure> {
        let unusable = |what: &str| self.refusal(what);
        let id_token = response.extra_fields().id_token.clone().ok_or_else(|| unusable("no ID token"))?;
        wharf_base::tls::check_token(&id_token).map_err(|why| unusable(&format!("an unusable ID token: {why}")))?;
        let claims = claims(&id_token).ok_or_else(|| unusable("a malformed ID token"))?;
        let wrong = |claim: &str| unusable(&format!("an ID token with a wrong or missing `{claim}`"));
        let mut required = [("iss", self.issuer.as_str())].into_iter().chain(expected);
        if let Some((claim, _)) = required.find(|(claim, value)| claims[claim] != *value) {
            return Err(wrong(claim));
        }
        let audiences = claims["aud"].as_array().map_or(std::slice::from_ref(&claims["aud"]), Vec::as_slice);
        if !audiences.iter().any(|audience| *audience == self.client_id) {
            return Err(wrong("aud"));
        }
        let time = |claim| claims[claim].as_f64().ok_or_else(|| wrong(claim));
        let (now, valid_ms) = (now(), ((time("exp")? - time("iat")?) * 1e3) as u64);
        // A response lists the scopes only if they differ from the request's (RFC 6749, 5.1). Some list only those of the access
        // token, but the ID token shows that `openid` was granted.
        let is_granted = |scope: &&String| {
            *scope == "openid" || response.scopes().is_none_or(|granted| granted.iter().any(|one| **one == **scope))
        };
        Ok(Tokens {
            scopes: self.scopes.iter().filter(is_granted).cloned().collect(),
            id_token,
            refresh_token: response.refresh_token().map(|token| token.secret().clone()),
            subject: claims["sub"].as_str().ok_or_else(|| wrong("sub"))?.to_owned(),
            lifetime: Lifetime { refresh_at: now + valid_ms / 2, expires_at: now.saturating_add(valid_ms) },
        })
    }

    /// Never includes a response's body, which can contain tokens.
    pub fn failure<E: ErrorResponse>(&self, error: RequestTokenError<io::Error, E>) -> Failure {
        match error {
            RequestTokenError::ServerResponse(refusal) => self.refusal(&refusal.to_string()),
            RequestTokenError::Request(error) => {
                Failure::new(Exit::Unreachable, format!("cannot reach provider {}: {error}", self.name))
            }
            RequestTokenError::Parse(..) => self.invalid("it is not the JSON that OAuth specifies"),
            RequestTokenError::Other(why) => self.invalid(why),
        }
    }

    pub fn refusal(&self, reason: &str) -> Failure {
        Failure::new(Exit::Denied, format!("provider {} returned {}", self.name, shorten(reason, MAX_REASON_CHARS)))
            .next(CHECK_PROVIDER)
    }

    pub fn invalid(&self, why: impl std::fmt::Display) -> Failure {
        Failure::new(Exit::Failed, format!("provider {} sent an invalid response: {why}", self.name))
    }
}

fn claims(token: &str) -> Option<Value> {
    serde_json::from_slice(&BASE64_URL_SAFE_NO_PAD.decode(token.split('.').nth(1)?).ok()?).ok()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn check(changes: Value) -> Result<Tokens, Failure> {
        let scopes = ["openid", "email", "groups"];
        let provider =
            json!({"name": "corp", "issuer": "i", "client_id": "c", "ca": "", "token_endpoint": "", "scopes": scopes});
        let mut claims = json!({"iss": "i", "aud": ["other", "c"], "sub": "s", "nonce": "n", "iat": 100, "exp": 160});
        claims.as_object_mut().unwrap().extend(changes.as_object().unwrap().clone());
        let id_token = format!("e30.{}.x", BASE64_URL_SAFE_NO_PAD.encode(claims.to_string()));
        let response =
            json!({"access_token": "a", "token_type": "Bearer", "scope": "email extra", "id_token": id_token});
        let provider: Provider = serde_json::from_value(provider).unwrap();
        provider.tokens(&serde_json::from_value(response).unwrap(), Some(("nonce", "n")))
    }

    #[test]
    fn a_token_for_another_request_is_refused() {
        for claim in ["iss", "aud", "nonce", "exp"] {
            for value in [json!("other"), Value::Null] {
                let message = check(json!({claim: value})).err().expect(claim).message;
                assert!(message.ends_with(&format!("`{claim}`")), "{message}");
            }
        }
    }

    #[test]
    fn a_refresh_asks_only_for_scopes_that_were_requested_and_granted() {
        assert_eq!(check(json!({})).unwrap().scopes, ["openid", "email"]);
    }

    #[test]
    fn a_login_without_stored_scopes_asks_for_none() {
        let stored = json!({"name": "corp", "issuer": "i", "client_id": "c", "ca": "", "token_endpoint": ""});
        assert_eq!(serde_json::from_value::<Provider>(stored).unwrap().scopes().count(), 0);
    }

    #[test]
    fn the_lifetime_does_not_depend_on_the_clock_of_the_provider() {
        let before = now();
        let Lifetime { refresh_at, expires_at } = check(json!({})).unwrap().lifetime;
        assert!((before + 60_000..=now() + 60_000).contains(&expires_at));
        assert_eq!(expires_at - refresh_at, 30_000);
    }
}
