//! The `wharf` command line with the `sim`, `chaos` and `prove` subcommands, under a name that is never deployed.

#[global_allocator]
static ALLOCATOR: wharf_cli::allocator::Allocator = wharf_cli::allocator::Allocator;

fn main() -> std::process::ExitCode {
    wharf_testkit::commands::main()
}
