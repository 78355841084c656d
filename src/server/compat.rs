//! Released names of items that have been renamed. Each module here is glob re-exported from the module of the same name.

pub(crate) mod config {
    pub use crate::config::ListenerKind as Face;
}

pub(crate) mod history {
    pub use crate::history::{Cursor as Place, Location as Home, Retention as Keep, is_history_thread as is_its_panic};
}

pub(crate) mod node {
    pub use crate::node::Platform as Surroundings;
}
