//! The cluster keys that a metadata server currently uses.

use std::sync::Arc;

use arustio_auth::keys::KeyRing;
use parking_lot::RwLock;

/// Holds a metadata server's key ring, which is replaced when the cluster key is rotated.
#[derive(Debug)]
pub struct Keys(RwLock<Arc<KeyRing>>);

impl Keys {
    /// Creates the holder with its first ring.
    pub fn new(ring: KeyRing) -> Self {
        Self(RwLock::new(Arc::new(ring)))
    }

    /// Returns the current ring.
    pub fn ring(&self) -> Arc<KeyRing> {
        Arc::clone(&self.0.read())
    }

    /// Replaces the ring. The next TLS handshake uses the new keys.
    pub fn replace(&self, ring: KeyRing) {
        *self.0.write() = Arc::new(ring);
    }
}
