//! Converts queue settings between their public and stored forms, and applies update masks.

use std::collections::BTreeMap;

use bytes::Bytes;
use prost_types::Duration;
use wharf_base::proto::v1;
use wharf_base::types::limits;
use wharf_machine::command as stored;

use super::duration;
use crate::api::admission::validate::{At, Problems};

pub fn settings(settings: &stored::QueueSettings) -> v1::QueueSettings {
    let stored::QueueSettings {
        lease_ms,
        max_run_ms,
        max_attempts,
        backoff_initial_ms,
        backoff_max_ms,
        backoff_multiplier_milli,
        ref dead_letter_queue,
        max_packages,
        max_bytes,
        max_payload,
        max_result,
        max_in_flight,
        keep_finished_ms,
        keep_finished_count,
        keep_finished_bytes,
        dedup_window_ms,
        history,
        default_priority,
        expire_after_idle_ms,
        ref payload_schema,
        ref allowed_kinds,
        ref allowed_content_types,
        ref required_labels,
        group_concurrency,
        dead_blocks_group,
        rate_limit,
        group_rate_limit,
        ref kind_concurrency,
        ref groups,
        park_backlog,
        keep_dead_ms,
        history_details,
        has_safe_defaults: _,
    } = *settings;
    v1::QueueSettings {
        history_details: history_details.or(Some(false)),
        park_backlog: park_backlog.or(Some(false)),
        keep_dead: keep_dead_ms.filter(|ms| *ms > 0).map(duration),
        group_concurrency: group_concurrency.or(Some(1)),
        dead_blocks_group: dead_blocks_group.or(Some(false)),
        rate_limit: self::rate_limit(rate_limit),
        group_rate_limit: self::rate_limit(group_rate_limit),
        kind_concurrency: kind_concurrency.clone().map(|kinds| v1::KindConcurrency { limits: kinds.limits }),
        groups: groups.as_ref().map(|groups| v1::LimitsByGroup {
            limits: groups.limits.iter().map(|(key, limits)| (key.clone(), group_limits(*limits))).collect(),
        }),
        lease: lease_ms.map(duration),
        max_run: max_run_ms.filter(|ms| *ms > 0).map(duration),
        max_attempts,
        backoff: Some(v1::Backoff {
            initial: backoff_initial_ms.map(duration),
            max: backoff_max_ms.map(duration),
            multiplier: backoff_multiplier_milli.map(|milli| f64::from(milli) / 1000.0),
        }),
        dead_letter_queue: dead_letter_queue.clone().unwrap_or_default(),
        max_packages: max_packages.filter(is_limited),
        max_bytes: max_bytes.filter(is_limited),
        max_payload,
        max_result,
        max_in_flight,
        keep_finished: keep_finished_ms.map(duration),
        keep_finished_count,
        keep_finished_bytes,
        dedup_window: dedup_window_ms.map(duration),
        history: history.unwrap_or_default() as i32,
        default_priority,
        expire_after_idle: expire_after_idle_ms.filter(|ms| *ms > 0).map(duration),
        payload_schema: payload_schema.as_ref().filter(|schema| !schema.is_empty()).map(schema_text),
        allowed_kinds: names(allowed_kinds),
        allowed_content_types: names(allowed_content_types),
        required_labels: names(required_labels),
    }
}

fn schema_text(schema: &Bytes) -> String {
    String::from_utf8_lossy(schema).into_owned()
}

/// An empty list is left unset.
fn names(names: &Option<stored::Names>) -> Option<v1::Names> {
    let names = names.as_ref().map(|names| names.names.clone()).unwrap_or_default();
    (!names.is_empty()).then_some(v1::Names { names })
}

/// Sorts and deduplicates, so that equivalent rules compare equal.
fn new_names(names: &Option<v1::Names>) -> Option<stored::Names> {
    let v1::Names { mut names } = names.clone()?;
    names.sort_unstable();
    names.dedup();
    Some(stored::Names { names })
}

