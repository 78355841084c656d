//! Declarative configuration of queues, routes, alerts and schedules.

use wharf_base::proto::v1::{ApplyTopologyRequest, ApplyTopologyResponse};
use wharf_base::types::limits;

use super::call::Repeat;
use super::{Client, Difference, Error, Topology};

/// Options for [`Client::apply_topology`]. All are off by default.
#[derive(Clone, Debug, Default)]
pub struct ApplyOptions {
    /// Deletes queues, routes, alerts and schedules that are not declared.
    pub prune: bool,
    /// Requires every declared name to start with this prefix, and prunes only names that do.
    pub prefix: String,
    /// Returns the changes without applying them.
    pub dry_run: bool,
    /// Does nothing if a topology has been applied to the cluster before.
    pub only_first: bool,
}

impl Client {
    /// Atomically creates or updates the declared queues, routes, alerts and schedules, and returns the changes.
    ///
    /// If the list of changes exceeds 16 MiB, all are applied, but the list is shortened and a warning is logged.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # use wharf_client::Client;
    /// # async fn example(client: Client) -> Result<(), Box<dyn std::error::Error>> {
    /// use wharf_client::{ApplyOptions, DeclaredQueue, Topology};
    ///
    /// let queues = vec![DeclaredQueue { name: "mail".into(), settings: None }];
    /// let options = ApplyOptions { dry_run: true, ..Default::default() };
    /// for change in client.apply_topology(Topology { queues, ..Default::default() }, options).await? {
    ///     println!("{change:?}");
    /// }
    /// # Ok(()) }
    /// ```
    pub async fn apply_topology(&self, topology: Topology, options: ApplyOptions) -> Result<Vec<Difference>, Error> {
        // Applying a topology is idempotent.
        let repeat = if options.dry_run { Repeat::Read } else { Repeat::Safe };
        Ok(self.declare(repeat, topology, options).await?.differences)
    }

    /// Like [`Self::apply_topology`], but returns the whole response and never retries after an unknown outcome.
    #[doc(hidden)]
    pub async fn apply_topology_once(
        &self,
        topology: Topology,
        options: ApplyOptions,
    ) -> Result<ApplyTopologyResponse, Error> {
        let repeat = if options.dry_run { Repeat::Read } else { Repeat::IfNotApplied };
        self.declare(repeat, topology, options).await
    }

    async fn declare(
        &self,
        repeat: Repeat,
        topology: Topology,
        options: ApplyOptions,
    ) -> Result<ApplyTopologyResponse, Error> {
        let ApplyOptions { prune, prefix, dry_run, only_first } = options;
        let request = ApplyTopologyRequest {
            topology: Some(topology),
            prune,
            prefix,
            validate_only: dry_run,
            only_first,
            prune_schedules: prune,
            max_response_bytes: limits::MAX_CLIENT_MESSAGE_BYTES as u32,
        };
        let response = self.call(repeat, request).await?;
        self.warn(&response.warnings);
        let (abridged, omitted) = (response.abridged_differences, response.omitted_differences);
        if abridged > 0 || omitted > 0 {
            tracing::warn!(abridged, omitted, "the list of topology changes exceeds 16 MiB and was shortened");
        }
        Ok(response)
    }
}
