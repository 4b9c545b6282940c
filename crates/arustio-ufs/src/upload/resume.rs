//! Multipart uploads that outlive the process that started them.
//!
//! The store holds all state of such an upload, so any client that knows its key and ID can add
//! parts and complete it.

use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock};
use std::{fmt, io};

use arustio_types::{ChecksumAlgorithm, StorageAttributes, Timestamp};
use async_trait::async_trait;
use bytes::Bytes;
use futures::stream::{BoxStream, try_unfold};
use futures::{Stream as _, StreamExt as _, TryStreamExt as _};

use super::CompleteOptions;
use crate::error::{KeyLocation, Result, UfsError};
use crate::write::{Payload, Written};

/// A handle to a multipart upload that was started with
/// [`begin_upload`](crate::UnderFileSystem::begin_upload) and then
/// [detached](crate::Upload::detach).
///
/// # Contract
///
/// *Parts* are numbered from 1, and may have gaps. They may arrive in any order, concurrently and
/// through different handles. A part is stored atomically, and is durable on return.
///
/// *Visibility.* Nothing is visible until [`complete`](Self::complete) has returned. If it fails
/// its precondition or a part is invalid, the upload is unchanged and can still be completed.
///
/// *Cancellation.* Dropping the handle does not abort the upload. Dropping the future of
/// [`stream_part`](Self::stream_part) stores the whole part or nothing.
///
/// *Errors.* Every method fails with `NotFound` if the upload was completed or aborted. The retry
/// layer reports that as [`UfsError::UploadGone`]. After [`UfsError::PartsDiscarded`], the caller
/// must select the parts again.
#[async_trait]
pub trait ResumedUpload: Send + Sync + fmt::Debug {
    /// Stores `body` as part `number`, replacing any earlier part with that number. Only a body of
    /// a single chunk can be retried. If `body` fails, nothing is stored or replaced. A part that
    /// is corrupted in transit fails the call, but may be listed until it is sent again.
    async fn stream_part(&self, number: u32, body: PartBody) -> Result<PartInfo>;

    /// Returns the stored parts, sorted by number.
    async fn list_parts(&self) -> Result<Vec<PartInfo>>;

    /// Chooses the parts that [`complete`](Self::complete) joins, by number and ETag, and returns
    /// their total size in bytes. A store that has to copy the parts does that now, because this
    /// call has no deadline.
    ///
    /// Fails with `InvalidArgument` if `parts` is empty, is not in ascending order, or names a part
    /// that the store does not have.
    async fn select_parts(&self, parts: &[(u32, String)]) -> Result<u64>;

    /// Selects `parts` like [`select_parts`](Self::select_parts). `stored` is what this upload's
    /// [`list_parts`](Self::list_parts) or [`stream_part`](Self::stream_part) have returned, which
    /// saves a listing if the store checks the ETags again at the completion.
    async fn select_known_parts(
        &self,
        parts: &[(u32, String)],
        _stored: &[PartInfo],
    ) -> Result<u64> {
        self.select_parts(parts).await
    }

    /// Creates the object from the selected parts atomically, and discards all other parts.
    async fn complete(&self, options: CompleteOptions) -> Result<Written>;
}

/// A stored part of a multipart upload.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PartInfo {
    /// The part's number, counted from 1.
    pub number: u32,
    /// The store's identifier of the part's data, without quotes.
    pub etag: String,
    /// The part's size in bytes.
    pub size: u64,
    /// When the part was stored, by the store's clock.
    pub modified: Timestamp,
    /// The encryption and the checksum, as far as the store's response shows them.
    pub storage: StorageAttributes,
}

/// The data of a streamed part, which must have exactly the declared length.
///
/// A store accepts a part as soon as it has received that many bytes. The last chunk is therefore
/// withheld until the source has ended, so that the source can still fail, for example on a
/// checksum that follows the data.
#[derive(derive_more::Debug)]
#[debug("PartBody({length} bytes)")]
pub struct PartBody {
    length: u64,
    source: BoxStream<'static, io::Result<Bytes>>,
    /// The checksum algorithm with which the upload was started.
    pub checksum_algorithm: Option<ChecksumAlgorithm>,
}

impl PartBody {
    /// Creates the body of a part of `length` bytes.
    pub fn new(length: u64, source: BoxStream<'static, io::Result<Bytes>>) -> Self {
        Self {
            length,
            source,
            checksum_algorithm: None,
        }
    }

