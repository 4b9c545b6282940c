//! Changes what only the store holds: the tags of an object, and the headers of a directory marker.
//!
//! An effect covers only the request that creates a marker. Any other change therefore waits for
//! pending operations first, and fails if the path has moved by its end, because the move may have
//! copied the old state.

use std::sync::{Arc, OnceLock};

use arustio_client_core::error::{FsError, Result, not_found};
use arustio_client_core::fs::{CreateOptions, Freshness};
use arustio_client_core::runtime::entropy::Entropy;
use arustio_client_core::runtime::store_retry::SMALL_REQUEST_DEADLINE;
use arustio_meta_client::MetadataClient;
use arustio_meta_client::cached::CachedMetadata;
use arustio_meta_client::mounts::{MountTable, OpenedMount};
use arustio_types::meta::command::CreateMode;
use arustio_types::meta::{FileStatus, QueryResponse};
use arustio_types::{ErrorKind, FsPath, ObjectHeaders, UfsKey};
use arustio_ufs::{ObjectTags, Payload, UfsError, UfsWriteOptions, WriteMode};

use super::mkdir::DirCreator;
use super::preflight::PreflightChecks;
use super::prune::DirPruner;
use crate::effects::{MarkerAttributes, WaitPolicy};
use crate::sync::lookup::PathLookup;

/// Reads and changes the attributes of objects in the store.
#[derive(Debug)]
pub(crate) struct ObjectAttributes {
    pub(super) lookup: Arc<PathLookup>,
    pub(super) metadata: Arc<dyn MetadataClient>,
    pub(super) mounts: Arc<MountTable>,
    pub(super) waits: Arc<WaitPolicy>,
    pub(super) cached: Arc<CachedMetadata>,
    pub(super) entropy: Arc<Entropy>,
    pub(super) checks: Arc<PreflightChecks>,
    pub(super) creator: Arc<DirCreator>,
    pub(super) pruner: Arc<DirPruner>,
}

impl ObjectAttributes {
    /// Replaces the tags of a file or a directory marker, and records their number.
    pub(crate) async fn set_tags(&self, path: &FsPath, tags: &ObjectTags) -> Result<()> {
        let (status, mounted, key) = self.object_at_rest(path).await?;
        mounted.check_attributes(path, Some(tags), &Default::default())?;
        if !mounted.ufs.capabilities().tags {
            return Ok(());
        }
        match mounted
            .ufs
            .set_tags(&key, tags, SMALL_REQUEST_DEADLINE)
            .await
        {
            Err(UfsError::Stale { .. }) => return Err(not_found(path)),
            set => set.map_err(|error| self.mounts.ufs_failed(&mounted, path, error))?,
        }
        self.cached.expire(path);
        let current = self
            .lookup
            .stat_with_headers(path, Freshness::Refresh, &[])
            .await;
        confirm_unmoved(&status, current)
    }

    /// Writes the marker of `path` with the headers, tags and storage options in `options`.
    pub(crate) async fn write_marker_with(
        &self,
        path: &FsPath,
        mode: CreateMode,
        options: &CreateOptions,
    ) -> Result<FileStatus> {
        let attributes = Arc::new(MarkerAttributes {
            headers: Arc::new(options.headers.clone().unwrap_or_default()),
            tags: options.tags.clone(),
            storage: options.storage.clone(),
            written: OnceLock::new(),
        });
        let is_plain = is_plain_marker(&attributes.headers)
            && options.tags.as_ref().is_none_or(ObjectTags::is_empty)
            && options.storage.encryption.is_none()
            && (options.storage.class.as_ref()).is_none_or(|class| class == "STANDARD");
        if is_plain || !self.holds_marker_metadata(path, options).await? {
            let write = || self.creator.write_marker(path, mode, &[]);
            let before = self.waits.store_retry().run(write).await?;
            if self.has_plain_marker(&before).await? {
                return Ok(before);
            }
        } else if let Some(status) = self.put_marker(path, mode, &attributes).await? {
            return Ok(status);
        }
        let rewritten = self.rewrite_marker(path, &attributes).await?;
        rewritten.ok_or_else(|| changed_concurrently(path))
    }

    /// Writes a marker with `attributes` in one request, and returns the status of its directory.
    /// Returns `None` if the store has a marker that the namespace lacked.
    async fn put_marker(
        &self,
        path: &FsPath,
        mode: CreateMode,
        attributes: &Arc<MarkerAttributes>,
    ) -> Result<Option<FileStatus>> {
        let known = self.metadata.query_stat(path).await;
        let is_marked =
            matches!(known, Ok(QueryResponse::Status(dir)) if dir.is_dir() && dir.source.is_some());
        if is_marked && mode == CreateMode::Overwrite {
            match self.rewrite_marker(path, attributes).await {
                Ok(None) => {}
                Err(error) if error.kind() == ErrorKind::NotFound => {}
                rewritten => return rewritten,
            }
        }
        let write = || {
            self.creator
                .create_marker(path, mode, &[], Some(Arc::clone(attributes)))
        };
        match self.waits.store_retry().run(write).await {
            Ok(mut status) => Ok(attributes.written.get().map(|written| {
                status.headers.clone_from(&written.headers);
                status
            })),
            Err(error) => {
                // The command has created directories, of which the store has none.
                if error.store_error().is_some_and(|it| !it.is_transient())
                    && let Err(error) = Box::pin(self.pruner.prune_dirs(
                        [path.clone()].into(),
                        &FsPath::root(),
                        &[],
                    ))
                    .await
                {
                    tracing::debug!(%error, "cannot remove the directory of a rejected marker yet");
                }
                Err(error)
            }
        }
    }

