//! Bookkeeping for detached trees, which no directory entry refers to any more: the key prefix of
//! their objects, and how far they have been freed.
//!
//! Entries are freed in walk order, a few per command. Without a cursor, every command would
//! restart at the first entry and skip over all the deleted keys, so the work would be quadratic in
//! the size of the tree.

use arustio_types::{InodeId, Source, UfsKey};

use super::txn::{Read, Txn};
use crate::engine::record::InodeRecord;
use crate::engine::{Family, key};
use crate::error::StateMachineError;

/// Bookkeeping for a directory tree that has been unlinked from the namespace: the key prefix of
/// its objects, and how far its records have been freed.
#[derive(Debug, Clone, Default)]
pub(crate) struct DetachedTree {
    /// The key prefix of the deleted tree's objects, from which the object key is derived for each
    /// inode that stores no key. `None` if the tree has no objects.
    pub(crate) prefix: Option<UfsKey>,
    /// The path, relative to the tree's root, up to which all entries have been freed. `None` if
    /// freeing has not started.
    pub(crate) last_freed: Option<String>,
}

impl DetachedTree {
    pub(crate) fn load(txn: &Txn<'_>, root: InodeId) -> Read<Self> {
        let Some(stored) = txn.raw(Family::Jobs, &key::detached(root))? else {
            return Ok(Self::default());
        };
        let text = std::str::from_utf8(&stored).ok();
        // NUL is a safe separator, because keys and paths never contain it.
        let (prefix, last_freed) =
            text.and_then(|text| text.split_once('\0')).ok_or_else(|| {
                StateMachineError::Corrupt {
                    what: "a detached tree",
                    detail: format!("the progress record of inode {root} is malformed"),
                }
            })?;
        Ok(Self {
            prefix: (!prefix.is_empty()).then(|| UfsKey::new(prefix)),
            last_freed: (!last_freed.is_empty()).then(|| last_freed.to_owned()),
        })
    }

    pub(crate) fn store(&self, txn: &mut Txn<'_>, root: InodeId) {
        let prefix = self.prefix.as_ref().map_or("", UfsKey::as_str);
        let last_freed = self.last_freed.as_deref().unwrap_or_default();
        let value = format!("{prefix}\0{last_freed}").into_bytes();
        txn.put_raw(Family::Jobs, key::detached(root), value);
    }

    pub(crate) fn delete(txn: &mut Txn<'_>, root: InodeId) {
        txn.delete(Family::Jobs, key::detached(root));
    }
}

/// Returns the key and version of the object of an inode in an unlinked directory tree, or `None`
/// if it has no object. Unless the record stores a key, the key is `prefix` followed by `relative`,
/// the inode's path within the tree.
pub(crate) fn source_of(inode: &InodeRecord, prefix: &UfsKey, relative: &str) -> Option<Source> {
    let join = |suffix: &str| UfsKey::new(&format!("{}{relative}{suffix}", prefix.as_str()));
    match inode {
        InodeRecord::File(file) => Some(Source {
            key: file.key.clone().unwrap_or_else(|| join("")),
            version: file.version.clone()?,
        }),
        InodeRecord::Dir(dir) => {
            let marker = dir.marker.as_ref()?;
            let suffix = if relative.is_empty() { "" } else { "/" };
            Some(Source {
                key: marker.key.clone().unwrap_or_else(|| join(suffix)),
                version: marker.version.clone(),
            })
        }
    }
}
