//! The provider and the [`UnderFileSystem`] implementation for an in-memory store.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use arustio_types::{ObjectVersion, UfsKey, WallClock, WriteId};
use async_trait::async_trait;
use bytes::Bytes;
use futures::StreamExt;
use futures::stream::BoxStream;
use parking_lot::Mutex;

use super::resume::ResumedMemoryUpload;
use super::state::{MemoryStore, Object, PendingUpload, State};
use super::upload::MemoryUpload;
use crate::capability::Capabilities;
use crate::error::{KeyLocation, Result, UfsError};
use crate::provider::{OpenRequest, UfsProvider};
use crate::ufs::{
    Deleted, ListPage, ObjectEntry, Payload, ReadBody, UfsCopyOptions, UfsDeleteOptions,
    UfsDescription, UfsListOptions, UfsReadOptions, UfsRenameOptions, UfsWriteOptions,
    UnderFileSystem, UploadEntry, Written, resolve_range,
};
use crate::upload::resume::ResumedUpload;
use crate::upload::{AbortOptions, UfsUploadOptions, Upload, UploadId};

/// Maximum size of one chunk of a response body, in bytes.
const CHUNK_SIZE: usize = 1 << 20;

/// The provider for `mem://` URIs. It holds the in-memory stores by name, and keeps them until the
/// provider is dropped.
#[derive(Debug)]
pub struct MemoryProvider {
    seed: u64,
    clock: Arc<dyn WallClock>,
    stores: Mutex<BTreeMap<String, Arc<MemoryStore>>>,
}

impl MemoryProvider {
    /// Creates a provider without stores. `seed` is a random value that makes the object versions
    /// of its stores unique.
    pub fn new(seed: u64, clock: Arc<dyn WallClock>) -> Self {
        Self {
            seed,
            clock,
            stores: Mutex::default(),
        }
    }

    /// Returns the store called `name`, creating it on first use.
    pub fn store(&self, name: &str) -> Arc<MemoryStore> {
        let mut stores = self.stores.lock();
        let generation = self.seed.wrapping_add(stores.len() as u64);
        let create = || MemoryStore::new(generation, Arc::clone(&self.clock));
        let store = stores.entry(name.to_owned()).or_insert_with(create);
        Arc::clone(store)
    }
}

impl UfsProvider for MemoryProvider {
    fn open(&self, request: &OpenRequest) -> Result<Arc<dyn UnderFileSystem>> {
        let name = request.uri.authority();
        Ok(Arc::new(MemoryUfs::new(name, self.store(name))))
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
            store: Arc::clone(&self.store),
            at: self.location(key),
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
        options.paginate(move |rest| std::future::ready(Ok(store.page(&rest))))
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
