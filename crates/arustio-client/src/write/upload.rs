//! Multipart uploads of large objects.

use std::sync::Arc;

use arustio_client_core::error::{FsError, Result};
use arustio_client_core::runtime::budget::Budget;
use arustio_types::ErrorKind;
use arustio_types::meta::{Command, Outcome};
use arustio_ufs::{AbortOptions, Payload, UfsUploadOptions, Upload, UploadId};
use tokio::sync::oneshot;
use tokio::task::{JoinError, JoinSet};

use super::PendingWrite;
use super::commit::is_failed_precondition;
use crate::effects::{PART_DEADLINE, SMALL_REQUEST_DEADLINE};

/// The maximum number of one writer's parts in flight. At 90 MB/s each, they upload more than one
/// thread can write, so further ones would only hold memory.
const MAX_PARTS_IN_FLIGHT: usize = 64;
/// A part size that is derived from the file's length is rounded up to a multiple of this many
/// bytes.
const PART_SIZE_ALIGNMENT: u64 = 1 << 20;
/// Controls the part sizes of a multipart upload. One step is the store's maximum number of parts
/// divided by this value. If the file's length is known, one step's worth of parts is held in
/// reserve in case the file turns out longer. Otherwise, the part size doubles after each step.
const PART_COUNT_DIVISOR: u64 = 10;
/// The length in bytes that is assumed for a stream if its parts cannot grow.
const ASSUMED_STREAM_BYTES: u64 = 200 << 30;

/// A multipart upload in progress.
#[derive(Debug)]
pub(crate) struct MultipartUpload {
    pub(crate) upload: Arc<dyn Upload>,
    parts: JoinSet<Result<u64>>,
    bytes_in_flight: u64,
    pub(crate) parts_sent: u64,
}

/// The parameters that determine the part sizes of an upload.
#[derive(Debug, Clone, Copy)]
pub(crate) struct PartSizes {
    /// The configured part size in bytes, which is the minimum.
    pub(crate) configured: u64,
    /// The largest part that the store accepts, in bytes.
    pub(crate) max_size: u64,
    /// The maximum number of parts that the store accepts.
    pub(crate) max_parts: u64,
    /// Whether the store requires all parts except the last to have the same size.
    pub(crate) equal_parts: bool,
    /// The file's length in bytes, if known.
    pub(crate) length: Option<u64>,
}

impl PartSizes {
    /// Returns the size in bytes of the part that follows `parts_sent` others.
    ///
    /// If the file's length is known or the store requires it, all parts have the same size.
    /// Otherwise they grow fast enough to fit the largest possible object. A part exceeds half of
    /// the writer's buffer only if the store's part limit requires it.
    pub(crate) fn part_size(&self, parts_sent: u64) -> u64 {
        let step = (self.max_parts / PART_COUNT_DIVISOR).max(1);
        let assumed_length = self.equal_parts.then_some(ASSUMED_STREAM_BYTES);
        let size = match self.length.or(assumed_length) {
            Some(length) => {
                let min_size = length.div_ceil((self.max_parts - step).max(1));
                self.configured
                    .max(min_size.next_multiple_of(PART_SIZE_ALIGNMENT))
            }
            None => self
                .configured
                .saturating_mul(1 << (parts_sent / step).min(PART_COUNT_DIVISOR)),
        };
        size.min(self.max_size)
    }
}

impl PendingWrite {
    /// Starts a multipart upload and records its ID before the first part is sent. This continues
    /// even if the receiver is dropped, because aborting the write requires the upload's ID.
    pub(crate) fn begin_upload(self: &Arc<Self>) -> oneshot::Receiver<Result<MultipartUpload>> {
        let (sender, receiver) = oneshot::channel();
        let write = Arc::clone(self);
        self.write_path.tasks.required(async move {
            // The writer may have been dropped together with its runtime.
            let _ = sender.send(write.try_begin_upload().await);
        });
        receiver
    }

    async fn try_begin_upload(&self) -> Result<MultipartUpload> {
        let multipart = MultipartUpload {
            upload: self.create_upload().await?.into(),
            parts: JoinSet::new(),
            bytes_in_flight: 0,
            parts_sent: 0,
        };
        if let Err(error) = self.record_upload(multipart.upload.id()).await {
            // The lease may have expired, which makes this the last opportunity to abort the
            // upload.
            let deadline = SMALL_REQUEST_DEADLINE;
            if let Err(error) = multipart.upload.abort(AbortOptions { deadline }).await {
                tracing::debug!(%error, "failed to abort an upload that could not be recorded");
            }
            return Err(error);
        }
        Ok(multipart)
    }

