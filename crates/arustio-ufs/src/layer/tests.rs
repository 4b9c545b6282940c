//! What every layer has to keep: the clock of a deadline starts at the call (P5).

use std::sync::Arc;
use std::time::Duration;

use arustio_types::{Classify, ErrorKind, ManualClock, ObjectVersion, Timestamp, UfsKey, WriteId};
use async_trait::async_trait;
use futures::stream::BoxStream;
use parking_lot::Mutex;

use super::{LimitConfig, ManagedUfs};
use crate::capability::Capabilities;
use crate::error::Result;
use crate::memory::{MemoryStore, MemoryUfs};
use crate::ufs::{
    ConditionCheck, DeleteRequest, Deleted, Description, ListPage, ObjectEntry, Payload, ReadBody,
    UfsCopyOptions, UfsDeleteOptions, UfsListOptions, UfsReadOptions, UfsRenameOptions,
    UfsWriteOptions, UnderFileSystem, UploadEntry, WriteMode, Written,
};
use crate::upload::{AbortOptions, CompleteOptions, Upload, UploadId, UploadOptions};

/// How long a layer holds a request back.
const HELD: Duration = Duration::from_secs(2);

/// The mutations that arrived, with the deadlines that they were given.
type Arrived = Arc<Mutex<Vec<(&'static str, Duration)>>>;

/// A store that writes down what it is asked for. Looking at it takes [`HELD`].
#[derive(Debug)]
struct Told {
    inner: MemoryUfs,
    arrived: Arrived,
}

impl Told {
    fn open() -> (Arc<dyn UnderFileSystem>, Arrived) {
        let clock = ManualClock::new(Timestamp::from_millis(1));
        let store = MemoryStore::new(1, Arc::new(clock));
        let arrived = Arrived::default();
        let told = Self {
            inner: MemoryUfs::new("t", store),
            arrived: Arc::clone(&arrived),
        };
        (Arc::new(told), arrived)
    }

    fn note(&self, what: &'static str, deadline: Duration) {
        self.arrived.lock().push((what, deadline));
    }
}

#[async_trait]
impl UnderFileSystem for Told {
    fn describe(&self) -> &Description {
        self.inner.describe()
    }

    fn capabilities(&self) -> Capabilities {
        self.inner.capabilities()
    }

    async fn head(&self, key: &UfsKey) -> Result<Option<ObjectEntry>> {
        tokio::time::sleep(HELD).await;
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
        self.note("write", options.deadline);
        self.inner.write(key, payload, options).await
    }

    async fn begin_upload(&self, key: &UfsKey, options: UploadOptions) -> Result<Box<dyn Upload>> {
        self.note("begin_upload", options.deadline);
        let upload = self.inner.begin_upload(key, options).await?;
        Ok(Box::new(ToldUpload {
            inner: upload,
            arrived: Arc::clone(&self.arrived),
        }))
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
        self.note("abort_upload", options.deadline);
        self.inner.abort_upload(key, upload, options).await
    }

    fn list(&self, options: UfsListOptions) -> BoxStream<'static, Result<ListPage>> {
        self.inner.list(options)
    }

    async fn delete(&self, key: &UfsKey, options: UfsDeleteOptions) -> Result<Deleted> {
        self.note("delete", options.deadline);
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
        self.note("copy", options.deadline);
        self.inner.copy(source, target, options).await
    }

    async fn rename(
        &self,
        source: &UfsKey,
        target: &UfsKey,
        options: UfsRenameOptions,
    ) -> Result<Written> {
        self.note("rename", options.deadline);
        self.inner.rename(source, target, options).await
    }
}

#[derive(Debug)]
struct ToldUpload {
    inner: Box<dyn Upload>,
    arrived: Arrived,
}

#[async_trait]
impl Upload for ToldUpload {
    fn id(&self) -> &UploadId {
        self.inner.id()
    }

    async fn put_part(&self, number: u32, payload: Payload, deadline: Duration) -> Result<()> {
        self.arrived.lock().push(("put_part", deadline));
        self.inner.put_part(number, payload, deadline).await
    }

    async fn complete(&self, options: CompleteOptions) -> Result<Written> {
        self.arrived.lock().push(("complete", options.deadline));
        self.inner.complete(options).await
    }

