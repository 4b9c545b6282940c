//! Sends a Raft snapshot, file by file, in rate-limited chunks.
//!
//! A broken stream is retried, and resumes from the receiver's partial files if their checksums
//! match. One snapshot is sent at a time; the others are queued.

use std::fs::File;
use std::io::{self, Read as _, Seek as _, SeekFrom};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use arustio_meta::consensus::OutgoingSnapshot;
use arustio_meta::store::{MetadataStore as _, RaftRole};
use arustio_proto::failure::Failure;
use arustio_proto::raft::v1 as wire;
use arustio_proto::raft::v1::install_snapshot_request::Kind;
use arustio_proto::raft::v1::install_snapshot_response::Kind as Answer;
use arustio_proto::raft::v1::raft_service_client::RaftServiceClient;
use arustio_service::tasks::blocking;
use arustio_transport::bandwidth_limiter::BandwidthLimiter;
use arustio_types::ErrorKind;
use ring::digest::{SHA256, digest};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Streaming;

use super::snapshot_receiver::checksum;
use super::{Inner, SNAPSHOT_CHUNK_SIZE};
use crate::raft::handshake::encode_peer;

/// Number of snapshot chunks buffered ahead of the network.
const MAX_QUEUED_CHUNKS: usize = 2;
/// Maximum number of attempts per snapshot. After that, the leader starts a new snapshot if it
/// still needs one.
const MAX_ATTEMPTS: u32 = 6;
/// An attempt to send a snapshot fails if the receiver neither accepts data nor responds for this
/// long.
const STALL_TIMEOUT: Duration = Duration::from_secs(60);

/// Sends a snapshot to its target member, with retries. Returns whether it was delivered.
pub(super) async fn send_snapshot(inner: &Arc<Inner>, shipment: OutgoingSnapshot) -> bool {
    let to = shipment.envelope.to;
    let stop = inner.stopping();
    let work = async {
        let _guard = inner.snapshot_lock.lock().await;
        for failures in 0..MAX_ATTEMPTS {
            match try_send(inner, &shipment, failures).await {
                Ok(()) => return true,
                Err(failure) => {
                    tracing::warn!(member = %to, "failed to send a snapshot: {failure}");
                    if failure.kind == ErrorKind::NotFound || !is_leader(inner).await {
                        return false;
                    }
                }
            }
            tokio::time::sleep(inner.backoff_delay(failures.saturating_add(2))).await;
        }
        false
    };
    tokio::select! {
        delivered = work => delivered,
        () = stop.cancelled() => false,
    }
}

/// Returns whether this member is still the leader. The receiver can only use a leader's snapshot.
async fn is_leader(inner: &Inner) -> bool {
    match inner.member().await {
        Some(member) => member.status().role == RaftRole::Leader,
        None => false,
    }
}

fn unavailable(message: impl Into<String>) -> Failure {
    Failure::new(ErrorKind::Unavailable, message)
}

fn disk_error(path: &Path) -> impl Fn(io::Error) -> Failure {
    let path = path.to_owned();
    move |error| {
        let message = format!("cannot read a snapshot in {}: {error}", path.display());
        Failure::new(ErrorKind::Internal, message)
    }
}

