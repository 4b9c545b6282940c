//! Copies one file, for every front end.
//!
//! A copy is a write. Within a mount or an S3 bucket, the store supplies its data. Otherwise, or if
//! the store does not permit that, the client reads the source through the cache.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use arustio_client_core::error::{FsError, Result};
use arustio_client_core::fs::{
    Copied, CopyCallback, CreateOptions, FileCopyOptions, FileSystem as _, FileWriter, Freshness,
    OpenOptions, Precondition, ReadStats, StatOptions,
};
use arustio_types::meta::FileStatus;
use arustio_types::{ContentMd5, Encryption, ErrorKind, FsPath, ObjectHeaders};
use arustio_ufs::{ObjectTags, StorageOptions};
use futures::TryStreamExt as _;

use super::{Client, ErrorContext as _};
use crate::write::copy::ProgressSink;
use crate::write::writer::Writer;

/// The number of versions that a copy tries, if each is replaced or moved before it has been copied.
const MAX_VERSIONS_TRIED: usize = 3;
/// The number of bytes that a copy through the client is assumed to buffer, at most.
const STREAM_BUFFER_BYTES: u64 = 16 << 20;

/// The arguments and the state of one call.
struct FileCopy<'a> {
    client: &'a Client,
    to: &'a FsPath,
    options: &'a FileCopyOptions,
    progress: ProgressSink,
    /// Whether the store has been requested to copy the data.
    used_store: bool,
    /// Whether the store has rejected that.
    must_stream: bool,
}

impl Client {
    /// Returns the tags that the store has for the file in `status` now. There are none if the store
    /// has no tags, or if the caller has only a read grant.
    ///
    /// # Errors
    /// Returns `PermissionDenied` if the object has tags that the store's credentials may not read.
    #[doc(hidden)]
    pub async fn object_tags(&self, status: &FileStatus) -> Result<ObjectTags> {
        let status = status.clone();
        self.call(|it| async move { it.write.source_tags(&status).await })
            .await
    }

    /// Replaces the tags of a file or a directory marker, without rewriting its object.
    ///
    /// # Errors
    /// Returns `Unsupported` for any tags outside S3 stores, `InvalidArgument` if the store rejects
    /// them, and `Conflict` if the path is renamed concurrently.
    #[doc(hidden)]
    pub async fn set_object_tags(&self, path: &FsPath, tags: ObjectTags) -> Result<()> {
        let set = self.change(path, |it, path| async move {
            Box::pin(it.namespace.object_attributes.set_tags(&path, &tags)).await
        });
        set.await.context("tag", path)
    }

    pub(super) async fn copy_file(
        &self,
        from: &FsPath,
        to: &FsPath,
        options: &FileCopyOptions,
    ) -> Result<Copied> {
        let mut copy = FileCopy {
            client: self,
            to,
            options,
            progress: progress_sink(options.progress.clone()),
            used_store: false,
            must_stream: false,
        };
        let mut versions_left = if options.version.is_some() {
            1
        } else {
            MAX_VERSIONS_TRIED
        };
        loop {
            let source = self.current_source(from, options).await;
            let source = source.map_err(|error| error.as_part_of("copy"))?;
            let error = match copy.copy_version(&source).await {
                Ok(copied) => return Ok(copied),
                Err(error)
                    if error.kind() == ErrorKind::Conflict
                        && !error.is_busy()
                        && copy.replaces_source(&source) =>
                {
                    FsError::on(ErrorKind::Stale, from, error.message()).during("copy")
                }
                Err(error) => error,
            };
            match error.kind() {
                ErrorKind::Stale if versions_left > 1 => versions_left -= 1,
                // A policy can allow reads and writes, but no copies.
                ErrorKind::PermissionDenied | ErrorKind::Unsupported
                    if copy.used_store && !copy.must_stream =>
                {
                    copy.must_stream = true;
                }
                _ => return Err(error),
            }
        }
    }

    async fn current_source(
        &self,
        from: &FsPath,
        options: &FileCopyOptions,
    ) -> Result<Arc<FileStatus>> {
        let source = if let Some(version) = &options.version {
            Arc::clone(version)
        } else {
            // A caller may delete the source next, so cached metadata is not good enough.
            let current = StatOptions::new()
                .freshness(Freshness::Refresh)
                .resolve_headers(true);
            let current = current.follow_links(options.follow_links);
            Arc::new(self.stat(from, current).await?)
        };
        if source.is_dir() {
            let message = "it is a directory; copy the files in it";
            return Err(FsError::on(ErrorKind::IsADirectory, from, message));
        }
        Ok(source)
    }
}