    async fn abort(&self, options: AbortOptions) -> Result<()> {
        self.arrived.lock().push(("abort", options.deadline));
        self.inner.abort(options).await
    }
}

/// One mutation of each kind. `hold` makes the layer hold the next one back.
async fn every_mutation(
    ufs: &Arc<dyn UnderFileSystem>,
    deadline: Duration,
    hold: impl AsyncFn(),
) -> Vec<Result<()>> {
    let (key, other) = (UfsKey::new("a"), UfsKey::new("b"));
    let write_id = WriteId::new(1);
    let gone = ObjectVersion::new("gone");
    let mut ended = Vec::new();
    hold().await;
    let options = UfsWriteOptions::new(WriteMode::Replace, write_id, deadline);
    ended.push(ufs.write(&key, "x".into(), options).await.map(drop));
    hold().await;
    ended.push(
        ufs.delete(&key, UfsDeleteOptions::new(None, deadline))
            .await
            .map(drop),
    );
    hold().await;
    let copy = UfsCopyOptions {
        source_version: gone.clone(),
        mode: WriteMode::Replace,
        write_id,
        deadline,
        guard: ConditionCheck::Careful,
    };
    ended.push(ufs.copy(&key, &other, copy).await.map(drop));
    hold().await;
    let rename = UfsRenameOptions {
        source_version: gone,
        mode: WriteMode::Replace,
        write_id,
        deadline,
    };
    ended.push(ufs.rename(&key, &other, rename).await.map(drop));
    hold().await;
    let abort = AbortOptions { deadline };
    let none = UploadId::new("none");
    ended.push(ufs.abort_upload(&key, &none, abort.clone()).await);
    hold().await;
    let begin = UploadOptions::new(write_id, deadline);
    ended.push(ufs.begin_upload(&key, begin).await.map(drop));
    let begin = UploadOptions::new(write_id, 10 * HELD);
    let upload = ufs.begin_upload(&key, begin).await.unwrap();
    hold().await;
    ended.push(upload.put_part(1, "x".into(), deadline).await);
    hold().await;
    let complete = CompleteOptions::new(WriteMode::Replace, deadline);
    ended.push(upload.complete(complete).await.map(drop));
    hold().await;
    ended.push(upload.abort(abort).await);
    ended
}

async fn counts_from_the_call(
    layer: impl Fn(Arc<dyn UnderFileSystem>) -> Arc<dyn UnderFileSystem>,
    hold: impl AsyncFn(&Arc<dyn UnderFileSystem>),
) {
    let (told, arrived) = Told::open();
    let ufs = layer(told);
    let long = 3 * HELD;
    let ended = every_mutation(&ufs, long, async || hold(&ufs).await).await;
    let began = arrived.lock().clone();
    // One of the uploads is only there for what follows on it.
    assert_eq!(began.len(), ended.len() + 1, "{began:?}");
    for (what, deadline) in began.iter().filter(|(_, deadline)| *deadline <= long) {
        assert!(*deadline <= long - HELD, "{what} was given {deadline:?}");
    }
    arrived.lock().clear();
    let ended = every_mutation(&ufs, HELD / 2, async || hold(&ufs).await).await;
    for end in ended {
        let error = end.unwrap_err();
        assert_eq!(error.kind(), ErrorKind::Timeout, "{error}");
        assert!(!error.unanswered(), "it was never sent: {error}");
    }
    let late = arrived.lock().clone();
    assert!(late.len() <= 1, "acts after its deadline: {late:?}");
}

#[tokio::test(start_paused = true)]
async fn p5_a_deadline_counts_the_wait_for_a_permit() {
    let one = LimitConfig {
        fewest: 1,
        start: 1,
        most: 1,
    };
    let limit = |ufs| Arc::new(ManagedUfs::new(ufs, one, 1, None)) as Arc<dyn UnderFileSystem>;
    let hold = async |ufs: &Arc<dyn UnderFileSystem>| {
        let ufs = Arc::clone(ufs);
        tokio::spawn(async move { ufs.head(&UfsKey::new("slow")).await });
        // So that the look has the permit.
        tokio::task::yield_now().await;
    };
    counts_from_the_call(limit, hold).await;
}
