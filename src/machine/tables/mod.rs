//! The containers of the state. Each iterates in an order that is part of the state, or not at all.

pub mod cells;
pub mod fifo;
pub mod ids;
pub mod numbers;
pub mod ordered;
pub mod ready;
pub mod slab;
pub mod sorted;
pub mod words;

pub use cells::Cells;
pub use fifo::Fifo;
pub use numbers::Numbers;
pub use slab::Slab;
pub use sorted::Sorted;
