//! Reads objects.
//!
//! The metadata and the preconditions of a result must describe the version whose bytes it returns.
//! So the first bytes are read before the call returns, and if their version no longer exists, the
//! request starts again with the current one.

use std::ops::Range;
use std::sync::Arc;

use arustio_client_core::error::{Result, not_found};
use arustio_client_core::fs::LookupUse;
use arustio_client_core::fs::{FileReader, FileSystem as _, FirstRead, OpenOptions, StatOptions};
use arustio_types::meta::FileStatus;
use arustio_types::{ErrorKind, ObjectHeaders};
use bytes::Bytes;
use futures::stream::{self, BoxStream};
use futures::{StreamExt as _, TryStreamExt as _};
use object_store::path::Path;
use object_store::{
    Error, Extensions, GetOptions, GetRange, GetResult, GetResultPayload, coalesce_ranges,
};

use super::attributes::from_headers;
use super::error::{generic_error, is_absent, read_error};
use super::{ArustioStore, MAX_LOOKUPS, object_meta};
use crate::sync::found::FoundEntry;

/// A range of up to this many bytes is read in one piece. A longer one is streamed with read-ahead.
const MAX_BUFFERED_BYTES: u64 = 4 << 20;
/// Ranges that are at most this many bytes apart are read together. This is the default of
/// `read.min_fetch`, so a cache miss would fetch the gap anyway.
const MAX_COALESCED_GAP_BYTES: u64 = 256 << 10;

impl ArustioStore {
    pub(super) async fn get_object(
        &self,
        key: &Path,
        options: &GetOptions,
    ) -> object_store::Result<GetResult> {
        if options.version.is_some() {
            let source = "Arustio has no object versions; use `if_match` with an ETag".into();
            return Err(Error::NotSupported { source });
        }
        let select = |status: &FileStatus| -> object_store::Result<_> {
            let meta = object_meta(key.clone(), status);
            options.check_preconditions(&meta)?;
            let range = match &options.range {
                Some(range) => range.as_range(meta.size).map_err(generic_error)?,
                None => 0..meta.size,
            };
            Ok((meta, range))
        };
        let get = |found: FoundEntry| async move {
            let status = found.status().clone();
            let selected = select(&status);
            let read = async {
                let body = match &selected {
                    Ok((_, range)) if !options.head => {
                        self.start_body(found, range.clone()).await?
                    }
                    _ => stream::empty().boxed(),
                };
                Ok((body, self.headers_of(status).await?))
            };
            let (body, headers) = match read.await {
                Ok(read) => read,
                Err(error) => return Ok(Err(error)),
            };
            let (meta, range) = selected?;
            let attributes = from_headers(headers);
            let key = key.clone();
            Ok(Ok(GetResult {
                payload: GetResultPayload::Stream(
                    body.map_err(move |error| read_error(&key, error)).boxed(),
                ),
                meta,
                range,
                attributes,
                extensions: Extensions::new(),
            }))
        };
        let lookup = StatOptions::new().resolve_headers(true);
        let lookup = lookup.defer_to_read(!options.head);
        self.read_current_version(key, lookup, first_read(options), get)
            .await
    }

    pub(super) async fn get_object_ranges(
        &self,
        key: &Path,
        ranges: &[Range<u64>],
    ) -> object_store::Result<Vec<Bytes>> {
        let get = |found: FoundEntry| async move {
            let status = found.status;
            let mut clamped = Vec::with_capacity(ranges.len());
            for range in ranges {
                // The S3 backend accepts an empty range here, although not in `get_opts`.
                if range.start == range.end && range.end <= status.size {
                    clamped.push(range.clone());
                    continue;
                }
                let range = GetRange::Bounded(range.clone()).as_range(status.size);
                clamped.push(range.map_err(generic_error)?);
            }
            Ok(self.read_ranges(status, &clamped).await)
        };
        let mut lookup = StatOptions::new();
        if ranges.iter().all(|range| range.start > 0) {
            lookup.usage = LookupUse::MiddleRanges;
        }
        self.read_current_version(key, lookup, FirstRead::Unknown, get)
            .await
    }

