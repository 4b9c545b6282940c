//! Multipart uploads that any client can continue, built from temporary objects and a conditional
//! `compose`.
//!
//! An upload consists of these objects in the mount's staging directory:
//!
//! - `open/HASH-ID`, the record: an empty object with the key and attributes of the final object.
//!   The upload exists as long as its record does. The record is a source of the final `compose`,
//!   so an aborted upload cannot complete.
//! - `parts/HASH-ID/NUMBER`, one for each part. Its generation is the part's ETag.
//! - `parts/HASH-ID/joined-RANDOM`, the intermediate results of an upload with many parts.
//!
//! `HASH` is derived from the key. The record is deleted after the parts, so that an interrupted
//! cleanup leaves an upload that can be listed and aborted.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use arustio_types::UfsKey;
use async_trait::async_trait;
use futures::stream::{self, BoxStream, try_unfold};
use futures::{StreamExt as _, TryStreamExt as _};
use http::Method;
use parking_lot::Mutex;
use ring::digest::{SHA256, digest};
use serde::Serialize;
use serde_json::json;

use super::checksum::Crc32c;
use super::client::{Bucket, Call, STAGING_DIRECTORY, encode, precondition};
use super::list::Listing;
use super::metadata::{Attributes, Object};
use crate::capability::Support;
use crate::deadline::DeadlineTimer;
use crate::error::{KeyLocation, Result, UfsError};
use crate::http::fault::{corrupted_part, precondition_failure};
use crate::http::messages::{READ_DEADLINE, with_timeout};
use crate::http::transfer::StreamedBody;
use crate::ufs::{Payload, UfsListOptions, UploadEntry, WriteMode, Written};
use crate::upload::resume::{
    PartBody, PartInfo, ResumedUpload, check_no_gap, invalid_part, nothing_selected, selected_size,
};
use crate::upload::{AbortOptions, CompleteOptions, UfsUploadOptions, Upload, UploadId};

/// The metadata key under which a record stores the key of the final object.
const TARGET_KEY: &str = "arustio-upload-key";
/// Maximum number of sources of one `compose`, set by the store.
const MAX_COMPOSE_SOURCES: usize = 32;
/// Maximum number of concurrent requests that join or delete the parts of one upload.
const REQUEST_CONCURRENCY: usize = 32;
/// The deadline of work on temporary objects for which the caller sets none.
const STAGING_DEADLINE: Duration = Duration::from_secs(5 * 60);

/// A temporary object, as a source of `compose`.
#[derive(Debug, Clone, Serialize)]
struct Component {
    name: String,
    /// `None` selects the live generation.
    #[serde(skip_serializing_if = "Option::is_none")]
    generation: Option<u64>,
}

/// A handle to an upload, whether it was started here or resumed.
#[derive(Debug)]
pub(super) struct ComposedUpload {
    bucket: Arc<Bucket>,
    key: UfsKey,
    id: UploadId,
    record_name: String,
    parts_prefix: String,
    /// The parts that were sent through this handle.
    sent: Mutex<BTreeMap<u32, Component>>,
    /// The result of joining the selected parts.
    selected: Mutex<Option<Vec<Component>>>,
    abort_on_drop: AtomicBool,
}

impl From<Object> for Component {
    fn from(object: Object) -> Self {
        Self {
            name: object.name,
            generation: Some(object.generation),
        }
    }
}

impl ComposedUpload {
    /// Starts an upload by writing its record.
    pub(super) async fn begin(
        bucket: &Arc<Bucket>,
        key: &UfsKey,
        options: &UfsUploadOptions,
    ) -> Result<Self> {
        let timer = DeadlineTimer::new(options.deadline);
        let mut attributes = bucket.upload_attributes(key, options).await?;
        attributes
            .metadata
            .insert(TARGET_KEY.to_owned(), key.to_string());
        let upload = Self::attach(bucket, key, &UploadId::new(&bucket.random_id(key)?));
        upload
            .put(&upload.record_name, &attributes, &Payload::default(), timer)
            .await?;
        upload.abort_on_drop.store(true, Ordering::SeqCst);
        Ok(upload)
    }

