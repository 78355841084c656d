//! Checks that a package passes before it is proposed: field validation, payload schemas and routing.

pub mod content_hash;
pub mod payloads;
pub mod rejections;
pub mod schema;
pub mod validate;