    /// Starts a multipart upload. Retries once after a lost response, and for up to `store_timeout`
    /// during an outage. Such a request can leave an empty upload, which a lifecycle rule removes.
    async fn create_upload(&self) -> Result<Box<dyn Upload>> {
        let mut retry = self.write_path.waits.store_retry();
        let mut has_lost_response = false;
        loop {
            let sessions = &self.write_path.sessions;
            let deadline = sessions
                .deadline(self.session, SMALL_REQUEST_DEADLINE)
                .await?;
            let options = UfsUploadOptions {
                keep_headers_of: self.grant.expected.clone().filter(|_| self.is_edit),
                kept_encoding: self.kept_encoding(),
                headers: self.headers.clone(),
                tags: self.tags.get().cloned(),
                storage: arustio_ufs::StorageOptions {
                    // Only the parts of a recorded upload have checksums.
                    checksum_algorithm: None,
                    ..self.storage.clone()
                },
                mode: (!self.plan.is_unconditional()).then(|| self.mode()),
                ..UfsUploadOptions::new(self.write_id, deadline)
            };
            let key = &self.grant.key;
            let error = match self.mounted.ufs.begin_upload(key, options).await {
                Ok(upload) => return Ok(upload),
                Err(error) => error,
            };
            let is_first_loss =
                error.in_doubt() && !std::mem::replace(&mut has_lost_response, true);
            let error = self.ufs_failed(error);
            if is_failed_precondition(&error) {
                return Err(self.precondition_failed());
            }
            if !is_first_loss && !retry.backoff(&error).await {
                return Err(error);
            }
        }
    }

    /// Adds the ID of an upload to the intent.
    pub(super) async fn record_upload(&self, upload: &UploadId) -> Result<()> {
        let record = Command::RecordUpload {
            intent: self.grant.intent,
            upload_id: upload.as_str().to_owned(),
        };
        match self
            .write_path
            .sessions
            .propose_in(self.session, record)
            .await?
        {
            Outcome::Done => Ok(()),
            Outcome::Rejected(rejection) => Err(FsError::from_rejection(rejection)),
            _ => Err(self.lease_lost_error()),
        }
    }

    /// Returns the error for a write whose lease has expired. Recovery treats such a write as
    /// abandoned and takes it over.
    pub(crate) fn lease_lost_error(&self) -> FsError {
        FsError::on(
            ErrorKind::Unknown,
            &self.path,
            "the lease of this write has expired and recovery has taken it over; check whether \
             the file exists before writing it again",
        )
    }
}

impl MultipartUpload {
    /// Starts uploading the next part. First waits until the part fits within the limits of
    /// `max_buffered` bytes, [`MAX_PARTS_IN_FLIGHT`] and the mount's upload budget. If the
    /// object being replaced has the same bytes at the offset `unchanged_at`, the store copies them
    /// from there if it can. A sequential upload has only one part in flight.
    pub(crate) async fn send(
        &mut self,
        write: &Arc<PendingWrite>,
        payload: Payload,
        unchanged_at: Option<u64>,
        max_buffered: u64,
    ) -> Result<()> {
        let max_parts = write.mounted.ufs.capabilities().max_parts;
        if self.parts_sent >= u64::from(max_parts) {
            let message = format!(
                "the file exceeds the store's limit of {max_parts} parts; specify its length in \
                 advance, or raise the setting write.part"
            );
            return Err(FsError::new(ErrorKind::InvalidArgument, message));
        }
        let bytes = payload.len();
        let parallel = if self.upload.is_sequential() {
            1
        } else {
            MAX_PARTS_IN_FLIGHT
        };
        while !self.parts.is_empty()
            && (self.bytes_in_flight + bytes > max_buffered || self.parts.len() >= parallel)
        {
            self.join_one().await?;
        }
        let budget = &write.mounted.upload_budget;
        let budget = budget.get_or_init(|| Budget::new(write.write_path.upload_bytes));
        // The parts that other writers are sending to the store hold the budget.
        let phase = arustio_client_core::telemetry::timing::store();
        let permit = budget.acquire(bytes).await;
        drop(phase);
        // Report a failed part now, instead of when the buffer is full.
        while let Some(joined) = self.parts.try_join_next() {
            self.record_part(joined)?;
        }
        let number = u32::try_from(self.parts_sent + 1).unwrap_or(u32::MAX);
        let upload = Arc::clone(&self.upload);
        let write = Arc::clone(write);
        self.parts.spawn(async move {
            // Uploading a part makes nothing visible, so the request may span lease renewals. It
            // only has to stop when the lease expires.
            let send = async {
                if let Some((at, old)) = unchanged_at.zip(write.grant.expected.as_ref()) {
                    let copied = upload.reuse_part(number, old, at..at + bytes, PART_DEADLINE);
                    match copied.await.map_err(|error| write.ufs_failed(error)) {
                        Ok(true) => return Ok(()),
                        Ok(false) => {}
                        Err(error) if error.kind() == ErrorKind::Stale => {
                            return Err(write.precondition_failed());
                        }
                        Err(error) => return Err(error),
                    }
                }
                let sent = upload
                    .put_part(number, payload.clone(), PART_DEADLINE)
                    .await;
                sent.map_err(|error| write.ufs_failed(error))
            };
            let sessions = &write.write_path.sessions;
            sessions.run_under_lease(write.session, send).await??;
            drop(permit);
            Ok(bytes)
        });
        self.bytes_in_flight += bytes;
        self.parts_sent += 1;
        Ok(())
    }

