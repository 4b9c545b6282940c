//! The methods of [`Client`] that treat directories as an object store does.

use arustio_client_core::error::Result;
use arustio_client_core::fs::{
    CreateOptions, FileSystem as _, FileWriter, Freshness, ListOptions, RenameOptions, StatOptions,
};
use arustio_types::meta::FileStatus;
use arustio_types::meta::command::CreateMode;
use arustio_types::{ErrorKind, FsPath};
use futures::TryStreamExt as _;

use super::{Client, ErrorContext as _};
use crate::write::checked_headers;

/// # Directory markers
///
/// In an object store, a directory exists while it has objects or a *marker*: an empty object whose
/// key ends in `/`. These methods are for applications that present the namespace as keys. Others
/// should use [`create_dir`](Self::create_dir) and [`remove_dir`](Self::remove_dir).
///
/// In a `file://` store, a directory counts as having a marker exactly while it is empty.
impl Client {
    /// Returns whether `status` is of a directory that has a marker.
    ///
    /// A listing of the parent does not show a marker that another application wrote. List the
    /// directory or refresh its status first.
    ///
    /// # Errors
    /// Fails if the mount cannot be opened, and in a `file://` store if the directory cannot be
    /// listed.
    pub async fn has_marker(&self, status: &FileStatus) -> Result<bool> {
        let dir = status.clone();
        self.query(&status.path, |it, _| async move {
            let is_recorded = dir.is_dir() && dir.source.is_some();
            if !is_recorded || !it.mounts.has_real_directories(&dir).await? {
                return Ok(is_recorded);
            }
            // Every real directory looks as if it had a marker, but only an empty one can be deleted.
            let mut entries = it.namespace.lister.list(dir.path, ListOptions::new());
            Ok(entries.try_next().await?.is_none())
        })
        .await
    }

    /// Writes the marker of the directory `path` unless the store has it, and returns the
    /// directory's status from before the write. Missing directories are created, and only the last
    /// one gets a marker.
    ///
    /// # Errors
    /// Returns `NotADirectory` if the path or an ancestor is a file, and `Unsupported` for a mount
    /// point or a path outside all mounts. With [`CreateMode::Exclusive`], returns `AlreadyExists`
    /// if the namespace knows of a marker.
    pub async fn write_marker(&self, path: &FsPath, mode: CreateMode) -> Result<FileStatus> {
        let written = self.change(path, |it, path| async move {
            let write = || it.namespace.creator.write_marker(&path, mode, &[]);
            it.effects.waits.store_retry().run(write).await
        });
        written.await.context("write the marker of", path)
    }

    /// Writes a marker like [`write_marker`](Self::write_marker), and gives it the headers, tags and
    /// storage options in `options`, also if it exists. A store with real directories drops the
    /// headers.
    ///
    /// # Errors
    /// Also returns `InvalidArgument` for invalid headers, and `Unsupported` for tags or storage
    /// options outside S3 stores. If the store rejects any of them, nothing is written.
    pub async fn write_marker_with(
        &self,
        path: &FsPath,
        mode: CreateMode,
        options: CreateOptions,
    ) -> Result<FileStatus> {
        let written = self.change(path, |it, path| async move {
            if let Some(headers) = &options.headers {
                checked_headers(&path, headers)?;
            }
            Box::pin(
                it.namespace
                    .object_attributes
                    .write_marker_with(&path, mode, &options),
            )
            .await
        });
        written.await.context("write the marker of", path)
    }

    /// Returns the status of a directory with the headers of its marker, which cost a `HEAD`. They
    /// are `None` if the store has none, or if the caller has only a read grant.
    ///
    /// # Errors
    /// Fails if the store does.
    pub async fn with_marker_headers(&self, dir: FileStatus) -> Result<FileStatus> {
        self.query(&dir.path.clone(), |it, _| async move {
            it.namespace
                .object_attributes
                .with_marker_headers(dir)
                .await
        })
        .await
    }

    /// Returns whether `path` is absent from both the namespace and the store.
    ///
    /// A lookup already reports `NotFound` while the delete of an object is pending, for example
    /// after a store error. This method first waits for such an operation, or completes it. It does
    /// not wait for a writer that is creating the path.
    ///
    /// # Errors
    /// Returns `PermissionDenied` or `ReadOnly` if the caller cannot write to the mount, and
    /// `Unsupported` for a mount point or a directory that contains one. Also fails if a pending
    /// operation cannot be completed within `pending_wait`.
    pub async fn confirm_absent(&self, path: &FsPath) -> Result<bool> {
        let confirmed = self.query(path, |it, path| async move {
            it.namespace.checks.confirm_absent(&path).await
        });
        confirmed.await.context("confirm the absence of", path)
    }

