//! Writes whose data the store copies from another of its objects.
//!
//! The intent is recorded before the copy starts, and the upload's ID before its first part, so
//! recovery treats a copy like any other write.

use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use arustio_client_core::error::{FsError, Result};
use arustio_client_core::fs::FileCopyOptions;
use arustio_client_core::runtime::store_retry::StoreRetry;
use arustio_meta_client::mounts::OpenedMount;
use arustio_meta_client::mounts::copy_route::CopyRoute;
use arustio_types::meta::FileStatus;
use arustio_types::{ErrorKind, FsPath, ObjectHeaders, UfsKey};
use arustio_ufs::{AbortOptions, ObjectTags, PartCopy, PartInfo, UfsError, UploadId};
use futures::FutureExt as _;
use parking_lot::Mutex;

use super::commit::CommitOutcome;
use super::{PendingWrite, WritePath};
use crate::effects::{PART_DEADLINE, SMALL_REQUEST_DEADLINE};
use crate::store_copy::{CopyProgress, CopyRequest, StoreCopy};

/// How many times a copy is staged: for one request, in parts, and again if its upload was aborted.
const MAX_STAGINGS: usize = 3;

/// A callback that receives the number of bytes that the current attempt has copied.
pub(crate) type ProgressSink = Arc<dyn Fn(u64) + Send + Sync>;

/// The object from which a write takes its data.
#[derive(Debug)]
pub(crate) struct CopySource {
    route: CopyRoute,
    /// The size of the object in bytes.
    pub(super) size: u64,
    /// The headers of the object, if the caller has supplied them with the version.
    headers: Option<Arc<ObjectHeaders>>,
    /// Whether the copy gets the headers that the object has in the store, not those of the write.
    keep_headers: bool,
    /// The tags of the copy, or `None` for those of the object.
    tags: Option<ObjectTags>,
}

/// The copy that supplies the data of one write.
#[derive(derive_more::Debug)]
pub(super) struct WriteCopy {
    write: Arc<PendingWrite>,
    copy: StoreCopy,
    retry: StoreRetry,
    #[debug(skip)]
    progress: ProgressSink,
    /// The uploads that the copy has started.
    uploads: Mutex<Vec<UploadId>>,
    /// The number of requests that staged the copy.
    requests: AtomicU64,
}

impl WriteCopy {
    pub(super) fn new(
        write: &Arc<PendingWrite>,
        source: CopySource,
        progress: ProgressSink,
    ) -> Self {
        let request = CopyRequest {
            route: source.route,
            size: source.size,
            write_id: write.write_id,
            headers: write.headers.clone().filter(|_| !source.keep_headers),
            source_headers: source.headers,
            tags: source.tags,
            storage: write.storage.clone(),
        };
        let retry = write.write_path.waits.store_retry();
        Self {
            write: Arc::clone(write),
            copy: StoreCopy::new(Arc::clone(&write.mounted), request, retry.clone()),
            retry,
            progress,
            uploads: Mutex::default(),
            requests: AtomicU64::new(0),
        }
    }

    /// Stages the copy for as long as the lease is renewed, and returns the number of requests.
    pub(super) async fn stage(&self) -> Result<u64> {
        let write = &self.write;
        let report = |progress| self.report(progress).boxed();
        let stage = || async {
            let staged = self.copy.stage(&report).await;
            staged.map_err(|error| write.ufs_failed(error))
        };
        let mut retry = self.retry.clone();
        let sessions = &write.write_path.sessions;
        sessions
            .run_under_lease(write.session, retry.run(stage))
            .await??;
        Ok(self.requests.load(Ordering::Relaxed))
    }

    async fn report(&self, progress: CopyProgress) {
        if progress.parts == 0 {
            self.uploads.lock().push(progress.upload.clone());
            // This fails only with the lease, whose expiry stops the copy.
            if let Err(error) = self.write.record_upload(&progress.upload).await {
                tracing::debug!(%error, "failed to record the upload of a copy");
            }
        }
        self.requests.store(progress.parts + 1, Ordering::Relaxed);
        (self.progress)(progress.copied);
    }

