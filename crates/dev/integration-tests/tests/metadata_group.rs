//! Tests of several metadata servers that run in this process on loopback: bootstrap, fault
//! tolerance and membership changes.

mod backups;
mod bootstrap;
mod client;
mod forwarding;
mod group;
mod members;
mod state;
mod untrusted_peers;
