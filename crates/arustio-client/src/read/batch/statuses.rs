//! Finds the statuses of a batch: in the caller's entries, in the cache for `names.ttl`, or with one
//! lookup.

use std::collections::HashMap;
use std::collections::hash_map::Entry;
use std::sync::OnceLock;

use arustio_client_core::error::{FsError, Result};
use arustio_client_core::fs::StatOptions;
use arustio_types::meta::FileStatus;

use super::{BatchFile, in_order};
use crate::read::ReadPath;

impl ReadPath {
    /// Returns the status of each file, and queries only those that are not known. Once
    /// `metadata_error` is set, those fail with it immediately.
    pub(super) async fn stat_batch(
        &self,
        files: &[BatchFile],
        metadata_error: &OnceLock<FsError>,
    ) -> Vec<Result<FileStatus>> {
        // If a mount was removed or its grant revoked, a lookup gives its entries the right result.
        let mut is_open = HashMap::new();
        for mount in files.iter().filter_map(|file| file.entry.as_ref()?.mount) {
            if let Entry::Vacant(slot) = is_open.entry(mount) {
                slot.insert(
                    metadata_error.get().is_none() && self.mounts.mounted(mount).await.is_ok(),
                );
            }
        }
        let mut statuses = Vec::with_capacity(files.len());
        let mut positions = Vec::new();
        let mut uncached = Vec::new();
        for (position, file) in files.iter().enumerate() {
            let known = match file.entry.as_deref() {
                Some(entry) if entry.mount.is_some_and(|it| is_open[&it]) => Some(entry.clone()),
                _ => self.lookup.file_within_ttl(&file.path, &StatOptions::new()),
            };
            if let Some(status) = known {
                statuses.push((position, Ok(status)));
            } else {
                positions.push(position);
                uncached.push(file.path.clone());
            }
        }
        if uncached.is_empty() {
            return in_order(statuses);
        }
        let start = self.lookup.cached.start_lookup();
        let found = match metadata_error.get() {
            Some(error) => Err(error.clone()),
            None => self.lookup.stat_files(&uncached).await,
        };
        let found = found.unwrap_or_else(|error| {
            vec![Err(metadata_error.get_or_init(|| error).clone()); uncached.len()]
        });
        for (position, result) in positions.into_iter().zip(found) {
            if let Ok(status) = &result {
                self.lookup.opens.record(status);
                self.lookup.record_result(status, start).await;
            }
            statuses.push((position, result));
        }
        in_order(statuses)
    }
}
