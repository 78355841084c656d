//! Authentication: turns a caller's credential into a [`Grant`], and ends the grant when the credential stops being valid.
//! What each RPC requires of a grant is decided in `api/request/rules.rs`.
//!
//! Invariants: a token is remembered only by its hash, and is never logged. A credential is rejected as unknown only by a
//! node that has caught up with the leader. Nothing that fails here is proposed to Raft.

pub mod audit;
mod credential;
mod grant;
pub(crate) mod oidc;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use http::HeaderMap;
use parking_lot::Mutex;
use tokio::sync::{Semaphore, watch};
use tokio::task::spawn_blocking;
use tokio::time::{Instant, sleep, timeout};
use tonic::transport::Channel;
use wharf_base::env::{Clock, Env};
use wharf_base::proto::internal::AppliedRevision;
use wharf_base::proto::internal::change_access::{Change, Enable};
use wharf_base::proto::internal::listening_client::ListeningClient;
use wharf_base::types::permission::ADMIN;
use wharf_base::types::{Wall, limits};
use wharf_machine::access::Access;
use wharf_machine::command::{ChangeAccess, Command, Op};

use self::audit::Audit;
pub use self::credential::{Certificate, CertificatePolicy, Credential, LocalTokens, Proof, Remote, TokenHash, hash};
use self::grant::resolve;
pub use self::grant::{Failure, Grant};
pub use self::oidc::{Issuer, Person};
use self::oidc::{Jwt, Refresher};
use crate::raft;
use crate::raft::handle::Lane;

const SYNC: Duration = Duration::from_millis(limits::ACCESS_SYNC_MS);
/// Threads that check the signatures of new JWTs.
const VERIFYING_THREADS: usize = 2;

type Authentication = Result<Arc<Grant>, Failure>;

/// Resolves credentials to grants, caches the grants, and ends those that become invalid.
pub struct Authenticator {
    raft: raft::Handle,
    clock: Arc<dyn Clock>,
    grants: Mutex<Grants>,
    unverified: Semaphore,
    verifying: Arc<Semaphore>,
    pub(crate) keys: Refresher,
    pub audit: Audit,
    /// Whether this node's peer port requires mutual TLS.
    pub peers_authenticated: bool,
    /// The setting `insecure`: while authentication is disabled, callers on any address are trusted.
    pub trusts_network: bool,
}

/// The grants in use. All calls with one credential share a grant.
struct Grants {
    access: watch::Receiver<Arc<Access>>,
    local: LocalTokens,
    /// None without TLS.
    certificates: Option<CertificatePolicy>,
    /// With the time at which each must be resolved again.
    by_credential: BTreeMap<Credential, (Arc<Grant>, Wall)>,
}

impl Grants {
    /// Ends the grants that are no longer what their credential yields, and forgets unused ones.
    fn refresh(&mut self, now: Wall, all: bool) {
        let all = all || self.access.has_changed().unwrap_or(false);
        let access = self.access.borrow_and_update().clone();
        self.by_credential.retain(|credential, (grant, until)| {
            if !all && now < *until {
                return true;
            }
            let jwt = grant.identity().map(|identity| &identity.jwt);
            let why = match resolve(&access, &self.local, self.certificates.as_ref(), credential, jwt, now) {
                Ok((current, later)) if current.is_equivalent(grant) => {
                    *until = later;
                    return Arc::strong_count(grant) > 1;
                }
                // The client may have another credential by now, so it is asked to reconnect.
                Err(failure) if grant.is_enforced() && !grant.outlives_credential(&access, now) => failure,
                _ => Failure::Changed,
            };
            grant.end(why);
            false
        });
    }

    /// Caches a grant, unless the credential has one. A full cache forgets the grants that no call uses.
    fn remember(&mut self, credential: Credential, grant: Grant, until: Wall) -> Arc<Grant> {
        if self.by_credential.len() >= limits::MAX_CACHED_JWTS {
            self.by_credential.retain(|_, (grant, _)| Arc::strong_count(grant) > 1);
        }
        self.by_credential.entry(credential).or_insert((Arc::new(grant), until)).0.clone()
    }
}

