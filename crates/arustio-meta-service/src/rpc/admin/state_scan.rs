//! Runs a backup or verification on a copy of the metadata state, and streams the output.
//!
//! ```text
//! request -> copy of the state -> blocking thread -> channel -> response stream
//! ```
//!
//! Only one scan runs at a time, because a copy retains files that the engine has since replaced,
//! and a full scan competes for disk bandwidth. The stream sends a message at least every second,
//! so that the caller knows that the server is alive. However the scan ends (success, failure,
//! caller disconnected or stalled, server stopping), the thread exits and the copy is deleted. This
//! cleanup is complete before the last message is sent.

use std::io::{self, Write};
use std::sync::Arc;
use std::time::Duration;

use arustio_meta::Consensus;
use arustio_meta::engine::KvEngine;
use arustio_meta::inspect::ScanMonitor;
use arustio_meta::namespace::Namespace;
use arustio_proto::failure::Failure;
use arustio_proto::raft::v1::SnapshotData;
use arustio_service::error::failure;
use arustio_service::tasks::{Tasks, blocking};
use arustio_transport::bandwidth_limiter::BandwidthLimiter;
use arustio_types::{ByteSize, ErrorKind};
use futures::StreamExt as _;
use futures::stream::{self, BoxStream};
use tokio::runtime::Handle;
use tokio::sync::{Mutex, mpsc};
use tokio_util::sync::CancellationToken;
use tonic::Status;

use crate::node::MetadataNode;
use crate::raft::transport::SNAPSHOT_CHUNK_SIZE;
use crate::rpc::{map_store_result, stopping_error};

/// Timeout for creating the copy of the metadata state that a backup or verification reads.
const COPY_TIMEOUT: Duration = Duration::from_secs(120);
/// Number of response messages buffered ahead of the network.
const MAX_QUEUED_MESSAGES: usize = 2;
/// A progress message is sent when the stream has been idle for this long.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(1);
/// A scan of the metadata state (a backup or verification) fails if the caller does not read
/// any message for this long.
const STALL_TIMEOUT: Duration = Duration::from_secs(60);

/// The response stream of a scan of the metadata state (a backup or verification).
pub(super) type ResponseStream<T> = BoxStream<'static, Result<T, Status>>;

/// Runs scans (backups and verifications) on copies of the metadata state, one at a time.
#[derive(Debug)]
pub(crate) struct StateScanner {
    lock: Arc<Mutex<()>>,
    rate: ByteSize,
    tasks: Tasks,
}

impl StateScanner {
    /// Creates a scanner that sends at most `rate` bytes per second and spawns its work in `tasks`.
    pub(crate) fn new(rate: ByteSize, tasks: Tasks) -> Self {
        Self {
            lock: Arc::default(),
            rate,
            tasks,
        }
    }

    /// Starts `job` on a copy of the state and returns its response stream, which ends with the
    /// job's result.
    ///
    /// `progress_message` builds the message that is sent while the stream is idle. Fails with
    /// `Conflict` if another scan is running.
    pub(super) fn start_scan<T: Clone + Send + 'static>(
        &self,
        node: &MetadataNode,
        progress_message: fn(u64) -> T,
        job: impl FnOnce(&dyn KvEngine, &ScanSink<T>) -> Result<T, Failure> + Send + 'static,
    ) -> Result<ResponseStream<T>, Failure> {
        let Ok(guard) = Arc::clone(&self.lock).try_lock_owned() else {
            let message = "another backup or check of the metadata is in progress on this \
                           server; retry when it has finished";
            return Err(Failure::new(ErrorKind::Conflict, message));
        };
        let (sender, receiver) = mpsc::channel(MAX_QUEUED_MESSAGES);
        let watch = Arc::new(ScanMonitor::default());
        let stop = self.tasks.stop_token();
        let sink = ScanSink {
            sender,
            stop: stop.clone(),
            rate: self.rate,
        };
        let store = Arc::clone(&node.store);
        let state = Arc::clone(&node.state);
        let job_watch = Arc::clone(&watch);
        self.tasks.spawn("state scan", async move {
            let result = scan_copy(store, state, &job_watch, &sink, job).await;
            drop(guard);
            if let Err(failure) = &result {
                tracing::debug!("failed to scan a copy of the metadata state: {failure}");
            }
            // Best effort: the caller may have disconnected or stalled.
            let last = sink.sender.send(result.map_err(Status::from));
            let _ = tokio::time::timeout(STALL_TIMEOUT, last).await;
        });
        Ok(response_stream(receiver, watch, progress_message, stop))
    }
}

