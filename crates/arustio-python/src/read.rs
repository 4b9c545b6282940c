//! Reads into Python objects. Workers fetch the data, and the calling thread copies it once, from
//! the client's buffers or the cache's shared memory to its destination.

use std::collections::VecDeque;
use std::ops::Range;
use std::sync::Arc;
use std::task::Poll;

use arustio_client::{
    Bytes, Client, ErrorKind, FileReader, FileStatus, FileSystem as _, FirstRead, FsError, FsPath,
    OpenOptions,
};
use futures::stream::{self, BoxStream};
use futures::{FutureExt as _, Stream, StreamExt as _, TryStreamExt as _};
use pyo3::buffer::PyBuffer;
use pyo3::prelude::*;

use crate::buffer::{Destination, NewBytes};
use crate::convert::{Info, info, parse};
use crate::error::os_error;
use crate::runtime::{GilCell, Pipe, Runtime, wait};

/// The most bytes that are copied with the GIL held. Taking it back can cost 5 ms, Python's switch
/// interval, if another thread is busy.
const MAX_GIL_COPY_BYTES: usize = 256 << 10;
/// The most bytes that are copied between two checks for signals.
const MAX_COPY_STEP_BYTES: usize = 32 << 20;
/// The most chunks that wait for the caller. A chunk is at most one block or one store request.
pub(crate) const MAX_QUEUED_CHUNKS: usize = 4;
/// A file of up to this size is fetched when its status is first requested.
const SMALL_FILE_BYTES: u64 = 2 << 20;
/// A longer read is copied while it arrives, so that it is not in memory twice.
const MAX_BUFFERED_READ_BYTES: u64 = 16 << 20;
/// The number of results that are converted per acquisition of the GIL.
const RESULTS_PER_BATCH: usize = 64;

/// The bytes of one range of a file, of which the first have arrived.
#[derive(Default)]
pub(crate) struct Body {
    /// The offsets of the bytes that have not been consumed yet.
    range: Range<u64>,
    /// The chunks that have arrived, in order.
    arrived: VecDeque<Bytes>,
    tail: Option<Pipe<Result<Bytes, FsError>>>,
}

impl Body {
    /// Starts to read `length` bytes at `offset`, which counts from the end if it is negative.
    pub(crate) async fn start(
        runtime: &Runtime,
        file: &dyn FileReader,
        offset: i64,
        length: Option<u64>,
    ) -> Result<Self, FsError> {
        let (range, mut rest) = read_range(file, offset, length).await?;
        let head = rest.try_next().await?.unwrap_or_default();
        let is_complete = head.len() as u64 == range.end - range.start;
        let tail = (!is_complete).then(|| runtime.pipe(MAX_QUEUED_CHUNKS, rest));
        Ok(Self {
            range,
            arrived: [head].into(),
            tail,
        })
    }

    /// Returns the number of bytes that are left.
    pub(crate) fn len(&self) -> usize {
        usize::try_from(self.range.end - self.range.start).unwrap_or(usize::MAX)
    }

