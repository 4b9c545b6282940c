//! Copies one object within a store, for renames and for the public copy.
//!
//! A copy has two phases. [`stage`](StoreCopy::stage) makes nothing visible, so it may take any
//! time and span lease renewals. It copies a large object into the parts of an upload, and only
//! waits for capacity for a small one. [`commit`](StoreCopy::commit) sends the one request that
//! creates the object, and that has to end within the lease.

use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use arustio_client_core::error::FsError;
use arustio_client_core::runtime::copy_limits::{BUFFER_BYTES, WindowShare};
use arustio_client_core::runtime::store_retry::{
    PART_DEADLINE, SMALL_REQUEST_DEADLINE, StoreRetry,
};
use arustio_meta_client::mounts::OpenedMount;
use arustio_meta_client::mounts::copy_route::CopyRoute;
use arustio_types::{Classify as _, ErrorKind, ObjectHeaders, ObjectVersion, Source, WriteId};
use arustio_ufs::{
    AbortOptions, Capabilities, CompleteOptions, LargeCopy, MAX_REWRITE_BYTES, ObjectEntry,
    ObjectTags, Result, StorageOptions, Support, UfsCopyOptions, UfsError, UfsReadOptions,
    UfsUploadOptions, UnderFileSystem, Upload, UploadId, WriteMode, Written,
};
use futures::future::BoxFuture;
use futures::{StreamExt as _, TryStreamExt as _, stream};
use parking_lot::Mutex;
use tokio::time::Instant;

/// The size in bytes of a part that the store copies, and of the largest object that it copies with
/// one request. Amazon S3 takes about a second for it.
const SERVER_PART_BYTES: u64 = 64 << 20;
/// The size in bytes of a part that passes through the client.
const CLIENT_PART_BYTES: u64 = 8 << 20;
/// The size in bytes of the largest object that passes through the client in one step. It is small
/// because all copies of a directory rename share the link, and each must meet its deadline.
const MAX_CLIENT_STEP_BYTES: u64 = 1 << 20;
/// The maximum number of concurrent parts of one copy. The store's limits usually allow fewer.
const PART_CONCURRENCY: usize = 32;
/// The storage classes that a rename or an edit keeps. Any other is an archive, whose new objects
/// cannot be read, or a tier that only the store's lifecycle rules may select.
const KEPT_CLASSES: [&str; 5] = [
    "STANDARD_IA",
    "ONEZONE_IA",
    "INTELLIGENT_TIERING",
    "GLACIER_IR",
    "REDUCED_REDUNDANCY",
];

/// What to copy, and where.
#[derive(Debug)]
pub(crate) struct CopyRequest {
    pub(crate) route: CopyRoute,
    /// The size of the source in bytes, according to the namespace. Without `source_headers`, it
    /// only selects the method.
    pub(crate) size: u64,
    pub(crate) write_id: WriteId,
    /// The headers of the copy, or `None` for those of the source.
    pub(crate) headers: Option<Arc<ObjectHeaders>>,
    /// The headers of the source, if the caller has just fetched them and it is not a link.
    pub(crate) source_headers: Option<Arc<ObjectHeaders>>,
    /// The tags of the copy, or `None` for those of the source.
    pub(crate) tags: Option<ObjectTags>,
    pub(crate) storage: StorageOptions,
}

/// The state of a copy in parts. It is reported before the first part, and after parts have finished.
#[derive(Debug, Clone)]
pub(crate) struct CopyProgress {
    pub(crate) upload: UploadId,
    /// The number of bytes in the finished parts of `upload`.
    pub(crate) copied: u64,
    /// The number of those parts.
    pub(crate) parts: u64,
}

/// A callback that receives the progress of a copy. The copy waits for the returned future.
pub(crate) type ProgressReporter<'a> = dyn Fn(CopyProgress) -> BoxFuture<'a, ()> + Send + Sync + 'a;

