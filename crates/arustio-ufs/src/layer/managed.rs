//! A store wrapper that adds retries, a concurrency limit and metrics.
//!
//! A request is retried as `retry` specifies. Each attempt waits for a permit (`limit`)
//! and is counted when it is sent (`metrics`).
//!
//! If the response to a conditional write is lost, the retry fails its precondition against the
//! object that the first attempt wrote. That object is recognized by its write ID, never by its
//! content.
//!
//! Starting a multipart upload is not retried after a lost response, because only the caller can
//! distinguish the orphaned upload from another client's.

use std::ops::Range;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use arustio_types::{ObjectVersion, UfsKey, WriteId, WriteStamp};
use async_trait::async_trait;
use bytes::Bytes;
use futures::stream::{self, BoxStream, try_unfold};
use futures::{FutureExt, StreamExt, TryStreamExt};

use super::limit::{ConcurrencyLimiter, LimitConfig};
use super::metrics::{CallRecorder, Operation, UfsMetrics};
use super::retry::{RetryPolicy, RetryState};
use crate::capability::Capabilities;
use crate::error::{Result, UfsError};
use crate::ufs::{
    DeleteRequest, Deleted, ListPage, ObjectEntry, ObjectTags, Payload, ReadBody, Skipped,
    UfsCopyOptions, UfsDeleteOptions, UfsDescription, UfsListOptions, UfsReadOptions,
    UfsRenameOptions, UfsWriteOptions, UnderFileSystem, UploadEntry, Written, first_key,
};
use crate::upload::resume::{PartBody, PartInfo, ResumedUpload};
use crate::upload::{AbortOptions, CompleteOptions, PartCopy, UfsUploadOptions, Upload, UploadId};

/// A store wrapper that retries requests, limits their concurrency and counts them.
#[derive(Debug, Clone)]
pub struct ManagedUfs {
    inner: Arc<dyn UnderFileSystem>,
    retry: Arc<RetryPolicy>,
    pub(super) limiter: Arc<ConcurrencyLimiter>,
    /// A part holds its permit until its data is sent, so on a slow link, hundreds of them would
    /// delay all other requests for minutes.
    pub(super) part_limiter: Arc<ConcurrencyLimiter>,
    metrics: Arc<CallRecorder>,
}

impl ManagedUfs {
    /// Wraps the store `inner`.
    pub(crate) fn new(
        inner: Arc<dyn UnderFileSystem>,
        limit: LimitConfig,
        retry: RetryPolicy,
    ) -> Self {
        Self {
            inner,
            retry: Arc::new(retry),
            limiter: Arc::new(ConcurrencyLimiter::new(limit)),
            part_limiter: Arc::new(ConcurrencyLimiter::new(limit)),
            metrics: Arc::default(),
        }
    }

    /// Records into `metrics`. With `backend_counts_requests`, this layer records only bytes.
    pub(crate) fn with_metrics(
        mut self,
        metrics: Arc<UfsMetrics>,
        backend_counts_requests: bool,
    ) -> Self {
        self.metrics = Arc::new(CallRecorder {
            metrics,
            backend_counts_requests,
        });
        self
    }

    /// Runs a read-only request under the concurrency limit, retrying transient failures.
    async fn retry_read<T, R>(
        &self,
        retry_state: &mut RetryState,
        operation: Operation,
        request: impl Fn() -> R,
    ) -> Result<T>
    where
        R: Future<Output = Result<T>>,
    {
        loop {
            let counted = self.metrics.count(operation, request());
            let attempt = pin!(self.limiter.run(counted));
            match self.attempt_read(retry_state, attempt).await {
                Err(error) => retry_state.wait_for_retry(error).await?,
                result => return result,
            }
        }
    }

    /// Awaits one attempt at a read-only request, unless the store fails for the whole timeout.
    async fn attempt_read<T>(
        &self,
        retry_state: &RetryState,
        attempt: impl Future<Output = Result<T>>,
    ) -> Result<T> {
        let root = || self.describe().location(&UfsKey::default());
        tokio::select! {
            biased;
            result = attempt => result.inspect(|_| self.retry.record_success()),
            error = retry_state.stalled(root) => Err(error),
        }
    }