async fn try_send(
    inner: &Arc<Inner>,
    shipment: &OutgoingSnapshot,
    failures: u32,
) -> Result<(), Failure> {
    let to = shipment.envelope.to;
    let dir = shipment.dir.path().to_owned();
    let dir_to_list = dir.clone();
    let files = blocking(move || list_files(&dir_to_list)).await?;
    let address = Inner::link(inner, to).map(|link| link.address(failures));
    let address = address.ok_or_else(|| unavailable("no address is known for the member"))?;
    let channel = inner.handshake.connect(&address).await?;
    let mut client = RaftServiceClient::new(channel);
    let (chunks, outgoing) = mpsc::channel(MAX_QUEUED_CHUNKS);
    let header = wire::SnapshotHeader {
        from: Some(encode_peer(inner.identity)),
        to: to.get(),
        id: Some(snapshot_id(inner.run_id, &dir).into()),
        files: files.clone(),
        message: shipment.envelope.bytes.clone().into(),
    };
    // Cannot fail for lack of capacity, because the channel is empty.
    let _ = chunks.try_send(request(Kind::Header(header)));
    let call = client.install_snapshot(ReceiverStream::new(outgoing));
    let mut responses = with_stall_timeout(call).await??.into_inner();
    let received = match next_response(&mut responses).await? {
        Answer::Have(received) if received.removed => {
            let message = "the receiver reports that this member was removed from the group";
            return Err(Failure::new(ErrorKind::NotFound, message));
        }
        Answer::Have(received) => received.parts,
        Answer::Taken(_) => {
            return Err(unavailable(
                "the receiver acknowledged the snapshot before it was sent",
            ));
        }
    };
    let rate_limiter = BandwidthLimiter::new(inner.snapshot_rate.get());
    tokio::select! {
        sent = send_files(&dir, files, &received, &chunks, &rate_limiter) => sent?,
        response = responses.message() => return Err(match response {
            Err(status) => status.into(),
            Ok(_) => unavailable("the receiver closed the stream"),
        }),
    }
    drop(chunks);
    match next_response(&mut responses).await? {
        Answer::Taken(_) => {
            tracing::info!(member = %to, index = %shipment.position.index, "sent a snapshot");
            Ok(())
        }
        Answer::Have(_) => Err(unavailable(
            "the receiver restarted the transfer instead of acknowledging it",
        )),
    }
}

fn request(kind: Kind) -> wire::InstallSnapshotRequest {
    wire::InstallSnapshotRequest { kind: Some(kind) }
}

async fn with_stall_timeout<T>(work: impl Future<Output = T>) -> Result<T, Failure> {
    let timed_out = |_| {
        unavailable(format!(
            "the transfer made no progress for {} s",
            STALL_TIMEOUT.as_secs()
        ))
    };
    tokio::time::timeout(STALL_TIMEOUT, work)
        .await
        .map_err(timed_out)
}

async fn next_response(
    responses: &mut Streaming<wire::InstallSnapshotResponse>,
) -> Result<Answer, Failure> {
    let response = with_stall_timeout(responses.message()).await??;
    let kind = response.and_then(|response| response.kind);
    kind.ok_or_else(|| unavailable("the receiver closed the stream"))
}

/// Derives the snapshot's ID. It is the same for all attempts to send one snapshot, and differs
/// between snapshots.
fn snapshot_id(run_id: u64, dir: &Path) -> u128 {
    let text = [&run_id.to_le_bytes(), dir.as_os_str().as_encoded_bytes()].concat();
    let hash = digest(&SHA256, &text);
    hash.as_ref()
        .first_chunk()
        .copied()
        .map_or(0, u128::from_le_bytes)
}

/// Returns the names and sizes of a snapshot's files, sorted by name.
fn list_files(dir: &Path) -> Result<Vec<wire::SnapshotFile>, Failure> {
    let failed = disk_error(dir);
    let mut files = Vec::new();
    for entry in std::fs::read_dir(dir).map_err(&failed)? {
        let entry = entry.map_err(&failed)?;
        let metadata = entry.metadata().map_err(&failed)?;
        let name = entry.file_name().into_string().ok();
        let Some(name) = name.filter(|_| metadata.is_file()) else {
            let message = format!(
                "the snapshot entry {} is not a regular file with a UTF-8 name",
                entry.path().display()
            );
            return Err(Failure::new(ErrorKind::Internal, message));
        };
        let bytes = metadata.len();
        files.push(wire::SnapshotFile { name, bytes });
    }
    files.sort_by(|a, b| a.name.cmp(&b.name));
    Ok(files)
}

