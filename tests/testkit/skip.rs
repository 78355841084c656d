//! What a test cannot do on this machine: told, never counted as done, and a failure in CI.

use std::io::Write;

/// Tells that this test, or a part of it, is skipped.
pub fn because(why: &str) {
    let thread = std::thread::current();
    let test = thread.name().unwrap_or_default();
    assert!(std::env::var_os("WHARF_CI").is_none(), "{test}: CI skips nothing: {why}");
    // Past the capture of passing tests.
    let _ = writeln!(std::io::stderr().lock(), "SKIPPED: {test}: {why}");
}
