//! Reads one stored version of a file, and can copy it into the read cache if it is read completely.
//!
//! The client library reads ahead. The start of the file and the data of the copy are charged to the
//! mount's memory budget, and [`Reader::release_idle`] frees them if the reader is not in use.

mod copy;
mod pattern;

use std::ops::Range;
use std::sync::Arc;

use arustio_client::{FileReader, FsError};
use arustio_types::meta::FileStatus;
use bytes::Bytes;
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::budget::{Budget, Reservation};
use crate::read_cache::{FileKey, ReadCache};
use copy::CacheCopy;
pub(crate) use pattern::{PageCacheFiles, ReadPattern};

/// Files up to this size are fetched completely when they are opened, and are not copied to disk.
pub(crate) const SMALL_FILE_BYTES: u64 = 1 << 20;
/// The prefix of a larger file that is fetched when it is opened.
const HEAD_BYTES: u64 = 128 << 10;

/// A reader of one version, shared by all handles of an inode.
#[derive(Debug)]
pub(crate) struct Reader {
    source: Box<dyn FileReader>,
    pub(crate) version: Arc<FileStatus>,
    memory: Arc<Budget>,
    /// The cache that receives a copy of the file, if any.
    cache: Option<Arc<ReadCache>>,
    state: Mutex<State>,
}

#[derive(Debug)]
struct State {
    head: Option<(Bytes, Reservation)>,
    copy: Option<CacheCopy>,
    last_used: Instant,
}

impl Reader {
    pub(crate) fn new(
        source: Box<dyn FileReader>,
        memory: Arc<Budget>,
        cache: Option<Arc<ReadCache>>,
    ) -> Self {
        Self {
            version: source.provisional_status(),
            source,
            memory,
            cache,
            state: Mutex::new(State {
                head: None,
                copy: None,
                last_used: Instant::now(),
            }),
        }
    }

    /// Fetches a small file, or the start of a large one. This lets `open` detect that the version was
    /// replaced, while the kernel can still retry with the new one.
    pub(crate) async fn fetch_head(&self) -> Result<(), FsError> {
        if self.state.lock().head.is_some() {
            return Ok(());
        }
        let length = match self.version.size {
            size @ ..=SMALL_FILE_BYTES => size,
            _ => HEAD_BYTES,
        };
        let bytes = self.source.peek(length as usize).await?;
        let memory = self.memory.try_reserve(length);
        self.state.lock().head = memory.map(|memory| (bytes, memory));
        Ok(())
    }

    /// Reads `range`, which must not be empty and must end within the file.
    pub(crate) async fn read(&self, range: Range<u64>) -> Result<Vec<Bytes>, FsError> {
        self.keep_version();
        let length = (range.end - range.start) as usize;
        let buffers = match self.start_read(&range) {
            Some(bytes) => {
                self.source.consume(length);
                vec![bytes]
            }
            None => self.source.read_buffers_at(range.start, length).await?,
        };
        if let Some(cache) = &self.cache {
            let mut state = self.state.lock();
            let copy = state.copy.take();
            state.copy = copy.and_then(|copy| copy.add(range.start, &buffers, cache, &self.memory));
        }
        Ok(buffers)
    }

    /// Streams `range` without buffering it in this reader.
    pub(crate) fn stream(
        &self,
        range: Range<u64>,
    ) -> futures::stream::BoxStream<'static, Result<Bytes, FsError>> {
        self.keep_version();
        self.source.stream(range)
    }

    /// Lets the source continue with a replaced version. Only `fetch_head` has to fail instead.
    fn keep_version(&self) {
        self.source.status();
    }

    /// Frees this reader's buffers if it has had no read since `instant`.
    pub(crate) fn release_idle(&self, instant: Instant) {
        let mut state = self.state.lock();
        if state.last_used < instant {
            state.copy = None;
            // A small file stays readable after another host replaces it, while memory lasts.
            let is_tight = self.memory.available() < self.memory.limit() / 2;
            if is_tight || self.version.size > SMALL_FILE_BYTES {
                state.head = None;
            }
        }
    }

    /// Records a read of `range`. Returns its bytes if they were fetched when the file was opened.
    fn start_read(&self, range: &Range<u64>) -> Option<Bytes> {
        let mut state = self.state.lock();
        let now = Instant::now();
        let size = self.version.size;
        state.last_used = now;
        let is_copied = self.cache.is_some() && size > SMALL_FILE_BYTES;
        if is_copied && range.start == 0 && state.copy.is_none() {
            state.copy = Some(CacheCopy::new(
                FileKey::of(&self.version),
                size,
                &self.memory,
            ));
        }
        let (head, _) = state.head.as_ref()?;
        (range.end <= head.len() as u64)
            .then(|| head.slice(range.start as usize..range.end as usize))
    }
}
