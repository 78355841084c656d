//! Uses the login that `wharf login` has stored, for a command that has no credentials of its own.
//!
//! [`Session::resume`] looks for a login at the command's addresses, and asks the cluster for its id without sending a token. If
//! that matches, it refreshes the token when half of its lifetime has passed. The command then reads the login's token file, and
//! [`Session::during`] keeps that file fresh.
//!
//! Invariant: a token goes only to a node that has confirmed the cluster's id, and that was reached through an address at which
//! the person has signed in. The id alone is not enough, because it is public. The address alone is not either, because a tunnel's
//! port can lead to another cluster tomorrow.

pub mod oauth;
pub mod store;

use std::time::Duration;

use tokio::time::sleep;
use tokio_util::sync::CancellationToken;
use wharf_base::types::limits;

use self::oauth::now;
use self::store::{Login, Store};
use crate::exit::{self, Exit, Failure};
use crate::input::args::Target;
use crate::output;

/// The wall clock is polled, because timers stop while a laptop sleeps.
const CHECK_INTERVAL: Duration = Duration::from_millis(limits::CREDENTIAL_CHECK_MS);
const MAX_RETRY_INTERVAL: Duration = Duration::from_secs(30);

/// A login that a command uses.
pub struct Session {
    store: Store,
    login: Login,
}

impl Session {
    /// Returns the login for this cluster, if there is one. With `waits`, it waits for a cluster that is not running yet.
    pub async fn resume(target: &Target, waits: bool) -> anyhow::Result<Option<Self>> {
        let Some(store) = Store::of_user().filter(|_| !target.security.has_credentials()) else { return Ok(None) };
        let mut logins = store.list();
        logins.retain(|login| target.addr.iter().all(|addr| login.addresses.contains(addr)));
        if logins.is_empty() {
            return Ok(None);
        }
        let id = cluster_id(target, waits).await?;
        logins.retain(|login| login.cluster_id == id);
        let Some(login) = logins.into_iter().max_by_key(|login| login.lifetime.expires_at) else { return Ok(None) };
        let mut session = Self { store, login };
        let problem = session.refresh_if_due().await.err();
        match (now() < session.login.lifetime.expires_at, problem) {
            (true, None) => {}
            (true, Some(error)) => warn(&error),
            (false, problem) => return Err(expired(problem).into()),
        }
        Ok(Some(session))
    }

    /// Makes the clients of `target` use this login.
    pub fn apply_to(&self, target: &mut Target) {
        target.security.token_file = Some(self.store.token_file(&self.login));
        target.only_cluster = Some(self.login.cluster_id.clone());
    }

    /// Runs a command, and refreshes the token meanwhile.
    pub async fn during<T>(mut self, command: impl Future<Output = T>) -> T {
        let ended = CancellationToken::new();
        // A task of its own, because the command can block its thread on standard input or output.
        let refreshing = tokio::spawn({
            let ended = ended.clone();
            async move {
                let mut pause = CHECK_INTERVAL;
                while ended.run_until_cancelled(sleep(pause)).await.is_some() {
                    let result = self.refresh_if_due().await.inspect_err(warn);
                    pause = if result.is_ok() { CHECK_INTERVAL } else { MAX_RETRY_INTERVAL.min(2 * pause) };
                }
            }
        });
        let result = command.await;
        ended.cancel();
        // Abandoning a refresh would lose the refresh token that replaces the stored one.
        let _ = refreshing.await;
        result
    }

    async fn refresh_if_due(&mut self) -> anyhow::Result<()> {
        let due = |login: &Login| login.refresh_token.clone().filter(|_| now() >= login.lifetime.refresh_at);
        let signed_out = || Failure::new(Exit::Denied, "you have signed out");
        // Another command may have refreshed it, or the person may have signed in again.
        self.login = self.store.reload(&self.login).ok_or_else(signed_out)?;
        if due(&self.login).is_none() {
            return Ok(());
        }
        let locked = self.store.lock(&self.login).await?;
        self.login = self.store.reload(&self.login).ok_or_else(signed_out)?;
        let Some(refresh_token) = due(&self.login) else { return Ok(()) };
        match self.login.provider.refresh(refresh_token, &self.login.subject).await {
            Ok(tokens) => {
                (self.login.refresh_token, self.login.lifetime) = (tokens.refresh_token, tokens.lifetime);
                locked.save(&self.login, Some(&tokens.id_token))
            }
            Err(failure) => {
                if failure.exit == Exit::Denied {
                    self.login.refresh_token = None;
                }
                // A provider that hangs must not delay every command while the token is still valid.
                self.login.lifetime.refresh_at = now().midpoint(self.login.lifetime.expires_at);
                locked.save(&self.login, None)?;
                Err(failure.into())
            }
        }
    }
}

async fn cluster_id(target: &Target, waits: bool) -> Result<String, wharf_client::Error> {
    let client = target.client()?;
    let is_temporary = |error: &wharf_client::Error| {
        matches!(exit::of_client(error), Exit::Unreachable | Exit::TryAgain) && error.reason() != exit::TLS_FAILED
    };
    loop {
        match client.sign_in_settings().await {
            Err(error) if waits && is_temporary(&error) => {
                output::warning(&format!("waiting for the cluster: {error}"));
                sleep(CHECK_INTERVAL).await;
            }
            result => return Ok(result?.cluster_id),
        }
    }
}

fn warn(error: &anyhow::Error) {
    output::warning(&format!("cannot refresh your login: {error:#}"));
}

fn expired(problem: Option<anyhow::Error>) -> Failure {
    let failure = match problem {
        Some(error) => Failure::new(exit::of(&error), format!("your login has expired: {error:#}")),
        None => Failure::new(Exit::Denied, "your login has expired"),
    };
    failure.next("wharf login, or `wharf logout` to continue without a login")
}