impl FileCopy<'_> {
    async fn copy_version(&mut self, source: &Arc<FileStatus>) -> Result<Copied> {
        let client = self.client;
        let options = self.create_options(source);
        if let Some(target) = &source.target {
            let status = client.symlink_with(target, self.to, options).await?;
            (self.progress)(status.size);
            return Ok(Copied::new(status));
        }
        let writer = client.services.write.create(self.to, options).await;
        let mut writer = Box::new(writer.context("create", self.to)?);
        let mut read = match self.fill(&mut writer, source).await {
            Ok(read) => read,
            Err(error) => {
                if let Err(error) = writer.abort().await {
                    tracing::debug!(%error, "cannot clean up a failed copy yet");
                }
                return Err(error);
            }
        };
        let committed = writer.commit().await?;
        (self.progress)(committed.status.size);
        read.ufs_requests += committed.stats.ufs_requests;
        let mut copied = Copied::new(committed.status);
        copied.read = read;
        Ok(copied)
    }

    /// Returns whether this is an unconditional copy of a file onto itself.
    fn replaces_source(&self, source: &FileStatus) -> bool {
        source.path == *self.to && self.options.precondition == Precondition::Any
    }

    fn create_options(&self, source: &FileStatus) -> CreateOptions {
        let options = self.options;
        // A copy onto itself must not put the old bytes over a newer version.
        let precondition = if self.replaces_source(source) {
            Precondition::version_of(source)
        } else {
            options.precondition
        };
        // A source without headers leaves the content type to the extension. An edit would take the
        // headers of the file that it replaces instead.
        let kept = source.headers.as_deref().cloned().unwrap_or_default();
        let kept = kept.without_storage();
        let is_explicit = kept != ObjectHeaders::default() || precondition.version().is_some();
        let mut create = CreateOptions::new()
            .precondition(precondition)
            .parents(options.parents)
            .guards(options.guards.clone())
            .length(source.size)
            .md5(known_md5(source))
            .tags(options.tags.clone())
            .storage(with_checksum_of(source, options.storage.clone()))
            .mode(source.mode & 0o777)
            .headers(options.headers.clone().or(is_explicit.then_some(kept)));
        create.last_wins = options.last_wins;
        if options.replace_mode {
            create.mode = None;
            create.attributes.mode = Some(source.mode);
        }
        if options.keep_owner {
            create.attributes.owner = Some(source.owner.clone());
            create.attributes.group = Some(source.group.clone());
        }
        create.attributes.modified = options.keep_modified.then_some(source.modified);
        create
    }

    /// Gives `writer` the data and the tags of `source`.
    async fn fill(&mut self, writer: &mut Writer, source: &Arc<FileStatus>) -> Result<ReadStats> {
        let mounted = writer.mounted()?;
        let write = &self.client.services.write;
        let key = writer.key()?;
        if !self.must_stream
            && let Some(object) = write.copy_source(source, &mounted, key, self.options).await
        {
            self.client.services.read.audit_open(source).await?;
            self.used_store = true;
            writer.copy_from(object, Arc::clone(&self.progress)).await?;
            return Ok(ReadStats::default());
        }
        if mounted.ufs.capabilities().tags && self.options.tags.is_none() {
            writer.set_tags(self.client.object_tags(source).await?);
        }
        let streams = &mounted.copy_limits.streams;
        let _permit = streams.acquire(source.size.min(STREAM_BUFFER_BYTES)).await;
        let version = OpenOptions::new().version(Arc::clone(source));
        let reader = self.client.open_with(&source.path, version).await?;
        let mut chunks = reader.stream(0..u64::MAX);
        while let Some(chunk) = chunks.try_next().await? {
            writer.write(chunk).await?;
            (self.progress)(writer.stats().bytes);
        }
        Ok(reader.stats())
    }
}

/// Returns the MD5 of `file` if its ETag shows that. With SSE-KMS, the ETag only has that form.
fn known_md5(file: &FileStatus) -> Option<ContentMd5> {
    let encryption = file.headers.as_ref()?.storage.encryption.as_ref();
    let etag = file
        .etag()
        .filter(|_| !encryption.is_some_and(Encryption::is_kms))?;
    etag.parse().ok()
}

/// Returns `storage` with the checksum of `file`, unless it selects another algorithm. A checksum of
/// parts does not apply to a copy, which has other parts.
fn with_checksum_of(file: &FileStatus, mut storage: StorageOptions) -> StorageOptions {
    let headers = file.headers.as_deref();
    let checksum = headers.and_then(|it| it.storage.checksum.clone());
    let algorithm = storage.checksum_algorithm;
    storage.checksum = checksum
        .filter(|it| !it.is_composite() && algorithm.is_none_or(|wanted| wanted == it.algorithm));
    storage
}

/// Returns a sink that passes each increase of the total to `callback`. An attempt that starts again
/// reports nothing until it has caught up.
fn progress_sink(callback: Option<CopyCallback>) -> ProgressSink {
    let reported = AtomicU64::new(0);
    Arc::new(move |total: u64| {
        let added = total.saturating_sub(reported.fetch_max(total, Ordering::Relaxed));
        if let Some(callback) = callback.as_ref().filter(|_| added > 0) {
            callback(added);
        }
    })
}
