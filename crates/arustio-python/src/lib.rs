//! `arustio._native`, the native module of the Python package. `_native.pyi` documents its API.
//!
//! The Python files validate arguments and define the public classes. This module runs the client's
//! futures, and copies their data into Python objects.
//!
//! Invariants:
//! - The client runs only on the runtime's threads, which never take the GIL or touch Python memory.
//! - A Python thread releases the GIL while it waits, and handles signals every 50 ms.
//! - No function calls Python code, other than signal handlers.
//! - A forked child never uses or drops what its parent created.
// The only unsafe code is in `buffer`.
#![deny(unsafe_code)]

mod buffer;
mod connection;
mod convert;
mod error;
mod read;
mod runtime;
mod unusable;
mod write;

/// The native part of the `arustio` package.
// The locks of this module rely on the GIL; see `runtime::GilCell`.
#[pyo3::pymodule(gil_used = true)]
mod _native {
    #[pymodule_export]
    use crate::connection::{Cancellation, Connection, Rows, load_settings};
    #[pymodule_export]
    use crate::error::begin_exit;
    #[pymodule_export]
    use crate::read::Reader;
    #[pymodule_export]
    use crate::runtime::{pause_workers, resume_workers, wait_for_cleanup};
    #[pymodule_export]
    use crate::write::Writer;

    #[pymodule_export]
    const VERSION: &str = env!("CARGO_PKG_VERSION");
}
