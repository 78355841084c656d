//! Paths and types of earlier releases that the server no longer uses. [`crate::auth`] replaces the types.

use tonic::metadata::{MetadataMap, MetadataValue};

/// The released name of [`errors`](crate::api::errors).
pub use crate::api::errors as status;

/// A caller that is not authenticated.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum Identity {
    #[default]
    Anonymous,
}

/// A coarse class of RPCs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Action {
    Submit,
    Read,
    Change,
    Work,
    ManageQueues,
    ManageCluster,
}

impl Identity {
    pub fn from_hop(_metadata: &MetadataMap) -> Self {
        Self::Anonymous
    }

    pub fn onto_hop(&self, metadata: &mut MetadataMap) {
        metadata.insert("wharf-identity", MetadataValue::from_static("anonymous"));
    }
}
