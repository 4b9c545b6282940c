//! Large writes with the resumable upload of the JSON API.
//!
//! The session's URL authorizes any holder to write the object, so it stays in this handle. It is
//! not the upload's ID, and appears in no error or log.
//!
//! A retry sends its whole chunk again, and the store skips the bytes that it already has. The
//! session's offset is never queried, because fake-gcs-server publishes the partial object in
//! response to that query.

use std::sync::Arc;
use std::time::Duration;

use arustio_types::UfsKey;
use async_trait::async_trait;
use bytes::{Buf as _, Bytes};
use http::Method;
use parking_lot::Mutex;
use serde_json::json;

use super::checksum::Crc32c;
use super::client::{Bucket, Call, path_of, precondition};
use super::metadata::Object;
use crate::deadline::DeadlineTimer;
use crate::error::{KeyLocation, Result, UfsError};
use crate::http::fault::{BAD_DIGEST, Fault, precondition_failure};
use crate::http::messages::{READ_DEADLINE, with_timeout};
use crate::ufs::{Payload, WriteMode, Written};
use crate::upload::{AbortOptions, CompleteOptions, UfsUploadOptions, Upload, UploadId};

/// The store requires every chunk except the last to be a multiple of this many bytes.
const CHUNK_ALIGNMENT: u64 = 256 << 10;

/// A sequential upload whose precondition was fixed when it started.
#[derive(Debug)]
pub(super) struct ResumableUpload {
    session: Session,
    id: UploadId,
    progress: Mutex<Progress>,
}

#[derive(Clone, derive_more::Debug)]
#[debug("Session {{ key: {key:?}, .. }}")]
struct Session {
    bucket: Arc<Bucket>,
    key: UfsKey,
    mode: WriteMode,
    /// The path and query of the session's URL, which are secret.
    path: String,
}

#[derive(Debug, Clone, Default)]
struct Progress {
    phase: Phase,
    /// The number of parts that were accepted.
    parts: u32,
    /// The number of bytes of those parts that the store has.
    offset: u64,
    /// The rest of those parts, which is shorter than [`CHUNK_ALIGNMENT`].
    tail: Payload,
    /// The checksum of all bytes of those parts.
    checksum: Crc32c,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
enum Phase {
    #[default]
    Open,
    /// A part is in flight or has failed, so the store may have some of its bytes.
    Sending,
    /// The final request is in flight or in doubt.
    Completing,
    /// The upload was completed or aborted.
    Closed,
}

impl ResumableUpload {
    /// Starts a session that creates the object `key` only if it satisfies `mode` at completion.
    pub(super) async fn begin(
        bucket: &Arc<Bucket>,
        key: &UfsKey,
        mode: &WriteMode,
        options: &UfsUploadOptions,
    ) -> Result<Self> {
        let timer = DeadlineTimer::new(options.deadline);
        let mut resource = json!(bucket.upload_attributes(key, options).await?);
        resource["name"] = key.as_str().into();
        let path = format!("/upload{}", bucket.objects_path());
        let mut call = Call::json(Method::POST, path, &resource);
        call.query = precondition(mode);
        call.query.push(("uploadType", "resumable".to_owned()));
        let start = async {
            let response = bucket.send(call).await?;
            let url = response.headers().get("location");
            let path = url.and_then(|url| path_of(url.to_str().ok()?));
            let what = "the response has no valid URL of an upload session";
            path.filter(|path| path.starts_with("/upload/"))
                .ok_or_else(|| Fault::InvalidResponse(what.to_owned()))
        };
        let id = UploadId::new(&bucket.random_id(key)?);
        // A session whose URL was lost can have no effect, so this request is never in doubt.
        let context = bucket.route.context(key, false, precondition_failure(mode));
        let path = with_timeout(timer.check(context.at.clone())?, start).await;
        let path = path.map_err(|fault| bucket.map_missing_bucket(context.into_error(fault)))?;
        let session = Session {
            bucket: Arc::clone(bucket),
            key: key.clone(),
            mode: mode.clone(),
            path,
        };
        let progress = Mutex::default();
        Ok(Self {
            session,
            id,
            progress,
        })
    }

