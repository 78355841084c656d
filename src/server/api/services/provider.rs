//! `ProviderService`: sets, deletes and lists identity providers.

use futures::future::join_all;
use prost::Message;
use wharf_base::input::quote;
use wharf_base::proto::internal::provider::Mapping;
use wharf_base::proto::v1;
use wharf_base::types::limits::MAX_PROVIDER_BYTES;
use wharf_base::types::permission::{ANONYMOUS, check_name};
use wharf_machine::command::{ChangeProvider, Op, Provider};
use wharf_machine::{Reject, Reply};

use crate::api::admission::validate::{At, Problems};
use crate::api::convert;
use crate::api::errors::Refusal;
use crate::api::request::{Call, Core, Method, Placement, Rpc};
use crate::auth::oidc::{discovery, signature};
use crate::raft::handle::Lane;

pub const METHODS: &[Method] = &[
    Method::unary::<v1::SetProviderRequest>(),
    Method::unary::<v1::DeleteProviderRequest>(),
    Method::unary::<v1::ListProvidersRequest>(),
    Method::unary::<v1::GetIdentityRequest>(),
];

fn bad_field(field: &str, problem: impl ToString) -> Refusal {
    Refusal::BadFields(vec![(field.to_owned(), problem.to_string())])
}

/// Checks a provider's settings, and converts them.
fn validated(provider: v1::Provider) -> Result<Provider, Refusal> {
    if provider.encoded_len() > MAX_PROVIDER_BYTES {
        return Err(bad_field("provider", format!("exceeds {MAX_PROVIDER_BYTES} bytes")));
    }
    let v1::Provider {
        name,
        issuer,
        audience,
        claim,
        mappings,
        ca,
        jwks,
        client_id,
        scopes,
        key_ids: _,
        fetch_error: _,
    } = provider;
    let (mut problems, has_fixed_keys) = (Problems::default(), !jwks.is_empty());
    let mut bad = |field: &str, problem: &str| problems.bad(At::In("provider"), field, problem);
    check_name(&name).unwrap_or_else(|why| bad("name", &why));
    for (field, is_wrong, problem) in [
        ("issuer", issuer.is_empty(), "is required"),
        ("audience", audience.is_empty(), "is required"),
        ("ca", has_fixed_keys && !ca.is_empty(), "cannot be combined with `jwks`"),
        ("ca", ca.contains("PRIVATE KEY"), "must not contain a private key"),
        ("client_id", has_fixed_keys && !client_id.is_empty(), "cannot be combined with `jwks`"),
        ("scopes", client_id.is_empty() && !scopes.is_empty(), "requires `client_id`"),
        ("mappings", mappings.iter().any(|mapping| mapping.value.is_empty()), "has an empty value"),
        ("mappings", mappings.iter().any(|mapping| mapping.principal == ANONYMOUS), "cannot map to `anonymous`"),
    ] {
        if is_wrong {
            bad(field, problem);
        }
    }
    if let Some(mapping) = mappings.iter().find(|mapping| check_name(&mapping.principal).is_err()) {
        bad("mappings", &format!("{} is not the name of a principal", quote(&mapping.principal)));
    }
    let keys = if has_fixed_keys { signature::parse_keys(jwks.as_bytes()) } else { Ok(Vec::new()) };
    let keys = keys.map_err(|why| bad("jwks", &why)).unwrap_or_default();
    problems.check()?;
    let claim = if claim.is_empty() { "sub".to_owned() } else { claim };
    let mappings =
        mappings.into_iter().map(|v1::ClaimMapping { value, principal }| Mapping { value, principal }).collect();
    Ok(Provider {
        name,
        issuer,
        audience,
        claim,
        mappings,
        ca,
        has_fixed_keys,
        client_id,
        scopes,
        keys,
        ..Provider::default()
    })
}

/// Contacts the issuer, and leaves the call time to report a failure.
async fn discover(core: &Core, call: &Call, provider: &Provider) -> Result<Provider, String> {
    discovery::discover(&core.env, provider, discovery::TIMEOUT.min(call.left() / 2)).await
}

/// Adds what the issuer publishes. If that fails, it keeps what is known and also returns the error, so that a mapping can be
/// removed during an outage.
async fn with_keys(core: &Core, call: &Call, new: Provider) -> Result<(Provider, Option<String>), Refusal> {
    if new.has_fixed_keys {
        return Ok((new, None));
    }
    let error = match discover(core, call, &new).await {
        Ok(discovered) => return Ok((discovered, None)),
        Err(error) => error,
    };
    let known = core.raft.view(|machine| machine.access().providers.get(&new.name).cloned());
    let known = known.filter(|known| !known.has_fixed_keys && known.issuer == new.issuer && known.ca == new.ca);
    let known = known.ok_or_else(|| bad_field("provider.issuer", &error))?;
    let Provider { keys, authorization_endpoint, token_endpoint, .. } = Provider::clone(&known);
    Ok((Provider { keys, authorization_endpoint, token_endpoint, ..new }, Some(error)))
}

