//! A workload with distinct, verifiable payloads. The storage simulation and the storage chaos tests share it.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use futures::future::join_all;
use parking_lot::Mutex;
use wharf_client::{Client, Completion, Failure, NewPackage, Pattern, QueueSettings, Route, State};
use wharf_testkit::rng::mix;
use wharf_testkit::wait;

pub const BACKLOG: &str = "backlog";
/// Its packages are purged, which leaves garbage in the payload files.
pub const CHURN: &str = "churn";
const DEAD: &str = "dead";
const CHILDREN: &str = "children";
const SUBJECT: &str = "news";
/// Payloads are 32 KiB on average.
pub const PACKAGES_PER_MIB: u64 = 32;
/// The copies of a publish are delivered from this many queues, and purged from the others.
pub const VERIFIED_COPIES: usize = 8;
const CHILD_BYTES: usize = 100;
const MAGIC: &[u8; 8] = b"PAYLOAD!";
const TIMEOUT: Duration = Duration::from_secs(60);
const SUBMIT_TIMEOUT: Duration = Duration::from_secs(10);
/// Simulated disks and links have no bandwidth limit. Without pauses, a backlog would arrive before any maintenance runs.
const PAUSE_PER_MIB: Duration = Duration::from_millis(40);

/// The magic bytes, the id, and random bytes that depend on the id.
fn payload(id: u64) -> Vec<u8> {
    let header = [*MAGIC, id.to_le_bytes()].concat();
    let mut bytes = vec![0; 24_576 + mix(id) as usize % 16_384];
    blake3::Hasher::new().update(&header).finalize_xof().fill(&mut bytes);
    bytes[..header.len()].copy_from_slice(&header);
    bytes
}

fn id_of(bytes: &[u8]) -> Option<u64> {
    Some(u64::from_le_bytes(*bytes.strip_prefix(MAGIC)?.first_chunk()?))
}

/// The id and offset of each intact payload in a file.
pub fn intact_payloads(file: &[u8]) -> Vec<(u64, usize)> {
    let (mut found, mut at) = (Vec::new(), 0);
    while at < file.len() {
        match id_of(&file[at..]).map(|id| (id, payload(id))) {
            Some((id, expected)) if file[at..].starts_with(&expected) => {
                found.push((id, at));
                at += expected.len();
            }
            _ => at += 1,
        }
    }
    found
}

fn copy_queue(number: usize) -> String {
    format!("copy-{number}")
}

/// Clones share their record of confirmed packages.
#[derive(Clone)]
pub struct Workload {
    pub client: Client,
    fan_out: usize,
    next_id: Arc<AtomicU64>,
    /// The queue and payload id of each confirmed package that must still be delivered.
    pending: Arc<Mutex<BTreeSet<(String, u64)>>>,
}

impl Workload {
    /// Creates the queues. Each publish goes to `fan_out` of them.
    pub async fn create(client: Client, fan_out: usize) -> Self {
        let client = client.with_timeout(TIMEOUT);
        let is_current =
            async || (client.status().await.ok()?.machine_version == wharf_machine::version::CURRENT).then_some(());
        wait::until("the current machine version", TIMEOUT, is_current).await.expect("a cluster");
        let settings = |dead_letters: &str| QueueSettings {
            dead_letter_queue: dead_letters.into(),
            keep_finished_count: Some(1),
            ..QueueSettings::default()
        };
        for (queue, dead_letters) in [(DEAD, ""), (CHURN, ""), (CHILDREN, ""), (BACKLOG, DEAD)] {
            client.create_queue(queue, settings(dead_letters)).await.expect("a queue");
        }
        for queue in (0..fan_out).map(copy_queue) {
            client.create_queue(&queue, settings("")).await.expect("a queue");
            let pattern = Some(Pattern::Exact(SUBJECT.into()));
            client
                .create_route(Route { name: queue.clone(), queue, pattern, ..Route::default() })
                .await
                .expect("a route");
        }
        Self { client, fan_out, next_id: Arc::default(), pending: Arc::default() }
    }

    /// The ids of the payloads that must not be lost.
    pub fn live(&self) -> BTreeSet<u64> {
        self.pending.lock().iter().map(|(_, id)| *id).collect()
    }

    fn package(&self, queue: &str) -> (u64, NewPackage) {
        let id = self.next_id.fetch_add(1, Ordering::Relaxed);
        (id, NewPackage::new(queue, payload(id)).with_id(id.to_string()))
    }

    /// Submits about `mib` MiB to the queues in turn, and stops at the first error.
    pub async fn submit(&self, queues: &[&str], mib: u64) -> Result<(), wharf_client::Error> {
        for _ in 0..mib {
            let queues = queues.iter().cycle().take(PACKAGES_PER_MIB as usize);
            let (ids, packages): (Vec<_>, Vec<_>) = queues.clone().map(|queue| self.package(queue)).unzip();
            self.client.with_timeout(SUBMIT_TIMEOUT).submit_atomic(packages).await?;
            let confirmed = queues.map(|queue| queue.to_string()).zip(ids);
            self.pending.lock().extend(confirmed.filter(|(queue, _)| queue != CHURN));
            tokio::time::sleep(PAUSE_PER_MIB).await;
        }
        Ok(())
    }

