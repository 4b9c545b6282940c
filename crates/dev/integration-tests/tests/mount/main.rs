//! Black-box tests of the FUSE mount, with a real server and an S3 server with injected faults. Tests
//! of its rules also run without a kernel. `docs/contributing/testing.md` explains how to run them.

#![expect(
    clippy::panic,
    clippy::unwrap_used,
    reason = "test helpers fail by panicking, and clippy only exempts test functions"
)]

#[path = "../cli/env.rs"]
#[expect(dead_code, reason = "only `CommandOutput` is used here")]
mod cli_env;
mod fixture;
mod fs;
mod isolation;
#[path = "../cli/shared_server.rs"]
mod shared_server;
mod simulated;
mod syscalls;

mod access;
mod attributes;
mod containers;
mod current;
mod directories;
mod directory_cache;
mod entry_changes;
mod failed_publishes;
mod fstab;
mod identity;
mod interference;
mod links;
mod locks;
mod logs;
mod mirror;
mod model;
mod moves;
mod outages;
mod passthrough;
mod prerequisites;
mod pruning;
mod publishing;
mod replacement;
mod resources;
mod restarts;
mod round_trips;
mod signals;
mod small_files;
mod stale_reads;
mod volumes;
