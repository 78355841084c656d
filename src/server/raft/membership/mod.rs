//! Forms a cluster and changes its members.

pub(crate) mod admission;
pub mod bootstrap;
pub(crate) mod catch_up;
pub(crate) mod reconfig;
pub(crate) mod rules;
pub(crate) mod seeding;
#[cfg(test)]
mod tests;

pub use rules::*;
