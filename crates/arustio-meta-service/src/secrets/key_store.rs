//! The cluster keys of a metadata server, on disk and in use.

use std::sync::Arc;

use arustio_auth::keys::KeyRing;
use arustio_auth::rotation::{RotationStep, StoredKeys, VersionedKey};
use arustio_proto::failure::Failure;
use arustio_service::auth::keys::Keys;
use arustio_service::data_dir::DataDir;
use arustio_types::ErrorKind;
use parking_lot::Mutex;

/// Applies the steps of a key rotation. A key is used only after it is durable.
#[derive(Debug)]
pub(crate) struct KeyStore {
    data: Arc<DataDir>,
    stored: Mutex<StoredKeys>,
    pub(crate) in_use: Arc<Keys>,
}

impl KeyStore {
    pub(crate) fn new(data: Arc<DataDir>, stored: StoredKeys) -> Self {
        Self {
            data,
            in_use: Arc::new(Keys::new(stored.ring())),
            stored: Mutex::new(stored),
        }
    }

    pub(crate) fn ring(&self) -> Arc<KeyRing> {
        self.in_use.ring()
    }

    pub(crate) fn stored(&self) -> StoredKeys {
        self.stored.lock().clone()
    }

    /// Applies one step of the rotation to `key`, and returns the resulting keys. Does blocking I/O.
    ///
    /// `check_sender` runs while no other step can, so that a request that was admitted with a key
    /// has no effect once that key is retired.
    pub(crate) fn apply(
        &self,
        step: RotationStep,
        key: VersionedKey,
        check_sender: impl FnOnce() -> Result<(), Failure>,
    ) -> Result<StoredKeys, Failure> {
        let mut stored = self.stored.lock();
        check_sender()?;
        let mut changed = stored.clone();
        let applied = changed.apply(step, key);
        applied.map_err(|error| Failure::new(ErrorKind::Conflict, error.to_string()))?;
        self.data.store_rotated_keys(&changed)?;
        self.in_use.replace(changed.ring());
        stored.clone_from(&changed);
        Ok(changed)
    }
}
