//! `wharf login` and `wharf logout`: get a person's tokens from the cluster's identity provider, and remove them.

mod browser;

use anyhow::Context;
use clap::Args;
use oauth2::{DeviceAuthorizationUrl, PkceCodeChallenge, StandardDeviceAuthorizationResponse};
use serde_json::Value;
use wharf_base::proto::v1::SignInProvider;

use crate::exit::{self, Exit, Failure};
use crate::input::args::Target;
use crate::output;
use crate::tools::login::oauth::{Http, Provider, Tokens};
use crate::tools::login::store::{self, Store};

/// Sign in with the cluster's identity provider.
#[derive(Args, Debug)]
#[command(after_help = "\
Later commands with the same --addr use the login and refresh it, unless they are given a token or a
certificate. It is stored in ~/.local/state/wharf/logins, or under XDG_STATE_HOME.

Examples:
  wharf login
  wharf login --device        over SSH
  wharf auth token            print the current token for a script")]
pub struct Login {
    /// Name of the provider. Needed only if the cluster offers several.
    provider: Option<String>,
    /// Show a code to enter in a browser on any device, instead of opening one on this machine.
    #[arg(long)]
    device: bool,
    /// Port of the redirect URI http://127.0.0.1:PORT/callback [default: any free port]
    #[arg(long, conflicts_with = "device")]
    port: Option<u16>,
}

impl Login {
    pub async fn run(self, target: &Target) -> anyhow::Result<Exit> {
        let store = Store::of_user().context("cannot store a login, because HOME is not set")?;
        let client = target.client()?;
        let settings = client.sign_in_settings().await?;
        // Fails now, and not after the sign-in, if a token would be sent in plaintext.
        client.with_token(&client.new_token())?;
        let flow = Flow::discover(self.choose(settings.providers)?).await?;
        let tokens = match self.device {
            true => flow.on_another_device().await?,
            false => browser::sign_in(&flow, self.port.unwrap_or(0)).await?,
        };

        let mut security = client.security().clone();
        (security.token, security.token_file) = (Some(tokens.id_token.clone()), None);
        let signed_in = target.builder().security(security).only_cluster(Some(settings.cluster_id.clone())).build()?;
        let status = signed_in.auth_status().await.map_err(|error| match exit::of_client(&error) {
            Exit::Denied => Failure::new(Exit::Denied, error.to_string())
                .next("ask an administrator to map your account with `wharf auth provider set`")
                .into(),
            _ => anyhow::Error::from(error),
        })?;

        let Tokens { id_token, refresh_token, subject, lifetime, scopes } = tokens;
        let provider = Provider { scopes, ..flow.provider };
        let (cluster_id, mut addresses) = (settings.cluster_id, target.addr.clone());
        addresses.sort();
        let login = store::Login { cluster_id, addresses, provider, subject, refresh_token, lifetime };
        store.lock(&login).await?.save(&login, Some(&id_token))?;
        // Commands must not pick an earlier login. It is not revoked, because some providers would revoke the new one with it.
        for earlier in store.at_any_of(&login.addresses) {
            if earlier.cluster_id == login.cluster_id && earlier.addresses != login.addresses {
                store.remove(&earlier).await?;
            }
        }
        output::note(format_args!("signed in to {} as {}", target.addr.join(","), status.principal));
        if login.refresh_token.is_none() {
            output::warning(
                "the provider issued no refresh token, so you must sign in again when this token expires. Many providers \
                 need the scope `offline_access`, which an administrator adds with `wharf auth provider set --scope`",
            );
        }
        if target.security.has_credentials() {
            output::warning("commands ignore the login while WHARF_TOKEN, WHARF_TOKEN_FILE or WHARF_CERT is set");
        }
        Ok(Exit::Ok)
    }

