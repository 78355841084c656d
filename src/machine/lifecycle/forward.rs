//! Where results go (`forward_to`): to the queue of that name, or, if there is none, to everybody who wants what is published
//! under that subject. In the step that completes the package.
//!
//! Invariants: which of the two a name means is decided when the package is completed. Its package has paid for one copy of a result, so
//! nothing refuses that; further ones must find room in memory and in their command, or the completion is refused, to be sent again.

use wharf_base::types::{QueueName, State as Phase, limits};

use crate::lifecycle::origin::Origin;
use crate::machine::Machine;
use crate::model::Slot;
use crate::model::command::{NewPackage, Publish};
use crate::model::entry::WrittenCompletion;
use crate::model::labels::{outcome_of, result_of, under};
use crate::model::options::cost;
use crate::model::payload::FanOut;
use crate::model::reject::{Reject, Result};
use crate::tables::pattern;

/// What a completion sends on, checked: nothing can refuse it any more.
#[derive(Default)]
pub(crate) struct Forwarding {
    copies: Vec<NewPackage>,
    /// As who listens hears it.
    published: Option<Box<Publish>>,
}

/// What the completions of one command may still make, so that it comes to an end.
pub(crate) struct CompletionLimits {
    pub children: usize,
    /// Of results that go to several queues, past the first of each. The last to find any room may go beyond.
    pub copies: usize,
    pub copied_bytes: u64,
}

impl Default for CompletionLimits {
    fn default() -> Self {
        let max = limits::MAX_PACKAGES_A_SUBMIT;
        Self { children: max, copies: max, copied_bytes: limits::MAX_PUBLISH_BYTES as u64 }
    }
}

impl Machine {
    /// The result of this package, sent there, would come to somebody: to a queue, or to those of routes.
    pub fn leads(&self, to: &str, new: &NewPackage) -> bool {
        let result = || under(to, result_of(new));
        self.resolves_to_queue(to, result) || self.is_routed(to, result)
    }

    /// There is a queue of that name; or it is to be made, where queues are made as they are named, unless a route
    /// takes the result.
    fn resolves_to_queue(&self, to: &str, result: impl FnOnce() -> NewPackage) -> bool {
        match self.index.queue(to) {
            Some(number) => !self.state.queues.at(number).deleting,
            None => {
                self.state.cluster.auto_create_queues && QueueName::parse(to).is_ok() && !self.is_routed(to, result)
            }
        }
    }

    /// A route takes the result, which is as it would be published. It is made only if a pattern matches.
    fn is_routed(&self, subject: &str, result: impl FnOnce() -> NewPackage) -> bool {
        if pattern::check_subject(subject).is_err() {
            return false;
        }
        let names = self.index.patterns.matching(subject);
        if names.is_empty() {
            return false;
        }
        let result = result();
        names.into_iter().filter_map(|name| self.state.routes.get(name)).any(|route| route.takes(&result))
    }

    /// What is to become of the result of this package, if there is room for it.
    pub(crate) fn plan_forwarding(
        &mut self,
        slot: Slot,
        place: usize,
        op: &WrittenCompletion<'_>,
        room: &mut CompletionLimits,
    ) -> Result<Forwarding> {
        let forwarding = self.forwarding(slot, op).map_err(|reject| match reject {
            Reject::BadField { problem, .. } => Reject::BadField {
                field: format!("completions[{place}].result"),
                problem: format!("cannot be published: {problem}"),
            },
            other => other,
        })?;
        let more = forwarding.copies.get(1..).unwrap_or_default();
        if more.is_empty() {
            return Ok(forwarding);
        }
        if room.copies == 0 || room.copied_bytes == 0 {
            return Err(Reject::TooManyCopies);
        }
        let bytes: u64 = more.iter().map(|copy| cost(&copy.into())).sum();
        let memory = more.iter().map(|copy| self.size_of(&copy.into()).memory).sum();
        if !self.reserve_memory_within(memory, self.completion_allowance(self.state.packages.at(slot))) {
            return Err(self.over_budget());
        }
        room.copies = room.copies.saturating_sub(more.len());
        room.copied_bytes = room.copied_bytes.saturating_sub(bytes);
        Ok(forwarding)
    }

    fn forwarding(&self, slot: Slot, op: &WrittenCompletion<'_>) -> Result<Forwarding> {
        let package = self.state.packages.at(slot);
        let Some(to) = package.body.forward_to() else { return Ok(Forwarding::default()) };
        let mut result = NewPackage {
            payload: op.around.slice_ref(op.result),
            content_type: op.result_content_type.to_owned(),
            ..outcome_of(package, Phase::Completed)
        };
        if self.resolves_to_queue(to, || under(to, result.clone())) {
            result.queue = to.to_owned();
            return Ok(Forwarding { copies: vec![result], published: None });
        }
        if pattern::check_subject(to).is_err() {
            // The name of a queue that is gone.
            return Ok(Forwarding::default());
        }
        let publish = Publish { subject: to.to_owned(), package: Some(under(to, result)), ..Publish::default() };
        let copies = match self.copies(&publish) {
            // By now only who listens wants it, or nobody.
            Err(Reject::Unroutable { .. }) => Vec::new(),
            copies => copies?,
        };
        Ok(Forwarding { copies, published: Some(publish.into()) })
    }

    /// `end`: the number of the end that it tells of, which no other has.
    pub(crate) fn forward(&mut self, forwarding: Forwarding, end: u64) {
        self.pending.fan_out =
            forwarding.copies.first().and_then(|copy| FanOut::new(&copy.payload, forwarding.copies.len()));
        for copy in forwarding.copies {
            let Ok(name) = QueueName::parse(&copy.queue) else { continue };
            let Some(queue) = self.destination_queue(&name) else { continue };
            self.admit_derived(Origin::Forward, queue, &copy, end).expect("its capacity was reserved");
        }
        self.pending.fan_out = None;
        if let Some(publish) = forwarding.published.filter(|_| self.listens) {
            self.notify_listeners(&publish);
        }
    }
}