/// Returns a stream of the job's messages, with progress messages inserted while it is idle.
fn response_stream<T: Send + 'static>(
    receiver: mpsc::Receiver<Result<T, Status>>,
    watch: Arc<ScanMonitor>,
    progress_message: fn(u64) -> T,
    stop: CancellationToken,
) -> ResponseStream<T> {
    let next = move |receiver: Option<mpsc::Receiver<Result<T, Status>>>| {
        let watch = Arc::clone(&watch);
        let stop = stop.clone();
        async move {
            let mut receiver = receiver?;
            let item = tokio::select! {
                biased;
                () = stop.cancelled() => return Some((Err(stopping_error().into()), None)),
                item = receiver.recv() => item?,
                () = tokio::time::sleep(PROGRESS_INTERVAL) => Ok(progress_message(watch.records_scanned())),
            };
            Some((item, Some(receiver)))
        }
    };
    stream::unfold(Some(receiver), next).boxed()
}

/// Copies the state and runs `job` on it in a blocking thread. Aborts the job if the caller
/// disconnects or the server stops.
async fn scan_copy<T: Clone + Send + 'static>(
    store: Arc<Consensus<Namespace>>,
    state: Arc<dyn KvEngine>,
    watch: &Arc<ScanMonitor>,
    sink: &ScanSink<T>,
    job: impl FnOnce(&dyn KvEngine, &ScanSink<T>) -> Result<T, Failure> + Send + 'static,
) -> Result<T, Failure> {
    let copied = tokio::select! {
        copied = store.copy(COPY_TIMEOUT) => copied,
        reason = sink.cancelled() => return Err(reason),
    };
    let copy = map_store_result(&store, copied)?;
    let job_watch = Arc::clone(watch);
    let job_sink = sink.clone();
    let work = blocking(move || {
        // The engine is closed before `copy` is dropped, which deletes the directory.
        let engine = state.open_copy(copy.dir.path()).map_err(failure)?;
        job(&job_watch.wrap(&*engine), &job_sink)
    });
    let mut work = std::pin::pin!(work);
    let reason = tokio::select! {
        result = &mut work => return result,
        reason = sink.cancelled() => reason,
    };
    watch.stop();
    work.await.map_err(|_| reason)
}

/// The channel through which a scan of the metadata state (a backup or verification) sends
/// its output to the caller.
#[derive(Debug, Clone)]
pub(super) struct ScanSink<T> {
    sender: mpsc::Sender<Result<T, Status>>,
    stop: CancellationToken,
    rate: ByteSize,
}

impl<T> ScanSink<T> {
    /// Waits until the caller disconnects or the server stops, and returns the corresponding error.
    async fn cancelled(&self) -> Failure {
        tokio::select! {
            () = self.stop.cancelled() => stopping_error(),
            () = self.sender.closed() => {
                Failure::new(ErrorKind::Unavailable, "the caller disconnected")
            }
        }
    }

    /// Waits for `due` (the rate limiter's delay, if any) and for channel capacity, then sends
    /// `message`. Blocks the current thread.
    fn send(&self, message: T, due: impl Future<Output = ()>) -> io::Result<()> {
        let sent = async {
            due.await;
            tokio::time::timeout(STALL_TIMEOUT, self.sender.send(Ok(message))).await
        };
        Handle::current().block_on(async {
            let sent = tokio::select! {
                reason = self.cancelled() => return Err(broken_pipe(reason)),
                sent = sent => sent,
            };
            match sent {
                Ok(Ok(())) => Ok(()),
                Ok(Err(_)) => Err(broken_pipe(self.cancelled().await)),
                Err(_) => {
                    let message = format!(
                        "the caller did not read any data for {} s",
                        STALL_TIMEOUT.as_secs()
                    );
                    Err(io::Error::new(io::ErrorKind::TimedOut, message))
                }
            }
        })
    }

    /// Returns a writer that sends its data in chunks, using `wrap` to turn each chunk into a
    /// message.
    pub(super) fn chunk_writer(&self, wrap: fn(SnapshotData) -> T) -> ChunkWriter<'_, T> {
        ChunkWriter {
            sink: self,
            wrap,
            rate_limiter: BandwidthLimiter::new(self.rate.get()),
            buffer: Vec::new(),
            position: 0,
            crc32c: 0,
        }
    }
}