impl Authenticator {
    pub fn new(raft: raft::Handle, env: &Env, local: LocalTokens, audit: Audit) -> Self {
        let grants =
            Mutex::new(Grants { access: raft.access(), local, certificates: None, by_credential: BTreeMap::new() });
        let unverified = Semaphore::new(limits::MAX_UNVERIFIED_CALLS);
        let (verifying, keys) =
            (Arc::new(Semaphore::new(VERIFYING_THREADS)), Refresher::new(raft.clone(), env.clone()));
        Self {
            raft,
            clock: env.clock.clone(),
            grants,
            unverified,
            verifying,
            keys,
            audit,
            peers_authenticated: false,
            trusts_network: false,
        }
    }

    /// The tokens from this node's files.
    pub fn local_tokens(&self) -> LocalTokens {
        self.grants.lock().local
    }

    /// Replaces the tokens from this node's files.
    pub fn set_local_tokens(&self, local: LocalTokens) {
        let mut grants = self.grants.lock();
        grants.local = local;
        grants.refresh(self.clock.wall(), true);
    }

    pub fn certificate_policy(&self) -> Option<CertificatePolicy> {
        self.grants.lock().certificates.clone()
    }

    pub fn set_certificate_policy(&self, policy: Option<CertificatePolicy>) {
        let mut grants = self.grants.lock();
        grants.certificates = policy;
        grants.refresh(self.clock.wall(), true);
    }

    /// Fails if anything that this node has applied so far ends the grant.
    pub fn recheck(&self, grant: &Grant) -> Result<(), Failure> {
        let mut grants = self.grants.lock();
        if grants.access.has_changed().unwrap_or(false) {
            grants.refresh(self.clock.wall(), false);
        }
        grant.check()
    }

    /// Whether callers need credentials on this node.
    pub fn is_enforced(&self) -> bool {
        let grants = self.grants.lock();
        grants.local.is_enforced(&grants.access.borrow())
    }

    fn grant(&self, credential: &Credential, jwt: Option<&Arc<Jwt>>) -> Authentication {
        let (mut grants, now) = (self.grants.lock(), self.clock.wall());
        let is_due = grants.by_credential.get(credential).is_some_and(|(_, until)| now >= *until);
        if is_due || grants.access.has_changed().unwrap_or(false) {
            grants.refresh(now, false);
        }
        if let Some((grant, _)) = grants.by_credential.get(credential) {
            return Ok(grant.clone());
        }
        let (mut grant, until) =
            resolve(&grants.access.borrow(), &grants.local, grants.certificates.as_ref(), credential, jwt, now)?;
        grant.private_queues = Some(self.raft.private_queues());
        // Anyone can invent credentials, so those that count as anonymous share one entry.
        let is_shared = grant.owner().is_empty() && *credential != Credential::Untrusted;
        Ok(grants.remember(if is_shared { Credential::None } else { credential.clone() }, grant, until))
    }

    /// Whether the certificate stands for the principal in its common name.
    pub(crate) fn accepts(&self, certificate: &Certificate) -> bool {
        self.grants.lock().certificates.as_ref().is_none_or(|policy| policy.accepts(certificate))
    }

    /// Whether a connection needs no credential while authentication is disabled. TLS alone identifies nobody.
    pub(crate) fn trusts(&self, remote: &Remote) -> bool {
        remote.addr.ip().to_canonical().is_loopback() || self.trusts_anywhere(&remote.proof)
    }

    fn trusts_anywhere(&self, proof: &Proof) -> bool {
        self.trusts_network
            || match proof {
                Proof::Nothing => false,
                Proof::Client(certificate) => !certificate.is_external || self.accepts(certificate),
                Proof::Node => true,
            }
    }

    /// Whether the caller would lose its grant if it followed the leader to another address.
    pub(crate) fn is_served_only_on_loopback(&self, grant: &Grant, remote: &Remote) -> bool {
        grant.is_unidentified_admin() && !self.trusts_anywhere(&remote.proof)
    }

    /// Replaces the unrestricted grant that an untrusted caller has only because authentication is disabled.
    pub(crate) fn restrict(&self, grant: Arc<Grant>, is_trusted: bool) -> Authentication {
        match is_trusted || !grant.is_unidentified_admin() {
            true => Ok(grant),
            false => self.grant(&Credential::Untrusted, None),
        }
    }

