//! Authentication: turns a caller's credential into a [`Grant`], and ends the grant when the credential stops being valid.
//! What each RPC requires of a grant is decided in `api/request/rules.rs`.
//!
//! Invariants: a token is hashed as soon as it is read, and is never logged. A credential is rejected as unknown only by a
//! node that has caught up with the leader. Nothing that fails here is proposed to Raft.

pub mod audit;
mod credential;
mod grant;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use parking_lot::Mutex;
use tokio::sync::{Semaphore, watch};
use tokio::time::{Instant, sleep, timeout};
use tonic::transport::Channel;
use wharf_base::env::Clock;
use wharf_base::proto::internal::AppliedRevision;
use wharf_base::proto::internal::change_access::{Change, Enable};
use wharf_base::proto::internal::listening_client::ListeningClient;
use wharf_base::types::permission::ADMIN;
use wharf_base::types::{Wall, limits};
use wharf_machine::access::Access;
use wharf_machine::command::{ChangeAccess, Command, Op};
use wharf_machine::version;

use self::audit::Audit;
pub use self::credential::{Certificate, CertificatePolicy, Credential, LocalTokens, Proof, Remote, TokenHash, hash};
use self::grant::resolve;
pub use self::grant::{Failure, Grant};
use crate::raft;
use crate::raft::handle::Lane;

const SYNC: Duration = Duration::from_millis(limits::ACCESS_SYNC_MS);

/// Resolves credentials to grants, caches the grants, and ends those that become invalid.
pub struct Authenticator {
    raft: raft::Handle,
    clock: Arc<dyn Clock>,
    grants: Mutex<Grants>,
    unverified: Semaphore,
    pub audit: Audit,
    /// Whether this node's peer port requires mutual TLS.
    pub peers_authenticated: bool,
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
            let why = match resolve(&access, &self.local, self.certificates.as_ref(), credential, now) {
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
}

impl Authenticator {
    pub fn new(raft: raft::Handle, clock: Arc<dyn Clock>, local: LocalTokens, audit: Audit) -> Self {
        let grants =
            Mutex::new(Grants { access: raft.access(), local, certificates: None, by_credential: BTreeMap::new() });
        let unverified = Semaphore::new(limits::MAX_UNVERIFIED_CALLS);
        Self { raft, clock, grants, unverified, audit, peers_authenticated: false }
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

    /// Authenticates against this node's applied state, without contacting the leader.
    pub fn authenticate_now(&self, credential: &Credential) -> Result<Arc<Grant>, Failure> {
        let (mut grants, now) = (self.grants.lock(), self.clock.wall());
        let is_due = grants.by_credential.get(credential).is_some_and(|(_, until)| now >= *until);
        if is_due || grants.access.has_changed().unwrap_or(false) {
            grants.refresh(now, false);
        }
        if let Some((grant, _)) = grants.by_credential.get(credential) {
            return Ok(grant.clone());
        }
        let (mut grant, until) =
            resolve(&grants.access.borrow(), &grants.local, grants.certificates.as_ref(), credential, now)?;
        grant.private_queues = Some(self.raft.private_queues());
        // Anyone can invent credentials, so those that count as anonymous share one entry.
        let key = if grant.owner().is_empty() { Credential::None } else { credential.clone() };
        Ok(grants.by_credential.entry(key).or_insert((Arc::new(grant), until)).0.clone())
    }

    /// Authenticates, after catching up with the leader if the credential is unknown.
    pub async fn authenticate(&self, credential: &Credential) -> Result<Arc<Grant>, Failure> {
        let first = self.authenticate_now(credential);
        let standing = self.raft.standing().borrow().clone();
        if !matches!(first, Err(Failure::Unknown | Failure::UnknownCertificate(_))) || standing.leading.is_some() {
            return first;
        }
        let Ok(_permit) = self.unverified.try_acquire() else { return Err(Failure::Unverified) };
        let leader = standing.leader.and_then(|leader| self.raft.peer_channel(leader.node));
        // Boxed, because this future is part of every call, and the RPC is large and rare.
        let revision =
            Box::pin(self.applied_at(leader.ok_or(Failure::Unverified)?, 0)).await.ok_or(Failure::Unverified)?;
        let is_current = self.applied(revision).await >= revision;
        self.authenticate_now(credential).map_err(|failure| if is_current { failure } else { Failure::Unverified })
    }

    /// Waits briefly until this node has applied a revision. Returns the latest that it has applied.
    pub async fn applied(&self, revision: u64) -> u64 {
        let until = Instant::now() + SYNC;
        loop {
            let latest = self.raft.view(|machine| machine.revision().0);
            if latest >= revision || Instant::now() >= until {
                return latest;
            }
            sleep(Duration::from_millis(5)).await;
        }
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
    async fn enable_from_file(&self) {
        let Some(hash) = self.grants.lock().local.admin else { return };
        let is_due = |machine: &wharf_machine::Machine| {
            machine.access().enabled.is_none() && machine.version() >= version::ACCESS
        };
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
