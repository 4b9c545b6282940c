//! The server's HTTP port, and the client that probes it.

pub(crate) mod http;
pub mod http_client;
