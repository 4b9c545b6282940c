//! Multipart uploads with a record in the namespace, which any client of their owner can continue.
//!
//! The store holds the parts, and the record holds the store's upload ID. Completion is an ordinary
//! write whose write ID is the upload's ID, and whose only store request joins the parts. Its file id
//! is a hash of the selected parts, which shows whether a second completion is a retry.

use std::io;
use std::sync::Arc;

use arustio_client_core::error::{FsError, Result};
use arustio_client_core::fs::{Committed, CreateOptions, Freshness};
use arustio_client_core::runtime::cancellation;
use arustio_meta_client::mounts::OpenedMount;
use arustio_meta_client::unexpected;
use arustio_types::meta::command::AttributeChange;
use arustio_types::meta::query::MAX_PAGE;
use arustio_types::meta::upload::{
    MAX_UPLOAD_TAG_LEN, UploadChange, UploadQuery, UploadRecord, UploadStep,
};
use arustio_types::meta::{Command, FileStatus, Outcome};
use arustio_types::{ErrorKind, FileId, FsPath, ObjectChecksum, WriteId};
use arustio_ufs::{
    AbortOptions, CompleteOptions, PartBody, PartInfo, ResumedUpload, UfsError, UfsUploadOptions,
    UploadId,
};
use bytes::Bytes;
use futures::stream::BoxStream;

use super::commit::{CommitOutcome, is_failed_precondition, maybe_committed, not_committed};
use super::{PendingWrite, WritePath, checked_headers};
use crate::control::UploadOptions;
use crate::effects::{SMALL_REQUEST_DEADLINE, query_uploads};

/// The number of random low bits in an upload's ID. The others hold the time of creation in
/// milliseconds, so that IDs sort by age.
const RANDOM_ID_BITS: u32 = 80;
/// The value of the checksum in the record of an open upload, which has only its algorithm.
const PENDING_CHECKSUM: &str = "pending";

impl WritePath {
    /// Records an upload, starts it in the store, and returns its record.
    pub(crate) async fn create_upload(
        &self,
        path: &FsPath,
        mut options: UploadOptions,
    ) -> Result<UploadRecord> {
        let created = self.try_create_upload(path, &options).await;
        // SDKs request a checksum by default, so a store that lacks its algorithm must still work.
        if (created.as_ref()).is_err_and(|error| error.kind() == ErrorKind::Unsupported)
            && options.storage.checksum_algorithm.take().is_some()
        {
            return self.try_create_upload(path, &options).await;
        }
        created
    }

    async fn try_create_upload(
        &self,
        path: &FsPath,
        options: &UploadOptions,
    ) -> Result<UploadRecord> {
        if options.tag.len() > MAX_UPLOAD_TAG_LEN {
            let message = format!("the tag exceeds {MAX_UPLOAD_TAG_LEN} bytes; shorten it");
            return Err(FsError::on(ErrorKind::InvalidArgument, path, message));
        }
        let mut headers = Arc::unwrap_or_clone(checked_headers(path, &options.headers)?);
        let algorithm = options.storage.checksum_algorithm;
        headers.storage.checksum = algorithm.map(|algorithm| ObjectChecksum {
            algorithm,
            value: PENDING_CHECKSUM.to_owned(),
        });
        let time = u128::try_from(self.clock.now().millis()).unwrap_or(0);
        let random = self.entropy.bits() >> (u128::BITS - RANDOM_ID_BITS);
        let create = UploadChange {
            path: path.clone(),
            id: WriteId::new(time << RANDOM_ID_BITS | random),
            step: UploadStep::Create {
                tag: options.tag.clone(),
                headers: Box::new(headers),
            },
        };
        let created = self.change_upload(&create).await;
        created.map_err(not_committed)?;
        let (upload, _) = self.find_upload(path, create.id).await?;
        let started = self.start_in_store(&upload, options).await;
        started.map_err(not_committed)?;
        Ok(upload)
    }

