//! Cluster membership methods of [`Client`].

use wharf_base::proto::v1::{
    AddMemberRequest, AddStandbyRequest, PromoteMemberRequest, RemoveMemberRequest, SafeToStopRequest,
    SetPriorityRequest,
};

use super::call::Repeat;
use super::{Client, Error, Member};

/// The result of a membership change.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Changed {
    /// The members after the change.
    pub members: Vec<Member>,
    /// False if the membership was already as requested.
    pub changed: bool,
}

/// The result of [`Client::safe_to_stop`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SafeToStop {
    /// Whether the cluster keeps its quorum without the node.
    pub safe: bool,
    /// A human-readable explanation.
    pub reason: String,
}

impl Client {
    /// Adds the node at `peer_addr` (`host:port`), which must have been started with `--join`, as a learner. Does
    /// nothing if it is already a member.
    ///
    /// With `replace`, first removes a member with the same number that has lost its data directory. `force` allows
    /// that removal even if the remaining reachable voters are not a quorum.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # use wharf_client::Client;
    /// # async fn example(client: Client) -> Result<(), Box<dyn std::error::Error>> {
    /// client.add_member(4, "10.0.0.4:7412", false, false).await?;
    /// # Ok(()) }
    /// ```
    pub async fn add_member(&self, node: u64, peer_addr: &str, replace: bool, force: bool) -> Result<Changed, Error> {
        let request = AddMemberRequest { node, peer_addr: peer_addr.to_owned(), replace, force };
        let response = self.call(Repeat::Safe, request).await?;
        Ok(Changed { members: response.members, changed: response.changed })
    }

    /// Like [`Self::add_member`], for a standby: a learner that keeps a copy for disaster recovery, and whose lag is
    /// monitored. An existing learner becomes a standby.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # use wharf_client::Client;
    /// # async fn example(client: Client) -> Result<(), Box<dyn std::error::Error>> {
    /// client.add_standby(4, "10.1.0.4:7412").await?;
    /// # Ok(()) }
    /// ```
    pub async fn add_standby(&self, node: u64, peer_addr: &str) -> Result<Changed, Error> {
        let response = self.call(Repeat::Safe, AddStandbyRequest { node, peer_addr: peer_addr.to_owned() }).await?;
        Ok(Changed { members: response.members, changed: response.changed })
    }

    /// Sets a member's priority, which is 0 at first, and returns the members. Leadership moves to the healthy,
    /// caught-up voter with the highest priority.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # use wharf_client::Client;
    /// # async fn example(client: Client) -> Result<(), Box<dyn std::error::Error>> {
    /// client.set_priority(1, 10).await?;
    /// # Ok(()) }
    /// ```
    pub async fn set_priority(&self, node: u64, priority: u32) -> Result<Vec<Member>, Error> {
        Ok(self.call(Repeat::Safe, SetPriorityRequest { node, priority }).await?.members)
    }

    /// Promotes learners to voters in one change. Fails with `LEARNER_BEHIND` if one has not caught up.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # use wharf_client::Client;
    /// # async fn example(client: Client) -> Result<(), Box<dyn std::error::Error>> {
    /// client.promote_members(&[4, 5]).await?;
    /// # Ok(()) }
    /// ```
    pub async fn promote_members(&self, nodes: &[u64]) -> Result<Changed, Error> {
        let request = PromoteMemberRequest { nodes: nodes.to_vec() };
        let response = self.call(Repeat::Safe, request).await?;
        Ok(Changed { members: response.members, changed: response.changed })
    }

    /// Removes members in one change and returns the remaining members. Fails with `WOULD_LOSE_QUORUM` if the remaining
    /// reachable voters are not a quorum, unless `force` is set.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # use wharf_client::Client;
    /// # async fn example(client: Client) -> Result<(), Box<dyn std::error::Error>> {
    /// let remaining = client.remove_members(&[2], false).await?;
    /// # Ok(()) }
    /// ```
    pub async fn remove_members(&self, nodes: &[u64], force: bool) -> Result<Vec<Member>, Error> {
        let request = RemoveMemberRequest { nodes: nodes.to_vec(), force };
        // A retry would fail because the nodes are no longer members.
        Ok(self.call(Repeat::IfNotApplied, request).await?.members)
    }

    /// Checks whether the cluster would keep its quorum if `node` stopped now.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # use wharf_client::Client;
    /// # async fn example(client: Client) -> Result<(), Box<dyn std::error::Error>> {
    /// let check = client.safe_to_stop(2).await?;
    /// if !check.safe {
    ///     eprintln!("do not stop node 2: {}", check.reason);
    /// }
    /// # Ok(()) }
    /// ```
    pub async fn safe_to_stop(&self, node: u64) -> Result<SafeToStop, Error> {
        let response = self.call(Repeat::Read, SafeToStopRequest { node }).await?;
        Ok(SafeToStop { safe: response.safe, reason: response.reason })
    }
}