/// The copy of one object, through all of its attempts. The owner calls [`abort`](Self::abort) at the
/// end.
#[derive(Debug)]
pub(crate) struct StoreCopy {
    mounted: Arc<OpenedMount>,
    request: CopyRequest,
    retry: StoreRetry,
    /// Never held across an await.
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    /// The upload that receives the parts. It has all of them if `is_staged` is set.
    upload: Option<Arc<dyn Upload>>,
    is_staged: bool,
    /// The share of the window for a copy with one request.
    share: Option<WindowShare>,
    /// Whether a copy with one request has missed its deadline.
    was_too_slow: bool,
    /// Whether the store has rejected a part copy as unsupported.
    lacks_part_copy: bool,
    /// Whether any attempt has used an upload.
    has_used_parts: bool,
}

/// How the data of a copy is transferred.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Method {
    OneRequest,
    ServerParts,
    ClientParts,
}

impl StoreCopy {
    /// Creates a copy. Each of its parts is retried with a clone of `retry`.
    pub(crate) fn new(mounted: Arc<OpenedMount>, request: CopyRequest, retry: StoreRetry) -> Self {
        Self {
            mounted,
            request,
            retry,
            state: Mutex::default(),
        }
    }

    /// Prepares the commit, unless the copy is already staged. After an error, it has no upload.
    ///
    /// Fails with `Stale` if the source has another version. An error is in doubt only if the
    /// request that starts the upload got no response.
    pub(crate) fn stage<'a>(
        &'a self,
        report: &'a ProgressReporter<'_>,
    ) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            while !self.state.lock().is_staged {
                let staged = self.try_stage(report).await;
                if matches!(staged, Ok(true)) {
                    self.state.lock().is_staged = true;
                } else {
                    self.abort().await;
                    staged?;
                    self.state.lock().lacks_part_copy = true;
                }
            }
            Ok(())
        })
    }

    /// Creates the object if `mode` holds. After an error, it can be called again while
    /// [`is_staged`](Self::is_staged) is `true`. Otherwise call [`stage`](Self::stage) first.
    pub(crate) async fn commit(&self, mode: WriteMode, deadline: Duration) -> Result<Written> {
        if !self.is_staged() {
            return Err(UfsError::Failed {
                at: self.ufs().describe().location(&self.request.route.target),
                what: "the store did not finish the copy in time".to_owned(),
            });
        }
        let upload = self.state.lock().upload.clone();
        let Some(upload) = upload else {
            return self.copy_with_one_request(mode, deadline).await;
        };
        let completed = self.complete(&*upload, mode, deadline).await;
        if completed
            .as_ref()
            .err()
            .is_none_or(UfsError::is_upload_gone)
        {
            let mut state = self.state.lock();
            state.upload = None;
            state.is_staged = false;
        }
        if completed.as_ref().is_err_and(UfsError::is_overtaken) {
            self.abort().await;
        }
        completed
    }

    /// Returns whether the copy is ready for [`commit`](Self::commit).
    pub(crate) fn is_staged(&self) -> bool {
        self.state.lock().is_staged
    }

    /// Returns whether the copy has an upload.
    pub(crate) fn has_upload(&self) -> bool {
        self.state.lock().upload.is_some()
    }

    /// Returns whether this or an earlier executor may have copied the object in parts.
    pub(crate) fn may_have_used_parts(&self) -> bool {
        self.state.lock().has_used_parts || self.request.size > SERVER_PART_BYTES
    }

    /// Discards the staged parts, and returns whether the store has confirmed that. The abort on drop
    /// may not run before a command exits.
    pub(crate) async fn abort(&self) -> bool {
        let upload = {
            let mut state = self.state.lock();
            state.is_staged = false;
            state.share = None;
            state.upload.clone()
        };
        let Some(upload) = upload else {
            return true;
        };
        let deadline = SMALL_REQUEST_DEADLINE;
        let aborted = upload.abort(AbortOptions { deadline }).await;
        self.state.lock().upload = None;
        if let Err(error) = &aborted {
            tracing::warn!(%error, "failed to abort the upload of a failed copy");
        }
        aborted.is_ok()
    }

    fn ufs(&self) -> &dyn UnderFileSystem {
        &*self.request.route.ufs
    }

    /// Stages the copy. Returns `false` if the store turns out not to copy parts.
    async fn try_stage(&self, report: &ProgressReporter<'_>) -> Result<bool> {
        let mut size = self.request.size;
        let was_too_slow = self.state.lock().was_too_slow;
        if was_too_slow || self.method(size) != Method::OneRequest {
            let mut headers = self.request.source_headers.clone();
            let mut is_link = false;
            if headers.is_none() {
                let source = self.head_source().await?;
                size = source.size;
                headers = source.headers;
                is_link = source.link;
            }
            let method = self.method(size);
            // An upload cannot create a link.
            if method != Method::OneRequest && !is_link {
                return self.stage_parts(size, headers, method, report).await;
            }
        }
        let share = self.mounted.copy_limits.reserve(size).await;
        self.state.lock().share = Some(share);
        Ok(true)
    }

    fn method(&self, size: u64) -> Method {
        let state = self.state.lock();
        let is_known = self
            .mounted
            .copy_limits
            .lacks_part_copy
            .load(Ordering::Relaxed);
        let mut capabilities = self.ufs().capabilities();
        if is_known || state.lacks_part_copy {
            let fits_one_request =
                size <= capabilities.max_write && capabilities.large_copy != LargeCopy::OnlyParts;
            capabilities.large_copy = if fits_one_request {
                LargeCopy::Whole
            } else {
                LargeCopy::ThroughClient
            };
        }
        select_method(&capabilities, size, state.was_too_slow)
    }

    async fn head_source(&self) -> Result<ObjectEntry> {
        let Source { key, version } = &self.request.route.source;
        let found = self.ufs().head(key).await?;
        let found = found.filter(|found| found.version == *version);
        found.ok_or_else(|| UfsError::Stale {
            at: self.ufs().describe().location(key),
        })
    }

    async fn copy_with_one_request(&self, mode: WriteMode, deadline: Duration) -> Result<Written> {
        let CopyRoute {
            ufs,
            source,
            target,
        } = &self.request.route;
        let options = UfsCopyOptions {
            headers: self.request.headers.clone(),
            source_headers: self.request.source_headers.clone(),
            tags: self.request.tags.clone(),
            storage: self.request.storage.clone(),
            ..UfsCopyOptions::new(
                source.version.clone(),
                mode,
                self.request.write_id,
                deadline,
            )
        };
        let share = self.state.lock().share.take();
        let started = Instant::now();
        let copied = ufs.copy(&source.key, target, options).await;
        let mut state = self.state.lock();
        match &copied {
            Ok(_) => {
                share.into_iter().for_each(WindowShare::succeeded);
                let known = &self.mounted.copy_limits.lacks_part_copy;
                known.fetch_or(state.lacks_part_copy, Ordering::Relaxed);
            }
            // A gateway reports a slow copy as a server error, before the deadline.
            Err(error)
                if error.kind() == ErrorKind::Timeout
                    || (error.in_doubt() && started.elapsed() > deadline / 2) =>
            {
                share.into_iter().for_each(WindowShare::failed);
                state.was_too_slow = true;
                state.is_staged = false;
            }
            Err(_) => {}
        }
        copied
    }

    /// Completes `upload`. While the store is busy, retries until the deadline, because a caller that
    /// gives up discards the parts.
    async fn complete(
        &self,
        upload: &dyn Upload,
        mode: WriteMode,
        deadline: Duration,
    ) -> Result<Written> {
        let end = Instant::now() + deadline;
        let time_left = || end.saturating_duration_since(Instant::now());
        let mut retry = self.retry.clone();
        loop {
            let error = match upload
                .complete(CompleteOptions::new(mode.clone(), time_left()))
                .await
            {
                Err(error) if !error.in_doubt() => error,
                completed => return completed,
            };
            if !retry.backoff(&FsError::from_store(error.clone())).await || time_left().is_zero() {
                return Err(error);
            }
        }
    }

    async fn stage_parts(
        &self,
        size: u64,
        source_headers: Option<Arc<ObjectHeaders>>,
        method: Method,
        report: &ProgressReporter<'_>,
    ) -> Result<bool> {
        let max_parts = self.ufs().capabilities().max_parts;
        let Some(part_bytes) = part_bytes(method, size, max_parts) else {
            let at = self
                .ufs()
                .describe()
                .location(&self.request.route.source.key);
            let what = format!(
                "an object of {size} bytes is too large to be copied through a client; use the \
                 store's own tools"
            );
            return Err(UfsError::InvalidArgument { at, what });
        };
        let upload = self.begin_upload(source_headers).await?;
        let mut progress = CopyProgress {
            upload: upload.id().clone(),
            copied: 0,
            parts: 0,
        };
        report(progress.clone()).await;
        let part = |number: u32| {
            let start = u64::from(number - 1) * part_bytes;
            let range = start..size.min(start.saturating_add(part_bytes));
            Part {
                upload: &*upload,
                method,
                number,
                range,
                is_whole: size <= part_bytes,
            }
        };
        let count = u32::try_from(size.div_ceil(part_bytes)).unwrap_or(max_parts);
        // Only one part of each copy waits for the window, so that copies take turns.
        let admitted = stream::iter(1..=count)
            .map(part)
            .then(|part| self.admit(part));
        let copies = admitted.map(|(part, share)| self.copy_part(part, share));
        let finished = copies
            .buffer_unordered(PART_CONCURRENCY)
            .ready_chunks(PART_CONCURRENCY);
        let mut finished = finished.boxed();
        while let Some(results) = finished.next().await {
            for result in results {
                let Some(bytes) = result? else {
                    return Ok(false);
                };
                progress.copied += bytes;
                progress.parts += 1;
            }
            report(progress.clone()).await;
        }
        Ok(true)
    }

    async fn begin_upload(
        &self,
        source_headers: Option<Arc<ObjectHeaders>>,
    ) -> Result<Arc<dyn Upload>> {
        let request = &self.request;
        let options = UfsUploadOptions {
            headers: request.headers.clone().or(source_headers),
            tags: request.tags.clone(),
            storage: StorageOptions {
                checksum_algorithm: None,
                ..request.storage.clone()
            },
            copy_of: Some(request.route.source.clone()),
            ..UfsUploadOptions::new(request.write_id, SMALL_REQUEST_DEADLINE)
        };
        let started = self
            .ufs()
            .begin_upload(&request.route.target, options)
            .await;
        let mut state = self.state.lock();
        state.has_used_parts = true;
        Ok(Arc::clone(state.upload.insert(started?.into())))
    }

    /// Waits until the window has capacity for `part`. A part that the client uploads needs none.
    async fn admit<'a>(&self, part: Part<'a>) -> (Part<'a>, WindowShare) {
        let bytes = if part.method == Method::ServerParts {
            part.bytes()
        } else {
            0
        };
        (part, self.mounted.copy_limits.reserve(bytes).await)
    }

    /// Copies one part, with retries. Returns its size in bytes, or `None` if the store cannot copy
    /// parts.
    async fn copy_part(&self, mut part: Part<'_>, mut share: WindowShare) -> Result<Option<u64>> {
        let mut retry = self.retry.clone();
        loop {
            let error = match self.try_copy_part(&part).await {
                Ok(is_copied) => {
                    share.succeeded();
                    return Ok(is_copied.then(|| part.bytes()));
                }
                Err(error) if error.is_transient() => error,
                Err(error) => return Err(without_doubt(error)),
            };
            share.failed();
            if !retry.backoff(&FsError::from_store(error.clone())).await {
                return Err(without_doubt(error));
            }
            (part, share) = self.admit(part).await;
        }
    }

    async fn try_copy_part(&self, part: &Part<'_>) -> Result<bool> {
        let Part { upload, number, .. } = *part;
        if part.method == Method::ServerParts {
            let range = (!part.is_whole).then(|| part.range.clone());
            return upload.copy_part(number, range, PART_DEADLINE).await;
        }
        let _permit = self.mounted.copy_limits.buffers.acquire(part.bytes()).await;
        let Source { key, version } = &self.request.route.source;
        let options = UfsReadOptions {
            range: Some(part.range.clone()),
            required: Some(version.clone()),
            ..UfsReadOptions::default()
        };
        let read = self.ufs().read(key, options).await?;
        let chunks: Vec<_> = read.body.try_collect().await?;
        upload
            .put_part(number, chunks.into(), PART_DEADLINE)
            .await?;
        Ok(true)
    }
}