    /// Starts a read, with retries, and wraps its body so that received bytes are counted.
    async fn open_body(
        &self,
        retry_state: &mut RetryState,
        key: &UfsKey,
        options: UfsReadOptions,
    ) -> Result<ReadBody> {
        let read = || self.inner.read(key, options.clone());
        let mut read = self.retry_read(retry_state, Operation::Read, read).await?;
        let metrics = Arc::clone(&self.metrics);
        let body = read.body.inspect(move |chunk| metrics.record_chunk(chunk));
        read.body = body.boxed();
        Ok(read)
    }

    /// Starts a listing whose pages are counted and subject to the concurrency limit. The stream
    /// does not retry.
    fn pages(&self, options: UfsListOptions) -> BoxStream<'static, Result<ListPage>> {
        let metrics = Arc::clone(&self.metrics);
        let pages = self.inner.list(options).map(move |page| {
            metrics.record_request(Operation::List);
            metrics.record_result(Operation::List, page.map(skip_oversized))
        });
        Arc::clone(&self.limiter).limit_stream(pages.boxed())
    }

    /// Makes one attempt at a mutation, passing it the time remaining until its deadline.
    async fn attempt<T, R>(
        &self,
        retry_state: &RetryState,
        key: &UfsKey,
        request: impl FnOnce(Duration) -> R,
    ) -> Result<T>
    where
        R: Future<Output = Result<T>>,
    {
        let at = self.describe().location(key);
        self.limiter
            .run_with_deadline(retry_state.remaining(), at, request)
            .await
            .inspect(|_| self.retry.record_success())
    }

    /// Runs an idempotent mutation, retrying transient failures.
    async fn retry_mutation<T, R>(
        &self,
        retry_state: &mut RetryState,
        key: &UfsKey,
        request: impl Fn(Duration) -> R,
    ) -> Result<T>
    where
        R: Future<Output = Result<T>>,
    {
        loop {
            match self.attempt(retry_state, key, &request).await {
                Err(error) => retry_state.wait_for_retry(error).await?,
                done => return done,
            }
        }
    }

    /// Runs a server-side copy of a part, retrying transient failures. It takes no permit: its
    /// response can take many seconds to start, which would block short requests, and the caller
    /// limits the number of such copies.
    async fn retry_part_copy<T, R>(
        &self,
        mut retry_state: RetryState,
        request: impl Fn(Duration) -> R,
    ) -> Result<T>
    where
        R: Future<Output = Result<T>>,
    {
        loop {
            let _phase = crate::timing::store();
            let copied = request(retry_state.remaining());
            match self.metrics.count(Operation::Copy, copied).await {
                Err(error) => retry_state.wait_for_retry(error).await?,
                done => return done.inspect(|_| self.retry.record_success()),
            }
        }
    }

    /// Runs a request that creates or replaces the object `key`, retrying transient failures.
    ///
    /// A retry can fail because an earlier attempt has already written the object.
    /// `may_be_own_retry` identifies the errors that can have this cause. After such an error, the
    /// call reads the object's metadata and succeeds if the object has `write_id`.
    async fn retry_put<R>(
        &self,
        key: &UfsKey,
        write_id: WriteId,
        deadline: Duration,
        may_be_own_retry: impl Fn(&UfsError) -> bool,
        request: impl Fn(Duration) -> R,
    ) -> Result<Written>
    where
        R: Future<Output = Result<Written>>,
    {
        let mut retry_state = self.retry.begin(deadline);
        loop {
            let error = match self.attempt(&retry_state, key, &request).await {
                Ok(mut written) => {
                    written.in_doubt |= retry_state.in_doubt;
                    written.version.stamp = WriteStamp::described(None, Some(write_id));
                    return Ok(written);
                }
                Err(error) => error,
            };
            if !may_be_own_retry(&error) {
                retry_state.wait_for_retry(error).await?;
                continue;
            }
            let found = if retry_state.is_retry() {
                self.head(key).await.ok().flatten()
            } else {
                None
            };
            return match found.filter(|entry| entry.write_id == Some(write_id)) {
                Some(own_object) => Ok(Written {
                    version: own_object.version,
                    headers: own_object.headers,
                    in_doubt: retry_state.in_doubt,
                }),
                None => Err(retry_state.final_error(error)),
            };
        }
    }

    /// Runs the request that completes a multipart upload, retrying transient failures.
    async fn retry_completion<R>(
        &self,
        key: &UfsKey,
        write_id: WriteId,
        options: CompleteOptions,
        request: impl Fn(CompleteOptions) -> R,
    ) -> Result<Written>
    where
        R: Future<Output = Result<Written>>,
    {
        let complete = |deadline| {
            let options = CompleteOptions {
                deadline,
                ..options.clone()
            };
            self.metrics.count(Operation::Upload, request(options))
        };
        let may_be_own_retry = |error: &UfsError| {
            is_precondition_failure(error) || matches!(error, UfsError::NotFound { .. })
        };
        let put = self.retry_put(key, write_id, options.deadline, may_be_own_retry, complete);
        put.await.map_err(map_upload_not_found)
    }
}

