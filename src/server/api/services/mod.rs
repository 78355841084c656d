//! One module for each gRPC service.

pub mod access;
pub mod alert;
pub mod attribute;
pub mod auth;
pub mod backup;
mod batch;
mod capacity;
pub mod cluster;
mod failure;
mod group;
pub mod health;
pub mod inspect;
mod job;
mod listening;
pub mod package;
mod provider;
pub mod queue;
pub mod quota;
mod resource;
pub mod route;
pub mod schedule;
mod selection;
pub mod step;
mod topology;
mod warnings;
pub mod worker;
pub mod workflow;