/// "No limit" is stored as `u64::MAX`, and is unset in the API.
fn is_limited(limit: &u64) -> bool {
    *limit != u64::MAX
}

/// Validates and converts settings. Unset fields stay unset.
pub fn new_settings(settings: &v1::QueueSettings, at: At, problems: &mut Problems) -> stored::QueueSettings {
    let v1::QueueSettings {
        lease,
        max_run,
        max_attempts,
        backoff,
        ref dead_letter_queue,
        max_packages,
        max_bytes,
        max_payload,
        max_result,
        max_in_flight,
        keep_finished,
        keep_finished_count,
        keep_finished_bytes,
        dedup_window,
        history,
        default_priority,
        expire_after_idle,
        ref payload_schema,
        ref allowed_kinds,
        ref allowed_content_types,
        ref required_labels,
        group_concurrency,
        dead_blocks_group,
        rate_limit,
        group_rate_limit,
        ref kind_concurrency,
        ref groups,
        park_backlog,
        keep_dead,
        history_details,
    } = *settings;
    let backoff = backoff.unwrap_or_default();
    if let Some(priority) = default_priority {
        problems.priority(at, "default_priority", priority);
    }
    if max_attempts == Some(0) {
        problems.bad(at, "max_attempts", "must be at least 1");
    }
    for (field, value) in [("max_payload", max_payload), ("max_result", max_result)] {
        if value.is_some_and(|bytes| bytes > limits::MAX_PAYLOAD_CEILING_BYTES) {
            problems.bad(at, field, format_args!("must be at most {} bytes", limits::MAX_PAYLOAD_CEILING_BYTES));
        }
    }
    let history = match v1::History::try_from(history) {
        Ok(v1::History::Unspecified) => None,
        Ok(known) => Some(known as u32),
        Err(_) => {
            problems.bad(at, "history", "must be NONE, FAILURES or ALL");
            None
        }
    };
    let multiplier = backoff.multiplier.map(|multiplier| {
        if !(1.0..=16.0).contains(&multiplier) {
            problems.bad(at, "backoff.multiplier", "must be 1 to 16");
        }
        (multiplier * 1000.0).round() as u32
    });
    let dead_letter_queue =
        (!dead_letter_queue.is_empty()).then(|| problems.queue(at, "dead_letter_queue", dead_letter_queue));
    let mut positive = |field: &str, duration: &Option<Duration>| {
        duration.as_ref().map(|duration| problems.positive_ms(at, field, duration))
    };
    let (lease_ms, max_run_ms) = (positive("lease", &lease), positive("max_run", &max_run));
    let expire_after_idle_ms = positive("expire_after_idle", &expire_after_idle);
    let keep_dead_ms = positive("keep_dead", &keep_dead);
    let backoff_initial_ms = backoff.initial.map(|delay| problems.duration_ms(at, "backoff.initial", &delay));
    let backoff_max_ms = backoff.max.map(|delay| problems.duration_ms(at, "backoff.max", &delay));
    let rate_limit = new_rate_limit(rate_limit, at, "rate_limit", problems);
    let group_rate_limit = new_rate_limit(group_rate_limit, at, "group_rate_limit", problems);
    let groups = groups.as_ref().map(|groups| new_groups(groups, at, problems));
    let mut any = |field: &str, duration: &Option<Duration>| {
        duration.as_ref().map(|duration| problems.any_ms(at, field, duration))
    };
    stored::QueueSettings {
        lease_ms,
        max_run_ms,
        max_attempts,
        backoff_initial_ms,
        backoff_max_ms,
        backoff_multiplier_milli: multiplier,
        dead_letter_queue,
        max_packages,
        max_bytes,
        max_payload,
        max_result,
        max_in_flight,
        keep_finished_ms: any("keep_finished", &keep_finished),
        keep_finished_count,
        keep_finished_bytes,
        dedup_window_ms: any("dedup_window", &dedup_window),
        history,
        default_priority,
        expire_after_idle_ms,
        payload_schema: payload_schema.clone().map(Bytes::from),
        allowed_kinds: new_names(allowed_kinds),
        allowed_content_types: new_names(allowed_content_types),
        required_labels: new_names(required_labels),
        group_concurrency,
        dead_blocks_group,
        rate_limit,
        group_rate_limit,
        kind_concurrency: kind_concurrency.clone().map(|kinds| stored::KindConcurrency { limits: kinds.limits }),
        groups,
        park_backlog,
        keep_dead_ms,
        history_details,
        has_safe_defaults: None,
    }
}

