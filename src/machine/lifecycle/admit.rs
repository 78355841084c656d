//! New packages, of a `Submit` or a `Publish`, or the children of a completion; repeats, and every reason to refuse one.

use wharf_base::types::mutant::Mutant;
use wharf_base::types::{PackageId, QueueName, limits, mutant};

use crate::lifecycle::capacity::{NOTHING, Planned};
use crate::lifecycle::origin::Origin;
use crate::lifecycle::validate::{check_fields, check_rules, has_rules};
use crate::machine::Machine;
use crate::model::command::{Flow, PackageRef, Submitted};
use crate::model::entry::WrittenPackage;
use crate::model::reject::{Reject, Result};
use crate::model::settings::Settings;
use crate::model::{QueueNo, version};

/// The answer of a check.
pub(crate) enum Decision {
    /// Into this queue.
    Take(Target),
    Duplicate,
    /// This package has its unique key.
    Held(PackageId),
}

/// Where a package goes.
pub(crate) enum Target {
    Queue(QueueNo),
    /// One that has to be made.
    New(QueueName),
}

impl Machine {
    /// Would the package be taken beside those planned so far? Then it is one of them.
    pub(crate) fn check_planned<'a>(
        &self,
        origin: Origin,
        new: &'a WrittenPackage<'a>,
        planned: &mut Planned<'a>,
    ) -> Result<Decision> {
        let decision = self.check_new(origin, self.index.queue(new.queue), new, planned)?;
        if let Decision::Take(target) = &decision {
            self.plan(self.name_of(target), new, planned);
        }
        Ok(decision)
    }

    /// The same for one that is alone in its queue, which has this number if it is there.
    pub(crate) fn check_alone(
        &self,
        origin: Origin,
        number: Option<QueueNo>,
        new: &WrittenPackage<'_>,
        planned: &mut Planned<'_>,
    ) -> Result<Decision> {
        let decision = self.check_new(origin, number, new, planned)?;
        if let Decision::Take(target) = &decision {
            planned.new_queues += u64::from(matches!(target, Target::New(_)));
            planned.bytes += self.memory_cost_of(new);
        }
        Ok(decision)
    }

    /// `queue`: the number of its queue, if that is known already.
    #[inline(always)]
    pub(crate) fn submit_one(
        &mut self,
        origin: Origin,
        queue: Option<QueueNo>,
        new: &WrittenPackage<'_>,
    ) -> Result<Submitted> {
        let number = queue.or_else(|| self.index.queue(new.queue));
        let decision = self.check_new(origin, number, new, &NOTHING)?;
        if matches!(decision, Decision::Take(..)) && !self.reserve_memory(self.memory_cost_of(new)) {
            return Err(self.over_budget());
        }
        Ok(self.commit(new, decision))
    }

    fn name_of<'a>(&'a self, target: &'a Target) -> &'a QueueName {
        match target {
            Target::Queue(number) => &self.state.queues.at(*number).name,
            Target::New(name) => name,
        }
    }

    /// What was checked cannot fail any more.
    #[inline(always)]
    pub(crate) fn commit(&mut self, new: &WrittenPackage<'_>, decision: Decision) -> Submitted {
        let target = match decision {
            Decision::Take(target) => target,
            Decision::Duplicate => return Submitted { duplicate: true, holder: None },
            Decision::Held(holder) => return Submitted { duplicate: true, holder: Some(holder) },
        };
        let queue = match target {
            Target::Queue(queue) => queue,
            // One before it in the same command may have made it.
            Target::New(name) => match self.index.queue_by_name.get(&name) {
                Some(queue) => *queue,
                None => self.auto_create_queue(name),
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

    /// Would the package be taken? `number` is that of its queue, if that is there. Changes nothing.
    #[inline(always)]
    fn check_new(
        &self,
        origin: Origin,
        number: Option<QueueNo>,
        new: &WrittenPackage<'_>,
        planned: &Planned<'_>,
    ) -> Result<Decision> {
        let not_found = || Reject::QueueNotFound { queue: new.queue.to_owned() };
        let parsed;
        let name = match number {
            Some(number) => &self.state.queues.at(number).name,
            None => {
                parsed = QueueName::parse(new.queue).map_err(|_| not_found())?;
                &parsed
            }
        };
        check_fields(origin, new)?;
        if let Some(number) = number {
            if self.state.queues.at(number).deleting {
                return Err(not_found());
            }
            // A repeat is answered as the first time, whatever the queue's state is now.
            if mutant::is(Mutant::ForgetDuplicates) {
                return Ok(Decision::Take(Target::Queue(number)));
            }
            if let Some(content_hash) = self.content_hash_of(number, &new.named)
                && !matches!(origin, Origin::Restore(_))
            {
                return repeated(new, content_hash);
            }
        }
        if let Some(content_hash) = planned.queues.get(name).and_then(|queue| queue.ids.get(&new.named)) {
            return repeated(new, *content_hash);
        }
        if let Some(flow) = &new.more.flow
            && let Some(holder) = self.check_flow(origin, number, flow, planned)?
        {
            return Ok(Decision::Held(holder));
        }
        if !new.more.reply_to.is_empty() {
            self.check_reply(origin, &new.more.reply_to)?;
        }
        if !new.more.forward_to.is_empty() {
            self.check_forward(origin, new)?;
        }
        match number.map(|number| self.state.queues.at(number)) {
            Some(queue) if queue.sealed && !origin.is_within(number) && !mutant::is(Mutant::AcceptIntoSealed) => {
                return Err(Reject::QueueSealed { queue: name.to_string() });
            }
            Some(queue) => {
                if has_rules(&queue.settings) {
                    check_rules(&queue.settings, origin, new)?;
                }
                self.check_limits(number, &queue.settings, origin, new, name, planned)?;
            }
            None if !self.state.cluster.auto_create_queues => return Err(not_found()),
            None => {
                if !planned.queues.contains_key(name) {
                    self.check_queue_count(planned.new_queues)?;
                }
                self.check_limits(None, &Settings::default(), origin, new, name, planned)?;
            }
        }
        Ok(Decision::Take(number.map_or_else(|| Target::New(name.clone()), Target::Queue)))
    }

    /// Checks a new package's flow. Returns the package that makes it a duplicate, if there is one.
    #[inline(never)]
    pub(crate) fn check_flow(
        &self,
        origin: Origin,
        queue: Option<QueueNo>,
        flow: &Flow,
        planned: &Planned<'_>,
    ) -> Result<Option<PackageId>> {
        if self.state.version < version::SCHEDULING {
            return Err(Reject::VersionTooLow { needs: version::SCHEDULING, in_force: self.state.version });
        }
        for (field, len, max) in [
            ("group_key", flow.group.len(), limits::MAX_KEY_BYTES),
            ("unique_key", flow.unique.len(), limits::MAX_KEY_BYTES),
            ("after", flow.after.len(), limits::MAX_DEPENDENCIES),
        ] {
            if len > max {
                let problem = format!("has a length of {len}; the limit is {max}");
                return Err(Reject::BadField { field: format!("{origin}.{field}"), problem });
            }
        }
        if let Some(holder) = queue.and_then(|queue| self.duplicate_of(queue, flow)) {
            return Ok(Some(holder));
        }
        self.check_joining(&flow.batch)?;
        flow.after
            .iter()
            .filter(|after| after.completed.is_none())
            .try_for_each(|after| self.check_dependency(after, planned))?;
        Ok(None)
    }

    pub(crate) fn check_dependency(&self, after: &PackageRef, planned: &Planned<'_>) -> Result<()> {
        let named = after.id.as_str().into();
        if planned.has(&after.queue, &named) || self.content_hash_of(self.queue_no(&after.queue)?, &named).is_some() {
            return Ok(());
        }
        Err(Reject::PackageNotFound { queue: after.queue.clone(), id: after.id.clone() })
    }
}

fn repeated(new: &WrittenPackage<'_>, content_hash: u64) -> Result<Decision> {
    if content_hash == new.content_hash {
        Ok(Decision::Duplicate)
    } else {
        Err(Reject::IdConflict { queue: new.queue.to_owned(), id: new.named.id.to_string() })
    }
}