/// Returns whether `error` is a failed precondition. A retry can get this error because an earlier
/// attempt of the same request succeeded.
fn is_precondition_failure(error: &UfsError) -> bool {
    matches!(
        error,
        UfsError::AlreadyExists { .. } | UfsError::Conflict { .. }
    )
}

/// Returns whether `error` reports a changed source or target. An earlier attempt of a rename, or of
/// a copy onto itself, changes both.
fn is_changed(error: &UfsError) -> bool {
    is_precondition_failure(error) || matches!(error, UfsError::Stale { .. })
}

/// Maps `NotFound` from a request on an upload to `UploadGone`.
fn map_upload_not_found(error: UfsError) -> UfsError {
    match error {
        UfsError::NotFound { at } => UfsError::UploadGone { at },
        UfsError::Exhausted {
            attempts,
            elapsed,
            last,
            timed_out,
            in_doubt,
        } => UfsError::Exhausted {
            attempts,
            elapsed,
            last: Box::new(map_upload_not_found(*last)),
            timed_out,
            in_doubt,
        },
        error => error,
    }
}

#[async_trait]
#[deny(clippy::missing_trait_methods)]
impl UnderFileSystem for ManagedUfs {
    fn describe(&self) -> &UfsDescription {
        self.inner.describe()
    }

    fn capabilities(&self) -> Capabilities {
        self.inner.capabilities()
    }

    async fn head(&self, key: &UfsKey) -> Result<Option<ObjectEntry>> {
        let mut retry_state = self.retry.begin_read();
        let head = || self.inner.head(key);
        let found = self.retry_read(&mut retry_state, Operation::Head, head);
        match found.await? {
            Some(entry) if entry.size > MAX_OBJECT_BYTES => Err(UfsError::Failed {
                at: self.describe().location(key),
                what: OVERSIZED_REASON.to_owned(),
            }),
            found => Ok(found),
        }
    }

    async fn tags(&self, key: &UfsKey) -> Result<ObjectTags> {
        let mut retry_state = self.retry.begin_read();
        let tags = || self.inner.tags(key);
        self.retry_read(&mut retry_state, Operation::Head, tags)
            .await
    }

    async fn set_tags(&self, key: &UfsKey, tags: &ObjectTags, deadline: Duration) -> Result<()> {
        let set = |deadline| {
            let done = self.inner.set_tags(key, tags, deadline);
            self.metrics.count(Operation::Write, done)
        };
        let mut retry_state = self.retry.begin(deadline);
        self.retry_mutation(&mut retry_state, key, set).await
    }

    async fn set_mode(
        &self,
        key: &UfsKey,
        mode: u32,
        previous: u32,
    ) -> Result<Option<[ObjectVersion; 2]>> {
        self.inner.set_mode(key, mode, previous).await
    }

