//! The audit record of an administrative call, with the settings of each changed object before and after it.

use std::collections::BTreeMap;
use std::sync::{Arc, LazyLock, Weak};

use parking_lot::Mutex;
use prost::Message;
use prost_reflect::{DescriptorPool, DynamicMessage};
use serde_json::{Value, json};
use tokio::sync::OwnedMutexGuard;
use wharf_base::proto::{DESCRIPTOR_SET, v1};
use wharf_base::types::{QueueName, Webhook};
use wharf_machine::Machine;
use wharf_machine::access::Referrer;

use super::Core;
use super::context::Call;
use crate::api::convert;
use crate::api::errors::Refusal;
use crate::auth::audit::Record;

/// A call that changes more objects gets several records.
const CHANGES_PER_RECORD: usize = 50;

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Kind {
    Queue,
    Route,
    Alert,
    Schedule,
    Quota,
    QuotaPolicy,
    Principal,
    Provider,
    Cluster,
    /// The owner of a reference, and whether it is suspended.
    Ownership(Referrer),
}

/// Something that a call may change.
pub type Object = (Kind, String);

pub fn named(kind: Kind, name: &str) -> Vec<Object> {
    vec![(kind, QueueName::canonical(name).unwrap_or(name).to_owned())]
}

pub fn principal(machine: &Machine, name: &str) -> Vec<Object> {
    let owned = machine.owners().filter(|(.., owner)| *owner.principal == *name);
    owned
        .map(|(referrer, name, _)| (Kind::Ownership(referrer), name.to_string()))
        .chain(named(Kind::Principal, name))
        .collect()
}

pub fn reference(request: &v1::RemoveReferenceRequest) -> Vec<Object> {
    use v1::reference::Type;
    let kind = match request.r#type() {
        Type::Route => Kind::Route,
        Type::Alert => Kind::Alert,
        Type::Schedule => Kind::Schedule,
        Type::Queue => Kind::Queue,
        Type::Batch | Type::Unspecified => return Vec::new(),
    };
    named(kind, &request.name)
}

/// What a topology declares, and what it may prune.
pub fn topology(machine: &Machine, request: &v1::ApplyTopologyRequest) -> Vec<Object> {
    let mut objects = Vec::new();
    if let Some(v1::Topology { queues, routes, alerts, schedules }) = &request.topology {
        objects.extend(queues.iter().flat_map(|queue| named(Kind::Queue, &queue.name)));
        objects.extend(routes.iter().flat_map(|route| named(Kind::Route, &route.name)));
        objects.extend(alerts.iter().flat_map(|alert| named(Kind::Alert, &alert.name)));
        objects.extend(schedules.iter().flat_map(|schedule| named(Kind::Schedule, &schedule.name)));
    }
    if request.prune {
        let permanent = machine
            .queues(&request.prefix)
            .into_iter()
            .filter(|queue| queue.settings.expire_after_idle_ms.unwrap_or(0) == 0);
        objects.extend(permanent.map(|queue| (Kind::Queue, queue.name.to_string())));
        for (kind, referrer) in
            [(Kind::Route, Referrer::Route), (Kind::Alert, Referrer::Alert), (Kind::Schedule, Referrer::Schedule)]
        {
            let existing = machine.references(referrer, "").filter(|found| found.name.starts_with(&request.prefix));
            objects.extend(existing.map(|found| (kind, found.name.to_owned())));
        }
    }
    objects
}

/// An object's settings without secrets and payloads, and a revision that shows changes to those.
type Settings = Option<(Vec<u8>, u64)>;

impl Kind {
    /// Its name in the log, and the message with its settings.
    fn names(self) -> (&'static str, &'static str) {
        match self {
            Self::Queue => ("queue", "Queue"),
            Self::Route => ("route", "Route"),
            Self::Alert => ("alert", "Alert"),
            Self::Schedule => ("schedule", "Schedule"),
            Self::Quota => ("quota", "Quota"),
            Self::QuotaPolicy => ("quota", "QuotaPolicy"),
            Self::Principal => ("principal", "Principal"),
            Self::Provider => ("provider", "Provider"),
            Self::Cluster => ("cluster", "ClusterSettings"),
            Self::Ownership(_) => ("ownership", "Reference"),
        }
    }

