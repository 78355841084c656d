//! The names under which release 0.1.0 exported items that have since been renamed (`tests/compat/0.1.0/paths.rs`).
//!
//! Each module here is glob re-exported from the place where those names were. New code should not use them.

pub mod root {
    pub use crate::commands as verbs;
    pub mod dice {
        pub use crate::rng::{Rng as Dice, *};
    }
    pub mod kept {
        pub use crate::persisted::Persisted as Kept;
    }
}

pub mod chaos {
    pub mod crew {
        pub use crate::chaos::system::{System as Crew, *};
    }
    pub mod errands {
        pub use crate::chaos::operations::{add_and_remove as come_and_go, wait_for_clock as see_clock, *};
    }
    pub mod ground {
        pub use crate::chaos::sandbox::{Sandbox as Ground, *};
    }
    pub mod judge {
        pub use crate::chaos::evaluation::{
            Observations as Seen, evaluate as judge, save as keep, save_outcome as keep_verdict, *,
        };
    }
}

pub mod chaos_faults {
    pub use crate::chaos::faults::FaultRecord as Tried;
}

pub mod checkers {
    pub use crate::checkers::{
        attempts as blame, attribute_watches as told, calls as called, event_alerts as alerted, final_state as one_end,
        listeners as heard, package_watches as watched, persister as kept, private_queues as used,
        rejection_alerts as refusals, replies as answered, threshold_alerts as crossed, topologies as declared,
        validation as doors, worker_alerts as losses,
    };
}

pub mod report {
    pub use crate::report::RunData as Left;
}

pub mod sim {
    pub use crate::sim::blocked as kept_back;
    pub mod stage {
        pub use crate::sim::simulator::{Simulator as Stage, *};
    }
}

pub mod sim_time {
    pub use crate::sim::time::set_elapsed as stand_at;
}

pub mod workload {
    pub use crate::workload::Clients as Crowd;
    pub mod crowd {
        pub use crate::workload::clients::{Clients as Crowd, Running as Doing, *};
    }
}
