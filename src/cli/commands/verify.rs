//! `wharf verify`: checks the data directory of a stopped node for damage.

use std::path::PathBuf;

use bytesize::ByteSize;
use clap::Args;
use serde::Serialize;
use wharf_server::backup::seed::{Error, Survivor};
use wharf_storage::Error as StorageError;

use crate::exit::{Exit, Failure};
use crate::input::args::Output;
use crate::output::{self, Format, Row};
use crate::tools::damage::{MAX_LINES, lost_payloads, read_payloads};

/// Verify a stopped node's log, snapshots and payload files. Exits with 3 if any is damaged.
///
/// It changes nothing, and needs only read access. A running node verifies its payload files in the background.
#[derive(Args, Debug)]
#[command(after_help = "\
Examples:
  wharf verify --data-dir /var/lib/wharf
  wharf verify --data-dir /var/lib/wharf -o json    list every damaged package")]
pub struct Verify {
    /// Data directory of the stopped node.
    #[arg(long, value_name = "DIR")]
    data_dir: PathBuf,
    #[command(flatten)]
    output: Output,
}

#[derive(Default, Serialize)]
struct Report {
    intact: bool,
    /// None if the state cannot be rebuilt.
    packages: Option<u64>,
    checked_payloads: u64,
    checked_bytes: u64,
    problems: Vec<String>,
    damaged_packages: Vec<Package>,
}

#[derive(Serialize)]
struct Package {
    queue: String,
    id: String,
    payload_bytes: usize,
}

impl Row for Report {
    const HEAD: &'static [&'static str] = &["packages", "payloads in files", "damaged payloads"];

    fn cells(&self) -> Vec<String> {
        let Some(packages) = self.packages else { return vec!["unknown".to_owned(); Self::HEAD.len()] };
        let checked = format!("{} ({})", self.checked_payloads, ByteSize(self.checked_bytes));
        vec![packages.to_string(), checked, self.damaged_packages.len().to_string()]
    }
}

impl Row for Package {
    const HEAD: &'static [&'static str] = &["QUEUE", "ID", "SIZE"];

    fn cells(&self) -> Vec<String> {
        vec![self.queue.clone(), self.id.clone(), ByteSize(self.payload_bytes as u64).to_string()]
    }
}

impl Verify {
    pub fn run(self) -> anyhow::Result<Exit> {
        let (report, verdict) = match Survivor::inspect(&self.data_dir) {
            Ok(survivor) => examine(&survivor),
            Err(
                error @ (Error::State(_)
                | Error::Storage(
                    StorageError::Damaged { .. } | StorageError::NoLog { .. } | StorageError::NoIdentity { .. },
                )),
            ) => {
                (Report { problems: vec![error.to_string()], ..Report::default() }, "the node cannot start".to_owned())
            }
            Err(error) => return Err(error.into()),
        };
        let format = self.output.output;
        output::one(format, &report)?;
        if format == Format::Table {
            if !report.damaged_packages.is_empty() {
                output::line("")?;
                output::list(format, &report.damaged_packages[..MAX_LINES.min(report.damaged_packages.len())])?;
            }
            report.problems.iter().take(MAX_LINES).for_each(output::note);
            if report.damaged_packages.len().max(report.problems.len()) > MAX_LINES {
                output::note(format_args!("only the first {MAX_LINES} are shown; use -o json for all"));
            }
        }
        if !report.intact {
            return Err(
                Failure::new(Exit::NotReady, format!("{} is damaged: {verdict}", self.data_dir.display())).into()
            );
        }
        output::note("the data directory is intact");
        Ok(Exit::Ok)
    }
}

/// Returns the report, and the consequence of any damage.
fn examine(survivor: &Survivor) -> (Report, String) {
    let damage = read_payloads(survivor);
    let verdict = match lost_payloads(&damage) {
        Some(lost) if survivor.membership.members.len() > 1 => {
            format!("the payloads of {lost} are unreadable; start the node to repair them from the other members")
        }
        Some(lost) => {
            format!("the payloads of {lost} are unreadable, and there is no other member; restore them from a backup")
        }
        None if damage.files.is_empty() => "its state is inconsistent".to_owned(),
        None => "no package is affected, and the node replaces these files when it runs".to_owned(),
    };
    let packages = damage.packages.iter().map(|body| Package {
        queue: body.queue().to_string(),
        id: body.id().to_string(),
        payload_bytes: body.payload_len(),
    });
    let problems = [damage.files, survivor.state.check()].concat();
    let report = Report {
        intact: problems.is_empty() && damage.packages.is_empty(),
        packages: Some(survivor.state.summary().packages),
        checked_payloads: damage.checked_payloads,
        checked_bytes: damage.checked_bytes,
        problems,
        damaged_packages: packages.collect(),
    };
    (report, verdict)
}
