//! Downloads the state of a metadata server as a backup.
//!
//! It is a streaming RPC on which the server sends regular progress messages. Dropping a stream
//! cancels the work on the server and leaves nothing behind there. Data arrives in checksummed
//! chunks, which are returned in order and without gaps; otherwise the stream fails.

use std::time::Duration;

use arustio_client::{FsError, Result};
use arustio_meta_client::leader_router::{RetryPolicy, RouteTarget};
use arustio_meta_client::request_error::error_from_failure;
use arustio_proto::admin::v1 as wire;
use arustio_proto::admin::v1::admin_service_client::AdminServiceClient;
use arustio_proto::admin::v1::back_up_state_response::Kind as BackUp;
use arustio_proto::failure::Failure;
use arustio_proto::raft::v1::SnapshotData;
use arustio_types::{ClusterId, ErrorKind, Incarnation, LogIndex, NodeId, Timestamp};
use bytes::Bytes;
use tonic::Streaming;

use crate::Admin;

/// How long a stream may be idle before the server is considered down. A working server sends a
/// message every second.
const STREAM_IDLE_TIMEOUT: Duration = Duration::from_secs(30);
/// The largest chunk of a backup stream that is accepted, in bytes. A larger one is treated
/// as corruption.
const MAX_CHUNK_BYTES: usize = 2 << 20;

const BACKUP_OPERATION: &str = "back up the metadata";

/// A metadata backup that is being downloaded, returned by [`Admin::back_up`].
#[derive(Debug)]
pub struct BackupStream {
    stream: Streaming<wire::BackUpStateResponse>,
    server: String,
    verifier: ChunkVerifier,
    completed: Option<CompletedBackup>,
}

/// A description of a metadata backup that was downloaded completely.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct CompletedBackup {
    /// The member ID of the server that created the backup.
    pub created_by: NodeId,
    /// The ID of the cluster that was backed up.
    pub cluster: ClusterId,
    /// The cluster's incarnation, which changes whenever the cluster is restored from a backup.
    pub incarnation: Incarnation,
    /// The index of the last log entry that the backup includes.
    pub index: LogIndex,
    /// When the backup was created, according to the server's clock.
    pub created_at: Timestamp,
    /// The number of metadata records in the backup.
    pub records: u64,
    /// The size of the backup, in bytes.
    pub bytes: u64,
}

impl Admin {
    /// Starts a metadata backup that includes every change acknowledged before this call.
    ///
    /// The leader creates the backup, with a fallback to any other server. Dropping the returned
    /// stream cancels it.
    ///
    /// # Errors
    /// Returns `Unavailable` if no server that can confirm the latest state responds, and
    /// `Conflict` if the server is already running a backup or state check.
    pub async fn back_up(&self) -> Result<BackupStream> {
        let call = self.call(RouteTarget::PreferLeader, RetryPolicy::Always);
        let response = self.router.call(call, |channel, _| async move {
            // No deadline, because the duration depends on the size of the state.
            let rpc = tonic::Request::new(wire::BackUpStateRequest::default());
            AdminServiceClient::new(channel).back_up_state(rpc).await
        });
        let response = response.await;
        let response =
            response.map_err(|failed| failed.into_query_error().during(BACKUP_OPERATION))?;
        Ok(BackupStream {
            stream: response.value,
            server: response.server,
            verifier: ChunkVerifier::default(),
            completed: None,
        })
    }
}

impl BackupStream {
    /// Returns the next chunk of the backup, or `None` once all of it has been received and
    /// verified.
    ///
    /// # Errors
    /// Returns `Corrupt` if the data fails verification, `Timeout` if the server is silent for 30
    /// seconds, `Unavailable` if the stream ends early, or the server's error. After any error, the
    /// chunks received so far are unusable.
    pub async fn next(&mut self) -> Result<Option<Bytes>> {
        self.advance()
            .await
            .map_err(|error| error.during(BACKUP_OPERATION))
    }

    async fn advance(&mut self) -> Result<Option<Bytes>> {
        while self.completed.is_none() {
            match next_message(&mut self.stream, &self.server, |received| received.kind).await? {
                BackUp::Seen(_) => {}
                BackUp::Chunk(chunk) => return self.verifier.accept(chunk).map(Some),
                BackUp::Summary(summary) => {
                    self.completed = Some(self.verifier.complete(&summary)?)
                }
            }
        }
        Ok(None)
    }

    /// Returns the description of the backup, or `None` until all of it has been received.
    pub fn completed(&self) -> Option<&CompletedBackup> {
        self.completed.as_ref()
    }
}