    /// Returns a handle that does not abort the upload when dropped. Sends no request.
    pub(super) fn attach(bucket: &Arc<Bucket>, key: &UfsKey, id: &UploadId) -> Self {
        let hash = hex::encode(&digest(&SHA256, key.as_str().as_bytes()).as_ref()[..16]);
        // The ID can come from another client, and must not select another directory.
        let name = format!("{hash}-{}", encode(id.as_str()));
        Self {
            bucket: Arc::clone(bucket),
            key: key.clone(),
            id: id.clone(),
            record_name: format!("{}{name}", records_prefix(bucket)),
            parts_prefix: format!("{}{STAGING_DIRECTORY}/parts/{name}/", bucket.prefix),
            sent: Mutex::default(),
            selected: Mutex::default(),
            abort_on_drop: AtomicBool::new(false),
        }
    }

    fn location(&self) -> KeyLocation {
        self.bucket.description.location(&self.key)
    }

    fn part_name(&self, number: u32) -> String {
        format!("{}{number:010}", self.parts_prefix)
    }

    async fn put(
        &self,
        name: &str,
        attributes: &Attributes,
        payload: &Payload,
        timer: DeadlineTimer,
    ) -> Result<Object> {
        let bucket = &self.bucket;
        let mode = &WriteMode::Replace;
        bucket
            .insert(&self.key, name, attributes, payload, mode, timer)
            .await
    }

    async fn remove(&self, name: &str, timer: DeadlineTimer) -> Result<()> {
        let mode = &WriteMode::Replace;
        self.bucket.remove(&self.key, name, mode, timer).await
    }

    /// Returns the upload's record, or `NotFound` if the upload was completed or aborted.
    async fn record(&self) -> Result<Object> {
        let found = self.bucket.get(&self.key, &self.record_name).await?;
        found.ok_or_else(|| UfsError::NotFound {
            at: self.location(),
        })
    }

    /// Checks that the upload still exists after `part` was stored, and otherwise deletes `part`.
    async fn confirm(&self, part: &Object, timer: DeadlineTimer) -> Result<()> {
        let record = self.record().await;
        if matches!(record, Err(UfsError::NotFound { .. })) {
            self.remove(&part.name, timer).await?;
        }
        record.map(drop)
    }

    /// Lists the parts and intermediate results.
    fn staged(&self) -> BoxStream<'static, Result<Object>> {
        let objects = list_all(Arc::clone(&self.bucket), &self.parts_prefix);
        objects.map_ok(|(object, _)| object).boxed()
    }

    /// Deletes all objects of the upload.
    async fn discard(&self, timer: DeadlineTimer) -> Result<()> {
        self.remove_parts(timer).await?;
        self.remove(&self.record_name, timer).await?;
        // A part that arrived since the first listing may have been confirmed.
        self.remove_parts(timer).await
    }

    async fn remove_parts(&self, timer: DeadlineTimer) -> Result<()> {
        let remove = |part: Object| async move { self.remove(&part.name, timer).await };
        self.staged()
            .try_for_each_concurrent(REQUEST_CONCURRENCY, remove)
            .await
    }

    async fn compose(
        &self,
        name: &str,
        sources: &[Component],
        attributes: &Attributes,
        mode: &WriteMode,
        timer: DeadlineTimer,
    ) -> Result<Object> {
        let path = format!("{}/compose", self.bucket.object_path(&self.key, name)?);
        let body = json!({ "sourceObjects": sources, "destination": attributes });
        let mut call = Call::json(Method::POST, path, &body);
        call.query = precondition(mode);
        let composed = self
            .bucket
            .mutate(&self.key, call, precondition_failure(mode), timer);
        match composed.await {
            Err(UfsError::NotFound { at }) => {
                self.record().await?;
                let what = "a part was replaced or deleted; upload it again".to_owned();
                Err(UfsError::InvalidArgument { at, what })
            }
            other => other,
        }
    }

    /// Joins `sources` in groups until they fit into one `compose` together with the record.
    async fn join(
        &self,
        mut sources: Vec<Component>,
        timer: DeadlineTimer,
    ) -> Result<Vec<Component>> {
        let join_group = |group: Vec<Component>| async move {
            let id = self.bucket.random_id(&self.key)?;
            let name = format!("{}joined-{id}", self.parts_prefix);
            let attributes = Attributes::default();
            let mode = WriteMode::Replace;
            let joined = self.compose(&name, &group, &attributes, &mode, timer);
            let joined = joined.await?;
            self.confirm(&joined, timer).await?;
            Ok::<_, UfsError>(Component::from(joined))
        };
        while sources.len() >= MAX_COMPOSE_SOURCES {
            let groups: Vec<_> = sources.chunks(MAX_COMPOSE_SOURCES).map(Vec::from).collect();
            let joined = stream::iter(groups).map(join_group);
            sources = joined.buffered(REQUEST_CONCURRENCY).try_collect().await?;
        }
        Ok(sources)
    }

    /// Creates the final object from `sources`, and then deletes the upload.
    async fn publish(
        &self,
        mut sources: Vec<Component>,
        options: &CompleteOptions,
        timer: DeadlineTimer,
    ) -> Result<Written> {
        let bucket = &self.bucket;
        let key = &self.key;
        let mode = &options.mode;
        let record = self.record().await?;
        let mut attributes = record.attributes;
        attributes.metadata.remove(TARGET_KEY);
        // In a versioned bucket, the generation of a deleted record would still be a valid source.
        let name = record.name;
        let generation = None;
        sources.push(Component { name, generation });
        // The probe measures resumable uploads, which proves nothing about `compose`.
        bucket
            .check_precondition(key, mode, Support::Checked, options.condition_check)
            .await?;
        let abort_on_drop = self.abort_on_drop.swap(false, Ordering::SeqCst);
        let composed = self.compose(key.as_str(), &sources, &attributes, mode, timer);
        let object = composed.await.inspect_err(|error| {
            self.abort_on_drop
                .store(abort_on_drop && !error.in_doubt(), Ordering::SeqCst);
        })?;
        // The object is published, so a slow or failed cleanup must not fail the call.
        let time_limit = timer.remaining() / 2;
        let discarded = tokio::time::timeout(time_limit, self.discard(timer)).await;
        if !matches!(discarded, Ok(Ok(()))) {
            self.abort_on_drop.store(true, Ordering::SeqCst);
        }
        Ok(object.written())
    }
}

