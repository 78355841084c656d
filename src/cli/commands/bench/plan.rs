//! The plan of a benchmark run: how many packages it sends, to which queues and when. This module does no I/O.

use std::time::Duration;

use bytes::{Buf, Bytes};
use wharf_client::{NewPackage, Package};

/// The size of a package's number and due time, at the start of its payload.
const STAMP_BYTES: usize = 16;

/// At a fixed rate, the first package is due after this delay, so that all clients have connected.
const LEAD_US: u64 = 300_000;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Mode {
    /// Publish and consume at the same time.
    Cycle,
    /// Publish everything, then consume it.
    Backlog,
    /// Publish without consuming.
    Publish,
    /// Concurrent callers submit one package per request.
    Unary { callers: u64 },
    /// Concurrent callers each wait for their package's result, while consumers run.
    Call { callers: u64 },
}

/// The settings of a run.
#[derive(Clone, Debug)]
pub struct Plan {
    pub mode: Mode,
    pub count: u64,
    pub payload_bytes: usize,
    pub queues: u64,
    /// Each publish goes to every queue. Its copies count as packages, with consecutive numbers.
    pub fanout: bool,
    pub producers: u64,
    pub consumers: u64,
    /// Unconfirmed packages per producer.
    pub window: usize,
    /// Packages that a consumer may hold.
    pub prefetch: u32,
    /// Packages per second over all producers. `None` means as fast as the window allows.
    pub rate: Option<u64>,
    /// If set, publishing stops after this long, and `count` is only an upper bound.
    pub until: Option<Duration>,
    /// The size of the backlog in a separate queue.
    pub waiting: u64,
    /// One package per message.
    pub single: bool,
    /// JSON payloads, with a kind and labels.
    pub typical: bool,
    pub history_details: bool,
    /// Packages are assigned to this many groups, round-robin.
    pub groups: Option<u64>,
}

impl Plan {
    /// When the package of this number is due, in microseconds since the start.
    pub fn due_us(&self, number: u64) -> Option<u64> {
        let us = u128::from(number) * 1_000_000 / u128::from(self.rate?.max(1));
        Some(LEAD_US.saturating_add(u64::try_from(us).unwrap_or(u64::MAX)))
    }

    /// Whether publishing should stop.
    pub fn is_over(&self, now_us: u64) -> bool {
        self.until.is_some_and(|until| u128::from(now_us) >= until.as_micros())
    }

    /// The position of the progress bar, in the unit of [`Self::steps`].
    pub fn step(&self, packages: u64, now_us: u64) -> u64 {
        self.until.map_or(packages, |until| (now_us / 1000).min(until.as_millis() as u64))
    }

    /// The length of the progress bar, and its label.
    pub fn steps(&self) -> (u64, &'static str) {
        self.until
            .map_or((self.count, "packages confirmed"), |until| (until.as_millis() as u64, "milliseconds of load"))
    }

    /// The plan for submitting the `--waiting` backlog.
    pub fn of_waiting(&self) -> Self {
        Self {
            mode: Mode::Publish,
            count: self.waiting,
            queues: 1,
            fanout: false,
            rate: None,
            until: None,
            single: false,
            groups: None,
            ..self.clone()
        }
    }

    /// How many packages one submit or publish creates.
    pub fn copies(&self) -> u64 {
        if self.fanout { self.queues } else { 1 }
    }

    /// The number of concurrent callers, if packages are sent by unary calls.
    pub fn callers(&self) -> Option<u64> {
        match self.mode {
            Mode::Unary { callers } | Mode::Call { callers } => Some(callers),
            // Together they have as many unconfirmed packages as they would over streams.
            _ if self.fanout => Some(self.producers * (self.window as u64 / self.queues).max(1)),
            _ => None,
        }
    }

    /// The numbers of the packages that one of `parts` producers sends. With fan-out, each is that of the first copy.
    pub fn share(&self, part: u64, parts: u64) -> impl Iterator<Item = u64> + use<> {
        let copies = self.copies();
        (part * copies..self.count).step_by(usize::try_from(parts * copies).unwrap_or(usize::MAX))
    }

