//! Selects the packages of a backup that restoring a queue submits again.

use std::sync::Arc;

use bytes::Bytes;
use wharf_base::proto::internal::new_package::{Expiry, Schedule};
use wharf_base::types::State as Phase;
use wharf_base::types::stored::StoredPayload;

use crate::machine::Machine;
use crate::model::command::{Flow, NewPackage, PackageRef, RestoredResult};
use crate::model::package::Package;
use crate::model::reject::Result;

impl Package {
    /// What to submit it with again: its keys and dependencies, but not its batch.
    pub fn flow(&self) -> Option<Flow> {
        let text = |key: Option<&Arc<str>>| key.map(ToString::to_string).unwrap_or_default();
        let after = self.each_input().filter(|input| !input.is_predecessor);
        let after = after.map(|input| PackageRef {
            queue: input.queue.to_string(),
            id: input.id.to_string(),
            completed: (input.awaits == 0).then(|| RestoredResult {
                result: input.result.to_bytes(),
                content_type: text(input.content_type.as_ref()),
                omitted: input.omitted,
            }),
        });
        let after = after.collect();
        let flow =
            Flow { group: text(self.body.group()), unique: text(self.body.unique_key()), after, ..Flow::default() };
        Some(flow).filter(|flow| *flow != Flow::default())
    }
}

impl Machine {
    /// The unfinished packages of a queue in their order, and with `dead` its dead ones, as they would be submitted. One
    /// whose payload is in a file comes with its location instead.
    pub fn to_restore(
        &self,
        queue: &str,
        dead: bool,
    ) -> Result<impl Iterator<Item = (NewPackage, Option<&StoredPayload>)>> {
        let queue_index = self.index.of_queue(self.queue_no(queue)?);
        let packages = queue_index.by_seq.from(0).map(|(_, slot)| (slot, self.state.packages.at(slot)));
        let wanted = packages.filter(move |(slot, package)| match package.phase {
            Phase::Dead => dead && !package.moved(),
            // Of two packages with one unique key, the debounced one supersedes the one that was running.
            phase => {
                !phase.is_finished()
                    && self.holder_of(package.queue, package.body.unique_key()).is_none_or(|latest| latest == *slot)
            }
        });
        Ok(wanted.map(|(_, package)| {
            let body = &package.body;
            let new = NewPackage {
                queue: body.queue().to_string(),
                id: body.id().to_string(),
                kind: body.kind().to_string(),
                payload: if body.stored().is_some() { Bytes::new() } else { body.share_payload() },
                content_type: body.content_type().to_owned(),
                labels: body.labels().iter().map(|(key, value)| (key.to_string(), value.to_string())).collect(),
                priority: body.priority().map(u32::from),
                schedule: body.not_before().map(|wall| Schedule::NotBeforeWall(wall.0)),
                expiry: body.expire().map(|wall| Expiry::ExpireWall(wall.0)),
                max_attempts: body.max_attempts(),
                content_hash: package.content_hash,
                reply_to: body.reply_to().map(ToString::to_string).unwrap_or_default(),
                forward_to: body.forward_to().unwrap_or_default().to_owned(),
                forward_heard: false,
                flow: package.flow().map(Box::new),
            };
            (new, body.stored())
        }))
    }
}
