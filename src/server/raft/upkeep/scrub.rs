//! Reads the log, the snapshots and every stored payload in the background, to find damage while other members have intact copies.
//!
//! A failed read marks its file as damaged. `compaction` then repairs a payload file, and `maintenance` replaces a snapshot
//! or a log segment.

use std::collections::BTreeSet;
use std::io::{self, Read};
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use tokio::time::{Instant, sleep};
use wharf_machine::payloads::Scan;
use wharf_machine::view::PackageBody;
use wharf_storage::error::without_advice;
use wharf_storage::payloads::BATCH_BYTES;
use wharf_storage::snapshots::{Snapshot, Snapshots};
use wharf_storage::wal::Wal;

use crate::raft::apply::State;
use crate::raft::apply::mover::find;
use crate::raft::store::SnapshotStore;

/// The pause after a pass is this many times its duration, within the bounds below.
const PAUSE_FACTOR: u32 = 4;
const MIN_PAUSE: Duration = Duration::from_secs(20);
const MAX_PAUSE: Duration = Duration::from_secs(24 * 3_600);

pub struct Scrubber {
    pub state: Arc<State>,
    pub snapshots: Arc<SnapshotStore>,
    pub log: Arc<Wal>,
    /// Above 0.
    pub bytes_per_second: u64,
}

impl Scrubber {
    /// The task. It runs until the data directory is closed.
    pub async fn run(self) -> io::Result<()> {
        self.pause(MIN_PAUSE).await?;
        loop {
            let start = Instant::now();
            self.scrub_log().await?;
            self.scrub_snapshot(Snapshots::latest).await?;
            self.scrub_snapshot(Snapshots::previous).await?;
            self.scrub_payloads().await?;
            self.state.counters.scrub_passes.fetch_add(1, Relaxed);
            self.pause((start.elapsed() * PAUSE_FACTOR).clamp(MIN_PAUSE, MAX_PAUSE)).await?;
        }
    }

    async fn scrub_log(&self) -> io::Result<()> {
        let mut scrub = self.log.scrub();
        loop {
            let read;
            (read, scrub) = self.state.blocking.run(move || (scrub.next(), scrub)).await?;
            let Some(bytes) = read else { return Ok(()) };
            self.throttle(bytes).await?;
        }
    }

    /// It stops if the snapshot is replaced, so as not to keep its space.
    async fn scrub_snapshot(&self, select: fn(&Snapshots) -> Option<Snapshot>) -> io::Result<()> {
        let Some(open) = select(self.snapshots.files()) else { return Ok(()) };
        let (files, by_name) = (self.snapshots.files().clone(), open.clone());
        // `integrity` reports a missing file.
        let Ok(snapshot) = self.state.blocking.run(move || files.reopen(&by_name)).await? else { return Ok(()) };
        let mut body = snapshot.body();
        while select(self.snapshots.files()).is_some_and(|now| now.path() == snapshot.path()) {
            let read = move || (io::copy(&mut (&mut body).take(BATCH_BYTES as u64), &mut io::sink()), body);
            let result;
            (result, body) = self.state.blocking.run(read).await?;
            match result.inspect_err(|error| {
                tracing::error!(error = without_advice(&error.to_string()), "the scrub found a damaged snapshot")
            }) {
                Ok(0) | Err(_) => break,
                Ok(bytes) => self.throttle(bytes).await?,
            }
        }
        let finish = move || {
            if !snapshot.verify_header() {
                tracing::error!(file = ?snapshot.path(), "the scrub found a damaged snapshot header");
            }
            snapshot.uncache();
        };
        self.state.blocking.run(finish).await
    }

    async fn scrub_payloads(&self) -> io::Result<()> {
        let (mut scan, mut shared) = (Scan::new(0..self.state.machine.read().next_seq()), BTreeSet::new());
        let place = |body: &PackageBody| body.stored().map(|stored| (stored.file().number, stored.location().offset));
        while self.state.machine.read().stored_payload_bytes() > 0 {
            let wanted = |body: &PackageBody| place(body).is_some_and(|place| !shared.contains(&place));
            let found = find(&self.state, &mut scan, wanted).await;
            if found.is_empty() {
                break;
            }
            shared.extend(found.iter().filter(|one| one.body.payload_owners() > 1).filter_map(|one| place(&one.body)));
            let mut reader = self.snapshots.payloads().reader().uncached();
            let read = move || {
                found.iter().filter_map(|one| one.body.stored()).for_each(|stored| _ = reader.read(stored));
                reader.bytes_read()
            };
            self.throttle(self.state.blocking.run(read).await?).await?;
        }
        Ok(())
    }

    async fn throttle(&self, bytes: u64) -> io::Result<()> {
        self.state.counters.scrubbed_bytes.fetch_add(bytes, Relaxed);
        self.pause(Duration::from_micros(1 + bytes * 1_000_000 / self.bytes_per_second)).await
    }

    /// Fails soon after the data directory is closed, so that a stopped node's state is freed.
    async fn pause(&self, time: Duration) -> io::Result<()> {
        let end = Instant::now() + time;
        while Instant::now() < end && !self.snapshots.payloads().is_closed() {
            sleep((end - Instant::now()).min(Duration::from_secs(1))).await;
        }
        if self.snapshots.payloads().is_closed() { Err(io::ErrorKind::Interrupted.into()) } else { Ok(()) }
    }
}
