//! Lets the blocking encoder and decoder of backups stream to and from a store.

use std::io::{self, Read, Write};
use std::time::Duration;

use arustio_proto::failure::Failure;
use arustio_service::error::failure;
use arustio_types::{Classify, ErrorKind};
use arustio_ufs::{Payload, UfsError, Upload};
use bytes::{Buf as _, Bytes};
use futures::TryStreamExt as _;
use futures::stream::BoxStream;
use tokio::runtime::Handle;
use tokio_util::sync::CancellationToken;

/// The size of each part of an upload, and so the memory that a backup needs. S3 allows 10,000
/// parts, which is over 300 GiB.
const PART_BYTES: usize = 32 << 20;
/// The deadline of one request that changes a location. A part meets it at 110 KiB/s.
pub(super) const REQUEST_DEADLINE: Duration = Duration::from_secs(300);

/// Runs futures for a blocking thread, until a token is canceled.
#[derive(Debug, Clone)]
pub(crate) struct BlockingRunner {
    runtime: Handle,
    cancel: CancellationToken,
}

impl BlockingRunner {
    /// Creates a runner that uses the current runtime. Panics outside a runtime.
    pub(crate) fn new(cancel: CancellationToken) -> Self {
        let runtime = Handle::current();
        Self { runtime, cancel }
    }

    /// Blocks until `work` has completed, and returns its result. Fails on cancellation.
    pub(crate) fn wait<T, E: Classify>(
        &self,
        work: impl Future<Output = Result<T, E>>,
    ) -> Result<T, Failure> {
        let result = self.runtime.block_on(self.cancel.run_until_cancelled(work));
        result.ok_or_else(canceled_error)?.map_err(failure)
    }
}

fn canceled_error() -> Failure {
    Failure::new(ErrorKind::Unavailable, "the backup was canceled")
}

/// Sends its data as the parts of an upload, one at a time.
#[derive(Debug)]
pub(super) struct PartWriter<'u> {
    upload: &'u dyn Upload,
    runner: &'u BlockingRunner,
    chunks: Vec<Bytes>,
    buffered_bytes: usize,
    sent_parts: u32,
}

impl<'u> PartWriter<'u> {
    pub(super) fn new(upload: &'u dyn Upload, runner: &'u BlockingRunner) -> Self {
        Self {
            upload,
            runner,
            chunks: Vec::new(),
            buffered_bytes: 0,
            sent_parts: 0,
        }
    }

    /// Sends the buffered data as the next part. Only the last part may be short.
    pub(super) fn send_part(&mut self) -> Result<(), Failure> {
        let payload = Payload::from(std::mem::take(&mut self.chunks));
        self.buffered_bytes = 0;
        self.sent_parts += 1;
        let request = self
            .upload
            .put_part(self.sent_parts, payload, REQUEST_DEADLINE);
        self.runner.wait(request)
    }
}

impl Write for PartWriter<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        if self.runner.cancel.is_cancelled() {
            return Err(io::Error::other(canceled_error()));
        }
        if self.buffered_bytes == PART_BYTES {
            self.send_part().map_err(io::Error::other)?;
        }
        let length = bytes.len().min(PART_BYTES - self.buffered_bytes);
        self.chunks.push(Bytes::copy_from_slice(&bytes[..length]));
        self.buffered_bytes += length;
        Ok(length)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Reads the body of an object.
#[derive(derive_more::Debug)]
#[debug("BodyReader")]
pub(super) struct BodyReader {
    body: BoxStream<'static, Result<Bytes, UfsError>>,
    runner: BlockingRunner,
    chunk: Bytes,
}

impl BodyReader {
    pub(super) fn new(
        body: BoxStream<'static, Result<Bytes, UfsError>>,
        runner: BlockingRunner,
    ) -> Self {
        Self {
            body,
            runner,
            chunk: Bytes::new(),
        }
    }
}

impl Read for BodyReader {
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        while self.chunk.is_empty() {
            let next = self.runner.wait(self.body.try_next());
            match next.map_err(io::Error::other)? {
                Some(chunk) => self.chunk = chunk,
                None => return Ok(0),
            }
        }
        let length = into.len().min(self.chunk.len());
        self.chunk.copy_to_slice(&mut into[..length]);
        Ok(length)
    }
}

#[cfg(test)]
mod tests {
    use arustio_types::{UfsKey, WriteId};
    use arustio_ufs::registry::{Environment, OpenRequest, UfsRegistry};
    use arustio_ufs::{CompleteOptions, UfsReadOptions, UfsUploadOptions, WriteMode};
    use tokio::runtime::Runtime;

    use super::*;

    #[test]
    fn data_of_several_parts_is_read_back_unchanged_and_cancellation_stops_a_writer() {
        let runtime = Runtime::new().unwrap();
        let _context = runtime.enter();
        let runner = BlockingRunner::new(CancellationToken::new());
        let request = OpenRequest::parse("mem://backups", [], Environment::default()).unwrap();
        let ufs = UfsRegistry::with_all(1).open(&request).unwrap().ufs;
        let key = UfsKey::new("large");
        let options = UfsUploadOptions::new(WriteId::new(1), REQUEST_DEADLINE);
        let upload = runner.wait(ufs.begin_upload(&key, options)).unwrap();
        let data = b"1234567".repeat(PART_BYTES / 7 + 100);

        let mut writer = PartWriter::new(&*upload, &runner);
        writer.write_all(&data).unwrap();
        writer.send_part().unwrap();
        assert_eq!(writer.sent_parts, 2);
        let options = CompleteOptions::new(WriteMode::Replace, REQUEST_DEADLINE);
        runner.wait(upload.complete(options)).unwrap();
        let read = runner.wait(ufs.read(&key, UfsReadOptions::default()));
        let mut reader = BodyReader::new(read.unwrap().body, runner.clone());
        let mut found = Vec::new();
        reader.read_to_end(&mut found).unwrap();
        assert!(found == data);

        runner.cancel.cancel();
        writer.write_all(b"more").unwrap_err();
    }
}
