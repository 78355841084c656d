//! The public paths of the crate. They are released, so they stay the same when the code moves.

pub use crate::commands::apply::Applied;
pub use crate::commands::route::check_expressions;
pub use crate::machine::{Machine, Meta};
pub use crate::model::change::{AttributeChange, Change, ChangeList, Publication};
pub use crate::model::command::{Outcome, Reply};
pub use crate::model::effect::Effect;
pub use crate::model::labels::{result_of, under};
pub use crate::model::reject::{Broken, Reject};
pub use crate::model::{command, effect, entry, reject, rows, version};
pub use crate::queries::dead::Dead;
pub use crate::queries::list::{Listed, Wanted};
pub use crate::queries::restore::Restorable;
pub use crate::snapshot::{Frozen, Stretch};
pub use crate::tables::ids::salt;
pub use crate::tables::pattern;

pub mod access {
    pub use crate::model::owners::{Owner, PrivateQueues, Referrer, authority};
    pub use crate::model::state::Access;
    pub use crate::queries::references::Reference;
}

pub mod alerts {
    pub use crate::index::watches::Watches;
    pub use crate::model::alert::{ALERT, Event, KIND, NOTIFIER, Notification, WEBHOOKS, detail};
}

pub mod change {
    pub use crate::model::change::{AttributeChange, Change, ChangeList, Holder, LeaseEnd, Publication};
    pub use crate::model::package::Carried;
}

pub mod details {
    pub use crate::model::details::{DETAILED, Details, Log, Payload, Run};
}

pub mod erasure {
    pub use crate::model::labels::letter_origins;
    pub use crate::snapshot::contents::Contents;
}

pub mod explain {
    pub use crate::queries::explain::{Explanation, Why};
}

pub mod flow {
    pub use crate::queries::flow::{GroupView, Pauses, Restrictions};
}

pub mod job {
    pub use crate::model::identity::Identity;
    pub use crate::queries::job::Job;
}

pub mod payloads {
    pub use crate::model::payload::{SharedPayload, StoredRef};
    pub use crate::snapshot::payloads::{Found, Scan};
}

pub mod select {
    pub use crate::queries::select::{Action, Condition, Filter, Scan, Selected};
}

pub mod steps {
    pub use crate::lifecycle::rollback::NO_ROLLBACK_WORKER;
    pub use crate::model::run::{DurableStep, ERROR_BYTES, Kind, Run, Status};
    pub use crate::queries::parents::{ChildEffects, Parent};
}

pub mod view {
    pub use crate::lifecycle::capacity::quotas::QuotaView;
    pub use crate::model::body::PackageBody;
    pub use crate::model::profile::{BodyOptions, LABEL_BYTES, Profile};
    pub use crate::model::scheduling::{BatchStatus, BatchView, Input, Inputs, Relations, ScheduleView};
    pub use crate::model::view::{
        AlertView, AttributeView, Difference, FailureView, PackageView, QueueView, RouteView, SessionStatus,
        SessionView, Summary,
    };
    pub use crate::queries::capacity::Shortage;
}
