//! What all parts of the Arustio client share: the [`FileSystem`](fs::FileSystem) trait, errors,
//! settings, tasks, memory budgets and telemetry.
//!
//! Applications should use `arustio-client`, which re-exports what they need from this crate.

// The only unsafe code is the declaration of `atexit` in `runtime::threads`.
#![deny(unsafe_code)]

pub mod config;
pub mod error;
pub mod fs;
pub mod runtime;
#[cfg(target_os = "linux")]
pub mod system_mounts;
pub mod telemetry;
#[cfg(feature = "user-settings")]
pub mod user_settings;
