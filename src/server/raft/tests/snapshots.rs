//! Tests of when snapshots are taken and the log is purged.

use wharf_storage::disk::Disk as _;

use super::*;

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn a_snapshot_is_taken_after_the_configured_log_size_and_the_log_is_purged() {
    let mut cluster = Cluster::new(1);
    assert_eq!(cluster.tuning.snapshot_every_log_bytes, limits::SNAPSHOT_EVERY_LOG_BYTES);
    cluster.tuning.snapshot_every_log_bytes = 1 << 20;
    cluster.tuning.log_keep_bytes = 100_000;
    cluster.start(1).await;
    let leader = cluster.leader().await;
    propose(&leader, create_queue()).await.unwrap();
    propose(&leader, submit("twice", 600_000)).await.unwrap();
    assert_eq!(leader.status().snapshot_index, 0);
    propose(&leader, submit("twice", 600_000)).await.unwrap();
    let snapshot = eventually("a snapshot", || match leader.status().snapshot_index {
        0 => Err(()),
        index => Ok(index),
    })
    .await;
    let purged = eventually("a purge", || match leader.status().purged_index {
        0 => Err(()),
        index => Ok(index),
    })
    .await;
    assert!(purged < snapshot, "{purged}: no log is kept before the snapshot at {snapshot}");
}

/// Otherwise every snapshot would rewrite the whole backlog, and be as large as the log that it replaces.
#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn a_growing_backlog_defers_the_snapshot_until_the_log_reaches_its_bound() {
    const EVERY: usize = 1 << 20;
    let mut cluster = Cluster::new(1);
    cluster.tuning.snapshot_every_log_bytes = EVERY as u64;
    cluster.start(1).await;
    let leader = cluster.leader().await;
    propose(&leader, create_queue()).await.unwrap();
    let fill = async |ids: std::ops::Range<u64>| {
        for id in ids {
            propose(&leader, submit(&id.to_string(), EVERY / 2)).await.unwrap();
        }
    };
    let bound = 2 * limits::MAX_SNAPSHOT_DEFERRAL;
    fill(0..bound - 1).await;
    tokio::time::sleep(3 * crate::raft::upkeep::maintenance::CHECK_EVERY).await;
    assert_eq!(leader.status().snapshot_index, 0);
    fill(bound - 1..bound).await;
    eventually("a snapshot", || if leader.status().snapshot_index > 0 { Ok(()) } else { Err(()) }).await;
}

/// Otherwise, under load, the follower would need another snapshot as soon as it had installed one.
#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn the_log_after_a_snapshot_is_kept_during_its_transfer() {
    let mut cluster = Cluster::new(1);
    cluster.tuning.snapshot_every_log_bytes = 1 << 20;
    cluster.tuning.log_keep_bytes = 100_000;
    cluster.start(1).await;
    let leader = cluster.leader().await;
    propose(&leader, create_queue()).await.unwrap();
    let transfer = leader.progress().begin(2, 0);
    let mut snapshot = 0;
    for _ in 0..3 {
        for _ in 0..2 {
            propose(&leader, submit("again", 600_000)).await.unwrap();
        }
        let before = snapshot;
        snapshot = eventually("the next snapshot", || match leader.status().snapshot_index {
            index if index > before => Ok(index),
            index => Err(index),
        })
        .await;
    }
    assert_eq!(leader.status().purged_index, 0);
    drop(transfer);
    eventually("a purge", || if leader.status().purged_index > 0 { Ok(()) } else { Err(()) }).await;
}

/// Otherwise the leader would keep sending the damaged file until the next snapshot was due.
#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn a_snapshot_that_fails_a_read_is_taken_again() {
    let mut cluster = Cluster::started(3).await;
    let away = cluster.left_behind().await;
    let leader = cluster.leader().await.node();
    let (disk, dir) = (cluster.stores[leader as usize - 1].disk.clone(), Path::new("/data/snapshots"));
    disk.damage(&dir.join(&disk.list(dir).unwrap()[0]), |bytes| bytes[9_999] ^= 1);
    cluster.start(away).await;
    cluster.settled().await;
    assert!(has(&cluster.handle(away), "s19"));

    cluster.kill(leader).await;
    cluster.start(leader).await;
    assert!(has(&cluster.handle(leader), "s19"));
}
