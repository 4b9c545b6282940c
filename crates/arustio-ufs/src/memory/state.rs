//! The objects and the incomplete uploads of an in-memory store.

use std::collections::BTreeMap;
use std::sync::Arc;

use arustio_types::{ObjectVersion, Timestamp, UfsKey, WallClock, WriteId};
use bytes::Bytes;
use parking_lot::Mutex;

use crate::error::{KeyLocation, Result};
use crate::ufs::{ListPage, ObjectEntry, Payload, UfsListOptions, WriteMode, Written};
use crate::upload::UploadId;
use crate::upload::resume::PartInfo;

/// The contents of one `mem://` store, shared by all handles opened with the same name.
#[derive(Debug)]
pub struct MemoryStore {
    pub(super) generation: u64,
    pub(super) clock: Arc<dyn WallClock>,
    pub(super) state: Mutex<State>,
}

#[derive(Debug, Default)]
pub(super) struct State {
    pub(super) counter: u64,
    pub(super) objects: BTreeMap<UfsKey, Object>,
    pub(super) uploads: BTreeMap<UploadId, PendingUpload>,
}

#[derive(Debug, Clone)]
pub(super) struct Object {
    pub(super) bytes: Bytes,
    pub(super) identity: u64,
    pub(super) modified: Timestamp,
    pub(super) write_id: WriteId,
    pub(super) link: bool,
}

#[derive(Debug)]
pub(super) struct PendingUpload {
    pub(super) key: UfsKey,
    pub(super) write_id: WriteId,
    pub(super) started_at: Timestamp,
    pub(super) parts: BTreeMap<u32, Payload>,
    /// The parts of a detached upload.
    pub(super) streamed: BTreeMap<u32, (PartInfo, Payload)>,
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

    pub(super) fn version(&self, object: &Object) -> ObjectVersion {
        ObjectVersion::new(&format!("{:016x}-{}", self.generation, object.identity))
    }

    pub(super) fn entry(&self, key: &UfsKey, object: &Object) -> ObjectEntry {
        let size = object.bytes.len() as u64;
        ObjectEntry {
            write_id: Some(object.write_id),
            link: object.link,
            ..ObjectEntry::new(key.clone(), size, object.modified, self.version(object))
        }
    }

    /// Checks the write precondition `mode` against the current state of `key`.
    pub(super) fn check_precondition(
        &self,
        state: &State,
        at: KeyLocation,
        key: &UfsKey,
        mode: &WriteMode,
    ) -> Result<()> {
        let found = state.objects.get(key);
        mode.check(at, found.map(|object| self.version(object)).as_ref())
    }

    pub(super) fn put(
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

    /// Returns the first page of the listing `options`.
    pub(super) fn page(&self, options: &UfsListOptions) -> ListPage {
        let state = self.state.lock();
        options.first_page(&state.objects, |key, object| self.entry(key, object))
    }
}
