//! Declaring a topology.

use wharf_base::proto::v1::{ApplyTopologyRequest, ApplyTopologyResponse};
use wharf_base::types::limits;

use super::call::Repeat;
use super::{Client, Difference, Error, Topology};

/// How a topology is applied.
#[derive(Clone, Debug, Default)]
pub struct ApplyOptions {
    /// What is not declared goes.
    pub prune: bool,
    /// Every declared name begins so, and only what begins so is pruned.
    pub prefix: String,
    /// Only tell what would change.
    pub dry_run: bool,
    /// Only if none was ever applied.
    pub only_first: bool,
}

impl Client {
    /// Makes queues, routes and alerts as they are declared, in one step or not at all. What was changed.
    pub async fn apply_topology(&self, topology: Topology, options: ApplyOptions) -> Result<Vec<Difference>, Error> {
        // The same again changes nothing.
        let repeat = if options.dry_run { Repeat::Read } else { Repeat::Safe };
        Ok(self.declare(repeat, topology, options).await?.differences)
    }

    /// The same with its revision, and never said again once it may have been carried out: for who must know what came of
    /// each.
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
            max_response_bytes: limits::MAX_CLIENT_MESSAGE_BYTES as u32,
        };
        let response = self.call(repeat, request).await?;
        let (abridged, omitted) = (response.abridged_differences, response.omitted_differences);
        if abridged > 0 || omitted > 0 {
            tracing::warn!(abridged, omitted, "the list of topology changes exceeds 16 MiB and was shortened");
        }
        Ok(response)
    }
}
