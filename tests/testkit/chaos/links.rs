//! Computes which packets each node must drop for a network fault. `sandbox` installs the filters.

use std::collections::{BTreeMap, BTreeSet};

use wharf_base::types::NodeId;

use super::plan::Kind;
use super::sandbox::{CLIENTS, addr};

/// A node's inbound packet filter.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Inbound {
    /// All packets from these addresses are dropped.
    pub deaf: BTreeSet<String>,
    /// This percentage of all packets is dropped.
    pub lossy: Option<u8>,
    /// TCP packets are rejected with a reset.
    pub reset: bool,
}

impl Inbound {
    fn deaf_to(addrs: impl IntoIterator<Item = String>) -> Self {
        Self { deaf: addrs.into_iter().collect(), ..Self::default() }
    }

    /// Combines two filters, so that it drops what either drops.
    pub fn and(mut self, other: &Self) -> Self {
        self.deaf.extend(other.deaf.iter().cloned());
        self.lossy = self.lossy.max(other.lossy);
        self.reset |= other.reset;
        self
    }
}

/// The filter of each node. Nodes without an entry receive everything.
pub type Links = BTreeMap<NodeId, Inbound>;

/// The nftables counter for the packets that this kind of fault matches.
pub fn counter(kind: Kind) -> &'static str {
    match kind {
        Kind::Loss => "lossy",
        Kind::Reset => "torn",
        _ => "deaf",
    }
}

/// The filters for a fault on `node`, and on `second` if it needs two, among nodes 1 to `count`. None if it is not a network
/// fault.
pub fn shape(kind: Kind, count: u64, node: NodeId, second: NodeId, measure: i64) -> Option<Links> {
    let nodes = 1..=count;
    let others = || nodes.clone().filter(|other| *other != node);
    Some(match kind {
        Kind::Single => split(count, |a, b| (a == node) == (b == node)),
        Kind::Halves => {
            let apart = if count > 3 { vec![node, second] } else { vec![node] };
            let halves = split(count, |a, b| apart.contains(&a) == apart.contains(&b));
            // Clients stay with the larger half.
            let clients = apart.iter().map(|node| (*node, Inbound::deaf_to([CLIENTS.to_owned()])));
            both(halves, &clients.collect())
        }
        Kind::Pair => split(count, |a, b| !((a, b) == (node, second) || (b, a) == (node, second))),
        Kind::Ring => {
            // A ring of three would be fully connected, so it is a line instead.
            let far = |a: NodeId, b: NodeId| {
                let apart = a.abs_diff(b);
                if count == 3 { apart == 2 } else { apart.min(count - apart) > 1 }
            };
            split(count, |a, b| !far(a, b))
        }
        Kind::Bridge => {
            let side = |node: NodeId| others().position(|other| other == node).map(|place| place % 2);
            split(count, |a, b| a == node || b == node || side(a) == side(b))
        }
        Kind::Clients => Links::from([(node, Inbound::deaf_to([CLIENTS.to_owned()]))]),
        Kind::OneWay if measure != 0 => Links::from([(node, Inbound::deaf_to(others().map(addr)))]),
        Kind::OneWay => others().map(|other| (other, Inbound::deaf_to([addr(node)]))).collect(),
        Kind::Loss => Links::from([(node, Inbound { lossy: Some(measure.clamp(1, 99) as u8), ..Inbound::default() })]),
        Kind::Reset => Links::from([(node, Inbound { reset: true, ..Inbound::default() })]),
        _ => return None,
    })
}

pub fn both(mut one: Links, other: &Links) -> Links {
    for (node, inbound) in other {
        let joined = one.remove(node).unwrap_or_default().and(inbound);
        one.insert(*node, joined);
    }
    one
}

/// Cuts the links between nodes that are not `together`.
fn split(count: u64, together: impl Fn(NodeId, NodeId) -> bool) -> Links {
    let filter_of = |node: NodeId| {
        let deaf_to = (1..=count).filter(|other| *other != node && !together(node, *other)).map(addr);
        (node, Inbound::deaf_to(deaf_to))
    };
    (1..=count).map(filter_of).filter(|(_, inbound)| !inbound.deaf.is_empty()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The blocked links. `1<2` means that node 1 receives nothing from node 2.
    fn deaf(kind: Kind, count: u64, node: NodeId, second: NodeId, measure: i64) -> Vec<String> {
        let links = shape(kind, count, node, second, measure).unwrap();
        let name = |from: &str| from.rsplit('.').next().unwrap_or_default().replace("254", "c");
        let all = links.iter().flat_map(|(to, inbound)| inbound.deaf.iter().map(move |from| (to, from)));
        all.map(|(to, from)| format!("{to}<{}", name(from))).collect()
    }

    #[test]
    fn each_kind_cuts_the_documented_links() {
        assert_eq!(deaf(Kind::Single, 3, 2, 1, 0), ["1<2", "2<1", "2<3", "3<2"]);
        assert_eq!(deaf(Kind::Halves, 3, 2, 1, 0), ["1<2", "2<1", "2<c", "2<3", "3<2"]);
        let halves = deaf(Kind::Halves, 5, 1, 4, 0);
        assert!(halves.contains(&"4<5".into()) && !halves.contains(&"4<1".into()), "{halves:?}");
        assert_eq!(deaf(Kind::Pair, 3, 3, 1, 0), ["1<3", "3<1"]);
        assert_eq!(deaf(Kind::Ring, 3, 1, 2, 0), ["1<3", "3<1"]);
        assert_eq!(deaf(Kind::Ring, 5, 1, 2, 0).len(), 10, "each of five nodes reaches two of the other four");
        assert_eq!(deaf(Kind::Bridge, 3, 2, 1, 0), ["1<3", "3<1"]);
        assert_eq!(deaf(Kind::Bridge, 5, 3, 1, 0).len(), 8, "two pairs, joined by the fifth node");
        assert_eq!(deaf(Kind::Clients, 3, 2, 1, 0), ["2<c"]);
        assert_eq!(deaf(Kind::OneWay, 3, 2, 1, 1), ["2<1", "2<3"]);
        assert_eq!(deaf(Kind::OneWay, 3, 2, 1, 0), ["1<2", "3<2"]);
        assert_eq!(shape(Kind::Kill, 3, 2, 1, 0), None);
    }

    #[test]
    fn faults_that_overlap_add_up() {
        let loss = |percent| shape(Kind::Loss, 3, 1, 2, percent).unwrap();
        let all = both(both(loss(20), &loss(40)), &shape(Kind::Single, 3, 1, 2, 0).unwrap());
        assert_eq!((all[&1].lossy, all[&1].deaf.len(), all[&2].lossy), (Some(40), 2, None));
    }
}
