//! The binary `outrigger-bench`.

use std::process::ExitCode;

use mimalloc::MiMalloc;

/// The server's allocator, so that the figures are those of the server.
#[global_allocator]
static ALLOCATOR: MiMalloc = MiMalloc;

fn main() -> ExitCode {
    outrigger_bench::main()
}