/// One part of a copy.
struct Part<'a> {
    upload: &'a dyn Upload,
    method: Method,
    number: u32,
    range: Range<u64>,
    /// Whether the part is the whole object.
    is_whole: bool,
}

impl Part<'_> {
    fn bytes(&self) -> u64 {
        self.range.end - self.range.start
    }
}

/// Returns the storage class for a renamed or edited `version`, or `None` for that of the mount.
pub(crate) fn kept_class(version: &ObjectVersion) -> Option<String> {
    let class = version.storage_class.as_deref()?;
    KEPT_CLASSES.contains(&class).then(|| class.to_owned())
}

/// Returns how to copy an object of `size` bytes. `was_too_slow` means that one request has missed its
/// deadline.
fn select_method(capabilities: &Capabilities, size: u64, was_too_slow: bool) -> Method {
    let enforces_both = capabilities.copy_source_if == Support::Atomic
        && capabilities.copy_target_if == Support::Atomic;
    let (max_bytes, in_parts) = match capabilities.large_copy {
        LargeCopy::Parts if enforces_both => (SERVER_PART_BYTES, Method::ServerParts),
        // A `PUT`, or the completion of an upload, enforces the precondition on the target.
        LargeCopy::Parts => (MAX_REWRITE_BYTES, Method::ServerParts),
        LargeCopy::OnlyParts => (MAX_CLIENT_STEP_BYTES, Method::ServerParts),
        LargeCopy::Whole => (u64::MAX, Method::ClientParts),
        LargeCopy::ThroughClient => (MAX_CLIENT_STEP_BYTES, Method::ClientParts),
    };
    if size > max_bytes || (was_too_slow && size > 0) {
        in_parts
    } else {
        Method::OneRequest
    }
}

