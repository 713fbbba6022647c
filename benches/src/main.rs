//! The binary `outrigger-bench`. It uses the system's allocator, as most embedders do.

use std::process::ExitCode;

fn main() -> ExitCode {
    outrigger_bench::main()
}
