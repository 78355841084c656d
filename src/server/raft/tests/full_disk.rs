//! Tests of nodes whose disks are full.

use tokio::time::timeout;
use wharf_storage::disk::Disk as _;

use super::*;

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn a_snapshot_that_does_not_fit_is_retried_without_stopping_the_node() {
    let mut cluster = Cluster::new(1);
    cluster.tuning.snapshot_every_log_bytes = 1 << 20;
    cluster.start(1).await;
    let leader = cluster.leader().await;
    propose(&leader, create_queue()).await.unwrap();
    let disk = &cluster.stores[0].disk;
    disk.fill();
    let asked = leader.take_snapshot(Duration::from_secs(1)).await;
    assert!(matches!(asked, Err(ProposeError::Unknown { .. })), "{asked:?}");

    let full = || match leader.status().disk.status {
        "FULL" => Ok(()),
        other => Err(other),
    };
    eventually("the status FULL", full).await;
    // These make a snapshot due. They use the settle lane, because submits are refused.
    for _ in 0..2 {
        leader.propose(Lane::Settle, submit("b", 600_000), WAIT).await.expect("the settle lane stays open");
    }
    assert!(has(&leader, "b"));
    assert_eq!(leader.status().snapshot_index, 0);

    disk.set_capacity(None);
    let taken = || if leader.status().snapshot_index > 0 { Ok(()) } else { Err(()) };
    eventually("the snapshot that is due", taken).await;
    leader.take_snapshot(WAIT).await.expect("there is space");
}

/// The snapshot's last write must fail before Raft gets the snapshot, because an error inside Raft stops the node.
#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn a_received_snapshot_that_does_not_fit_is_retried_without_stopping_the_node() {
    let mut cluster = Cluster::started(3).await;
    let away = cluster.left_behind().await;
    let leader = cluster.leader().await;

    // Leave space for all but the last byte.
    let disk = cluster.stores[away as usize - 1].disk.clone();
    disk.fill();
    let used = disk.space(Path::new("/data")).unwrap().total_bytes;
    disk.set_capacity(Some(used + leader.status().disk.snapshot_bytes - 1));
    cluster.start(away).await;
    let before = disk.operations();
    let tried = || match disk.operations() - before {
        many if many > 50 => Ok(()),
        few => Err(few),
    };
    eventually("more than one try", tried).await;
    let fatal = cluster.nodes[away as usize - 1].as_ref().unwrap().fatal.clone();
    assert_eq!(*fatal.lock(), None);

    disk.set_capacity(None);
    cluster.settled().await;
    assert!(has(&cluster.handle(away), "s19"));
    assert_eq!(*fatal.lock(), None);
}

/// Shutdown waits for Raft, which waits for its vote to be saved, which waits for disk space.
#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn a_node_whose_log_waits_for_space_stops_in_time() {
    let mut cluster = Cluster::new(3);
    cluster.stores.iter_mut().for_each(|store| store.segment_bytes = 1 << 20);
    for node in 1..=3 {
        cluster.start(node).await;
    }
    let leader = cluster.leader().await;
    propose(&leader, create_queue()).await.unwrap();
    cluster.settled().await;
    let stops = cluster.follower().await;
    let at = stops.node() as usize - 1;
    let next = (1..=3).find(|node| ![leader.node(), stops.node()].contains(node)).unwrap();
    // A follower that the quorum does not need would pause before its log is full.
    cluster.kill(next).await;
    cluster.stores[at].disk.fill();
    let mut count = 0;
    while !stops.data_dir().log_waits_for_room() {
        assert!(count < 1_000, "the log never filled up");
        // The last one has no quorum.
        let _ = leader.propose(Lane::Settle, submit(&format!("p{count}"), 100_000), Duration::from_millis(100)).await;
        count += 1;
    }

    cluster.start(next).await;
    let is_current = || match (cluster.handle(next).status().applied_index, leader.status().last_log_index) {
        (applied, last) if applied >= last => Ok(()),
        behind => Err(behind),
    };
    eventually("the third node's catch-up", is_current).await;
    leader.transfer_leadership(Some(next), WAIT).await.unwrap();
    let blocked = async {
        while timeout(Duration::from_millis(200), stops.inner_raft().is_initialized()).await.is_ok() {
            sleep(Duration::from_millis(5)).await;
        }
    };
    timeout(WAIT, blocked).await.expect("its new vote waits for disk space");
    let most = 15 * Duration::from_millis(limits::SHUTDOWN_RAFT_MS);
    timeout(most, stops.halt()).await.expect("it stops");
}
