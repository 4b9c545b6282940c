//! The cluster keys of a metadata server, on disk and in use.

use std::path::PathBuf;
use std::sync::Arc;

use arustio_auth::keys::KeyRing;
use arustio_auth::rotation::{RotationStep, StoredKeys, VersionedKey};
use arustio_proto::failure::Failure;
use arustio_types::ErrorKind;
use parking_lot::Mutex;

use crate::auth::keys::Keys;
use crate::data_dir::{CLUSTER_KEY_FILE, DataDir, write_line};

/// Applies the steps of a key rotation. A key is used only after it is durable.
#[derive(Debug)]
pub(crate) struct KeyStore {
    /// The key file in the data directory. `cluster.key_file` is never written, because it may be
    /// read-only or shared.
    path: PathBuf,
    stored: Mutex<StoredKeys>,
    pub(crate) in_use: Arc<Keys>,
}

impl KeyStore {
    pub(crate) fn new(data: &DataDir, stored: StoredKeys) -> Self {
        Self {
            path: data.path().join(CLUSTER_KEY_FILE),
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

    /// Applies one step of the rotation to `key`. Does blocking I/O.
    pub(crate) fn apply(&self, step: RotationStep, key: VersionedKey) -> Result<(), Failure> {
        let mut stored = self.stored.lock();
        let mut changed = stored.clone();
        let applied = changed.apply(step, key);
        applied.map_err(|error| Failure::new(ErrorKind::Conflict, error.to_string()))?;
        write_line(&self.path, &changed.reveal(), 0o600)?;
        self.in_use.replace(changed.ring());
        *stored = changed;
        Ok(())
    }
}