    /// The queue of a package. Each producer cycles through all queues.
    pub fn queue_of(&self, number: u64) -> usize {
        ((number / self.producers + number % self.producers) % self.queues) as usize
    }

    /// The queues of a consumer. Together, the consumers cover all queues.
    pub fn queues_of(&self, consumer: u64) -> Vec<usize> {
        let assigned = |queue: &u64| match self.consumers < self.queues {
            true => queue % self.consumers == consumer,
            false => *queue == consumer % self.queues,
        };
        (0..self.queues).filter(assigned).map(|queue| queue as usize).collect()
    }

    /// The duration of a run at a fixed rate, from its first package.
    pub fn duration(&self) -> Option<Duration> {
        self.due_us(self.count).map(|us| Duration::from_micros(us - LEAD_US))
    }
}

/// No binary stamp starts like this, because its number would be too large.
const JSON_START: &str = r#"{"stamp":""#;

/// The number and due time that a package carries, so that its consumer can identify it and compute its latency.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Stamp {
    pub number: u64,
    pub due_us: u64,
}

impl Stamp {
    /// A package with this stamp in its payload, or in its id if the payload is too small.
    pub fn package(self, queue: &str, filler: &Bytes) -> NewPackage {
        if filler.len() < STAMP_BYTES {
            let id = format!("bench-{:016x}-{:016x}", self.number, self.due_us);
            return NewPackage::new(queue, filler.clone()).with_id(id);
        }
        let mut payload = filler.to_vec();
        payload[..8].copy_from_slice(&self.number.to_le_bytes());
        payload[8..STAMP_BYTES].copy_from_slice(&self.due_us.to_le_bytes());
        NewPackage::new(queue, payload)
    }

