//! The pure state machine from outside: stories, commands, laws, stored bytes.
//!
//! - `scripts/commands/*`: one golden script for each command.
//! - `scripts/stories/*`: what users live through, from the promises in README.md.
//! - `limits`: each limit of the machine is hit and answers by its name.
//! - `random`: random operations against a reference model that scans everything.
//! - `scheduling`: the scheduling features combined at random, against a model of their own.
//! - `combined`: the same with restores, full queues and an upgrade; the advice of `explain` unblocks everything.
//! - `teams`: quotas against the shared budgets, and owners through snapshots.
//! - `alerts`: their limits, and that every event is told.
//! - `fairness`: equal workers end equal.
//! - `memory`: the memory budget covers what packages allocate.
//! - `fixtures`: bytes stored once must decode for ever.
//! - `logs`: a log stored once must give the same states for ever.
//!
//! Every step of every script and of every random run is followed by the machine's own `check`,
//! and every run ends with the law of replay: the log from scratch, and from a snapshot taken at
//! many places of it, gives the same state hashes, answers and effects.

mod alerts;
mod build;
mod combined;
mod dialect;
mod fairness;
mod fixtures;
mod follower;
mod group_review;
mod limits;
mod logs;
mod memory;
mod model;
mod random;
mod render;
mod scheduling;
mod scripts;
mod stage;
mod teams;
