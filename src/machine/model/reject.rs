//! Every refusal of the machine, named for what is wrong. Data, not failures: a refusal counts
//! as applied. `api::errors` is the one place that maps them to gRPC codes, reasons and details.

use wharf_base::types::{Fence, Revision, State};

/// The machine cannot go on: a broken invariant, or bytes of a later version. Halts the node.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Broken {
    #[error("the batch needs machine version {needs}, but this binary supports up to {knows}: upgrade the node")]
    NewerVersion { needs: u32, knows: u32 },
    #[error("unknown command in the batch: upgrade the node")]
    UnknownCommand,
    #[error("invariant broken: {0}")]
    Invariant(String),
    #[error("unreadable snapshot: {0}")]
    Snapshot(String),
}

pub(crate) type Result<T> = std::result::Result<T, Reject>;

/// Why a command, or one part of it, was not taken. Nothing was changed by it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Reject {
    /// A dead package cannot be retried while this unfinished one has its unique key.
    UniqueKeyHeld {
        holder: String,
    },
    ScheduleNotFound {
        schedule: String,
    },
    /// With another definition.
    ScheduleExists {
        schedule: String,
    },
    TooManySchedules {
        limit: u64,
        unit: &'static str,
    },
    /// A schedule submits to the queue.
    QueueScheduled {
        queue: String,
        schedule: String,
    },
    /// The callback of an open or sealed batch goes to the queue.
    QueueHasBatch {
        queue: String,
        batch: String,
    },
    BatchNotFound {
        batch: String,
    },
    /// With another definition.
    BatchExists {
        batch: String,
    },
    BatchSealed {
        batch: String,
    },
    BatchExpired {
        batch: String,
    },
    TooManyBatches {
        limit: u64,
        unit: &'static str,
    },
    /// A field's value cannot be; `field` is its path in the public API.
    BadField {
        field: String,
        problem: String,
    },
    /// Rules of its queue at the door do not let the package in. Those of a schema the API finds broken.
    Invalid {
        queue: String,
        violations: Vec<Violation>,
    },
    /// The principal lacks the permission, or what else `needs` describes.
    Denied {
        principal: String,
        needs: String,
    },
    AuthAlreadyEnabled,
    PrincipalExists {
        principal: String,
    },
    PrincipalNotFound {
        principal: String,
    },
    TooManyPrincipals,
    /// No other principal could administer the cluster.
    LastAdmin {
        principal: String,
    },
    QueueNotFound {
        queue: String,
    },
    PackageNotFound {
        queue: String,
        id: String,
    },
    SessionNotFound {
        session: String,
    },
    /// The same id with other content.
    IdConflict {
        queue: String,
        id: String,
    },
    /// The fence is not that of a lease in force. `current` is the latest; 0: there was none.
    LeaseLost {
        current: Fence,
    },
    /// Finished by another attempt, or otherwise final.
    AlreadyFinished {
        state: State,
    },
    /// Only DEAD packages can be retried.
    NotDead {
        state: State,
    },
    QueueSealed {
        queue: String,
    },
    /// The queue's name is taken by one with other settings.
    QueueExists {
        queue: String,
    },
    /// It still holds packages, and `force` was not given.
    QueueNotEmpty {
        queue: String,
        packages: u64,
    },
    /// Workers are on it.
    QueueInUse {
        queue: String,
        workers: u64,
    },
    /// It is the dead-letter queue of another.
    QueueReferred {
        queue: String,
        by: String,
    },
    /// A route leads to it.
    QueueRouted {
        queue: String,
        route: String,
    },
    RouteNotFound {
        route: String,
    },
    /// The route's name is taken by one with other content.
    RouteExists {
        route: String,
    },
    TooManyRoutes {
        limit: u64,
    },
    /// An alert tells its firings in it.
    QueueAlerted {
        queue: String,
        alert: String,
    },
    AlertNotFound {
        alert: String,
    },
    /// The alert's name is taken by one with other content.
    AlertExists {
        alert: String,
    },
    TooManyAlerts {
        limit: u64,
    },
    /// No route takes what is published so, and no queue was named.
    Unroutable {
        subject: String,
    },
    /// `forward_to` names no queue, and nobody wants what is published so.
    ForwardToNobody {
        to: String,
    },
    /// Results that came before in the same command were copied to so many queues that this one has to wait.
    TooManyCopies,
    AttributeNotFound {
        attribute: String,
    },
    /// There is no room for one more, or for a larger one.
    AttributesFull {
        limit: u64,
        unit: &'static str,
    },
    /// One of the queues cannot take what is published, so none did.
    NotPublished {
        queue: String,
        cause: Box<Reject>,
    },
    /// The dead-letter queues would form a ring.
    DeadLetterCycle {
        queue: String,
    },
    RevisionMismatch {
        expected: Revision,
        actual: Revision,
    },
    QueueFull {
        queue: String,
        limit: u64,
        unit: &'static str,
    },
    MemoryBudget {
        limit_bytes: u64,
    },
    DedupBudget {
        limit: u64,
    },
    TooManyQueues {
        limit: u64,
    },
    TooManySessions {
        limit: u64,
    },
    TooManyClasses {
        limit: u64,
    },
    TooManyKinds {
        queue: String,
        limit: u64,
    },
    /// A sweep of this queue is under way; try again when it ended.
    SweepUnderWay {
        queue: String,
    },
    /// Another package of the same atomic submit was refused for this.
    AtomicRefused {
        index: u32,
        cause: Box<Reject>,
    },
    /// A completion's child cannot be taken, so the completion was not either.
    ChildRejected {
        index: u32,
        cause: Box<Reject>,
    },
    /// What it asks for comes with a later machine version: perhaps not every member knows that yet.
    VersionTooLow {
        needs: u32,
        in_force: u32,
    },
    /// The command is of an older epoch of the session: a newer stream took over.
    EpochOver {
        current: u64,
    },
}

/// A rule of a queue that a package breaks.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Violation {
    pub rule: Rule,
    /// The field's path in the public API.
    pub field: String,
    pub problem: String,
}

/// What a queue may ask of packages at the door.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Rule {
    Schema,
    Kind,
    ContentType,
    Label,
}

impl Rule {
    pub fn as_str(self) -> &'static str {
        match self {
            Rule::Schema => "schema",
            Rule::Kind => "kind",
            Rule::ContentType => "content_type",
            Rule::Label => "label",
        }
    }
}
