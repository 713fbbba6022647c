//! The binary `outrigger`.
#![forbid(unsafe_code)]

use std::process::ExitCode;

#[global_allocator]
static ALLOCATOR: crate::Allocator = mimalloc::MiMalloc;

fn main() -> ExitCode {
    crate::main()
}