fn broken_pipe(reason: Failure) -> io::Error {
    io::Error::new(io::ErrorKind::BrokenPipe, reason)
}

/// A writer that sends its data as rate-limited, checksummed chunks.
#[derive(Debug)]
pub(super) struct ChunkWriter<'o, T> {
    sink: &'o ScanSink<T>,
    wrap: fn(SnapshotData) -> T,
    rate_limiter: BandwidthLimiter,
    buffer: Vec<u8>,
    /// The stream offset of the first byte in `buffer`.
    position: u64,
    /// The CRC32C of all bytes before `buffer`.
    crc32c: u32,
}

impl<T> ChunkWriter<'_, T> {
    /// Sends the remaining data as the last chunk, with the checksum of the whole stream.
    pub(super) fn finish(mut self) -> io::Result<()> {
        self.send_chunk(true)
    }

    fn send_chunk(&mut self, last: bool) -> io::Result<()> {
        let bytes = std::mem::take(&mut self.buffer);
        let offset = self.position;
        let length = bytes.len();
        self.position += length as u64;
        self.crc32c = crc32c::crc32c_append(self.crc32c, &bytes);
        let chunk = SnapshotData {
            file: 0,
            offset,
            crc32c: crc32c::crc32c(&bytes),
            bytes: bytes.into(),
            file_crc32c: last.then_some(self.crc32c),
        };
        self.sink
            .send((self.wrap)(chunk), self.rate_limiter.acquire(length as u64))
    }
}

impl<T> Write for ChunkWriter<'_, T> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        if self.buffer.len() >= SNAPSHOT_CHUNK_SIZE {
            self.send_chunk(false)?;
        }
        let taken = bytes.len().min(SNAPSHOT_CHUNK_SIZE - self.buffer.len());
        self.buffer
            .extend_from_slice(bytes.get(..taken).unwrap_or_default());
        Ok(taken)
    }

    /// Does nothing, so that frequent flushes do not produce small chunks.
    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn test_sink(
        capacity: usize,
    ) -> (
        ScanSink<SnapshotData>,
        mpsc::Receiver<Result<SnapshotData, Status>>,
    ) {
        let (sender, receiver) = mpsc::channel(capacity);
        let sink = ScanSink {
            sender,
            stop: CancellationToken::new(),
            rate: ByteSize::mib(1024),
        };
        (sink, receiver)
    }

    #[tokio::test]
    async fn output_is_sent_in_order_in_bounded_checksummed_chunks() {
        let (sink, mut receiver) = test_sink(8);
        let content: Vec<u8> = (0..2 * SNAPSHOT_CHUNK_SIZE + 10)
            .map(|at| at as u8)
            .collect();
        let sent = content.clone();
        let writing = tokio::task::spawn_blocking(move || {
            let mut writer = sink.chunk_writer(std::convert::identity);
            writer.write_all(&sent).unwrap();
            writer.flush().unwrap();
            writer.finish().unwrap();
        });
        let mut received = Vec::new();
        let mut file_checksum = None;
        while let Some(chunk) = receiver.recv().await {
            let chunk = chunk.unwrap();
            assert!(chunk.bytes.len() <= SNAPSHOT_CHUNK_SIZE && file_checksum.is_none());
            assert_eq!(chunk.offset, received.len() as u64);
            assert_eq!(chunk.crc32c, crc32c::crc32c(&chunk.bytes));
            received.extend_from_slice(&chunk.bytes);
            file_checksum = chunk.file_crc32c;
        }
        writing.await.unwrap();
        assert_eq!(received, content);
        assert_eq!(file_checksum, Some(crc32c::crc32c(&content)));
    }

    #[tokio::test]
    async fn job_fails_at_its_next_chunk_after_the_caller_disconnects() {
        let (sink, receiver) = test_sink(1);
        drop(receiver);
        let writing = tokio::task::spawn_blocking(move || {
            let mut writer = sink.chunk_writer(std::convert::identity);
            writer.write_all(&vec![0; SNAPSHOT_CHUNK_SIZE + 1])
        });
        let error = writing.await.unwrap().unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::BrokenPipe);
    }
}
