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

use crate::output::{self, Row, rows};

/// The name prefix of the supervisors' attributes.
const PREFIX: &str = "wharf/monitors/";
const REFRESH_INTERVAL: Duration = Duration::from_secs(10);
const FORGET_AFTER: Duration = Duration::from_secs(3600);
/// Keeps each value within the size limit of an attribute.
const INSTANCES_PER_ATTRIBUTE: usize = 100;
/// Further instances are not reported. One machine is unlikely to run more.
const MAX_INSTANCES: usize = 10_000;

/// The handle through which instances report their states. Cheap to clone.
#[derive(Clone)]
pub struct StateReporter(watch::Sender<States>);

/// By instance name.
type States = BTreeMap<String, InstanceState>;

#[derive(Clone, Serialize, Deserialize)]
struct InstanceState {
    state: String,
    restarts: u32,
}

/// An instance as `wharf worker list` prints it.
#[derive(Serialize)]
pub struct Component {
    component: String,
    state: String,
    restarts: u32,
    #[serde(rename = "told")]
    updated: String,
}

impl Row for Component {
    const HEAD: &'static [&'static str] = &["COMPONENT", "STATE", "RESTARTS", "UPDATED"];

    fn cells(&self) -> Vec<String> {
        vec![self.component.clone(), self.state.clone(), self.restarts.to_string(), self.updated.clone()]
    }
}

impl StateReporter {
    /// Also returns the task that writes the attributes. It ends when the last clone of the handle is dropped.
    pub fn begin(client: &Client) -> (Self, JoinHandle<()>) {
        let (sender, states) = watch::channel(States::new());
        (Self(sender), tokio::spawn(write_states(client.clone(), states)))
    }

    pub fn set(&self, name: &str, state: &str, restarts: u32) {
        let instance = InstanceState { state: rows::one_line(state), restarts };
        self.0.send_modify(|states| {
            states.insert(name.to_owned(), instance);
        });
    }
}

/// A failed write is repeated at the next refresh.
async fn write_states(client: Client, mut states: watch::Receiver<States>) {
    let supervisor = format!("{PREFIX}{}", client.mint_id());
    let name = |part: usize| format!("{supervisor}/{part:02}");
    let mut every = interval(REFRESH_INTERVAL);
    every.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut is_first = true;
    let mut written: Vec<Vec<u8>> = Vec::new();
    loop {
        let is_refresh = tokio::select! {
            changed = states.changed() => if changed.is_err() { break } else { false },
            _ = every.tick() => true,
        };
        let parts = parts(&states.borrow_and_update());
        for (part, value) in parts.iter().enumerate() {
            if !is_refresh && written.get(part) == Some(value) {
                continue;
            }
            let set = client.set_attribute(Attribute::new(name(part), value.clone()), None).await;
            if set.as_ref().is_err_and(is_denied) {
                let needed = format!("write-attribute:{PREFIX}*");
                return output::note(format_args!("`wharf worker list` shows the components only with `{needed}`"));
            }
            if let Ok(set) = set
                && std::mem::take(&mut is_first)
            {
                clear(&client, &set).await;
            }
        }
        written = parts;
    }
    for part in 0..written.len() {
        let _ = client.delete_attribute(&name(part), None).await;
    }
}

fn is_denied(error: &Error) -> bool {
    error.code() == tonic::Code::PermissionDenied
}

/// Encodes the states as attribute values.
fn parts(states: &States) -> Vec<Vec<u8>> {
    let all: Vec<(&String, &InstanceState)> = states.iter().take(MAX_INSTANCES).collect();
    let part = |some: &[(&String, &InstanceState)]| {
        let some: BTreeMap<&String, &InstanceState> = some.iter().copied().collect();
        serde_json::to_vec(&some).unwrap_or_default()
    };
    all.chunks(INSTANCES_PER_ATTRIBUTE).map(part).collect()
}

/// Deletes the attributes that are more than `FORGET_AFTER` older than `latest`.
async fn clear(client: &Client, latest: &Attribute) {
    let seconds = |attribute: &Attribute| attribute.update_time.map_or(0, |time| time.seconds);
    let oldest = seconds(latest) - FORGET_AFTER.as_secs() as i64;
    let all = client.list_attributes(PREFIX, &[]).await.unwrap_or_default();
    for old in all.iter().filter(|attribute| seconds(attribute) < oldest) {
        let _ = client.delete_attribute(&old.name, Some(old.revision)).await;
    }
}

/// Reads the components of all supervisors.
pub async fn list(client: &Client) -> Result<Vec<Component>, Error> {
    let supervisors = match client.list_attributes(PREFIX, &[]).await {
        Err(error) if is_denied(&error) => Vec::new(),
        supervisors => supervisors?,
    };
    let of_one = |supervisor: Attribute| {
        let updated = supervisor.update_time.and_then(output::time).unwrap_or_default();
        // Ignore a value that this release cannot parse.
        let states: States = serde_json::from_slice(&supervisor.value).unwrap_or_default();
        states.into_iter().map(move |(component, InstanceState { state, restarts })| {
            let updated = updated.clone();
            Component { component, state, restarts, updated }
        })
    };
    Ok(supervisors.into_iter().flat_map(of_one).collect())
}

#[cfg(test)]
mod tests {
    use wharf_base::types::limits;

    use super::*;

    #[test]
    fn all_instances_are_reported_within_the_size_limit() {
        let state = InstanceState { state: rows::one_line(&"\u{1f980}".repeat(200)), restarts: u32::MAX };
        let name = |n: usize| format!("{}-{n:04}", "x".repeat(limits::MAX_IDENTIFIER_BYTES / 2));
        let all: States = (0..2 * INSTANCES_PER_ATTRIBUTE + 1).map(|n| (name(n), state.clone())).collect();
        let parts = parts(&all);
        assert!(parts.len() == 3 && parts.iter().all(|part| part.len() <= limits::MAX_ATTRIBUTE_BYTES));
        let reported = parts.iter().flat_map(|part| serde_json::from_slice::<States>(part).unwrap());
        assert!(reported.map(|(name, _)| name).eq(all.into_keys()));
    }
}
