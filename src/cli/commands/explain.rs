//! `wharf explain`: shows why a package is not running.

use clap::Args;
use serde::Serialize;
use wharf_client::Client;

use crate::exit::Exit;
use crate::input::args::{self, Output};
use crate::output::{self, Format, rows};

/// Explain why a package is not running, and what would unblock it.
#[derive(Args, Debug)]
#[command(after_help = "\
Examples:
  wharf explain jobs 0190a…
  wharf explain jobs 0190a… -o json | jq -r '.reasons[].code'")]
pub struct Explain {
    /// Queue name, as `name` or `namespace/name`.
    #[arg(value_parser = args::queue)]
    queue: String,
    /// Package id.
    id: String,
    #[command(flatten)]
    output: Output,
}

#[derive(Serialize)]
struct Explained {
    queue: String,
    id: String,
    state: &'static str,
    reasons: Vec<Reason>,
    revision: u64,
}

#[derive(Serialize)]
struct Reason {
    code: &'static str,
    why: String,
    remedy: String,
}

impl Explain {
    pub async fn run(self, client: &Client) -> anyhow::Result<Exit> {
        let answer = client.explain_package(&self.queue, &self.id).await?;
        let state = rows::state(answer.state());
        if self.output.output == Format::Table {
            output::line(format_args!("{}/{} is {state}", self.queue, self.id))?;
            for reason in &answer.reasons {
                output::line(format_args!("- {}", reason.why))?;
                output::line(format_args!("  {}", reason.remedy))?;
            }
            return Ok(Exit::Ok);
        }
        let reasons = answer.reasons.into_iter().map(|reason| Reason {
            code: reason.code().as_str_name(),
            why: reason.why,
            remedy: reason.remedy,
        });
        let reasons = reasons.collect();
        output::object(&Explained { queue: self.queue, id: self.id, state, reasons, revision: answer.revision })?;
        Ok(Exit::Ok)
    }
}
