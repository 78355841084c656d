//! Rules that decide when a package may start. They keep their own state, and leave changes of a package's state to
//! `lifecycle`.

pub mod batches;
pub mod deadlock;
pub mod dependencies;
pub mod groups;
pub mod overtaken;
pub mod pauses;
pub mod rate;
pub mod suspects;
pub mod unique;
