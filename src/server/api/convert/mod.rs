//! Converts between the public `wharf.v1` messages and the state machine's commands and views.
//!
//! A package's content hash covers what its client set, in canonical form, before defaults, clocks and generated ids
//! are applied. A repeated request therefore has the same hash in every version. Payloads are shared, never copied.

pub mod deliver;
mod flow;
mod resources;
pub mod responses;
mod resubmission;
mod settings;
mod steps;

use prost_types::{Duration, Timestamp};
use wharf_base::env::Env;
use wharf_base::proto::internal::new_package::{Expiry, Schedule};
use wharf_base::proto::v1;
use wharf_base::types::{State, Wall, limits};
use wharf_machine::view::{FailureView, PackageView, QueueView, SessionStatus, SessionView};
use wharf_machine::{command as stored, effect};

pub use self::flow::{public_package, restore_inputs, restored_inputs, template};
pub use self::resources::{alert, find_quota, principal, provider, quota, reference, route, schedule};
pub use self::resubmission::{resubmission, resubmission_of};
pub use self::settings::{
    group_limits, masked_settings, new_group_limits, new_rate_limit, new_settings, rate_limit, settings, split_settings,
};
pub use self::steps::steps;
use crate::api::admission::content_hash;
use crate::api::admission::validate::{At, Problems};
use crate::api::pattern;
use crate::api::text::cut;

/// Validates and converts a submitted package. `mint` generates a missing id.
pub fn new_package(
    package: v1::NewPackage,
    at: At,
    problems: &mut Problems,
    mint: impl FnOnce() -> String,
) -> stored::NewPackage {
    let v1::NewPackage {
        queue,
        id,
        kind,
        payload,
        content_type,
        labels,
        priority,
        group_key,
        max_attempts,
        reply_to,
        forward_to,
        schedule,
        expiry,
        unique_key,
        unique_per_kind,
        debounce,
        batch,
        detached,
        after,
        continuation,
        depth,
    } = package;
    let queue = problems.own_queue(at, "queue", queue);
    problems.package(at, &id, &kind, &content_type, payload.len());
    problems.labels(at, &labels);
    if let Some(priority) = priority {
        problems.priority(at, "priority", priority);
    }
    if max_attempts == Some(0) {
        problems.bad(at, "max_attempts", "must be at least 1");
    }
    let flow = flow::Public { group_key, unique_key, unique_per_kind, debounce, batch, detached, after };
    let flow = (!flow.is_empty()).then(|| flow.stored(&queue, schedule.is_some(), at, problems));
    let reply_to = problems.queue_or_none(at, "reply_to", &reply_to);
    let forward_to = problems.destination_or_none(at, "forward_to", &forward_to);
    let schedule = schedule.map(|schedule| match schedule {
        v1::new_package::Schedule::NotBefore(time) => {
            Schedule::NotBeforeWall(problems.due_time(at, "not_before", &time).0)
        }
        v1::new_package::Schedule::Delay(delay) => Schedule::DelayMs(problems.duration_ms(at, "delay", &delay)),
    });
    let expiry = expiry.map(|expiry| match expiry {
        v1::new_package::Expiry::ExpireTime(time) => Expiry::ExpireWall(problems.due_time(at, "expire_time", &time).0),
        v1::new_package::Expiry::Ttl(ttl) => Expiry::TtlMs(problems.ttl_ms(at, "ttl", &ttl)),
    });
    let mut stored = stored::NewPackage {
        queue,
        id,
        kind,
        payload,
        content_type,
        labels,
        priority,
        schedule,
        expiry,
        max_attempts,
        reply_to,
        forward_to,
        forward_heard: false,
        authority: continuation.then(|| stored::Authority { continuation, depth, ..Default::default() }),
        flow,
        content_hash: 0,
    };
    stored.content_hash = content_hash::content(&stored);
    if stored.id.is_empty() {
        stored.id = mint();
    }
    stored
}

/// A UUID of version 7 from the injected clock and random source.
pub fn mint_id(env: &Env) -> String {
    let mut random = [0; 10];
    random[..8].copy_from_slice(&env.random.next().to_le_bytes());
    random[8..].copy_from_slice(&env.random.next().to_le_bytes()[..2]);
    uuid::Builder::from_unix_timestamp_millis(env.clock.wall().0, &random).into_uuid().to_string()
}

