//! An in-memory store that supports versions, preconditions and multipart uploads.
//!
//! It backs `mem://`, tests and demos. It is also the reference implementation of the contract:
//! every operation is atomic under a single lock. Nothing is durable, and the only size limit is
//! available memory.
//!
//! A version combines the store's random generation with a counter, so versions are unique even
//! across stores.

mod resume;

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use arustio_types::{ObjectVersion, Timestamp, UfsKey, WallClock, WriteId};
use async_trait::async_trait;
use bytes::Bytes;
use futures::StreamExt;
use futures::stream::BoxStream;
use parking_lot::Mutex;

use self::resume::ResumedMemoryUpload;
use crate::capability::Capabilities;
use crate::error::{KeyLocation, Result, UfsError};
use crate::resume::{PartInfo, ResumedUpload};
use crate::ufs::{
    DeleteRequest, Deleted, EntryKind, ListPage, ObjectEntry, Payload, ReadBody, UfsCopyOptions,
    UfsDeleteOptions, UfsDescription, UfsListOptions, UfsReadOptions, UfsRenameOptions,
    UfsWriteOptions, UnderFileSystem, UploadEntry, WriteMode, Written, batch_delete_unsupported,
    resolve_range,
};
use crate::upload::{AbortOptions, CompleteOptions, UfsUploadOptions, Upload, UploadId};

/// Maximum number of entries and common prefixes per listing page.
const PAGE_SIZE: usize = 1000;
/// Maximum size of one chunk of a response body, in bytes.
const CHUNK_SIZE: usize = 1 << 20;

/// The contents of one `mem://` store, shared by all handles opened with the same name.
#[derive(Debug)]
pub struct MemoryStore {
    generation: u64,
    clock: Arc<dyn WallClock>,
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    counter: u64,
    objects: BTreeMap<UfsKey, Object>,
    uploads: BTreeMap<UploadId, PendingUpload>,
}

#[derive(Debug, Clone)]
struct Object {
    bytes: Bytes,
    identity: u64,
    modified: Timestamp,
    write_id: WriteId,
    link: bool,
}

#[derive(Debug)]
struct PendingUpload {
    key: UfsKey,
    write_id: WriteId,
    started_at: Timestamp,
    parts: BTreeMap<u32, Payload>,
    /// The parts of a detached upload.
    streamed: BTreeMap<u32, (PartInfo, Payload)>,
}

impl MemoryStore {
    /// Creates an empty store. `generation` should be random, so that different stores never
    /// produce the same version.
    pub fn new(generation: u64, clock: Arc<dyn WallClock>) -> Arc<Self> {
        Arc::new(Self {
            generation,
            clock,
            state: Mutex::default(),
        })
    }

    /// Returns the number of objects in the store.
    pub fn len(&self) -> usize {
        self.state.lock().objects.len()
    }

    /// Returns whether the store has no objects.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    fn version(&self, object: &Object) -> ObjectVersion {
        ObjectVersion::new(&format!("{:016x}-{}", self.generation, object.identity))
    }

    fn entry(&self, key: &UfsKey, object: &Object) -> ObjectEntry {
        let size = object.bytes.len() as u64;
        ObjectEntry {
            key: key.clone(),
            kind: EntryKind::of(key, size),
            size,
            modified: object.modified,
            version: self.version(object),
            write_id: Some(object.write_id),
            link: object.link,
            headers: None,
            target: None,
            recently_modified: false,
        }
    }

    /// Checks the write precondition `mode` against the current state of `key`.
    fn check_precondition(
        &self,
        state: &State,
        at: KeyLocation,
        key: &UfsKey,
        mode: &WriteMode,
    ) -> Result<()> {
        let found = state.objects.get(key);
        match (mode, found) {
            (WriteMode::Replace, _) | (WriteMode::CreateOnly, None) => Ok(()),
            (WriteMode::CreateOnly, Some(_)) => Err(UfsError::AlreadyExists { at }),
            (WriteMode::ReplaceIf(version), Some(object)) if self.version(object) == *version => {
                Ok(())
            }
            (WriteMode::ReplaceIf(_), _) => Err(UfsError::Conflict { at }),
        }
    }

    fn put(
        &self,
        state: &mut State,
        key: &UfsKey,
        bytes: Bytes,
        link: bool,
        write_id: WriteId,
    ) -> Written {
        state.counter += 1;
        let object = Object {
            bytes,
            identity: state.counter,
            modified: self.clock.now(),
            write_id,
            link,
        };
        let version = self.version(&object);
        state.objects.insert(key.clone(), object);
        Written::acknowledged(version)
    }

    /// Returns the listing page that starts after `after`, with at most `limit` entries and common
    /// prefixes.
    fn page(&self, options: &UfsListOptions, after: Option<&UfsKey>, limit: usize) -> ListPage {
        let state = self.state.lock();
        let (found, mut page) = options.select_page(&state.objects, after, limit);
        let entries = found.into_iter();
        page.entries = entries.map(|(key, it)| self.entry(key, it)).collect();
        page
    }
}

