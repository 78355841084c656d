//! Shows a stored package under the identity of its job.

use serde::Serialize;
use wharf_base::proto::v1::JobIdentity;
use wharf_client::{Client, Package};

use crate::output::{self, Format, Row, rows};

/// As for `get`, a table has the original id and time of a job that has moved.
pub async fn show_record(
    client: &Client,
    format: Format,
    package: Package,
    row: fn(Package) -> rows::Package,
) -> std::io::Result<()> {
    let job = match format {
        Format::Table => client.get_job(&package.queue, &package.id).await.ok(),
        _ => None,
    };
    let original =
        job.filter(|job| job.current.create_revision == package.create_revision).and_then(|job| job.original);
    let (named, original) = (row(package), original.map(Original::from));
    output::one(format, &Shown { named, current: None, original, stranded: false, died_after: None, letter: None })
}

/// In JSON, the named record has the top level while it is stored. A table shows the current one.
#[derive(Serialize)]
pub struct Shown {
    #[serde(flatten)]
    pub named: rows::Package,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub current: Option<rows::Package>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub original: Option<Original>,
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub stranded: bool,
    /// Set for a dead letter: the attempts that the job had when it died.
    #[serde(skip)]
    pub died_after: Option<String>,
    /// What has become of the dead letter.
    #[serde(skip)]
    pub letter: Option<String>,
}

#[derive(Serialize)]
pub struct Original {
    queue: String,
    id: String,
    create_time: String,
}

impl From<JobIdentity> for Original {
    fn from(JobIdentity { queue, id, create_time }: JobIdentity) -> Self {
        Self { queue, id, create_time: create_time.and_then(output::time).unwrap_or_default() }
    }
}

impl Row for Shown {
    const HEAD: &'static [&'static str] = rows::Package::HEAD;

    fn cells(&self) -> Vec<String> {
        self.current.as_ref().unwrap_or(&self.named).cells()
    }

    fn details(&self) -> Vec<(&'static str, String)> {
        let (mut details, mut place) = (self.current.as_ref().unwrap_or(&self.named).details(), Vec::new());
        for (name, value) in &mut details {
            if let ("state", Some(letter)) = (*name, &self.letter) {
                *value = format!("DEAD (its dead letter {letter})");
            }
            // The original queue has no name if the caller may not read it.
            match (*name, self.original.as_ref().filter(|original| !original.queue.is_empty())) {
                ("queue", Some(original)) => place.push(std::mem::replace(value, original.queue.clone())),
                ("id", Some(original)) => place.push(std::mem::replace(value, original.id.clone())),
                ("created", Some(original)) => value.clone_from(&original.create_time),
                ("state", _) if self.stranded => value.push_str(" (stranded: it returns with its dependency)"),
                ("attempts", _) => *value = self.died_after.as_ref().unwrap_or(value).clone(),
                _ => {}
            }
        }
        details.insert(2, ("stored as", place.join("/")));
        details
    }
}
