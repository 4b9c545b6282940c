//! A store whose requests are repeated, bounded and counted.
//!
//! From the outside in: a request is repeated within its deadline (`retry`), each try waits
//! for a permit (`limit`), and what is really asked is counted (`metrics`).
//!
//! Repeating a conditional write after a lost reply finds our own object in the way.
//! It is recognised by its write id (W2), never by equal bytes.
//!
//! What is not repeated: beginning an upload whose reply was lost, because only the
//! caller can tell the lost upload from somebody else's (W3).

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use arustio_types::{ObjectVersion, UfsKey, WriteId};
use async_trait::async_trait;
use bytes::Bytes;
use futures::stream::{BoxStream, try_unfold};
use futures::{StreamExt, TryStreamExt};

use super::limit::{Gate, LimitConfig};
use super::metrics::{Operation, UfsMetrics};
use super::retry::{RetryPolicy, Tries};
use crate::capability::Capabilities;
use crate::error::{Result, UfsError};
use crate::secrets::Secrets;
use crate::ufs::{
    DeleteRequest, Deleted, Description, ListPage, ObjectEntry, Payload, ReadBody, UfsCopyOptions,
    UfsDeleteOptions, UfsListOptions, UfsReadOptions, UfsRenameOptions, UfsWriteOptions,
    UnderFileSystem, UploadEntry, Written, first_key,
};
use crate::upload::{AbortOptions, CompleteOptions, Upload, UploadId, UploadOptions};

/// A store whose requests are repeated, bounded and counted.
#[derive(Debug, Clone)]
pub struct ManagedUfs {
    inner: Arc<dyn UnderFileSystem>,
    retry: Arc<RetryPolicy>,
    gate: Arc<Gate>,
    metrics: Arc<UfsMetrics>,
}

impl ManagedUfs {
    /// `seed` is random and feeds the jitter of pauses; `secrets` are asked for others when the
    /// store refuses the credentials.
    pub fn new(
        inner: Arc<dyn UnderFileSystem>,
        limit: LimitConfig,
        seed: u64,
        secrets: Option<Secrets>,
    ) -> Self {
        Self {
            inner,
            retry: Arc::new(RetryPolicy::new(seed, secrets)),
            gate: Arc::new(Gate::new(limit)),
            metrics: Arc::default(),
        }
    }

    /// What is counted.
    pub fn metrics(&self) -> &Arc<UfsMetrics> {
        &self.metrics
    }

    /// Repeats a request that changes nothing until it is answered.
    async fn ask<T, R>(
        &self,
        tries: &mut Tries,
        operation: Operation,
        request: impl Fn() -> R,
    ) -> Result<T>
    where
        R: Future<Output = Result<T>>,
    {
        loop {
            let counted = self.metrics.count(operation, request());
            match self.gate.pass(counted).await {
                Err(error) => tries.again(error).await?,
                answered => return answered,
            }
        }
    }

    /// Opens a body whose bytes are counted.
    async fn open(
        &self,
        tries: &mut Tries,
        key: &UfsKey,
        options: UfsReadOptions,
    ) -> Result<ReadBody> {
        let read = || self.inner.read(key, options.clone());
        let mut read = self.ask(tries, Operation::Read, read).await?;
        let metrics = Arc::clone(&self.metrics);
        let body = read.body.map(move |piece| {
            let bytes = piece.as_ref().map_or(0, Bytes::len);
            metrics.received(Operation::Read, bytes as u64);
            metrics.end(Operation::Read, piece)
        });
        read.body = body.boxed();
        Ok(read)
    }

    /// The pages of a listing until it breaks off.
    fn pages(&self, options: UfsListOptions) -> BoxStream<'static, Result<ListPage>> {
        let metrics = Arc::clone(&self.metrics);
        let pages = self.inner.list(options).map(move |page| {
            metrics.begin(Operation::List);
            metrics.end(Operation::List, page)
        });
        Arc::clone(&self.gate).pass_each(pages.boxed())
    }

    /// One try of a mutation, which is given what is left of its deadline.
    async fn attempt<T, R>(
        &self,
        tries: &Tries,
        key: &UfsKey,
        request: impl FnOnce(Duration) -> R,
    ) -> Result<T>
    where
        R: Future<Output = Result<T>>,
    {
        let at = self.describe().place(key);
        self.gate.pass_within(tries.left(), at, request).await
    }

    /// Repeats a mutation that may be done twice.
    async fn change<T, R>(
        &self,
        tries: &mut Tries,
        key: &UfsKey,
        request: impl Fn(Duration) -> R,
    ) -> Result<T>
    where
        R: Future<Output = Result<T>>,
    {
        loop {
            match self.attempt(tries, key, &request).await {
                Err(error) => tries.again(error).await?,
                done => return done,
            }
        }
    }

    /// Repeats a mutation that puts an object under a key. When it fails in a way that
    /// `may_be_done` names, an earlier try may have done it.
    async fn put<R>(
        &self,
        key: &UfsKey,
        write_id: WriteId,
        deadline: Duration,
        may_be_done: impl Fn(&UfsError) -> bool,
        request: impl Fn(Duration) -> R,
    ) -> Result<Written>
    where
        R: Future<Output = Result<Written>>,
    {
        let mut tries = self.retry.begin(deadline);
        loop {
            let error = match self.attempt(&tries, key, &request).await {
                Ok(mut written) => {
                    written.unanswered |= tries.unanswered;
                    return Ok(written);
                }
                Err(error) => error,
            };
            if !may_be_done(&error) {
                tries.again(error).await?;
                continue;
            }
            let found = match tries.is_repeated() {
                true => self.head(key).await.ok().flatten(),
                false => None,
            };
            return match found.filter(|entry| entry.write_id == Some(write_id)) {
                Some(own) => Ok(Written {
                    version: own.version,
                    unanswered: tries.unanswered,
                }),
                None => Err(tries.finish(error)),
            };
        }
    }
}