pub fn package(view: &PackageView, with_payload: bool) -> v1::Package {
    let PackageView {
        ref body,
        ref queue,
        ref id,
        state,
        priority,
        max_attempts,
        attempts,
        fence,
        ref worker,
        ref session,
        lease_expire,
        due,
        finish,
        ref checkpoint,
        ref result,
        ref result_content_type,
        result_evicted,
        ref moved_to,
        ref last_failure,
        ref inputs,
        ref run,
        seq: _,
        create_revision,
        revision,
    } = *view;
    let mut package = v1::Package {
        queue: queue.as_str().to_owned(),
        id: id.to_string(),
        state: state as i32,
        fence: fence.0,
        create_revision: create_revision.0,
        revision: revision.0,
        ..Default::default()
    };
    match last_failure {
        Some(last) if !last.is_unrunnable() => package.last_failure = Some(failure(last)),
        Some(last) if matches!(state, State::Scheduled | State::Ready) => package.unrunnable = last.message.to_string(),
        _ => {}
    }
    let Some(body) = body else {
        // Only a tombstone remains.
        package.result_evicted = state == State::Completed;
        return package;
    };
    if with_payload {
        package.payload = body.share_payload();
    }
    package.kind = body.kind().to_string();
    package.content_type = body.content_type().to_owned();
    package.labels = body.labels().map(|(key, value)| (key.to_string(), value.to_string())).collect();
    package.priority = priority;
    package.suspended = run.as_ref().is_some_and(|run| run.suspension.is_some());
    package.progress = steps::progress(run.as_deref(), fence);
    package.not_before = match state {
        State::Scheduled if package.suspended => due,
        State::Scheduled => due.or(body.not_before()),
        _ => body.not_before(),
    }
    .map(timestamp);
    package.expire_time = body.expire().map(timestamp);
    package.max_attempts = max_attempts;
    package.reply_to = body.reply_to().map(|queue| queue.to_string()).unwrap_or_default();
    package.forward_to = body.forward_to().unwrap_or_default().to_owned();
    package.attempts = attempts;
    package.worker = text(worker);
    package.session = text(session);
    package.lease_expire_time = lease_expire.map(timestamp);
    package.create_time = Some(timestamp(body.create()));
    package.finish_time = finish.map(timestamp);
    package.checkpoint = checkpoint.to_bytes();
    package.result = result.to_bytes();
    package.result_content_type = result_content_type.to_string();
    package.result_evicted = result_evicted;
    package.moved_to = text(moved_to);
    flow::show(body, inputs, with_payload, &mut package);
    package
}

pub fn failure_summary(message: &str) -> String {
    cut(pattern::summary(message).into_owned(), limits::MAX_FAILURE_SUMMARY_BYTES)
}

fn failure(view: &FailureView) -> v1::Failure {
    let FailureView { cause, ref message, ref code, time, ref worker } = *view;
    v1::Failure {
        cause: cause as i32,
        message: message.to_string(),
        summary: failure_summary(message),
        code: code.to_string(),
        time: Some(timestamp(time)),
        worker: worker.to_string(),
    }
}

/// `deliver` encodes the same message directly for streams.
pub fn delivery(delivery: effect::Delivery) -> v1::Delivery {
    let effect::Delivery {
        body,
        fence,
        lease_ms,
        attempt,
        max_attempts,
        priority,
        checkpoint,
        inputs,
        redeliveries,
        run,
        above_limit,
        capture_log,
        max_result,
        suspect,
        depth,
    } = delivery;
    let max_attempts = steps::last_attempt(max_attempts, run.as_deref());
    let excused_attempts = run.as_ref().map_or(0, |run| run.excused_attempts);
    let (steps, run_id) = run.map(|run| steps::for_handler(&run, &body)).unwrap_or_default();
    let mut related = v1::Package::default();
    flow::show(&body, &inputs, true, &mut related);
    v1::Delivery {
        package: Some(Box::new(v1::Package {
            queue: body.queue().as_str().to_owned(),
            id: body.id().to_string(),
            kind: body.kind().to_string(),
            payload: body.share_payload(),
            content_type: body.content_type().to_owned(),
            labels: body.labels().map(|(key, value)| (key.to_string(), value.to_string())).collect(),
            priority,
            not_before: body.not_before().map(timestamp),
            expire_time: body.expire().map(timestamp),
            max_attempts,
            reply_to: body.reply_to().map(|queue| queue.to_string()).unwrap_or_default(),
            forward_to: body.forward_to().unwrap_or_default().to_owned(),
            state: State::Leased as i32,
            attempts: attempt.saturating_sub(1),
            fence: fence.0,
            create_time: Some(timestamp(body.create())),
            ..related
        })),
        fence: fence.0,
        lease: Some(duration(lease_ms)),
        attempt,
        checkpoint: checkpoint.to_bytes(),
        redeliveries,
        steps,
        run_id,
        above_limit,
        capture_log,
        suspect,
        inherits_max_attempts: body.max_attempts().is_none(),
        depth,
        excused_attempts,
        max_result: Some(max_result),
    }
}

