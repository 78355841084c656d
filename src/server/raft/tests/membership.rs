//! Tests of members that join, leave, move and lose their disks.

use openraft::entry::RaftPayload;
use tokio::time::timeout;

use super::*;
use crate::raft::handle::MemberStatus;
use crate::raft::membership::Error;
use crate::raft::transport::convert::Membership;
use crate::raft::types::TypeConfig;

fn set(nodes: &[u64]) -> BTreeSet<u64> {
    nodes.iter().copied().collect()
}

fn member(handle: &Handle, node: u64) -> Option<MemberStatus> {
    handle.status().members.into_iter().find(|member| member.node == node)
}

fn voters(handle: &Handle) -> Vec<u64> {
    handle.status().members.iter().filter(|member| member.voter).map(|member| member.node).collect()
}

async fn wait_until_joined(handle: &Handle) {
    eventually("the end of waiting", || handle.waiting().map_or(Ok(()), Err)).await;
}

/// Adds a node as a learner. Returns false if it was already a member.
async fn add(cluster: &Cluster, node: u64, replace: bool) -> bool {
    let addr = cluster.addrs[node as usize - 1].to_string();
    cluster.leader().await.add_member(node, &addr, replace, false, WAIT).await.unwrap()
}

/// Promotes learners, retrying until they have caught up.
async fn promote(cluster: &Cluster, nodes: &[u64]) {
    for _ in 0..2_000 {
        match cluster.leader().await.promote_members(&set(nodes), WAIT).await {
            Ok(_) => return,
            Err(Error::Behind { .. } | Error::Silent(_) | Error::UnderWay | Error::NotLeader { .. }) => {
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
            Err(error) => panic!("{error}"),
        }
    }
    panic!("{nodes:?} did not catch up");
}

/// Writes only the joint configuration, as a leader does that dies during a change. The leader's own task is prevented from
/// finishing the change.
async fn write_joint_config(leader: &Handle, to: &[u64], limit: Duration) {
    // Holds the lock until the leader is killed. A second attempt times out.
    std::mem::forget(timeout(limit, leader.reconfig().change_lock.clone().lock_owned()).await);
    let view = leader.reconfig().view();
    let members = view.members.iter().map(|(node, seen)| (*node, Arc::new(seen.member.clone())));
    let configs = vec![view.voters[0].clone(), set(to)];
    let joint = Membership::new(configs, members.collect::<std::collections::BTreeMap<u64, Arc<Member>>>()).unwrap();
    let blank = <TypeConfig as openraft::RaftTypeConfig>::Payload::blank();
    let written = leader.inner_raft().append_membership(joint, blank, []);
    let _ = timeout(limit, written).await;
}

/// Kills two of three voters, and has the leader write a change that reaches no quorum. Returns the leader and the killed nodes.
async fn write_without_quorum(cluster: &mut Cluster, write: impl AsyncFn(Handle)) -> (u64, Vec<u64>) {
    loop {
        cluster.settled().await;
        let leader = cluster.leader().await;
        let others: Vec<u64> = (1..=3).filter(|node| *node != leader.node()).collect();
        for node in &others {
            cluster.kill(*node).await;
        }
        write(leader.clone()).await;
        let written = async {
            while !leader.status().change_under_way {
                tokio::time::sleep(Duration::from_millis(5)).await;
            }
        };
        if timeout(Duration::from_secs(2), written).await.is_ok() {
            return (leader.node(), others);
        }
        // The others elected a new leader before they were killed, so try again.
        for node in others {
            cluster.start(node).await;
        }
    }
}

/// How long a leader without a quorum is given to write a change.
const ALONE: Duration = Duration::from_millis(200);

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn one_node_grows_to_three_and_shrinks_again() {
    let mut cluster = Cluster::started(1).await;
    let first = cluster.leader().await;
    propose(&first, create_queue()).await.unwrap();
    propose(&first, submit("a", 10)).await.unwrap();
    for node in [2, 3] {
        assert_eq!(cluster.join().await, node);
        assert!(cluster.handle(node).waiting().is_none_or(|why| why.contains("add-node")));
        let early = first.promote_members(&set(&[node]), WAIT).await;
        assert_eq!(early, Err(Error::NoMember(node)));
        assert!(add(&cluster, node, false).await);
        assert!(!add(&cluster, node, false).await, "a repeat changes nothing");
        assert!(!member(&first, node).unwrap().voter);
    }
    cluster.settled().await;
    assert!(has(&cluster.handle(3), "a"));
    wait_until_joined(&cluster.handle(3)).await;

    // Learners do not count towards the quorum, so the only voter keeps committing without them.
    cluster.kill(2).await;
    cluster.kill(3).await;
    propose(&first, submit("b", 10)).await.unwrap();
    assert_eq!(first.promote_members(&set(&[2]), WAIT).await, Err(Error::Silent(2)), "it would lose the quorum");
    cluster.start(2).await;
    cluster.start(3).await;
    promote(&cluster, &[2, 3]).await;
    assert_eq!(voters(&cluster.leader().await), [1, 2, 3]);

    // As voters they do count, so the cluster survives the loss of the first node.
    cluster.kill(1).await;
    let next = cluster.leader().await;
    propose(&next, submit("c", 10)).await.unwrap();
    cluster.start(1).await;
    cluster.settled().await;
    let one = next.node();
    let others: Vec<u64> = (1..=3).filter(|node| *node != one).collect();
    for node in others {
        let removed = async || cluster.leader().await.remove_members(&set(&[node]), false, WAIT).await;
        eventually_ok("a removal", removed).await;
    }
    assert_eq!(voters(&next), [one]);
    assert_eq!(next.remove_members(&set(&[one]), true, WAIT).await, Err(Error::LastVoter));
    propose(&next, submit("d", 10)).await.unwrap();
    assert!(["a", "b", "c", "d"].iter().all(|id| has(&next, id)));
}

async fn eventually_ok(what: &str, mut attempt: impl AsyncFnMut() -> Result<(), Error>) {
    for _ in 0..2_000 {
        match attempt().await {
            Ok(()) => return,
            Err(Error::UnderWay | Error::QuorumLost { .. } | Error::NotLeader { .. } | Error::NotHandedOver(_)) => {
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
            Err(error) => panic!("{what}: {error}"),
        }
    }
    panic!("no {what}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn a_leader_that_is_removed_hands_over_first() {
    let cluster = Cluster::started(3).await;
    let leader = cluster.leader().await;
    cluster.settled().await;
    let gone = leader.node();
    let ask = async |handle: Handle| handle.remove_members(&set(&[gone]), false, WAIT).await;
    let first = async || match ask(leader.clone()).await {
        Err(Error::NotLeader { .. }) => Ok(()),
        Err(error) => Err(error),
        Ok(()) => panic!("the leader removed itself"),
    };
    eventually_ok("a handover", first).await;
    eventually_ok("a removal by the next leader", async || ask(cluster.leader().await).await).await;
    let next = cluster.leader().await;
    assert_ne!(next.node(), gone);
    assert!(!voters(&next).contains(&gone));
    propose(&next, create_queue()).await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn a_change_left_half_done_is_finished_by_the_next_leader() {
    let mut cluster = Cluster::started(3).await;
    let joins = cluster.join().await;
    add(&cluster, joins, false).await;
    cluster.settled().await;
    let leader = cluster.leader().await;
    write_joint_config(&leader, &[1, 2, 3, 4], WAIT).await;
    assert!(leader.status().change_under_way);
    let refused = leader.remove_members(&set(&[4]), false, WAIT).await;
    assert_eq!(refused, Err(Error::UnderWay));
    cluster.kill(leader.node()).await;
    let next = cluster.leader().await;
    eventually("the end of the change", || match next.reconfig().view() {
        view if !view.under_way() => Ok(()),
        view => Err(view.voters),
    })
    .await;
    assert_eq!(voters(&next), [1, 2, 3, 4]);
    cluster.start(leader.node()).await;
    eventually_ok("the next change", async || cluster.leader().await.remove_members(&set(&[joins]), false, WAIT).await)
        .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn a_change_that_reached_no_quorum_is_undone() {
    let mut cluster = Cluster::started(3).await;
    propose(&cluster.leader().await, create_queue()).await.unwrap();
    let write = async |leader: Handle| write_joint_config(&leader, &[leader.node()], ALONE).await;
    let (old, others) = write_without_quorum(&mut cluster, write).await;
    cluster.kill(old).await;
    for node in &others {
        cluster.start(*node).await;
    }
    let next = cluster.leader().await;
    assert_ne!(next.node(), old);
    cluster.start(old).await;
    propose(&next, submit("a", 1)).await.unwrap();
    cluster.settled().await;
    for node in 1..=3 {
        let handle = cluster.handle(node);
        eventually("the membership as it was", || match handle.reconfig().view() {
            view if view.voters == [set(&[1, 2, 3])] => Ok(()),
            view => Err(view.voters),
        })
        .await;
    }
    eventually_ok("the next change", async || cluster.leader().await.remove_members(&set(&[old]), false, WAIT).await)
        .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn a_wiped_node_is_refused_until_it_is_replaced() {
    let mut cluster = Cluster::started(3).await;
    let leader = cluster.leader().await;
    propose(&leader, create_queue()).await.unwrap();
    propose(&leader, submit("a", 1)).await.unwrap();
    let wiped = cluster.follower().await.node();
    cluster.kill(wiped).await;
    cluster.stores[wiped as usize - 1] = Store::new(999);
    cluster.start(wiped).await;
    let back = cluster.handle(wiped);
    let reported = eventually("a refusal", || back.waiting().filter(|why| why.contains("incarnation")).ok_or(())).await;
    let addr = cluster.addrs[wiped as usize - 1].to_string();
    assert!(reported.contains(&format!("wharf cluster replace {wiped} --peer {addr}")), "{reported}");
    assert_eq!(back.status().applied_index, 0, "it takes no part");
    propose(&leader, submit("b", 1)).await.unwrap();
    let alarm = || leader.status().alarms.into_iter().find(|alarm| alarm.name == "NODE_WIPED").ok_or(());
    let alarm = eventually("an alarm", alarm).await;
    assert!(alarm.message.contains(&format!("wharf cluster replace {wiped}")), "{}", alarm.message);

    let refused = leader.add_member(wiped, &addr, false, false, WAIT).await;
    assert!(matches!(refused, Err(Error::Known { node, .. }) if node == wiped), "{refused:?}");
    assert!(add(&cluster, wiped, true).await);
    assert!(!add(&cluster, wiped, true).await, "a repeat changes nothing");
    promote(&cluster, &[wiped]).await;
    cluster.settled().await;
    assert_eq!(voters(&cluster.leader().await), [1, 2, 3]);
    assert!(has(&back, "a") && has(&back, "b"));
    wait_until_joined(&back).await;
    // The quorum now needs the replaced node.
    let other = (1..=3).find(|node| *node != wiped && *node != leader.node()).unwrap();
    cluster.kill(other).await;
    propose(&cluster.leader().await, submit("c", 1)).await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn a_removed_node_that_restarts_learns_of_its_removal_and_stops() {
    let mut cluster = Cluster::started(3).await;
    let leader = cluster.leader().await;
    cluster.settled().await;
    let gone = cluster.follower().await.node();
    cluster.kill(gone).await;
    eventually_ok("a removal", async || leader.remove_members(&set(&[gone]), false, WAIT).await).await;
    let term = leader.status().term;
    cluster.start(gone).await;
    let fatal = cluster.nodes[gone as usize - 1].as_ref().unwrap().fatal.clone();
    let reported = eventually("the removal error", || fatal.lock().clone().ok_or(())).await.to_string();
    assert!(reported.contains("was removed") && reported.contains(&format!("add-node {gone}")), "{reported}");
    propose(&leader, create_queue()).await.unwrap();
    assert_eq!(leader.status().term, term, "it caused no election");
    cluster.kill(gone).await;

    // A node that is running during its removal stops too.
    let other = (1..=3).find(|node| *node != gone && *node != leader.node()).unwrap();
    eventually_ok("a removal", async || leader.remove_members(&set(&[other]), false, WAIT).await).await;
    let fatal = cluster.nodes[other as usize - 1].as_ref().unwrap().fatal.clone();
    eventually("the removal error", || fatal.lock().clone().ok_or(())).await;
}

/// The leader has a later committed membership that includes the node, and an uncommitted one that does not.
#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn a_removal_that_was_never_committed_does_not_stop_the_node() {
    let mut cluster = Cluster::started(3).await;
    propose(&cluster.leader().await, create_queue()).await.unwrap();
    let away = cluster.join().await;
    add(&cluster, away, false).await;
    cluster.settled().await;
    cluster.kill(away).await;
    let later = cluster.join().await;
    add(&cluster, later, false).await;
    let remove = async |leader: Handle| drop(leader.remove_members(&set(&[away]), false, ALONE).await);
    let (old, others) = write_without_quorum(&mut cluster, remove).await;
    cluster.start(away).await;
    let back = cluster.handle(away);
    let heard = || member(&back, old).filter(|member| member.reachable).ok_or(());
    eventually("contact with the old leader", heard).await;

    // The next leader does not have the removal in its log.
    cluster.kill(old).await;
    for node in others {
        cluster.start(node).await;
    }
    propose(&cluster.leader().await, submit("a", 1)).await.unwrap();
    cluster.settled().await;
    assert!(has(&back, "a"));
    let fatal = cluster.nodes[away as usize - 1].as_ref().unwrap().fatal.clone();
    assert_eq!(*fatal.lock(), None);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn the_address_of_a_moved_member_is_updated() {
    let mut cluster = Cluster::started(3).await;
    let leader = cluster.leader().await;
    propose(&leader, create_queue()).await.unwrap();
    let moves = cluster.follower().await.node();
    cluster.kill(moves).await;
    cluster.addrs[moves as usize - 1] = free_addr();
    cluster.start(moves).await;
    let addr = cluster.addrs[moves as usize - 1].to_string();
    eventually("the new address", || match member(&leader, moves) {
        Some(member) if member.member.peer_addr == addr => Ok(()),
        other => Err(other),
    })
    .await;
    propose(&leader, submit("a", 1)).await.unwrap();
    cluster.settled().await;
    assert!(has(&cluster.handle(moves), "a"));

    // A single node updates its own address.
    let mut alone = Cluster::started(1).await;
    alone.kill(1).await;
    alone.addrs[0] = free_addr();
    alone.start(1).await;
    let leader = alone.leader().await;
    let addr = alone.addrs[0].to_string();
    let moved = || member(&leader, 1).filter(|member| member.member.peer_addr == addr).ok_or(());
    eventually("its own new address", moved).await;
}

/// The node was killed before a leader contacted it, so it knows only its configured list.
#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn an_initial_member_that_moves_before_any_contact_is_found() {
    let mut cluster = Cluster::started(3).await;
    let leader = cluster.leader().await;
    propose(&leader, create_queue()).await.unwrap();
    let moves = cluster.follower().await.node();
    cluster.kill(moves).await;
    cluster.stores[moves as usize - 1] = Store::new(99 + moves);
    cluster.addrs[moves as usize - 1] = free_addr();
    cluster.start(moves).await;
    assert_address_updated(&cluster, moves).await;
}

/// Restarts a node at another address, with a vote but no log entries.
async fn move_with_only_a_vote(cluster: &mut Cluster, node: u64) {
    let leader = cluster.leader().await;
    cluster.kill(node).await;
    let at = node as usize - 1;
    cluster.stores[at] = cluster.stores[at].with_only_a_vote(node, &leader);
    cluster.addrs[at] = free_addr();
    cluster.start(node).await;
}

/// Waits until the node has caught up, and checks that the leader has its new address.
async fn assert_address_updated(cluster: &Cluster, node: u64) {
    wait_until_joined(&cluster.handle(node)).await;
    cluster.settled().await;
    let addr = cluster.addrs[node as usize - 1].to_string();
    assert_eq!(member(&cluster.leader().await, node).unwrap().member.peer_addr, addr);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn an_initial_member_that_moves_with_only_a_vote_is_found() {
    let mut cluster = Cluster::started(3).await;
    propose(&cluster.leader().await, create_queue()).await.unwrap();
    let moves = cluster.follower().await.node();
    move_with_only_a_vote(&mut cluster, moves).await;
    assert_address_updated(&cluster, moves).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn a_learner_that_moves_with_only_a_vote_is_found_once_it_is_added_again() {
    let mut cluster = Cluster::started(1).await;
    propose(&cluster.leader().await, create_queue()).await.unwrap();
    let moves = cluster.join().await;
    assert!(add(&cluster, moves, false).await);
    move_with_only_a_vote(&mut cluster, moves).await;
    let why = eventually("the advice", || cluster.handle(moves).waiting().ok_or(())).await;
    assert!(why.contains(&format!("add-node {moves} --peer {}", cluster.addrs[moves as usize - 1])), "{why}");
    assert!(!add(&cluster, moves, false).await, "it is a member already");
    assert_address_updated(&cluster, moves).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn the_machine_version_rises_once_every_member_supports_it() {
    const OLD: u32 = wharf_machine::version::OLDEST_SERVED;
    const NEW: u32 = wharf_machine::version::CURRENT;
    let mut cluster = Cluster::new(3);
    cluster.versions.fill(OLD);
    for node in 1..=3 {
        cluster.start(node).await;
    }
    cluster.leader().await;
    let version = |handle: &Handle| handle.view(|machine| machine.summary().machine_version);
    for node in 1..=3 {
        let handle = cluster.handle(node);
        eventually("the old version", || if version(&handle) == OLD { Ok(()) } else { Err(node) }).await;
        drop(handle);
        cluster.kill(node).await;
        cluster.versions[node as usize - 1] = if node == 3 { OLD } else { NEW };
        cluster.start(node).await;
        cluster.leader().await;
    }
    let leader = cluster.leader().await;
    let reported = || match leader.reconfig().view().members.values().map(|seen| seen.version).collect::<Vec<_>>() {
        versions if versions == [Some(NEW), Some(NEW), Some(OLD)] => Ok(()),
        versions => Err(versions),
    };
    eventually("every member's version", reported).await;
    assert_eq!(leader.reconfig().view().version_to_raise(OLD), None, "node 3 does not support the new version");
    assert_eq!(version(&leader), OLD);

    cluster.kill(3).await;
    cluster.versions[2] = NEW;
    cluster.start(3).await;
    for node in 1..=3 {
        let handle = cluster.handle(node);
        eventually("the new version", || if version(&handle) == NEW { Ok(()) } else { Err(node) }).await;
    }

    // An older node is not added, and a downgraded member stops before it applies the newer entries.
    let joins = cluster.join().await;
    let addr = cluster.addrs[joins as usize - 1].to_string();
    let refused = cluster.leader().await.add_member(joins, &addr, false, false, WAIT).await;
    assert_eq!(refused, Err(Error::TooOld { node: joins, knows: 1, needs: NEW }));
    let falls = cluster.follower().await.node();
    cluster.kill(falls).await;
    cluster.versions[falls as usize - 1] = OLD;
    // It fails at startup, or later when the leader reports that those entries are committed.
    let reported = match cluster.try_start(falls).await {
        Err(refused) => refused,
        Ok(()) => {
            let fatal = cluster.nodes[falls as usize - 1].as_ref().unwrap().fatal.clone();
            eventually("a halt", || fatal.lock().clone().ok_or(())).await
        }
    };
    assert!(reported.to_string().contains("upgrade the node"), "{reported}");
}
