//! The certificates and tokens that a node reads from files, at startup and on SIGHUP.

use std::path::PathBuf;
use std::sync::Arc;

use wharf_base::env::Clock;
use wharf_base::types::Wall;

use crate::auth::{self, Authenticator, LocalTokens};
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
    let read = |key: &str, file: &Option<PathBuf>| {
        let token = file.as_deref().map(wharf_base::tls::token_file).transpose();
        let token = token.map_err(|message| Problem { key: key.to_owned(), message })?;
        Ok(token.map(|token| auth::hash(token.as_bytes())))
    };
    let recovery = read("auth.recovery_token_file", &config.auth.recovery_token_file)?;
    if recovery.is_some() {
        tracing::warn!("auth.recovery_token_file is set; remove it once an admin token has been restored");
    }
    Ok(LocalTokens { admin: read("auth.admin_token_file", &config.auth.admin_token_file)?, recovery })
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
        match tokens(config) {
            Ok(tokens) => self.auth.set_local_tokens(tokens),
            Err(error) => tracing::error!(%error, "SIGHUP: keeping the previous token files"),
        }
    }
}
