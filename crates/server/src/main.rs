//! The binary `outrigger`.
#![forbid(unsafe_code)]

use std::process::ExitCode;

use mimalloc::sys::{mi_option_arena_purge_min_size, mi_option_arena_purge_mult};

#[global_allocator]
static ALLOCATOR: outrigger_server::Allocator = mimalloc::MiMalloc;

/// The smallest free range that goes back to the system, in KiB.
const MIN_PURGE_KIB: std::ffi::c_long = 64;

fn main() -> ExitCode {
    // By default the allocator returns only whole huge pages, and waits four times its purge delay.
    // Requests of up to 1 MiB then leave gaps that take an instance past its 256 MiB.
    mimalloc::option_set(mi_option_arena_purge_min_size, MIN_PURGE_KIB);
    mimalloc::option_set(mi_option_arena_purge_mult, 1);

    outrigger_server::main()
}