#[async_trait]
impl Upload for ComposedUpload {
    fn id(&self) -> &UploadId {
        &self.id
    }

    async fn put_part(&self, number: u32, payload: Payload, deadline: Duration) -> Result<()> {
        let name = self.part_name(number);
        let timer = DeadlineTimer::new(deadline);
        let attributes = Attributes::default();
        let part = self.put(&name, &attributes, &payload, timer).await?;
        self.confirm(&part, timer).await?;
        self.sent.lock().insert(number, part.into());
        Ok(())
    }

    async fn detach(&self) -> Result<()> {
        self.abort_on_drop.store(false, Ordering::SeqCst);
        Ok(())
    }

    async fn complete(&self, options: CompleteOptions) -> Result<Written> {
        let timer = DeadlineTimer::new(options.deadline);
        let sent = self.sent.lock().clone();
        check_no_gap(&self.location(), sent.keys())?;
        let sources = self.join(sent.into_values().collect(), timer).await?;
        self.publish(sources, &options, timer).await
    }

    async fn abort(&self, options: AbortOptions) -> Result<()> {
        self.discard(DeadlineTimer::new(options.deadline)).await?;
        self.abort_on_drop.store(false, Ordering::SeqCst);
        Ok(())
    }
}

#[async_trait]
impl ResumedUpload for ComposedUpload {
    async fn stream_part(&self, number: u32, mut body: PartBody) -> Result<PartInfo> {
        let bucket = &self.bucket;
        let size = body.length();
        let whole = body.peek_single_chunk().await;
        let (chunks, failure) = body.into_chunks(self.location());
        let checksum = Arc::new(Mutex::new(Crc32c::default()));
        let running = Arc::clone(&checksum);
        let chunks = chunks.inspect_ok(move |chunk| {
            let mut crc = running.lock();
            *crc = crc.append(&chunk.clone().into());
        });
        let mut chunks = chunks.boxed();
        let mut call = Call::new(Method::POST, format!("/upload{}", bucket.objects_path()));
        call.query.push(("uploadType", "media".to_owned()));
        call.query.push(("name", self.part_name(number)));
        call.headers
            .extend(whole.map(|data| Crc32c::default().append(&data).header()));
        let sent = if size == 0 {
            // The headers alone would store an empty part.
            chunks.try_next().await?;
            with_timeout(READ_DEADLINE, bucket.fetch::<Object>(call)).await
        } else {
            call.headers.push(("content-length", size.to_string()));
            call.streamed = Some(StreamedBody::new(size, chunks));
            bucket.fetch(call).await
        };
        let (part, _) = sent.map_err(|fault| {
            let cause = failure.get().cloned();
            cause.unwrap_or_else(|| {
                bucket.map_missing_bucket(bucket.route.write_error(&self.key, fault))
            })
        })?;
        self.confirm(&part, DeadlineTimer::new(STAGING_DEADLINE))
            .await?;
        let expected = checksum.lock().encode();
        if part.crc32c.as_ref().is_some_and(|found| *found != expected) {
            return Err(corrupted_part(self.location()));
        }
        Ok(part_info(number, &part))
    }

