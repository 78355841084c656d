//! Describes parked packages and missed copies, for alarms and `explain`. Every principal can read alarms, so a message has
//! only the names that are `visible` to its reader.

use std::collections::BTreeSet;

use bytesize::ByteSize;
use wharf_base::types::{Wall, limits};
use wharf_machine::Machine;
use wharf_machine::view::Shortage;

pub const ALARMS: [&str; 4] = ["CEILING_NEAR", "CEILING_REACHED", "WORK_PARKED", "SUBSCRIBER_MISSED"];
/// The most causes in one message.
const MAX_SHOWN: usize = 5;

/// The message of one of the [`ALARMS`], while it is raised.
pub fn message(alarm: &str, machine: &Machine, now: Wall, visible: &dyn Fn(&str) -> bool) -> Option<String> {
    let described = |shortages: &mut dyn Iterator<Item = Shortage>| {
        let all = std::iter::once(shortages.next()?).chain(shortages);
        let shown = all.filter(|shortage| shortage.scope.is_empty() || visible(&shortage.scope));
        Some(shown.take(MAX_SHOWN).map(|shortage| describe(&shortage, visible)).collect())
    };
    let (summary, details): (_, BTreeSet<_>) = match alarm {
        "CEILING_NEAR" => ("space is short, so continuations go first", described(&mut machine.near_ceilings())?),
        "CEILING_REACHED" => ("accepted work cannot grow", described(&mut machine.reached_ceilings())?),
        "WORK_PARKED" => ("packages are parked", described(&mut machine.shortages())?),
        "SUBSCRIBER_MISSED" => {
            let mut recent = machine
                .route_policies()
                .filter(|(_, policy)| policy.missed > 0 && now.since(Wall(policy.last_miss)) < limits::EVENT_ALARM_MS)
                .peekable();
            recent.peek()?;
            let shown = recent.filter(|(name, _)| visible(name)).take(MAX_SHOWN);
            ("subscribers have missed published packages", shown.map(|(name, _)| format!("route `{name}`")).collect())
        }
        _ => return None,
    };
    Some(if details.is_empty() {
        summary.to_owned()
    } else {
        format!("{summary}: {}", Vec::from_iter(details).join("; "))
    })
}

/// What is full, and what holds the space.
pub fn describe(shortage: &Shortage, visible: &dyn Fn(&str) -> bool) -> String {
    let Shortage { scope, unit, is_limit, threshold, largest_queue, .. } = shortage;
    let bound = if *is_limit { "limit" } else { "ceiling" };
    let at = if shortage.is_near { "near" } else { "at" };
    let amount = match *unit {
        "bytes" => ByteSize(*threshold).to_string(),
        "memory" => format!("{} of memory", ByteSize(*threshold)),
        "ids" => format!("{threshold} remembered ids"),
        unit => format!("{threshold} {unit}"),
    };
    let what = match (*unit, &**scope) {
        ("disk", _) => "the disks are at their ceiling (DISK_FULL)".to_owned(),
        (_, "") => format!("the cluster is {at} its ceiling of {amount}"),
        ("route", route) if visible(route) => format!("route `{route}` is suspended, or has no replacement"),
        ("route", _) => "a route is suspended, or has no replacement".to_owned(),
        (_, quota) if visible(quota) => format!("quota `{quota}` is {at} its {bound} of {amount}"),
        _ => format!("a quota is {at} its {bound} on {unit}"),
    };
    match largest_queue.as_ref().filter(|queue| visible(queue.as_str())) {
        _ if shortage.is_reserved => {
            format!("{what}, counting the space that is reserved for packages that were parked earlier")
        }
        Some(queue) => format!("{what}, and queue `{queue}` holds the most"),
        None => what,
    }
}

pub fn remedy(shortage: &Shortage) -> &'static str {
    match shortage.unit {
        _ if shortage.is_reserved => "let those packages run, or pause their queue to release the space",
        "route" => "adopt or replace the route, or cancel the packages; see: wharf token objects --orphaned",
        "disk" => "drain or purge other packages, or add disk space; see: wharf cluster status",
        "memory" => "drain or purge other packages, or raise the budget with `wharf cluster set --memory-budget-bytes`",
        "ids" => {
            "wait for ids to expire, shorten `dedup_window`, or raise the budget with `wharf cluster set --dedup-budget`"
        }
        "queues" => "delete a queue, or raise the limit with `wharf quota set --queues`",
        _ if shortage.is_limit => "drain or purge the quota's queues, or raise its limit with `wharf quota set`",
        _ => "drain or purge the quota's queues, or raise its ceiling with `wharf quota set --ceiling`",
    }
}
