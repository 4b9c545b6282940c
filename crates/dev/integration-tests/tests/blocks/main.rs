//! Integration tests of a server's block cache: its behavior toward clients, over sockets and with
//! shared descriptors, and how the frame protocol handles misbehaving peers.

#![expect(clippy::unwrap_used, clippy::panic, reason = "tests")]

mod cancellation;
mod conformance;
mod connection_flood;
mod daemon;
mod damage;
mod disks;
mod fuzz;
mod hostile;
mod leases;
mod memfd_writes;
mod peer;
mod read_many;
mod shared_descriptors;
mod versions;
