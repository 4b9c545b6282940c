//! A server's identity and that of its peers: certificates, keys, tokens and the audit log.

pub mod audit;
pub mod block_token;
pub mod caller;
pub mod keys;
pub mod node_certificate;
pub mod peer;
pub mod tls;
pub mod token;
