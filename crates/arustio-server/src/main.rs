//! The `arustio-server` binary. All of its logic is in the library.
#![forbid(unsafe_code)]

use std::process::ExitCode;

/// Uses mimalloc as the global allocator, because the server constantly allocates and frees
/// multi-megabyte blocks. The C library's allocator would return that memory to the operating
/// system each time and fault it back in page by page.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() -> ExitCode {
    arustio_server::run::main(&arustio_server::Args::parse_or_exit())
}