    async fn start_in_store(&self, upload: &UploadRecord, options: &UploadOptions) -> Result<()> {
        let deadline = SMALL_REQUEST_DEADLINE;
        let mounted = self.mounts.mounted_for_write(upload.mount).await?;
        if let Err(error) =
            mounted.check_attributes(&upload.path, Some(&options.tags), &options.storage)
        {
            self.remove_unused_record(upload).await;
            return Err(error);
        }
        let mut storage = options.storage.clone();
        (storage.checksum_algorithm).take_if(|_| !mounted.ufs.capabilities().trailing_checksums);
        let store_options = UfsUploadOptions {
            headers: Some(Arc::new(upload.headers.clone().without_storage())),
            storage,
            tags: Some(options.tags.clone()),
            ..UfsUploadOptions::new(upload.id, deadline)
        };
        let to_error = |error| self.mounts.ufs_failed(&mounted, &upload.path, error);
        let key = mounted.file_key(&upload.path)?;
        let started = match mounted.ufs.begin_upload(&key, store_options).await {
            Ok(started) => started,
            Err(error) => {
                self.remove_unused_record(upload).await;
                return Err(to_error(error));
            }
        };
        started.detach().await.map_err(to_error)?;
        let activate = UploadStep::Activate {
            store_id: started.id().as_str().to_owned(),
            expires_in: options.expires_in,
        };
        let activate = UploadChange::of(upload, activate);
        let activated = self.change_upload(&activate).await;
        if activated.is_err()
            && let Err(error) = started.abort(AbortOptions { deadline }).await
        {
            tracing::debug!(%error, "failed to abort an upload that could not be recorded");
        }
        activated
    }

    /// Changes the record of a multipart upload. Waits for, or takes over, a completion of that
    /// upload.
    async fn change_upload(&self, change: &UploadChange) -> Result<()> {
        let command = Command::ChangeUpload(change.clone());
        match self.commands.submit(command).await? {
            Outcome::Done => Ok(()),
            other => Err(unexpected("changing an upload record", &other)),
        }
    }

    /// Removes a record that has no upload in the store. If that fails, the record expires.
    async fn remove_unused_record(&self, upload: &UploadRecord) {
        for step in [UploadStep::Abort, UploadStep::Remove] {
            let change = UploadChange::of(upload, step);
            if let Err(error) = self.change_upload(&change).await {
                return tracing::debug!(%error, "failed to remove an unused upload record");
            }
        }
    }

    /// Returns the record of an upload that accepts parts, or fails with `NotFound`.
    pub(crate) async fn open_upload(&self, path: &FsPath, id: &str) -> Result<UploadRecord> {
        match self.find_upload(path, parse_id(path, id)?).await? {
            (upload, true) => Ok(upload),
            (_, false) => Err(no_such_upload(path)),
        }
    }

    /// Streams one part to the store.
    pub(crate) async fn upload_part(
        &self,
        path: &FsPath,
        id: &str,
        number: u32,
        length: u64,
        data: BoxStream<'static, io::Result<Bytes>>,
    ) -> Result<PartInfo> {
        let upload = self.open_upload(path, id).await?;
        let (mounted, resumed) = self.resume(&upload).await?;
        let limits = mounted.ufs.capabilities();
        if !(1..=limits.max_parts).contains(&number) || length > limits.max_part {
            let message = format!(
                "the store accepts part numbers from 1 to {}, and at most {} bytes per part",
                limits.max_parts, limits.max_part
            );
            return Err(FsError::on(ErrorKind::InvalidArgument, path, message));
        }
        let mut body = PartBody::new(length, data);
        let checksum = upload.headers.storage.checksum.as_ref();
        let checksum = checksum.filter(|_| limits.trailing_checksums);
        body.checksum_algorithm = checksum.map(|checksum| checksum.algorithm);
        let stored = resumed.stream_part(number, body).await;
        let stored = stored.map_err(|error| self.upload_failed(&mounted, path, error))?;
        // The transfer can take long. The upload may have ended, or the caller lost access to it.
        self.open_upload(path, id).await?;
        Ok(stored)
    }

    /// Returns the parts that the store has.
    pub(crate) async fn list_parts(&self, path: &FsPath, id: &str) -> Result<Vec<PartInfo>> {
        let (mounted, resumed) = self.resume(&self.open_upload(path, id).await?).await?;
        let parts = resumed.list_parts().await;
        parts.map_err(|error| self.upload_failed(&mounted, path, error))
    }

    /// Returns up to `limit` open uploads under `directory`. `prefix` and the key in `after` are
    /// relative to it.
    pub(crate) async fn list_uploads(
        &self,
        directory: &FsPath,
        prefix: &str,
        after: Option<(String, String)>,
        limit: usize,
    ) -> Result<Vec<UploadRecord>> {
        let absolute = |key: &str| format!("{}/{key}", directory.as_str().trim_end_matches('/'));
        let last_id = WriteId::new(u128::MAX);
        let mut after = after.map(|(key, id)| (absolute(&key), id.parse().unwrap_or(last_id)));
        let mut found = Vec::new();
        while found.len() < limit {
            let page_size = (limit - found.len()).min(MAX_PAGE);
            let query = UploadQuery::Open {
                prefix: absolute(prefix),
                after,
                limit: page_size,
            };
            let page = query_uploads(&self.metadata, query).await?.uploads;
            after = page.last().map(|last| (last.path.to_string(), last.id));
            let is_last_page = page.len() < page_size;
            found.extend(page);
            if is_last_page {
                break;
            }
        }
        Ok(found)
    }

