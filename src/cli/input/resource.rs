//! The arguments of the `list`, `show` and `delete` subcommands of named resources, and those that name one package.

use clap::Args;
use serde::Serialize;

use crate::input::args::{self, Output};
use crate::output::{self, Row};

#[derive(Args, Debug)]
pub struct List {
    /// Only names with this prefix, such as `team-a/`.
    #[arg(default_value = "", hide_default_value = true)]
    pub prefix: String,
    #[command(flatten)]
    pub output: Output,
}

impl List {
    /// Prints the resources as rows of type `R`.
    pub fn print<R: Row + Serialize>(&self, found: Vec<impl Into<R>>) -> anyhow::Result<()> {
        let rows: Vec<R> = found.into_iter().map(Into::into).collect();
        Ok(output::list(self.output.output, &rows)?)
    }
}

#[derive(Args, Debug)]
pub struct Show {
    /// Name, as `name` or `namespace/name`.
    #[arg(value_parser = args::queue)]
    pub name: String,
    #[command(flatten)]
    pub output: Output,
}

#[derive(Args, Debug)]
pub struct Delete {
    /// Name, as `name` or `namespace/name`.
    #[arg(value_parser = args::queue)]
    pub name: String,
    /// Fail unless it is at this revision.
    #[arg(long, value_name = "REVISION")]
    pub if_revision: Option<u64>,
    /// Accepted for consistency with other commands. This one never asks for confirmation.
    #[arg(long = "yes")]
    _yes: bool,
}

/// The queue and id of one package.
#[derive(Args, Debug)]
pub struct PackageId {
    /// Queue name, as `name` or `namespace/name`.
    #[arg(value_parser = args::queue)]
    pub queue: String,
    /// Package id.
    pub id: String,
}
