//! Multipart uploads, which Azure does not have.
//!
//! An upload exists as long as its *record* does: an empty blob in [`UPLOADS_DIRECTORY`] that has the
//! headers of the future object. The process that started an upload stages blocks directly on the
//! target. The parts of a resumed upload must survive other writes to the target, so they are blobs
//! next to the record, and are copied into blocks when they are selected.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use arustio_types::azure_keys::UPLOADS_DIRECTORY;
use arustio_types::{Source, UfsKey, WriteId};
use async_trait::async_trait;
use futures::{StreamExt as _, TryStreamExt as _, stream};
use http::Method;
use parking_lot::Mutex;
use ring::digest;

use super::client::{BlobRequest, Container, MAX_BLOCKS, needs_check};
use super::list;
use super::metadata::Attributes;
use crate::deadline::DeadlineTimer;
use crate::error::{Result, UfsError};
use crate::http::messages::{READ_DEADLINE, random_id, response_time};
use crate::layer::StoreRetryConfig;
use crate::ufs::{ObjectEntry, Payload, UfsListOptions, UploadEntry, Written};
use crate::upload::resume::{PartInfo, check_no_gap};
use crate::upload::{AbortOptions, CompleteOptions, Upload, UploadId};

/// Maximum number of parts that are deleted concurrently.
const DELETE_CONCURRENCY: usize = 16;
/// Deadline for removing the state of an upload that was dropped or completed.
const CLEANUP_DEADLINE: Duration = Duration::from_secs(30);

/// The state of one upload in the store.
#[derive(Debug, Clone)]
pub(super) struct StoredUpload {
    pub(super) container: Arc<Container>,
    pub(super) key: UfsKey,
    id: UploadId,
    record: UfsKey,
}

/// Returns the prefix of the records of all uploads to `key`.
fn records_prefix(container: &Container, key: &UfsKey) -> String {
    let hash = hex::encode(digest::digest(&digest::SHA256, key.as_str().as_bytes()));
    format!("{}{UPLOADS_DIRECTORY}/{hash}-", container.prefix)
}

async fn list_blobs(container: &Arc<Container>, prefix: &str) -> Result<Vec<ObjectEntry>> {
    let mut options = UfsListOptions::all(prefix);
    // This bounds the memory, and exceeds the number of parts of an upload.
    options.limit = Some(4 * MAX_BLOCKS as usize);
    let pages = list::pages(Arc::clone(container), options, |_| true);
    pages.map_ok(|page| page.entries).try_concat().await
}

/// Returns the uploads to exactly `key`.
pub(super) async fn list_uploads(
    container: Arc<Container>,
    key: UfsKey,
) -> Result<Vec<UploadEntry>> {
    let prefix = records_prefix(&container, &key);
    let mut uploads = Vec::new();
    for blob in list_blobs(&container, &prefix).await? {
        let id = blob.key.as_str().strip_prefix(&prefix);
        let Some(id) = id.filter(|id| !id.contains('.')) else {
            continue;
        };
        let request = BlobRequest::new(Method::HEAD, &blob.key);
        let response = match container.send(request, READ_DEADLINE).await {
            Err(UfsError::NotFound { .. }) => continue,
            response => response?,
        };
        let record = container.entry(&blob.key, response.headers())?;
        let now = response_time(response.headers()).unwrap_or_default();
        uploads.push(UploadEntry {
            key: key.clone(),
            id: UploadId::new(id),
            age: now.since(record.modified),
            write_id: record.write_id,
        });
    }
    Ok(uploads)
}

impl StoredUpload {
    pub(super) fn new(container: &Arc<Container>, key: &UfsKey, id: &UploadId) -> Self {
        // The ID is untrusted, and must not select a blob other than a record.
        let name = id
            .as_str()
            .replace(|c: char| !c.is_ascii_alphanumeric(), "_");
        Self {
            container: Arc::clone(container),
            key: key.clone(),
            id: id.clone(),
            record: UfsKey::new(&format!("{}{name}", records_prefix(container, key))),
        }
    }

    /// Returns the record. Fails with `NotFound` if the upload was completed or aborted.
    pub(super) async fn record(&self) -> Result<ObjectEntry> {
        let at = self.container.location(&self.key);
        let found = self.container.head(&self.record).await?;
        found.ok_or(UfsError::NotFound { at })
    }

    pub(super) fn part_key(&self, number: u32) -> UfsKey {
        UfsKey::new(&format!("{}.{number:05}", self.record.as_str()))
    }

    pub(super) async fn parts(&self) -> Result<Vec<PartInfo>> {
        let prefix = format!("{}.", self.record.as_str());
        let to_part = |blob: ObjectEntry| {
            Some(PartInfo {
                number: blob.key.as_str().strip_prefix(&prefix)?.parse().ok()?,
                etag: blob.version.identity.as_str().to_owned(),
                size: blob.size,
                modified: blob.modified,
                storage: Default::default(),
            })
        };
        let blobs = list_blobs(&self.container, &prefix).await?;
        Ok(blobs.into_iter().filter_map(to_part).collect())
    }

    pub(super) fn check_number(&self, number: u32) -> Result<()> {
        if (1..=MAX_BLOCKS).contains(&number) {
            return Ok(());
        }
        Err(UfsError::InvalidArgument {
            at: self.container.location(&self.key),
            what: format!("the part number must be between 1 and {MAX_BLOCKS}"),
        })
    }