    /// Enters `phase`, which must be the current one unless the upload is idle. Returns the
    /// previous state.
    fn enter(&self, phase: Phase, part: Option<u32>) -> Result<Progress> {
        let mut progress = self.progress.lock();
        if progress.phase == Phase::Closed {
            let at = self.session.location();
            return Err(UfsError::NotFound { at });
        }
        let is_next = part.is_none_or(|number| number.checked_sub(1) == Some(progress.parts));
        if !is_next || ![Phase::Open, phase].contains(&progress.phase) {
            let what = "each part of a resumable upload must succeed before the next request";
            return Err(self.session.misuse(what));
        }
        let previous = progress.clone();
        progress.phase = phase;
        Ok(previous)
    }
}

#[async_trait]
impl Upload for ResumableUpload {
    fn id(&self) -> &UploadId {
        &self.id
    }

    fn is_sequential(&self) -> bool {
        true
    }

    async fn put_part(&self, number: u32, payload: Payload, deadline: Duration) -> Result<()> {
        let timer = DeadlineTimer::new(deadline);
        let Progress {
            offset,
            tail,
            checksum,
            ..
        } = self.enter(Phase::Sending, Some(number))?;
        let checksum = checksum.append(&payload);
        let length = tail.len() + payload.len();
        let aligned = length - length % CHUNK_ALIGNMENT;
        let mut rest = [tail.chunks(), payload.chunks()].concat();
        let chunk = split_front(&mut rest, aligned);
        if aligned > 0 {
            self.session.send(offset, chunk, None, timer).await?;
        }
        let mut progress = self.progress.lock();
        if progress.phase == Phase::Sending && progress.parts < number {
            *progress = Progress {
                phase: Phase::Open,
                parts: number,
                offset: offset + aligned,
                // A copy, so that the tail does not keep the whole part in memory.
                tail: Bytes::from(rest.concat()).into(),
                checksum,
            };
        }
        Ok(())
    }

    async fn detach(&self) -> Result<()> {
        let what = "an upload that was started with a precondition cannot be detached";
        Err(self.session.misuse(what))
    }

    async fn complete(&self, options: CompleteOptions) -> Result<Written> {
        let session = &self.session;
        let timer = DeadlineTimer::new(options.deadline);
        if options.mode != session.mode {
            return Err(session.misuse("the upload was started with another precondition"));
        }
        let bucket = &session.bucket;
        let check = options.condition_check;
        let support = bucket.capabilities.complete_if;
        bucket
            .check_precondition(&session.key, &session.mode, support, check)
            .await?;
        let previous = self.enter(Phase::Completing, None)?;
        let tail = previous.tail.chunks().to_vec();
        let sent = session
            .send(previous.offset, tail, Some(previous.checksum), timer)
            .await;
        let mut progress = self.progress.lock();
        match &sent {
            Ok(_) => progress.phase = Phase::Closed,
            Err(error) if error.in_doubt() || progress.phase == Phase::Closed => {}
            Err(_) => progress.phase = previous.phase,
        }
        let object = sent?.ok_or_else(|| session.stalled())?;
        Ok(object.written())
    }

