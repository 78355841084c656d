//! Selects between Linux-only system calls and their portable fallbacks.

use std::sync::LazyLock;

/// Whether to use the fallbacks. `WHARF_PORTABLE=1` selects them on Linux too, so that they can be tested there.
pub fn is_portable() -> bool {
    static FORCED: LazyLock<bool> =
        LazyLock::new(|| std::env::var_os("WHARF_PORTABLE").is_some_and(|value| value == "1"));
    !cfg!(target_os = "linux") || *FORCED
}
