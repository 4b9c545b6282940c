//! Looks up the files of a batch through the cache for `names.ttl`.

use std::sync::OnceLock;

use arustio_client_core::error::{FsError, Result};
use arustio_client_core::fs::StatOptions;
use arustio_types::FsPath;
use arustio_types::meta::FileStatus;

use super::in_order;
use crate::read::ReadPath;

impl ReadPath {
    /// Returns the status of each path, and queries only those that are not cached. Once
    /// `metadata_error` is set, those fail with it immediately.
    pub(super) async fn stat_batch_cached(
        &self,
        paths: &[FsPath],
        metadata_error: &OnceLock<FsError>,
    ) -> Vec<Result<FileStatus>> {
        let mut statuses = Vec::with_capacity(paths.len());
        let mut positions = Vec::new();
        let mut uncached = Vec::new();
        for (position, path) in paths.iter().enumerate() {
            if let Some(status) = self.lookup.cached_status(path, &StatOptions::new()) {
                statuses.push((position, Ok(status)));
            } else {
                positions.push(position);
                uncached.push(path.clone());
            }
        }
        if uncached.is_empty() {
            return in_order(statuses);
        }
        let start = self.lookup.statuses.start_lookup();
        let found = match metadata_error.get() {
            Some(error) => Err(error.clone()),
            None => self.lookup.stat_files(&uncached).await,
        };
        let found = found.unwrap_or_else(|error| {
            vec![Err(metadata_error.get_or_init(|| error).clone()); uncached.len()]
        });
        for (position, result) in positions.into_iter().zip(found) {
            if let Ok(status) = &result {
                self.lookup.cache_status(status, start).await;
            }
            statuses.push((position, result));
        }
        in_order(statuses)
    }
}
