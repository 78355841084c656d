//! Finds the commit for `wharf --version`: `WHARF_COMMIT` if it is set, otherwise the checkout's HEAD.

use std::path::Path;
use std::process::Command;

fn git(args: &[&str]) -> Option<String> {
    let output = Command::new("git").args(args).output().ok().filter(|output| output.status.success())?;
    Some(String::from_utf8(output.stdout).ok()?.trim().to_owned())
}

fn head() -> Option<String> {
    // A source archive may have been unpacked inside another project's repository.
    Path::new(".git").exists().then_some(())?;
    let branch = git(&["symbolic-ref", "--quiet", "HEAD"]);
    for file in ["HEAD", "logs/HEAD"].into_iter().chain(branch.as_deref()) {
        // Cargo would rerun this on every build for a file that does not exist.
        if let Some(path) = git(&["rev-parse", "--git-path", file]).filter(|path| Path::new(path).exists()) {
            println!("cargo::rerun-if-changed={path}");
        }
    }
    git(&["rev-parse", "--short=7", "HEAD"])
}

fn main() {
    println!("cargo::rerun-if-env-changed=WHARF_COMMIT");
    let commit = std::env::var("WHARF_COMMIT").ok().filter(|commit| !commit.is_empty()).or_else(head);
    println!("cargo::rustc-env=WHARF_BUILT_FROM={}", commit.as_deref().unwrap_or("unknown commit"));
}