/// Events per second.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct Rate {
    pub submit: f64,
    pub complete: f64,
    pub fail: f64,
}

impl Rate {
    /// How long until no package is ready. None: the backlog is not shrinking.
    pub fn time_to_drain(self, ready: u64) -> Option<std::time::Duration> {
        match ready {
            0 => Some(std::time::Duration::ZERO),
            _ => std::time::Duration::try_from_secs_f64(ready as f64 / (self.complete - self.submit)).ok(),
        }
    }
}

/// A queue with its statistics.
pub fn queue(view: &QueueView, rate: Rate) -> v1::Queue {
    v1::Queue {
        name: view.name.as_str().to_owned(),
        settings: Some(settings(&view.settings)),
        paused: view.paused,
        sealed: view.sealed,
        ended: view.ended,
        stats: Some(queue_stats(view, rate)),
        revision: view.revision.0,
        unserved_kinds: Vec::new(),
        drift: Vec::new(),
    }
}

pub fn queue_stats(view: &QueueView, rate: Rate) -> v1::QueueStats {
    let QueueView {
        name: _,
        settings: _,
        paused: _,
        sealed: _,
        ended: _,
        revision: _,
        scheduled,
        ready,
        leased,
        completed,
        dead,
        cancelled,
        expired,
        submitted: _,
        bytes,
        oldest_ready_age_ms,
        workers,
        lease_ends: _,
        groups,
        throttled,
        retrying,
        suspended,
    } = *view;
    v1::QueueStats {
        scheduled,
        ready,
        leased,
        completed,
        dead,
        // `services::queue::with_all_stats` adds these four.
        paused_groups: 0,
        resume_time: None,
        dead_letters: 0,
        ready_dead_letters: 0,
        stranded: 0,
        cancelled,
        expired,
        bytes,
        oldest_ready_age: Some(duration(oldest_ready_age_ms)),
        workers,
        submit_rate: rate.submit,
        complete_rate: rate.complete,
        fail_rate: rate.fail,
        time_to_drain: time_to_drain(rate, ready),
        groups,
        throttled,
        retrying,
        suspended,
    }
}

/// A time of more than a century counts as never.
pub fn time_to_drain(rate: Rate, ready: u64) -> Option<Duration> {
    let seconds = u32::try_from(rate.time_to_drain(ready)?.as_millis().div_ceil(1000)).ok()?;
    Some(duration(u64::from(seconds) * 1000))
}

pub fn worker(view: &SessionView) -> v1::Worker {
    let SessionView {
        ref session,
        ref worker,
        epoch,
        status,
        ref queues,
        ref kinds,
        ref labels,
        max_in_flight,
        max_in_flight_bytes: _,
        concurrency,
        leased,
        leased_bytes,
        prefetched: _,
        open,
    } = *view;
    let status = match status {
        SessionStatus::Attached => v1::worker::Status::Attached,
        SessionStatus::Detached => v1::worker::Status::Detached,
        SessionStatus::Draining => v1::worker::Status::Draining,
        SessionStatus::Silent => v1::worker::Status::Silent,
        SessionStatus::Stuck => v1::worker::Status::Stuck,
    };
    v1::Worker {
        worker: worker.to_string(),
        session: session.to_string(),
        status: status as i32,
        queues: queues.iter().map(|queue| queue.as_str().to_owned()).collect(),
        kinds: kinds.iter().map(|kind| kind.to_string()).collect(),
        labels: labels.iter().cloned().collect(),
        max_in_flight,
        concurrency,
        leased,
        leased_bytes,
        epoch: epoch.0,
        open_time: Some(timestamp(open)),
        other_queues: false,
    }
}

pub fn cluster(settings: &stored::ClusterSettings) -> v1::ClusterSettings {
    let stored::ClusterSettings {
        session_grace_ms,
        failover_grace_ms,
        auto_create_queues,
        memory_budget_bytes,
        dedup_budget,
        max_queues,
        max_sessions,
    } = *settings;
    v1::ClusterSettings {
        session_grace: session_grace_ms.map(duration),
        failover_grace: failover_grace_ms.map(duration),
        auto_create_queues,
        memory_budget_bytes,
        dedup_budget,
        max_queues,
        max_sessions,
    }
}

