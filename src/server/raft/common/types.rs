//! The types that openraft is instantiated with: log entries, their replies, and members.

use std::fmt;
use std::sync::Arc;

use bytes::Bytes;
use wharf_base::types::NodeId;
use wharf_machine::Outcome;

openraft::declare_raft_types!(
    /// Wharf has one Raft group, whose entries are encoded batches.
    pub TypeConfig:
        D = EntryBytes,
        R = GroupReply,
        NodeId = NodeId,
        // In an `Arc`, because on a follower openraft clones the leader's `Member` several times per entry.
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

/// The result of applying one batch, which is returned to the proposer.
#[derive(Clone, Debug, Default)]
pub struct GroupReply {
    /// In the order of its commands. Empty for entries without commands.
    pub outcomes: Vec<Outcome>,
    /// See [`Applied::backlog`](wharf_machine::Applied::backlog).
    pub backlog: Option<u64>,
}

/// A node's addresses and identity, as stored in the membership.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Member {
    /// Host names are resolved again for every connection.
    pub peer_addr: String,
    pub client_addr: String,
    pub admin_addr: String,
    /// A random number that is created with the data directory, so that a wiped node counts as a different node.
    pub incarnation: u64,
}

impl fmt::Display for Member {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} (incarnation {:016x})", self.peer_addr, self.incarnation)
    }
}