    /// Replaces the marker of `path`, and returns the status of its directory. Returns `None` if the
    /// store has no marker.
    async fn rewrite_marker(
        &self,
        path: &FsPath,
        attributes: &MarkerAttributes,
    ) -> Result<Option<FileStatus>> {
        let (mut status, mounted, key) = self.object_at_rest(path).await?;
        if !status.is_dir() {
            return Ok(None);
        }
        let to_error = |error| self.mounts.ufs_failed(&mounted, path, error);
        let Some(found) = mounted.ufs.head(&key).await.map_err(to_error)? else {
            return Ok(None);
        };
        // A late request must not restore a marker that has been deleted.
        let mode = WriteMode::ReplaceIf(found.version.clone());
        let options = UfsWriteOptions::new(mode, self.entropy.write_id(), SMALL_REQUEST_DEADLINE);
        let written = (mounted.ufs).write(&key, Payload::default(), attributes.add_to(options));
        let written = written.await.map_err(to_error)?;
        let freshness = if written.version == found.version {
            Freshness::Recent
        } else {
            Freshness::Refresh
        };
        confirm_unmoved(&status, self.lookup.stat(path, freshness).await)?;
        status.headers = written.headers;
        Ok(Some(status))
    }

    /// Returns `dir` with the headers and storage class that its marker has in the store. A reader
    /// gets none, because a presigned URL is not issued for a marker.
    pub(crate) async fn with_marker_headers(&self, mut dir: FileStatus) -> Result<FileStatus> {
        let (Some(mount), Some(source)) = (dir.mount, &mut dir.source) else {
            return Ok(dir);
        };
        let mounted = self.mounts.mounted(mount).await?;
        if mounted.is_reader() || mounted.entry.spec.has_real_directories() {
            return Ok(dir);
        }
        let found = mounted.ufs.head(&source.key).await;
        let found = found.map_err(|error| self.mounts.ufs_failed(&mounted, &dir.path, error))?;
        if let Some(marker) = found {
            source.version.storage_class = marker.version.storage_class;
            dir.headers = marker.headers;
        }
        Ok(dir)
    }

    /// Returns whether `dir` had no marker, or one without headers and tags.
    async fn has_plain_marker(&self, dir: &FileStatus) -> Result<bool> {
        let headers = self.with_marker_headers(dir.clone()).await?.headers;
        Ok(headers.is_none_or(|it| is_plain_marker(&it) && it.storage.tag_count == 0))
    }

    /// Returns whether the markers in the store of `path` have metadata. Fails with `Unsupported` if
    /// the store rejects the other `options` for a file too.
    async fn holds_marker_metadata(&self, path: &FsPath, options: &CreateOptions) -> Result<bool> {
        let mount = match self.metadata.query_stat(path).await? {
            QueryResponse::Status(status) => status.mount,
            QueryResponse::Absent(absent) => absent.mount,
            _ => None,
        };
        // Writing the marker reports a path outside all mounts.
        let Some(mount) = mount else { return Ok(false) };
        let mounted = self.mounts.mounted_for_write(mount).await?;
        mounted.check_attributes(path, options.tags.as_ref(), &options.storage)?;
        Ok(!mounted.entry.spec.has_real_directories() && mounted.ufs.describe().scheme != "mem")
    }

    /// Checks that the caller may change `path`, and returns its status, its mount and the key of its
    /// object once no move is pending.
    async fn object_at_rest(
        &self,
        path: &FsPath,
    ) -> Result<(FileStatus, Arc<OpenedMount>, UfsKey)> {
        if self.checks.confirm_absent(path).await? {
            return Err(not_found(path));
        }
        let status = self.lookup.stat(path, Freshness::Recent).await?;
        let (Some(mount), Some(source)) = (status.mount, &status.source) else {
            return Err(not_found(path));
        };
        let mounted = self.mounts.confirm_write_access(mount).await?;
        let spec = &mounted.entry.spec;
        if spec.readonly {
            let message = format!("the mount {} is read-only", spec.path);
            return Err(FsError::on(ErrorKind::ReadOnly, path, message));
        }
        let key = if status.is_dir() {
            mounted.directory_key(path)?
        } else {
            mounted.file_key(path)?
        };
        if source.key != key {
            return Err(changed_concurrently(path));
        }
        Ok((status, mounted, key))
    }
}

/// Returns whether `headers` have nothing but a content type that clients send for any directory.
fn is_plain_marker(headers: &ObjectHeaders) -> bool {
    let is_generic =
        |name: &String| name.ends_with("/octet-stream") || name.contains("/x-directory");
    headers.content_type.as_ref().is_none_or(is_generic)
        && headers.standard()[1..].iter().all(|value| value.is_none())
        && headers.metadata.is_empty()
}

/// Fails unless `current`, a later lookup of the same path, shows the object of `before` at its key.
fn confirm_unmoved(before: &FileStatus, current: Result<FileStatus>) -> Result<()> {
    let key = |status: &FileStatus| status.source.as_ref().map(|source| source.key.clone());
    match current {
        Ok(current) if current.inode == before.inode && key(&current) == key(before) => Ok(()),
        Err(error) if error.kind() != ErrorKind::NotFound => Err(error),
        _ => Err(changed_concurrently(&before.path)),
    }
}

fn changed_concurrently(path: &FsPath) -> FsError {
    FsError::busy("another client is moving or replacing it; retry").at(path)
}
