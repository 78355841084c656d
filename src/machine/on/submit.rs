//! New packages, of a `Submit` or a `Publish`, or the children of a completion; repeats, and every reason to refuse one.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::Arc;

use wharf_base::types::mutant::{self, Mutant};
use wharf_base::types::{PackageId, QueueName, State as Phase, limits};

use crate::command::{NewPackage, Submitted};
use crate::entry::WrittenPackage;
use crate::letters::SUBJECT;
use crate::life::{has_options, is_profile_of, options_of};
use crate::reject::{Rule, Violation};
use crate::settings::Settings;
use crate::state::{OVERHEAD_BYTES, QueueNo, Slot};
use crate::tables::ids::Named;
use crate::view::{LABEL_BYTES, PackageBody, Profile};
use crate::{Machine, Reject, Reply, Result, overhead, pattern, scheduling};

/// What an atomic submit would take so far.
#[derive(Default)]
pub(crate) struct Planned<'a> {
    queues: BTreeMap<QueueName, PlannedQueue<'a>>,
    /// Queues that would be made on the way.
    new_queues: u64,
    /// What counts against the memory budget.
    bytes: u64,
    /// By how much they may exceed the memory budget.
    allowance: u64,
}

/// Most packages are taken each for itself.
static NOTHING: Planned<'static> = Planned { queues: BTreeMap::new(), new_queues: 0, bytes: 0, allowance: 0 };

#[derive(Default)]
struct PlannedQueue<'a> {
    /// With their content.
    ids: BTreeMap<&'a Named, u64>,
    /// Those that the queue does not know yet.
    new_kinds: BTreeSet<&'a str>,
    bytes: u64,
}

/// Who submits a package, for what may refuse it and what a refusal names.
#[derive(Clone, Copy)]
pub(crate) enum Door {
    /// A client, as this one of its call.
    Client(usize),
    /// The same from a backup: a tombstone of its id does not count.
    Restore(usize),
    /// A client, under a subject.
    Publisher,
    /// A worker, as this child of this completion, of a package in this queue.
    Child { completion: usize, place: usize, parent: QueueNo },
}

/// The answer of a check.
pub(crate) enum Verdict {
    /// Into this queue.
    Take(Home),
    Duplicate,
    /// This package has its unique key.
    Held(PackageId),
}

/// Where a package goes.
pub(crate) enum Home {
    Queue(QueueNo),
    /// One that has to be made.
    New(QueueName),
}

