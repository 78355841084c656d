//! Storage simulation: a standing backlog on finite disks, with snapshot transfers and damaged files.
//!
//! `seeded` combines the faults at random, and `directed` checks one property at a time.

mod checks;
mod cluster;
mod directed;
mod faults;
mod seeded;
mod workload;