    async fn copy_annotations(
        &self,
        source: &UfsKey,
        target: &UfsKey,
        version: &ObjectVersion,
    ) -> Result<()> {
        self.inner.copy_annotations(source, target, version).await
    }

    async fn read(&self, key: &UfsKey, options: UfsReadOptions) -> Result<ReadBody> {
        let mut retry_state = self.retry.begin_read();
        let noncurrent = options.noncurrent;
        let read = self.open_body(&mut retry_state, key, options).await?;
        let body = ResumableBody {
            body: read.body,
            ufs: self.clone(),
            key: key.clone(),
            version: read.entry.version.clone(),
            noncurrent,
            position: read.range.start,
            end: read.range.end,
        };
        let body = try_unfold(body, |mut body| async {
            let chunk = body.next().await?;
            Ok(chunk.map(|chunk| (chunk, body)))
        });
        Ok(ReadBody {
            body: body.boxed(),
            ..read
        })
    }

    async fn write(
        &self,
        key: &UfsKey,
        payload: Payload,
        options: UfsWriteOptions,
    ) -> Result<Written> {
        let write_id = options.write_id;
        let deadline = options.deadline;
        let write = |deadline| {
            let options = UfsWriteOptions {
                deadline,
                ..options.clone()
            };
            self.metrics
                .record_bytes_sent(Operation::Write, payload.len());
            let written = self.inner.write(key, payload.clone(), options);
            self.metrics.count(Operation::Write, written)
        };
        self.retry_put(key, write_id, deadline, is_precondition_failure, write)
            .await
    }

    async fn begin_upload(
        &self,
        key: &UfsKey,
        options: UfsUploadOptions,
    ) -> Result<Box<dyn Upload>> {
        let write_id = options.write_id;
        let mut retry_state = self.retry.begin(options.deadline);
        let begin = |deadline| {
            let options = UfsUploadOptions {
                deadline,
                ..options.clone()
            };
            let started = self.inner.begin_upload(key, options);
            self.metrics.count(Operation::Upload, started)
        };
        loop {
            match self.attempt(&retry_state, key, begin).await {
                Ok(inner) => {
                    return Ok(Box::new(ManagedUpload {
                        inner,
                        ufs: self.clone(),
                        key: key.clone(),
                        write_id,
                    }));
                }
                Err(error) if error.in_doubt() => return Err(retry_state.final_error(error)),
                Err(error) => retry_state.wait_for_retry(error).await?,
            }
        }
    }

    fn resume_upload(
        &self,
        key: &UfsKey,
        upload: &UploadId,
        write_id: WriteId,
    ) -> Box<dyn ResumedUpload> {
        Box::new(ManagedResumedUpload {
            inner: self.inner.resume_upload(key, upload, write_id),
            ufs: self.clone(),
            key: key.clone(),
            write_id,
        })
    }

    async fn copy_part(&self, key: &UfsKey, upload: &UploadId, part: PartCopy) -> Result<PartInfo> {
        let copy = |deadline| {
            let part = PartCopy {
                deadline,
                ..part.clone()
            };
            self.inner.copy_part(key, upload, part)
        };
        self.retry_part_copy(self.retry.begin(part.deadline), copy)
            .await
    }

