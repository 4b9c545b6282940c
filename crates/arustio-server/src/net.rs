//! Listeners, connection limits, and the gRPC and HTTP endpoints.

pub(crate) mod accept;
pub(crate) mod connection_limit;
pub(crate) mod http;
pub mod http_client;
pub(crate) mod incoming;
mod limited_stream;
pub(crate) mod listen;
pub(crate) mod services;
