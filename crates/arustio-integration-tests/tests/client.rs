//! Integration tests of the client's guarantees, against an in-process server and object store.
//!
//! The `cli` tests cover whole processes. In these tests, several clients share one namespace, are
//! killed at chosen requests, and are disconnected from the metadata service.

mod async_io;
mod blocking;
mod cache_control;
mod cancellation;
mod clients;
mod copies;
mod deep_trees;
mod errors;
mod fake_blocks;
mod freshness;
mod headers;
mod identity;
mod in_doubt;
mod large_moves;
mod links;
mod listing;
mod load;
mod loaders;
mod markers;
mod mounts;
mod multipart;
mod names_ttl;
mod namespace;
mod no_blocks;
mod nodes;
mod object_headers;
mod object_store_api;
mod one_call;
mod outages;
mod parents;
mod pending_ops;
mod permissions;
mod placement;
mod process;
mod read_ahead;
mod read_many;
mod reads;
mod relocation;
mod requests;
mod restore;
mod rewrites;
mod runtimes;
mod slow_links;
mod stores;
mod swaps;
mod takeover;
mod thundering_herd;
mod tree_changes;
mod trees;
mod undo;
mod web_stores;
mod writes;