/// Receives the next message of a server stream and returns the payload that `kind` extracts. Fails
/// if the stream ends, breaks or stays idle for `STREAM_IDLE_TIMEOUT`.
pub(crate) async fn next_message<T, K>(
    stream: &mut Streaming<T>,
    server: &str,
    kind: impl FnOnce(T) -> Option<K>,
) -> Result<K> {
    let received = tokio::time::timeout(STREAM_IDLE_TIMEOUT, stream.message()).await;
    let received = received.map_err(|_| {
        let message = format!(
            "{server} has sent no message for {} s",
            STREAM_IDLE_TIMEOUT.as_secs()
        );
        FsError::new(ErrorKind::Timeout, message)
    })?;
    let received = received.map_err(|status| stream_error(server, Failure::from(&status)))?;
    received.and_then(kind).ok_or_else(|| {
        let message =
            format!("{server} closed the stream before it was complete; retry the command");
        FsError::new(ErrorKind::Unavailable, message)
    })
}

fn stream_error(server: &str, failure: Failure) -> FsError {
    if failure.from_service {
        return error_from_failure(failure);
    }
    let reason = failure.message;
    let message = format!("the connection to {server} was lost ({reason}); retry the command");
    FsError::new(ErrorKind::Unavailable, message)
}

/// Verifies that the chunks of a stream are contiguous and match their CRC32C checksums.
#[derive(Debug, Default)]
struct ChunkVerifier {
    next_offset: u64,
    crc32c: u32,
    ended: bool,
}

impl ChunkVerifier {
    fn accept(&mut self, chunk: SnapshotData) -> Result<Bytes> {
        let bytes = chunk.bytes;
        let is_expected =
            !self.ended && chunk.offset == self.next_offset && bytes.len() <= MAX_CHUNK_BYTES;
        if !is_expected || crc32c::crc32c(&bytes) != chunk.crc32c {
            return Err(self.corruption_error());
        }
        self.next_offset += bytes.len() as u64;
        self.crc32c = crc32c::crc32c_append(self.crc32c, &bytes);
        if let Some(stream_checksum) = chunk.file_crc32c {
            self.ended = true;
            if stream_checksum != self.crc32c {
                return Err(self.corruption_error());
            }
        }
        Ok(bytes)
    }

    fn complete(&self, summary: &wire::BackupSummary) -> Result<CompletedBackup> {
        if !self.ended || summary.bytes != self.next_offset {
            return Err(self.corruption_error());
        }
        Ok(CompletedBackup {
            created_by: NodeId::new(summary.responder),
            cluster: ClusterId::new(summary.cluster.map(u128::from).unwrap_or_default()),
            incarnation: Incarnation::new(summary.incarnation),
            index: LogIndex::new(summary.index),
            created_at: Timestamp::from_millis(summary.created_millis),
            records: summary.records,
            bytes: summary.bytes,
        })
    }

    fn corruption_error(&self) -> FsError {
        let message = format!(
            "the data was corrupted in transit near byte {}; retry the command",
            self.next_offset
        );
        FsError::new(ErrorKind::Corrupt, message)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn chunk(offset: u64, bytes: &'static [u8], stream_checksum: Option<&[u8]>) -> SnapshotData {
        SnapshotData {
            file: 0,
            offset,
            bytes: Bytes::from_static(bytes),
            crc32c: crc32c::crc32c(bytes),
            file_crc32c: stream_checksum.map(crc32c::crc32c),
        }
    }

    #[test]
    fn contiguous_chunks_with_valid_checksums_are_accepted() {
        let mut verifier = ChunkVerifier::default();
        let summary = |bytes| wire::BackupSummary {
            bytes,
            ..wire::BackupSummary::default()
        };
        assert_eq!(verifier.accept(chunk(0, b"ab", None)).unwrap(), "ab");
        assert!(verifier.complete(&summary(2)).is_err());
        assert_eq!(verifier.accept(chunk(2, b"c", Some(b"abc"))).unwrap(), "c");
        assert_eq!(verifier.complete(&summary(3)).unwrap().bytes, 3);
        assert!(verifier.complete(&summary(4)).is_err());
        assert!(
            verifier.accept(chunk(3, b"d", None)).is_err(),
            "a chunk after the last one must be rejected"
        );
    }

    #[test]
    fn gaps_duplicates_and_corrupt_chunks_are_rejected() {
        let assert_rejected = |next| {
            let mut verifier = ChunkVerifier::default();
            verifier.accept(chunk(0, b"ab", None)).unwrap();
            let error = verifier.accept(next).unwrap_err();
            assert_eq!(error.kind(), ErrorKind::Corrupt);
        };
        assert_rejected(chunk(3, b"d", None));
        assert_rejected(chunk(0, b"ab", None));
        assert_rejected(chunk(2, b"c", Some(b"abd")));
        let mut flipped = chunk(2, b"c", None);
        flipped.crc32c ^= 1;
        assert_rejected(flipped);
    }
}