/// A lost condition, which may be our own earlier try.
fn is_lost_condition(error: &UfsError) -> bool {
    matches!(
        error,
        UfsError::AlreadyExists { .. } | UfsError::Conflict { .. }
    )
}

/// Maps `NotFound` from a request on an upload to `UploadGone`.
fn upload_is_gone(error: UfsError) -> UfsError {
    match error {
        UfsError::NotFound { at } => UfsError::UploadGone { at },
        UfsError::Exhausted {
            attempts,
            elapsed,
            last,
            unanswered,
        } => UfsError::Exhausted {
            attempts,
            elapsed,
            last: Box::new(upload_is_gone(*last)),
            unanswered,
        },
        error => error,
    }
}

#[async_trait]
#[deny(clippy::missing_trait_methods)]
impl UnderFileSystem for ManagedUfs {
    fn describe(&self) -> &Description {
        self.inner.describe()
    }

    fn capabilities(&self) -> Capabilities {
        self.inner.capabilities()
    }

    async fn head(&self, key: &UfsKey) -> Result<Option<ObjectEntry>> {
        let mut tries = self.retry.begin_read();
        let head = || self.inner.head(key);
        self.ask(&mut tries, Operation::Head, head).await
    }

    async fn read(&self, key: &UfsKey, options: UfsReadOptions) -> Result<ReadBody> {
        let mut tries = self.retry.begin_read();
        let read = self.open(&mut tries, key, options).await?;
        let body = Body {
            body: read.body,
            ufs: self.clone(),
            key: key.clone(),
            version: read.entry.version.clone(),
            position: read.range.start,
            end: read.range.end,
            tries,
        };
        let body = try_unfold(body, |mut body| async {
            let piece = body.next().await?;
            Ok(piece.map(|piece| (piece, body)))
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
        let (write_id, deadline) = (options.write_id, options.deadline);
        let write = |deadline| {
            let options = UfsWriteOptions {
                deadline,
                ..options.clone()
            };
            self.metrics.sent(Operation::Write, payload.len());
            let written = self.inner.write(key, payload.clone(), options);
            self.metrics.count(Operation::Write, written)
        };
        self.put(key, write_id, deadline, is_lost_condition, write)
            .await
    }

    async fn begin_upload(&self, key: &UfsKey, options: UploadOptions) -> Result<Box<dyn Upload>> {
        let write_id = options.write_id;
        let mut tries = self.retry.begin(options.deadline);
        let begin = |deadline| {
            let options = UploadOptions {
                deadline,
                ..options.clone()
            };
            let begun = self.inner.begin_upload(key, options);
            self.metrics.count(Operation::Upload, begun)
        };
        loop {
            match self.attempt(&tries, key, begin).await {
                Ok(inner) => {
                    return Ok(Box::new(ManagedUpload {
                        inner,
                        ufs: self.clone(),
                        key: key.clone(),
                        write_id,
                    }));
                }
                Err(error) if error.unanswered() => return Err(tries.finish(error)),
                Err(error) => tries.again(error).await?,
            }
        }
    }

    fn list_uploads(&self, prefix: &UfsKey) -> BoxStream<'static, Result<UploadEntry>> {
        // Asked again as a whole by whoever needs it: the order of uploads is not stable.
        self.metrics.begin(Operation::List);
        let metrics = Arc::clone(&self.metrics);
        let found = self.inner.list_uploads(prefix);
        let found = found.map(move |upload| metrics.end(Operation::List, upload));
        Arc::clone(&self.gate).pass_each(found.boxed())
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
        let mut tries = self.retry.begin(options.deadline);
        self.change(&mut tries, key, abort).await
    }

    fn list(&self, options: UfsListOptions) -> BoxStream<'static, Result<ListPage>> {
        let listing = Listing {
            pages: self.pages(options.clone()),
            ufs: self.clone(),
            options,
            tries: None,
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
        let mut tries = self.retry.begin(options.deadline);
        let mut deleted = self.change(&mut tries, key, delete).await?;
        deleted.unanswered |= tries.unanswered;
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
        let mut tries = self.retry.begin(deadline);
        let mut results = self
            .change(&mut tries, &first_key(requests), delete)
            .await?;
        for deleted in results.iter_mut().flatten() {
            deleted.unanswered |= tries.unanswered;
        }
        Ok(results)
    }

    async fn copy(
        &self,
        source: &UfsKey,
        target: &UfsKey,
        options: UfsCopyOptions,
    ) -> Result<Written> {
        let (write_id, deadline) = (options.write_id, options.deadline);
        let copy = |deadline| {
            let options = UfsCopyOptions {
                deadline,
                ..options.clone()
            };
            let copied = self.inner.copy(source, target, options);
            self.metrics.count(Operation::Copy, copied)
        };
        self.put(target, write_id, deadline, is_lost_condition, copy)
            .await
    }

    async fn rename(
        &self,
        source: &UfsKey,
        target: &UfsKey,
        options: UfsRenameOptions,
    ) -> Result<Written> {
        let (write_id, deadline) = (options.write_id, options.deadline);
        let rename = |deadline| {
            let options = UfsRenameOptions {
                deadline,
                ..options.clone()
            };
            let renamed = self.inner.rename(source, target, options);
            self.metrics.count(Operation::Copy, renamed)
        };
        let may_be_done =
            |error: &UfsError| is_lost_condition(error) || matches!(error, UfsError::Stale { .. });
        self.put(target, write_id, deadline, may_be_done, rename)
            .await
    }
}

/// A listing that goes on where it broke off.
struct Listing {
    pages: BoxStream<'static, Result<ListPage>>,
    ufs: ManagedUfs,
    options: UfsListOptions,
    tries: Option<Tries>,
}

impl Listing {
    async fn next(&mut self) -> Result<Option<ListPage>> {
        let page = loop {
            match self.pages.try_next().await {
                Ok(Some(page)) => break page,
                Ok(None) => return Ok(None),
                Err(error) => {
                    let begin = || self.ufs.retry.begin_read();
                    let tries = self.tries.get_or_insert_with(begin);
                    tries.again(error).await?;
                    self.pages = self.ufs.pages(self.options.clone());
                }
            }
        };
        self.tries = None;
        if page.next.is_some() {
            self.options.start_after.clone_from(&page.next);
        }
        if let Some(limit) = &mut self.options.limit {
            *limit = limit.saturating_sub(page.names());
        }
        Ok(Some(page))
    }
}

/// A body that is asked for again from where it broke off, of the same version.
struct Body {
    body: BoxStream<'static, Result<Bytes>>,
    ufs: ManagedUfs,
    key: UfsKey,
    version: ObjectVersion,
    position: u64,
    end: u64,
    tries: Tries,
}

impl Body {
    async fn next(&mut self) -> Result<Option<Bytes>> {
        loop {
            match self.body.try_next().await {
                Ok(piece) => {
                    self.position += piece.as_ref().map_or(0, Bytes::len) as u64;
                    return Ok(piece);
                }
                Err(error) => self.tries.again(error).await?,
            }
            let rest = UfsReadOptions {
                range: Some(self.position..self.end),
                required: Some(self.version.clone()),
            };
            let reopened = self.ufs.open(&mut self.tries, &self.key, rest);
            self.body = reopened.await?.body;
        }
    }
}

/// An upload whose requests are repeated, bounded and counted.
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

