//! Aborts multipart uploads in stores: those of dead writers, and recorded ones that were aborted
//! or have expired.
//!
//! Cleaning up after a writer aborts the uploads to its key that it may have started, and must spare
//! those with an upload record. A record is created before its upload, so the store is listed first
//! and the records are read afterward.

use std::sync::Arc;
use std::time::Duration;

use arustio_client_core::error::{FsError, Result};
use arustio_client_core::runtime::store_retry::SMALL_REQUEST_DEADLINE;
use arustio_meta_client::mounts::{MountTable, OpenedMount};
use arustio_meta_client::session::Sessions;
use arustio_meta_client::{MetadataClient, unexpected};
use arustio_types::meta::upload::{
    UploadChange, UploadList, UploadQuery, UploadRecord, UploadStep,
};
use arustio_types::meta::{Command, Consistency, Outcome, Query, QueryResponse};
use arustio_types::{ErrorKind, MountId, SessionId, UfsKey};
use arustio_ufs::{AbortOptions, UfsError, UploadId};
use futures::StreamExt as _;

use super::pending;
use crate::control::PendingReport;

/// The margin added to the age of an unfinished write or rename when deciding whether a multipart
/// upload belongs to it. The computed age can be too low, because the metadata service's clock does
/// not advance while there is no leader.
const UPLOAD_AGE_MARGIN: Duration = Duration::from_secs(15 * 60);
/// How often cleanup checks whether an upload that is being started has received its ID.
const START_POLL_INTERVAL: Duration = Duration::from_millis(100);
/// The number of those checks. Starting an upload takes one store request, and the key stays blocked
/// during the wait.
const MAX_START_POLLS: u32 = 20;

/// Returns the upload records that `query` selects.
pub(crate) async fn query_uploads(
    metadata: &Arc<dyn MetadataClient>,
    query: UploadQuery,
) -> Result<UploadList> {
    let query = Query::Uploads(query);
    let consistency = Consistency::Linearizable;
    match metadata.checked_query(query, consistency).await? {
        QueryResponse::Uploads(found) => Ok(found),
        other => Err(unexpected("querying multipart uploads", &other)),
    }
}

/// Aborts the multipart uploads that no writer will complete.
#[derive(Debug, Clone)]
pub(crate) struct UploadCleaner {
    pub(super) metadata: Arc<dyn MetadataClient>,
    pub(super) sessions: Sessions,
    pub(super) mounts: Arc<MountTable>,
}

impl UploadCleaner {
    /// Returns the maximum age that a multipart upload can have if it belongs to an operation that
    /// was recorded at `recorded_at`. That time is in milliseconds on the metadata service's clock.
    pub(super) async fn max_upload_age(&self, recorded_at: u64) -> Result<Duration> {
        Ok(pending::age(&self.metadata, recorded_at).await? + UPLOAD_AGE_MARGIN)
    }

    /// Aborts the multipart uploads in `known`, and every other upload to exactly this key that is
    /// at most `max_age` old by the store's clock. Spares those that may have an upload record, or
    /// may belong to another intent or effect than the caller's.
    pub(crate) async fn abort_uploads(
        &self,
        mounted: &Arc<OpenedMount>,
        key: &UfsKey,
        known: &[String],
        max_age: Duration,
        session: SessionId,
    ) -> Result<()> {
        let mut ids = self.recent_uploads(mounted, key, max_age).await?;
        ids.retain(|id| !known.contains(id));
        ids.extend_from_slice(known);
        if let Ok(path) = mounted.entry.spec.path.join_relative(key.as_str())
            && !ids.is_empty()
        {
            let query = || query_uploads(&self.metadata, UploadQuery::OnPath(path.clone()));
            let mut records = query().await?;
            for _ in 0..MAX_START_POLLS {
                if !has_starting_upload(&records) {
                    break;
                }
                tokio::time::sleep(START_POLL_INTERVAL).await;
                records = query().await?;
            }
            // If the creator has died, the expiry of its record aborts the unknown uploads.
            let is_shared = has_starting_upload(&records) || operation_count(&records) > 1;
            let may_abort = |id: &String| known.contains(id) || !is_shared;
            ids.retain(|id| may_abort(id) && !has_record(&records, id));
        }
        for id in ids {
            let deadline = self.sessions.deadline(session, SMALL_REQUEST_DEADLINE);
            match self
                .abort_in_store(mounted, key, &id, deadline.await?)
                .await
            {
                // An upload that was only listed may belong to another application.
                Err(error)
                    if error.kind() == ErrorKind::PermissionDenied && !known.contains(&id) =>
                {
                    tracing::debug!(%error, "cannot abort an unrecorded upload");
                }
                aborted => aborted?,
            }
        }
        Ok(())
    }

