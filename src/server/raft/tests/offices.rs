//! Offices lost and won again, and what a node does by itself.

use openraft::raft::VoteRequest;
use wharf_storage::disk::Disk as _;
use wharf_storage::{LogId, Vote};

use super::*;
use crate::raft::store::log_store::{id_to_openraft, vote_to_openraft};

/// Somebody of a later term asks this node's Raft for its vote, so it no longer leads.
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
async fn each_office_has_its_number_and_serves_from_its_own_start() {
    let cluster = Cluster::started(1).await;
    let leader = cluster.leader().await;
    propose(&leader, create_queue()).await.unwrap();
    let mut office = leader.standing().borrow().clone();
    for n in 0..3 {
        depose(&leader).await;
        let next = eventually("another office", || {
            let now = leader.standing().borrow().clone();
            if now.leading.is_some() && now.leading != office.leading { Ok(now) } else { Err(now) }
        })
        .await;
        assert!(next.leading > office.leading, "{next:?} after {office:?}");
        assert_eq!(next.terms_of_office, office.terms_of_office + 1);
        assert_ne!(next.office(), office.office());
        propose(&leader, submit(&format!("p{n}"), 1)).await.expect("the office serves");
        office = next;
    }
    assert!((0..3).all(|n| has(&leader, &format!("p{n}"))));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn a_snapshot_comes_by_itself_after_so_many_bytes_of_log_and_the_log_before_it_goes() {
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
    assert!(purged < snapshot, "{purged}: nothing is left behind the snapshot at {snapshot}");
}

/// What happened: all that waited was written again after each so many bytes, by a snapshot as large as the log that it replaced.
#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn a_backlog_that_grows_puts_the_snapshot_off_until_the_log_is_at_its_bound() {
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
    tokio::time::sleep(3 * crate::raft::maintenance::CHECK_EVERY).await;
    assert_eq!(leader.status().snapshot_index, 0);
    fill(bound - 1..bound).await;
    eventually("a snapshot", || if leader.status().snapshot_index > 0 { Ok(()) } else { Err(()) }).await;
}

/// What happened: under load the log behind each snapshot was gone when that had arrived, and the next one followed.
#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn the_log_behind_a_snapshot_stays_while_one_travels() {
    let mut cluster = Cluster::new(1);
    cluster.tuning.snapshot_every_log_bytes = 1 << 20;
    cluster.tuning.log_keep_bytes = 100_000;
    cluster.start(1).await;
    let leader = cluster.leader().await;
    propose(&leader, create_queue()).await.unwrap();
    let travels = leader.progress().begin(2, 0);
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
    drop(travels);
    eventually("a purge", || if leader.status().purged_index > 0 { Ok(()) } else { Err(()) }).await;
}

/// It answered a moment ago, so it is asked to take over; but its disk hangs, and nobody else can.
#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn a_transfer_to_a_node_that_hangs_is_answered_in_time_and_the_cluster_goes_on() {
    let cluster = Cluster::started(2).await;
    let leader = cluster.leader().await;
    cluster.settled().await;
    let to = cluster.follower().await.node();
    let disk = &cluster.stores[to as usize - 1].disk;
    disk.hang(true);
    let began = Instant::now();
    let told = leader.transfer_leadership(Some(to), WAIT).await;
    let took = began.elapsed();
    disk.hang(false);
    assert_eq!(told, Err(TransferError::TimedOut(to)));
    let bound = Duration::from_millis(limits::TRANSFER_MS);
    assert!(took >= bound, "{took:?}");
    let served = async {
        while propose(&cluster.leader().await, create_queue()).await.is_err() {
            sleep(Duration::from_millis(5)).await;
        }
    };
    tokio::time::timeout(WAIT, served).await.expect("somebody leads again");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn a_leader_stays_while_its_follower_s_disk_hangs() {
    let cluster = Cluster::started(2).await;
    let leader = cluster.leader().await;
    cluster.settled().await;
    let disk = &cluster.stores[cluster.follower().await.node() as usize - 1].disk;
    let office = leader.standing().borrow().office();
    disk.hang(true);
    leader.send(Lane::Settle, create_queue(), Responder::None);
    let has_alarm = || leader.status().alarms.iter().any(|alarm| alarm.name == "DISK_STALLED");
    eventually("the alarm", || has_alarm().then_some(()).ok_or(())).await;
    disk.hang(false);
    assert_eq!(leader.standing().borrow().office(), office);
    propose(&leader, submit("later", 1)).await.expect("it still leads");
}

/// For all it knows another one leads by now, and has confirmed what it lacks.
#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn a_leader_without_a_quorum_gives_no_read_point() {
    let mut cluster = Cluster::started(2).await;
    let leader = cluster.leader().await;
    leader.read_barrier(WAIT).await.unwrap();
    cluster.kill(cluster.follower().await.node()).await;
    assert!(leader.read_barrier(WAIT).await.is_err());
}

/// What happened: a leader spent a whole processor on dialling a follower that was gone.
#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn a_follower_that_is_gone_is_dialled_now_and_then() {
    let mut cluster = Cluster::started(3).await;
    propose(&cluster.leader().await, create_queue()).await.unwrap();
    cluster.settled().await;
    let gone = cluster.follower().await.node();
    cluster.kill(gone).await;
    let addr = cluster.addrs[gone as usize - 1];
    let door = eventually("its port", || std::net::TcpListener::bind(addr)).await;
    door.set_nonblocking(true).unwrap();
    let door = tokio::net::TcpListener::from_std(door).unwrap();
    tokio::time::timeout(WAIT, door.accept()).await.expect("it is dialled").unwrap();
    let mut dialled = 1;
    let until = Instant::now() + Duration::from_secs(1);
    while let Ok(Ok(_)) = tokio::time::timeout_at(until, door.accept()).await {
        dialled += 1;
    }
    assert!(dialled < 100, "{dialled} times in a second");
}

/// What happened: the leader sent the same damaged file again and again, until its log had grown enough for the next.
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
