//! What a lookup searches for, and what it returns.
//!
//! The response to a `HEAD` or `GET` of a whole key shows the object, and proves that its ancestors are
//! directories. The body of a `GET` travels with the status to the read that follows.

use std::num::NonZeroU64;
use std::ops::Range;

use arustio_client_core::fs::{FirstRead, Freshness};
use arustio_types::meta::FileStatus;
use arustio_types::{Classify as _, ErrorKind, UfsKey};
use arustio_ufs::{ObjectEntry, ReadBody, UfsError, UfsReadOptions, UnderFileSystem};
use futures::future::ready;
use futures::{StreamExt as _, TryStreamExt as _};
use parking_lot::Mutex;

/// The size of the largest body that is retained. Dropping a body wastes what the sockets have
/// buffered, up to about 5 MB, which is less than 10% of a larger one.
const MAX_RETAINED_BYTES: u64 = 64 << 20;
/// The largest offset that is sent to a store. Stores parse ranges as signed 64-bit numbers.
const MAX_OFFSET: u64 = 1 << 62;

/// What the caller of a lookup needs at its path. That selects the request for an unknown path.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Wanted {
    /// A file or a directory, which takes a `HEAD` and a `LIST`.
    Any,
    /// A file. Its own request does not find a directory that hides it.
    File(FirstRead),
}

/// The result of [`Client::find_file`](crate::Client::find_file): a status, and any data that the
/// lookup has requested from the store. It can hold a connection, so open or drop it promptly.
#[derive(Debug)]
pub struct FoundEntry {
    pub(crate) status: FileStatus,
    /// Whether the store has reported this version during the lookup.
    pub(crate) is_checked: bool,
    pub(crate) body: LookupBody,
    /// The freshness with which the first read has to look the file up again, unless it reaches the store.
    pub(crate) pending_check: Option<Freshness>,
}

impl FoundEntry {
    /// Returns the status of the entry.
    pub fn status(&self) -> &FileStatus {
        &self.status
    }

    /// Returns whether the status is current only once a read of the file has succeeded.
    #[doc(hidden)]
    pub fn is_unchecked(&self) -> bool {
        self.pending_check.is_some()
    }

    /// Accepts the version without a check, because the caller has requested exactly this one.
    #[doc(hidden)]
    pub fn skip_check(&mut self) {
        self.pending_check = None;
    }
}

impl From<FileStatus> for FoundEntry {
    fn from(status: FileStatus) -> Self {
        Self {
            status,
            is_checked: false,
            pending_check: None,
            body: LookupBody::default(),
        }
    }
}

/// The response to the `GET` of a lookup, until a read takes it.
#[derive(Debug, Default)]
pub(crate) struct LookupBody(Mutex<Option<Box<ReadBody>>>);

impl LookupBody {
    /// Returns the bytes in the response, unless it has been taken.
    pub(crate) fn range(&self) -> Option<Range<u64>> {
        Some(self.0.lock().as_ref()?.range.clone())
    }

    /// Returns `range` from the response, if that has it after at most `max_skipped` other bytes. The
    /// caller must check its version.
    pub(crate) fn take(&self, range: &Range<u64>, max_skipped: u64) -> Option<ReadBody> {
        let response = self.0.lock().take_if(|response| {
            let skipped = range.start.checked_sub(response.range.start);
            skipped.is_some_and(|it| it <= max_skipped) && range.end <= response.range.end
        })?;
        Some(narrow(*response, range.clone()))
    }
}

/// Requests the object `key` with a `GET`, or with a `HEAD` if there is no `read`. Returns `None` if
/// there is no such object.
pub(super) async fn request_object(
    ufs: &dyn UnderFileSystem,
    key: &UfsKey,
    read: Option<UfsReadOptions>,
) -> arustio_ufs::Result<Option<(ObjectEntry, LookupBody)>> {
    if let Some(options) = read {
        match ufs.read(key, options).await {
            Ok(response) => {
                let object = response.entry.clone();
                let is_retained = response.range.end - response.range.start <= MAX_RETAINED_BYTES;
                let body = is_retained.then(|| Box::new(response));
                return Ok(Some((object, LookupBody(Mutex::new(body)))));
            }
            Err(UfsError::InvalidRange { .. }) => {}
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
            Err(error) => return Err(error),
        }
    }
    let object = ufs.head(key).await?;
    Ok(object.map(|object| (object, LookupBody::default())))
}

/// Returns the read that covers `read` after a cache miss has been widened to `alignment`, or
/// `None` if it needs no bytes.
pub(super) fn read_options(read: FirstRead, alignment: u64) -> Option<UfsReadOptions> {
    let mut options = UfsReadOptions::default();
    match read {
        // With a range, S3 would omit the checksum, and reject the request for an empty object.
        FirstRead::Whole => options.is_whole = true,
        FirstRead::Range { start, end } if start < end => {
            let end = end.checked_next_multiple_of(alignment);
            let end = end.filter(|end| *end <= MAX_OFFSET).unwrap_or(u64::MAX);
            options.range = Some((start <= MAX_OFFSET).then_some(start - start % alignment)?..end);
        }
        FirstRead::Suffix(length @ 1..=MAX_OFFSET) => {
            options.suffix = NonZeroU64::new(length + (alignment - 1));
        }
        FirstRead::Unknown | FirstRead::Range { .. } | FirstRead::Suffix(_) => return None,
    }
    Some(options)
}

/// Returns `range` of `response`, which must contain it.
fn narrow(response: ReadBody, range: Range<u64>) -> ReadBody {
    if response.range == range {
        return response;
    }
    let Range { start, end } = range;
    let select = move |position: &mut u64, chunk: arustio_ufs::Result<bytes::Bytes>| {
        let offset = *position;
        let chunk = chunk.map(|chunk| {
            *position += chunk.len() as u64;
            let index = |at: u64| (at.clamp(offset, *position) - offset) as usize;
            chunk.slice(index(start)..index(end))
        });
        ready((offset < end).then_some(chunk))
    };
    let body = response.body.scan(response.range.start, select);
    ReadBody {
        body: body.try_filter(|chunk| ready(!chunk.is_empty())).boxed(),
        entry: response.entry,
        range,
    }
}
