//! Several metadata servers in this process, on loopback: how they form a cluster, what
//! they survive, and how members come and go.

#![expect(clippy::unwrap_used, clippy::panic, reason = "helpers of tests")]

mod client;
mod forming;
mod forwarding;
mod group;
mod members;
mod state;
mod strangers;
