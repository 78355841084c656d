//! The certificates and tokens that a node reads from files, at startup and on SIGHUP.

use std::path::Path;
use std::sync::Arc;

use wharf_base::env::Clock;
use wharf_base::types::Wall;

use crate::auth::{self, Authenticator, LocalTokens, TokenHash};
use crate::config::{self, Config, Problem};
use crate::tls::Tls;

/// Reads and validates them.
pub(super) fn load(config: &Config, now: Wall) -> Result<(Option<Arc<Tls>>, LocalTokens), config::Error> {
    match (Tls::load(config, now), tokens(config)) {
        (Ok(tls), Ok(tokens)) => Ok((tls, tokens)),
        (tls, tokens) => Err(config::Error { problems: tls.err().into_iter().chain(tokens.err()).collect() }),
    }
}

fn tokens(config: &Config) -> Result<LocalTokens, Problem> {
    Ok(LocalTokens { admin: admin_token(config)?, recovery: recovery_token(config)? })
}

fn token(key: &str, file: Option<&Path>) -> Result<Option<TokenHash>, Problem> {
    let token = file.map(wharf_base::tls::token_file).transpose();
    let token = token.map_err(|message| Problem { key: key.to_owned(), message })?;
    Ok(token.map(|token| auth::hash(token.as_bytes())))
}

fn admin_token(config: &Config) -> Result<Option<TokenHash>, Problem> {
    token("auth.admin_token_file", config.auth.admin_token_file.as_deref())
}

fn recovery_token(config: &Config) -> Result<Option<TokenHash>, Problem> {
    let recovery = token("auth.recovery_token_file", config.auth.recovery_token_file.as_deref())?;
    if recovery.is_some() {
        tracing::warn!("auth.recovery_token_file is set; remove it once an admin token has been restored");
    }
    Ok(recovery)
}

/// What a running node can reload.
pub(super) struct Secrets {
    pub tls: Option<Arc<Tls>>,
    pub auth: Arc<Authenticator>,
    pub clock: Arc<dyn Clock>,
}

impl Secrets {
    pub fn reload(&self, config: &Config) {
        match self.tls.as_ref().map(|tls| tls.reload(config, self.clock.wall())) {
            Some(Ok(())) => tracing::info!("SIGHUP: reloaded the certificates"),
            Some(Err(error)) => tracing::error!(%error, "SIGHUP: keeping the previous certificates"),
            None => {}
        }
        // Each falls back to the safer state: without its admin token, a new cluster would be open to everyone.
        let admin = admin_token(config).unwrap_or_else(|error| {
            tracing::error!(%error, "SIGHUP: keeping the previous admin token");
            self.auth.local_tokens().admin
        });
        let recovery = recovery_token(config).unwrap_or_else(|error| {
            tracing::error!(%error, "SIGHUP: the recovery token no longer works");
            None
        });
        self.auth.set_local_tokens(LocalTokens { admin, recovery });
    }
}
