//! The `arustio` binary.
#![forbid(unsafe_code)]

use std::process::ExitCode;

/// Uses mimalloc because the CLI often allocates and frees buffers of several megabytes. The C
/// library's allocator would return each buffer to the kernel and then fault it in again, page by
/// page.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() -> ExitCode {
    arustio_cli::main()
}
