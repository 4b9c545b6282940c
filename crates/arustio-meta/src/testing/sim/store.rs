//! A simulated in-memory object store. It honors every precondition and never reuses a version. A
//! request executes at most once, and only before its deadline.

use std::collections::BTreeMap;
use std::time::Duration;

use arustio_types::meta::command::PendingOp;
use arustio_types::{ObjectVersion, SessionId, UfsKey, WriteId};

/// An object in the simulated store.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Object {
    pub(super) version: ObjectVersion,
    pub(super) write_id: Option<WriteId>,
    /// A token that represents the object's contents.
    pub(super) bytes: u128,
    /// Whether an external writer created the object.
    pub(super) external: bool,
}

/// The modification that a store request performs.
#[derive(Debug, Clone)]
pub(super) enum Operation {
    /// Writes an object if its current version is `expected`, where `None` means it must not exist.
    Put {
        bytes: u128,
        expected: Option<ObjectVersion>,
    },
    /// Copies `version` of the object `from`, if the destination's current version is `expected`,
    /// where `None` means it must not exist.
    Copy {
        from: UfsKey,
        version: ObjectVersion,
        expected: Option<ObjectVersion>,
    },
    /// Deletes the object if its current version is `version`.
    Delete { version: ObjectVersion },
}

/// A request that modifies the store.
#[derive(Debug, Clone)]
pub(super) struct Request {
    pub(super) key: UfsKey,
    pub(super) operation: Operation,
    pub(super) write_id: WriteId,
    /// The unfinished write or store operation for which `session` sent the request.
    pub(super) pending_op: PendingOp,
    pub(super) session: SessionId,
    /// The request's deadline. It executes before this time or never.
    pub(super) until: Duration,
}

/// The store's response to a modifying request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Reply {
    /// The request succeeded. Holds the new version, or `None` after a delete.
    Done(Option<ObjectVersion>),
    /// The precondition failed: the object's version is not the expected one.
    Conflict,
    /// The source of a copy has been replaced or deleted.
    Stale,
}

#[derive(Debug, Default)]
pub(super) struct Store {
    objects: BTreeMap<UfsKey, Object>,
    versions: u64,
}

impl Store {
    pub(super) fn head(&self, key: &UfsKey) -> Option<&Object> {
        self.objects.get(key)
    }

    pub(super) fn all(&self) -> impl Iterator<Item = (&UfsKey, &Object)> {
        self.objects.iter()
    }

    fn put(&mut self, key: &UfsKey, bytes: u128, write_id: Option<WriteId>) -> ObjectVersion {
        self.versions += 1;
        let version = ObjectVersion::new(&format!("v{}", self.versions));
        let object = Object {
            version: version.clone(),
            write_id,
            bytes,
            external: write_id.is_none(),
        };
        self.objects.insert(key.clone(), object);
        version
    }

    /// Simulates an external writer that replaces an object, or deletes it if `bytes` is `None`.
    pub(super) fn write_externally(&mut self, key: &UfsKey, bytes: Option<u128>) {
        match bytes {
            Some(bytes) => drop(self.put(key, bytes, None)),
            None => drop(self.objects.remove(key)),
        }
    }

    fn has_version(&self, key: &UfsKey, expected: Option<&ObjectVersion>) -> bool {
        self.head(key).map(|object| &object.version) == expected
    }

    /// Executes a request and returns the store's response.
    pub(super) fn execute(&mut self, request: &Request) -> Reply {
        let key = &request.key;
        match &request.operation {
            Operation::Put { bytes, expected } => {
                if !self.has_version(key, expected.as_ref()) {
                    return Reply::Conflict;
                }
                Reply::Done(Some(self.put(key, *bytes, Some(request.write_id))))
            }
            Operation::Copy {
                from,
                version,
                expected,
            } => {
                let source = self.head(from).filter(|object| object.version == *version);
                let Some(bytes) = source.map(|object| object.bytes) else {
                    return Reply::Stale;
                };
                if !self.has_version(key, expected.as_ref()) {
                    return Reply::Conflict;
                }
                Reply::Done(Some(self.put(key, bytes, Some(request.write_id))))
            }
            Operation::Delete { version } => {
                match self.head(key).map(|object| object.version == *version) {
                    Some(true) => drop(self.objects.remove(key)),
                    Some(false) => return Reply::Conflict,
                    None => {}
                }
                Reply::Done(None)
            }
        }
    }
}