    /// The grant for a response that shows only the state at its start, such as a backup. It outlasts the caller's JWT, because
    /// the download cannot be resumed with a renewed one. It still ends with the mapping, the key or the principal.
    pub(crate) fn until_revoked(&self, grant: &Arc<Grant>) -> Authentication {
        let Some(identity) = grant.identity() else { return Ok(grant.clone()) };
        let (jwt, key) = identity.jwt.without_expiry();
        let lasting = self.grant(&Credential::Token(key), Some(&Arc::new(jwt)))?;
        if lasting.is_equivalent(grant) { Ok(lasting) } else { Err(Failure::Changed) }
    }

    /// Authenticates against this node's applied state, without contacting the leader.
    pub async fn authenticate_locally(&self, headers: &HeaderMap, certificate: Option<&Certificate>) -> Authentication {
        let credential = Credential::of(headers, certificate);
        let known = self.grant(&credential, None);
        // While authentication is disabled, an unknown token counts as anonymous.
        let is_unknown = known.as_ref().map_or_else(|why| *why == Failure::Unknown, |grant| grant.owner().is_empty());
        let token = is_unknown.then(|| credential::bearer(headers)).flatten();
        let Some(token) = token.filter(|token| Jwt::is_shaped_like_one(token)) else { return known };
        if known.is_ok() && self.access().providers.is_empty() {
            return known;
        }
        match Box::pin(self.parse(token)).await {
            Ok(jwt) => self.grant(&credential, Some(&Arc::new(jwt))),
            Err(failure) => known.or(Err(failure)),
        }
    }

    async fn parse(&self, token: &[u8]) -> Result<Jwt, Failure> {
        let permit = self.verifying.clone().acquire_owned().await;
        let (token, access) = (token.to_vec(), self.access());
        let parsing = spawn_blocking(move || {
            let _permit = permit;
            Jwt::parse(&token, &access)
        });
        parsing.await.map_err(|_| Failure::Unverified)?.map_err(Failure::InvalidJwt)
    }

    /// The principals and providers that this node has applied.
    pub(crate) fn access(&self) -> Arc<Access> {
        self.raft.access().borrow().clone()
    }

    /// Authenticates, after catching up with the leader or the identity provider if the credential is unknown.
    pub async fn authenticate(&self, headers: &HeaderMap, certificate: Option<&Certificate>) -> Authentication {
        let mut verdict = self.authenticate_locally(headers, certificate).await;
        // The slow paths are boxed, because this future is part of every call.
        if matches!(verdict, Err(Failure::Unknown | Failure::UnknownCertificate(_) | Failure::InvalidJwt(_)))
            && self.raft.standing().borrow().leading.is_none()
        {
            verdict = Box::pin(self.after_catching_up(headers, certificate)).await;
        }
        match verdict {
            Err(Failure::UnknownSigner { issuer, .. }) => Box::pin(self.after_fetching_keys(headers, &issuer)).await,
            verdict => verdict,
        }
    }

    async fn after_catching_up(&self, headers: &HeaderMap, certificate: Option<&Certificate>) -> Authentication {
        let Ok(_permit) = self.unverified.try_acquire() else { return Err(Failure::Unverified) };
        let leader = self.raft.standing().borrow().leader.clone();
        let leader = leader.and_then(|leader| self.raft.peer_channel(leader.node)).ok_or(Failure::Unverified)?;
        let revision = self.applied_at(leader, 0).await.ok_or(Failure::Unverified)?;
        let is_current = applied(&self.raft, revision).await >= revision;
        let verdict = self.authenticate_locally(headers, certificate).await;
        verdict.map_err(|failure| if is_current { failure } else { Failure::Unverified })
    }

    async fn after_fetching_keys(&self, headers: &HeaderMap, issuer: &str) -> Authentication {
        let (mut access, mut refresh) = (self.raft.access(), std::pin::pin!(self.keys.refresh(issuer)));
        let refreshed = loop {
            // A fetch that is already running may bring the key.
            if let Ok(grant) = self.authenticate_locally(headers, None).await {
                return Ok(grant);
            }
            tokio::select! {
                biased;
                refreshed = &mut refresh => break refreshed,
                Ok(()) = access.changed() => {}
            }
        };
        self.authenticate_locally(headers, None).await.map_err(|failure| refreshed.err().unwrap_or(failure))
    }