    /// Aborts expired uploads in the mounts that pass `includes_mount`, and adds the results to
    /// `report`. Stops when the report has `limit` results.
    pub(super) async fn expire_uploads(
        &self,
        includes_mount: impl Fn(MountId) -> bool,
        limit: usize,
        report: &mut PendingReport,
    ) -> Result<()> {
        let expired = query_uploads(&self.metadata, UploadQuery::Expired)
            .await?
            .uploads;
        let mut skipped_mount = None;
        for upload in expired.iter().filter(|upload| includes_mount(upload.mount)) {
            report.seen += 1;
            if report.finished >= limit || skipped_mount == Some(upload.mount) {
                continue;
            }
            // Another client may have access to the store.
            if self.mounts.mounted_for_write(upload.mount).await.is_err() {
                skipped_mount = Some(upload.mount);
                continue;
            }
            match self.expire_upload(upload).await {
                Ok(finished) => report.finished += usize::from(finished),
                Err(error) => {
                    // One outage must not cost a timeout for each upload.
                    skipped_mount = error.is_outage().then_some(upload.mount);
                    let failure = format!("the expired upload to {}: {error}", upload.path);
                    report.failed.push(failure);
                }
            }
        }
        Ok(())
    }

    /// Aborts an expired upload. Returns `false` if that has to be retried later.
    async fn expire_upload(&self, upload: &UploadRecord) -> Result<bool> {
        match self.change_upload(upload, UploadStep::Abort).await {
            Ok(true) => self.free_upload(upload).await,
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(true),
            other => other,
        }
    }

    /// Frees the parts of an upload whose record has been aborted, and removes the record. Returns
    /// `false` if that has to be retried later.
    pub(crate) async fn free_upload(&self, upload: &UploadRecord) -> Result<bool> {
        let mounted = self.mounts.mounted_for_write(upload.mount).await?;
        let key = mounted.file_key(&upload.path)?;
        let mut ids = Vec::from_iter(upload.store_id.clone());
        if ids.is_empty() {
            // The creator did not learn or record the store's ID.
            let max_age = self.max_upload_age(upload.recorded_time).await?;
            ids = self.recent_uploads(&mounted, &key, max_age).await?;
            let on_path = UploadQuery::OnPath(upload.path.clone());
            let records = query_uploads(&self.metadata, on_path).await?;
            ids.retain(|id| !has_record(&records, id));
            if !ids.is_empty() && (operation_count(&records) > 0 || has_starting_upload(&records)) {
                return Ok(false);
            }
        }
        for id in ids {
            self.abort_in_store(&mounted, &key, &id, SMALL_REQUEST_DEADLINE)
                .await?;
        }
        match self.change_upload(upload, UploadStep::Remove).await {
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(true),
            removed => removed,
        }
    }

    /// Applies `step` to the record of `upload`. Returns `false` if the upload is being completed.
    async fn change_upload(&self, upload: &UploadRecord, step: UploadStep) -> Result<bool> {
        let command = Command::ChangeUpload(UploadChange::of(upload, step));
        match self.sessions.propose(command).await?.0 {
            Outcome::Done => Ok(true),
            Outcome::Pending(_) => Ok(false),
            Outcome::Rejected(rejection) => Err(FsError::from_rejection(rejection)),
            other => Err(unexpected("changing an upload record", &other)),
        }
    }

    /// Aborts the upload that has the ID `id` in the store.
    pub(super) async fn abort_in_store(
        &self,
        mounted: &OpenedMount,
        key: &UfsKey,
        id: &str,
        deadline: Duration,
    ) -> Result<()> {
        let id = UploadId::new(id);
        let options = AbortOptions { deadline };
        let aborted = mounted.ufs.abort_upload(key, &id, options).await;
        aborted.map_err(|error| self.mounts.store_failed(mounted, error))
    }

    /// Returns the store's IDs of the uploads to exactly this key that are at most `max_age` old.
    async fn recent_uploads(
        &self,
        mounted: &OpenedMount,
        key: &UfsKey,
        max_age: Duration,
    ) -> Result<Vec<String>> {
        let mut ids = Vec::new();
        let mut listed = mounted.ufs.list_uploads(key);
        while let Some(upload) = listed.next().await {
            let upload = match upload {
                // Credentials that are limited to a prefix cannot list uploads, and neither can some
                // stores. An upload that was never recorded has no parts and cannot be completed.
                Err(
                    UfsError::PermissionDenied { .. }
                    | UfsError::Unsupported { .. }
                    | UfsError::InvalidArgument { .. },
                ) => break,
                upload => upload.map_err(|error| self.mounts.store_failed(mounted, error))?,
            };
            if upload.key == *key && upload.age <= max_age {
                ids.push(upload.id.as_str().to_owned());
            }
        }
        Ok(ids)
    }
}

/// Returns whether one of `records` can still receive the ID of an upload in the store.
fn has_starting_upload(records: &UploadList) -> bool {
    let mut uploads = records.uploads.iter();
    uploads.any(|upload| upload.store_id.is_none() && records.now < upload.expires_at)
}

/// Returns a lower bound on the number of intents and effects of the path, which is exact up to two.
fn operation_count(records: &UploadList) -> u64 {
    records
        .unclaimed_writes
        .saturating_add(records.has_pending_op.into())
}

fn has_record(records: &UploadList, store_id: &str) -> bool {
    let mut uploads = records.uploads.iter();
    uploads.any(|upload| upload.store_id.as_deref() == Some(store_id))
}
