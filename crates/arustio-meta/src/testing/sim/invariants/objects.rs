//! Invariants for the objects in the store.
//!
//! Every file's object exists in the store at the recorded version, unless a pending or aborted
//! write has already replaced it. This is checked for the files that only simulated clients modify.
//!
//! An external writer's object is never deleted or replaced before a sync has seen it.

use std::collections::BTreeSet;

use arustio_types::meta::intent::Intent;
use arustio_types::meta::{FileKind, Query, QueryResponse};
use arustio_types::{FsPath, ObjectVersion, WriteId};

use super::{Checked, InvariantViolation};
use crate::namespace::Namespace;
use crate::state_machine::StateMachine as _;
use crate::testing::sim::store::Store;

/// Checks that each file in `paths` refers to an object version that exists in the store.
pub(in crate::testing::sim) fn check<'p>(
    namespace: &Namespace,
    store: &Store,
    intents: &[Intent],
    aborted: &BTreeSet<WriteId>,
    paths: impl IntoIterator<Item = &'p FsPath>,
) -> Checked<()> {
    for path in paths {
        let Ok(QueryResponse::Status(status)) = namespace.query(Query::Stat {
            path: path.clone(),
            guards: Vec::new(),
            headers: false,
        }) else {
            continue;
        };
        let Some(source) = status.source.filter(|_| status.kind == FileKind::File) else {
            continue;
        };
        let object = store.head(&source.key);
        if object.is_some_and(|object| object.version == source.version) {
            continue;
        }
        let write = object.and_then(|object| object.write_id);
        let is_pending_write =
            |intent: &Intent| intent.path == *path && Some(intent.write_id) == write;
        let aborted = write.is_some_and(|write| aborted.contains(&write));
        if aborted || intents.iter().any(is_pending_write) {
            continue;
        }
        let detail = format!(
            "{path} refers to {:?} at version {}, but the store has {object:?}",
            source.key, source.version.identity
        );
        return Err(InvariantViolation::new("a file has its bytes", detail));
    }
    Ok(())
}

/// The object versions that store listings have reported to the namespace. Used to check that no
/// external writer's object is destroyed before the namespace has seen it.
#[derive(Debug, Default)]
pub(in crate::testing::sim) struct SeenVersions(std::collections::HashSet<arustio_types::Identity>);

impl SeenVersions {
    /// Records that the namespace has seen `version`.
    pub(in crate::testing::sim) fn record(&mut self, version: &ObjectVersion) {
        self.0.insert(version.identity.clone());
    }

    /// Checks that a store request did not overwrite or delete an external writer's object before
    /// the namespace had seen it. `before` and `after` are the object before and after the request.
    pub(in crate::testing::sim) fn check(
        &self,
        before: Option<&crate::testing::sim::store::Object>,
        after: Option<&crate::testing::sim::store::Object>,
    ) -> Checked<()> {
        let lost = before.filter(|object| object.external && Some(*object) != after);
        match lost.filter(|object| !self.0.contains(&object.version.identity)) {
            None => Ok(()),
            Some(object) => Err(InvariantViolation::new(
                "unseen external objects are preserved",
                format!("{object:?} was replaced or deleted before any sync had seen it"),
            )),
        }
    }
}
