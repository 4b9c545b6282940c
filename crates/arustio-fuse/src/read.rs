//! Bytes of a file that nobody writes here.
//!
//! The kernel reads a file in order by several requests at a time, which arrive in almost that order. A
//! stream of the client reads ahead of them; a window of it is kept, so that a request which comes a
//! little late finds its bytes. Everything else is a read of its own.
//!
//! A small file is fetched whole while it is opened. So nobody is surprised in the middle of one that
//! somebody else replaces, and the first `read` finds its bytes here.

use std::collections::VecDeque;
use std::fmt;
use std::ops::Range;
use std::sync::Arc;

use arustio_client::{FileReader, FsError};
use arustio_types::FsPath;
use bytes::Bytes;
use futures::StreamExt as _;
use futures::stream::BoxStream;
use tokio::sync::{Mutex, OwnedSemaphorePermit};

use crate::whole::{Filling, WholeFiles};

/// Files up to here are fetched while they are opened.
pub(crate) const SMALL: u64 = 1 << 20;
/// How far a request may lie ahead of the ones before it and still belong to a read in order.
const AHEAD: u64 = 4 << 20;
/// What is kept for requests that come late.
const BEHIND: u64 = 2 << 20;

/// An open version of a file.
#[derive(Debug)]
pub(crate) struct Reader {
    source: Box<dyn FileReader>,
    whole: Option<Whole>,
    window: Mutex<Window>,
    /// Where files go that are read from beginning to end.
    keeper: Option<Arc<WholeFiles>>,
}

#[derive(Debug)]
struct Whole {
    bytes: Bytes,
    _share: OwnedSemaphorePermit,
}

#[derive(Default)]
struct Window {
    stream: Option<BoxStream<'static, Result<Bytes, FsError>>>,
    pieces: VecDeque<(u64, Bytes)>,
    /// Where the stream goes on.
    end: u64,
    /// Where the last read ended.
    expected: u64,
    /// Takes all that the stream brings, from the beginning of the file on.
    filling: Option<Filling>,
}

impl Reader {
    /// Reads by request.
    pub(crate) fn new(source: Box<dyn FileReader>) -> Self {
        Self {
            source,
            whole: None,
            window: Mutex::default(),
            keeper: None,
        }
    }

    /// Keeps the file on the local disk, if it is read from beginning to end.
    pub(crate) fn kept_in(mut self, keeper: &Arc<WholeFiles>) -> Self {
        self.keeper = Some(Arc::clone(keeper));
        self
    }

    /// The name by which it was opened.
    pub(crate) fn path(&self) -> FsPath {
        self.source.status().path.clone()
    }

    /// Whether the store was asked for any of its bytes, and not only because a node was late.
    pub(crate) fn was_cold(&self) -> bool {
        let stats = self.source.stats();
        stats.ufs_bytes > 0 && stats.hedges == 0
    }

    /// Begins to keep what a stream from the beginning brings.
    fn fill(&self) -> Option<Filling> {
        let status = self.source.status();
        self.keeper
            .as_ref()?
            .fill(status.content_id()?, status.size)
    }

    /// Fetches all of a small file now. It counts against `share` as long as it is open.
    pub(crate) async fn whole(
        source: Box<dyn FileReader>,
        share: OwnedSemaphorePermit,
    ) -> Result<Self, FsError> {
        let length = usize::try_from(source.status().size).unwrap_or(usize::MAX);
        let bytes = source.read_at(0, length).await?;
        let mut reader = Self::new(source);
        reader.whole = Some(Whole {
            bytes,
            _share: share,
        });
        Ok(reader)
    }

    /// The bytes of a range; fewer only at the end of the file.
    pub(crate) async fn read(&self, offset: u64, length: usize) -> Result<Vec<Bytes>, FsError> {
        let size = self.source.status().size;
        let end = offset.saturating_add(length as u64).min(size);
        let range = offset.min(end)..end;
        if range.is_empty() {
            return Ok(Vec::new());
        }
        if let Some(whole) = &self.whole {
            // A file on this machine is never larger than its address space.
            return Ok(vec![
                whole.bytes.slice(range.start as usize..range.end as usize),
            ]);
        }
        let mut window = self.window.lock().await;
        if !window.reaches(&range) {
            let in_order = range.start == window.expected;
            window.expected = range.end;
            if !in_order {
                drop(window);
                return Ok(vec![self.source.read_at(offset, length).await?]);
            }
            *window = Window {
                stream: Some(self.source.stream(range.start..size)),
                end: range.start,
                filling: (range.start == 0).then(|| self.fill()).flatten(),
                ..Window::default()
            };
        }
        window.read(range).await
    }
}

impl Window {
    /// Whether a range lies in the window, or so little ahead that the stream will soon be there.
    fn reaches(&self, range: &Range<u64>) -> bool {
        let begin = self.pieces.front().map_or(self.end, |(at, _)| *at);
        self.stream.is_some() && begin <= range.start && range.start <= self.end + AHEAD
    }

    async fn read(&mut self, range: Range<u64>) -> Result<Vec<Bytes>, FsError> {
        while self.end < range.end {
            let next = match &mut self.stream {
                Some(stream) => stream.next().await,
                None => None,
            };
            match next {
                Some(Ok(piece)) => {
                    let at = self.end;
                    self.end += piece.len() as u64;
                    if let Some(mut filling) = self.filling.take()
                        && filling.write(piece.clone()).await
                    {
                        self.filling = Some(filling);
                    }
                    self.pieces.push_back((at, piece));
                }
                Some(Err(error)) => {
                    *self = Self::default();
                    return Err(error);
                }
                None => break,
            }
        }
        self.expected = self.expected.max(range.end);
        let found = self.pieces.iter().filter_map(|(at, piece)| {
            let from = range.start.max(*at);
            let to = range.end.min(at + piece.len() as u64);
            (from < to).then(|| piece.slice((from - at) as usize..(to - at) as usize))
        });
        let found = found.collect();
        let keep = range.start.saturating_sub(BEHIND);
        while self
            .pieces
            .front()
            .is_some_and(|(at, piece)| at + piece.len() as u64 <= keep)
        {
            self.pieces.pop_front();
        }
        Ok(found)
    }
}

impl fmt::Debug for Window {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Window")
            .field("end", &self.end)
            .field("expected", &self.expected)
            .finish_non_exhaustive()
    }
}
