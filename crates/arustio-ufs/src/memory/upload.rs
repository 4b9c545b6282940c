//! Multipart uploads to an in-memory store.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;

use super::state::MemoryStore;
use crate::error::{KeyLocation, Result, UfsError};
use crate::ufs::{Payload, Written};
use crate::upload::resume::check_no_gap;
use crate::upload::{AbortOptions, CompleteOptions, Upload, UploadId};

/// A multipart upload to a [`MemoryStore`].
#[derive(Debug)]
pub(super) struct MemoryUpload {
    pub(super) store: Arc<MemoryStore>,
    pub(super) at: KeyLocation,
    pub(super) id: UploadId,
    pub(super) is_detached: AtomicBool,
}

#[async_trait]
impl Upload for MemoryUpload {
    fn id(&self) -> &UploadId {
        &self.id
    }

    async fn put_part(&self, number: u32, payload: Payload, _deadline: Duration) -> Result<()> {
        let at = self.at.clone();
        let mut state = self.store.state.lock();
        let pending = state
            .uploads
            .get_mut(&self.id)
            .ok_or(UfsError::NotFound { at })?;
        pending.parts.insert(number, payload);
        Ok(())
    }

    async fn detach(&self) -> Result<()> {
        self.is_detached.store(true, Ordering::SeqCst);
        Ok(())
    }

    async fn complete(&self, options: CompleteOptions) -> Result<Written> {
        let at = self.at.clone();
        let store = &self.store;
        let mut state = store.state.lock();
        let Some(pending) = state.uploads.get(&self.id) else {
            return Err(UfsError::NotFound { at });
        };
        check_no_gap(&at, pending.parts.keys())?;
        store.check_precondition(&state, at, &self.at.key, &options.mode)?;
        let write_id = pending.write_id;
        let parts = pending.parts.values();
        let bytes: Vec<Bytes> = parts.flat_map(|part| part.chunks().to_vec()).collect();
        state.uploads.remove(&self.id);
        let bytes = Payload::from(bytes).to_bytes();
        Ok(store.put(&mut state, &self.at.key, bytes, false, write_id))
    }

    async fn abort(&self, _options: AbortOptions) -> Result<()> {
        self.store.state.lock().uploads.remove(&self.id);
        Ok(())
    }
}

impl Drop for MemoryUpload {
    fn drop(&mut self) {
        if !*self.is_detached.get_mut() {
            self.store.state.lock().uploads.remove(&self.id);
        }
    }
}
