//! Tests that every layer measures a mutation's deadline from the time of the call.

use std::sync::Arc;
use std::time::Duration;

use arustio_types::{Classify, ErrorKind, ManualClock, ObjectVersion, Timestamp, UfsKey, WriteId};
use async_trait::async_trait;
use futures::stream::BoxStream;
use parking_lot::Mutex;

use super::retry::RetryPolicy;
use super::{LimitConfig, ManagedUfs};
use crate::capability::Capabilities;
use crate::error::Result;
use crate::memory::{MemoryStore, MemoryUfs};
use crate::ufs::{
    DeleteRequest, Deleted, ListPage, ObjectEntry, Payload, ReadBody, UfsCopyOptions,
    UfsDeleteOptions, UfsDescription, UfsListOptions, UfsReadOptions, UfsRenameOptions,
    UfsWriteOptions, UnderFileSystem, UploadEntry, WriteMode, Written,
};
use crate::upload::{AbortOptions, CompleteOptions, UfsUploadOptions, Upload, UploadId};

/// How long the tests make a layer delay a request.
const DELAY: Duration = Duration::from_secs(2);

/// The mutations that reached the store, as pairs of method name and deadline.
type MutationLog = Arc<Mutex<Vec<(&'static str, Duration)>>>;

/// A store that records the mutations it receives. Its `head` takes [`DELAY`].
#[derive(Debug)]
struct RecordingUfs {
    inner: MemoryUfs,
    log: MutationLog,
}

impl RecordingUfs {
    fn open() -> (Arc<dyn UnderFileSystem>, MutationLog) {
        let clock = ManualClock::new(Timestamp::from_millis(1));
        let store = MemoryStore::new(1, Arc::new(clock));
        let log = MutationLog::default();
        let recorder = Self {
            inner: MemoryUfs::new("t", store),
            log: Arc::clone(&log),
        };
        (Arc::new(recorder), log)
    }

    fn record(&self, operation: &'static str, deadline: Duration) {
        self.log.lock().push((operation, deadline));
    }
}

#[async_trait]
impl UnderFileSystem for RecordingUfs {
    fn describe(&self) -> &UfsDescription {
        self.inner.describe()
    }

    fn capabilities(&self) -> Capabilities {
        self.inner.capabilities()
    }

    async fn head(&self, key: &UfsKey) -> Result<Option<ObjectEntry>> {
        tokio::time::sleep(DELAY).await;
        self.inner.head(key).await
    }

    async fn read(&self, key: &UfsKey, options: UfsReadOptions) -> Result<ReadBody> {
        self.inner.read(key, options).await
    }

    async fn write(
        &self,
        key: &UfsKey,
        payload: Payload,
        options: UfsWriteOptions,
    ) -> Result<Written> {
        self.record("write", options.deadline);
        self.inner.write(key, payload, options).await
    }

    async fn begin_upload(
        &self,
        key: &UfsKey,
        options: UfsUploadOptions,
    ) -> Result<Box<dyn Upload>> {
        self.record("begin_upload", options.deadline);
        let upload = self.inner.begin_upload(key, options).await?;
        Ok(Box::new(RecordingUpload {
            inner: upload,
            log: Arc::clone(&self.log),
        }))
    }

    fn resume_upload(
        &self,
        key: &UfsKey,
        upload: &UploadId,
        write_id: WriteId,
    ) -> Box<dyn crate::ResumedUpload> {
        self.inner.resume_upload(key, upload, write_id)
    }

    fn list_uploads(&self, prefix: &UfsKey) -> BoxStream<'static, Result<UploadEntry>> {
        self.inner.list_uploads(prefix)
    }

    async fn abort_upload(
        &self,
        key: &UfsKey,
        upload: &UploadId,
        options: AbortOptions,
    ) -> Result<()> {
        self.record("abort_upload", options.deadline);
        self.inner.abort_upload(key, upload, options).await
    }

    fn list(&self, options: UfsListOptions) -> BoxStream<'static, Result<ListPage>> {
        self.inner.list(options)
    }

    async fn delete(&self, key: &UfsKey, options: UfsDeleteOptions) -> Result<Deleted> {
        self.record("delete", options.deadline);
        self.inner.delete(key, options).await
    }

    async fn delete_batch(
        &self,
        requests: &[DeleteRequest],
        deadline: Duration,
    ) -> Result<Vec<Result<Deleted>>> {
        self.inner.delete_batch(requests, deadline).await
    }

    async fn copy(
        &self,
        source: &UfsKey,
        target: &UfsKey,
        options: UfsCopyOptions,
    ) -> Result<Written> {
        self.record("copy", options.deadline);
        self.inner.copy(source, target, options).await
    }

    async fn rename(
        &self,
        source: &UfsKey,
        target: &UfsKey,
        options: UfsRenameOptions,
    ) -> Result<Written> {
        self.record("rename", options.deadline);
        self.inner.rename(source, target, options).await
    }
}

#[derive(Debug)]
struct RecordingUpload {
    inner: Box<dyn Upload>,
    log: MutationLog,
}

#[async_trait]
impl Upload for RecordingUpload {
    fn id(&self) -> &UploadId {
        self.inner.id()
    }

    async fn put_part(&self, number: u32, payload: Payload, deadline: Duration) -> Result<()> {
        self.log.lock().push(("put_part", deadline));
        self.inner.put_part(number, payload, deadline).await
    }

    async fn detach(&self) -> Result<()> {
        self.inner.detach().await
    }

