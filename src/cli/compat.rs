//! Paths that earlier releases exported.

pub mod root {
    pub use crate::app::run as obey;

    /// `wharf tls`, and its certificate authority.
    pub mod tls {
        pub use crate::commands::tls::TlsCommand as TlsVerb;
        pub use crate::tools::authority;
    }
}

pub mod allocator {
    pub use crate::allocator::cache as stock;
}