impl Machine {
    pub(crate) fn on_submit(&mut self, packages: &[WrittenPackage<'_>], atomic: bool) -> Result<Reply> {
        if packages.len() > limits::MAX_PACKAGES_A_SUBMIT {
            let (most, count) = (limits::MAX_PACKAGES_A_SUBMIT, packages.len());
            return Err(Reject::BadField {
                field: "packages".to_owned(),
                problem: format!("has {count} items; the limit is {most}"),
            });
        }
        let queue = self.same_queue(packages);
        let each = packages.iter().enumerate();
        if !atomic {
            let taken = each.map(|(place, new)| {
                queue.inspect(|queue| self.warm_submit(*queue, packages, place));
                self.submit_one(Door::Client(place), queue, new)
            });
            return Ok(Reply::Submitted(taken.collect()));
        }
        // All are checked against the state and each other; then nothing can refuse one of them.
        let mut planned = Planned::default();
        let mut verdicts = Vec::with_capacity(packages.len());
        for (place, new) in each {
            queue.inspect(|queue| self.warm_submit(*queue, packages, place));
            match self.check_planned(Door::Client(place), new, &mut planned) {
                Ok(verdict) => verdicts.push(verdict),
                Err(cause) => return Err(Reject::AtomicRefused { index: place as u32, cause: Box::new(cause) }),
            }
        }
        if !self.make_room(planned.bytes) {
            let cause = Box::new(self.over_budget());
            return Err(Reject::AtomicRefused { index: 0, cause });
        }
        let taken = packages.iter().zip(verdicts).map(|(new, verdict)| Ok(self.obey(new, verdict)));
        Ok(Reply::Submitted(taken.collect()))
    }

    /// The queue of them all, if there are several of one queue and it is there: no submit removes it.
    fn same_queue(&self, packages: &[WrittenPackage<'_>]) -> Option<QueueNo> {
        let [first, others @ ..] = packages else { return None };
        let same = !others.is_empty()
            && others.iter().all(|new| std::ptr::eq(new.queue, first.queue) || new.queue == first.queue);
        if same { self.index.queue(first.queue) } else { None }
    }

    /// Would all children of a completion be taken? Then [`Machine::obey`] has to follow, before anything else.
    pub(super) fn check_children(
        &mut self,
        parent: Slot,
        completion: usize,
        children: &[WrittenPackage<'_>],
    ) -> Result<Vec<Verdict>> {
        let parent = self.state.packages.at(parent);
        let mut planned = Planned { allowance: self.completion_allowance(parent), ..Planned::default() };
        let parent = parent.queue;
        let mut verdicts = Vec::with_capacity(children.len());
        for (place, new) in children.iter().enumerate() {
            match self.check_planned(Door::Child { completion, place, parent }, new, &mut planned) {
                Ok(verdict) => verdicts.push(verdict),
                // The fault is not the child's: it will do later.
                Err(cause @ (Reject::MemoryBudget { .. } | Reject::DedupBudget { .. })) => return Err(cause),
                Err(cause) => return Err(Reject::ChildRejected { index: place as u32, cause: Box::new(cause) }),
            }
        }
        if !self.make_room_within(planned.bytes, planned.allowance) {
            return Err(self.over_budget());
        }
        Ok(verdicts)
    }

    /// Would the package be taken beside those planned so far? Then it is one of them.
    fn check_planned<'a>(&self, door: Door, new: &'a WrittenPackage<'a>, planned: &mut Planned<'a>) -> Result<Verdict> {
        let verdict = self.check_new(door, self.index.queue(new.queue), new, planned)?;
        if let Verdict::Take(home) = &verdict {
            self.plan(self.name_of(home), new, planned);
        }
        Ok(verdict)
    }

    /// The same for one that is alone in its queue, which has this number if it is there.
    pub(super) fn check_alone(
        &self,
        door: Door,
        number: Option<QueueNo>,
        new: &WrittenPackage<'_>,
        planned: &mut Planned<'_>,
    ) -> Result<Verdict> {
        let verdict = self.check_new(door, number, new, planned)?;
        if let Verdict::Take(home) = &verdict {
            planned.new_queues += u64::from(matches!(home, Home::New(_)));
            planned.bytes += self.memory_cost_of(new);
        }
        Ok(verdict)
    }

    pub(crate) fn on_restore(&mut self, packages: &[WrittenPackage<'_>]) -> Result<Reply> {
        let each = packages.iter().take(limits::MAX_PACKAGES_A_SUBMIT).enumerate().map(|(place, new)| {
            let number = self.queue_no(new.queue)?;
            let is_done = self.find_grave(number, &new.named).is_some_and(|grave| grave.phase == Phase::Completed);
            if is_done || self.find(number, &new.named).is_some() {
                return Ok(Submitted { duplicate: true, holder: None });
            }
            self.submit_one(Door::Restore(place), Some(number), new)
        });
        Ok(Reply::Submitted(each.collect()))
    }

    /// `queue`: the number of its queue, if that is known already.
    #[inline(always)]
    pub(crate) fn submit_one(
        &mut self,
        door: Door,
        queue: Option<QueueNo>,
        new: &WrittenPackage<'_>,
    ) -> Result<Submitted> {
        let number = queue.or_else(|| self.index.queue(new.queue));
        let verdict = self.check_new(door, number, new, &NOTHING)?;
        if matches!(verdict, Verdict::Take(..)) && !self.make_room(self.memory_cost_of(new)) {
            return Err(self.over_budget());
        }
        Ok(self.obey(new, verdict))
    }

    #[inline(always)]
    pub(crate) fn memory_cost_of(&self, new: &WrittenPackage<'_>) -> u64 {
        self.memory_cost(cost(new), new.payload.len()) + self.counted(overhead::of_new(new))
    }

    fn name_of<'a>(&'a self, home: &'a Home) -> &'a QueueName {
        match home {
            Home::Queue(number) => &self.state.queues.at(*number).name,
            Home::New(name) => name,
        }
    }

    fn plan<'a>(&self, name: &QueueName, new: &'a WrittenPackage<'a>, planned: &mut Planned<'a>) {
        let number = self.index.queue_by_name.get(name);
        if number.is_none() && !planned.queues.contains_key(name) {
            planned.new_queues += 1;
        }
        let known = number.is_some_and(|number| self.index.line(*number).kinds.contains_key(new.kind));
        let queue = planned.queues.entry(name.clone()).or_default();
        queue.ids.insert(&new.named, new.content_hash);
        queue.bytes += cost(new);
        if !known {
            queue.new_kinds.insert(new.kind);
        }
        planned.bytes += self.memory_cost_of(new);
    }

    /// What was checked cannot fail any more.
    #[inline(always)]
    pub(crate) fn obey(&mut self, new: &WrittenPackage<'_>, verdict: Verdict) -> Submitted {
        let home = match verdict {
            Verdict::Take(home) => home,
            Verdict::Duplicate => return Submitted { duplicate: true, holder: None },
            Verdict::Held(holder) => return Submitted { duplicate: true, holder: Some(holder) },
        };
        let queue = match home {
            Home::Queue(queue) => queue,
            // One before it in the same command may have made it.
            Home::New(name) => match self.index.queue_by_name.get(&name) {
                Some(queue) => *queue,
                None => self.make_named_queue(name),
            },
        };
        let profile = self.profile_of(queue, new);
        if let Some(flow) = &new.more.flow {
            return self.insert_related(queue, new, flow, profile);
        }
        let body = self.body_of(new, profile);
        self.insert_as(new.named.hash, queue, body, new.content_hash, None);
        Submitted::default()
    }

    #[inline(always)]
    pub(crate) fn body_of(&self, new: &WrittenPackage<'_>, profile: Arc<Profile>) -> PackageBody {
        let priority = new.more.priority.map(|priority| priority.min(limits::MAX_PRIORITY) as u8);
        let (id, now) = (new.named.id.clone(), self.state.wall);
        match self.now.fan_out.as_ref().and_then(|fan_out| fan_out.share(new.payload)) {
            Some(shared) => PackageBody::external(profile, id, priority, now, triomphe::ArcUnion::from_second(shared)),
            None => PackageBody::new(profile, id, priority, now, new.payload),
        }
    }

    /// What the package has in common with others of its queue, shared with them where that is easily seen: it takes
    /// more room than what is left of a package that has ended.
    #[inline(always)]
    fn profile_of(&self, queue: QueueNo, new: &WrittenPackage<'_>) -> Arc<Profile> {
        let line = self.index.line(queue);
        let plain = line.kinds.get(new.kind).map(|kind| &kind.profile);
        if let Some(plain) = plain.filter(|_| !has_options(new)) {
            return plain.clone();
        }
        // Who sets options mostly sets them as before.
        let last = line.roll.last().map(|(_, slot)| self.state.packages.at(slot).body.profile());
        if let Some(last) = last.filter(|last| is_profile_of(last, new)) {
            return last.clone();
        }
        let options = options_of(new, self.state.wall);
        match plain {
            Some(plain) => plain.with(options),
            None => {
                let (queue, kind) = (self.state.queues.at(queue).name.clone(), Arc::from(new.kind));
                Arc::new(Profile { queue, kind, options })
            }
        }
    }

    /// Would the package be taken? `number` is that of its queue, if that is there. Changes nothing.
    #[inline(always)]
    fn check_new(
        &self,
        door: Door,
        number: Option<QueueNo>,
        new: &WrittenPackage<'_>,
        planned: &Planned<'_>,
    ) -> Result<Verdict> {
        let not_found = || Reject::QueueNotFound { queue: new.queue.to_owned() };
        let parsed;
        let name = match number {
            Some(number) => &self.state.queues.at(number).name,
            None => {
                parsed = QueueName::parse(new.queue).map_err(|_| not_found())?;
                &parsed
            }
        };
        check_fields(door, new)?;
        if let Some(number) = number {
            if self.state.queues.at(number).deleting {
                return Err(not_found());
            }
            // A repeat is answered as the first time, whatever the queue's state is now.
            if mutant::is(Mutant::ForgetDuplicates) {
                return Ok(Verdict::Take(Home::Queue(number)));
            }
            if let Some(content_hash) = self.content_under(number, &new.named)
                && !matches!(door, Door::Restore(_))
            {
                return repeated(new, content_hash);
            }
        }
        if let Some(content_hash) = planned.queues.get(name).and_then(|queue| queue.ids.get(&new.named)) {
            return repeated(new, *content_hash);
        }
        if let Some(flow) = &new.more.flow
            && let Some(holder) = self.check_flow(door, number, flow, planned)?
        {
            return Ok(Verdict::Held(holder));
        }
        if !new.more.reply_to.is_empty() {
            self.check_reply(door, &new.more.reply_to)?;
        }
        if !new.more.forward_to.is_empty() {
            self.check_forward(door, new)?;
        }
        match number.map(|number| self.state.queues.at(number)) {
            Some(queue) if queue.sealed && !door.is_within(number) && !mutant::is(Mutant::AcceptIntoSealed) => {
                return Err(Reject::QueueSealed { queue: name.to_string() });
            }
            Some(queue) => {
                if has_rules(&queue.settings) {
                    check_rules(&queue.settings, door, new)?;
                }
                self.check_limits(number, &queue.settings, door, new, name, planned)?;
            }
            None if !self.state.cluster.auto_create_queues => return Err(not_found()),
            None => {
                if !planned.queues.contains_key(name) {
                    self.check_queue_count(planned.new_queues)?;
                }
                self.check_limits(None, &Settings::default(), door, new, name, planned)?;
            }
        }
        Ok(Verdict::Take(number.map_or_else(|| Home::New(name.clone()), Home::Queue)))
    }

    /// Checks a package that will be submitted later, as the field `field` of a request.
    pub(crate) fn check_template(&self, field: &str, package: &NewPackage, settings: &Settings) -> Result<()> {
        let named = NewPackage { id: "template".to_owned(), ..package.clone() };
        let new = WrittenPackage::from(&named);
        let rename = |path: String| path.replacen("packages[0]", field, 1);
        let most = settings.max_payload.min(limits::MAX_TEMPLATE_PAYLOAD_BYTES as u64);
        if package.payload.len() as u64 > most {
            let problem = format!("is {} bytes; the limit is {most}", package.payload.len());
            return Err(Reject::BadField { field: format!("{field}.payload"), problem });
        }
        match check_fields(Door::Client(0), &new).and_then(|()| check_rules(settings, Door::Client(0), &new)) {
            Err(Reject::BadField { field, problem }) => Err(Reject::BadField { field: rename(field), problem }),
            Err(Reject::Invalid { queue, violations }) => {
                let violations =
                    violations.into_iter().map(|broken| Violation { field: rename(broken.field), ..broken });
                Err(Reject::Invalid { queue, violations: violations.collect() })
            }
            other => other,
        }
    }

    /// Where word of its end is to go must be there.
    fn check_reply(&self, door: Door, name: &str) -> Result<()> {
        let parsed = QueueName::parse(name)
            .map_err(|error| Reject::BadField { field: format!("{door}.reply_to"), problem: error.to_string() })?;
        let number = self.index.queue_by_name.get(&parsed);
        let there = match number {
            Some(number) => !self.state.queues.at(*number).deleting,
            None => self.state.cluster.auto_create_queues,
        };
        if there { Ok(()) } else { Err(Reject::QueueNotFound { queue: parsed.to_string() }) }
    }

    /// Somebody must want its result.
    fn check_forward(&self, door: Door, new: &WrittenPackage<'_>) -> Result<()> {
        let to = pattern::destination(&new.more.forward_to)
            .map_err(|problem| Reject::BadField { field: format!("{door}.forward_to"), problem })?;
        if new.more.forward_heard || self.leads(&to, &new.bare()) {
            Ok(())
        } else {
            Err(Reject::ForwardToNobody { to })
        }
    }

    #[inline(always)]
    fn check_limits(
        &self,
        number: Option<QueueNo>,
        settings: &Settings,
        door: Door,
        new: &WrittenPackage<'_>,
        name: &QueueName,
        planned: &Planned<'_>,
    ) -> Result<()> {
        if mutant::is(Mutant::IgnoreLimits) {
            return Ok(());
        }
        let size = new.payload.len() as u64;
        if size > settings.max_payload {
            return Err(Reject::BadField {
                field: format!("{door}.payload"),
                problem: format!("is {size} bytes; the queue's max_payload is {}", settings.max_payload),
            });
        }
        let (mut count, mut bytes, mut kinds, mut known) = (0, 0, 0, false);
        if let Some(number) = number {
            let line = self.index.line(number);
            count = line.counted();
            bytes = line.bytes;
            kinds = line.kinds.len();
            known = line.kinds.contains_key(new.kind);
        }
        if let Some(planned) = planned.queues.get(name) {
            count += planned.ids.len() as u64;
            bytes += planned.bytes;
            kinds += planned.new_kinds.len();
            known |= planned.new_kinds.contains(new.kind);
        }
        let full = |limit, unit| Reject::QueueFull { queue: name.to_string(), limit, unit };
        let cost = cost(new);
        // Work that is under way must be able to end: its children take its place.
        let capped = !matches!(door, Door::Child { .. });
        if capped && count >= settings.max_packages {
            return Err(full(settings.max_packages, "packages"));
        }
        if capped && bytes.saturating_add(cost) > settings.max_bytes {
            return Err(full(settings.max_bytes, "bytes"));
        }
        if !known && kinds >= limits::MAX_KINDS_A_QUEUE {
            return Err(Reject::TooManyKinds { queue: name.to_string(), limit: limits::MAX_KINDS_A_QUEUE as u64 });
        }
        if self.index.tombstones >= self.dedup_budget() {
            return Err(Reject::DedupBudget { limit: self.dedup_budget() });
        }
        let budget = self.memory_budget();
        let cost = self.memory_cost(cost, new.payload.len()) + self.counted(overhead::of_new(new));
        if self.memory_needed().saturating_add(planned.bytes).saturating_add(cost)
            > budget.saturating_add(planned.allowance)
        {
            return Err(Reject::MemoryBudget { limit_bytes: budget });
        }
        Ok(())
    }
}

impl Planned<'_> {
    /// Whether an earlier package of the same request has this id.
    pub(crate) fn has(&self, queue: &str, named: &Named) -> bool {
        self.queues.get(queue).is_some_and(|queue| queue.ids.contains_key(named))
    }

    pub(super) fn bytes(&self) -> u64 {
        self.bytes
    }
}

impl Door {
    /// Is it opened from within this queue?
    fn is_within(self, queue: Option<QueueNo>) -> bool {
        matches!(self, Door::Child { parent, .. } if Some(parent) == queue)
    }
}

/// The package's path in the call.
impl fmt::Display for Door {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Door::Client(place) | Door::Restore(place) => write!(f, "packages[{place}]"),
            Door::Publisher => f.write_str("package"),
            Door::Child { completion, place, .. } => write!(f, "completions[{completion}].children[{place}]"),
        }
    }
}