    /// Grows the backlog until the cluster refuses submits for lack of disk space.
    pub async fn fill(&self) {
        loop {
            let before = self.live().len();
            let error = self.submit(&[BACKLOG], 512).await.expect_err("the disks are smaller");
            assert_eq!(error.reason(), "DISK_FULL", "{error}");
            if self.live().len() == before {
                return;
            }
            // The nodes may regain space by purging their logs.
            tokio::time::sleep(Duration::from_secs(2)).await;
        }
    }

    /// Publishes `count` payloads concurrently, and returns how many were confirmed.
    pub async fn publish(&self, count: u64) -> u64 {
        let publish = async |(id, package)| {
            self.client.publish(SUBJECT, package).await.ok()?;
            self.pending.lock().extend((0..VERIFIED_COPIES).map(|number| (copy_queue(number), id)));
            Some(1)
        };
        join_all((0..count).map(|_| publish(self.package("")))).await.into_iter().flatten().sum()
    }

    pub async fn purge(&self, queue: &str) {
        // The client does not retry a purge whose outcome is unknown.
        let purge = async || self.client.purge_packages(queue, &[State::Ready], false).await.ok();
        wait::until("a purge", TIMEOUT, purge).await.expect("purged");
    }

    /// Verifies a delivered payload and returns its id.
    fn delivered(&self, queue: &str, bytes: &[u8]) -> u64 {
        let id = id_of(bytes).expect("a payload of this workload");
        let mut expected = payload(id);
        if queue == CHILDREN {
            expected.truncate(CHILD_BYTES);
        }
        assert!(bytes == expected, "`{queue}` delivered a corrupt payload {id}");
        self.pending.lock().remove(&(queue.to_owned(), id));
        id
    }

    /// Completes or dead-letters up to `count` of the backlog's oldest packages.
    pub async fn consume(&self, mut count: u64, dead_letter: bool) {
        let mut worker = self.client.call_worker("consumer", [BACKLOG]);
        while count > 0 {
            let leases = worker.lease(count.min(16) as u32, Duration::from_secs(5)).await.expect("leases").leases;
            if leases.is_empty() {
                return;
            }
            for lease in leases {
                let id = self.delivered(BACKLOG, &lease.package.payload);
                self.pending.lock().extend(dead_letter.then(|| (DEAD.to_owned(), id)));
                let result = if dead_letter { Err(Failure::permanent("rejected")) } else { Ok(Completion::default()) };
                worker.settle(&lease, result).await.expect("settled");
                count -= 1;
            }
        }
    }

    /// Empties every queue, and asserts that each confirmed package was delivered intact. With `pipeline`, each package
    /// of the backlog creates a smaller child.
    pub async fn drain(&self, pipeline: bool) {
        self.purge(CHURN).await;
        self.drain_queue(BACKLOG, pipeline).await;
        for queue in [DEAD, CHILDREN].map(String::from).into_iter().chain((0..VERIFIED_COPIES).map(copy_queue)) {
            self.drain_queue(&queue, false).await;
        }
        for queue in (VERIFIED_COPIES..self.fan_out).map(copy_queue) {
            self.purge(&queue).await;
        }
        let lost = self.pending.lock();
        assert!(lost.is_empty(), "{} packages were never delivered, such as {:?}", lost.len(), lost.first());
    }

    async fn drain_queue(&self, queue: &str, with_children: bool) {
        let (load, name) = (self.clone(), queue.to_owned());
        let (stop, stopped) = tokio::sync::oneshot::channel::<()>();
        let worker =
            self.client.worker([queue]).max_in_flight(32).drain_on(async { stopped.await.unwrap_or_default() });
        let worker = worker.build().run_inline(move |delivery| {
            let id = load.delivered(&name, &delivery.payload);
            if !with_children {
                return Ok::<_, Failure>(Completion::default());
            }
            load.pending.lock().insert((CHILDREN.to_owned(), id));
            Ok(Completion::default().with_child(NewPackage::new(CHILDREN, delivery.payload[..CHILD_BYTES].to_vec())))
        });
        let unfinished = async || {
            let stats = self.client.get_queue(queue).await.ok()?.stats?;
            Some(stats.scheduled + stats.ready + stats.leased)
        };
        let watch = async {
            let drained = wait::until(queue, TIMEOUT, async || unfinished().await.filter(|count| *count == 0)).await;
            assert!(drained.is_ok(), "`{queue}` does not drain: {:?} packages remain", unfinished().await);
            drop(stop);
        };
        tokio::join!(worker, watch).0.expect("the worker stops");
    }
}