    /// Returns the remaining bytes as a `bytes` object.
    pub(crate) fn read_all<'py>(
        &mut self,
        py: Python<'py>,
        path: &str,
    ) -> PyResult<Bound<'py, PyAny>> {
        let mut bytes = NewBytes::new(py, self.len())?;
        self.copy_to(py, path, bytes.unfilled())?;
        Ok(bytes.finish())
    }

    /// Copies until the destination is full or the range ends.
    pub(crate) fn copy_to(
        &mut self,
        py: Python<'_>,
        path: &str,
        to: &mut Destination<'_>,
    ) -> PyResult<()> {
        let length = to.remaining().min(self.len());
        if length <= MAX_GIL_COPY_BYTES && self.has_arrived(length) {
            self.take(length).iter().for_each(|chunk| to.put(chunk));
            return Ok(());
        }
        let threads = Runtime::get(py)?.workers();
        let copy = async {
            while to.remaining() > 0 && !self.range.is_empty() {
                if self.arrived.is_empty() {
                    self.receive().await?;
                }
                to.put_all(&self.take(to.remaining().min(MAX_COPY_STEP_BYTES)), threads);
                yield_now().await;
            }
            Ok(())
        };
        wait(py, copy)?.map_err(|error| os_error(&error, Some(path)))
    }

    fn has_arrived(&self, length: usize) -> bool {
        length <= self.arrived.iter().map(Bytes::len).sum()
    }

    /// Consumes up to `limit` of the bytes that have arrived.
    fn take(&mut self, mut limit: usize) -> Vec<Bytes> {
        let mut taken = Vec::new();
        while limit > 0
            && let Some(mut chunk) = self.arrived.pop_front()
        {
            if chunk.len() > limit {
                self.arrived.push_front(chunk.split_off(limit));
            }
            limit -= chunk.len();
            self.range.start += chunk.len() as u64;
            taken.push(chunk);
        }
        taken
    }

    /// Waits for at least one more chunk.
    async fn receive(&mut self) -> Result<(), FsError> {
        let tail = self.tail.as_mut().ok_or_else(ended_early)?;
        let chunks = tail
            .next(MAX_QUEUED_CHUNKS)
            .await
            .ok()
            .filter(|chunks| !chunks.is_empty());
        self.arrived = chunks
            .ok_or_else(ended_early)?
            .into_iter()
            .collect::<Result<_, _>>()?;
        Ok(())
    }
}

/// Opens a file for one read. A read of the whole file revalidates it, so that it does not fail
/// halfway because of an earlier replacement.
pub(crate) async fn open_for_range(
    client: &Client,
    path: &FsPath,
    offset: i64,
    length: Option<u64>,
) -> Result<Box<dyn FileReader>, FsError> {
    let is_whole = offset == 0 && length.is_none();
    let options = read_options(first_read(offset, length)).revalidate(is_whole);
    client.open_with(path, options).await
}

/// Returns the bytes of a read. A negative `offset` counts from the end.
pub(crate) fn first_read(offset: i64, length: Option<u64>) -> FirstRead {
    match u64::try_from(offset) {
        Ok(0) if length.is_none() => FirstRead::Whole,
        Ok(start) => FirstRead::Range {
            start,
            end: length.map_or(u64::MAX, |length| start.saturating_add(length)),
        },
        Err(_) => FirstRead::Suffix(offset.unsigned_abs()),
    }
}

/// Returns the options of every read. It follows links.
pub(crate) fn read_options(read: FirstRead) -> OpenOptions {
    OpenOptions::new().follow_links(true).first_read(read)
}

/// Starts to read a range, and returns its offsets and its chunks, of which the first has arrived.
/// The stream fails instead of ending early.
pub(crate) async fn read_range(
    file: &dyn FileReader,
    offset: i64,
    length: Option<u64>,
) -> Result<(Range<u64>, BoxStream<'static, Result<Bytes, FsError>>), FsError> {
    loop {
        let size = file.provisional_status().size;
        let start = u64::try_from(offset).unwrap_or_else(|_| size.saturating_add_signed(offset));
        let end = length.map_or(size, |length| size.min(start.saturating_add(length)));
        let range = start.min(end)..end;
        let mut rest = file.stream(range.clone()).fuse();
        let head = rest.try_next().await?;
        // The first read can switch to a newer version, once.
        if file.status().size != size {
            continue;
        }
        let chunks = stream::iter(head.map(Ok)).chain(rest);
        let chunks =
            stream::try_unfold((range.start, chunks), move |(at, mut chunks)| async move {
                if at >= end {
                    return Ok(None);
                }
                let chunk = chunks.try_next().await?.ok_or_else(ended_early)?;
                let next = at + chunk.len() as u64;
                Ok(Some((chunk, (next, chunks))))
            });
        return Ok((range, chunks.boxed()));
    }
}