    /// Returns the declared length in bytes.
    pub fn length(&self) -> u64 {
        self.length
    }

    /// Returns all data without consuming it, if the source's size hint is a single chunk. Only
    /// such a part can have a checksum in a header.
    pub async fn peek_single_chunk(&mut self) -> Option<Payload> {
        if self.source.size_hint() != (1, Some(1)) {
            return None;
        }
        let chunk = self.source.next().await;
        let data = chunk.as_ref().and_then(|it| it.as_ref().ok()).cloned();
        self.source = futures::stream::iter(chunk).boxed();
        data.map(Payload::from)
    }

    /// Returns the data as a stream that yields all of it or fails with `InvalidArgument`. The
    /// second value receives a copy of that error, for callers that give the stream away.
    pub(crate) fn into_chunks(
        self,
        at: KeyLocation,
    ) -> (BoxStream<'static, Result<Bytes>>, Arc<OnceLock<UfsError>>) {
        let chunks = try_unfold(Some(self), |body| async {
            let Some(mut body) = body else {
                return Ok(None);
            };
            let chunk = body.next_chunk().await?;
            Ok(Some((chunk, (body.length > 0).then_some(body))))
        });
        let failure = Arc::new(OnceLock::new());
        let slot = Arc::clone(&failure);
        let chunks = chunks.map_err(move |error: io::Error| {
            let what = format!("the part was not stored, because reading its data failed: {error}");
            let at = at.clone();
            slot.get_or_init(|| UfsError::InvalidArgument { at, what })
                .clone()
        });
        (chunks.boxed(), failure)
    }

    /// Returns the next chunk, and deducts it from `length`. Returns the last one only after the
    /// source has ended.
    async fn next_chunk(&mut self) -> io::Result<Bytes> {
        let too_long = || io::Error::other("it is longer than its declared length");
        let chunk = match self.source.try_next().await? {
            Some(chunk) => chunk,
            None if self.length == 0 => return Ok(Bytes::new()),
            None => return Err(io::Error::other("it is shorter than its declared length")),
        };
        let remaining = self.length.checked_sub(chunk.len() as u64);
        self.length = remaining.ok_or_else(too_long)?;
        if self.length == 0 {
            while let Some(extra) = self.source.try_next().await? {
                if !extra.is_empty() {
                    return Err(too_long());
                }
            }
        }
        Ok(chunk)
    }
}

/// Checks the `selected` parts against the `stored` ones, as
/// [`select_parts`](ResumedUpload::select_parts) requires, and returns their total size in bytes.
pub(crate) fn selected_size(
    at: &KeyLocation,
    stored: &[PartInfo],
    selected: &[(u32, String)],
) -> Result<u64> {
    if selected.is_empty() || !selected.is_sorted_by(|first, second| first.0 < second.0) {
        return Err(UfsError::InvalidArgument {
            at: at.clone(),
            what: "specify at least one part, in ascending order of part numbers".to_owned(),
        });
    }
    let stored = stored.iter().map(|part| ((part.number, &part.etag), part));
    let stored = BTreeMap::from_iter(stored);
    selected.iter().try_fold(0u64, |total, (number, etag)| {
        let part = stored.get(&(*number, etag));
        let part = part.ok_or_else(|| invalid_part(at, *number))?;
        Ok(total.saturating_add(part.size))
    })
}

/// Fails unless the ascending `numbers` of an upload's parts count from 1 without a gap.
pub(crate) fn check_no_gap<'a>(
    at: &KeyLocation,
    numbers: impl Iterator<Item = &'a u32>,
) -> Result<()> {
    let gap = (1..).zip(numbers).find(|(want, have)| want != *have);
    gap.map_or(Ok(()), |(missing, _)| Err(invalid_part(at, missing)))
}

/// Returns the error for a selected part that is missing or was replaced.
pub(crate) fn invalid_part(at: &KeyLocation, number: u32) -> UfsError {
    UfsError::InvalidArgument {
        at: at.clone(),
        what: format!("part {number} is missing or has another ETag; upload it again"),
    }
}

/// Returns the error for completing an upload before its parts have been selected.
pub(crate) fn nothing_selected(at: KeyLocation) -> UfsError {
    let what = "no parts are selected; call `select_parts` first".to_owned();
    UfsError::InvalidArgument { at, what }
}
