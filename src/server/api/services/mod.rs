//! One module for each gRPC service.

pub mod alert;
pub mod attribute;
mod auth;
pub mod backup;
mod batch;
pub mod cluster;
mod failure;
pub mod health;
pub mod inspect;
pub mod package;
pub mod queue;
mod resource;
pub mod route;
pub mod schedule;
mod topology;
pub mod worker;
