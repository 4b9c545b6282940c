//! The versions of the objects in a bucket with versioning.
//!
//! Versions can be read and listed, but not copied or deleted. A delete leaves no delete marker.

use std::collections::BTreeMap;
use std::sync::Arc;

use crate::clock_and_ids::new_id;
use crate::object::Object;

/// One version of an object.
#[derive(Debug)]
pub(crate) struct Version {
    pub(crate) id: String,
    pub(crate) object: Arc<Object>,
}

/// Every object that was written since versioning was enabled.
#[derive(Debug, Default)]
pub(crate) struct Versions {
    pub(crate) is_enabled: bool,
    /// The versions of each key, oldest first.
    by_key: BTreeMap<String, Vec<Version>>,
}

impl Versions {
    /// Adds `object` as the newest version of `key`, if versioning is enabled.
    pub(crate) fn record(&mut self, key: &str, object: &Arc<Object>) {
        if self.is_enabled {
            self.by_key
                .entry(key.to_owned())
                .or_default()
                .push(Version {
                    id: new_id(),
                    object: Arc::clone(object),
                });
        }
    }

    /// Returns the versions of `key`, newest first.
    pub(crate) fn of(&self, key: &str) -> impl Iterator<Item = &Version> {
        self.by_key.get(key).into_iter().flatten().rev()
    }

    /// Returns the keys that have versions, in order.
    pub(crate) fn keys(&self) -> impl Iterator<Item = &String> {
        self.by_key.keys()
    }
}
