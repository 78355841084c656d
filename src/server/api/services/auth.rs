//! `AuthService`: enables authentication, and manages principals, their tokens and their permissions.

use bytes::Bytes;
use wharf_base::proto::internal::change_access::{Change, Create, Disable, Enable, Permit, Revoke, Rotate};
use wharf_base::proto::v1;
use wharf_base::tls::{check_token, new_token};
use wharf_base::types::limits;
use wharf_base::types::permission::{self, ADMIN, ANONYMOUS, Permissions};
use wharf_machine::Reply;
use wharf_machine::command::{ChangeAccess, Op};

use crate::api::admission::validate::{At, Problems};
use crate::api::convert;
use crate::api::errors::Refusal;
use crate::api::request::{Call, Core, Method, Placement, Rpc};
use crate::auth;
use crate::raft::handle::Lane;

pub const METHODS: &[Method] = &[
    Method::unary::<v1::GetAuthRequest>(),
    Method::unary::<v1::EnableAuthRequest>(),
    Method::unary::<v1::DisableAuthRequest>(),
    Method::unary::<v1::CreateTokenRequest>(),
    Method::unary::<v1::ListTokensRequest>(),
    Method::unary::<v1::RotateTokenRequest>(),
    Method::unary::<v1::RevokeTokenRequest>(),
    Method::unary::<v1::SetPermissionsRequest>(),
];

fn hash(token: &str) -> Bytes {
    auth::hash(token.as_bytes()).to_vec().into()
}

/// Checks a principal's name. `anonymous` has no token.
fn checked_name(name: &str, has_token: bool) -> Problems {
    let mut problems = Problems::default();
    match permission::check_name(name) {
        Err(why) => problems.bad(At::Top, "name", why),
        Ok(()) if has_token && name == ANONYMOUS => problems.bad(
            At::Top,
            "name",
            "`anonymous` stands for callers without a token; only its permissions can be set",
        ),
        Ok(()) => {}
    }
    problems
}

fn permissions(allow: &[String], problems: &mut Problems) -> Vec<String> {
    Permissions::parse(allow).map_err(|why| problems.bad(At::Top, "allow", why)).unwrap_or_default().entries()
}

fn lifetime_ms(expires: Option<prost_types::Duration>, problems: &mut Problems) -> Option<u64> {
    expires.map(|expires| problems.ttl_ms(At::Top, "expires", &expires))
}

/// Makes a change, and waits until it is in force on the other nodes.
async fn change(core: &Core, call: &Call, name: &str, change: Change) -> Result<(Option<v1::Principal>, u64), Refusal> {
    let op = Op::ChangeAccess(ChangeAccess { name: name.to_owned(), change: Some(change) });
    let (reply, revision) = core.propose(Lane::Settle, op, call).await?;
    // The change stands, whether or not the others confirm it in time.
    let _ = tokio::time::timeout_at(call.ends(), core.auth.spread(revision.0)).await;
    Ok((if let Reply::Principal(principal) = reply { Some(convert::principal(&principal)) } else { None }, revision.0))
}

impl Rpc for v1::GetAuthRequest {
    fn placement(&self) -> Placement {
        Placement::Local
    }

    async fn run(&self, core: &Core, call: &Call) -> Result<Self::Response, Refusal> {
        Ok(v1::GetAuthResponse {
            enabled: core.auth.is_enforced(),
            principal: call.grant().name().to_owned(),
            allow: call.grant().permissions().entries(),
            peers_authenticated: core.auth.peers_authenticated,
            revision: core.revision(),
        })
    }
}

impl Rpc for v1::EnableAuthRequest {
    async fn run(&self, core: &Core, call: &Call) -> Result<Self::Response, Refusal> {
        let token = if self.token.is_empty() { new_token(&*core.env.random) } else { self.token.clone() };
        check_token(&token).map_err(|why| Refusal::BadFields(vec![("token".to_owned(), why)]))?;
        let (_, revision) =
            change(core, call, ADMIN, Change::Enable(Enable { hash: hash(&token), only_first: false })).await?;
        Ok(v1::EnableAuthResponse { token, revision })
    }
}

impl Rpc for v1::DisableAuthRequest {
    async fn run(&self, core: &Core, call: &Call) -> Result<Self::Response, Refusal> {
        Ok(v1::DisableAuthResponse { revision: change(core, call, "", Change::Disable(Disable {})).await?.1 })
    }
}

impl Rpc for v1::CreateTokenRequest {
    async fn run(&self, core: &Core, call: &Call) -> Result<Self::Response, Refusal> {
        let mut problems = checked_name(&self.name, true);
        if self.allow.is_empty() {
            problems.bad(At::Top, "allow", "needs at least one permission, such as `submit:orders/*`");
        }
        let allow = permissions(&self.allow, &mut problems);
        let warnings = super::warnings::of_permissions(&allow);
        let lifetime_ms = lifetime_ms(self.expires, &mut problems).unwrap_or(0);
        problems.check()?;
        let token = (!self.certificate_only).then(|| new_token(&*core.env.random));
        let create = Create { allow, hash: token.as_deref().map(hash).unwrap_or_default(), lifetime_ms };
        let (principal, revision) = change(core, call, &self.name, Change::Create(create)).await?;
        Ok(v1::CreateTokenResponse { token: token.unwrap_or_default(), principal, revision, warnings })
    }
}

impl Rpc for v1::ListTokensRequest {
    fn placement(&self) -> Placement {
        Placement::LeaderRead
    }

    async fn run(&self, core: &Core, call: &Call) -> Result<Self::Response, Refusal> {
        let (access, revision) = core.read(false, call, |machine| machine.access().clone()).await?;
        let principals = access.principals.values().map(|principal| convert::principal(principal)).collect();
        Ok(v1::ListTokensResponse { principals, revision: revision.0 })
    }
}

impl Rpc for v1::RotateTokenRequest {
    async fn run(&self, core: &Core, call: &Call) -> Result<Self::Response, Refusal> {
        let mut problems = checked_name(&self.name, true);
        let overlap_ms =
            self.overlap.map_or(limits::TOKEN_OVERLAP_MS, |time| problems.duration_ms(At::Top, "overlap", &time));
        let lifetime_ms = lifetime_ms(self.expires, &mut problems);
        problems.check()?;
        let token = new_token(&*core.env.random);
        let rotate = Rotate { hash: hash(&token), overlap_ms, lifetime_ms };
        let (principal, revision) = change(core, call, &self.name, Change::Rotate(rotate)).await?;
        Ok(v1::RotateTokenResponse { token, principal, revision })
    }
}

impl Rpc for v1::RevokeTokenRequest {
    async fn run(&self, core: &Core, call: &Call) -> Result<Self::Response, Refusal> {
        checked_name(&self.name, false).check()?;
        Ok(v1::RevokeTokenResponse { revision: change(core, call, &self.name, Change::Revoke(Revoke {})).await?.1 })
    }
}

impl Rpc for v1::SetPermissionsRequest {
    async fn run(&self, core: &Core, call: &Call) -> Result<Self::Response, Refusal> {
        let mut problems = checked_name(&self.name, false);
        let allow = permissions(&self.allow, &mut problems);
        let warnings = super::warnings::of_permissions(&allow);
        problems.check()?;
        let (principal, revision) = change(core, call, &self.name, Change::Permit(Permit { allow })).await?;
        Ok(v1::SetPermissionsResponse { principal, revision, warnings })
    }
}
