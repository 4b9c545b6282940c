//! Detached multipart uploads to an in-memory store.

use std::sync::Arc;

use async_trait::async_trait;
use bytes::Bytes;
use futures::TryStreamExt as _;
use parking_lot::Mutex;

use super::state::{MemoryStore, PendingUpload, State};
use crate::error::{KeyLocation, Result, UfsError};
use crate::ufs::{Payload, Written};
use crate::upload::resume::{PartBody, PartInfo, ResumedUpload, nothing_selected, selected_size};
use crate::upload::{CompleteOptions, UploadId};

/// A handle to a detached upload to a [`MemoryStore`].
#[derive(Debug)]
pub(super) struct ResumedMemoryUpload {
    store: Arc<MemoryStore>,
    at: KeyLocation,
    id: UploadId,
    /// The data of the selected parts.
    selected: Mutex<Option<Payload>>,
}

impl ResumedMemoryUpload {
    pub(super) fn new(store: &Arc<MemoryStore>, at: KeyLocation, id: &UploadId) -> Self {
        Self {
            store: Arc::clone(store),
            at,
            id: id.clone(),
            selected: Mutex::default(),
        }
    }

    fn pending<'a>(&self, state: &'a mut State) -> Result<&'a mut PendingUpload> {
        let pending = state.uploads.get_mut(&self.id);
        let pending = pending.filter(|pending| pending.key == self.at.key);
        pending.ok_or_else(|| UfsError::NotFound {
            at: self.at.clone(),
        })
    }
}

#[async_trait]
impl ResumedUpload for ResumedMemoryUpload {
    async fn stream_part(&self, number: u32, body: PartBody) -> Result<PartInfo> {
        let size = body.length();
        let chunks: Vec<Bytes> = body.into_chunks(self.at.clone()).0.try_collect().await?;
        let mut state = self.store.state.lock();
        state.counter += 1;
        let part = PartInfo {
            number,
            etag: format!("{:016x}-{}", self.store.generation, state.counter),
            size,
            modified: self.store.clock.now(),
            storage: Default::default(),
        };
        let streamed = &mut self.pending(&mut state)?.streamed;
        streamed.insert(number, (part.clone(), chunks.into()));
        Ok(part)
    }

    async fn list_parts(&self) -> Result<Vec<PartInfo>> {
        Ok(stored_parts(self.pending(&mut self.store.state.lock())?))
    }

    async fn select_parts(&self, parts: &[(u32, String)]) -> Result<u64> {
        let mut state = self.store.state.lock();
        let pending = self.pending(&mut state)?;
        let size = selected_size(&self.at, &stored_parts(pending), parts)?;
        let selected = parts
            .iter()
            .filter_map(|(number, _)| pending.streamed.get(number));
        let chunks: Vec<Bytes> = selected
            .flat_map(|(_, data)| data.chunks())
            .cloned()
            .collect();
        drop(state);
        *self.selected.lock() = Some(chunks.into());
        Ok(size)
    }

    async fn complete(&self, options: CompleteOptions) -> Result<Written> {
        let selected = self.selected.lock().clone();
        let bytes = selected
            .ok_or_else(|| nothing_selected(self.at.clone()))?
            .to_bytes();
        let store = &self.store;
        let key = &self.at.key;
        let mut state = store.state.lock();
        let write_id = self.pending(&mut state)?.write_id;
        store.check_precondition(&state, self.at.clone(), key, &options.mode)?;
        state.uploads.remove(&self.id);
        Ok(store.put(&mut state, key, bytes, false, write_id))
    }
}

fn stored_parts(pending: &PendingUpload) -> Vec<PartInfo> {
    pending
        .streamed
        .values()
        .map(|(part, _)| part.clone())
        .collect()
}