    async fn put_part(&self, number: u32, payload: Payload, deadline: Duration) -> Result<()> {
        let metrics = &self.ufs.metrics;
        let put = |deadline| {
            metrics.sent(Operation::Part, payload.len());
            let sent = self.inner.put_part(number, payload.clone(), deadline);
            metrics.count(Operation::Part, sent)
        };
        let mut tries = self.ufs.retry.begin(deadline);
        let sent = self.ufs.change(&mut tries, &self.key, put).await;
        sent.map_err(upload_is_gone)
    }

    async fn keep_part(
        &self,
        number: u32,
        version: &ObjectVersion,
        range: Range<u64>,
        deadline: Duration,
    ) -> Result<bool> {
        let keep = |deadline| {
            let kept = self
                .inner
                .keep_part(number, version, range.clone(), deadline);
            self.ufs.metrics.count(Operation::Copy, kept)
        };
        let mut tries = self.ufs.retry.begin(deadline);
        self.ufs.change(&mut tries, &self.key, keep).await
    }

    async fn complete(&self, options: CompleteOptions) -> Result<Written> {
        let deadline = options.deadline;
        let complete = |deadline| {
            let options = CompleteOptions {
                deadline,
                ..options.clone()
            };
            let completed = self.inner.complete(options);
            self.ufs.metrics.count(Operation::Upload, completed)
        };
        let may_be_done = |error: &UfsError| {
            is_lost_condition(error) || matches!(error, UfsError::NotFound { .. })
        };
        let (key, write_id) = (&self.key, self.write_id);
        let put = self.ufs.put(key, write_id, deadline, may_be_done, complete);
        put.await.map_err(upload_is_gone)
    }

    async fn abort(&self, options: AbortOptions) -> Result<()> {
        let abort = |deadline| {
            let aborted = self.inner.abort(AbortOptions { deadline });
            self.ufs.metrics.count(Operation::Upload, aborted)
        };
        let mut tries = self.ufs.retry.begin(options.deadline);
        self.ufs.change(&mut tries, &self.key, abort).await
    }
}