    fn list_uploads(&self, prefix: &UfsKey) -> BoxStream<'static, Result<UploadEntry>> {
        // Uploads are not listed in a stable order, so this listing cannot be resumed. It is
        // retried only until it has returned an entry.
        let ufs = self.clone();
        let prefix = prefix.clone();
        let start = async move {
            let first = || async {
                let mut rest = ufs.inner.list_uploads(&prefix);
                let first = rest.try_next().await?;
                Ok(first.map(|first| (first, rest)))
            };
            let mut retry_state = ufs.retry.begin_read();
            match ufs
                .retry_read(&mut retry_state, Operation::List, first)
                .await
            {
                Ok(Some((first, rest))) => {
                    let rest = Arc::clone(&ufs.limiter).limit_stream(rest);
                    stream::iter([Ok(first)]).chain(rest).boxed()
                }
                Ok(None) => stream::empty().boxed(),
                Err(error) => stream::iter([Err(error)]).boxed(),
            }
        };
        stream::once(start.boxed()).flatten().boxed()
    }

    async fn abort_upload(
        &self,
        key: &UfsKey,
        upload: &UploadId,
        options: AbortOptions,
    ) -> Result<()> {
        let abort = |deadline| {
            let options = AbortOptions { deadline };
            let aborted = self.inner.abort_upload(key, upload, options);
            self.metrics.count(Operation::Upload, aborted)
        };
        let mut retry_state = self.retry.begin(options.deadline);
        self.retry_mutation(&mut retry_state, key, abort).await
    }

    fn list(&self, options: UfsListOptions) -> BoxStream<'static, Result<ListPage>> {
        let listing = ResumableListing {
            pages: self.pages(options.clone()),
            ufs: self.clone(),
            options,
            first_page: Some(self.retry.begin_read()),
        };
        try_unfold(listing, |mut listing| async {
            let page = listing.next().await?;
            Ok(page.map(|page| (page, listing)))
        })
        .boxed()
    }

    async fn delete(&self, key: &UfsKey, options: UfsDeleteOptions) -> Result<Deleted> {
        let delete = |deadline| {
            let options = UfsDeleteOptions {
                deadline,
                ..options.clone()
            };
            let deleted = self.inner.delete(key, options);
            self.metrics.count(Operation::Delete, deleted)
        };
        let mut retry_state = self.retry.begin(options.deadline);
        if options.optimistic {
            return self.attempt(&retry_state, key, delete).await;
        }
        let mut deleted = self.retry_mutation(&mut retry_state, key, delete).await?;
        deleted.in_doubt |= retry_state.in_doubt;
        Ok(deleted)
    }

    async fn delete_batch(
        &self,
        requests: &[DeleteRequest],
        deadline: Duration,
    ) -> Result<Vec<Result<Deleted>>> {
        let delete = |deadline| {
            let deleted = self.inner.delete_batch(requests, deadline);
            self.metrics.count(Operation::Delete, deleted)
        };
        let mut retry_state = self.retry.begin(deadline);
        let mut results = self
            .retry_mutation(&mut retry_state, &first_key(requests), delete)
            .await?;
        for deleted in results.iter_mut().flatten() {
            deleted.in_doubt |= retry_state.in_doubt;
        }
        Ok(results)
    }

    async fn copy(
        &self,
        source: &UfsKey,
        target: &UfsKey,
        options: UfsCopyOptions,
    ) -> Result<Written> {
        let write_id = options.write_id;
        let deadline = options.deadline;
        let copy = |deadline| {
            let options = UfsCopyOptions {
                deadline,
                ..options.clone()
            };
            let copied = self.inner.copy(source, target, options);
            self.metrics.count(Operation::Copy, copied)
        };
        self.retry_put(target, write_id, deadline, is_changed, copy)
            .await
    }

    async fn rename(
        &self,
        source: &UfsKey,
        target: &UfsKey,
        options: UfsRenameOptions,
    ) -> Result<Written> {
        let write_id = options.write_id;
        let deadline = options.deadline;
        let rename = |deadline| {
            let options = UfsRenameOptions {
                deadline,
                ..options.clone()
            };
            let renamed = self.inner.rename(source, target, options);
            self.metrics.count(Operation::Copy, renamed)
        };
        self.retry_put(target, write_id, deadline, is_changed, rename)
            .await
    }
}

/// Maximum size of an object, in bytes. No store allows more, and larger sizes overflow offsets.
const MAX_OBJECT_BYTES: u64 = 1 << 50;
const OVERSIZED_REASON: &str = "the store reports a size of more than 1 PiB";

/// Moves the entries that exceed [`MAX_OBJECT_BYTES`] to the skipped ones.
fn skip_oversized(mut page: ListPage) -> ListPage {
    let is_oversized = |entry: &mut ObjectEntry| entry.size > MAX_OBJECT_BYTES;
    for entry in page.entries.extract_if(.., is_oversized) {
        let name = entry.key.to_string();
        let reason = OVERSIZED_REASON;
        page.skipped.push(Skipped { name, reason });
    }
    page
}