/// Validates and converts cluster settings.
pub fn new_cluster(settings: &v1::ClusterSettings, problems: &mut Problems) -> stored::ClusterSettings {
    let v1::ClusterSettings {
        session_grace,
        failover_grace,
        auto_create_queues,
        memory_budget_bytes,
        dedup_budget,
        max_queues,
        max_sessions,
    } = *settings;
    let at = At::In("settings");
    let mut positive = |field: &str, duration: &Option<Duration>| {
        duration.as_ref().map(|duration| problems.positive_ms(at, field, duration))
    };
    stored::ClusterSettings {
        session_grace_ms: positive("session_grace", &session_grace),
        failover_grace_ms: positive("failover_grace", &failover_grace),
        auto_create_queues,
        memory_budget_bytes,
        dedup_budget,
        max_queues,
        max_sessions,
    }
}

pub fn held(lease: &effect::LeaseRef) -> v1::Held {
    v1::Held { queue: lease.queue.as_str().to_owned(), id: lease.id.to_string(), fence: lease.fence.0 }
}

pub fn duration(ms: u64) -> Duration {
    Duration { seconds: (ms / 1000) as i64, nanos: (ms % 1000) as i32 * 1_000_000 }
}

pub fn timestamp(wall: Wall) -> Timestamp {
    Timestamp { seconds: (wall.0 / 1000) as i64, nanos: (wall.0 % 1000) as i32 * 1_000_000 }
}