    /// Checks that the store has no object whose key is the name of the directory `dir`, without a
    /// trailing slash. Only another application can write one, and the directory hides it.
    ///
    /// # Errors
    /// Returns `InvalidArgument` if there is such an object, and `PermissionDenied` or `ReadOnly` if the
    /// caller cannot write to the mount.
    pub async fn confirm_no_hidden_file(&self, dir: &FileStatus) -> Result<()> {
        let status = dir.clone();
        self.query(&dir.path, |it, _| async move {
            it.namespace.checks.confirm_no_hidden_file(&status).await
        })
        .await
    }

    /// Deletes the marker of the directory `path` if it has one, and leaves its entries alone. An
    /// empty directory stays until it is synced or [pruned](Self::prune_dirs).
    ///
    /// # Errors
    /// Returns `NotFound` if the path does not exist, and `NotADirectory` if it or an ancestor is a
    /// file. Returns `InvalidArgument` if the marker's key holds an object with data. In a `file://`
    /// store, returns `Moved` if the directory is replaced concurrently.
    pub async fn delete_marker(&self, path: &FsPath) -> Result<()> {
        let deleted = self.change(path, |it, path| async move {
            let delete = || it.namespace.deleter.delete_marker(&path);
            it.effects.waits.store_retry().run(delete).await
        });
        deleted.await.context("delete the marker of", path)
    }

    /// Renames like [`rename`](Self::rename), but leaves the keys that a copy and a delete in the
    /// store would. Missing parents of `to` are created without markers, and the parents of `from`
    /// are [pruned](Self::prune_dirs).
    ///
    /// # Errors
    /// Fails like [`rename`](Self::rename).
    pub async fn rename_without_markers(&self, from: &FsPath, to: &FsPath) -> Result<()> {
        let rename = || self.rename_with(from, to, RenameOptions::new().replace(true));
        // A write under `from` would block the rename, which rejects such a target anyway.
        match to.parent().filter(|_| !to.starts_with(from)) {
            Some(parent) => {
                let renamed = match self.stat(&parent, StatOptions::new()).await {
                    Ok(_) => rename().await,
                    Err(error) => Err(error),
                };
                match renamed {
                    Err(error) if error.kind() == ErrorKind::NotFound => {
                        self.stat(from, StatOptions::new().freshness(Freshness::Strict))
                            .await?;
                        let placeholder = self.hold_directory(&parent).await?;
                        let renamed = rename().await;
                        if let Err(error) = placeholder.abort().await {
                            tracing::debug!(%error, "cannot abort the placeholder of a rename yet");
                        }
                        renamed?
                    }
                    renamed => renamed?,
                }
            }
            None => rename().await?,
        };
        let root = FsPath::root();
        let parent = from.parent().unwrap_or_else(FsPath::root);
        if let Err(error) = self.prune_dirs(&parent, &root).await {
            // The rename has succeeded, and a sync removes such directories too.
            tracing::debug!(%error, "cannot remove the empty directories of a renamed path");
        }
        Ok(())
    }

    /// Starts a write in `dir` that must be aborted. Until then, the directory and its ancestors
    /// exist even without entries or markers.
    async fn hold_directory(&self, dir: &FsPath) -> Result<Box<dyn FileWriter>> {
        let random = self.services.entropy.write_id().get();
        let path = dir.join(&format!(".rename-{random:x}"))?;
        let options = CreateOptions::new().parents(true).keep_claim();
        self.create_with(&path, options).await
    }

    /// Removes the directory `path` and then its ancestors below `top`, while they are empty and
    /// have no marker. In a `file://` store, all empty ones are removed. If `top` is then empty, it
    /// gets a marker, so that a sync does not remove it.
    ///
    /// This stops at a directory that has a write in progress, without waiting for it. A directory
    /// that has entries in the namespace costs no store request.
    ///
    /// # Errors
    /// Fails if the store or the metadata service does. A missing directory is not an error.
    pub async fn prune_dirs(&self, path: &FsPath, top: &FsPath) -> Result<()> {
        let dir = path.clone();
        // It can remove any directory below `top`.
        let pruned = self.change(top, |it, top| async move {
            it.namespace
                .pruner
                .prune_dirs([dir].into(), &top, &[])
                .await
        });
        pruned.await.context("prune", path)
    }
}