/// Bytes that the package will count against budgets.
#[inline(always)]
pub(crate) fn cost(new: &WrittenPackage<'_>) -> u64 {
    let more = &new.more;
    let labels: usize = more.labels.iter().map(|(key, value)| key.len() + value.len() + LABEL_BYTES).sum();
    let options = new.content_type.len() + labels + more.reply_to.len() + more.forward_to.len();
    let options = options + more.flow.as_deref().map_or(0, scheduling::flow_bytes);
    (new.payload.len() + new.named.id.len() + options + OVERHEAD_BYTES) as u64
}

fn repeated(new: &WrittenPackage<'_>, content_hash: u64) -> Result<Verdict> {
    if content_hash == new.content_hash {
        Ok(Verdict::Duplicate)
    } else {
        Err(Reject::IdConflict { queue: new.queue.to_owned(), id: new.named.id.to_string() })
    }
}

fn has_rules(settings: &Settings) -> bool {
    [&settings.allowed_kinds, &settings.allowed_content_types, &settings.required_labels]
        .iter()
        .any(|rule| !rule.names.is_empty())
}

/// What the queue asks of packages, but for its schema, which is not the machine's.
fn check_rules(settings: &Settings, door: Door, new: &WrittenPackage<'_>) -> Result<()> {
    let mut violations = Vec::new();
    let mut broken = |rule, field: &str, problem| {
        violations.push(Violation { rule, field: format!("{door}.{field}"), problem });
    };
    let kinds = &settings.allowed_kinds.names;
    if !kinds.is_empty() && !kinds.iter().any(|kind| kind == new.kind) {
        broken(Rule::Kind, "kind", format!("must be one of {}, got `{}`", listed(kinds), new.kind));
    }
    let types = &settings.allowed_content_types.names;
    if !types.is_empty()
        && !types.iter().any(|allowed| bare_type(allowed).eq_ignore_ascii_case(bare_type(new.content_type)))
    {
        let problem = format!("must be one of {}, got `{}`", listed(types), new.content_type);
        broken(Rule::ContentType, "content_type", problem);
    }
    // What is published gets its subject as a label once it is taken.
    let published = |label: &str| matches!(door, Door::Publisher) && label == SUBJECT;
    for label in &settings.required_labels.names {
        if !new.more.labels.contains_key(label) && !published(label) {
            broken(Rule::Label, "labels", format!("must have `{label}`"));
        }
    }
    violations.truncate(limits::MAX_VIOLATIONS);
    if violations.is_empty() || mutant::is(Mutant::OpenDoor) {
        return Ok(());
    }
    Err(Reject::Invalid { queue: new.queue.to_owned(), violations })
}

