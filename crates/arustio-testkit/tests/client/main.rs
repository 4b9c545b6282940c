//! The promises of the client, against a server and an object store in this process.
//!
//! What a process does as a whole is tested by `cli`; here several clients meet on one
//! namespace, die at chosen requests, and are cut off from the metadata service.

#![forbid(unsafe_code)]
#![expect(
    clippy::panic,
    clippy::unwrap_used,
    reason = "helpers of tests fail as tests do, and clippy excuses only the tests"
)]

mod blocks;
mod clients;
mod deep_trees;
mod errors;
mod headers;
mod herd;
mod identity;
mod links;
mod listing;
mod load;
mod mounts;
mod names;
mod no_blocks;
mod nodes;
mod outages;
mod owed;
mod process;
mod reads;
mod requests;
mod rights;
mod stores;
mod takeover;
mod tree_changes;
mod trees;
mod unanswered;
mod writes;