/// Each setting that is set, alone and by its name in an update mask.
pub fn split_settings(settings: stored::QueueSettings) -> BTreeMap<String, stored::QueueSettings> {
    macro_rules! split {
        ($($same:ident),*; $($field:ident: $name:literal),*) => {{
            let stored::QueueSettings { $($same,)* $($field,)* has_safe_defaults: _ } = settings;
            let mut each = BTreeMap::new();
            $(each.insert(stringify!($same).to_owned(), stored::QueueSettings { $same, ..Default::default() });)*
            $(each.insert($name.to_owned(), stored::QueueSettings { $field, ..Default::default() });)*
            each
        }};
    }
    let mut each = split!(
        max_attempts, dead_letter_queue, max_packages, max_bytes, max_payload, max_result, max_in_flight, keep_finished_count,
        keep_finished_bytes, history, default_priority, payload_schema, allowed_kinds, allowed_content_types, required_labels,
        group_concurrency, dead_blocks_group, rate_limit, group_rate_limit, kind_concurrency, groups, park_backlog, history_details;
        lease_ms: "lease", max_run_ms: "max_run", backoff_initial_ms: "backoff.initial", backoff_max_ms: "backoff.max",
        backoff_multiplier_milli: "backoff.multiplier", keep_finished_ms: "keep_finished", dedup_window_ms: "dedup_window",
        expire_after_idle_ms: "expire_after_idle", keep_dead_ms: "keep_dead"
    );
    each.retain(|_, setting| *setting != stored::QueueSettings::default());
    each
}

