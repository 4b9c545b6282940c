//! Mutual challenge-response authentication between metadata servers. On every connection, both
//! sides prove that they have the cluster key.
//!
//! ```text
//! caller                                            responder
//!   Hello: challenge                            -->
//!                                               <--   this connection's challenge, proof
//!   Prove: proof                                -->
//!                                               <--   the connection is now authenticated
//! ```
//!
//! A proof is an HMAC over both challenges, so it cannot be replayed on another connection. It also
//! covers the side that produced it, which prevents reflection attacks. The channel is neither
//! encrypted nor bound to the proof, so this does not stop an attacker who can modify packets
//! between two members.

use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use arustio_proto::failure::Failure;
use arustio_types::ErrorKind;
use ring::hmac::{self, HMAC_SHA256, Key};

use crate::auth::random::random;

/// A random, single-use nonce. The other server must include it in the HMAC with which it proves
/// that it has the cluster key.
pub(crate) type Challenge = [u8; 32];

/// Which end of a connection, the caller or the responder, is proving that it has the cluster key.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Side {
    Caller,
    Responder,
}

/// The HMAC key with which members authenticate each other, derived from the cluster key.
#[derive(Clone)]
pub(crate) struct MemberKey(Key);

impl fmt::Debug for MemberKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("MemberKey")
    }
}

impl MemberKey {
    /// Derives the HMAC key from `cluster_key`. Using a derived key ensures that the HMACs sent
    /// during authentication reveal nothing about the mount credentials that the cluster key
    /// encrypts.
    pub(crate) fn new(cluster_key: &[u8]) -> Self {
        let root_key = Key::new(HMAC_SHA256, cluster_key);
        let derived = hmac::sign(&root_key, b"arustio members 1");
        Self(Key::new(HMAC_SHA256, derived.as_ref()))
    }

    /// Returns the proof that `side` has the cluster key, which is an HMAC over the random
    /// challenges of both the caller and the responder.
    pub(crate) fn prove(&self, side: Side, caller: &[u8], responder: &Challenge) -> Vec<u8> {
        let message = signed_message(side, caller, responder);
        hmac::sign(&self.0, &message).as_ref().to_vec()
    }

    /// Returns whether `proof` is valid for `side` and these challenges, which shows that the peer
    /// has the cluster key.
    pub(crate) fn check(
        &self,
        side: Side,
        caller: &[u8],
        responder: &Challenge,
        proof: &[u8],
    ) -> bool {
        hmac::verify(&self.0, &signed_message(side, caller, responder), proof).is_ok()
    }
}

fn signed_message(side: Side, caller: &[u8], responder: &Challenge) -> Vec<u8> {
    let side: &[u8] = match side {
        Side::Caller => b"caller\0",
        Side::Responder => b"answerer\0",
    };
    // The responder's challenge has a fixed length, so the concatenation is unambiguous.
    [side, responder, caller].concat()
}

/// The state of one gRPC connection's peer. It is attached to every request on that connection.
#[derive(Debug, Clone)]
pub(crate) struct Caller {
    /// Bytes buffered for this connection's partially received messages.
    pub(crate) buffered: BufferedBytes,
    challenge: Option<Challenge>,
    is_member: Arc<AtomicBool>,
}

impl Caller {
    pub(crate) fn new() -> Self {
        Self {
            buffered: BufferedBytes::default(),
            challenge: random().ok(),
            is_member: Arc::default(),
        }
    }

    /// Returns the random nonce that the peer must sign to prove that it has the cluster key. Fails
    /// if the operating system could not provide random bytes.
    pub(crate) fn challenge(&self) -> Result<&Challenge, Failure> {
        let no_randomness = || {
            Failure::new(
                ErrorKind::Internal,
                "cannot get random bytes from the operating system",
            )
        };
        self.challenge.as_ref().ok_or_else(no_randomness)
    }

    /// Records that the peer has proven that it has the cluster key.
    pub(crate) fn mark_authenticated(&self) {
        self.is_member.store(true, Ordering::Release);
    }

    /// Returns an `Unauthenticated` error unless the peer has proven that it has the cluster key.
    pub(crate) fn require_member(&self) -> Result<(), Failure> {
        if self.is_member.load(Ordering::Acquire) {
            return Ok(());
        }
        let message = "a metadata server must authenticate with the cluster key first";
        Err(Failure::new(ErrorKind::Unauthenticated, message))
    }
}

/// A shared counter of the bytes that are buffered for partially received messages.
#[derive(Debug, Clone, Default)]
pub(crate) struct BufferedBytes(pub(crate) Arc<AtomicU64>);

impl BufferedBytes {
    /// Changes one request's share of the counter from `before` to `after` bytes. Returns `true` if
    /// the total now exceeds `limit`.
    pub(crate) fn update(&self, before: u64, after: u64, limit: u64) -> bool {
        let delta = after.wrapping_sub(before);
        self.0
            .fetch_add(delta, Ordering::Relaxed)
            .wrapping_add(delta)
            > limit
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_proof_is_valid_for_only_one_key_side_and_connection() {
        let key = MemberKey::new(&[7; 32]);
        let (caller, responder): (Challenge, Challenge) = (random().unwrap(), random().unwrap());
        let proof = key.prove(Side::Caller, &caller, &responder);
        assert!(key.check(Side::Caller, &caller, &responder, &proof));
        assert!(!key.check(Side::Responder, &caller, &responder, &proof));
        assert!(!key.check(Side::Caller, &responder, &caller, &proof));
        assert!(!key.check(Side::Caller, &caller, &random().unwrap(), &proof));
        assert!(!key.check(Side::Caller, &caller, &responder, &proof[1..]));
        assert!(!key.check(Side::Caller, &caller, &responder, &[]));
        let other = MemberKey::new(&[8; 32]);
        assert!(!other.check(Side::Caller, &caller, &responder, &proof));
    }

    #[test]
    fn authentication_applies_to_all_requests_on_a_connection() {
        let caller = Caller::new();
        let cloned = caller.clone();
        let error = cloned.require_member().unwrap_err();
        assert_eq!(error.kind, ErrorKind::Unauthenticated);
        caller.mark_authenticated();
        cloned.require_member().unwrap();
        Caller::new().require_member().unwrap_err();
    }
}
