//! Checks what the guides promise about groups, rate limits, unique keys, dependencies, batches, schedules and
//! packages that are redriven or restored.
//!
//! The checker replays each watch in revision order, so lost responses and repeated requests do not matter. A watch
//! that starts late knows only some packages, and no rule concludes anything from one that it has not seen. The checker
//! also reports each `compared` event whose two values differ.

#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};

use super::{Violation, is_terminal};
use crate::history::scheduling::{
    BATCH_WORKER, DEBOUNCED, FlowSettings, PER_KIND, RESTORED, SENT_US, SEQUENCE, Transition,
};
use crate::history::{Event, History};

pub const GROUP_ORDER: &str = "groups run in order";
pub const GROUP_TURNS: &str = "groups do not starve";
pub const KIND_LIMIT: &str = "kind limits hold";
pub const INNOCENT: &str = "a batch charges only suspects";
pub const PAUSES: &str = "pauses stop deliveries";
pub const SUBMIT_ORDER: &str = "bulk submits keep group order";
pub const RATE_LIMIT: &str = "rate limits hold";
pub const UNIQUE_KEY: &str = "unique keys are exclusive";
pub const DEPENDENCIES: &str = "dependencies complete first";
pub const CALLBACK: &str = "a batch has one callback";
pub const SCHEDULE: &str = "schedules fire each occurrence once";
pub const OVERLAP: &str = "scheduled runs do not overlap";
pub const INTACT: &str = "requeued packages are intact";
pub const RESTORE: &str = "a restore undoes a purge";
pub const LIMITS: &str = "queue limits count the backlog";
pub const ADVICE: &str = "the advice of explain works";
pub const STEP_ONCE: &str = "recorded steps do not run again";
pub const WAKE_UP: &str = "no signal or wake-up is lost";
pub const AWAITED_CHILDREN: &str = "awaited children end with their parent";
pub const ONE_WINNER: &str = "a race has one winner";
pub const MAILBOX: &str = "messages are taken once and in order";
pub const CLEAN_UP: &str = "a cancelled job cleans up once";
pub const ROLLBACK: &str = "a rollback is final and complete";
pub const REPAIR: &str = "a retry from a step keeps the earlier ones";
pub const SUBMIT_RATE: &str = "submit rates hold";
pub const SELECTION: &str = "an action changes what was counted";
pub const QUEUE_KINDS: &str = "kinds apply per queue";
pub const REPLACEMENT: &str = "a replacement is atomic";
pub const PROGRESS: &str = "only progress earns attempts";
pub const CEILING: &str = "pipelines follow the ceiling";
pub const OWN_DETAILS: &str = "history has a job's own details";
pub const DEPTH_FIRST: &str = "continuations stay below the ceiling";

pub const INVARIANTS: &[&str] = &[
    GROUP_ORDER,
    GROUP_TURNS,
    KIND_LIMIT,
    INNOCENT,
    PAUSES,
    SUBMIT_ORDER,
    RATE_LIMIT,
    UNIQUE_KEY,
    DEPENDENCIES,
    CALLBACK,
    SCHEDULE,
    OVERLAP,
    INTACT,
    RESTORE,
    LIMITS,
    ADVICE,
    STEP_ONCE,
    WAKE_UP,
    AWAITED_CHILDREN,
    ONE_WINNER,
    MAILBOX,
    CLEAN_UP,
    ROLLBACK,
    REPAIR,
    SUBMIT_RATE,
    SELECTION,
    QUEUE_KINDS,
    REPLACEMENT,
    PROGRESS,
    CEILING,
    DEPTH_FIRST,
    OWN_DETAILS,
];

/// Allows for rounding and for drift between the cluster's elapsed time and the recorder's.
const MARGIN_US: u64 = 100_000;