    /// Creates the object, like [`PendingWrite::store_object`]. Repeats a copy that has missed its
    /// deadline in parts.
    pub(super) async fn commit(&self) -> Result<CommitOutcome> {
        let write = &self.write;
        for _ in 0..MAX_STAGINGS {
            let prepare = async {
                if !self.copy.is_staged() {
                    write.release_path().await?;
                }
                self.stage().await?;
                write.claim_path().await
            };
            if let Err(error) = prepare.await {
                return Ok(CommitOutcome::NotStored(error));
            }
            let commit = |deadline| self.copy.commit(write.mode(), deadline);
            match write.store_object(None, commit).await? {
                CommitOutcome::NotStored(_) if !self.copy.is_staged() => {}
                CommitOutcome::Stored(written) => {
                    // The parts are left over if an earlier request has created the object.
                    self.copy.abort().await;
                    return Ok(CommitOutcome::Stored(written));
                }
                outcome @ CommitOutcome::NotStored(_) => return Ok(outcome),
            }
        }
        let message = "the store did not complete the copy in time; nothing was written, so retry";
        let error = FsError::on(ErrorKind::Timeout, &write.path, message);
        Ok(CommitOutcome::NotStored(error))
    }

    /// Aborts all uploads of the copy, including those whose abort has failed before.
    pub(super) async fn abort(&self) -> Result<()> {
        self.copy.abort().await;
        let write = &self.write;
        let uploads = self.uploads.lock().clone();
        for upload in uploads {
            let sessions = &write.write_path.sessions;
            let deadline = sessions
                .deadline(write.session, SMALL_REQUEST_DEADLINE)
                .await?;
            let options = AbortOptions { deadline };
            let aborted = write
                .mounted
                .ufs
                .abort_upload(&write.grant.key, &upload, options);
            aborted.await.map_err(|error| write.ufs_failed(error))?;
        }
        Ok(())
    }
}

impl WritePath {
    /// Returns the source from which the store can copy `file` to the key `target`, if it can.
    pub(crate) async fn copy_source(
        &self,
        file: &FileStatus,
        destination: &OpenedMount,
        target: UfsKey,
        options: &FileCopyOptions,
    ) -> Option<CopySource> {
        let mounts = &self.mounts;
        let route = mounts.copy_route(file, destination, target).await?;
        let mount = file.mount?;
        // A read grant does not cover tags, so the copy must not reveal them.
        let hides_tags = mount != destination.id() && mounts.mounted(mount).await.ok()?.is_reader();
        Some(CopySource {
            route,
            size: file.size,
            headers: options.version.as_ref().and(file.headers.clone()),
            keep_headers: options.headers.is_none(),
            tags: options.tags.clone().or(hides_tags.then(ObjectTags::new)),
        })
    }

    /// Returns the tags of the object that the store has for `file` now. It does not update the
    /// namespace, so that a later revalidation still notices a replacement.
    pub(crate) async fn source_tags(&self, file: &FileStatus) -> Result<ObjectTags> {
        let (Some(mount), Some(source)) = (file.mount, &file.source) else {
            return Ok(ObjectTags::new());
        };
        // A directory on another host cannot be opened, but has no tags either.
        let mounted = match self.mounts.mounted(mount).await {
            Err(error) if error.kind() == ErrorKind::Unsupported => return Ok(ObjectTags::new()),
            mounted => mounted?,
        };
        // A presigned URL does not cover tags.
        if mounted.is_reader() {
            return Ok(ObjectTags::new());
        }
        let tags = mounted.ufs.tags(&source.key).await;
        tags.map_err(|error| self.mounts.ufs_failed(&mounted, &file.path, error))
    }

    /// Has the store copy `range` of `source` into a part of a recorded upload. Returns `None` if it
    /// cannot or may not do that.
    pub(crate) async fn copy_part(
        &self,
        path: &FsPath,
        id: &str,
        number: u32,
        source: &FileStatus,
        range: Range<u64>,
    ) -> Result<Option<PartInfo>> {
        let upload = self.open_upload(path, id).await?;
        let Some(store_id) = upload.store_id.as_deref().filter(|_| !range.is_empty()) else {
            return Ok(None);
        };
        let mounted = self.mounts.mounted_for_write(upload.mount).await?;
        let key = mounted.file_key(&upload.path)?;
        let Some(route) = self.mounts.copy_route(source, &mounted, key).await else {
            return Ok(None);
        };
        let part = PartCopy {
            number,
            source: route.source,
            is_whole: range == (0..source.size),
            range,
            deadline: PART_DEADLINE,
        };
        let stored = match route
            .ufs
            .copy_part(&route.target, &UploadId::new(store_id), part)
            .await
        {
            Ok(stored) => stored,
            Err(UfsError::Unsupported { .. } | UfsError::PermissionDenied { .. }) => {
                return Ok(None);
            }
            Err(error) => return Err(self.upload_failed(&mounted, path, error)),
        };
        // The copy can take long. The upload may have ended, or the caller lost access to it.
        self.open_upload(path, id).await?;
        Ok(Some(stored))
    }
}
