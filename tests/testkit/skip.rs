//! Reports tests that cannot run on this machine. In CI, a skip is a failure.

use std::io::Write;

/// Reports that the current test, or a part of it, is skipped.
pub fn because(why: &str) {
    let thread = std::thread::current();
    let test = thread.name().unwrap_or_default();
    assert!(std::env::var_os("WHARF_CI").is_none(), "{test}: tests must not be skipped in CI: {why}");
    // Unlike `eprintln!`, this is not captured when the test passes.
    let _ = writeln!(std::io::stderr().lock(), "SKIPPED: {test}: {why}");
}
