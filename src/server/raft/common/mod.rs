//! The types, settings, errors, counters and alarms that every other layer of `raft` uses.

mod alarms;
mod blocking;
pub(crate) mod clock;
mod counters;
mod fatal;
mod interface;
pub(crate) mod rejections;
mod report;
pub(crate) mod runtime;
mod settings;
mod timer_clock;
pub mod types;

pub(crate) use alarms::{Alarms, list_nodes};
pub use blocking::Blocking;
pub(crate) use counters::Counters;
pub use fatal::{Fatal, Refused};
pub use interface::*;
pub use report::*;
pub use settings::{SkipEntry, Tuning};
pub(crate) use timer_clock::TimerClock;
pub(crate) use types::*;
