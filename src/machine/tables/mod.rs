//! The containers of the state. Each iterates in an order that is part of the state, or not at all.

pub mod cells;
pub mod fifo;
pub mod ids;
pub mod ordered;
pub mod pattern;
pub mod ready;
pub mod slab;
pub mod tombstones;

pub use cells::Cells;
pub use fifo::Fifo;
pub use slab::Slab;