/// Keeps only the settings that the mask names, or all of them if the mask is empty or names `settings`. A named field
/// that is unset is cleared if it can be, and is an error otherwise.
pub fn masked_settings(
    settings: stored::QueueSettings,
    paths: &[String],
    problems: &mut Problems,
) -> stored::QueueSettings {
    let whole = |path: &String| path == "settings";
    let mut masked = match paths.is_empty() || paths.iter().any(whole) {
        true => settings.clone(),
        false => stored::QueueSettings::default(),
    };
    for path in paths.iter().filter(|path| !whole(path)) {
        let field = path.strip_prefix("settings.").unwrap_or(path);
        macro_rules! take {
            ($field:ident) => {{
                masked.$field = settings.$field.clone();
                masked.$field.is_some()
            }};
            ($field:ident or $none:expr) => {{
                masked.$field = settings.$field.clone().or(Some($none));
                true
            }};
        }
        let given = match field {
            "lease" => take!(lease_ms),
            "max_run" => take!(max_run_ms or 0),
            "max_attempts" => take!(max_attempts),
            "backoff" => take!(backoff_initial_ms) | take!(backoff_max_ms) | take!(backoff_multiplier_milli),
            "backoff.initial" => take!(backoff_initial_ms),
            "backoff.max" => take!(backoff_max_ms),
            "backoff.multiplier" => take!(backoff_multiplier_milli),
            "dead_letter_queue" => take!(dead_letter_queue or String::new()),
            "max_packages" => take!(max_packages or u64::MAX),
            "max_bytes" => take!(max_bytes or u64::MAX),
            "max_payload" => take!(max_payload),
            "max_result" => take!(max_result),
            "max_in_flight" => take!(max_in_flight or 0),
            "keep_finished" => take!(keep_finished_ms),
            "keep_finished_count" => take!(keep_finished_count),
            "keep_finished_bytes" => take!(keep_finished_bytes),
            "dedup_window" => take!(dedup_window_ms),
            "history" => take!(history),
            "default_priority" => take!(default_priority),
            "expire_after_idle" => take!(expire_after_idle_ms or 0),
            "payload_schema" => take!(payload_schema or Bytes::new()),
            "allowed_kinds" => take!(allowed_kinds or stored::Names::default()),
            "allowed_content_types" => take!(allowed_content_types or stored::Names::default()),
            "required_labels" => take!(required_labels or stored::Names::default()),
            "group_concurrency" => take!(group_concurrency),
            "dead_blocks_group" => take!(dead_blocks_group or false),
            "rate_limit" => take!(rate_limit or stored::RateLimit::default()),
            "group_rate_limit" => take!(group_rate_limit or stored::RateLimit::default()),
            "kind_concurrency" => take!(kind_concurrency or stored::KindConcurrency::default()),
            "groups" => take!(groups or stored::LimitsByGroup::default()),
            "park_backlog" => take!(park_backlog or false),
            "history_details" => take!(history_details or false),
            "keep_dead" => take!(keep_dead_ms or 0),
            _ => {
                problems.bad(At::Top, "update_mask", format_args!("`{path}` is not a field of `settings`"));
                continue;
            }
        };
        if !given {
            problems.bad(
                At::In("queue"),
                format_args!("settings.{field}"),
                "is listed in `update_mask` but has no value",
            );
        }
    }
    masked
}

pub fn rate_limit(limit: Option<stored::RateLimit>) -> Option<v1::RateLimit> {
    let stored::RateLimit { count, period_ms, burst } = limit.filter(|limit| limit.count > 0)?;
    Some(v1::RateLimit { count, period: Some(duration(period_ms)), burst })
}

pub fn new_rate_limit(
    limit: Option<v1::RateLimit>,
    at: At,
    field: &str,
    problems: &mut Problems,
) -> Option<stored::RateLimit> {
    let v1::RateLimit { count, period, burst } = limit?;
    if count == 0 {
        problems.bad(at, format_args!("{field}.count"), "must be at least 1; a burst needs a rate");
    }
    let period_ms = problems.positive_ms(at, &format!("{field}.period"), &period.unwrap_or_default());
    if period_ms > 365 * 24 * 3_600_000 {
        problems.bad(at, format_args!("{field}.period"), "must be at most 365 days");
    }
    Some(stored::RateLimit { count, period_ms, burst })
}

pub fn group_limits(stored::GroupLimits { concurrency, rate_limit: own }: stored::GroupLimits) -> v1::GroupLimits {
    v1::GroupLimits { concurrency, rate_limit: own.map(|own| rate_limit(Some(own)).unwrap_or_default()) }
}

pub fn new_group_limits(limits: v1::GroupLimits, at: At, field: &str, problems: &mut Problems) -> stored::GroupLimits {
    let v1::GroupLimits { concurrency, rate_limit } = limits;
    let rate_limit = match rate_limit {
        Some(none) if none == v1::RateLimit::default() => Some(stored::RateLimit::default()),
        own => new_rate_limit(own, at, &format!("{field}.rate_limit"), problems),
    };
    stored::GroupLimits { concurrency, rate_limit }
}

fn new_groups(groups: &v1::LimitsByGroup, at: At, problems: &mut Problems) -> stored::LimitsByGroup {
    let limits = groups.limits.iter().map(|(key, own)| {
        problems.key(at, "groups", key, limits::MAX_KEY_BYTES);
        (key.clone(), new_group_limits(*own, at, "groups", problems))
    });
    stored::LimitsByGroup { limits: limits.collect() }
}
