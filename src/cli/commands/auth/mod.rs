//! `wharf auth`: enables and disables authentication, and shows who the caller is.

mod provider;

use clap::{ArgGroup, Args, Subcommand};
use serde::Serialize;
use wharf_base::types::permission::ANONYMOUS;
use wharf_client::{AuthStatus, Client};

use crate::exit::{self, Exit, Failure};
use crate::input::args::{self, Output};
use crate::input::consent::Yes;
use crate::output::{self, Row};
use crate::tools::owners;

/// Enable, disable or inspect authentication.
#[derive(Args, Debug)]
pub struct AuthCommand {
    #[command(subcommand)]
    command: Commands,
}

#[derive(Subcommand, Debug)]
enum Commands {
    /// Enable authentication, and print the first admin token.
    #[command(after_help = "\
Callers without credentials are denied from then on. On a cluster that is in use, first give clients
their tokens (`wharf token create`), or grant permissions with `wharf auth anonymous`.

Example:
  wharf auth enable > admin.token
  export WHARF_TOKEN_FILE=$PWD/admin.token")]
    Enable,
    /// Disable authentication, so that every caller on loopback, or with a token or certificate, has every permission.
    /// Tokens are kept.
    Disable,
    /// Show whether authentication is enabled, and your principal and permissions.
    #[command(alias = "whoami")]
    Status(Output),
    /// Print the token that commands use, for a script. A token from `wharf login` is refreshed first if it is due.
    #[command(after_help = "\
Example:
  WHARF_TOKEN=$(wharf auth token) python3 report.py")]
    Token,
    Anonymous(Anonymous),
    /// Manage OpenID Connect providers, whose JWTs work as tokens.
    #[command(subcommand)]
    Provider(provider::Commands),
}

/// Replace the permissions of callers without credentials.
#[derive(Args, Debug)]
#[command(after_help = "\
Examples:
  wharf auth anonymous --allow 'submit,work:*'     while clients are moving to tokens
  wharf auth anonymous --none")]
#[command(group = ArgGroup::new("permissions").args(["allow", "none"]).required(true))]
struct Anonymous {
    /// A permission; see `wharf token --help`. Can be repeated.
    #[arg(long, value_name = "PERMISSION", value_parser = args::permission)]
    allow: Vec<String>,
    /// Remove all their permissions.
    #[arg(long)]
    none: bool,
    #[command(flatten)]
    consent: Yes,
}

#[derive(Serialize)]
struct Status {
    enabled: bool,
    principal: String,
    allow: Vec<String>,
    peers_authenticated: bool,
    #[serde(flatten)]
    identity: Option<Identity>,
}

/// Whom the caller's JWT identifies.
#[derive(Serialize)]
struct Identity {
    provider: String,
    subject: String,
    expire_time: Option<String>,
}

impl Row for Status {
    const HEAD: &'static [&'static str] = &["authentication", "principal", "permissions", "peer port"];

    fn cells(&self) -> Vec<String> {
        let enabled = if self.enabled { "enabled" } else { "disabled" };
        let peers = if self.peers_authenticated { "mutual TLS" } else { "not authenticated" };
        let principal = match &self.identity {
            Some(Identity { provider, subject, .. }) => format!("{} ({subject} at {provider})", self.principal),
            None => self.principal.clone(),
        };
        vec![enabled.into(), principal, self.allow.join(" "), peers.into()]
    }
}

impl AuthCommand {
    pub async fn run(self, client: &Client) -> anyhow::Result<Exit> {
        match self.command {
            Commands::Enable => enable(client).await?,
            Commands::Disable => {
                client.disable_auth().await?;
                output::note("authentication is disabled; every caller that a node admits has every permission");
            }
            Commands::Status(Output { output: format }) => {
                let AuthStatus { enabled, principal, allow, peers_authenticated, revision: _ } =
                    client.auth_status().await?;
                let identity = client.identity().await?.map(|found| Identity {
                    provider: found.provider,
                    subject: found.subject,
                    expire_time: found.expire_time.and_then(output::time),
                });
                output::one(format, &Status { enabled, principal, allow, peers_authenticated, identity })?;
            }
            Commands::Token => output::secret(&current_token(client)?)?,
            Commands::Provider(command) => command.run(client).await?,
            Commands::Anonymous(command) => {
                owners::confirm_suspension(client, ANONYMOUS, &command.allow, command.consent).await?;
                let allow = client.set_permissions(ANONYMOUS, command.allow).await?.allow;
                owners::note_effects(client, "anonymous").await;
                let allow = if allow.is_empty() { "none".to_owned() } else { allow.join(" ") };
                output::note(format_args!("permissions of callers without credentials: {allow}"));
            }
        }
        Ok(Exit::Ok)
    }
}

fn current_token(client: &Client) -> Result<String, Failure> {
    let security = client.security();
    match (&security.token_file, &security.token) {
        (Some(path), _) => wharf_base::tls::token_file(path).map_err(exit::usage),
        (None, Some(token)) => Ok(token.trim().to_owned()),
        (None, None) => Err(Failure::new(Exit::Denied, "you are not signed in to this cluster").next("wharf login")),
    }
}

async fn enable(client: &Client) -> anyhow::Result<()> {
    let status = match client.auth_status().await {
        Ok(status) if !status.enabled => status,
        Err(error) if !matches!(error.reason(), "UNAUTHENTICATED" | "TOKEN_EXPIRED") => return Err(error.into()),
        Err(error) if error.metadata().contains_key("authentication") => return Err(error.into()),
        _ => {
            let failure = Failure::new(Exit::Failed, "authentication is already enabled");
            return Err(failure
                .next("use the admin token; if it is lost, set auth.recovery_token_file on every node")
                .into());
        }
    };
    let token = client.new_token();
    // It fails if the token could not be sent safely.
    client.with_token(&token)?;
    // First, so that the cluster is never locked with a token that could not be written.
    output::secret(&token)?;
    client.enable_auth(&token).await.map_err(|error| {
        let next = match error.is_unknown() {
            true => "keep the printed token, and run `wharf auth status` with it to see whether it is in force",
            false => "discard the printed token, which is not valid",
        };
        Failure::new(exit::of_client(&error), error.to_string()).next(next)
    })?;
    output::note("authentication is enabled; store the admin token now, because it cannot be shown again");
    if !status.peers_authenticated {
        output::note(
            "warning: the peer port does not require TLS, so anyone who reaches it can bypass authentication; see \
             `wharf tls init`",
        );
    }
    Ok(())
}
