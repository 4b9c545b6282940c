//! The contents of an object, stored as immutable, shared segments.
//!
//! A body is split into segments of [`SEGMENT_BYTES`] bytes as it arrives. A gigabyte object
//! therefore needs no contiguous memory, and a reader retains no more than it is sending. Reading,
//! slicing and concatenating share the segments without copying.
//!
//! A *hole* is a segment of zeros that shares one static buffer, so a sparse object of 100 GB takes
//! a few megabytes. Holes are not hashed, so the digest of a blob with holes is not its MD5.

use std::ops::Range;
use std::pin::Pin;
use std::sync::{Arc, LazyLock};
use std::task::{Context, Poll};

use bytes::{Bytes, BytesMut};
use futures::Stream;
use md5::{Digest, Md5};
use s3s::StdError;
use s3s::stream::{ByteStream, RemainingLength};

/// Size of a segment in bytes. It is large enough to keep a socket write full, and small enough to
/// allocate quickly.
pub(crate) const SEGMENT_BYTES: usize = 1 << 20;

/// The contents of every hole.
static ZEROS: LazyLock<Vec<u8>> = LazyLock::new(|| vec![0; SEGMENT_BYTES]);

/// An MD5 digest, from which ETags are derived.
pub(crate) type Md5Digest = [u8; 16];

/// An immutable byte sequence stored in segments. Clones share the segments.
#[derive(Clone, Debug, Default)]
pub(crate) struct Blob {
    segments: Arc<[Segment]>,
    len: u64,
}

/// One segment of a blob and its offset within the blob.
#[derive(Clone, Debug)]
struct Segment {
    start: u64,
    bytes: Bytes,
}

impl Blob {
    /// Creates a blob that shares `bytes` without copying.
    pub(crate) fn from_bytes(mut bytes: Bytes) -> Self {
        let mut segments = Vec::with_capacity(bytes.len().div_ceil(SEGMENT_BYTES));
        while bytes.len() > SEGMENT_BYTES {
            segments.push(bytes.split_to(SEGMENT_BYTES));
        }
        segments.push(bytes);
        Self::from_segments(segments)
    }

    /// Creates a blob of `len` bytes that are zero, except for `extents`: data by its offset, in
    /// ascending order and without overlaps.
    pub(crate) fn sparse(len: u64, extents: &[(u64, Bytes)]) -> Self {
        let hole = |range: Range<u64>| {
            let end = range.end;
            let starts = range.step_by(SEGMENT_BYTES);
            starts.map(move |start| {
                let len = (end - start).min(SEGMENT_BYTES as u64);
                Bytes::from_static(&ZEROS[..len as usize])
            })
        };
        let mut segments = Vec::new();
        let mut end = 0;
        for (offset, data) in extents {
            segments.extend(hole(end..*offset));
            segments.push(data.clone());
            end = offset + data.len() as u64;
        }
        segments.extend(hole(end..len));
        Self::from_segments(segments)
    }

    /// Returns the data outside the holes, by its offset.
    pub(crate) fn extents(&self) -> Vec<(u64, Bytes)> {
        let data = self.segments.iter().filter(|segment| !segment.is_hole());
        data.map(|segment| (segment.start, segment.bytes.clone()))
            .collect()
    }

    fn from_segments(segments: impl IntoIterator<Item = Bytes>) -> Self {
        let mut len = 0;
        let non_empty = segments.into_iter().filter(|bytes| !bytes.is_empty());
        let segments = non_empty
            .map(|bytes| {
                let start = len;
                len += bytes.len() as u64;
                Segment { start, bytes }
            })
            .collect();
        Self { segments, len }
    }

    /// Concatenates blobs without copying their segments.
    pub(crate) fn concat<'a>(blobs: impl IntoIterator<Item = &'a Self>) -> Self {
        let segments = blobs.into_iter().flat_map(|blob| blob.segments.iter());
        Self::from_segments(segments.map(|segment| segment.bytes.clone()))
    }

    /// Returns the blob's length in bytes.
    pub(crate) fn len(&self) -> u64 {
        self.len
    }

    /// Returns the bytes in `range`, one slice per segment. The range is clamped to the blob's
    /// length.
    pub(crate) fn segments(&self, range: Range<u64>) -> impl Iterator<Item = Bytes> + '_ {
        let end = range.end.min(self.len);
        let start = range.start.min(end);
        let first = self
            .segments
            .partition_point(|segment| segment.end() <= start);
        let overlapping = self.segments[first..].iter();
        overlapping
            .take_while(move |segment| segment.start < end)
            .map(move |segment| segment.slice(start, end))
    }

    /// Returns a blob of the bytes in `range`, without copying.
    pub(crate) fn slice(&self, range: Range<u64>) -> Self {
        Self::from_segments(self.segments(range))
    }

    /// Returns a stream of the bytes in `range`.
    pub(crate) fn stream(&self, range: Range<u64>) -> BlobStream {
        let end = range.end.min(self.len);
        BlobStream {
            next: self
                .segments
                .partition_point(|segment| segment.end() <= range.start),
            position: range.start.min(end),
            end,
            blob: self.clone(),
        }
    }

    /// Returns the contents as one contiguous buffer. Copies unless the blob has a single segment.
    pub(crate) fn to_bytes(&self) -> Bytes {
        if let [only] = &*self.segments {
            return only.bytes.clone();
        }
        let mut all = BytesMut::with_capacity(self.len as usize);
        for segment in &*self.segments {
            all.extend_from_slice(&segment.bytes);
        }
        all.freeze()
    }

    /// Computes the MD5 of the contents, yielding to other tasks after each segment.
    pub(crate) async fn md5(&self) -> Md5Digest {
        let mut digest = Md5::new();
        for segment in &*self.segments {
            segment.hash(&mut digest);
            if !segment.is_hole() {
                tokio::task::yield_now().await;
            }
        }
        digest.finalize().into()
    }

    /// Computes the MD5 of the contents without yielding.
    pub(crate) fn md5_blocking(&self) -> Md5Digest {
        let mut digest = Md5::new();
        for segment in &*self.segments {
            segment.hash(&mut digest);
        }
        digest.finalize().into()
    }
}