/// Returns the part size for an object of `size` bytes, or `None` if a part does not fit the buffers.
fn part_bytes(method: Method, size: u64, max_parts: u32) -> Option<u64> {
    let min_bytes = size.div_ceil(max_parts.max(1).into());
    if method == Method::ServerParts {
        return Some(SERVER_PART_BYTES.max(min_bytes));
    }
    Some(CLIENT_PART_BYTES.max(min_bytes)).filter(|bytes| *bytes <= BUFFER_BYTES)
}

/// Clears the doubt from the error of a part. A late part changes nothing that is visible.
fn without_doubt(mut error: UfsError) -> UfsError {
    if let UfsError::Exhausted { in_doubt, .. } = &mut error {
        *in_doubt = false;
    }
    error
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parts_fit_the_limits_of_the_store_and_the_buffers() {
        let client = |size| part_bytes(Method::ClientParts, size, 50_000);
        assert_eq!(client(1 << 30), Some(CLIENT_PART_BYTES));
        assert!(client(5 << 40).is_some());
        assert_eq!(client(1 << 50), None);
        let largest = part_bytes(Method::ServerParts, 5 << 40, 10_000).unwrap();
        assert!((5u64 << 40).div_ceil(largest) <= 10_000);
    }

    #[test]
    fn every_store_copies_in_parts_after_a_missed_deadline() {
        for large_copy in [LargeCopy::Parts, LargeCopy::Whole, LargeCopy::ThroughClient] {
            let store = Capabilities {
                large_copy,
                ..Capabilities::full()
            };
            let select = |size, was_too_slow| select_method(&store, size, was_too_slow);
            assert_eq!(select(1, false), Method::OneRequest);
            assert_ne!(select(1, true), Method::OneRequest);
            assert_eq!(select(0, true), Method::OneRequest);
        }
    }
}
