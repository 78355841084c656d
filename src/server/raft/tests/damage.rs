//! A leader whose log is damaged.

use super::*;

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn a_leader_with_a_damaged_log_sends_a_snapshot() {
    let mut cluster = Cluster::started(3).await;
    let (leader, away) = (cluster.leader().await, cluster.follower().await.node());
    propose(&leader, create_queue()).await.unwrap();
    cluster.kill(away).await;
    // More than the log's cache holds, so that the first entries are read from the disk.
    for n in 0..2 * limits::LOG_CACHE_BYTES / 500_000 {
        propose(&leader, submit(&format!("s{n}"), 500_000)).await.unwrap();
    }
    let disk = &cluster.stores[leader.node() as usize - 1].disk;
    disk.damage(Path::new("/data/log/0000000001.wal"), |bytes| bytes[3_000_000] ^= 1);
    cluster.start(away).await;
    cluster.settled().await;
    assert_eq!(cluster.handle(away).status().metrics.snapshots_installed, 1);
    assert!(cluster.running().all(|node| node.fatal.lock().is_none()));
    eventually("the alarm", || {
        leader.status().alarms.iter().find(|alarm| alarm.name == "STORAGE_DAMAGED").map(drop).ok_or(())
    })
    .await;
    cluster.kill(leader.node()).await;
    cluster.start(leader.node()).await;
}

/// Returns a leader's only partner, which needs the entries "applied" and "pending". The leader cannot read the one named `damaged`.
async fn with_damage_in(damaged: &str) -> (Cluster, u64) {
    let mut cluster = Cluster::started(3).await;
    let (leader, lagging) = (cluster.leader().await, cluster.follower().await.node());
    let node = leader.node();
    propose(&leader, create_queue()).await.unwrap();
    cluster.settled().await;
    cluster.kill(lagging).await;
    propose(&leader, submit("applied", 100)).await.unwrap();
    cluster.kill((1..=3).find(|other| ![node, lagging].contains(other)).unwrap()).await;
    // The payload follows the id and fills some pages. Otherwise the next flush would write the damaged page again.
    let (disk, log) = (cluster.stores[node as usize - 1].disk.clone(), Path::new("/data/log/0000000001.wal"));
    let find = |bytes: &[u8], text: &str| bytes.windows(text.len()).position(|window| window == text.as_bytes());
    tokio::select! {
        ended = leader.propose(Lane::Settle, submit("pending", 20_000), WAIT) => panic!("it has no quorum: {ended:?}"),
        _ = eventually("the entry on disk", || find(&disk.content(log)[..64 << 10], "pending").ok_or(())) => {}
    }
    // The restart empties the log's cache.
    drop(leader);
    cluster.kill(node).await;
    cluster.start(node).await;
    disk.damage(log, |bytes| {
        let at = find(bytes, damaged).unwrap();
        bytes[at] ^= 1;
    });
    cluster.start(lagging).await;
    (cluster, lagging)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn a_repair_does_not_wait_for_the_uncommitted_entries_of_a_damaged_segment() {
    let (cluster, lagging) = with_damage_in("applied").await;
    let has_both = || ["applied", "pending"].iter().all(|id| has(&cluster.handle(lagging), id)).then_some(()).ok_or(());
    eventually("the lagging node's catch-up", has_both).await;
    assert_eq!(cluster.handle(lagging).status().metrics.snapshots_installed, 1);
    assert!(cluster.running().all(|node| node.fatal.lock().is_none()));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn a_leader_stops_if_no_snapshot_can_replace_a_damaged_entry() {
    let (cluster, _) = with_damage_in("pending").await;
    let stopped = || cluster.running().find_map(|node| node.fatal.lock().clone()).ok_or(());
    let why = eventually("the leader's exit", stopped).await.to_string();
    assert!(why.contains("is damaged"), "{why}");
}