    /// Deletes the record and then the parts. Azure discards uncommitted blocks after a week.
    pub(super) async fn remove(&self, deadline: Duration) -> Result<()> {
        let timer = DeadlineTimer::new(deadline);
        self.container.delete(&self.record, None, deadline).await?;
        let delete = |part: PartInfo| async move {
            let key = self.part_key(part.number);
            self.container.delete(&key, None, timer.remaining()).await
        };
        let deletes = stream::iter(self.parts().await?).map(delete);
        // A failure does not cancel the other deletes.
        let results = deletes.buffer_unordered(DELETE_CONCURRENCY);
        let first_error = |first: Result<()>, next| std::future::ready(first.and(next));
        results.fold(Ok(()), first_error).await
    }

    pub(super) async fn clean_up(&self) {
        let timer = DeadlineTimer::new(CLEANUP_DEADLINE);
        let remove = || self.remove(timer.remaining());
        if let Err(error) = StoreRetryConfig::default().run(remove).await {
            tracing::warn!(%error, "failed to remove the state of an upload");
        }
    }

    pub(super) async fn complete(
        &self,
        blocks: &[String],
        write_id: WriteId,
        options: &CompleteOptions,
    ) -> Result<Written> {
        let timer = DeadlineTimer::new(options.deadline);
        let attributes = Attributes {
            headers: self.record().await?.headers.unwrap_or_default(),
            write_id,
            link: false,
        };
        let key = &self.key;
        let mode = &options.mode;
        if needs_check(
            self.container.capabilities.complete_if,
            options.condition_check,
        ) {
            self.container.check_precondition(key, mode).await?;
        }
        let commit = self
            .container
            .commit(key, blocks, &attributes, mode, timer.remaining());
        let written = match commit.await {
            // An earlier attempt whose response was lost may have committed the blocks.
            Err(
                error @ (UfsError::PartsDiscarded { .. }
                | UfsError::AlreadyExists { .. }
                | UfsError::Conflict { .. }),
            ) => {
                let found = self.container.head(key).await?;
                if found.is_none_or(|blob| blob.write_id != Some(write_id)) {
                    return Err(error);
                }
                self.clean_up().await;
                let at = self.container.location(key);
                return Err(UfsError::NotFound { at });
            }
            result => result?,
        };
        self.clean_up().await;
        Ok(written)
    }
}

/// An upload that this process started.
#[derive(Debug)]
pub(super) struct BlockUpload {
    stored: StoredUpload,
    write_id: WriteId,
    /// The blob that [`Upload::copy_part`] copies from.
    pub(super) copy_of: Option<Source>,
    /// The block of each part, or `None` for an empty part.
    blocks: Mutex<BTreeMap<u32, Option<String>>>,
    abort_on_drop: AtomicBool,
}

impl BlockUpload {
    /// Starts an upload by writing its record.
    pub(super) async fn begin(
        container: &Arc<Container>,
        key: &UfsKey,
        attributes: &Attributes,
        deadline: Duration,
    ) -> Result<Self> {
        let id = UploadId::new(&hex::encode(random_id(container.location(key))?));
        let stored = StoredUpload::new(container, key, &id);
        let mut request = BlobRequest::put(&stored.record, Payload::default()).whole_blob();
        request.headers.extend(attributes.to_http());
        container.send(request, deadline).await?;
        Ok(Self {
            stored,
            write_id: attributes.write_id,
            copy_of: None,
            blocks: Mutex::default(),
            abort_on_drop: AtomicBool::new(true),
        })
    }
}

#[async_trait]
impl Upload for BlockUpload {
    fn id(&self) -> &UploadId {
        &self.stored.id
    }

    async fn put_part(&self, number: u32, payload: Payload, deadline: Duration) -> Result<()> {
        self.stored.check_number(number)?;
        let block = if payload.is_empty() {
            None
        } else {
            let request = BlobRequest::put(&self.stored.key, payload);
            Some(self.stored.container.stage(request, deadline).await?)
        };
        self.blocks.lock().insert(number, block);
        Ok(())
    }

    async fn copy_part(
        &self,
        number: u32,
        range: Option<Range<u64>>,
        deadline: Duration,
    ) -> Result<bool> {
        let StoredUpload { container, key, .. } = &self.stored;
        self.stored.check_number(number)?;
        let Some(source) = &self.copy_of else {
            return Ok(false);
        };
        let Some(block) = container.copy_block(key, source, range, deadline).await? else {
            return Ok(false);
        };
        self.blocks.lock().insert(number, Some(block));
        Ok(true)
    }

    async fn detach(&self) -> Result<()> {
        self.abort_on_drop.store(false, Ordering::Relaxed);
        Ok(())
    }

    async fn complete(&self, options: CompleteOptions) -> Result<Written> {
        let parts = self.blocks.lock().clone();
        let at = self.stored.container.location(&self.stored.key);
        check_no_gap(&at, parts.keys())?;
        let blocks: Vec<_> = parts.into_values().flatten().collect();
        // If this future is dropped, the completion is in doubt.
        let was_set = self.abort_on_drop.swap(false, Ordering::Relaxed);
        let result = self.stored.complete(&blocks, self.write_id, &options).await;
        if result.as_ref().is_err_and(|error| !error.in_doubt()) {
            self.abort_on_drop.store(was_set, Ordering::Relaxed);
        }
        result.map_err(|error| match error {
            // The blocks were the only copy of the parts, so the upload can never be completed.
            UfsError::PartsDiscarded { at } => UfsError::NotFound { at },
            error => error,
        })
    }

    async fn abort(&self, options: AbortOptions) -> Result<()> {
        self.stored.remove(options.deadline).await?;
        self.abort_on_drop.store(false, Ordering::Relaxed);
        Ok(())
    }
}

impl Drop for BlockUpload {
    fn drop(&mut self) {
        if *self.abort_on_drop.get_mut()
            && let Ok(runtime) = tokio::runtime::Handle::try_current()
        {
            let stored = self.stored.clone();
            runtime.spawn(async move { stored.clean_up().await });
        }
    }
}