    async fn complete(&self, options: CompleteOptions) -> Result<Written> {
        self.log.lock().push(("complete", options.deadline));
        self.inner.complete(options).await
    }

    async fn abort(&self, options: AbortOptions) -> Result<()> {
        self.log.lock().push(("abort", options.deadline));
        self.inner.abort(options).await
    }
}

/// Runs one mutation of each kind and returns the results. Calls `delay_next` before each one to
/// make the layer delay it.
async fn run_all_mutations(
    ufs: &Arc<dyn UnderFileSystem>,
    deadline: Duration,
    delay_next: impl AsyncFn(),
) -> Vec<Result<()>> {
    let key = UfsKey::new("a");
    let other = UfsKey::new("b");
    let write_id = WriteId::new(1);
    let stale_version = ObjectVersion::new("gone");
    let mut results = Vec::new();
    delay_next().await;
    let options = UfsWriteOptions::new(WriteMode::Replace, write_id, deadline);
    results.push(ufs.write(&key, "x".into(), options).await.map(drop));
    delay_next().await;
    results.push(
        ufs.delete(&key, UfsDeleteOptions::new(None, deadline))
            .await
            .map(drop),
    );
    delay_next().await;
    let copy = UfsCopyOptions::new(
        stale_version.clone(),
        WriteMode::Replace,
        write_id,
        deadline,
    );
    results.push(ufs.copy(&key, &other, copy).await.map(drop));
    delay_next().await;
    let rename = UfsRenameOptions {
        source_version: stale_version,
        mode: WriteMode::Replace,
        write_id,
        deadline,
    };
    results.push(ufs.rename(&key, &other, rename).await.map(drop));
    delay_next().await;
    let abort = AbortOptions { deadline };
    let unknown_upload = UploadId::new("none");
    results.push(ufs.abort_upload(&key, &unknown_upload, abort.clone()).await);
    delay_next().await;
    let begin = UfsUploadOptions::new(write_id, deadline);
    results.push(ufs.begin_upload(&key, begin).await.map(drop));
    let begin = UfsUploadOptions::new(write_id, 10 * DELAY);
    let upload = ufs.begin_upload(&key, begin).await.unwrap();
    delay_next().await;
    results.push(upload.put_part(1, "x".into(), deadline).await);
    delay_next().await;
    let complete = CompleteOptions::new(WriteMode::Replace, deadline);
    results.push(upload.complete(complete).await.map(drop));
    delay_next().await;
    results.push(upload.abort(abort).await);
    results
}

async fn assert_deadline_starts_at_the_call(
    layer: impl Fn(Arc<dyn UnderFileSystem>) -> Arc<dyn UnderFileSystem>,
    delay_next: impl AsyncFn(&Arc<dyn UnderFileSystem>),
) {
    let (recorder, log) = RecordingUfs::open();
    let ufs = layer(recorder);
    let long_deadline = 3 * DELAY;
    let results = run_all_mutations(&ufs, long_deadline, async || delay_next(&ufs).await).await;
    let recorded = log.lock().clone();
    // The extra entry is the upload that was started only for the part, complete and abort calls.
    assert_eq!(recorded.len(), results.len() + 1, "{recorded:?}");
    for (operation, deadline) in recorded
        .iter()
        .filter(|(_, deadline)| *deadline <= long_deadline)
    {
        assert!(
            *deadline <= long_deadline - DELAY,
            "{operation} received the deadline {deadline:?}"
        );
    }
    log.lock().clear();
    let results = run_all_mutations(&ufs, DELAY / 2, async || delay_next(&ufs).await).await;
    for result in results {
        let error = result.unwrap_err();
        assert_eq!(error.kind(), ErrorKind::Timeout, "{error}");
        assert!(
            !error.in_doubt(),
            "an unsent request must not be in doubt: {error}"
        );
    }
    let late = log.lock().clone();
    assert!(
        late.len() <= 1,
        "requests were sent after their deadline: {late:?}"
    );
}

fn with_single_permit(ufs: Arc<dyn UnderFileSystem>) -> ManagedUfs {
    let limit = LimitConfig {
        min_concurrency: 1,
        initial_concurrency: 1,
        max_concurrency: 1,
    };
    let retry = RetryPolicy::new(Default::default(), false, 1, None);
    ManagedUfs::new(ufs, limit, retry)
}

#[tokio::test(start_paused = true)]
async fn parts_do_not_share_their_permits_with_other_requests() {
    let ufs = with_single_permit(RecordingUfs::open().0);
    let key = UfsKey::new("a");
    let options = UfsUploadOptions::new(WriteId::new(1), DELAY);
    let upload = ufs.begin_upload(&key, options).await.unwrap();
    let (_, sent) = tokio::join!(ufs.head(&key), upload.put_part(1, "x".into(), DELAY / 2));
    sent.unwrap();
}

#[tokio::test(start_paused = true)]
async fn deadline_includes_the_wait_for_a_permit() {
    let limit = |ufs| {
        let mut ufs = with_single_permit(ufs);
        ufs.part_limiter = Arc::clone(&ufs.limiter);
        Arc::new(ufs) as Arc<dyn UnderFileSystem>
    };
    let delay_next = async |ufs: &Arc<dyn UnderFileSystem>| {
        let ufs = Arc::clone(ufs);
        tokio::spawn(async move { ufs.head(&UfsKey::new("slow")).await });
        // Let the spawned `head` acquire the only permit.
        tokio::task::yield_now().await;
    };
    assert_deadline_starts_at_the_call(limit, delay_next).await;
}
