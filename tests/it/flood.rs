//! Node kills under sustained load, while log segments are recycled and snapshots share tombstone files.

use std::collections::BTreeMap;
use std::fs::File;
use std::ops::Range;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use bytesize::ByteSize;
use wharf::client::{Completion, Failure, NewPackage, QueueSettings};
use wharf::types::limits::TOMBSTONES_A_STRETCH as STRETCH;
use wharf_testkit::cluster::Options;
use wharf_testkit::wait;

use super::harness::{Claim, QUEUE, SOON, Scene, binary, duration};

fn package(id: u64) -> NewPackage {
    NewPackage::new(QUEUE, vec![b'x'; 256]).with_id(id.to_string())
}

/// Submits the packages and waits until all are completed.
async fn submit_and_complete(scene: &Scene, ids: Range<u64>) {
    let submitter = scene.client.submitter().timeout(SOON).build();
    for id in ids.clone() {
        submitter.submit(package(id)).await.expect("the submitter takes it");
    }
    submitter.close().await;
    let done = || async { (scene.client.get_queue(QUEUE).await.ok()?.stats?.completed == ids.end).then_some(()) };
    wait::until("all are completed", SOON, done).await.unwrap();
}

/// The segments seen so far, by inode. They stay open so that no new file can reuse their inodes.
#[derive(Default)]
struct Segments {
    seen: BTreeMap<u64, (PathBuf, File)>,
    recycled: usize,
}

impl Segments {
    fn scan(&mut self, log: &Path) {
        let paths = std::fs::read_dir(log).unwrap().map(|entry| entry.unwrap().path());
        for path in paths.filter(|path| path.extension() == Some("wal".as_ref())) {
            // The segment may just have been deleted.
            let Ok(file) = File::open(&path) else { continue };
            let before = self.seen.insert(file.metadata().unwrap().ino(), (path.clone(), file));
            self.recycled += usize::from(before.is_some_and(|(before, _)| before != path));
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn nodes_restart_from_recycled_segments_and_shared_tombstones() {
    let _claim = Claim::exclusive();
    let configure = Arc::new(|config: &mut wharf::config::Config| {
        config.raft.snapshot_every = ByteSize::mib(8);
        config.raft.log_keep = ByteSize::mib(1);
        config.limits.log_segment = ByteSize::mib(4);
    });
    let mut scene = Scene::with(Options { configure, ..Options::new(binary()) }).await;
    let dedup_window = duration(Duration::from_secs(3_600));
    let settings = QueueSettings { keep_finished_count: Some(0), dedup_window, ..QueueSettings::default() };
    scene.client.create_queue(QUEUE, settings).await.expect("the queue is made");
    let worker = scene.client.worker([QUEUE]).max_in_flight(256).build();
    let worker = tokio::spawn(worker.run_inline(|_| Ok::<_, Failure>(Completion::default())));

    let (lagging, mut missed) = (scene.cluster.follower().await.unwrap(), 0);
    let mut segments = Segments::default();
    for round in 0..4 {
        // A segment can be recycled and freed again within one round.
        let observe = async {
            loop {
                for node in scene.cluster.ids() {
                    segments.scan(&scene.cluster.dir().join(format!("node-{node}/data/log")));
                }
                tokio::time::sleep(Duration::from_millis(20)).await;
            }
        };
        tokio::select! {
            () = submit_and_complete(&scene, round * STRETCH..(round + 1) * STRETCH) => {}
            () = observe => {}
        }
        for node in scene.cluster.ids().into_iter().filter(|node| (round, *node) != (1, lagging)) {
            scene.client.take_snapshot(scene.cluster.addr(node).unwrap()).await.expect("a snapshot is written");
        }
        match round {
            // This node will install the leader's snapshot, and then take its own snapshots of the replaced state.
            0 => {
                scene.cluster.kill(lagging).await.unwrap();
                missed = scene.client.fingerprint().await.expect("an entry is made");
            }
            1 => {
                let leader = scene.cluster.leader().await.unwrap();
                let gone = || async { (scene.cluster.status(leader).await.ok()?.purged_index > missed).then_some(()) };
                wait::until("the leader to purge the missed entries", SOON, gone).await.unwrap();
                scene.cluster.restart(lagging).await.unwrap();
            }
            _ => {
                scene.cluster.kill_all().await.unwrap();
                scene.cluster.restart_all().await.unwrap();
            }
        }
        if round > 0 {
            scene.cluster.check_agreement().await.expect("the nodes agree");
        }
    }
    for id in (0..4 * STRETCH).step_by(9_973) {
        assert!(scene.client.submit(package(id)).await.expect("it is answered").duplicate, "{id} was not deduplicated");
    }
    worker.abort();
    assert!(segments.recycled > 0, "none of {} segments was recycled", segments.seen.len());
    assert!(scene.cluster.log(lagging).unwrap().contains("installed a snapshot from the leader"));
}
