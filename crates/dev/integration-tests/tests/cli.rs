//! End-to-end tests of the CLI and the server. They run real processes against an S3 test server,
//! and check the output and exit codes.

mod access_changes;
mod bad_input;
mod basic_usage;
mod cache;
mod cache_control;
mod csi;
mod declared_mounts;
mod doctor;
mod env;
mod explain;
mod fuse;
mod fuse_status;
mod getting_started;
mod health;
mod kills;
mod locks;
mod members;
mod mirror;
mod nodes;
mod r2;
mod reader;
mod restarts;
mod s3_keys;
mod saved_input;
mod secrets;
mod shared_server;
mod slow_log;
mod store_credentials;
mod traffic;
mod trees;
mod untrusted_peers;
mod upgrades;
mod users;
mod web_stores;
