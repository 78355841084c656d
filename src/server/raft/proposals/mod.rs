//! The leader's side of the commit path. `proposer` groups commands into log entries, `stamper` timestamps them, `ticker`
//! proposes the commands that advance time, and `read_index` makes reads linearizable.

pub mod fair_queue;
mod linger;
mod pacing;
pub(crate) mod proposer;
pub(crate) mod read_index;
mod sharing;
mod slots;
pub(crate) mod stamper;
pub(crate) mod ticker;

pub(crate) use proposer::Proposer;
pub(crate) use read_index::Reads;
pub(crate) use stamper::Stamper;
