//! Changes what only the store holds: the tags of an object, and the headers of a directory marker
//! (S11).
//!
//! No intent or effect covers these requests. A change therefore waits for pending operations first,
//! and fails if the path has moved by its end, because the move may have copied the old state.

use std::sync::Arc;

use arustio_types::meta::FileStatus;
use arustio_types::meta::command::CreateMode;
use arustio_types::{ErrorKind, FsPath, ObjectHeaders, UfsKey};
use arustio_ufs::{ObjectTags, Payload, UfsError, UfsWriteOptions, WriteMode};

use super::{NamespaceOps, SyncPolicy};
use crate::error::{FsError, Result, not_found};
use crate::fs::CreateOptions;
use crate::mounts::OpenedMount;
use crate::runtime::store_retry::SMALL_REQUEST_DEADLINE;

impl NamespaceOps {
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
        self.statuses.invalidate(path);
        let current = self.stat_with_headers(path, SyncPolicy::Always, &[]).await;
        confirm_unmoved(&status, current)
    }

    /// Writes the marker of `path` with the headers, tags and storage options in `options`.
    pub(crate) async fn write_marker_with(
        &self,
        path: &FsPath,
        mode: CreateMode,
        options: &CreateOptions,
    ) -> Result<FileStatus> {
        let headers = options.headers.clone().unwrap_or_default();
        let is_plain = is_plain_marker(&headers)
            && options.tags.as_ref().is_none_or(ObjectTags::is_empty)
            && options.storage.encryption.is_none()
            && (options.storage.class.as_ref()).is_none_or(|class| class == "STANDARD");
        if !is_plain {
            self.check_marker_support(path, options).await?;
        }
        let write = || self.write_marker(path, mode, &[]);
        let mut before = self.effects.store_retry().run(write).await?;
        if is_plain && self.has_plain_marker(&before).await? {
            return Ok(before);
        }
        let (status, mounted, key) = self.object_at_rest(path).await?;
        let to_error = |error| self.mounts.ufs_failed(&mounted, path, error);
        let found = mounted.ufs.head(&key).await.map_err(to_error)?;
        let found = found.ok_or_else(|| changed_concurrently(path))?;
        // A late request must not restore a marker that has been deleted.
        let mode = WriteMode::ReplaceIf(found.version.clone());
        let store_options = UfsWriteOptions {
            headers: Some(Arc::new(headers)),
            tags: options.tags.clone(),
            storage: options.storage.clone(),
            ..UfsWriteOptions::new(mode, self.entropy.write_id(), SMALL_REQUEST_DEADLINE)
        };
        let written = mounted.ufs.write(&key, Payload::default(), store_options);
        let written = written.await.map_err(to_error)?;
        let policy = if written.version == found.version {
            SyncPolicy::IfExpired
        } else {
            SyncPolicy::Always
        };
        confirm_unmoved(&status, self.stat(path, policy).await)?;
        before.headers = written.headers;
        Ok(before)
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

    /// Fails with `Unsupported` unless the store of `path` can hold `options` in a marker.
    async fn check_marker_support(&self, path: &FsPath, options: &CreateOptions) -> Result<()> {
        let mount = match self.metadata.query_stat(path).await? {
            arustio_types::meta::QueryResponse::Status(status) => status.mount,
            arustio_types::meta::QueryResponse::Absent(absent) => absent.mount,
            _ => None,
        };
        // Writing the marker reports a path outside all mounts.
        let Some(mount) = mount else { return Ok(()) };
        let mounted = self.mounts.mounted_for_write(mount).await?;
        mounted.check_attributes(path, options.tags.as_ref(), &options.storage)?;
        if mounted.entry.spec.has_real_directories() || mounted.ufs.describe().scheme == "mem" {
            let message = "this store cannot hold metadata for a directory; create it without any";
            return Err(FsError::on(ErrorKind::Unsupported, path, message));
        }
        Ok(())
    }

    /// Checks that the caller may change `path`, and returns its status, its mount and the key of its
    /// object once no move is pending.
    async fn object_at_rest(
        &self,
        path: &FsPath,
    ) -> Result<(FileStatus, Arc<OpenedMount>, UfsKey)> {
        if self.confirm_absent(path).await? {
            return Err(not_found(path));
        }
        let status = self.stat(path, SyncPolicy::IfExpired).await?;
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
