//! Released paths of items that have been renamed. Each module here is glob re-exported from the module of the same name.

pub(crate) mod root {
    pub use crate::data_dir::Storage as Home;
    pub use crate::space::SpaceStatus as Room;

    /// The former name of [`crate::data_dir`].
    pub mod home {
        pub use crate::data_dir::{LockedDir as Claim, Storage as Home};
    }
}

pub(crate) mod history {
    pub use crate::history::{Cursor as Place, Retention as Keep, Totals as Sums};
}

pub(crate) mod space {
    pub use crate::space::SpaceStatus as Room;
}
