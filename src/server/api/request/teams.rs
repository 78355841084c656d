//! Attributes a call's commands, and the queues that they create, to its team.

use std::collections::BTreeSet;
use std::time::Duration;

use wharf_base::types::{QueueName, limits};
use wharf_machine::command::{ChargeQueues, Command, NewPackage, OnBehalf, Op, Replace, Restore, SendMessage, Submit};

use super::{Call, Check};
use crate::raft::Team;
use crate::raft::handle::{Lane, ProposeError};

impl Call {
    /// Whose turn a command takes: its principal's, or without authentication that of its first package's namespace.
    pub(crate) fn team(&self, op: &Op) -> Team {
        Team::named(match op {
            _ if self.grant().is_enforced() => self.grant().name(),
            Op::Submit(Submit { packages, .. }) | Op::Restore(Restore { packages, .. }) => {
                packages.first().map_or("", |package| QueueName::namespace_of(&package.queue))
            }
            Op::Replace(Replace { replacement: Some(new), .. })
            | Op::SendMessage(SendMessage { start: Some(new), .. }) => QueueName::namespace_of(&new.queue),
            _ => "",
        })
    }

    pub(crate) fn on_behalf(&self, op: Op, invalid_for: Vec<String>) -> Op {
        let (principal, command) = (self.grant().name().to_owned(), Some(Command { op: Some(op) }.into()));
        Op::OnBehalf(OnBehalf { principal, is_admin: self.grant().is_admin(), command, invalid_for }.into())
    }
}

impl Check<'_> {
    /// Makes the private queues that these packages or `more` would create count against the caller's quotas.
    pub async fn charge_queues(self, packages: &[NewPackage], more: &[String]) -> Result<(), ProposeError> {
        let (Self { core, call }, principal) = (self, self.call.grant().name());
        if !call.grant().is_enforced() {
            return Ok(());
        }
        let names = packages.iter().flat_map(|new| [&new.queue, &new.reply_to, &new.forward_to]).chain(more);
        let private: BTreeSet<_> = names.filter(|name| QueueName::namespace_of(name) == "private").collect();
        let is_new = |queue: &&String| core.raft.view(|machine| machine.needs_charge(principal, queue));
        let queues: Vec<_> = private.into_iter().filter(is_new).cloned().collect();
        if !queues.is_empty() {
            let op = Some(Op::ChargeQueues(ChargeQueues { principal: principal.to_owned(), queues }));
            // A stream's call has no deadline for each request.
            core.raft
                .propose(Lane::Settle, Command { op }, Duration::from_millis(limits::PROPOSAL_DEADLINE_MS))
                .await?;
        }
        Ok(())
    }
}
