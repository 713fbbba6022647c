//! The binary `outrigger`.
#![forbid(unsafe_code)]

use std::process::ExitCode;

#[global_allocator]
static ALLOCATOR: outrigger_server::Allocator = mimalloc::MiMalloc;

fn main() -> ExitCode {
    outrigger_server::main()
}
