//! The openraft type configuration. Only `raft` names openraft types.

use std::fmt;
use std::sync::Arc;

use bytes::Bytes;
use wharf_base::types::NodeId;
use wharf_machine::Outcome;

openraft::declare_raft_types!(
    /// Wharf's Raft: one group, entries are encoded batches.
    pub TypeConfig:
        D = EntryBytes,
        R = GroupReply,
        NodeId = NodeId,
        // Shared: on a follower openraft clones the leader's several times for each entry.
        Node = Arc<Member>,
        Term = u64,
        LeaderId = openraft::impls::leader_id_std::LeaderId<u64, NodeId>,
        AsyncRuntime = super::runtime::Runtime,
);

/// A stored `Batch`, encoded once on the leader and shared by log, network and apply.
#[derive(Clone, PartialEq, Eq)]
pub struct EntryBytes(pub Bytes);

impl fmt::Debug for EntryBytes {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "EntryBytes({} B)", self.0.len())
    }
}

impl fmt::Display for EntryBytes {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} B", self.0.len())
    }
}

/// What one batch gave, for who proposed it.
#[derive(Clone, Debug, Default)]
pub struct GroupReply {
    /// In the order of its commands. Empty for entries without commands.
    pub outcomes: Vec<Outcome>,
    /// See [`Applied::backlog`](wharf_machine::Applied::backlog).
    pub backlog: Option<u64>,
}

/// What the membership stores of a node.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Member {
    /// Names or addresses, resolved anew at each connect.
    pub peer_addr: String,
    pub client_addr: String,
    pub admin_addr: String,
    /// Made at random with the data directory: a wiped node is another node.
    pub incarnation: u64,
}

impl fmt::Display for Member {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} (incarnation {:016x})", self.peer_addr, self.incarnation)
    }
}