/// A listing that resumes after the last received page when a request fails.
struct ResumableListing {
    pages: BoxStream<'static, Result<ListPage>>,
    ufs: ManagedUfs,
    options: UfsListOptions,
    /// Has the caller's timeout, even if another task polls the listing.
    first_page: Option<RetryState>,
}

impl ResumableListing {
    async fn next(&mut self) -> Result<Option<ListPage>> {
        let first_page = self.first_page.take();
        let mut retry_state = first_page.unwrap_or_else(|| self.ufs.retry.begin_read());
        let page = loop {
            match self
                .ufs
                .attempt_read(&retry_state, self.pages.try_next())
                .await
            {
                Ok(Some(page)) => break page,
                Ok(None) => return Ok(None),
                Err(error) => {
                    retry_state.wait_for_retry(error).await?;
                    self.pages = self.ufs.pages(self.options.clone());
                }
            }
        };
        if page.next.is_some() {
            self.options.start_after.clone_from(&page.next);
        }
        if let Some(limit) = &mut self.options.limit {
            *limit = limit.saturating_sub(page.key_count());
        }
        Ok(Some(page))
    }
}

/// A response body that recovers from an interruption by requesting the remaining range of the same
/// object version.
struct ResumableBody {
    body: BoxStream<'static, Result<Bytes>>,
    ufs: ManagedUfs,
    key: UfsKey,
    version: ObjectVersion,
    noncurrent: bool,
    position: u64,
    end: u64,
}

impl ResumableBody {
    async fn next(&mut self) -> Result<Option<Bytes>> {
        // Each chunk is progress, so the timeout starts again.
        let mut retry_state = None;
        loop {
            let _phase = crate::timing::store();
            let error = match self.body.try_next().await {
                Ok(chunk) => {
                    self.position += chunk.as_ref().map_or(0, Bytes::len) as u64;
                    return Ok(chunk);
                }
                Err(error) => error,
            };
            let retry_state = retry_state.get_or_insert_with(|| self.ufs.retry.begin_read());
            retry_state.wait_for_retry(error).await?;
            let rest = UfsReadOptions {
                range: Some(self.position..self.end),
                required: Some(self.version.clone()),
                noncurrent: self.noncurrent,
                ..UfsReadOptions::default()
            };
            let reopened = self.ufs.open_body(retry_state, &self.key, rest);
            self.body = reopened.await?.body;
        }
    }
}

/// A multipart upload whose requests are retried, concurrency-limited and counted.
#[derive(Debug)]
struct ManagedUpload {
    inner: Box<dyn Upload>,
    ufs: ManagedUfs,
    key: UfsKey,
    write_id: WriteId,
}

#[async_trait]
#[deny(clippy::missing_trait_methods)]
impl Upload for ManagedUpload {
    fn id(&self) -> &UploadId {
        self.inner.id()
    }

    fn is_sequential(&self) -> bool {
        self.inner.is_sequential()
    }

    async fn put_part(&self, number: u32, payload: Payload, deadline: Duration) -> Result<()> {
        let metrics = &self.ufs.metrics;
        let put = |deadline| {
            metrics.record_bytes_sent(Operation::Part, payload.len());
            let sent = self.inner.put_part(number, payload.clone(), deadline);
            metrics.count(Operation::Part, sent)
        };
        let ufs = ManagedUfs {
            limiter: Arc::clone(&self.ufs.part_limiter),
            ..self.ufs.clone()
        };
        let mut retry_state = ufs.retry.begin(deadline);
        let sent = ufs.retry_mutation(&mut retry_state, &self.key, put).await;
        sent.map_err(map_upload_not_found)
    }