    fn choose(&self, mut offered: Vec<SignInProvider>) -> Result<SignInProvider, Failure> {
        if offered.is_empty() {
            let failure = Failure::new(Exit::Failed, "this cluster has no identity provider that offers sign-in");
            return Err(failure.next("ask an administrator to run `wharf auth provider set` with --client-id"));
        }
        let names = offered.iter().map(|provider| provider.name.as_str()).collect::<Vec<_>>().join(", ");
        offered.retain(|provider| self.provider.as_ref().is_none_or(|name| *name == provider.name));
        match <[_; 1]>::try_from(offered) {
            Ok([provider]) => Ok(provider),
            Err(_) => {
                Err(exit::usage(format!("name one of this cluster's providers: {names}")).next("wharf login PROVIDER"))
            }
        }
    }
}

/// A sign-in with one provider.
struct Flow {
    provider: Provider,
    http: Http,
    document: Value,
}

impl Flow {
    async fn discover(offered: SignInProvider) -> Result<Self, Failure> {
        let SignInProvider { name, issuer, client_id, scopes, ca } = offered;
        let http = Http::new(&issuer, &ca)?;
        let document = http.discover().await?;
        let token_endpoint = endpoint(&http, &document, "token_endpoint")?;
        let revocation_endpoint = endpoint(&http, &document, "revocation_endpoint").ok();
        let provider = Provider { name, issuer, client_id, ca, token_endpoint, revocation_endpoint, scopes };
        Ok(Self { provider, http, document })
    }

    fn endpoint(&self, name: &str) -> Result<String, Failure> {
        endpoint(&self.http, &self.document, name)
    }

    /// The device authorization grant (RFC 8628).
    async fn on_another_device(&self) -> anyhow::Result<Tokens> {
        let provider = &self.provider;
        let url = self.endpoint("device_authorization_endpoint");
        let url = url.map_err(|failure| failure.next("enable the device flow at the provider, or omit --device"))?;
        let client = provider.client()?.set_device_authorization_url(DeviceAuthorizationUrl::new(url)?);
        // Keycloak requires PKCE here too if the client is registered with it. Other providers ignore the parameters.
        let (challenge, verifier) = PkceCodeChallenge::new_random_sha256();
        let request = client
            .exchange_device_code()
            .add_scopes(provider.scopes())
            .add_extra_param("code_challenge", challenge.as_str())
            .add_extra_param("code_challenge_method", challenge.method().as_str());
        let started = request.request_async(&self.http).await;
        let started: StandardDeviceAuthorizationResponse = started.map_err(|error| provider.failure(error))?;
        let (url, code) = (started.verification_uri().as_str(), started.user_code().secret());
        output::note(format_args!("to sign in with {}, visit {url} and enter the code {code}", provider.name));
        let request = client.exchange_device_access_token(&started).add_extra_param("code_verifier", verifier.secret());
        let polling = request.request_async(&self.http, tokio::time::sleep, None);
        Ok(provider.tokens(&polling.await.map_err(|error| provider.failure(error))?, None)?)
    }
}

fn endpoint(http: &Http, document: &Value, name: &str) -> Result<String, Failure> {
    let unusable = |why| Failure::new(Exit::Failed, format!("cannot use the identity provider: {why}"));
    http.0.endpoint(document, name).map_err(unusable)
}

/// Remove the login for --addr, and revoke its refresh token.
#[derive(Args, Debug)]
#[command(after_help = "\
It works while the cluster is down. A token that a running command or a script already has stays valid
until it expires.

Example:
  wharf logout")]
pub struct Logout {}

impl Logout {
    pub async fn run(self, target: &Target) -> anyhow::Result<Exit> {
        let Some(store) = Store::of_user().filter(|store| !store.at_any_of(&target.addr).is_empty()) else {
            output::note(format_args!("you are not signed in to {}", target.addr.join(",")));
            return Ok(Exit::Ok);
        };
        let mut logins = Vec::new();
        for login in store.at_any_of(&target.addr) {
            logins.extend(store.remove(&login).await?);
        }
        for store::Login { provider, refresh_token, addresses, .. } in logins {
            if let Some(token) = refresh_token
                && let Err(error) = provider.revoke(&token).await
            {
                output::warning(&format!("provider {} did not revoke the refresh token: {error:#}", provider.name));
            }
            output::note(format_args!("signed out of {}", addresses.join(",")));
        }
        Ok(Exit::Ok)
    }
}
