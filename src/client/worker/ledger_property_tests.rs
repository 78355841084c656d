//! Drives the ledger as the event loop does, with seeded random events.

use super::*;

const SEEDS: u64 = 200;
const EVENTS: usize = 300;

struct World {
    seed: u64,
    random: u64,
    now: Instant,
    ledger: Ledger,
    /// Leases whose end has not been reported.
    open: BTreeSet<u64>,
    running: BTreeSet<u64>,
    /// Leases that the cluster has ended.
    ended: BTreeSet<u64>,
    /// Leases with an unanswered request, and whether it is a unary call.
    requests: BTreeMap<u64, bool>,
}

impl World {
    fn new(seed: u64) -> Self {
        let ledger = Ledger::new(1 + seed as usize % 8, None);
        let (open, running, ended, requests) = Default::default();
        Self { seed, random: seed, now: Instant::now(), ledger, open, running, ended, requests }
    }

    fn roll(&mut self, sides: usize) -> usize {
        self.random = self.random.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        (self.random >> 33) as usize % sides
    }

    fn record(&mut self, changes: impl IntoIterator<Item = Change>) {
        for change in changes {
            let (Change::Settled { lease, .. } | Change::Lost { lease, .. }) = &change;
            assert!(self.open.remove(&lease.fence), "seed {}: repeated {change:?}", self.seed);
            let is_settled = matches!(change, Change::Settled { .. });
            assert!(is_settled || self.ended.contains(&lease.fence), "seed {}: needless {change:?}", self.seed);
            self.running.remove(&lease.fence);
        }
    }

    fn finish(&mut self, fence: u64) {
        static RESULT: [u8; 320_000] = [0; 320_000];
        let result = match self.roll(8) {
            0 => Err(Failure::release()),
            1 => Err(Failure::new("x".repeat(2 * SMALL_BYTES))),
            2 => Ok(Completion::default()),
            _ => Ok(Completion::new(Bytes::from_static(&RESULT[..self.roll(RESULT.len())]))),
        };
        assert_eq!(self.ledger.finish(fence, result, self.now), self.running.remove(&fence), "seed {}", self.seed);
    }

    fn answer(&mut self, fence: u64, refusal: Option<Code>) {
        let refusal = if self.ended.contains(&fence) { Some(Code::FailedPrecondition) } else { refusal };
        let refusal = refusal.map(|code| status(code, "REFUSED"));
        let change = match self.requests.remove(&fence) {
            Some(true) => {
                self.ledger.uploaded(fence, refusal.as_ref().map(Error::from_rpc).map_or(Ok(()), Err), self.now)
            }
            Some(false) => self.ledger.outcome(outcome(fence, refusal), self.now),
            None => None,
        };
        self.record(change);
    }

    fn reconnect(&mut self) {
        self.requests.clear();
        let mut verdicts = Vec::new();
        for fence in held(&self.ledger) {
            if self.ended.contains(&fence) || self.roll(8) == 0 {
                self.ended.insert(fence);
                verdicts.push(verdict(fence, [VerdictKind::Gone, VerdictKind::Settled][self.roll(2)]));
            }
        }
        let changes = self.ledger.reattached(verdicts, self.now);
        self.record(changes);
        while let Some(completion) = self.ledger.take_upload() {
            self.requests.insert(completion.fence, true);
        }
    }

    fn random_event(&mut self) {
        let nth = self.roll(self.open.len().clamp(1, self.ledger.concurrency + 2));
        let fence = self.open.iter().nth(nth).copied().unwrap_or_default();
        match self.roll(24) {
            0..4 => {
                let fence = self.ledger.received_fence() + 1;
                self.ledger.deliver(delivery(fence));
                self.open.insert(fence);
            }
            4..10 => self.finish(fence),
            10..14 => self.answer(fence, None),
            14..16 => self.answer(fence, Some(Code::ResourceExhausted)),
            16 => self.answer(fence, Some(Code::InvalidArgument)),
            17 => self.reconnect(),
            18 => self.ledger.recall(1),
            19 => self.ledger.queue_renewal(fence, Renewal::automatic(None)),
            20 => {
                self.ended.insert(fence);
                let change = self.ledger.revoke(fence, "cancelled");
                self.record(change);
            }
            _ => {
                let millis = self.roll(8_000) as u64;
                self.now += Duration::from_millis(millis);
            }
        }
    }

    /// The rest of an iteration of the event loop.
    fn turn(&mut self, can_send: bool) {
        let seed = self.seed;
        self.ledger.tick(self.now);
        assert!(self.ledger.next_due().is_none_or(|due| due > self.now), "seed {seed}: the loop spins");
        while self.running.len() < self.ledger.concurrency
            && let Some((lease, ..)) = self.ledger.start(self.now, !seed.is_multiple_of(3))
        {
            self.running.insert(lease.fence);
        }
        while can_send && let Some(message) = self.ledger.next_message(64, 4, self.now) {
            let sent = match WorkRequest::decode(&*message.to_vec()).expect("it decodes").request {
                Some(Request::Done(done)) => fences(done.completions.iter().map(|each| each.fence)),
                Some(Request::Fail(fail)) => fences(fail.failed.iter().map(|each| each.fence)),
                Some(Request::Release(release)) => fences(release.held.iter().map(|each| each.fence)),
                Some(Request::Extend(extend)) => fences(extend.extensions.iter().map(|each| each.fence)),
                _ => Vec::new(),
            };
            for fence in sent {
                assert!(self.requests.insert(fence, false).is_none(), "seed {seed}: two requests for {fence}");
            }
        }
        for (&fence, entry) in self.ledger.leases.iter().filter(|(fence, _)| self.ledger.window.is_waiting(**fence)) {
            let is_due = entry.due.is_some_and(|at| self.ledger.due.contains(&(at, fence)));
            assert!(is_due || entry.is_extending(), "seed {seed}: {fence} waits without an extension");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn every_lease_ends_once_and_the_window_ends_empty() {
    let mut backlogs = 0;
    for seed in 0..SEEDS {
        let mut world = World::new(seed);
        for _ in 0..EVENTS {
            world.random_event();
            let can_send = world.roll(4) > 0;
            world.turn(can_send);
        }
        backlogs += u64::from(world.ledger.window.first_waiting().is_some());
        // Once the last resend is due, progress needs no timer.
        world.now += Duration::from_millis(limits::CLIENT_RESEND_MS);
        for _ in 0..EVENTS {
            world.turn(true);
            match (world.running.first().copied(), world.requests.keys().next().copied()) {
                (Some(fence), _) => world.finish(fence),
                (None, Some(fence)) => world.answer(fence, None),
                (None, None) => break,
            }
        }
        assert!(world.open.is_empty() && world.ledger.is_empty(), "seed {seed}: {:?} stalled", world.open);
        assert!(world.ledger.window.is_empty() && world.ledger.next_due().is_none(), "seed {seed}");
    }
    assert!(backlogs > SEEDS / 10, "only {backlogs} runs ended with a backlog");
}