    /// Waits briefly until every reachable node has applied a revision.
    pub async fn spread(&self, revision: u64) {
        let reachable = self.raft.peer_channels().into_iter().filter(|(_, reachable)| *reachable);
        join_all(reachable.map(|(channel, _)| self.applied_at(channel, revision))).await;
    }

    async fn applied_at(&self, node: Channel, revision: u64) -> Option<u64> {
        let limit = self.raft.peer_timeout(limits::ACCESS_SYNC_MS);
        let response = timeout(limit, ListeningClient::new(node).applied(AppliedRevision { revision })).await;
        Some(response.ok()?.ok()?.into_inner().revision)
    }

    /// Ends grants as they are revoked or expire. It never returns.
    pub async fn run(&self) {
        let mut access = self.raft.access();
        loop {
            self.enable_from_file().await;
            self.report_orphans();
            self.keys.reconcile();
            if let Ok(Err(_)) = timeout(Duration::from_millis(limits::CREDENTIAL_CHECK_MS), access.changed()).await {
                return std::future::pending().await;
            }
            self.grants.lock().refresh(self.clock.wall(), false);
        }
    }

    /// Every principal can read alarms, so the message has no names.
    fn report_orphans(&self) {
        let (leads, now) = (self.raft.standing().borrow().leading.is_some(), self.clock.wall());
        let (mut suspended, mut expired) = (0, 0);
        self.raft.view(|machine| {
            for (.., owner) in machine.owners().take_while(|_| leads) {
                suspended += usize::from(owner.suspended);
                expired += usize::from(machine.has_expired(owner, now));
            }
        });
        let message = || {
            format!(
                "routes, alerts, schedules or dead-letter settings have lost their owner's permission: {suspended} suspended, {expired} running for an expired owner"
            )
        };
        self.raft.set_alarm("ORPHANED_OBJECTS", (suspended + expired > 0).then(message));
    }

    /// On the leader of a cluster that has never had authentication, stores the token of `auth.admin_token_file`.
    pub(crate) async fn enable_from_file(&self) {
        let Some(hash) = self.grants.lock().local.admin else { return };
        let is_due = |machine: &wharf_machine::Machine| machine.access().enabled.is_none();
        if self.raft.standing().borrow().leading.is_none() || !self.raft.view(is_due) {
            return;
        }
        let change = Some(Change::Enable(Enable { hash: hash.to_vec().into(), only_first: true }));
        let command = Command { op: Some(Op::ChangeAccess(ChangeAccess { name: ADMIN.to_owned(), change })) };
        if let Ok(outcome) = self.raft.propose(Lane::Settle, command, SYNC).await {
            tracing::info!("authentication is enabled, with the admin token from auth.admin_token_file");
            let (method, revision) = ("AuthService/EnableAuth", Some(outcome.revision.0));
            self.audit.write(audit::Record {
                method,
                target: "auth.admin_token_file",
                outcome: "ok",
                revision,
                ..Default::default()
            });
        }
    }
}

/// Waits briefly until this node has applied a revision. Returns the latest that it has applied.
pub(crate) async fn applied(raft: &raft::Handle, revision: u64) -> u64 {
    let until = Instant::now() + SYNC;
    loop {
        let latest = raft.view(|machine| machine.revision().0);
        if latest >= revision || Instant::now() >= until {
            return latest;
        }
        sleep(Duration::from_millis(5)).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_full_cache_keeps_only_the_grants_in_use() {
        let (access, local) = (watch::channel(Arc::default()).1, LocalTokens::default());
        let mut grants = Grants { access, local, certificates: None, by_credential: BTreeMap::new() };
        let mut remember =
            |n: usize| grants.remember(Credential::Token(hash(&n.to_le_bytes())), Grant::unrestricted(), Wall(1));
        let in_use = remember(0);
        (1..=limits::MAX_CACHED_JWTS).for_each(|n| drop(remember(n)));
        assert!(Arc::ptr_eq(&in_use, &remember(0)));
        assert_eq!(grants.by_credential.len(), 2);
    }
}