    /// Aborts an upload. The upload is unusable once its record is aborted, so a failure to free the
    /// parts is left to expiry.
    pub(crate) async fn abort_upload(&self, path: &FsPath, id: &str) -> Result<()> {
        let (upload, _) = self.find_upload(path, parse_id(path, id)?).await?;
        if upload.expires_at == 0 {
            return Err(no_such_upload(path));
        }
        let abort = UploadChange::of(&upload, UploadStep::Abort);
        self.change_upload(&abort).await?;
        if let Err(error) = self.uploads.free_upload(&upload).await {
            tracing::debug!(%path, %error, "cannot free the parts of an aborted upload yet");
        }
        Ok(())
    }

    /// Completes an upload, or returns the result of an earlier completion with the same parts.
    pub(crate) async fn complete_upload(
        self: &Arc<Self>,
        path: &FsPath,
        id: &str,
        parts: &[(u32, String)],
        options: CreateOptions,
    ) -> Result<Committed> {
        let (upload, _) = self.find_upload(path, parse_id(path, id)?).await?;
        if let Some(status) = recorded_completion(&upload, parts)? {
            return committed(status);
        }
        let error = match self.try_complete(&upload, parts, options).await {
            Ok(committed) => return Ok(committed),
            Err(error) => error,
        };
        // Another attempt may have won, which also makes this one's precondition fail.
        let may_have_lost = is_failed_precondition(&error) || error.kind() == ErrorKind::NotFound;
        match self.earlier_completion(&upload, parts).await {
            Ok(Some(status)) => committed(status),
            Err(cause) if cause.kind() == ErrorKind::NotFound => Err(cause),
            Err(cause) if may_have_lost => Err(maybe_committed(cause)),
            Ok(None) | Err(_) => Err(error),
        }
    }

    async fn try_complete(
        self: &Arc<Self>,
        upload: &UploadRecord,
        parts: &[(u32, String)],
        options: CreateOptions,
    ) -> Result<Committed> {
        let path = &upload.path;
        let (mounted, resumed) = self.resume(upload).await?;
        // This can take long, so it happens before the name is blocked.
        let selected = match &options.stored_parts {
            Some(stored) => resumed.select_known_parts(parts, stored).await,
            None => resumed.select_parts(parts).await,
        };
        let length = match selected {
            Ok(length) => Some(length),
            Err(error) => match self.upload_failed(&mounted, path, error) {
                // Record the intent anyway, which waits for an attempt that is not yet published.
                error if error.kind() == ErrorKind::NotFound => None,
                error => return Err(error),
            },
        };
        let options = options
            .id(FileId::for_completion(upload.id, parts))
            .headers(upload.headers.clone())
            .length(length);
        let attempt = || {
            let plan = self.plan(path, options.clone(), None, Some(upload.id));
            async { plan.await?.record(true).await }
        };
        let write = self.waits.store_retry().run(attempt).await;
        let write = Arc::new(write.map_err(not_committed)?);
        let Some(length) = length else {
            return Err(write.give_up_completion(no_such_upload(path)).await);
        };
        // Canceling stops a write only until its final request is sent.
        if let Err(canceled) = cancellation::check_not_canceled() {
            return Err(write.give_up_completion(canceled).await);
        }
        let complete = |deadline| resumed.complete(CompleteOptions::new(write.mode(), deadline));
        // After an error, dropping the intent's guard hands the write to recovery.
        let outcome = write.store_object(None, complete).await;
        let written = match outcome.map_err(maybe_committed)? {
            CommitOutcome::Stored(written) => written,
            CommitOutcome::NotStored(error) => return Err(write.give_up_completion(error).await),
        };
        let in_doubt = write.intent.in_doubt();
        let change = AttributeChange::default();
        let version = written.version.clone();
        let published = write.publish(length, written, in_doubt, &change);
        let status = published.await.map_err(maybe_committed)?;
        Ok(Committed::new(status, write.grant.content, version))
    }

