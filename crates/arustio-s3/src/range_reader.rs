//! Reads a range of a file in windows whose memory counts against the endpoint's read budget.
//!
//! The client library bounds read-ahead, but always fetches a stream's next segment of up to
//! 16 MiB. A thousand slow readers would hold a thousand segments. Here, windows shrink as the
//! budget fills up, to a size that needs no reservation (S4).

use std::collections::VecDeque;
use std::ops::Range;
use std::sync::Arc;

use arustio_client::{ErrorKind, FileReader, FsError, Result};
use bytes::Bytes;
use futures::stream::try_unfold;
use futures::{StreamExt as _, TryStreamExt as _};
use tokio_util::task::AbortOnDropHandle;

use crate::budget::{Budget, Reservation};
use crate::context::DataStream;
use crate::error::from_fs;

/// The largest window, which is the size of a store request of the client library.
const MAX_WINDOW_BYTES: u64 = 8 << 20;
/// The size of a window without a reservation.
const MIN_WINDOW_BYTES: u64 = 128 << 10;
/// A window takes at most this fraction of the available budget, which leaves some for others.
const BUDGET_DIVISOR: u64 = 8;
/// The maximum number of windows that are read while an earlier one is being sent.
const MAX_WINDOWS_AHEAD: usize = 3;

/// Returns the bytes of a range in order.
pub(crate) struct RangeReader {
    reader: Arc<dyn FileReader>,
    budget: Budget,
    /// The part of the range that no window covers yet.
    rest: Range<u64>,
    ready: VecDeque<Bytes>,
    ahead: VecDeque<AbortOnDropHandle<Result<VecDeque<Bytes>>>>,
}

impl RangeReader {
    /// Reads the first window of `range`, which must be within the file.
    pub(crate) async fn start(
        reader: Arc<dyn FileReader>,
        range: Range<u64>,
        budget: Budget,
    ) -> Result<Self> {
        let mut this = Self {
            reader,
            budget,
            rest: range,
            ready: VecDeque::new(),
            ahead: VecDeque::new(),
        };
        if !this.rest.is_empty() {
            this.ready = this.next_window().await?;
        }
        Ok(this)
    }

    /// Returns the data as a stream. Dropping it cancels the reads in progress.
    pub(crate) fn into_stream(self) -> DataStream {
        let step = |mut this: Self| async move {
            let bytes = this.next().await.map_err(from_fs)?;
            Ok(bytes.map(|bytes| (bytes, this)))
        };
        try_unfold(self, step).boxed()
    }

    async fn next(&mut self) -> Result<Option<Bytes>> {
        loop {
            while self.ahead.len() < MAX_WINDOWS_AHEAD
                && !self.rest.is_empty()
                && self.budget.available() > self.budget.capacity() / 2
            {
                let task = tokio::spawn(self.next_window());
                self.ahead.push_back(AbortOnDropHandle::new(task));
            }
            if let Some(bytes) = self.ready.pop_front() {
                return Ok(Some(bytes));
            }
            self.ready = match self.ahead.pop_front() {
                Some(task) => task.await.map_err(|error| {
                    FsError::new(ErrorKind::Closed, format!("the read was stopped: {error}"))
                })??,
                None if self.rest.is_empty() => return Ok(None),
                None => self.next_window().await?,
            };
        }
    }

    /// Reserves memory for the next window, and returns the future that reads it.
    fn next_window(&mut self) -> impl Future<Output = Result<VecDeque<Bytes>>> + Send + use<> {
        let left = self.rest.end - self.rest.start;
        let share = self.budget.available() / BUDGET_DIVISOR / MIN_WINDOW_BYTES * MIN_WINDOW_BYTES;
        let wanted = left.min(share).min(MAX_WINDOW_BYTES);
        let reserved = (wanted > MIN_WINDOW_BYTES).then(|| self.budget.try_reserve(wanted));
        let (length, reservation) = match reserved.flatten() {
            Some(reservation) => (wanted, reservation),
            None => (left.min(MIN_WINDOW_BYTES), Reservation::default()),
        };
        let reader = Arc::clone(&self.reader);
        let start = self.rest.start;
        self.rest.start += length;
        async move {
            if length <= MIN_WINDOW_BYTES {
                // Unlike a stream, this spawns no task.
                return Ok([reader.read_at(start, length as usize).await?].into());
            }
            let pieces = reader.stream(start..start + length);
            let pieces = pieces.map_ok(move |bytes| reservation.attach(bytes));
            pieces.try_collect().await
        }
    }
}
