//! The states of the components of `wharf work --manifest`, which `wharf worker list` shows.
//!
//! The supervisor stores instance states in attributes, 100 per attribute. It writes them on every change and every
//! `REFRESH_INTERVAL`, and deletes them when it exits. A killed supervisor's attributes stay, with their last update time,
//! until a later supervisor finds them older than `FORGET_AFTER`.

use std::collections::BTreeMap;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio::time::{MissedTickBehavior, interval};
use wharf_client::{Attribute, Client, Error};

use crate::output::{self, Row};
use crate::rows;

/// The name prefix of the supervisors' attributes.
const MONITORS: &str = "wharf/monitors/";
const TELL_EVERY: Duration = Duration::from_secs(10);
const FORGET_AFTER: Duration = Duration::from_secs(3600);
/// Keeps each value within the size limit of an attribute.
const TOLD_TOGETHER: usize = 100;
/// Further instances are not reported. One machine is unlikely to run more.
const TOLD: usize = 10_000;

/// The handle through which instances report their states. Cheap to clone.
#[derive(Clone)]
pub struct Board(watch::Sender<Standings>);

/// By instance name.
type Standings = BTreeMap<String, Standing>;

#[derive(Clone, Serialize, Deserialize)]
struct Standing {
    state: String,
    restarts: u32,
}

/// An instance as `wharf worker list` prints it.
#[derive(Serialize)]
pub struct Component {
    component: String,
    state: String,
    restarts: u32,
    told: String,
}

impl Row for Component {
    const HEAD: &'static [&'static str] = &["COMPONENT", "STATE", "RESTARTS", "UPDATED"];

    fn cells(&self) -> Vec<String> {
        vec![self.component.clone(), self.state.clone(), self.restarts.to_string(), self.told.clone()]
    }
}

impl Board {
    /// Also returns the task that writes the attributes. It ends when the last clone of the handle is dropped.
    pub fn begin(client: &Client) -> (Self, JoinHandle<()>) {
        let (sender, standings) = watch::channel(Standings::new());
        (Self(sender), tokio::spawn(tell(client.clone(), standings)))
    }

    pub fn note(&self, name: &str, state: &str, restarts: u32) {
        let standing = Standing { state: rows::one_line(state), restarts };
        self.0.send_modify(|standings| {
            standings.insert(name.to_owned(), standing);
        });
    }
}

/// A failed write is repeated at the next refresh.
async fn tell(client: Client, mut standings: watch::Receiver<Standings>) {
    let monitor = format!("{MONITORS}{}", client.mint_id());
    let name = |part: usize| format!("{monitor}/{part:02}");
    let mut every = interval(TELL_EVERY);
    every.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut is_first = true;
    let mut told: Vec<Vec<u8>> = Vec::new();
    loop {
        let all_anew = tokio::select! {
            changed = standings.changed() => if changed.is_err() { break } else { false },
            _ = every.tick() => true,
        };
        let parts = parts(&standings.borrow_and_update());
        for (part, value) in parts.iter().enumerate() {
            if !all_anew && told.get(part) == Some(value) {
                continue;
            }
            let set = client.set_attribute(Attribute::new(name(part), value.clone()), None).await;
            if set.as_ref().is_err_and(is_denied) {
                let needed = format!("write-attribute:{MONITORS}*");
                return output::note(format_args!("`wharf worker list` shows the components only with `{needed}`"));
            }
            if let Ok(set) = set
                && std::mem::take(&mut is_first)
            {
                clear(&client, &set).await;
            }
        }
        told = parts;
    }
    for part in 0..told.len() {
        let _ = client.delete_attribute(&name(part), None).await;
    }
}

fn is_denied(error: &Error) -> bool {
    error.code() == tonic::Code::PermissionDenied
}

/// Encodes the states as attribute values.
fn parts(standings: &Standings) -> Vec<Vec<u8>> {
    let all: Vec<(&String, &Standing)> = standings.iter().take(TOLD).collect();
    let part = |some: &[(&String, &Standing)]| {
        let some: BTreeMap<&String, &Standing> = some.iter().copied().collect();
        serde_json::to_vec(&some).unwrap_or_default()
    };
    all.chunks(TOLD_TOGETHER).map(part).collect()
}

/// Deletes the attributes that are more than `FORGET_AFTER` older than `latest`.
async fn clear(client: &Client, latest: &Attribute) {
    let seconds = |attribute: &Attribute| attribute.update_time.map_or(0, |time| time.seconds);
    let oldest = seconds(latest) - FORGET_AFTER.as_secs() as i64;
    let all = client.list_attributes(MONITORS, &[]).await.unwrap_or_default();
    for old in all.iter().filter(|attribute| seconds(attribute) < oldest) {
        let _ = client.delete_attribute(&old.name, Some(old.revision)).await;
    }
}

/// Reads the components of all supervisors.
pub async fn components(client: &Client) -> Result<Vec<Component>, Error> {
    let monitors = match client.list_attributes(MONITORS, &[]).await {
        Err(error) if is_denied(&error) => Vec::new(),
        monitors => monitors?,
    };
    let of_one = |monitor: Attribute| {
        let told = monitor.update_time.and_then(output::time).unwrap_or_default();
        // Ignore a value that this release cannot parse.
        let standings: Standings = serde_json::from_slice(&monitor.value).unwrap_or_default();
        standings.into_iter().map(move |(component, Standing { state, restarts })| {
            let told = told.clone();
            Component { component, state, restarts, told }
        })
    };
    Ok(monitors.into_iter().flat_map(of_one).collect())
}

#[cfg(test)]
mod tests {
    use wharf_base::types::limits;

    use super::*;

    #[test]
    fn all_instances_are_reported_within_the_size_limit() {
        let standing = Standing { state: rows::one_line(&"\u{1f980}".repeat(200)), restarts: u32::MAX };
        let name = |n: usize| format!("{}-{n:04}", "x".repeat(limits::MAX_WORD_BYTES / 2));
        let all: Standings = (0..2 * TOLD_TOGETHER + 1).map(|n| (name(n), standing.clone())).collect();
        let parts = parts(&all);
        assert!(parts.len() == 3 && parts.iter().all(|part| part.len() <= limits::MAX_ATTRIBUTE_BYTES));
        let told = parts.iter().flat_map(|part| serde_json::from_slice::<Standings>(part).unwrap());
        assert!(told.map(|(name, _)| name).eq(all.into_keys()));
    }
}
