//! Public types of earlier releases that the server no longer uses. See [`crate::auth`] instead.

use tonic::metadata::{MetadataMap, MetadataValue};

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