/// Sends `files` in chunks, skipping the data that the receiver already has.
async fn send_files(
    dir: &Path,
    files: Vec<wire::SnapshotFile>,
    received: &[wire::SnapshotPart],
    chunks: &mpsc::Sender<wire::InstallSnapshotRequest>,
    rate_limiter: &BandwidthLimiter,
) -> Result<(), Failure> {
    for (file, expected) in (0_u32..).zip(files) {
        let path = dir.join(&expected.name);
        let part = received.iter().find(|part| part.file == file).copied();
        let mut chunker =
            blocking(move || FileChunker::open(&path, file, expected.bytes, part)).await?;
        while !chunker.done {
            let (returned, chunk) = blocking(move || {
                let chunk = chunker.next_chunk();
                chunk.map(|chunk| (chunker, chunk))
            })
            .await?;
            chunker = returned;
            rate_limiter.acquire(chunk.bytes.len() as u64).await;
            let sent = with_stall_timeout(chunks.send(request(Kind::Data(chunk)))).await?;
            sent.map_err(|_| unavailable("the snapshot stream was closed"))?;
        }
    }
    Ok(())
}

/// Reads one snapshot file as a sequence of checksummed chunks.
struct FileChunker {
    path: PathBuf,
    file: u32,
    source: File,
    position: u64,
    bytes: u64,
    crc32c: u32,
    done: bool,
}

impl FileChunker {
    /// Opens the snapshot file with index `file` and length `bytes`. `part` describes a prefix of
    /// the file that the receiver already has. That prefix is skipped if its checksum matches the
    /// local data.
    fn open(
        path: &Path,
        file: u32,
        bytes: u64,
        part: Option<wire::SnapshotPart>,
    ) -> Result<Self, Failure> {
        let failed = disk_error(path);
        let mut source = File::open(path).map_err(&failed)?;
        let mut resume_from = (0, 0);
        if let Some(part) = part.filter(|part| part.bytes <= bytes) {
            let (read, crc32c) = checksum((&source).take(part.bytes)).map_err(&failed)?;
            if (read, crc32c) == (part.bytes, part.crc32c) {
                resume_from = (read, crc32c);
            }
        }
        source
            .seek(SeekFrom::Start(resume_from.0))
            .map_err(&failed)?;
        Ok(Self {
            path: path.to_owned(),
            file,
            source,
            position: resume_from.0,
            bytes,
            crc32c: resume_from.1,
            done: false,
        })
    }

    /// Reads the next chunk. The last chunk carries the checksum of the whole file.
    fn next_chunk(&mut self) -> Result<wire::SnapshotData, Failure> {
        let remaining = self.bytes.saturating_sub(self.position);
        let chunk_len = remaining.min(SNAPSHOT_CHUNK_SIZE as u64);
        let mut buffer =
            Vec::with_capacity(usize::try_from(chunk_len).unwrap_or(SNAPSHOT_CHUNK_SIZE));
        let read = (&self.source).take(chunk_len).read_to_end(&mut buffer);
        let read = read.map_err(disk_error(&self.path))? as u64;
        if read != chunk_len {
            let message = format!(
                "{} was truncated while it was being sent",
                self.path.display()
            );
            return Err(Failure::new(ErrorKind::Corrupt, message));
        }
        let offset = self.position;
        self.position += read;
        self.crc32c = crc32c::crc32c_append(self.crc32c, &buffer);
        self.done = self.position == self.bytes;
        Ok(wire::SnapshotData {
            file: self.file,
            offset,
            crc32c: crc32c::crc32c(&buffer),
            bytes: buffer.into(),
            file_crc32c: self.done.then_some(self.crc32c),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn file_resumes_at_the_receivers_offset_only_if_checksums_match() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("file");
        let content: Vec<u8> = (0..SNAPSHOT_CHUNK_SIZE as u32 + 10)
            .map(|i| i as u8)
            .collect();
        std::fs::write(&path, &content).unwrap();
        let bytes = content.len() as u64;
        let part = |crc32c| wire::SnapshotPart {
            file: 0,
            bytes: 100,
            crc32c,
        };
        let same = part(crc32c::crc32c(&content[..100]));
        let mut chunker = FileChunker::open(&path, 0, bytes, Some(same)).unwrap();
        let first = chunker.next_chunk().unwrap();
        assert_eq!(
            (first.offset, first.file_crc32c),
            (100, Some(crc32c::crc32c(&content)))
        );
        let other = FileChunker::open(&path, 0, bytes, Some(part(1)));
        let first = other.unwrap().next_chunk().unwrap();
        assert_eq!((first.offset, first.file_crc32c), (0, None));
    }
}
