//! Forms a cluster (`bootstrap`, `seeding`) and changes its members (`rules`, `reconfig`).

pub(crate) mod admission;
pub mod bootstrap;
pub(crate) mod catch_up;
pub(crate) mod reconfig;
pub(crate) mod rules;
pub(crate) mod seeding;

pub use rules::*;
