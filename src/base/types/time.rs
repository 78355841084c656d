//! The state machine's two clocks. Both advance only through the log.

use std::fmt;

/// Cluster time in milliseconds, which advances only while there is a leader. Used for leases, backoff and windows.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Ticks(pub u64);

/// Wall-clock time in milliseconds since the Unix epoch. Used for `not_before`, expiry and displayed times.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Wall(pub u64);

macro_rules! arithmetic {
    ($name:ident) => {
        impl $name {
            /// Adds `ms` milliseconds, saturating on overflow.
            pub const fn plus(self, ms: u64) -> Self {
                Self(self.0.saturating_add(ms))
            }

            /// Milliseconds since `earlier`, or 0 if that is in the future.
            pub const fn since(self, earlier: Self) -> u64 {
                self.0.saturating_sub(earlier.0)
            }
        }

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                write!(f, "{}ms", self.0)
            }
        }
    };
}

arithmetic!(Ticks);
arithmetic!(Wall);