/// An [`UnderFileSystem`] backed by a [`MemoryStore`].
#[derive(Debug, Clone)]
pub struct MemoryUfs {
    store: Arc<MemoryStore>,
    description: UfsDescription,
}

impl MemoryUfs {
    /// Creates a handle to `store` with the root URI `mem://<name>`.
    pub fn new(name: &str, store: Arc<MemoryStore>) -> Self {
        Self {
            store,
            description: UfsDescription {
                scheme: "mem",
                root: Arc::from(format!("mem://{name}")),
                endpoint: None,
            },
        }
    }

    fn location(&self, key: &UfsKey) -> KeyLocation {
        self.description.location(key)
    }

    /// Returns the object `key` if it has `version`, and fails with `Stale` otherwise.
    fn get_version(&self, state: &State, key: &UfsKey, version: &ObjectVersion) -> Result<Object> {
        match state.objects.get(key) {
            Some(object) if self.store.version(object) == *version => Ok(object.clone()),
            _ => Err(UfsError::Stale {
                at: self.location(key),
            }),
        }
    }
}

#[async_trait]
impl UnderFileSystem for MemoryUfs {
    fn describe(&self) -> &UfsDescription {
        &self.description
    }

    fn capabilities(&self) -> Capabilities {
        Capabilities {
            measured: true,
            ..Capabilities::full()
        }
    }

    async fn head(&self, key: &UfsKey) -> Result<Option<ObjectEntry>> {
        let state = self.store.state.lock();
        Ok(state
            .objects
            .get(key)
            .map(|object| self.store.entry(key, object)))
    }

    async fn read(&self, key: &UfsKey, options: UfsReadOptions) -> Result<ReadBody> {
        let state = self.store.state.lock();
        let object = match (&options.required, state.objects.get(key)) {
            (Some(version), _) => self.get_version(&state, key, version)?,
            (None, Some(object)) => object.clone(),
            (None, None) => {
                return Err(UfsError::NotFound {
                    at: self.location(key),
                });
            }
        };
        drop(state);
        let entry = self.store.entry(key, &object);
        let range = resolve_range(self.location(key), options.range, entry.size)?;
        let body = stream_chunks(object.bytes, range.clone());
        Ok(ReadBody { entry, range, body })
    }

    async fn write(
        &self,
        key: &UfsKey,
        payload: Payload,
        options: UfsWriteOptions,
    ) -> Result<Written> {
        let bytes = payload.to_bytes();
        let mut state = self.store.state.lock();
        self.store
            .check_precondition(&state, self.location(key), key, &options.mode)?;
        Ok(self
            .store
            .put(&mut state, key, bytes, options.link, options.write_id))
    }

    async fn begin_upload(
        &self,
        key: &UfsKey,
        options: UfsUploadOptions,
    ) -> Result<Box<dyn Upload>> {
        let mut state = self.store.state.lock();
        state.counter += 1;
        let id = UploadId::new(&format!("{:016x}-{}", self.store.generation, state.counter));
        let pending = PendingUpload {
            key: key.clone(),
            write_id: options.write_id,
            started_at: self.store.clock.now(),
            parts: BTreeMap::new(),
            streamed: BTreeMap::new(),
        };
        state.uploads.insert(id.clone(), pending);
        Ok(Box::new(MemoryUpload {
            ufs: self.clone(),
            key: key.clone(),
            id,
            is_detached: AtomicBool::new(false),
        }))
    }

    fn resume_upload(
        &self,
        key: &UfsKey,
        upload: &UploadId,
        _write_id: WriteId,
    ) -> Box<dyn ResumedUpload> {
        Box::new(ResumedMemoryUpload::new(
            &self.store,
            self.location(key),
            upload,
        ))
    }