    async fn abort(&self, options: AbortOptions) -> Result<()> {
        self.progress.lock().phase = Phase::Closed;
        self.session.cancel(options.deadline).await
    }
}

impl Drop for ResumableUpload {
    fn drop(&mut self) {
        if matches!(self.progress.get_mut().phase, Phase::Open | Phase::Sending)
            && let Ok(runtime) = tokio::runtime::Handle::try_current()
        {
            // The task runs detached and is bounded by its deadline.
            let session = self.session.clone();
            runtime.spawn(async move {
                if let Err(error) = session.cancel(READ_DEADLINE).await {
                    tracing::debug!(%error, "failed to cancel a dropped upload; it will expire");
                }
            });
        }
    }
}

impl Session {
    /// Sends `data`, which starts at the offset `start`, until the store has all of it. Only the
    /// last call has the `checksum` of the whole object, and returns that object.
    async fn send(
        &self,
        mut start: u64,
        mut data: Vec<Bytes>,
        checksum: Option<Crc32c>,
        timer: DeadlineTimer,
    ) -> Result<Option<Object>> {
        let end = start + data.iter().map(|bytes| bytes.len() as u64).sum::<u64>();
        let is_last = checksum.is_some();
        let total = if is_last { end.to_string() } else { "*".into() };
        loop {
            let mut call = Call::new(Method::PUT, self.path.clone());
            let range = if start < end {
                format!("bytes {start}-{}/{total}", end - 1)
            } else {
                format!("bytes */{total}")
            };
            call.headers.push(("content-range", range));
            call.headers.extend(checksum.map(Crc32c::header));
            call.body.clone_from(&data);
            let deadline = timer.check(self.location())?;
            let stored = match with_timeout(deadline, self.bucket.fetch::<Object>(call)).await {
                Ok((object, _)) if is_last && object.size == end => return Ok(Some(object)),
                Ok((object, _)) => return Err(self.corrupt(&object)),
                // The status means "resume incomplete".
                Err(Fault::Rejected(response)) if response.status == 308 => response.size,
                Err(fault) => return Err(self.error(fault, is_last)),
            };
            let stored = stored.filter(|stored| (start + 1..=end).contains(stored));
            let stored = stored.ok_or_else(|| self.stalled())?;
            if stored == end && !is_last {
                return Ok(None);
            }
            split_front(&mut data, stored - start);
            start = stored;
        }
    }

    /// Discards the session's data. Succeeds if the session has already ended.
    async fn cancel(&self, deadline: Duration) -> Result<()> {
        let call = Call::new(Method::DELETE, self.path.clone());
        match with_timeout(deadline, self.bucket.send(call)).await {
            // The store confirms with 499, and repeats the error of a session that has failed.
            Err(Fault::Rejected(ended)) if matches!(ended.status, 400 | 404 | 410 | 412 | 499) => {
                Ok(())
            }
            other => other.map(drop).map_err(|fault| self.error(fault, false)),
        }
    }

    fn location(&self) -> KeyLocation {
        self.bucket.description.location(&self.key)
    }

    /// Converts the fault of a request to the session. Only one that `publishes` can be in doubt.
    fn error(&self, mut fault: Fault, publishes: bool) -> UfsError {
        if let Fault::Rejected(response) = &mut fault {
            if matches!(response.status, 410 | 499) {
                // The session has expired or was canceled.
                response.status = 404;
            }
            let mut parameters = self.path.split(['?', '&']);
            if let Some(secret) = parameters.find_map(|pair| pair.strip_prefix("upload_id=")) {
                response.message = response.message.replace(secret, "***");
            }
        }
        if matches!(&fault, Fault::Rejected(response) if response.code == BAD_DIGEST) {
            // Any chunk may be the corrupted one, so a retry of the last request cannot succeed.
            let what = format!(
                "the store rejected data that was corrupted in transit: {}; write the file again",
                fault.describe()
            );
            let at = self.location();
            return UfsError::Failed { at, what };
        }
        let on_failure = precondition_failure(&self.mode);
        let context = self.bucket.route.context(&self.key, publishes, on_failure);
        context.into_error(fault)
    }

    fn misuse(&self, what: &str) -> UfsError {
        let at = self.location();
        let what = what.to_owned();
        UfsError::InvalidArgument { at, what }
    }

    fn stalled(&self) -> UfsError {
        let what = "the store did not acknowledge the data of a resumable upload".to_owned();
        self.error(Fault::InvalidResponse(what), false)
    }

    /// Returns the error for an `object` that is not the data that was sent. It is not retried,
    /// because a retry would accept the object by its write ID.
    fn corrupt(&self, object: &Object) -> UfsError {
        let what = format!(
            "the store created an object with the wrong size ({} bytes), so it does not implement \
             resumable uploads correctly; delete the file and write it again",
            object.size
        );
        let at = self.location();
        UfsError::Failed { at, what }
    }
}

/// Removes and returns the first `length` bytes of `data`, without copying them.
fn split_front(data: &mut Vec<Bytes>, length: u64) -> Vec<Bytes> {
    let mut remaining = usize::try_from(length).unwrap_or(usize::MAX);
    let mut front = Vec::new();
    data.retain_mut(|bytes| {
        let taken = remaining.min(bytes.len());
        remaining -= taken;
        front.extend((taken > 0).then(|| bytes.split_to(taken)));
        bytes.has_remaining()
    });
    front
}
