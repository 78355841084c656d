//! The CA, node certificates and admin token of a local cluster. They are kept in its directory.

use std::path::{Path, PathBuf};
use std::time::Duration;

use wharf_base::env::Env;
use wharf_base::tls;
use wharf_client::Security;
use wharf_server::config::Config;

use super::Node;
use crate::tools::authority::{self, Access, Authority};

const TOKEN: &str = "admin.token";
/// Each start of the cluster issues new certificates.
const VALID: Duration = Duration::from_secs(365 * 86_400);

pub struct Secrets {
    authority: Authority,
    ca: PathBuf,
    token: PathBuf,
}

impl Secrets {
    pub fn are_in(dir: &Path) -> bool {
        dir.join(TOKEN).exists()
    }

    /// Reads the CA and the token from `dir`, and creates what is missing.
    pub fn open(dir: &Path) -> anyhow::Result<Self> {
        let (tls, token) = (dir.join("tls"), dir.join(TOKEN));
        let authority = if Authority::exists(&tls) { Authority::open(&tls) } else { Authority::create(&tls, VALID) }?;
        if !token.exists() {
            authority::write(&token, &(tls::new_token(&*Env::real().random) + "\n"), Access::Owner)?;
        }
        Ok(Self { authority, ca: Authority::certificate(&tls), token })
    }

    /// Issues a new certificate, and returns its directory.
    pub fn issue(&self, node: &Node) -> anyhow::Result<PathBuf> {
        self.authority.node(node.id, &[tls::host(&node.peer_addr).to_owned()], VALID)
    }

    pub fn configure(&self, node: &Node, config: &mut Config) -> anyhow::Result<()> {
        (config.tls.dir, config.auth.admin_token_file) = (Some(self.issue(node)?), Some(self.token.clone()));
        Ok(())
    }

    /// The settings of an administrator's client.
    pub fn admin(&self) -> Security {
        let mut security = Security::default();
        (security.ca, security.token_file) = (Some(self.ca.clone()), Some(self.token.clone()));
        security
    }
}