/// Returns one `bytes` object for each of `paths`. `results` has their positions and chunks, in any
/// order. A failure is raised immediately, or takes its place in the list with `return_exceptions`.
pub(crate) fn collect<'py>(
    py: Python<'py>,
    runtime: &Runtime,
    paths: &[String],
    return_exceptions: bool,
    results: impl Stream<Item = (usize, Result<Vec<Bytes>, FsError>)> + Send + 'static,
) -> PyResult<Vec<Option<Bound<'py, PyAny>>>> {
    let mut output = vec![None; paths.len()];
    let mut results = runtime.pipe(RESULTS_PER_BATCH, results);
    loop {
        let batch = wait(py, results.next(RESULTS_PER_BATCH))??;
        if batch.is_empty() {
            return Ok(output);
        }
        let mut objects = Vec::new();
        let mut contents = Vec::new();
        for (position, result) in batch {
            match result.map_err(|error| os_error(&error, Some(&paths[position]))) {
                Ok(chunks) => {
                    let length = chunks.iter().map(Bytes::len).sum();
                    objects.push((position, NewBytes::new(py, length)?));
                    contents.push(chunks);
                }
                Err(error) if return_exceptions => {
                    output[position] = Some(error.into_value(py).into_bound(py).into_any());
                }
                Err(error) => return Err(error),
            }
        }
        let destinations = objects.iter_mut().map(|(_, bytes)| bytes.unfilled());
        let copies: Vec<_> = destinations.zip(contents).collect();
        wait(py, async {
            for (to, chunks) in copies {
                to.prefault();
                for step in chunks
                    .iter()
                    .flat_map(|chunk| chunk.chunks(MAX_COPY_STEP_BYTES))
                {
                    to.put(step);
                    yield_now().await;
                }
            }
        })?;
        for (position, bytes) in objects {
            output[position] = Some(bytes.finish());
        }
        // No single wait is long enough to check while results keep arriving.
        py.check_signals()?;
    }
}

/// A file that is open for reading. The client library reads ahead of consecutive reads.
#[pyclass(frozen, module = "arustio._native")]
pub(crate) struct Reader {
    runtime: &'static Runtime,
    path: String,
    /// `None` only during `drop`.
    file: Option<Arc<dyn FileReader>>,
    state: GilCell<ReaderState>,
}

struct ReaderState {
    /// A copy of the file's status, which a forked child can access.
    status: Arc<FileStatus>,
    /// Whether the version can no longer change, so that the caller may see `status`.
    is_final: bool,
    /// The unread part of a small file that was fetched to confirm its version.
    fetched: Body,
}

impl Reader {
    pub(crate) fn open(
        py: Python<'_>,
        runtime: &'static Runtime,
        client: Client,
        path: &str,
        version: Option<Arc<FileStatus>>,
    ) -> PyResult<Self> {
        let parsed = parse(path)?;
        let is_final = version.is_some();
        let options = read_options(FirstRead::Unknown)
            .version(version)
            .revalidate(!is_final);
        let (status, file) = runtime.run(py, Some(path), async move {
            let file = client.open_with(&parsed, options).await?;
            let status = if is_final {
                file.status()
            } else {
                file.provisional_status()
            };
            Ok((status, file))
        })?;
        Ok(Self {
            runtime,
            path: path.to_owned(),
            file: Some(file.into()),
            state: GilCell::new(ReaderState {
                status,
                is_final,
                fetched: Body::default(),
            }),
        })
    }

    /// Opens the same version of the file with another client.
    pub(crate) fn reopen(
        &self,
        py: Python<'_>,
        runtime: &'static Runtime,
        client: Client,
    ) -> PyResult<Self> {
        let version = self.state.with(py, |state| Arc::clone(&state.status));
        Self::open(py, runtime, client, &self.path, Some(version))
    }

