//! Limits the connections, memory and time that a peer or a user can occupy on the gRPC port.

pub(crate) mod header_memory;
pub(crate) mod incoming;
pub(crate) mod receive;
mod stream;
pub(crate) mod users;
