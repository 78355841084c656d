//! Package states and the causes that end a lease. The discriminants match the public API.

/// The failure code of a job that has died, and may have run since.
pub const JOB_OUTCOME_UNKNOWN: &str = "JOB_OUTCOME_UNKNOWN";

/// The state of a package.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[repr(u8)]
pub enum State {
    /// Not yet due.
    Scheduled = 1,
    /// Waiting for a worker.
    Ready = 2,
    /// Held by a worker.
    Leased = 3,
    Completed = 4,
    /// Out of attempts, or failed permanently. It is never evicted.
    Dead = 5,
    Cancelled = 6,
    Expired = 7,
}

impl State {
    /// All states, in numeric order.
    pub const ALL: [State; 7] = [
        State::Scheduled,
        State::Ready,
        State::Leased,
        State::Completed,
        State::Dead,
        State::Cancelled,
        State::Expired,
    ];

    /// Whether the state is terminal.
    pub const fn is_finished(self) -> bool {
        matches!(self, State::Completed | State::Dead | State::Cancelled | State::Expired)
    }

    /// The name used in the API, the command line and metric labels.
    pub const fn as_str(self) -> &'static str {
        match self {
            State::Scheduled => "SCHEDULED",
            State::Ready => "READY",
            State::Leased => "LEASED",
            State::Completed => "COMPLETED",
            State::Dead => "DEAD",
            State::Cancelled => "CANCELLED",
            State::Expired => "EXPIRED",
        }
    }

    /// Returns `None` for an unknown number.
    pub fn from_number(number: u32) -> Option<Self> {
        Self::ALL.into_iter().find(|state| *state as u32 == number)
    }
}

/// Why a lease ended without a completion.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[repr(u8)]
pub enum Cause {
    Failed = 1,
    TimedOut = 2,
    WorkerLost = 3,
    Released = 4,
    Drained = 5,
    Reclaimed = 6,
}

impl Cause {
    /// All causes, in numeric order.
    pub const ALL: [Cause; 6] =
        [Cause::Failed, Cause::TimedOut, Cause::WorkerLost, Cause::Released, Cause::Drained, Cause::Reclaimed];

    /// The name used in the API, the command line and metric labels.
    pub const fn as_str(self) -> &'static str {
        match self {
            Cause::Failed => "FAILED",
            Cause::TimedOut => "TIMED_OUT",
            Cause::WorkerLost => "WORKER_LOST",
            Cause::Released => "RELEASED",
            Cause::Drained => "DRAINED",
            Cause::Reclaimed => "RECLAIMED",
        }
    }

    /// Returns `None` for an unknown number.
    pub fn from_number(number: u32) -> Option<Self> {
        Self::ALL.into_iter().find(|cause| *cause as u32 == number)
    }
}