/// Makes a change, and waits until it is in force on the other nodes. Returns whether the provider existed, and the revision.
async fn change(core: &Core, call: &Call, provider: Provider, delete: bool) -> Result<(bool, u64), Refusal> {
    let op = Op::ChangeProvider(ChangeProvider { provider: Some(Box::new(provider)), delete, if_revision: None });
    let (reply, revision) = core.propose(Lane::Settle, op, call).await?;
    // The change stands, whether or not the others confirm it in time.
    let _ = tokio::time::timeout_at(call.ends(), core.auth.spread(revision.0)).await;
    Ok((matches!(reply, Reply::Count(1)), revision.0))
}

fn with_status(core: &Core, provider: &Provider) -> v1::Provider {
    v1::Provider {
        fetch_error: core.auth.keys.error(&provider.name).unwrap_or_default(),
        ..convert::provider(provider)
    }
}

/// Also finds an outage that began after the last refresh. This raises no alarm, because the caller chooses the timeout.
async fn with_current_status(core: &Core, call: &Call, provider: &Provider) -> v1::Provider {
    let mut status = with_status(core, provider);
    if !provider.has_fixed_keys && status.fetch_error.is_empty() {
        status.fetch_error = discover(core, call, provider).await.err().unwrap_or_default();
    }
    status
}

impl Rpc for v1::SetProviderRequest {
    async fn run(&self, core: &Core, call: &Call) -> Result<Self::Response, Refusal> {
        let provider = validated(self.provider.clone().unwrap_or_default())?;
        // A new cluster accepts its admin token before it has stored the principal `admin`.
        core.auth.enable_from_file().await;
        let (access, _) = core.read(false, call, |machine| machine.access().clone()).await?;
        if let Some(mapping) = provider.mappings.iter().find(|to| !access.principals.contains_key(&to.principal)) {
            return Err(Reject::PrincipalNotFound { principal: mapping.principal.clone() }.into());
        }
        let (provider, error) = with_keys(core, call, provider).await?;
        if !provider.client_id.is_empty() && !discovery::offers_sign_in(&provider) {
            let problem = "needs an `authorization_endpoint` and a `token_endpoint` in the issuer's discovery document";
            return Err(bad_field("provider.client_id", problem));
        }
        let (_, revision) = change(core, call, provider.clone(), false).await?;
        core.auth.keys.report(&provider.name, error);
        Ok(v1::SetProviderResponse { provider: Some(with_status(core, &provider)), revision })
    }
}

impl Rpc for v1::DeleteProviderRequest {
    async fn run(&self, core: &Core, call: &Call) -> Result<Self::Response, Refusal> {
        check_name(&self.name).map_err(|why| bad_field("name", why))?;
        let provider = Provider { name: self.name.clone(), ..Provider::default() };
        let (deleted, revision) = change(core, call, provider, true).await?;
        Ok(v1::DeleteProviderResponse { deleted, revision })
    }
}

impl Rpc for v1::ListProvidersRequest {
    fn placement(&self) -> Placement {
        Placement::LeaderRead
    }

    async fn run(&self, core: &Core, call: &Call) -> Result<Self::Response, Refusal> {
        let (access, revision) = core.read(false, call, |machine| machine.access().clone()).await?;
        let checks: Vec<_> = access.providers.values().map(|stored| with_current_status(core, call, stored)).collect();
        Ok(v1::ListProvidersResponse { providers: join_all(checks).await, revision: revision.0 })
    }
}

impl Rpc for v1::GetIdentityRequest {
    fn placement(&self) -> Placement {
        Placement::Local
    }

    async fn run(&self, core: &Core, call: &Call) -> Result<Self::Response, Refusal> {
        let identity = call.grant().identity();
        Ok(v1::GetIdentityResponse {
            provider: identity.map(|identity| identity.provider.clone()).unwrap_or_default(),
            subject: identity.map(|identity| identity.jwt.subject.clone()).unwrap_or_default(),
            expire_time: identity.map(|identity| convert::timestamp(identity.jwt.expires)),
            revision: core.revision(),
        })
    }
}
