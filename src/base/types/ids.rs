//! Numeric identifiers. They are newtypes, so that a fence cannot be passed as a revision.

use std::fmt;

/// A node's configured id. It is never 0.
pub type NodeId = u64;

macro_rules! number {
    ($(#[$doc:meta])* $name:ident) => {
        $(#[$doc])*
        #[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
        pub struct $name(pub u64);

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                self.0.fmt(f)
            }
        }

        impl From<u64> for $name {
            fn from(value: u64) -> Self {
                Self(value)
            }
        }
    };
}

number!(
    /// A lease's fencing token: the revision at which it was granted, so later leases have higher ones. 0 means none.
    Fence
);
number!(
    /// The state's version counter. Every change to a package increments it.
    Revision
);
number!(
    /// A session's generation, which increases with each Hello.
    Epoch
);