    /// Looks up `key` and calls `read` with its status, until the version that was found can be
    /// read. `read` returns an outer error for a request that does not apply to that version, and an
    /// inner error for a failed read.
    async fn read_current_version<T, F>(
        &self,
        key: &Path,
        mut lookup: StatOptions,
        first_read: FirstRead,
        read: impl Fn(FoundEntry) -> F,
    ) -> object_store::Result<T>
    where
        F: Future<Output = object_store::Result<Result<T>>>,
    {
        let path = self.path_of(key)?;
        let mut lookups = 0;
        if first_read != FirstRead::Unknown {
            lookup.usage = LookupUse::Open;
            lookup.defers_check = true;
        }
        loop {
            // A read that has failed with `Stale` has refreshed the entry.
            let found = match self
                .client
                .find_file(&path, lookup.clone(), first_read)
                .await
            {
                Ok(found) if found.status().is_dir() => Err(not_found(&path)),
                Err(error) if is_absent(&error) => Err(not_found(&path)),
                found => found,
            };
            lookups += 1;
            let found = found.map_err(|error| read_error(key, error))?;
            let is_unchecked = found.is_unchecked();
            let result = match read(found).await {
                // The request may apply to the current version.
                Err(_) if is_unchecked => {
                    lookup.defers_check = false;
                    continue;
                }
                result => result?,
            };
            match result {
                Err(error) if error.kind() == ErrorKind::Stale && lookups < MAX_LOOKUPS => {}
                result => return result.map_err(|error| read_error(key, error)),
            }
        }
    }

    /// Returns the headers of the version `status`. After a read, that needs no store request.
    async fn headers_of(&self, status: FileStatus) -> Result<ObjectHeaders> {
        let mut status = Arc::new(status);
        if status.headers.is_none() {
            let options = OpenOptions::new().version(Arc::clone(&status));
            let open = self
                .client
                .open_with(&status.path, options.resolve_headers(true));
            status = open.await?.status();
        }
        Ok(status.headers.as_deref().cloned().unwrap_or_default())
    }

    /// Reads the first bytes of `range`, and returns a stream of the whole range.
    async fn start_body(
        &self,
        found: FoundEntry,
        range: Range<u64>,
    ) -> Result<BoxStream<'static, Result<Bytes>>> {
        let reader = self.client.open_found(found, OpenOptions::new()).await?;
        if range.end - range.start <= MAX_BUFFERED_BYTES {
            let bytes = read_range(&*reader, range).await?;
            return Ok(stream::iter([Ok(bytes)]).boxed());
        }
        let mut rest = reader.stream(range).fuse();
        let first = rest.try_next().await?;
        Ok(stream::iter(first.map(Ok)).chain(rest).boxed())
    }

    async fn read_ranges(&self, status: FileStatus, ranges: &[Range<u64>]) -> Result<Vec<Bytes>> {
        // Each range has its own handle, so that nothing is read ahead of adjacent ranges.
        let status = &status;
        let read = |range| async move {
            let reader = self
                .client
                .open_found(status.clone().into(), OpenOptions::new())
                .await?;
            read_range(&*reader, range).await
        };
        coalesce_ranges(ranges, read, MAX_COALESCED_GAP_BYTES).await
    }
}

/// Returns the bytes that a request needs.
fn first_read(options: &GetOptions) -> FirstRead {
    match options.range {
        _ if options.head => FirstRead::Unknown,
        None => FirstRead::Whole,
        Some(GetRange::Bounded(Range { start, end })) => FirstRead::Range { start, end },
        Some(GetRange::Offset(start)) => FirstRead::Range {
            start,
            end: u64::MAX,
        },
        Some(GetRange::Suffix(length)) => FirstRead::Suffix(length),
    }
}

async fn read_range(reader: &dyn FileReader, range: Range<u64>) -> Result<Bytes> {
    let length = usize::try_from(range.end - range.start).unwrap_or(usize::MAX);
    reader.read_at(range.start, length).await
}