    /// Waits until all parts in flight are uploaded, and fails with the first error.
    pub(crate) async fn join_all(&mut self) -> Result<()> {
        while !self.parts.is_empty() {
            self.join_one().await?;
        }
        Ok(())
    }

    /// Cancels all parts in flight.
    pub(crate) async fn stop(&mut self) {
        self.parts.shutdown().await;
    }

    async fn join_one(&mut self) -> Result<()> {
        let _phase = arustio_client_core::telemetry::timing::store();
        let joined = self.parts.join_next().await;
        joined.map_or(Ok(()), |joined| self.record_part(joined))
    }

    fn record_part(&mut self, joined: std::result::Result<Result<u64>, JoinError>) -> Result<()> {
        self.bytes_in_flight -= joined.map_err(|error| {
            let message = format!("the task that uploaded a part failed: {error}");
            FsError::new(ErrorKind::Internal, message)
        })??;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;
    /// The default part size, with the limits of S3.
    const SIZES: PartSizes = PartSizes {
        configured: 8 * MIB,
        max_size: 5 << 30,
        max_parts: 10_000,
        equal_parts: false,
        length: None,
    };
    const LARGEST_OBJECT: u64 = 5 << 40;

    #[test]
    fn parts_start_small_and_grow_enough_for_the_largest_object() {
        let sizes: Vec<_> = (0..SIZES.max_parts)
            .map(|sent| SIZES.part_size(sent))
            .collect();
        assert!(sizes.iter().sum::<u64>() >= LARGEST_OBJECT);
        assert!(sizes[..1_000].iter().all(|size| *size == 8 * MIB));
        let mut bytes_before = 0;
        for size in sizes {
            assert!(
                size <= (bytes_before / 500).max(8 * MIB),
                "{size} after {bytes_before}"
            );
            bytes_before += size;
        }
    }

    #[test]
    fn a_known_length_gives_equal_parts_and_leaves_spare_part_numbers() {
        for length in [0, 1, 100 << 30, 300 << 30, LARGEST_OBJECT] {
            let sizes = PartSizes {
                length: Some(length),
                ..SIZES
            };
            let size = sizes.part_size(0);
            assert!((0..SIZES.max_parts).all(|sent| sizes.part_size(sent) == size));
            assert!(
                length.div_ceil(size) <= SIZES.max_parts * 9 / 10,
                "{length}"
            );
            assert!(
                size == 8 * MIB || size <= length / 8_000,
                "{length}: {size}"
            );
        }
    }

    #[test]
    fn equal_parts_hold_a_stream_of_200_gb() {
        let sizes = PartSizes {
            equal_parts: true,
            ..SIZES
        };
        assert!((0..SIZES.max_parts).all(|sent| sizes.part_size(sent) == 23 * MIB));
        assert!(sizes.part_size(0) * SIZES.max_parts > 240_000_000_000);
    }

    #[test]
    fn parts_stay_small_if_the_store_has_no_part_limit() {
        let sizes = PartSizes {
            max_parts: u32::MAX.into(),
            ..SIZES
        };
        assert_eq!(sizes.part_size(1_000_000), 8 * MIB);
    }
}