/// A content type without its parameters.
fn bare_type(content_type: &str) -> &str {
    content_type.split(';').next().unwrap_or_default().trim_ascii()
}

/// The first of them, for people.
fn listed(names: &[String]) -> String {
    const SHOWN: usize = 5;
    let mut text: Vec<_> = names.iter().take(SHOWN).map(|name| format!("`{name}`")).collect();
    if names.len() > SHOWN {
        text.push(format!("{} more", names.len() - SHOWN));
    }
    text.join(", ")
}

/// What the machine itself depends on; the API checks the same and more.
#[inline(always)]
pub(super) fn check_fields(door: Door, new: &WrittenPackage<'_>) -> Result<()> {
    let bad = |field: &str, problem: String| Err(Reject::BadField { field: format!("{door}.{field}"), problem });
    let (id, more) = (&new.named.id, &new.more);
    if id.is_empty() || id.len() > limits::MAX_ID_BYTES {
        return bad("id", format!("must be 1 to {} bytes, got {}", limits::MAX_ID_BYTES, id.len()));
    }
    for (field, text) in [("kind", new.kind), ("content_type", new.content_type)] {
        if text.len() > limits::MAX_WORD_BYTES {
            return bad(field, format!("is {} bytes; the limit is {}", text.len(), limits::MAX_WORD_BYTES));
        }
    }
    if let Some(priority) = more.priority
        && priority > limits::MAX_PRIORITY
    {
        return bad("priority", format!("must be 0 to {}, got {priority}", limits::MAX_PRIORITY));
    }
    if more.max_attempts == Some(0) {
        return bad("max_attempts", "must be at least 1".to_owned());
    }
    if more.labels.is_empty() {
        return Ok(());
    }
    check_labels(&more.labels).or_else(|problem| bad("labels", problem))
}

/// Labels of a package or a worker; the error is the problem.
pub(crate) fn check_labels(labels: &BTreeMap<String, String>) -> std::result::Result<(), String> {
    if labels.len() > limits::MAX_LABELS {
        return Err(format!("has {} entries; the limit is {}", labels.len(), limits::MAX_LABELS));
    }
    for (key, value) in labels {
        if key.is_empty() || key.len() > limits::MAX_LABEL_KEY_BYTES {
            return Err(format!("a key must be 1 to {} bytes", limits::MAX_LABEL_KEY_BYTES));
        }
        if value.len() > limits::MAX_LABEL_VALUE_BYTES {
            return Err(format!("a value must be at most {} bytes", limits::MAX_LABEL_VALUE_BYTES));
        }
    }
    Ok(())
}