    async fn list_parts(&self) -> Result<Vec<PartInfo>> {
        self.record().await?;
        let mut staged = self.staged();
        let mut parts = Vec::new();
        let numbers = 1..=self.bucket.capabilities.max_parts;
        while let Some(object) = staged.try_next().await? {
            let suffix = object.name.strip_prefix(&self.parts_prefix);
            let number = suffix.and_then(|suffix| suffix.parse().ok());
            let number =
                number.filter(|n| numbers.contains(n) && object.name == self.part_name(*n));
            parts.extend(number.map(|number| part_info(number, &object)));
        }
        Ok(parts)
    }

    async fn select_parts(&self, parts: &[(u32, String)]) -> Result<u64> {
        let at = self.location();
        let size = selected_size(&at, &self.list_parts().await?, parts)?;
        let component = |(number, etag): &(u32, String)| {
            Ok(Component {
                name: self.part_name(*number),
                generation: Some(etag.parse().map_err(|_| invalid_part(&at, *number))?),
            })
        };
        let sources = parts.iter().map(component).collect::<Result<_>>()?;
        let joined = self.join(sources, DeadlineTimer::new(STAGING_DEADLINE));
        let joined = joined.await?;
        *self.selected.lock() = Some(joined);
        Ok(size)
    }

    async fn complete(&self, options: CompleteOptions) -> Result<Written> {
        let timer = DeadlineTimer::new(options.deadline);
        let selected = self.selected.lock().clone();
        let sources = selected.ok_or_else(|| nothing_selected(self.location()))?;
        self.publish(sources, &options, timer).await
    }
}

impl Drop for ComposedUpload {
    fn drop(&mut self) {
        if *self.abort_on_drop.get_mut()
            && let Ok(runtime) = tokio::runtime::Handle::try_current()
        {
            // The task runs detached and is bounded by its deadline.
            let upload = Self::attach(&self.bucket, &self.key, &self.id);
            runtime.spawn(async move {
                if let Err(error) = upload.discard(DeadlineTimer::new(STAGING_DEADLINE)).await {
                    tracing::warn!(%error, "failed to delete the parts of a dropped upload");
                }
            });
        }
    }
}

/// Lists the mount's incomplete uploads whose key starts with `prefix`.
pub(super) fn list(bucket: Arc<Bucket>, prefix: UfsKey) -> BoxStream<'static, Result<UploadEntry>> {
    let records = records_prefix(&bucket);
    let entry = move |record: &Object, age| {
        let key = record.attributes.metadata.get(TARGET_KEY)?;
        let (_, id) = record.name.rsplit_once('-')?;
        key.starts_with(prefix.as_str()).then(|| UploadEntry {
            key: UfsKey::new(key),
            id: UploadId::new(id),
            age,
            write_id: record.attributes.write_id(),
        })
    };
    list_all(bucket, &records)
        .try_filter_map(move |(record, age)| std::future::ready(Ok(entry(&record, age))))
        .boxed()
}

/// Lists all objects under `prefix`, each with its age by the store's clock.
fn list_all(bucket: Arc<Bucket>, prefix: &str) -> BoxStream<'static, Result<(Object, Duration)>> {
    let listing = Listing::new(bucket, UfsListOptions::all(prefix));
    let pages = try_unfold(listing, |mut listing| async move {
        if listing.is_done {
            return Ok::<_, UfsError>(None);
        }
        let (objects, _) = listing.next(usize::MAX).await?;
        let now = listing.store_time.unwrap_or_default();
        let aged = objects.into_iter().map(move |object| {
            let age = now.since(object.created);
            Ok((object, age))
        });
        Ok(Some((stream::iter(aged), listing)))
    });
    pages.try_flatten().boxed()
}

fn records_prefix(bucket: &Bucket) -> String {
    format!("{}{STAGING_DIRECTORY}/open/", bucket.prefix)
}

fn part_info(number: u32, part: &Object) -> PartInfo {
    PartInfo {
        number,
        etag: part.generation.to_string(),
        size: part.size,
        modified: part.created,
        storage: Default::default(),
    }
}