fn text(text: &Option<std::sync::Arc<str>>) -> String {
    text.as_deref().unwrap_or_default().to_owned()
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;

    fn public() -> v1::NewPackage {
        v1::NewPackage {
            queue: "default/jobs".into(),
            id: "a".into(),
            kind: "mail".into(),
            payload: Bytes::from_static(b"hello"),
            labels: [("b".to_owned(), "2".to_owned()), ("a".to_owned(), "1".to_owned())].into(),
            schedule: Some(v1::new_package::Schedule::Delay(Duration { seconds: 1, nanos: 0 })),
            ..Default::default()
        }
    }

    fn converted(package: v1::NewPackage) -> stored::NewPackage {
        let mut problems = Problems::default();
        let converted = new_package(package, At::Top, &mut problems, || mint_id(&Env::real()));
        problems.check().expect("a valid package");
        converted
    }

    #[test]
    fn the_content_hash_is_stable() {
        const STORED: u64 = 3_940_237_685_667_861_643;
        let first = converted(public());
        assert_eq!(first.queue, "jobs");
        assert_eq!(first.content_hash, STORED, "stored hashes would no longer match");
        assert_eq!(converted(public()).content_hash, first.content_hash);
        let elsewhere = converted(v1::NewPackage { queue: "other".into(), id: String::new(), ..public() });
        assert_eq!(elsewhere.content_hash, first.content_hash, "queue and id are the key, not the content");
        assert!(!elsewhere.id.is_empty());
    }

    #[test]
    fn each_field_that_the_client_sets_changes_the_hash() {
        use v1::new_package::{Expiry, Schedule};
        let second = || Duration { seconds: 1, nanos: 0 };
        let at = || Timestamp { seconds: 1, nanos: 0 };
        let variants = [
            public(),
            v1::NewPackage { kind: "post".into(), ..public() },
            v1::NewPackage { payload: Bytes::from_static(b"hallo"), ..public() },
            v1::NewPackage { content_type: "text/plain".into(), ..public() },
            v1::NewPackage { labels: [("ab".to_owned(), "12".to_owned())].into(), ..public() },
            v1::NewPackage { labels: Default::default(), ..public() },
            v1::NewPackage { priority: Some(4), ..public() },
            v1::NewPackage { schedule: None, ..public() },
            v1::NewPackage { schedule: Some(Schedule::NotBefore(at())), ..public() },
            v1::NewPackage { expiry: Some(Expiry::ExpireTime(at())), ..public() },
            v1::NewPackage { expiry: Some(Expiry::Ttl(second())), ..public() },
            v1::NewPackage { max_attempts: Some(5), ..public() },
            v1::NewPackage { reply_to: "r".into(), ..public() },
            v1::NewPackage { forward_to: "r".into(), ..public() },
            v1::NewPackage { group_key: "r".into(), ..public() },
            v1::NewPackage { unique_key: "r".into(), ..public() },
            v1::NewPackage { batch: "r".into(), ..public() },
            v1::NewPackage { after: vec![v1::PackageRef { queue: "jobs".into(), id: "r".into() }], ..public() },
        ];
        let mut hashes: Vec<_> = variants.into_iter().map(|p| converted(p).content_hash).collect();
        let all = hashes.len();
        hashes.sort_unstable();
        hashes.dedup();
        assert_eq!(hashes.len(), all);
    }

    #[test]
    fn an_update_mask_selects_settings() {
        let wanted = v1::QueueSettings {
            lease: Some(Duration { seconds: 5, nanos: 0 }),
            max_attempts: Some(3),
            ..Default::default()
        };
        let masked = |paths: &[&str]| {
            let mut problems = Problems::default();
            let settings = new_settings(&wanted, At::In("settings"), &mut problems);
            let paths: Vec<_> = paths.iter().map(|path| path.to_string()).collect();
            let masked = masked_settings(settings, &paths, &mut problems);
            problems.check().map(|()| masked)
        };
        let all = masked(&[]).unwrap();
        assert_eq!((all.lease_ms, all.max_attempts), (Some(5000), Some(3)));
        let one = masked(&["lease", "settings.dead_letter_queue", "max_run"]).unwrap();
        assert_eq!((one.lease_ms, one.max_attempts), (Some(5000), None));
        assert_eq!((one.dead_letter_queue.as_deref(), one.max_run_ms), (Some(""), Some(0)));
        assert_eq!(masked(&["max_bytes"]).unwrap().max_bytes, Some(u64::MAX));
        assert_eq!(masked(&["settings"]).unwrap(), all);
        let whole = masked(&["max_run", "settings"]).unwrap();
        assert_eq!((whole.max_attempts, whole.max_run_ms), (Some(3), Some(0)));
        let none = masked(&["payload_schema", "allowed_kinds"]).unwrap();
        assert_eq!((none.payload_schema, none.allowed_kinds), (Some(Bytes::new()), Some(stored::Names::default())));
        assert_eq!(none.required_labels, None);
        assert!(masked(&["history"]).is_err());
        assert!(masked(&["no_such_thing"]).is_err());
    }

    #[test]
    fn settings_round_trip() {
        let wanted = v1::QueueSettings {
            lease: Some(duration(1_500)),
            max_run: Some(duration(60_000)),
            max_attempts: Some(7),
            backoff: Some(v1::Backoff { initial: Some(duration(10)), max: Some(duration(20)), multiplier: Some(1.5) }),
            dead_letter_queue: "team/dead".into(),
            max_packages: Some(1),
            max_bytes: Some(2),
            max_payload: Some(3),
            max_result: Some(4),
            max_in_flight: Some(5),
            keep_finished: Some(duration(6)),
            keep_finished_count: Some(7),
            keep_finished_bytes: Some(8),
            dedup_window: Some(duration(9)),
            history: v1::History::All as i32,
            default_priority: Some(9),
            group_concurrency: Some(2),
            kind_concurrency: Some(v1::KindConcurrency { limits: [("export".to_owned(), 2)].into() }),
            groups: Some(v1::LimitsByGroup {
                limits: [(
                    "acme".to_owned(),
                    v1::GroupLimits { concurrency: Some(0), rate_limit: Some(Default::default()) },
                )]
                .into(),
            }),
            dead_blocks_group: Some(true),
            park_backlog: Some(true),
            history_details: Some(true),
            keep_dead: Some(duration(86_400_000)),
            rate_limit: Some(v1::RateLimit { count: 5, period: Some(duration(1_000)), burst: 2 }),
            group_rate_limit: Some(v1::RateLimit { count: 6, period: Some(duration(60_000)), burst: 0 }),
            expire_after_idle: Some(duration(10)),
            payload_schema: Some("true".into()),
            allowed_kinds: Some(v1::Names { names: vec!["".into(), "mail".into()] }),
            allowed_content_types: Some(v1::Names { names: vec!["application/json".into()] }),
            required_labels: Some(v1::Names { names: vec!["team".into()] }),
        };
        let mut problems = Problems::default();
        let stored = new_settings(&wanted, At::Top, &mut problems);
        problems.check().unwrap();
        assert_eq!(settings(&stored), wanted);
    }

    #[test]
    fn minted_ids_are_uuids_of_version_7() {
        let id = uuid::Uuid::parse_str(&mint_id(&Env::real())).unwrap();
        assert_eq!(id.get_version_num(), 7);
    }
}
