//! Converts stored routes, alerts, schedules, quotas, principals and references to public messages.

use wharf_base::proto::internal::alert as stored;
use wharf_base::proto::internal::route::Pattern as Stored;
use wharf_base::proto::v1;
use wharf_base::proto::v1::alert as public;
use wharf_base::proto::v1::route::Pattern;
use wharf_base::proto::v1::schedule::{Overlap, When};
use wharf_base::types::{Wall, Webhook};
use wharf_machine::Machine;
use wharf_machine::access::Reference;
use wharf_machine::command::{Alert, Principal, Provider, Quota, Route, Schedule};
use wharf_machine::view::QuotaView;

use super::{duration, public_package, timestamp};

pub fn route(route: Route) -> v1::Route {
    let Route { name, queue, kinds, labels, priority, ttl_ms, alternate, pattern } = route;
    v1::Route {
        name,
        pattern: pattern.map(|pattern| match pattern {
            Stored::Exact(text) => Pattern::Exact(text),
            Stored::Glob(text) => Pattern::Glob(text),
            Stored::Regex(text) => Pattern::Regex(text),
        }),
        queue,
        kinds,
        labels,
        priority,
        ttl: ttl_ms.map(duration),
        alternate,
        revision: 0,
    }
}

/// An alert's definition, with its secret and header values redacted.
pub fn alert(alert: Alert) -> v1::Alert {
    let Alert { name, queue, webhook, mut webhook_headers, webhook_secret, when } = alert;
    webhook_headers.values_mut().for_each(|value| *value = Webhook::REDACTED.to_owned());
    use public::When as To;
    use stored::When as Of;
    v1::Alert {
        name,
        when: when.map(|when| match when {
            Of::PackageDied(when) => To::PackageDied(public::PackageDied { queue: when.queue, kinds: when.kinds }),
            Of::QueueDepth(when) => To::QueueDepth(public::QueueDepth { queue: when.queue, above: when.above }),
            Of::QueueAge(when) => {
                To::QueueAge(public::QueueAge { queue: when.queue, above: Some(duration(when.above_ms)) })
            }
            Of::WorkerLost(when) => To::WorkerLost(public::WorkerLost { queue: when.queue }),
            Of::SubmitRefused(when) => To::SubmitRefused(public::SubmitRefused { queue: when.queue }),
            Of::NodeAlarm(when) => To::NodeAlarm(public::NodeAlarm { names: when.names }),
        }),
        queue,
        webhook,
        webhook_headers,
        webhook_secret: if webhook_secret.is_empty() { "" } else { Webhook::REDACTED }.to_owned(),
        ..v1::Alert::default()
    }
}

/// A definition, without the output-only fields.
pub fn schedule(Schedule { name, cron, time_zone, every_ms, package, allow_overlap }: Schedule) -> v1::Schedule {
    v1::Schedule {
        name,
        when: Some(if every_ms > 0 { When::Every(duration(every_ms)) } else { When::Cron(cron) }),
        time_zone,
        package: package.map(public_package),
        overlap: if allow_overlap { Overlap::Allow } else { Overlap::Skip } as i32,
        ..Default::default()
    }
}

pub fn quota(view: QuotaView) -> v1::Quota {
    let QuotaView { quota, packages, bytes, queues, finished_bytes, remembered_ids, exhausted, .. } = view;
    let Quota {
        pattern,
        max_packages,
        max_bytes,
        max_queues,
        initial_packages: _,
        initial_bytes: _,
        ceiling_bytes: _,
        submit_rate: _,
    } = quota;
    let exhausted = exhausted.or(max_queues.filter(|max| queues >= *max).map(|_| "queues")).unwrap_or_default();
    let (problem, remedy) = exhaustion(&pattern, exhausted);
    let usage = v1::QuotaUsage {
        problem,
        remedy,
        packages,
        bytes,
        queues,
        finished_bytes,
        remembered_ids,
        exhausted: exhausted.to_owned(),
    };
    v1::Quota { pattern, max_packages, max_bytes, max_queues, usage: Some(usage) }
}

/// What a quota refuses, and what to do about it.
fn exhaustion(pattern: &str, limit: &str) -> (String, String) {
    let out_of = format!("submits, because it is out of {limit}");
    let (refused, remedy) = match limit {
        "" => return Default::default(),
        "queues" => ("new queues, because it has all that it may have", "delete a queue, or use `wharf quota set`"),
        "rate" => ("submits that exceed its rate", "slow its producers, or use `wharf quota set --submit-rate`"),
        "memory" => (&*out_of, "drain its queues, or use `wharf cluster set --memory-budget-bytes`"),
        "ids" => (&*out_of, "drain its queues, or use `wharf cluster set --dedup-budget`"),
        _ => (&*out_of, "drain its queues, or use `wharf quota set`"),
    };
    (format!("quota {pattern} refuses {refused}"), remedy.to_owned())
}

pub fn find_quota(machine: &Machine, pattern: &str) -> Option<v1::Quota> {
    machine.quotas().find(|view| view.quota.pattern == pattern).map(quota)
}

pub fn principal(principal: &Principal) -> v1::Principal {
    let Principal {
        name,
        allow,
        hash,
        create,
        expire,
        lifetime_ms: _,
        previous_hash: _,
        previous_expire,
        revision,
        older,
    } = principal.clone();
    let time = |ms: u64| (ms > 0).then(|| timestamp(Wall(ms)));
    v1::Principal {
        name,
        allow,
        has_token: !hash.is_empty(),
        create_time: time(create),
        expire_time: time(expire),
        previous_expire_time: time(older.iter().map(|token| token.expire).fold(previous_expire, u64::max)),
        revision,
    }
}

pub fn reference(machine: &Machine, found: Reference<'_>, now: Wall) -> v1::Reference {
    v1::Reference {
        r#type: found.referrer as i32,
        name: found.name.to_owned(),
        queue: found.queue.to_owned(),
        owner: found.owner.map(|owner| owner.principal.to_string()).unwrap_or_default(),
        suspended: found.owner.is_some_and(|owner| owner.suspended),
        owner_expired: found.owner.is_some_and(|owner| machine.has_expired(owner, now)),
    }
}

pub fn provider(stored: &Provider) -> v1::Provider {
    let Provider {
        name,
        issuer,
        audience,
        claim,
        mappings,
        ca,
        has_fixed_keys,
        client_id,
        scopes,
        keys,
        authorization_endpoint: _,
        token_endpoint: _,
        revision: _,
    } = stored.clone();
    let mappings =
        mappings.into_iter().map(|to| v1::ClaimMapping { value: to.value, principal: to.principal }).collect();
    let (key_ids, keys): (_, Vec<_>) = keys.into_iter().map(|key| (key.id, key.jwk)).unzip();
    let jwks = if has_fixed_keys { format!(r#"{{"keys":[{}]}}"#, keys.join(",")) } else { String::new() };
    v1::Provider {
        name,
        issuer,
        audience,
        claim,
        mappings,
        ca,
        jwks,
        client_id,
        scopes,
        key_ids,
        fetch_error: String::new(),
    }
}