impl Segment {
    fn is_hole(&self) -> bool {
        ZEROS.as_ptr_range().contains(&self.bytes.as_ptr())
    }

    /// Adds the segment's data to `digest`, or only its length if it is a hole.
    fn hash(&self, digest: &mut Md5) {
        if self.is_hole() {
            digest.update(self.bytes.len().to_le_bytes());
        } else {
            digest.update(&self.bytes);
        }
    }

    fn end(&self) -> u64 {
        self.start + self.bytes.len() as u64
    }

    /// Returns the part of this segment that is within `start..end`, where both are offsets in the
    /// blob.
    fn slice(&self, start: u64, end: u64) -> Bytes {
        let from = start.saturating_sub(self.start) as usize;
        let to = (end.min(self.end()) - self.start) as usize;
        self.bytes.slice(from..to)
    }
}

/// A stream over a byte range of a blob, used as a response body.
#[derive(Debug)]
pub(crate) struct BlobStream {
    blob: Blob,
    next: usize,
    position: u64,
    end: u64,
}

impl Stream for BlobStream {
    type Item = Result<Bytes, StdError>;

    fn poll_next(mut self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        if self.position >= self.end {
            return Poll::Ready(None);
        }
        let bytes = self.blob.segments[self.next].slice(self.position, self.end);
        self.next += 1;
        self.position += bytes.len() as u64;
        Poll::Ready(Some(Ok(bytes)))
    }
}

impl ByteStream for BlobStream {
    fn remaining_length(&self) -> RemainingLength {
        RemainingLength::new_exact((self.end - self.position) as usize)
    }
}

/// Collects a request body into a blob and computes its MD5 incrementally.
#[derive(Debug)]
pub(crate) struct BlobWriter {
    segments: Vec<Bytes>,
    tail: BytesMut,
    digest: Md5,
    len: u64,
    expected: u64,
}

impl BlobWriter {
    /// Creates a writer. `expected` is a length hint in bytes; the writer never allocates more than
    /// one segment ahead.
    pub(crate) fn new(expected: u64) -> Self {
        Self {
            segments: Vec::new(),
            tail: BytesMut::new(),
            digest: Md5::new(),
            len: 0,
            expected,
        }
    }

    /// Appends `data` to the blob.
    pub(crate) fn push(&mut self, mut data: &[u8]) {
        self.digest.update(data);
        while !data.is_empty() {
            if self.tail.capacity() == 0 {
                self.tail.reserve(self.next_capacity());
            }
            let (head, rest) = data.split_at(data.len().min(SEGMENT_BYTES - self.tail.len()));
            self.tail.extend_from_slice(head);
            self.len += head.len() as u64;
            data = rest;
            if self.tail.len() == SEGMENT_BYTES {
                self.finish_segment();
            }
        }
    }

    fn next_capacity(&self) -> usize {
        let remaining = self.expected.saturating_sub(self.len);
        remaining.clamp(64, SEGMENT_BYTES as u64) as usize
    }

    fn finish_segment(&mut self) {
        self.segments.push(std::mem::take(&mut self.tail).freeze());
    }

    /// Returns the number of bytes written so far.
    pub(crate) fn len(&self) -> u64 {
        self.len
    }

    /// Returns the finished blob and its MD5.
    pub(crate) fn finish(mut self) -> (Blob, Md5Digest) {
        self.finish_segment();
        (
            Blob::from_segments(self.segments),
            self.digest.finalize().into(),
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn bytes(len: usize) -> Vec<u8> {
        (0..len).map(|i| (i * 31 + i / 251) as u8).collect()
    }

    fn read(blob: &Blob, range: Range<u64>) -> Vec<u8> {
        blob.segments(range)
            .flat_map(|segment| segment.to_vec())
            .collect()
    }

    #[test]
    fn ranges_across_segment_boundaries_match_the_original_bytes() {
        let all = bytes(2 * SEGMENT_BYTES + 17);
        let mut writer = BlobWriter::new(0);
        for part in all.chunks(70_001) {
            writer.push(part);
        }
        let (blob, md5) = writer.finish();
        assert_eq!(blob.len(), all.len() as u64);
        assert_eq!(md5, blob.md5_blocking());
        let edges = [
            0,
            1,
            SEGMENT_BYTES - 1,
            SEGMENT_BYTES,
            SEGMENT_BYTES + 1,
            2 * SEGMENT_BYTES,
            all.len(),
        ];
        for start in edges {
            for end in edges.into_iter().filter(|end| *end >= start) {
                let range = start as u64..end as u64;
                assert_eq!(read(&blob, range.clone()), &all[start..end]);
                assert_eq!(blob.slice(range).to_bytes(), &all[start..end]);
            }
        }
    }

    #[test]
    fn concatenated_blobs_read_as_one() {
        let all = bytes(SEGMENT_BYTES + 5);
        let left = Blob::from_bytes(Bytes::copy_from_slice(&all[..7]));
        let right = Blob::from_bytes(Bytes::copy_from_slice(&all[7..]));
        let joined = Blob::concat([&left, &Blob::default(), &right]);
        assert_eq!(joined.to_bytes(), &all[..]);
        assert_eq!(read(&joined, 5..9), &all[5..9]);
    }
}
