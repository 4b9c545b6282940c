//! The cluster key, and the keys that are derived from it.
//!
//! Each use has its own key, derived with HKDF-SHA-256 (RFC 5869), so that a signature or
//! ciphertext for one purpose is never valid for another.

use ring::hkdf::{HKDF_SHA256, Salt};

/// The length of a cluster key and of every derived key, in bytes.
pub const KEY_LEN: usize = 32;

/// The secret that all metadata servers of a cluster share.
#[derive(Clone, derive_more::Debug)]
#[debug("ClusterKey {{ .. }}")]
pub struct ClusterKey([u8; KEY_LEN]);

/// What a derived key is used for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Purpose {
    /// Signs the certificates that clients and block nodes verify.
    ClusterCa,
    /// Signs the certificates with which metadata servers authenticate each other.
    MemberCa,
    /// Signs block tokens.
    BlockToken,
    /// Authenticates join tokens.
    JoinToken,
}

impl ClusterKey {
    /// Wraps random bytes as a key.
    pub fn new(bytes: [u8; KEY_LEN]) -> Self {
        Self(bytes)
    }

    /// Returns the secret bytes, to store them or to send them to another metadata server.
    pub fn reveal(&self) -> &[u8; KEY_LEN] {
        &self.0
    }

    /// Derives the key for `purpose`. The result is the same on every server.
    pub fn derive(&self, purpose: Purpose) -> [u8; KEY_LEN] {
        let label: &[u8] = match purpose {
            Purpose::ClusterCa => b"cluster CA",
            Purpose::MemberCa => b"member CA",
            Purpose::BlockToken => b"block token",
            Purpose::JoinToken => b"join token",
        };
        let mut key = [0; KEY_LEN];
        Salt::new(HKDF_SHA256, b"arustio cluster key 1")
            .extract(&self.0)
            .expand(&[label], HKDF_SHA256)
            .and_then(|output| output.fill(&mut key))
            .expect("one SHA-256 output is a valid length for HKDF");
        key
    }
}

/// The keys of a cluster. Everything is signed with `current`, and verified with any of
/// [`all`](Self::all), so that servers can switch to a new key one at a time.
#[derive(Clone, derive_more::Debug)]
#[debug("KeyRing {{ .. }}")]
pub struct KeyRing {
    /// The seed of the cluster CA's private key. It is derived from the cluster's first key and
    /// survives rotation, because every token names that CA.
    pub ca_seed: [u8; KEY_LEN],
    /// The key that signs and encrypts.
    pub current: ClusterKey,
    /// The other keys that are accepted during a rotation.
    pub accepted: Vec<ClusterKey>,
}

impl KeyRing {
    /// Returns the ring of a cluster whose key has never been rotated.
    pub fn from_first_key(key: ClusterKey) -> Self {
        Self {
            ca_seed: key.derive(Purpose::ClusterCa),
            current: key,
            accepted: Vec::new(),
        }
    }

    /// Returns the current key, followed by the other accepted keys.
    pub fn all(&self) -> impl Iterator<Item = &ClusterKey> {
        std::iter::once(&self.current).chain(&self.accepted)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn derived_keys_depend_on_the_key_and_the_purpose() {
        let one = ClusterKey::new([1; KEY_LEN]);
        let two = ClusterKey::new([2; KEY_LEN]);
        let key = one.derive(Purpose::ClusterCa);
        assert_eq!(key, one.clone().derive(Purpose::ClusterCa));
        assert_ne!(key, one.derive(Purpose::MemberCa));
        assert_ne!(key, two.derive(Purpose::ClusterCa));
    }
}
