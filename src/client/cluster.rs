//! Cluster status and administration methods of [`Client`].

use std::time::Duration;

use wharf_base::proto::v1::{
    FingerprintRequest, GetStatusRequest, ListNodesRequest, SetClusterRequest, TakeSnapshotRequest,
    TransferLeadershipRequest,
};

use super::call::Repeat;
use super::error::malformed;
use super::{Client, ClusterSettings, Error, NodeReport, NodeStatus, StateHash};

impl Client {
    /// Returns the cluster's status as seen by whichever node responds.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # use wharf_client::Client;
    /// # async fn example(client: Client) -> Result<(), Box<dyn std::error::Error>> {
    /// println!("{} members", client.status().await?.members.len());
    /// # Ok(()) }
    /// ```
    pub async fn status(&self) -> Result<NodeStatus, Error> {
        let request = GetStatusRequest::default();
        self.call(Repeat::Read, request).await
    }

    /// Returns the status of the node at `addr`. Makes one attempt, which times out after `within`.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # use std::time::Duration;
    /// # use wharf_client::Client;
    /// # async fn example(client: Client) -> Result<(), Box<dyn std::error::Error>> {
    /// let status = client.status_of("10.0.0.2:7411", Duration::from_secs(2)).await?;
    /// # Ok(()) }
    /// ```
    pub async fn status_of(&self, addr: &str, within: Duration) -> Result<NodeStatus, Error> {
        self.ask_status(addr, within, GetStatusRequest::default()).await
    }

    /// Returns the address and status of every configured node and of every member that those report. Nodes are queried
    /// concurrently, each with the timeout `within`.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # use std::time::Duration;
    /// # use wharf_client::Client;
    /// # async fn example(client: Client) -> Result<(), Box<dyn std::error::Error>> {
    /// for (addr, status) in client.statuses(Duration::from_secs(2)).await {
    ///     println!("{addr}: {}", if status.is_ok() { "up" } else { "down" });
    /// }
    /// # Ok(()) }
    /// ```
    pub async fn statuses(&self, within: Duration) -> Vec<(String, Result<NodeStatus, Error>)> {
        let asked = self.addresses();
        let mut answers = self.ask_all(&asked, within).await;
        let named = answers.iter().filter_map(|(_, answer)| answer.as_ref().ok()).flat_map(|status| &status.members);
        let mut others: Vec<String> = named.map(|member| member.client_addr.clone()).collect();
        others.sort();
        others.dedup();
        others.retain(|addr| !addr.is_empty() && !asked.contains(addr));
        // A node can have two addresses, so deduplicate by node id.
        let more = self.ask_all(&others, within).await;
        for (addr, answer) in more {
            let node = answer.as_ref().ok().map(|status| status.node);
            let seen = answers.iter().any(|(_, a)| node.is_some() && a.as_ref().ok().map(|s| s.node) == node);
            if !seen {
                answers.push((addr, answer));
            }
        }
        answers
    }

    /// Returns the status of every member, as whichever node responds collects them. Unlike [`Self::statuses`], it needs no
    /// connection to the other nodes, so it works through a load balancer.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # use wharf_client::Client;
    /// # async fn example(client: Client) -> Result<(), Box<dyn std::error::Error>> {
    /// for report in client.list_nodes().await? {
    ///     println!("node {}: {}", report.node, if report.status.is_some() { "up" } else { &report.error });
    /// }
    /// # Ok(()) }
    /// ```
    pub async fn list_nodes(&self) -> Result<Vec<NodeReport>, Error> {
        Ok(self.call(Repeat::Read, ListNodesRequest {}).await?.nodes)
    }

    /// Transfers leadership to node `to`, or to the best caught-up voter if `to` is 0: by priority, and then by its
    /// distance to a quorum. Returns the new leader.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # use wharf_client::Client;
    /// # async fn example(client: Client) -> Result<(), Box<dyn std::error::Error>> {
    /// let leader = client.transfer_leadership(0).await?;
    /// # Ok(()) }
    /// ```
    pub async fn transfer_leadership(&self, to: u64) -> Result<u64, Error> {
        let request = TransferLeadershipRequest { to };
        let repeat = if to == 0 { Repeat::IfNotApplied } else { Repeat::Safe };
        let response = self.call(repeat, request).await?;
        Ok(response.leader)
    }

    /// Takes a snapshot on the node at `addr` and returns its log index.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # use wharf_client::Client;
    /// # async fn example(client: Client) -> Result<(), Box<dyn std::error::Error>> {
    /// let index = client.take_snapshot("10.0.0.2:7411").await?;
    /// # Ok(()) }
    /// ```
    pub async fn take_snapshot(&self, addr: &str) -> Result<u64, Error> {
        let node = self.nodes.node(addr).await?;
        let response = self.call_node(&node, self.timeout, TakeSnapshotRequest {}).await?;
        Ok(response.snapshot_index)
    }

    /// Makes every node hash its state at the same log index, and returns that index for [`Self::state_hash`].
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # use wharf_client::Client;
    /// # async fn example(client: Client) -> Result<(), Box<dyn std::error::Error>> {
    /// let index = client.fingerprint().await?;
    /// # Ok(()) }
    /// ```
    pub async fn fingerprint(&self) -> Result<u64, Error> {
        let response = self.call(Repeat::Safe, FingerprintRequest {}).await?;
        Ok(response.index)
    }

    /// Returns the state hash of the node at `addr` for an `index` from [`Self::fingerprint`]. Waits up to `within` for
    /// the node to apply that index.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # use std::time::Duration;
    /// # use wharf_client::Client;
    /// # async fn example(client: Client) -> Result<(), Box<dyn std::error::Error>> {
    /// let index = client.fingerprint().await?;
    /// for addr in client.addresses() {
    ///     println!("{addr}: {:?}", client.state_hash(&addr, index, Duration::from_secs(10)).await?);
    /// }
    /// # Ok(()) }
    /// ```
    pub async fn state_hash(&self, addr: &str, index: u64, within: Duration) -> Result<StateHash, Error> {
        let request = GetStatusRequest { fingerprint_index: Some(index) };
        let status = self.ask_status(addr, within, request).await?;
        status.state_hash.ok_or_else(|| malformed("the hash is missing"))
    }

    /// Updates the cluster settings that are set in `settings`, and returns all settings.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # use wharf_client::Client;
    /// # async fn example(client: Client) -> Result<(), Box<dyn std::error::Error>> {
    /// use wharf_client::ClusterSettings;
    ///
    /// client.set_cluster(ClusterSettings { max_queues: Some(20_000), ..Default::default() }).await?;
    /// # Ok(()) }
    /// ```
    pub async fn set_cluster(&self, settings: ClusterSettings) -> Result<ClusterSettings, Error> {
        let request = SetClusterRequest { settings: Some(settings) };
        let response = self.call(Repeat::Safe, request).await?;
        response.settings.ok_or_else(|| malformed("the settings are missing"))
    }

    async fn ask_all(&self, addrs: &[String], within: Duration) -> Vec<(String, Result<NodeStatus, Error>)> {
        let asked = addrs.iter().map(|addr| async move {
            // The first lookup of a name may outlast the one attempt, which reports any error.
            let _ = tokio::time::timeout(within, self.nodes.env().net.resolve(addr)).await;
            (addr.clone(), self.status_of(addr, within).await)
        });
        futures::future::join_all(asked).await
    }

    async fn ask_status(&self, addr: &str, within: Duration, request: GetStatusRequest) -> Result<NodeStatus, Error> {
        let node = self.nodes.node(addr).await?;
        self.call_node(&node, within, request).await
    }
}
