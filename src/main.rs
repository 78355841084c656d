//! The `wharf` binary. It sets the allocator and the version, and runs `wharf::cli`.

#[global_allocator]
static ALLOCATOR: wharf::allocator::Allocator = wharf::allocator::Allocator;

fn main() -> std::process::ExitCode {
    wharf::cli::set_version(concat!(env!("CARGO_PKG_VERSION"), " (", env!("WHARF_BUILT_FROM"), ")"));
    #[cfg(feature = "testkit")]
    return wharf::testkit::commands::main();
    #[cfg(not(feature = "testkit"))]
    wharf::cli::main()
}