    /// Returns the status of the file if another attempt has completed `upload`. Fails with
    /// `NotFound` if that attempt selected other parts.
    async fn earlier_completion(
        &self,
        upload: &UploadRecord,
        parts: &[(u32, String)],
    ) -> Result<Option<FileStatus>> {
        let path = &upload.path;
        match self.find_upload(path, upload.id).await {
            Ok((found, _)) if found.completed.is_some() => {
                return recorded_completion(&found, parts);
            }
            Err(error) if error.kind() != ErrorKind::NotFound => return Err(error),
            _ => {}
        }
        // The store can be ahead of the record, for example after a restore from a backup.
        let mounted = self.mounts.mounted_for_write(upload.mount).await?;
        let object = mounted.ufs.head(&mounted.file_key(path)?).await;
        let object = object.map_err(|error| self.mounts.ufs_failed(&mounted, path, error))?;
        let Some(object) = object.filter(|object| object.write_id == Some(upload.id)) else {
            return Ok(None);
        };
        let status = self.lookup.stat(path, Freshness::Refresh).await?;
        if status.source.as_ref().map(|source| &source.version) == Some(&object.version) {
            return Ok(Some(status));
        }
        let message = "an earlier attempt has stored the file but not published it yet; retry";
        Err(FsError::on(ErrorKind::Unknown, path, message))
    }

    /// Returns the record of an upload in any state, and whether the upload accepts parts.
    async fn find_upload(&self, path: &FsPath, id: WriteId) -> Result<(UploadRecord, bool)> {
        let query = UploadQuery::One {
            path: path.clone(),
            id,
        };
        let mut found = query_uploads(&self.metadata, query).await?;
        let upload = found.uploads.pop().ok_or_else(|| no_such_upload(path))?;
        let is_open = upload.is_open(found.now);
        Ok((upload, is_open))
    }

    async fn resume(
        &self,
        upload: &UploadRecord,
    ) -> Result<(Arc<OpenedMount>, Box<dyn ResumedUpload>)> {
        let store_id = upload.store_id.as_deref().map(UploadId::new);
        let store_id = store_id.ok_or_else(|| no_such_upload(&upload.path))?;
        let mounted = self.mounts.mounted_for_write(upload.mount).await?;
        let key = mounted.file_key(&upload.path)?;
        let resumed = mounted.ufs.resume_upload(&key, &store_id, upload.id);
        Ok((mounted, resumed))
    }

    pub(super) fn upload_failed(
        &self,
        mounted: &OpenedMount,
        path: &FsPath,
        error: UfsError,
    ) -> FsError {
        not_found_if_gone(path, self.mounts.ufs_failed(mounted, path, error))
    }
}

impl PendingWrite {
    /// Clears the intent of a completion that did not commit, and returns the error for the caller.
    /// The upload stays usable.
    async fn give_up_completion(&self, error: FsError) -> FsError {
        let mut cleanup = self.clear_intent().await;
        if is_failed_precondition(&error) && cleanup.is_ok() {
            cleanup = self.refresh_name().await;
        }
        match cleanup {
            // A conflict promises that the next `stat` shows the winner, which is not true yet.
            Err(cause) if is_failed_precondition(&error) && cause.is_outage() => {
                not_committed(cause)
            }
            _ => not_committed(not_found_if_gone(&self.path, error)),
        }
    }
}

/// Returns the status with which `upload` was published, or `None` if it has not been completed.
/// Fails with `NotFound` if it was completed with other parts than `parts`.
fn recorded_completion(
    upload: &UploadRecord,
    parts: &[(u32, String)],
) -> Result<Option<FileStatus>> {
    let Some(status) = upload.completed.as_deref() else {
        return Ok(None);
    };
    if status.id != FileId::for_completion(upload.id, parts) {
        let message =
            "the multipart upload was already completed with other parts; start a new one";
        return Err(FsError::on(ErrorKind::NotFound, &upload.path, message));
    }
    Ok(Some(status.clone()))
}

/// Returns the result of the commit that published the file with `status`.
fn committed(status: FileStatus) -> Result<Committed> {
    match (status.content_id(), status.source.clone()) {
        (Some(content), Some(source)) => Ok(Committed::new(status, content, source.version)),
        _ => {
            let message = "the metadata service returned a completed upload without an object";
            Err(FsError::on(ErrorKind::Internal, &status.path, message))
        }
    }
}

fn parse_id(path: &FsPath, id: &str) -> Result<WriteId> {
    id.parse().map_err(|_| no_such_upload(path))
}

fn not_found_if_gone(path: &FsPath, error: FsError) -> FsError {
    if error.is_upload_gone() {
        no_such_upload(path)
    } else {
        error
    }
}

fn no_such_upload(path: &FsPath) -> FsError {
    let message = "no such multipart upload: it was completed or aborted, or has expired; start a \
                   new one";
    FsError::on(ErrorKind::NotFound, path, message)
}
