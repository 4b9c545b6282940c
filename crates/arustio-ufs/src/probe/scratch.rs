//! The temporary objects of a probe.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use arustio_types::{ObjectVersion, UfsKey, WriteId};
use futures::future::join_all;
use parking_lot::Mutex;

use crate::error::{Result, UfsError};
use crate::ufs::{Payload, UfsDeleteOptions, UfsWriteOptions, UnderFileSystem, WriteMode, Written};
use crate::upload::{AbortOptions, CompleteOptions, Upload};

/// The start of the name of every temporary object and directory.
pub const PROBE_NAME_PREFIX: &str = ".arustio-probe-";

/// Returns a unique key for a temporary object.
pub(super) fn probe_key(random: u128, suffix: &str) -> UfsKey {
    UfsKey::new(&format!("{PROBE_NAME_PREFIX}{random:032x}{suffix}"))
}

/// Creates keys and write IDs for tests, and deletes their objects afterward.
pub(crate) struct Scratch<'a> {
    pub(super) ufs: &'a dyn UnderFileSystem,
    pub(super) deadline: Duration,
    random: u128,
    counter: AtomicU64,
    keys: Mutex<BTreeSet<UfsKey>>,
}

impl<'a> Scratch<'a> {
    pub(crate) fn new(ufs: &'a dyn UnderFileSystem, random: u128, deadline: Duration) -> Self {
        Self {
            ufs,
            deadline,
            random,
            counter: AtomicU64::new(0),
            keys: Mutex::default(),
        }
    }

    fn next_id(&self) -> u128 {
        let count = self.counter.fetch_add(1, Ordering::Relaxed);
        self.random.wrapping_add(count.into())
    }

    /// Returns a key that ends in `suffix` and that no other test uses.
    pub(super) fn new_key(&self, suffix: &str) -> UfsKey {
        self.track(probe_key(self.next_id(), suffix))
    }

    /// Schedules `key` for deletion and returns it.
    pub(super) fn track(&self, key: UfsKey) -> UfsKey {
        self.keys.lock().insert(key.clone());
        key
    }

    pub(super) fn write_id(&self) -> WriteId {
        WriteId::new(self.next_id())
    }

    pub(super) fn write_options(&self, mode: WriteMode) -> UfsWriteOptions {
        UfsWriteOptions::new(mode, self.write_id(), self.deadline)
    }

    /// Writes `text` to `key` unconditionally.
    pub(super) async fn put(&self, key: &UfsKey, text: &'static str) -> Result<ObjectVersion> {
        let options = self.write_options(WriteMode::Replace);
        Ok(self.ufs.write(key, text.into(), options).await?.version)
    }

    pub(super) async fn version(&self, key: &UfsKey) -> Result<Option<ObjectVersion>> {
        Ok(self.ufs.head(key).await?.map(|entry| entry.version))
    }

    /// Sends `parts` and completes `upload`, or aborts it if that fails.
    pub(super) async fn finish_upload(
        &self,
        upload: &dyn Upload,
        parts: Vec<Payload>,
        options: CompleteOptions,
    ) -> Result<Written> {
        let deadline = self.deadline;
        let complete = async {
            for (number, part) in (1..).zip(parts) {
                upload.put_part(number, part, deadline).await?;
            }
            upload.complete(options).await
        };
        let completed = complete.await;
        // The background abort on drop may not run before a CLI command exits.
        if completed.is_err() {
            upload.abort(AbortOptions { deadline }).await?;
        }
        completed
    }

    /// Deletes all objects, and returns the `result` of the tests unless only the deletion fails.
    pub(super) async fn clean_up<T>(&self, result: Result<T>) -> Result<T> {
        let keys = std::mem::take(&mut *self.keys.lock());
        let (markers, files): (Vec<_>, Vec<_>) = keys
            .into_iter()
            .partition(|key| key.as_str().ends_with('/'));
        let mut deleted = join_all(files.into_iter().map(|key| self.delete(key))).await;
        // A store with real directories removes only empty ones.
        for marker in markers.into_iter().rev() {
            deleted.push(self.delete(marker).await);
        }
        let value = result?;
        deleted.into_iter().collect::<Result<()>>()?;
        Ok(value)
    }

    pub(super) async fn delete(&self, key: UfsKey) -> Result<()> {
        let options = UfsDeleteOptions::new(None, self.deadline);
        self.ufs.delete(&key, options).await.map(drop)
    }
}

/// Returns the error that rejects a store for lacking the feature `what`.
pub(super) fn unsupported(
    ufs: &dyn UnderFileSystem,
    what: &'static str,
    instead: &'static str,
) -> UfsError {
    let at = ufs.describe().location(&UfsKey::new(""));
    UfsError::Unsupported { at, what, instead }
}