    /// A stamped JSON package of at least `bytes`. One label is constant, one has 100 values and one is unique.
    pub fn typical_package(self, queue: &str, bytes: usize) -> NewPackage {
        let mut payload = format!(r#"{JSON_START}{:016x}{:016x}","data":""#, self.number, self.due_us).into_bytes();
        payload.resize(payload.len().max(bytes.saturating_sub(2)), b'x');
        payload.extend_from_slice(br#""}"#);
        let package = NewPackage::new(queue, payload).with_kind("send-email").with_content_type("application/json");
        package
            .with_label("region", "eu-west")
            .with_label("tenant", format!("tenant-{}", self.number % 100))
            .with_label("request", format!("{:016x}", self.number))
    }

    /// Reads the stamp of a package, if it has one.
    pub fn of(package: &Package) -> Option<Self> {
        let hex = |text| u64::from_str_radix(text, 16).ok();
        if let Some(json) = package.payload.strip_prefix(JSON_START.as_bytes()) {
            let (number, due_us) = str::from_utf8(json.get(..32)?).ok()?.split_at_checked(16)?;
            return Some(Self { number: hex(number)?, due_us: hex(due_us)? });
        }
        if let Some((stamp, _)) = package.payload.split_first_chunk::<STAMP_BYTES>() {
            let mut stamp = &stamp[..];
            return Some(Self { number: stamp.get_u64_le(), due_us: stamp.get_u64_le() });
        }
        let (number, due_us) = package.id.strip_prefix("bench-")?.split_once('-')?;
        Some(Self { number: hex(number)?, due_us: hex(due_us)? })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn plan(count: u64, producers: u64, queues: u64, consumers: u64) -> Plan {
        let (mode, window, prefetch) = (Mode::Cycle, 512, 256);
        Plan {
            groups: None,
            mode,
            count,
            payload_bytes: 256,
            queues,
            fanout: false,
            producers,
            consumers,
            window,
            prefetch,
            rate: None,
            until: None,
            waiting: 0,
            single: false,
            typical: false,
            history_details: false,
        }
    }

    #[test]
    fn due_times_are_evenly_spaced_across_producers() {
        let plan = Plan { rate: Some(1000), ..plan(10, 4, 1, 4) };
        let mut due: Vec<u64> = (0..4).flat_map(|part| plan.share(part, 4)).filter_map(|k| plan.due_us(k)).collect();
        due.sort_unstable();
        assert_eq!(due, (0..10).map(|k| LEAD_US + k * 1000).collect::<Vec<_>>());
        assert_eq!(plan.duration(), Some(Duration::from_millis(10)));
        let odd = Plan { rate: Some(3), ..plan };
        assert_eq!(
            (0..4).filter_map(|k| odd.due_us(k)).collect::<Vec<_>>(),
            [0, 333_333, 666_666, 1_000_000].map(|us| LEAD_US + us)
        );
        assert_eq!(Plan { rate: None, ..odd }.due_us(7), None);
    }

    #[test]
    fn a_run_with_a_duration_ends_on_time() {
        let plan = Plan { until: Some(Duration::from_secs(2)), ..plan(1000, 4, 1, 4) };
        assert_eq!([0, 1_999_999, 2_000_000].map(|us| plan.is_over(us)), [false, false, true]);
        assert_eq!(plan.steps().0, 2000);
        assert_eq!([0, 1_500_000, 9_000_000].map(|us| plan.step(77, us)), [0, 1500, 2000]);
        let counted = Plan { until: None, ..plan };
        assert_eq!((counted.steps().0, counted.step(77, 1_500_000), counted.is_over(u64::MAX)), (1000, 77, false));
    }

    #[test]
    fn every_producer_and_the_consumers_cover_all_queues() {
        for (producers, queues, consumers) in [(4, 1, 4), (4, 4, 4), (4, 4, 2), (1, 5, 3), (3, 2, 8)] {
            let plan = plan(120, producers, queues, consumers);
            for part in 0..producers {
                let mut filled: Vec<usize> = plan.share(part, producers).map(|k| plan.queue_of(k)).collect();
                filled.sort_unstable();
                filled.dedup();
                assert_eq!(filled.len() as u64, queues, "{plan:?}");
            }
            let mut worked: Vec<usize> = (0..consumers).flat_map(|consumer| plan.queues_of(consumer)).collect();
            assert!((0..consumers).all(|consumer| !plan.queues_of(consumer).is_empty()), "{plan:?}");
            worked.sort_unstable();
            worked.dedup();
            assert_eq!(worked.len() as u64, queues, "{plan:?}");
        }
    }

    #[test]
    fn fanout_gives_each_copy_a_number() {
        let plan = Plan { fanout: true, rate: Some(1000), ..plan(60, 2, 5, 4) };
        let shares = [0, 1].map(|part| plan.share(part, 2).collect::<Vec<_>>());
        assert_eq!(shares, [vec![0, 10, 20, 30, 40, 50], vec![5, 15, 25, 35, 45, 55]]);
        assert_eq!(plan.due_us(5), Some(LEAD_US + 5_000), "the rate is that of all copies");
        assert_eq!(plan.callers(), Some(2 * 102), "each producer has 512 packages in flight");
        assert_eq!(Plan { window: 1, ..plan.clone() }.callers(), Some(2));
        assert_eq!((plan.of_waiting().copies(), plan.of_waiting().callers()), (1, None));
    }

    #[test]
    fn a_stamp_survives_in_payloads_of_any_size() {
        let stamp = Stamp { number: 77, due_us: 1 << 40 };
        for size in [0, 1, 15, 16, 17, 256] {
            let sent = stamp.package("jobs", &Bytes::from(vec![b'x'; size]));
            assert_eq!(sent.payload.len(), size);
            let got = Package { id: sent.id, payload: sent.payload, ..Default::default() };
            assert_eq!(Stamp::of(&got), Some(stamp), "{size}");
        }
        assert_eq!(Stamp::of(&Package { id: "else".into(), ..Default::default() }), None);
    }

    #[test]
    fn a_typical_package_is_json_of_the_given_size_with_its_stamp() {
        let stamp = Stamp { number: 1234, due_us: u64::MAX };
        let payload = stamp.typical_package("q", 1024).payload;
        assert!(payload.len() == 1024 && serde_json::from_slice::<serde_json::Value>(&payload).unwrap().is_object());
        assert_eq!(Stamp::of(&Package { payload, ..Package::default() }), Some(stamp));
    }
}
