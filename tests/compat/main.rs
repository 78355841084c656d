//! Backward compatibility: the data of every release opens intact, and the last release's API is still served.
//!
//! `0.1.0/` holds what that release (commit 81a5aad) had, and `7af82eb/` the next one, which also reported version 0.1.0.
//! `ce2ef09/` is release 0.2.0, `46a4d3fb/` is 0.3.0, `9ef1e450/` is 0.4.0, `04f35d54/` is 0.5.0, and `20fd5e06/` is 0.6.0.
//! Their files are never edited; a new release adds a directory.

mod applications;
mod cancellations;
mod data_dir;
mod flows;
mod node;
mod overloaded;
mod proto;
mod rollbacks;
mod steps;