    /// Requests `length` bytes at `offset`, or the rest of the file.
    fn fetch(&self, py: Python<'_>, offset: u64, length: Option<u64>) -> PyResult<Body> {
        self.runtime.check_process()?;
        let runtime = self.runtime;
        let file = self.file.clone().expect("not dropped");
        let mut read = Box::pin(async move {
            let body = match length.filter(|length| *length <= MAX_BUFFERED_READ_BYTES) {
                Some(length) => {
                    let chunks = file.read_buffers_at(offset, length as usize).await?;
                    let length: usize = chunks.iter().map(Bytes::len).sum();
                    Body {
                        range: offset..offset + length as u64,
                        arrived: chunks.into(),
                        tail: None,
                    }
                }
                None => {
                    Body::start(
                        runtime,
                        &*file,
                        offset.try_into().unwrap_or(i64::MAX),
                        length,
                    )
                    .await?
                }
            };
            Ok::<_, FsError>((body, file.status()))
        });
        // Bytes that were read ahead are returned without a switch of threads.
        let is_short = length.is_some_and(|length| length <= MAX_GIL_COPY_BYTES as u64);
        let ready = is_short.then(|| read.as_mut().now_or_never());
        let (body, status) = match ready.flatten() {
            Some(result) => result.map_err(|error| os_error(&error, Some(&self.path)))?,
            None => runtime.run(py, Some(&self.path), read)?,
        };
        self.state.with(py, |state| {
            state.status = status;
            state.is_final = true;
        });
        Ok(body)
    }

    /// Takes the bytes from `offset` on that `info` has fetched. A concurrent call finds none, and so
    /// needs no lock.
    fn take_fetched(&self, py: Python<'_>, offset: u64) -> PyResult<Body> {
        self.runtime.check_process()?;
        Ok(self.state.with(py, |state| {
            let mut body = std::mem::take(&mut state.fetched);
            let skipped = offset
                .checked_sub(body.range.start)
                .and_then(|n| n.try_into().ok());
            match skipped.filter(|skipped| body.has_arrived(*skipped)) {
                Some(skipped) => drop(body.take(skipped)),
                None => body = Body::default(),
            }
            body
        }))
    }
}

#[pymethods]
impl Reader {
    fn info(&self, py: Python<'_>) -> PyResult<Info> {
        let unconfirmed_size =
            |state: &mut ReaderState| (!state.is_final).then(|| state.status.size);
        if let Some(size) = self.state.with(py, unconfirmed_size) {
            // Any read confirms the version. Fetching a small file now spares it a separate `HEAD`.
            let length = if size <= SMALL_FILE_BYTES { size } else { 0 };
            let body = self.fetch(py, 0, Some(length))?;
            self.state.with(py, |state| state.fetched = body);
        }
        Ok(self.state.with(py, |state| info(&state.status)))
    }

    fn read_into(&self, py: Python<'_>, offset: u64, buffer: PyBuffer<u8>) -> PyResult<usize> {
        let mut to = Destination::of(&buffer)?;
        let mut body = self.take_fetched(py, offset)?;
        body.copy_to(py, &self.path, &mut to)?;
        let copied = (buffer.len_bytes() - to.remaining()) as u64;
        let is_at_end = self.state.with(py, |state| {
            state.is_final && offset + copied >= state.status.size
        });
        if to.remaining() > 0 && !is_at_end {
            body = self.fetch(py, offset + copied, Some(to.remaining() as u64))?;
            body.copy_to(py, &self.path, &mut to)?;
        }
        self.state.with(py, |state| state.fetched = body);
        Ok(buffer.len_bytes() - to.remaining())
    }

    fn read_to_end<'py>(&self, py: Python<'py>, offset: u64) -> PyResult<Bound<'py, PyAny>> {
        let mut body = self.take_fetched(py, offset)?;
        let size = self.state.with(py, |state| state.status.size);
        if body.range.is_empty() || body.range.end < size {
            body = self.fetch(py, offset, None)?;
        }
        body.read_all(py, &self.path)
    }
}

impl Drop for Reader {
    fn drop(&mut self) {
        let fetched = std::mem::take(&mut self.state.get_mut().fetched);
        self.runtime.release((self.file.take(), fetched));
    }
}

fn ended_early() -> FsError {
    FsError::new(
        ErrorKind::Internal,
        "the read stopped before the end of its range; retry it",
    )
}

/// Returns control to [`wait`], which checks for signals if they are due.
async fn yield_now() {
    let mut has_yielded = false;
    std::future::poll_fn(|context| {
        if std::mem::replace(&mut has_yielded, true) {
            return Poll::Ready(());
        }
        context.waker().wake_by_ref();
        Poll::Pending
    })
    .await;
}
