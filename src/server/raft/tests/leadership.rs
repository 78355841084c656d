//! Tests of losing, regaining and transferring leadership.

use openraft::raft::VoteRequest;
use wharf_storage::{LogId, Vote};

use super::*;
use crate::raft::store::log_store::{id_to_openraft, vote_to_openraft};

/// Makes this node step down, by requesting its vote in a later term.
async fn depose(handle: &Handle) {
    let term = handle.status().term + 1;
    let ahead = id_to_openraft(LogId { term, index: u64::MAX });
    let vote = vote_to_openraft(Vote { term, node: 99, committed: false });
    let mut request = VoteRequest::new(vote, Some(ahead));
    request.leadership_transfer_from =
        Some(vote_to_openraft(Vote { term: term - 1, node: handle.node(), committed: true }));
    handle.inner_raft().vote(request).await.expect("raft answers");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn each_period_of_leadership_has_a_new_number_and_serves() {
    let cluster = Cluster::started(1).await;
    let leader = cluster.leader().await;
    propose(&leader, create_queue()).await.unwrap();
    let mut previous = leader.standing().borrow().clone();
    for n in 0..3 {
        depose(&leader).await;
        let next = eventually("a new term", || {
            let now = leader.standing().borrow().clone();
            if now.leading.is_some() && now.leading != previous.leading { Ok(now) } else { Err(now) }
        })
        .await;
        assert!(next.leading > previous.leading, "{next:?} after {previous:?}");
        assert_eq!(next.terms_of_office, previous.terms_of_office + 1);
        assert_ne!(next.office(), previous.office());
        propose(&leader, submit(&format!("p{n}"), 1)).await.expect("the new term serves");
        previous = next;
    }
    assert!((0..3).all(|n| has(&leader, &format!("p{n}"))));
}

/// The target responds to the probe, but its disk hangs, and there is no other voter.
#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn a_transfer_to_a_node_that_hangs_times_out_and_the_cluster_recovers() {
    let cluster = Cluster::started(2).await;
    let leader = cluster.leader().await;
    cluster.settled().await;
    let to = cluster.follower().await.node();
    let disk = &cluster.stores[to as usize - 1].disk;
    disk.hang(true);
    let began = Instant::now();
    let result = leader.transfer_leadership(Some(to), WAIT).await;
    let took = began.elapsed();
    disk.hang(false);
    assert_eq!(result, Err(TransferError::TimedOut(to)));
    let bound = Duration::from_millis(limits::TRANSFER_MS);
    assert!(took >= bound, "{took:?}");
    let served = async {
        while propose(&cluster.leader().await, create_queue()).await.is_err() {
            sleep(Duration::from_millis(5)).await;
        }
    };
    tokio::time::timeout(WAIT, served).await.expect("a leader serves again");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn a_leader_stays_while_its_follower_s_disk_hangs() {
    let cluster = Cluster::started(2).await;
    let leader = cluster.leader().await;
    cluster.settled().await;
    let disk = &cluster.stores[cluster.follower().await.node() as usize - 1].disk;
    let previous = leader.standing().borrow().office();
    disk.hang(true);
    leader.send(Lane::Settle, create_queue(), Responder::None);
    let has_alarm = || leader.status().alarms.iter().any(|alarm| alarm.name == "DISK_STALLED");
    eventually("the alarm", || has_alarm().then_some(()).ok_or(())).await;
    disk.hang(false);
    assert_eq!(leader.standing().borrow().office(), previous);
    propose(&leader, submit("later", 1)).await.expect("it still leads");
}

/// Another node may have become the leader, and confirmed writes that this one lacks.
#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn a_leader_without_a_quorum_fails_a_read_barrier() {
    let mut cluster = Cluster::started(2).await;
    let leader = cluster.leader().await;
    leader.read_barrier(WAIT).await.unwrap();
    cluster.kill(cluster.follower().await.node()).await;
    assert!(leader.read_barrier(WAIT).await.is_err());
}

/// Without a backoff, the leader would spend a whole CPU on reconnecting.
#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn the_leader_backs_off_from_a_dead_follower() {
    let mut cluster = Cluster::started(3).await;
    propose(&cluster.leader().await, create_queue()).await.unwrap();
    cluster.settled().await;
    let gone = cluster.follower().await.node();
    cluster.kill(gone).await;
    let addr = cluster.addrs[gone as usize - 1];
    let listener = eventually("its port", || std::net::TcpListener::bind(addr)).await;
    listener.set_nonblocking(true).unwrap();
    let listener = tokio::net::TcpListener::from_std(listener).unwrap();
    tokio::time::timeout(WAIT, listener.accept()).await.expect("it is dialled").unwrap();
    let mut dialled = 1;
    let until = Instant::now() + Duration::from_secs(1);
    while let Ok(Ok(_)) = tokio::time::timeout_at(until, listener.accept()).await {
        dialled += 1;
    }
    assert!(dialled < 100, "{dialled} times in a second");
}