    fn settings(self, machine: &Machine, name: &str) -> Settings {
        Some(match self {
            Self::Queue => {
                let view = machine.queue(name).ok()?;
                (
                    v1::Queue {
                        settings: Some(convert::settings(&view.settings)),
                        paused: view.paused,
                        sealed: view.sealed,
                        ..Default::default()
                    }
                    .encode_to_vec(),
                    0,
                )
            }
            Self::Route => (convert::route(machine.route(name).ok()?.route).encode_to_vec(), 0),
            Self::Alert => {
                let view = machine.alert_named(name).ok()?;
                (
                    v1::Alert { webhook: Webhook::redact(&view.alert.webhook), ..convert::alert(view.alert) }
                        .encode_to_vec(),
                    view.revision.0,
                )
            }
            Self::Schedule => {
                let view = machine.schedule(name).ok()?;
                let mut shown = v1::Schedule { paused: view.paused, ..convert::schedule((*view.stored).clone()) };
                shown.redacted =
                    shown.package.as_mut().is_some_and(|package| !std::mem::take(&mut package.payload).is_empty());
                (shown.encode_to_vec(), view.revision.0)
            }
            Self::Quota => (v1::Quota { usage: None, ..convert::find_quota(machine, name)? }.encode_to_vec(), 0),
            Self::QuotaPolicy => {
                let quota = machine.quotas().find(|view| view.quota.pattern == name)?.quota;
                let (ceiling_bytes, submit_rate) = (quota.ceiling_bytes, convert::rate_limit(quota.submit_rate));
                (v1::QuotaPolicy { ceiling_bytes, submit_rate, ..Default::default() }.encode_to_vec(), 0)
            }
            Self::Principal => (convert::principal(machine.access().principals.get(name)?).encode_to_vec(), 0),
            Self::Provider => (convert::provider(machine.access().providers.get(name)?).encode_to_vec(), 0),
            Self::Cluster => (convert::cluster(&machine.cluster_settings()).encode_to_vec(), 0),
            Self::Ownership(referrer) => {
                (convert::reference(machine, machine.reference(referrer, name)?, machine.wall()).encode_to_vec(), 0)
            }
        })
    }
}

/// An encoded `wharf.v1` message as ProtoJSON.
pub fn to_json(message: &str, encoded: &[u8]) -> Value {
    static POOL: LazyLock<DescriptorPool> =
        LazyLock::new(|| DescriptorPool::decode(DESCRIPTOR_SET).expect("the build made valid descriptors"));
    let descriptor = POOL.get_message_by_name(&format!("wharf.v1.{message}"));
    json!(descriptor.and_then(|descriptor| DynamicMessage::decode(descriptor, encoded).ok()))
}

/// Serializes audited calls on the same object, so that no record includes another call's change.
#[derive(Default)]
pub struct Locks(Mutex<BTreeMap<Object, Weak<tokio::sync::Mutex<()>>>>);

impl Locks {
    /// The objects must be sorted, which rules out deadlocks.
    async fn lock(&self, objects: &[Object]) -> Vec<OwnedMutexGuard<()>> {
        let locks: Vec<Arc<_>> = {
            let mut all = self.0.lock();
            all.retain(|_, lock| lock.strong_count() > 0);
            objects
                .iter()
                .map(|object| {
                    let lock = all.get(object).and_then(Weak::upgrade).unwrap_or_default();
                    all.insert(object.clone(), Arc::downgrade(&lock));
                    lock
                })
                .collect()
        };
        let mut guards = Vec::with_capacity(locks.len());
        for lock in locks {
            guards.push(lock.lock_owned().await);
        }
        guards
    }
}

/// A record that is written even if the caller cancels the call.
pub struct Entry<'a> {
    core: &'a Core,
    call: &'a Call,
    target: String,
    before: Vec<(Object, Settings)>,
    _locks: Vec<OwnedMutexGuard<()>>,
    pub outcome: String,
    pub revision: Option<u64>,
}

impl<'a> Entry<'a> {
    pub async fn begin(
        core: &'a Core,
        call: &'a Call,
        target: String,
        mut objects: Vec<Object>,
    ) -> Result<Self, Refusal> {
        objects.sort_unstable();
        objects.dedup();
        let locks = tokio::time::timeout_at(call.ends(), core.audit_locks.lock(&objects))
            .await
            .map_err(|_| Refusal::Deadline)?;
        let settings: Vec<_> =
            objects.iter().map(|(kind, name)| core.raft.view(|machine| kind.settings(machine, name))).collect();
        Ok(Self {
            core,
            call,
            target,
            before: objects.into_iter().zip(settings).collect(),
            _locks: locks,
            outcome: "unknown".to_owned(),
            revision: None,
        })
    }

    /// Adds an object whose name the server has chosen.
    pub fn add_created(&mut self, object: Object) {
        if self.target.is_empty() {
            self.target.clone_from(&object.1);
            self.before.push((object, None));
        }
    }

    fn change(&self, (kind, name): &Object, before: &Settings) -> Option<Value> {
        let (label, message) = kind.names();
        let shown = |settings: &Settings| settings.as_ref().map(|(encoded, _)| to_json(message, encoded));
        match self.outcome.as_str() {
            "ok" => {
                let after = self.core.raft.view(|machine| kind.settings(machine, name));
                (after != *before)
                    .then(|| json!({ "type": label, "name": name, "before": shown(before), "after": shown(&after) }))
            }
            // The change may still be applied.
            "unknown" | "OUTCOME_UNKNOWN" | "DEADLINE" => {
                Some(json!({ "type": label, "name": name, "before": shown(before) }))
            }
            _ => None,
        }
    }
}

impl Drop for Entry<'_> {
    fn drop(&mut self) {
        let mut changes = self.before.iter().filter_map(|(object, before)| self.change(object, before)).peekable();
        loop {
            let some: Vec<Value> = changes.by_ref().take(CHANGES_PER_RECORD).collect();
            self.core.auth.audit.write(Record {
                revision: self.revision,
                changes: &some,
                ..self.call.caller.record(&self.target, &self.outcome)
            });
            if changes.peek().is_none() {
                return;
            }
        }
    }
}
