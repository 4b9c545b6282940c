//! A server's sockets: listening, accepting with or without TLS, connection limits and dialing.

pub mod accept;
pub mod connection_limit;
pub mod dial;
pub mod listen;
