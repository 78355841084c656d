//! Checks that a request passes before it is proposed: field validation and payload schemas. It also computes content
//! hashes, and reports invalid submits to alerts.

pub mod content_hash;
pub mod payloads;
pub mod rejections;
pub mod schema;
pub mod validate;
