//! The alarms that are raised on this node. `docs/reference/alarms.md` describes each one.

use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::Mutex;
use wharf_base::env::Clock;
use wharf_base::types::{NodeId, alarms};

use super::report::Alarm;

pub struct Alarms {
    clock: Arc<dyn Clock>,
    raised: Mutex<BTreeMap<&'static str, Alarm>>,
}

impl Alarms {
    pub fn new(clock: Arc<dyn Clock>) -> Self {
        Self { clock, raised: Mutex::default() }
    }

    /// Raises or updates an alarm, or clears it if there is no message.
    pub fn set(&self, name: &'static str, message: Option<String>) {
        debug_assert!(alarms::NAMES.contains(&name), "{name} is not in the list of alarms");
        let mut raised = self.raised.lock();
        match message {
            Some(message) => {
                let alarm = raised.entry(name).or_insert_with(|| {
                    tracing::warn!(alarm = name, %message, "alarm raised");
                    Alarm { name, message: String::new(), since: self.clock.wall() }
                });
                alarm.message = message;
            }
            None => {
                if raised.remove(name).is_some() {
                    tracing::info!(alarm = name, "alarm cleared");
                }
            }
        }
    }

    pub fn all(&self) -> Vec<Alarm> {
        self.raised.lock().values().cloned().collect()
    }
}

/// Formats nodes as "node 1, node 3". Returns `None` if there are none.
pub fn list_nodes(nodes: impl IntoIterator<Item = NodeId>) -> Option<String> {
    let names: Vec<_> = nodes.into_iter().map(|node| format!("node {node}")).collect();
    (!names.is_empty()).then(|| names.join(", "))
}
