//! Keeps the providers' keys current.
//!
//! Each node runs one task per issuer, so any number of callers share one refresh. On the leader, the task fetches the keys and
//! proposes them if they have changed. On another node, it asks the leader's task, and waits until it has applied the result.

use std::collections::BTreeMap;
use std::sync::Arc;

use futures::future::join_all;
use parking_lot::Mutex;
use tokio::sync::{Notify, watch};
use tokio::time::{Duration, Instant, sleep_until, timeout};
use tokio_util::task::AbortOnDropHandle;
use wharf_base::env::Env;
use wharf_base::proto::internal::FetchKeysRequest;
use wharf_base::proto::internal::provider_keys_client::ProviderKeysClient;
use wharf_base::types::{Wall, limits};
use wharf_machine::command::{ChangeProvider, Command, Op, Provider};

use super::discovery::{TIMEOUT, discover};
use crate::auth::{Failure, applied};
use crate::raft;
use crate::raft::handle::Lane;

const INTERVAL: Duration = Duration::from_millis(limits::KEY_FETCH_INTERVAL_MS);

/// The handle to this node's tasks. Dropping it stops them.
pub struct Refresher {
    node: Arc<Node>,
    by_issuer: Mutex<BTreeMap<String, Task>>,
}

struct Task {
    wanted: Arc<Notify>,
    latest: watch::Receiver<Option<Refresh>>,
    _running: AbortOnDropHandle<()>,
}

struct Refresh {
    began: Instant,
    result: Result<(), Failure>,
}

/// What the tasks share.
struct Node {
    raft: raft::Handle,
    env: Env,
    /// Why the last fetch failed, by provider.
    errors: Mutex<BTreeMap<String, String>>,
}

impl Refresher {
    pub fn new(raft: raft::Handle, env: Env) -> Self {
        Self { node: Arc::new(Node { raft, env, errors: Mutex::default() }), by_issuer: Mutex::default() }
    }

    /// Starts and stops tasks to match the providers, and updates the alarm.
    pub fn reconcile(&self) {
        let mut tasks = self.by_issuer.lock();
        let (access, leads) = (self.node.raft.access().borrow().clone(), self.node.leads());
        tasks.retain(|issuer, _| access.providers.values().any(|provider| provider.issuer == *issuer));
        for provider in access.providers.values() {
            tasks.entry(provider.issuer.clone()).or_insert_with_key(|issuer| {
                let (wanted, (results, latest)) = (Arc::new(Notify::new()), watch::channel(None));
                let running = tokio::spawn(self.node.clone().run(issuer.clone(), wanted.clone(), results));
                Task { wanted, latest, _running: AbortOnDropHandle::new(running) }
            });
        }
        let mut errors = self.node.errors.lock();
        errors.retain(|name, _| leads && access.providers.get(name).is_some_and(|provider| !provider.has_fixed_keys));
        let names = errors.keys().map(String::as_str).collect::<Vec<_>>().join(", ");
        let message = (!names.is_empty()).then(|| format!("cannot fetch the keys of identity provider {names}"));
        self.node.raft.set_alarm("PROVIDER_UNAVAILABLE", message);
    }

    /// Waits until this node has keys of the issuer that were fetched after this call began. During an outage, it requests
    /// a fetch and fails at once, because a client that times out would blame the node.
    pub async fn refresh(&self, issuer: &str) -> Result<(), Failure> {
        let asked = Instant::now();
        self.reconcile();
        let task = self.by_issuer.lock().get(issuer).map(|task| (task.wanted.clone(), task.latest.clone()));
        let Some((wanted, mut latest)) = task else { return Ok(()) };
        wanted.notify_one();
        let applies = |last: &Refresh| last.began >= asked || (last.result.is_err() && self.node.is_failing(issuer));
        let done = latest.wait_for(|latest| latest.as_ref().is_some_and(applies)).await;
        // The task ends when the issuer's last provider is deleted.
        done.ok().and_then(|done| Some(done.as_ref()?.result.clone())).unwrap_or(Ok(()))
    }

    /// Why this node's last fetch for a provider failed.
    pub fn error(&self, provider: &str) -> Option<String> {
        self.node.errors.lock().get(provider).cloned()
    }