pub fn check(history: &History) -> Vec<Violation> {
    let (mut settings, mut batch_starts) = (BTreeMap::new(), BTreeSet::new());
    // A job that is redriven from a dead-letter queue has its own id again. This is the revision of each job's first letter.
    let mut first_letters = BTreeMap::new();
    for record in history.records() {
        match &record.event {
            Event::Changed(letter) if letter.has("wharf.origin-queue") => {
                let job = letter.id.split_once('#').map_or(&*letter.id, |(job, _)| job);
                let first = first_letters.entry(job).or_insert(u64::MAX);
                *first = letter.create_revision.min(*first);
            }
            Event::Configured(new) => drop(settings.insert((new.queue.as_str(), new.revision), new)),
            Event::BatchStarted { fence } => drop(batch_starts.insert(*fence)),
            _ => {}
        }
    }
    let (mut watches, mut violations) = (BTreeMap::<&str, Replay<'_>>::new(), Vec::new());
    for record in history.records() {
        match &record.event {
            Event::Watching { revision } => watches.entry(&record.who).or_default().is_complete = *revision == 1,
            Event::Changed(package) => {
                let queue = package.queue.as_str();
                let current =
                    settings.range((queue, 0)..(queue, package.revision)).next_back().map(|(_, found)| *found);
                let watch = watches.entry(&record.who).or_default();
                watch.refund_if_unstarted(package, &batch_starts);
                let has_returned = first_letters.get(&*package.id).is_some_and(|letter| *letter < package.revision);
                for (invariant, problem) in watch.step(package, current, record.at_us, has_returned) {
                    let about = format!("{queue}/{} at revision {}", package.id, package.revision);
                    violations.push(Violation { invariant, about, problem });
                }
            }
            Event::Compared { invariant, about, expected, actual } if expected != actual => {
                let invariant =
                    INVARIANTS.iter().copied().find(|known| known == invariant).unwrap_or("unknown invariant");
                let problem = format!("expected {expected}, got {actual}");
                violations.push(Violation { invariant, about: about.clone(), problem });
            }
            _ => {}
        }
    }
    // Several watches report the same change.
    let mut reported = BTreeSet::new();
    violations.retain(|violation| reported.insert((violation.invariant, violation.about.clone())));
    violations
}

impl Transition {
    fn has(&self, label: &str) -> bool {
        self.labels.contains_key(label)
    }

    fn number(&self, label: &str) -> Option<u64> {
        self.labels.get(label)?.parse().ok()
    }

    fn is_unfinished(&self) -> bool {
        !is_terminal(&self.state)
    }

    fn shares_key_with(&self, other: &Self) -> bool {
        !self.unique_key.is_empty()
            && self.unique_key == other.unique_key
            && (self.kind == other.kind || !(self.has(PER_KIND) || other.has(PER_KIND)))
    }

    /// It is a dead letter, a forwarded result, or was restored or redriven to another queue. It has the labels of its original.
    fn is_copy(&self) -> bool {
        self.id.contains('#') || self.has(RESTORED) || self.has("wharf.origin-id")
    }
}

/// What one watch has reported so far.
#[derive(Default)]
struct Replay<'a> {
    /// The watch started at the first revision.
    is_complete: bool,
    /// By creation revision, without the package whose change is being checked.
    packages: BTreeMap<u64, &'a Transition>,
    /// By creation revision: when the watch first saw a package, or saw it return with a dependency.
    entered: BTreeMap<u64, u64>,
    /// No later change can have happened before this time.
    earliest_us: u64,
    /// The earliest possible time of each lease, by revision of the settings, by group and by its own revision.
    starts: BTreeMap<(u64, Option<&'a str>), BTreeMap<u64, u64>>,
}

impl<'a> Replay<'a> {
    /// A lease that a batch worker releases before its handler has received it does not count against rate limits.
    fn refund_if_unstarted(&mut self, package: &Transition, batch_starts: &BTreeSet<u64>) {
        let Some(lease) = self.packages.get(&package.create_revision) else { return };
        if package.released && lease.worker == BATCH_WORKER && !batch_starts.contains(&lease.fence) {
            for starts in self.starts.values_mut() {
                starts.remove(&lease.revision);
            }
        }
    }

    fn step(
        &mut self,
        package: &'a Transition,
        settings: Option<&FlowSettings>,
        seen_us: u64,
        has_returned: bool,
    ) -> Vec<(&'static str, String)> {
        let before = self.packages.remove(&package.create_revision);
        if before.is_none_or(|before| before.state == "CANCELLED") {
            self.entered.insert(package.create_revision, package.revision);
        }
        self.earliest_us = self.earliest_us.max(package.number(SENT_US).unwrap_or_default());
        let mut found = Vec::new();
        if package.state == "LEASED" {
            found.extend([(UNIQUE_KEY, self.concurrent_key(package)), (DEPENDENCIES, self.early_start(package))]);
            if let Some(settings) = settings {
                found.push((KIND_LIMIT, self.excess_of_kind(package, settings)));
                found.push((
                    RATE_LIMIT,
                    self.excess_start(package.revision, (settings.revision, None), settings.rate, seen_us),
                ));
                if !package.group.is_empty() {
                    let bucket = (settings.revision, Some(package.group.as_str()));
                    found.push((
                        RATE_LIMIT,
                        self.excess_start(package.revision, bucket, settings.of_group(&package.group).1, seen_us),
                    ));
                    found.push((GROUP_ORDER, self.out_of_order(package, settings)));
                }
            }
        }
        if package.revision == package.create_revision && package.is_unfinished() {
            found.push((UNIQUE_KEY, self.duplicate_key(package)));
            if !package.is_copy() && !has_returned {
                found.extend([
                    (SUBMIT_ORDER, self.late_submit(package)),
                    (CALLBACK, self.wrong_callback(package)),
                    (SCHEDULE, self.repeated_occurrence(package)),
                    (OVERLAP, self.overlap(package)),
                ]);
            }
        }
        self.packages.insert(package.create_revision, package);
        found.into_iter().filter_map(|(invariant, problem)| Some((invariant, problem?))).collect()
    }

    fn in_queue(&self, queue: &'a str) -> impl DoubleEndedIterator<Item = &'a Transition> {
        self.packages.values().copied().filter(move |other| other.queue == queue)
    }

    fn excess_of_kind(&self, package: &'a Transition, settings: &FlowSettings) -> Option<String> {
        let limit = *settings.kind_concurrency.get(&package.kind)?;
        let leased =
            self.in_queue(&package.queue).filter(|other| other.kind == package.kind && other.state == "LEASED");
        (leased.count() >= limit as usize).then(|| format!("exceeds the limit of {limit} for kind {}", package.kind))
    }

    fn out_of_order(&self, package: &'a Transition, settings: &FlowSettings) -> Option<String> {
        let group = || self.in_queue(&package.queue).filter(|other| other.group == package.group);
        let limit = settings.of_group(&package.group).0 as usize;
        if limit > 0 && group().filter(|other| other.state == "LEASED").count() >= limit {
            return Some(format!("exceeds the group concurrency of {limit}"));
        }
        // It may have taken the position of an older package.
        if package.has(DEBOUNCED) {
            return None;
        }
        let blocks = |other: &Transition| match limit {
            1 => other.is_unfinished() || (settings.dead_blocks_group && other.state == "DEAD" && !other.moved),
            _ => other.state == "READY" && other.kind == package.kind,
        };
        // A restored package returns to its position, unless a replacement or a later dependency is in the way.
        let position = |package: &Transition| match package.has(RESTORED) {
            true => {
                group().find(|first| first.id == package.id && !first.has(RESTORED)).map(|first| first.create_revision)
            }
            false => Some(package.create_revision),
        };
        let latest = |other: &Transition| {
            // A dependent can return at the end of its queue, and so does a job that gets its id back.
            if !other.after.is_empty() {
                return self.entered[&other.create_revision];
            }
            position(other)
                .filter(|_| other.unique_key.is_empty() && !group().any(|record| record.id == other.id && record.moved))
                .unwrap_or(other.create_revision)
        };
        let own = position(package)?;
        let earlier = group().find(|other| latest(other) < own && blocks(other))?;
        Some(format!("started before {}, which is {}", earlier.id, earlier.state))
    }

    /// A lease was granted after every earlier package was sent, and before the watch reported it. Delays only widen
    /// that interval.
    fn excess_start(
        &mut self,
        revision: u64,
        bucket: (u64, Option<&'a str>),
        (rate, burst): (u32, u32),
        seen_us: u64,
    ) -> Option<String> {
        if rate == 0 {
            return None;
        }
        let starts = self.starts.entry(bucket).or_default();
        starts.insert(revision, self.earliest_us);
        starts.values().rev().zip(1..).find_map(|(from_us, count): (_, u64)| {
            let span_us = seen_us.saturating_sub(*from_us) + MARGIN_US;
            (count > u64::from(burst) + (span_us * u64::from(rate)).div_ceil(1_000_000))
                .then(|| format!("{count} starts in {} ms exceed {rate}/s with a burst of {burst}", span_us / 1_000))
        })
    }

    fn holders(&self, package: &'a Transition) -> impl Iterator<Item = &'a Transition> {
        self.in_queue(&package.queue).filter(move |other| other.shares_key_with(package) && other.is_unfinished())
    }

    fn concurrent_key(&self, package: &'a Transition) -> Option<String> {
        let holder = self.holders(package).find(|other| other.state == "LEASED")?;
        Some(format!("started while {} was leased with the same key", holder.id))
    }

    fn duplicate_key(&self, package: &'a Transition) -> Option<String> {
        // A debounced package may wait behind one that has started, and a restored one that waited does so again.
        // It also waits for one with another `unique_per_kind`, which it cannot replace.
        let may_wait_for = |other: &Transition| {
            other.fence != 0 || other.has(RESTORED) || other.has(PER_KIND) != package.has(PER_KIND)
        };
        let holder = self
            .holders(package)
            .find(|other| !((package.has(DEBOUNCED) || package.has(RESTORED)) && may_wait_for(other)))?;
        Some(format!("was created while {} held its key", holder.id))
    }

    fn early_start(&self, package: &'a Transition) -> Option<String> {
        package.after.iter().find_map(|key| {
            let dependency = self.in_queue(&key.queue).rfind(|other| other.id == key.id)?;
            (dependency.create_revision < package.create_revision && dependency.state != "COMPLETED")
                .then(|| format!("started while {key} was {}", dependency.state))
        })
    }

    fn late_submit(&self, package: &'a Transition) -> Option<String> {
        let sequence = package.number(SEQUENCE)?;
        let later = self
            .in_queue(&package.queue)
            .find(|other| other.group == package.group && other.number(SEQUENCE) > Some(sequence))?;
        Some(format!("was accepted after {}", later.id))
    }

    fn wrong_callback(&self, package: &'a Transition) -> Option<String> {
        let batch = package.labels.get("wharf.batch")?;
        // A dead letter counts as finished.
        let members = || self.packages.values().filter(|other| other.batch == *batch && !other.has("wharf.attempts"));
        if let Some(member) = members().find(|member| member.is_unfinished()) {
            return Some(format!("was created while {} was {}", member.id, member.state));
        }
        let seen = members().filter(|member| member.state == "COMPLETED").count() as u64;
        let counted = package.number("wharf.batch-completed").unwrap_or_default();
        (counted < seen || (self.is_complete && counted > seen))
            .then(|| format!("counts {counted} completed packages instead of {seen}"))
    }

    fn repeated_occurrence(&self, package: &'a Transition) -> Option<String> {
        let time = package.labels.get("wharf.scheduled-time")?;
        let earlier = self.runs(package).find(|other| other.labels.get("wharf.scheduled-time") == Some(time))?;
        Some(format!("repeats the package of revision {}", earlier.create_revision))
    }

    fn overlap(&self, package: &'a Transition) -> Option<String> {
        let earlier = self.runs(package).find(|other| other.is_unfinished() && !other.has(RESTORED))?;
        Some(format!("was created while {} was {}", earlier.id, earlier.state))
    }

    /// The other packages of the same schedule.
    fn runs(&self, package: &'a Transition) -> impl Iterator<Item = &'a Transition> {
        let name = package.labels.get("wharf.schedule");
        self.in_queue(&package.queue).filter(move |other| name.is_some() && other.labels.get("wharf.schedule") == name)
    }
}
