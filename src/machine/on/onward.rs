//! Where results go (`forward_to`): to the queue of that name, or, if there is none, to everybody who wants what is published
//! under that subject. In the step that completes the package.
//!
//! Invariants: which of the two a name means is decided when the package is completed. Its package has paid for one copy of a result, so
//! nothing refuses that; further ones must find room in memory and in their command, or the completion is refused, to be sent again.

use wharf_base::types::{QueueName, State as Phase};

use crate::command::{NewPackage, Publish};
use crate::entry::{WrittenCompletion, WrittenPackage};
use crate::letters::{Label, STATE, letter_labels, result_of, under};
use crate::on::settle::Room;
use crate::on::submit::{Home, Verdict, cost};
use crate::payloads::FanOut;
use crate::state::Slot;
use crate::tables::ids::Named;
use crate::{Machine, Reject, Result, pattern};

/// What a completion sends on, checked: nothing can refuse it any more.
#[derive(Default)]
pub(super) struct Onward {
    copies: Vec<NewPackage>,
    /// As who listens hears it.
    published: Option<Box<Publish>>,
}

impl Machine {
    /// The result of this package, sent there, would come to somebody: to a queue, or to those of routes.
    pub fn leads(&self, to: &str, new: &NewPackage) -> bool {
        let result = || under(to, result_of(new));
        self.means_queue(to, result) || self.is_routed(to, result)
    }

    /// There is a queue of that name; or it is to be made, where queues are made as they are named, unless a route
    /// takes the result.
    fn means_queue(&self, to: &str, result: impl FnOnce() -> NewPackage) -> bool {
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
    pub(super) fn plan_onward(
        &mut self,
        slot: Slot,
        place: usize,
        op: &WrittenCompletion<'_>,
        room: &mut Room,
    ) -> Result<Onward> {
        let onward = self.onward(slot, op).map_err(|reject| match reject {
            Reject::BadField { problem, .. } => Reject::BadField {
                field: format!("completions[{place}].result"),
                problem: format!("cannot be published: {problem}"),
            },
            other => other,
        })?;
        let more = onward.copies.get(1..).unwrap_or_default();
        if more.is_empty() {
            return Ok(onward);
        }
        if room.copies == 0 || room.copied_bytes == 0 {
            return Err(Reject::TooManyCopies);
        }
        let bytes: u64 = more.iter().map(|copy| cost(&copy.into())).sum();
        let memory = more.iter().map(|copy| self.memory_cost_of(&copy.into())).sum();
        if !self.make_room_within(memory, self.completion_allowance(self.state.packages.at(slot))) {
            return Err(self.over_budget());
        }
        room.copies = room.copies.saturating_sub(more.len());
        room.copied_bytes = room.copied_bytes.saturating_sub(bytes);
        Ok(onward)
    }

    fn onward(&self, slot: Slot, op: &WrittenCompletion<'_>) -> Result<Onward> {
        let package = self.state.packages.at(slot);
        let Some(to) = package.body.forward_to() else { return Ok(Onward::default()) };
        let mut labels = letter_labels(package, false);
        labels.push((STATE.into(), Phase::Completed.as_str().into()));
        let mut result = NewPackage {
            id: package.body.id().to_string(),
            kind: package.body.kind().to_string(),
            payload: op.around.slice_ref(op.result),
            content_type: op.result_content_type.to_owned(),
            labels: labels.into_iter().map(|(key, value): Label| (key.into(), value.into())).collect(),
            priority: package.body.priority().map(u32::from),
            content_hash: package.content_hash,
            ..NewPackage::default()
        };
        if self.means_queue(to, || under(to, result.clone())) {
            result.queue = to.to_owned();
            return Ok(Onward { copies: vec![result], published: None });
        }
        if pattern::check_subject(to).is_err() {
            // The name of a queue that is gone.
            return Ok(Onward::default());
        }
        let publish = Publish { subject: to.to_owned(), package: Some(under(to, result)), ..Publish::default() };
        let copies = match self.copies(&publish) {
            // By now only who listens wants it, or nobody.
            Err(Reject::Unroutable { .. }) => Vec::new(),
            copies => copies?,
        };
        Ok(Onward { copies, published: Some(publish.into()) })
    }

    /// `end`: the number of the end that it tells of, which no other has.
    pub(super) fn send_onward(&mut self, onward: Onward, end: u64) {
        self.now.fan_out = onward.copies.first().and_then(|copy| FanOut::new(&copy.payload, onward.copies.len()));
        for copy in onward.copies {
            let Ok(name) = QueueName::parse(&copy.queue) else { continue };
            let Some(queue) = self.letter_box(&name) else { continue };
            let named = Named::from(&self.free_id(queue, &copy.id, end));
            self.obey(&WrittenPackage::of(&copy, named), Verdict::Take(Home::Queue(queue)));
        }
        self.now.fan_out = None;
        if let Some(publish) = onward.published.filter(|_| self.listens) {
            self.tell_listeners(&publish);
        }
    }
}