    fn list_uploads(&self, prefix: &UfsKey) -> BoxStream<'static, Result<UploadEntry>> {
        let state = self.store.state.lock();
        let found: Vec<_> = state
            .uploads
            .iter()
            .filter(|(_, pending)| pending.key.as_str().starts_with(prefix.as_str()))
            .map(|(id, pending)| {
                Ok(UploadEntry {
                    key: pending.key.clone(),
                    id: id.clone(),
                    age: self.store.clock.now().since(pending.started_at),
                    write_id: Some(pending.write_id),
                })
            })
            .collect();
        futures::stream::iter(found).boxed()
    }

    async fn abort_upload(
        &self,
        key: &UfsKey,
        upload: &UploadId,
        _options: AbortOptions,
    ) -> Result<()> {
        let mut state = self.store.state.lock();
        if state
            .uploads
            .get(upload)
            .is_some_and(|pending| pending.key == *key)
        {
            state.uploads.remove(upload);
        }
        Ok(())
    }

    fn list(&self, options: UfsListOptions) -> BoxStream<'static, Result<ListPage>> {
        let store = Arc::clone(&self.store);
        let remaining = options.limit.map_or(usize::MAX, |limit| limit.max(1));
        let start = Some((options.start_after.clone(), remaining));
        futures::stream::unfold(start, move |cursor| {
            let page = cursor.map(|(after, remaining)| {
                let page = store.page(&options, after.as_ref(), remaining.min(PAGE_SIZE));
                let remaining = remaining - page.key_count();
                let next = page.next.clone().filter(|_| remaining > 0);
                (Ok(page), next.map(|name| (Some(name), remaining)))
            });
            futures::future::ready(page)
        })
        .boxed()
    }

    async fn delete(&self, key: &UfsKey, options: UfsDeleteOptions) -> Result<Deleted> {
        let mut state = self.store.state.lock();
        match (state.objects.get(key), options.required) {
            (Some(object), Some(version)) if self.store.version(object) != version => {
                Err(UfsError::Conflict {
                    at: self.location(key),
                })
            }
            _ => {
                state.objects.remove(key);
                Ok(Deleted::default())
            }
        }
    }

    async fn delete_batch(
        &self,
        requests: &[DeleteRequest],
        _deadline: Duration,
    ) -> Result<Vec<Result<Deleted>>> {
        batch_delete_unsupported(self.describe(), requests)
    }

    async fn copy(
        &self,
        source: &UfsKey,
        target: &UfsKey,
        options: UfsCopyOptions,
    ) -> Result<Written> {
        let mut state = self.store.state.lock();
        let object = self.get_version(&state, source, &options.source_version)?;
        self.store
            .check_precondition(&state, self.location(target), target, &options.mode)?;
        Ok(self.store.put(
            &mut state,
            target,
            object.bytes,
            object.link,
            options.write_id,
        ))
    }

    async fn rename(
        &self,
        source: &UfsKey,
        target: &UfsKey,
        options: UfsRenameOptions,
    ) -> Result<Written> {
        let mut state = self.store.state.lock();
        let object = self.get_version(&state, source, &options.source_version)?;
        self.store
            .check_precondition(&state, self.location(target), target, &options.mode)?;
        state.objects.remove(source);
        Ok(self.store.put(
            &mut state,
            target,
            object.bytes,
            object.link,
            options.write_id,
        ))
    }
}

/// Streams `range` of `bytes` in chunks, so that callers are exercised with multi-chunk bodies.
fn stream_chunks(bytes: Bytes, range: Range<u64>) -> BoxStream<'static, Result<Bytes>> {
    let to_index = |at: u64| usize::try_from(at).map_or(bytes.len(), |at| at.min(bytes.len()));
    let mut remaining_bytes = bytes.slice(to_index(range.start)..to_index(range.end));
    futures::stream::iter(std::iter::from_fn(move || {
        let length = remaining_bytes.len().min(CHUNK_SIZE);
        (length > 0).then(|| Ok(remaining_bytes.split_to(length)))
    }))
    .boxed()
}

/// A multipart upload to a [`MemoryStore`].
#[derive(Debug)]
struct MemoryUpload {
    ufs: MemoryUfs,
    key: UfsKey,
    id: UploadId,
    is_detached: AtomicBool,
}

#[async_trait]
impl Upload for MemoryUpload {
    fn id(&self) -> &UploadId {
        &self.id
    }

    async fn put_part(&self, number: u32, payload: Payload, _deadline: Duration) -> Result<()> {
        let at = self.ufs.location(&self.key);
        let mut state = self.ufs.store.state.lock();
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
        let at = self.ufs.location(&self.key);
        let store = &self.ufs.store;
        let mut state = store.state.lock();
        let Some(pending) = state.uploads.get(&self.id) else {
            return Err(UfsError::NotFound { at });
        };
        if pending
            .parts
            .keys()
            .copied()
            .ne(1..=pending.parts.len() as u32)
        {
            let what = "a part is missing".to_owned();
            return Err(UfsError::InvalidArgument { at, what });
        }
        store.check_precondition(&state, at, &self.key, &options.mode)?;
        let write_id = pending.write_id;
        let parts = pending.parts.values();
        let bytes: Vec<Bytes> = parts.flat_map(|part| part.chunks().to_vec()).collect();
        state.uploads.remove(&self.id);
        let bytes = Payload::from(bytes).to_bytes();
        Ok(store.put(&mut state, &self.key, bytes, false, write_id))
    }

    async fn abort(&self, _options: AbortOptions) -> Result<()> {
        self.ufs.store.state.lock().uploads.remove(&self.id);
        Ok(())
    }
}

impl Drop for MemoryUpload {
    fn drop(&mut self) {
        if !*self.is_detached.get_mut() {
            self.ufs.store.state.lock().uploads.remove(&self.id);
        }
    }
}

#[cfg(test)]
mod tests;
