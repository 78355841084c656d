//! Benchmark modes. Each defines a workload and the metrics to report.

use clap::ValueEnum;

use crate::figures::Figures;

/// Default number of packages in the throughput modes.
const COUNT: u64 = 200_000;
/// Default size of the backlog at which memory and disk use are sampled.
const BACKLOG: u64 = 300_000;
/// Default duration of the fixed-rate modes.
const SECONDS: u64 = 14;
/// Default duration of `lasting`.
const LASTING_SECONDS: u64 = 60;
/// More packages per second than any peer accepts.
const LASTING_MAX_RATE: u64 = 1_000_000;
/// When the leader is killed.
pub const KILL_AFTER_SECONDS: u64 = 4;

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Mode {
    /// Typical jobs: 1 KiB of JSON with labels, one package per message, and 256 workers with a concurrency of 256.
    Typical,
    /// Typical jobs with a worker concurrency of 8, which is also the peers' prefetch.
    Typical8,
    /// Typical jobs with a worker concurrency of 1, which is also the peers' prefetch.
    Typical1,
    /// A backlog of typical jobs: memory and disk use, then the drain rate.
    TypicalDrain,
    /// Publish, confirm, deliver and ack, at maximum speed.
    Cycle,
    /// The same over four queues.
    Cycle4,
    /// The same over one queue for a minute, which includes snapshots and compaction.
    Lasting,
    /// Publish and confirm only.
    Publish,
    /// Publish a backlog, sample memory and disk use, then deliver and ack.
    Drain,
    /// Latency at 1,000 packages per second.
    Rate1000,
    /// Latency at 10,000 packages per second.
    Rate10000,
    /// `cycle` with one package per message, as the peers always use.
    Single,
    /// Kill the leader at 1,000 packages per second.
    Kill,
}

/// The parameters of one run, which are the same for every system.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Workload {
    pub count: u64,
    pub payload_bytes: usize,
    pub queues: usize,
    pub producers: usize,
    pub consumers: usize,
    /// Maximum unconfirmed packages per producer.
    pub window: usize,
    /// Maximum unacknowledged packages per consumer. Wharf's workers also declare it as their concurrency.
    pub prefetch: usize,
    /// Total packages per second. 0: as fast as the window allows.
    pub rate: u64,
    /// Producers stop after this many seconds, or at `count`.
    pub seconds: Option<u64>,
    /// Consumers begin when everything is published.
    pub backlog: bool,
    /// The leader is killed during the run, and failed publishes are retried.
    pub kill: bool,
    /// One package per message, in each submit and in each completion.
    pub single: bool,
    /// Packages have a kind, a content type and three labels, or the same as headers.
    pub typical: bool,
}

/// Overrides of the default run length.
#[derive(Clone, Copy, Debug, Default)]
pub struct Size {
    pub count: Option<u64>,
    pub seconds: Option<u64>,
}

impl Mode {
    pub fn name(self) -> String {
        self.to_possible_value().map_or_else(String::new, |value| value.get_name().to_owned())
    }

    pub fn workload(self, size: Size) -> Workload {
        let fast = Workload {
            count: size.count.unwrap_or(COUNT),
            payload_bytes: 256,
            queues: 1,
            producers: 4,
            consumers: 4,
            window: 512,
            prefetch: 256,
            rate: 0,
            seconds: None,
            backlog: false,
            kill: false,
            single: false,
            typical: false,
        };
        let typical = Workload { payload_bytes: 1024, consumers: 256, single: true, typical: true, ..fast };
        let timed = |rate, max_rate, seconds| {
            let seconds = size.seconds.unwrap_or(seconds);
            Workload { rate, count: max_rate * seconds, seconds: Some(seconds), ..fast }
        };
        let paced = |rate| timed(rate, rate, SECONDS);
        match self {
            Mode::Typical => typical,
            Mode::Typical8 => Workload { prefetch: 8, ..typical },
            Mode::Typical1 => Workload { prefetch: 1, ..typical },
            Mode::TypicalDrain => Workload { backlog: true, ..typical },
            Mode::Cycle => fast,
            Mode::Cycle4 => Workload { queues: 4, ..fast },
            Mode::Lasting => timed(0, LASTING_MAX_RATE, LASTING_SECONDS),
            Mode::Publish => Workload { backlog: true, ..fast },
            Mode::Drain => Workload { backlog: true, count: size.count.unwrap_or(BACKLOG), ..fast },
            Mode::Rate1000 => paced(1_000),
            Mode::Rate10000 => paced(10_000),
            Mode::Single => Workload { single: true, ..fast },
            Mode::Kill => Workload { kill: true, ..paced(1_000) },
        }
    }

    /// The metrics to report. Every run must have the first.
    pub fn metrics(self) -> &'static [Metric] {
        use Metric::*;
        match self {
            Mode::Typical
            | Mode::Typical8
            | Mode::Typical1
            | Mode::Cycle
            | Mode::Cycle4
            | Mode::Lasting
            | Mode::Single => &[CyclePerSecond, CpuPerPackage],
            Mode::Publish => &[PublishPerSecond],
            Mode::TypicalDrain | Mode::Drain => &[DrainPerSecond, MemoryPerNode, TotalDisk],
            Mode::Rate1000 | Mode::Rate10000 => {
                &[EndToEndP50, EndToEndP99, EndToEndP999, ConfirmP50, ConfirmP99, CpuPerPackage]
            }
            Mode::Kill => &[ConfirmGap, DeliveryGap, Lost, Duplicates, NeverConfirmed],
        }
    }
}