    async fn reuse_part(
        &self,
        number: u32,
        version: &ObjectVersion,
        range: Range<u64>,
        deadline: Duration,
    ) -> Result<bool> {
        let keep = |deadline| {
            let copied = self
                .inner
                .reuse_part(number, version, range.clone(), deadline);
            self.ufs.metrics.count(Operation::Copy, copied)
        };
        let mut retry_state = self.ufs.retry.begin(deadline);
        self.ufs
            .retry_mutation(&mut retry_state, &self.key, keep)
            .await
    }

    async fn copy_part(
        &self,
        number: u32,
        range: Option<Range<u64>>,
        deadline: Duration,
    ) -> Result<bool> {
        let copy = |deadline| self.inner.copy_part(number, range.clone(), deadline);
        let retry_state = self.ufs.retry.begin(deadline).continued_by_caller();
        self.ufs.retry_part_copy(retry_state, copy).await
    }

    async fn detach(&self) -> Result<()> {
        self.inner.detach().await
    }

    async fn complete(&self, options: CompleteOptions) -> Result<Written> {
        let complete = |options| self.inner.complete(options);
        self.ufs
            .retry_completion(&self.key, self.write_id, options, complete)
            .await
    }

    async fn abort(&self, options: AbortOptions) -> Result<()> {
        let abort = |deadline| {
            let aborted = self.inner.abort(AbortOptions { deadline });
            self.ufs.metrics.count(Operation::Upload, aborted)
        };
        let mut retry_state = self.ufs.retry.begin(options.deadline);
        self.ufs
            .retry_mutation(&mut retry_state, &self.key, abort)
            .await
    }
}

/// A resumed upload whose requests are counted, retried and concurrency-limited. Parts take no
/// permit, and are retried only if they are buffered.
#[derive(Debug)]
struct ManagedResumedUpload {
    inner: Box<dyn ResumedUpload>,
    ufs: ManagedUfs,
    key: UfsKey,
    write_id: WriteId,
}

impl ManagedResumedUpload {
    async fn retry_listing<T, R>(&self, request: impl Fn() -> R) -> Result<T>
    where
        R: Future<Output = Result<T>>,
    {
        let mut retry_state = self.ufs.retry.begin_read();
        let listed = self
            .ufs
            .retry_read(&mut retry_state, Operation::List, request);
        listed.await.map_err(map_upload_not_found)
    }
}

#[async_trait]
#[deny(clippy::missing_trait_methods)]
impl ResumedUpload for ManagedResumedUpload {
    async fn stream_part(&self, number: u32, mut body: PartBody) -> Result<PartInfo> {
        // The source of the data sets the speed, so a permit would let it block other requests.
        let metrics = &self.ufs.metrics;
        let length = body.length();
        let buffered = body.peek_single_chunk().await;
        let mut retry_state = self.ufs.retry.begin(Duration::MAX);
        let part = loop {
            let sent = self.inner.stream_part(number, body);
            let error = match metrics.count(Operation::Part, sent).await {
                Ok(part) => break part,
                Err(error) => map_upload_not_found(error),
            };
            let Some(data) = buffered.as_ref().filter(|_| !error.is_upload_gone()) else {
                return Err(error);
            };
            retry_state.wait_for_retry(error).await?;
            let chunks = data.chunks().to_vec();
            body = PartBody::new(length, stream::iter(chunks).map(Ok).boxed());
        };
        self.ufs.retry.record_success();
        metrics.record_bytes_sent(Operation::Part, part.size);
        Ok(part)
    }

    async fn list_parts(&self) -> Result<Vec<PartInfo>> {
        self.retry_listing(|| self.inner.list_parts()).await
    }

    async fn select_parts(&self, parts: &[(u32, String)]) -> Result<u64> {
        self.retry_listing(|| self.inner.select_parts(parts)).await
    }

    async fn select_known_parts(
        &self,
        parts: &[(u32, String)],
        stored: &[PartInfo],
    ) -> Result<u64> {
        self.retry_listing(|| self.inner.select_known_parts(parts, stored))
            .await
    }

    async fn complete(&self, options: CompleteOptions) -> Result<Written> {
        let complete = |options| self.inner.complete(options);
        self.ufs
            .retry_completion(&self.key, self.write_id, options, complete)
            .await
    }
}
