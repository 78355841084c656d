//! Prints the owners of routes, alerts, schedules and dead-letter settings, and warns about objects that have lost theirs.

use serde::Serialize;
use wharf_base::proto::v1::Names;
use wharf_client::{Client, Reference, ReferenceQuery, ReferenceType};

use crate::input::args::Output;
use crate::input::consent::Yes;
use crate::output::{self, Row};

const MAX_NOTICES: usize = 50;

#[derive(Serialize)]
struct Printed {
    r#type: String,
    name: String,
    queue: String,
    owner: String,
    status: &'static str,
}

impl From<Reference> for Printed {
    fn from(found: Reference) -> Self {
        let status = match (found.suspended, found.owner_expired) {
            (true, _) => "suspended",
            (_, true) => "owner expired",
            _ => "active",
        };
        Self {
            r#type: found.r#type().as_str_name().to_ascii_lowercase(),
            name: found.name,
            queue: found.queue,
            owner: found.owner,
            status,
        }
    }
}

impl Row for Printed {
    const HEAD: &'static [&'static str] = &["TYPE", "NAME", "SENDS TO", "OWNER", "STATUS"];

    fn cells(&self) -> Vec<String> {
        [&*self.r#type, &self.name, &self.queue, &self.owner, self.status].map(str::to_owned).into()
    }
}

pub fn print(output: Output, found: impl IntoIterator<Item = Reference>) -> anyhow::Result<()> {
    Ok(output::list(output.output, &found.into_iter().map(Printed::from).collect::<Vec<_>>())?)
}

fn subject(found: &Reference) -> String {
    match found.r#type() {
        ReferenceType::Queue => format!("the dead-letter setting of queue {}", found.name),
        other => format!("{} {}", other.as_str_name().to_ascii_lowercase(), found.name),
    }
}

pub fn describe(found: &Reference) -> String {
    let state = match found {
        Reference { suspended: true, owner, .. } => {
            format!("is suspended, because its owner {owner} lacks a permission that it needs")
        }
        Reference { owner_expired: true, owner, .. } => {
            format!("keeps running, although its owner {owner} has expired")
        }
        Reference { owner, .. } if owner.is_empty() => "has no recorded owner, and keeps running".to_owned(),
        _ => "keeps running".to_owned(),
    };
    format!("{} {state}", subject(found))
}

fn note_all(found: &[Reference]) {
    found.iter().take(MAX_NOTICES).for_each(|found| output::note(describe(found)));
    if found.len() > MAX_NOTICES {
        output::note(format_args!("and {} more; see `wharf token objects`", found.len() - MAX_NOTICES));
    }
}

/// Asks for confirmation if objects of a principal would be suspended once it has only these permissions.
pub async fn confirm_suspension(
    client: &Client,
    principal: &str,
    allow: &[String],
    consent: Yes,
) -> anyhow::Result<()> {
    if consent.yes {
        return Ok(());
    }
    let unless_allowed = Some(Names { names: allow.to_vec() });
    let query = ReferenceQuery { owner: principal.to_owned(), unless_allowed, ..Default::default() };
    let found = client.list_references(&query).await?;
    if found.is_empty() {
        return Ok(());
    }
    found.iter().take(MAX_NOTICES).for_each(|found| output::note(format_args!("{} would stop", subject(found))));
    output::note(format_args!("to keep them running, first run: wharf token adopt {principal}"));
    consent.ask(&format!("suspend {} of the objects that {principal} owns", found.len()))
}

/// Reports what a change of permissions means for the objects that a principal has, or may have, created.
pub async fn note_effects(client: &Client, principal: &str) {
    let mut found = client.list_references(&ReferenceQuery::default()).await.unwrap_or_default();
    found.retain(|found| found.r#type() != ReferenceType::Batch && [principal, ""].contains(&&*found.owner));
    found.sort_by_key(|found| (!found.suspended, found.owner.is_empty()));
    note_all(&found);
    if found.iter().any(|found| found.suspended) {
        output::note(format_args!("to resume what is suspended: wharf token adopt {principal}"));
    }
}

/// Reports the orphaned objects among those that a command has shown.
pub async fn note_orphans(client: &Client, kind: ReferenceType, is_shown: impl Fn(&str) -> bool) {
    // The command itself reports an unreachable cluster.
    let client = client.with_timeout(std::time::Duration::from_secs(1));
    let mut found =
        client.list_references(&ReferenceQuery { orphaned: true, ..Default::default() }).await.unwrap_or_default();
    found.retain(|found| found.r#type() == kind && is_shown(&found.name));
    note_all(&found);
}