    /// Records the outcome of a fetch that was made elsewhere.
    pub fn report(&self, provider: &str, error: Option<String>) {
        self.node.report(provider, error);
        self.reconcile();
    }
}

/// How long the leader waits between fetches that no token asks for.
fn period_ms(is_failing: bool) -> u64 {
    limits::KEY_REFRESH_MS / if is_failing { 10 } else { 1 }
}

impl Node {
    fn leads(&self) -> bool {
        self.raft.standing().borrow().leading.is_some()
    }

    /// The issuer's providers whose keys are fetched.
    fn providers(&self, issuer: &str) -> Vec<Arc<Provider>> {
        let is_fetched = |provider: &&Arc<Provider>| provider.issuer == issuer && !provider.has_fixed_keys;
        self.raft.access().borrow().providers.values().filter(is_fetched).cloned().collect()
    }

    /// Whether the last fetch failed. Only the leader knows.
    fn is_failing(&self, issuer: &str) -> bool {
        self.providers(issuer).iter().any(|provider| self.errors.lock().contains_key(&provider.name))
    }

    async fn run(self: Arc<Self>, issuer: String, wanted: Arc<Notify>, results: watch::Sender<Option<Refresh>>) {
        // When the last fetch of this node's leadership began.
        let mut fetched: Option<Wall> = None;
        loop {
            let is_wanted = timeout(INTERVAL, wanted.notified()).await.is_ok();
            let began = Instant::now();
            let publish = |result| drop(results.send_replace(Some(Refresh { began, result })));
            if !self.leads() {
                fetched = None;
                if is_wanted {
                    publish(self.ask_leader(&issuer).await);
                }
                continue;
            }
            let (providers, now) = (self.providers(&issuer), self.env.clock.wall());
            if is_wanted || fetched.is_none_or(|at| now.0.abs_diff(at.0) >= period_ms(self.is_failing(&issuer))) {
                fetched = Some(now);
                let updates: Vec<_> = providers.iter().map(|provider| self.update(provider)).collect();
                publish(join_all(updates).await.into_iter().collect());
                if !providers.is_empty() {
                    sleep_until(began + INTERVAL).await;
                }
            }
        }
    }

    async fn update(&self, stored: &Provider) -> Result<(), Failure> {
        let fetched = discover(&self.env, stored, TIMEOUT).await;
        self.report(&stored.name, fetched.as_ref().err().cloned());
        let fetched = fetched.map_err(|_| Failure::ProviderUnavailable)?;
        if fetched == *stored {
            return Ok(());
        }
        let keys = fetched.keys.len();
        let op =
            ChangeProvider { provider: Some(Box::new(fetched)), delete: false, if_revision: Some(stored.revision) };
        let outcome = self.raft.propose(Lane::Settle, Command { op: Some(Op::ChangeProvider(op)) }, TIMEOUT).await;
        outcome.ok().and_then(|outcome| outcome.result.ok()).ok_or(Failure::Unverified)?;
        tracing::info!(provider = stored.name, keys, "updated the keys of an identity provider");
        Ok(())
    }

    async fn ask_leader(&self, issuer: &str) -> Result<(), Failure> {
        let leader = self.raft.standing().borrow().leader.clone();
        let channel = leader.and_then(|leader| self.raft.peer_channel(leader.node)).ok_or(Failure::Unverified)?;
        // The leader may have to finish one fetch before it starts ours.
        let limit = 2 * TIMEOUT + self.raft.peer_timeout(limits::ACCESS_SYNC_MS);
        let request = FetchKeysRequest { issuer: issuer.to_owned() };
        let response = timeout(limit, ProviderKeysClient::new(channel).fetch_keys(request)).await;
        let response = response.ok().and_then(Result::ok).ok_or(Failure::Unverified)?;
        let revision = response.into_inner().revision.ok_or(Failure::ProviderUnavailable)?;
        if applied(&self.raft, revision).await >= revision { Ok(()) } else { Err(Failure::Unverified) }
    }

    fn report(&self, provider: &str, error: Option<String>) {
        let mut errors = self.errors.lock();
        let before = errors.remove(provider);
        let Some(error) = error else { return };
        if before.as_ref() != Some(&error) {
            tracing::warn!(
                provider,
                error,
                "cannot fetch the keys of an identity provider; the known keys stay in use"
            );
        }
        errors.insert(provider.to_owned(), error);
    }
}