/// One number of a run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Metric {
    CyclePerSecond,
    PublishPerSecond,
    DrainPerSecond,
    CpuPerPackage,
    MemoryPerNode,
    TotalDisk,
    ConfirmP50,
    ConfirmP99,
    EndToEndP50,
    EndToEndP99,
    EndToEndP999,
    ConfirmGap,
    DeliveryGap,
    Lost,
    Duplicates,
    NeverConfirmed,
}

impl Metric {
    /// Its name in tables and in JSON, with the unit.
    pub fn name(self) -> &'static str {
        match self {
            Metric::CyclePerSecond => "full cycles, /s",
            Metric::PublishPerSecond => "published, /s",
            Metric::DrainPerSecond => "drained, /s",
            Metric::CpuPerPackage => "CPU a package, µs",
            Metric::MemoryPerNode => "memory a node, MB",
            Metric::TotalDisk => "disk of 3 nodes, MB",
            Metric::ConfirmP50 => "confirm p50, ms",
            Metric::ConfirmP99 => "confirm p99, ms",
            Metric::EndToEndP50 => "end to end p50, ms",
            Metric::EndToEndP99 => "end to end p99, ms",
            Metric::EndToEndP999 => "end to end p99.9, ms",
            Metric::ConfirmGap => "longest without a confirm, ms",
            Metric::DeliveryGap => "longest without a delivery, ms",
            Metric::Lost => "confirmed and lost",
            Metric::Duplicates => "delivered twice",
            Metric::NeverConfirmed => "never confirmed",
        }
    }

    fn more_is_better(self) -> bool {
        matches!(self, Metric::CyclePerSecond | Metric::PublishPerSecond | Metric::DrainPerSecond)
    }

    pub fn of(self, figures: &Figures) -> Option<f64> {
        let (confirm, e2e, kill) = (figures.confirm_ms.as_ref(), figures.e2e_ms.as_ref(), figures.kill.as_ref());
        match self {
            Metric::CyclePerSecond => figures.cycle_per_s,
            Metric::PublishPerSecond => figures.publish_per_s,
            Metric::DrainPerSecond => figures.drain_per_s,
            Metric::CpuPerPackage => figures.cpu_us_per_package.as_ref()?.total,
            // Any node can become the leader, so report the largest.
            Metric::MemoryPerNode => figures.rss_mb.iter().flatten().copied().flatten().reduce(f64::max),
            Metric::TotalDisk => figures.disk_mb,
            Metric::ConfirmP50 => confirm.map(|confirm| confirm.p50),
            Metric::ConfirmP99 => confirm.map(|confirm| confirm.p99),
            Metric::EndToEndP50 => e2e.map(|e2e| e2e.p50),
            Metric::EndToEndP99 => e2e.map(|e2e| e2e.p99),
            Metric::EndToEndP999 => e2e.map(|e2e| e2e.p999),
            Metric::ConfirmGap => kill.map(|kill| kill.confirm_gap_ms),
            Metric::DeliveryGap => kill.map(|kill| kill.delivery_gap_ms),
            Metric::Lost => kill.map(|kill| kill.lost as f64),
            Metric::Duplicates => kill.map(|kill| kill.duplicates as f64),
            Metric::NeverConfirmed => kill.and_then(|kill| kill.unconfirmed).map(|count| count as f64),
        }
    }

    /// How many times better `ours` is than `theirs`, or `None` if either is zero.
    pub fn times_better(self, ours: f64, theirs: f64) -> Option<f64> {
        let (over, under) = if self.more_is_better() { (ours, theirs) } else { (theirs, ours) };
        (over > 0.0 && under > 0.0).then(|| over / under)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::figures::{Kill, Quantiles};

    #[test]
    fn a_ratio_above_one_means_that_wharf_is_better() {
        assert_eq!(Metric::CyclePerSecond.times_better(200.0, 100.0), Some(2.0));
        assert_eq!(Metric::EndToEndP99.times_better(2.0, 8.0), Some(4.0));
        assert_eq!(Metric::Lost.times_better(0.0, 3.0), None, "zero has no ratio");
    }

    #[test]
    fn every_mode_reads_its_metrics_from_a_complete_set_of_figures() {
        let quantiles = Some(Quantiles { p50: 1.0, p99: 2.0, p999: 3.0, max: 4.0 });
        let kill = Kill { confirm_gap_ms: 1.0, delivery_gap_ms: 1.0, lost: 0, duplicates: 0, unconfirmed: Some(0) };
        let figures = Figures {
            publish_per_s: Some(1.0),
            cycle_per_s: Some(1.0),
            drain_per_s: Some(1.0),
            confirm_ms: quantiles.clone(),
            e2e_ms: quantiles,
            cpu_us_per_package: Some(crate::figures::Cpu { total: Some(1.0) }),
            rss_mb: Some(vec![Some(1.0), Some(3.0), None]),
            disk_mb: Some(1.0),
            kill: Some(kill),
        };
        for mode in Mode::value_variants() {
            for metric in mode.metrics() {
                assert!(metric.of(&figures).is_some(), "{mode:?} {metric:?}");
            }
        }
        assert_eq!(Metric::MemoryPerNode.of(&figures), Some(3.0));
    }

    #[test]
    fn size_overrides_apply_to_every_mode() {
        let small = Size { count: Some(100), seconds: Some(1) };
        for mode in Mode::value_variants() {
            let workload = mode.workload(small);
            assert!(workload.count == 100 || workload.seconds == Some(1), "{mode:?} {workload:?}");
        }
    }
}
