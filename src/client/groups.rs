//! [`Client`] methods for the limits and pauses of single groups.

use std::time::Duration;

use wharf_base::proto::v1::{PauseGroupRequest, ResumeGroupRequest, UpdateGroupRequest};

use super::call::Repeat;
use super::error::malformed;
use super::{Client, Error, Group, GroupLimits, GroupQuery, Groups};

fn required(group: Option<Group>) -> Result<Group, Error> {
    group.ok_or_else(|| malformed("the group is missing"))
}

impl Client {
    /// Changes a group's own limits. Those that are `None` stay as they are.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # async fn example(client: wharf_client::Client) -> Result<(), wharf_client::Error> {
    /// let limits = wharf_client::GroupLimits { concurrency: Some(20), ..Default::default() };
    /// client.set_group("reports", "acme", limits).await?;
    /// # Ok(()) }
    /// ```
    pub async fn set_group(&self, queue: &str, key: &str, limits: GroupLimits) -> Result<Group, Error> {
        self.update_group(queue, key, limits, false).await
    }

    /// Replaces a group's own limits. For those that are `None`, the queue's settings apply again.
    pub async fn reset_group(&self, queue: &str, key: &str, limits: GroupLimits) -> Result<Group, Error> {
        self.update_group(queue, key, limits, true).await
    }

    async fn update_group(&self, queue: &str, key: &str, limits: GroupLimits, reset: bool) -> Result<Group, Error> {
        let request = UpdateGroupRequest { queue: queue.to_owned(), key: key.to_owned(), limits: Some(limits), reset };
        required(self.call(Repeat::Safe, request).await?.group)
    }

    /// Stops the deliveries of a group for `duration`, or until it is resumed.
    pub async fn pause_group(&self, queue: &str, key: &str, duration: Option<Duration>) -> Result<Group, Error> {
        let duration = duration.map(wharf_base::proto::durations::duration);
        let request = PauseGroupRequest { queue: queue.to_owned(), key: key.to_owned(), duration };
        required(self.call(Repeat::Safe, request).await?.group)
    }

    /// Ends a group's pause, if it has one.
    pub async fn resume_group(&self, queue: &str, key: &str) -> Result<Group, Error> {
        let request = ResumeGroupRequest { queue: queue.to_owned(), key: key.to_owned() };
        required(self.call(Repeat::Safe, request).await?.group)
    }

    /// Returns the groups of a queue that have packages, limits or a pause, deepest first.
    pub async fn list_groups(&self, query: &GroupQuery) -> Result<Groups, Error> {
        self.call(Repeat::Read, query.clone()).await
    }
}
