//! The statement with which a metadata server identifies the sender of a request that it forwards.
//!
//! An assertion is JSON and is not signed. The receiver must accept it only over a connection with
//! a member certificate.

use std::net::SocketAddr;

use arustio_types::access::Authority;
use serde::{Deserialize, Serialize};

/// The caller of a forwarded request.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CallerAssertion {
    /// How the caller was authenticated.
    #[serde(with = "AuthorityName")]
    pub authority: Authority,
    /// The user's name, which is empty for a server or a block node.
    pub user: String,
    /// The user's groups.
    pub groups: Vec<String>,
    /// The caller's address, as the forwarding server saw it.
    pub peer: SocketAddr,
    /// Whether the sender has checked a credential, which it does unless it runs with `--insecure`.
    pub verified: bool,
}

#[derive(Serialize, Deserialize)]
#[serde(remote = "Authority")]
enum AuthorityName {
    System,
    User,
    Oidc,
    S3Key,
    BlockNode,
    S3Endpoint,
}

impl CallerAssertion {
    /// Returns the assertion's JSON text.
    pub fn encode(&self) -> Vec<u8> {
        serde_json::to_vec(self).expect("strings and addresses can be serialized")
    }

    /// Parses an assertion. Returns `None` if it is malformed.
    pub fn decode(bytes: &[u8]) -> Option<Self> {
        serde_json::from_slice(bytes).ok()
    }
}

/// Fuzzes the decoder of assertions.
///
/// # Panics
/// Panics if a decoded assertion does not round-trip.
#[cfg(any(test, feature = "testing"))]
pub fn fuzz(bytes: &[u8]) {
    if let Some(assertion) = CallerAssertion::decode(bytes) {
        let round_trip = CallerAssertion::decode(&assertion.encode());
        assert_eq!(round_trip, Some(assertion));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mutated_assertions_are_rejected_or_round_trip() {
        let seed =
            br#"{"authority":"Oidc","user":"a","groups":["b"],"peer":"[::1]:9","verified":true}"#;
        assert_eq!(CallerAssertion::decode(seed).unwrap().encode(), seed);
        for at in 0..seed.len() {
            assert_eq!(CallerAssertion::decode(&seed[..at]), None);
            for byte in 0..=u8::MAX {
                fuzz(&[&seed[..at], &[byte], &seed[at + 1..]].concat());
            }
        }
    }
}
