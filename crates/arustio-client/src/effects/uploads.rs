//! Aborts multipart uploads in stores: those of dead writers, and recorded ones that were aborted
//! or have expired.
//!
//! Only uploads whose IDs were recorded are aborted, because any other may belong to another program.
//! An ID is recorded before the first part is sent, so a crash can leave only an empty upload.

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
use arustio_ufs::{AbortOptions, UploadId};

use crate::control::PendingReport;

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
    /// Aborts the multipart uploads to `key` whose IDs an intent or an effect has `recorded`. Spares
    /// those with an upload record, which their owner can still complete.
    pub(super) async fn abort_uploads(
        &self,
        mounted: &Arc<OpenedMount>,
        key: &UfsKey,
        recorded: &[String],
        session: SessionId,
    ) -> Result<()> {
        let mut ids = Vec::from_iter(recorded);
        if let Ok(path) = mounted.entry.spec.path.join_relative(key.as_str())
            && !ids.is_empty()
        {
            let records = query_uploads(&self.metadata, UploadQuery::OnPath(path)).await?;
            ids.retain(|id| !has_record(&records, id));
        }
        for id in ids {
            let deadline = self.sessions.deadline(session, SMALL_REQUEST_DEADLINE);
            self.abort_in_store(mounted, key, id, deadline.await?)
                .await?;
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
        if let Some(id) = &upload.store_id {
            self.abort_in_store(&mounted, &key, id, SMALL_REQUEST_DEADLINE)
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
}

fn has_record(records: &UploadList, store_id: &str) -> bool {
    let mut uploads = records.uploads.iter();
    uploads.any(|upload| upload.store_id.as_deref() == Some(store_id))
}
