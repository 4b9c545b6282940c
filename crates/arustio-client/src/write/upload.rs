//! Sending a large object in parts.

use std::sync::Arc;
use std::time::Duration;

use arustio_types::ErrorKind;
use arustio_types::meta::{Command, Outcome};
use arustio_ufs::{AbortOptions, Payload, Upload, UploadOptions};
use tokio::sync::oneshot;
use tokio::task::JoinSet;

use super::PendingWrite;
use super::commit::is_failed_precondition;
use crate::budget::Budget;
use crate::effects::{SMALL_REQUEST, Sent};
use crate::error::{FsError, Result};

/// What the size of parts is rounded up to where a length gives it.
const ROUND: u64 = 1 << 20;
/// Of so many parts that a store takes one is kept for a file that comes out longer, and after
/// so many of them their size doubles where nobody knows how long it will be.
const SHARES: u64 = 10;
/// How long a part may be on its way. On a slow line that is long; one that nobody takes, or that
/// gets no answer, ends much earlier.
const PART_REQUEST: Duration = Duration::from_secs(60 * 60);

/// Stores count the age of an upload in whole seconds, and clocks run apart a little.
const SLACK: Duration = Duration::from_secs(10);

/// An upload under way.
#[derive(Debug)]
pub(crate) struct Sending {
    pub(crate) upload: Arc<dyn Upload>,
    parts: JoinSet<Result<u64>>,
    in_flight: u64,
    pub(crate) sent: u64,
}

/// What came of beginning an upload.
#[derive(Debug)]
pub(crate) struct Begun {
    pub(crate) sending: Result<Sending>,
    /// The last request that left, or may still leave, an upload that nobody holds.
    pub(crate) unheld: Option<Sent>,
}

impl Begun {
    /// The task that would have told has gone: anything may be on its way.
    pub(crate) fn untold() -> Self {
        let message = "the client was closed while an upload was begun";
        Self {
            sending: Err(FsError::new(ErrorKind::Unknown, message)),
            unheld: Some(Sent::now(SMALL_REQUEST)),
        }
    }
}

/// What decides how large parts are.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Sizes {
    /// As they are set up.
    pub(crate) first: u64,
    /// As large as a store takes them.
    pub(crate) largest: u64,
    /// As many as it takes.
    pub(crate) most: u64,
    /// Of the file, where it is known.
    pub(crate) length: Option<u64>,
}

impl Sizes {
    /// How large the part is that comes after `sent` others. All have one size where the length
    /// of the file is known, as some stores ask for; else they grow in time for the largest
    /// object that there is. Larger than half of a writer's buffer they are only where it cannot
    /// be helped.
    pub(crate) fn of_part(&self, sent: u64) -> u64 {
        let share = (self.most / SHARES).max(1);
        let size = match self.length {
            Some(length) => {
                let least = length.div_ceil((self.most - share).max(1));
                self.first.max(least.next_multiple_of(ROUND))
            }
            None => self.first.saturating_mul(1 << (sent / share).min(SHARES)),
        };
        size.min(self.largest)
    }
}

impl PendingWrite {
    /// Begins an upload and records its id before the first part (W3). Goes on when nobody
    /// waits any more: whoever gives the write up needs to know which upload there is.
    pub(crate) fn begin_upload(self: &Arc<Self>) -> oneshot::Receiver<Begun> {
        let (told, begun) = oneshot::channel();
        let write = Arc::clone(self);
        self.write_path.tasks.required(async move {
            let mut unheld = None;
            let sending = write.try_begin(&mut unheld).await;
            // The writer may be gone together with its runtime.
            let _ = told.send(Begun { sending, unheld });
        });
        begun
    }

    async fn try_begin(&self, unheld: &mut Option<Sent>) -> Result<Sending> {
        let sending = Sending {
            upload: self.ask_for_upload(unheld).await?.into(),
            parts: JoinSet::new(),
            in_flight: 0,
            sent: 0,
        };
        if let Err(error) = self.record_upload(&sending).await {
            // The lease may be over: then this is the last chance to leave no upload.
            let deadline = SMALL_REQUEST;
            let aborted = sending.upload.abort(AbortOptions { deadline }).await;
            if aborted.is_err() {
                *unheld = Some(Sent::now(Duration::ZERO));
            }
            return Err(error);
        }
        Ok(sending)
    }

    /// Starts an upload. Retries once after a lost response, and for `store_timeout` during an outage.
    async fn ask_for_upload(&self, unheld: &mut Option<Sent>) -> Result<Box<dyn Upload>> {
        let mut retry = self.write_path.effects.store_retry();
        loop {
            let sessions = &self.write_path.sessions;
            let deadline = sessions.deadline(self.session, SMALL_REQUEST).await?;
            let sent = Sent::now(deadline);
            let options = UploadOptions {
                keep_headers_of: self.grant.expected.clone().filter(|_| self.is_edit),
                ..UploadOptions::new(self.write_id, deadline)
            };
            let key = &self.grant.key;
            let error = match self.mounted.ufs.begin_upload(key, options).await {
                Ok(upload) => return Ok(upload),
                Err(error) => error,
            };
            let (unanswered, sent) = (error.in_doubt(), sent.closed());
            let is_first_loss = unanswered && unheld.replace(sent).is_none();
            let error = self.ufs_failed(error);
            if is_failed_precondition(&error) {
                return Err(self.precondition_failed());
            }
            if !is_first_loss && !retry.backoff(&error).await {
                return Err(error);
            }
            if !unanswered {
                continue;
            }
            // An upload may stand there under an id that nobody knows, or come.
            let (write_path, owed) = (&self.write_path, self.owed());
            write_path
                .effects
                .note_unanswered(self.session, owed, sent)
                .await?;
            retry.run(|| self.abort_uploads(&[])).await?;
        }
    }

    async fn record_upload(&self, sending: &Sending) -> Result<()> {
        let record = Command::RecordUpload {
            intent: self.grant.intent,
            upload_id: sending.upload.id().as_str().to_owned(),
        };
        match self
            .write_path
            .sessions
            .propose_in(self.session, record)
            .await?
        {
            Outcome::Done => Ok(()),
            Outcome::Rejected(refusal) => Err(FsError::from_rejection(refusal)),
            _ => Err(self.lost()),
        }
    }

    /// Aborts every upload of this key that was begun since the intent.
    pub(crate) async fn abort_uploads(&self, recorded: &[String]) -> Result<()> {
        let younger = self.begun.elapsed() + SLACK;
        let key = &self.grant.key;
        self.write_path
            .effects
            .abort_uploads(&self.mounted, key, recorded, younger, self.session)
            .await
    }

    /// Somebody else decides about this write now.
    pub(crate) fn lost(&self) -> FsError {
        FsError::on(
            ErrorKind::Unknown,
            &self.path,
            "the lease of this write is over and recovery has taken it on: look whether the file \
             is there before writing it again",
        )
    }
}

impl Sending {
    /// Sends the next part once there is room for it. `unchanged_at` is where the object that is replaced
    /// has the same bytes.
    pub(crate) async fn send(
        &mut self,
        write: &Arc<PendingWrite>,
        payload: Payload,
        unchanged_at: Option<u64>,
        room: u64,
        parallel: usize,
    ) -> Result<()> {
        let bytes = payload.len();
        while !self.parts.is_empty()
            && (self.in_flight + bytes > room || self.parts.len() >= parallel)
        {
            self.join_one().await?;
        }
        let config = &write.write_path.config.write;
        let all = config.in_flight.max(config.buffer).get();
        let budget = write.mounted.upload_budget.get_or_init(|| Budget::new(all));
        let share = budget.wait_for(bytes.min(all)).await;
        let number = u32::try_from(self.sent + 1).unwrap_or(u32::MAX);
        let (upload, write) = (Arc::clone(&self.upload), Arc::clone(write));
        self.parts.spawn(async move {
            let _share = share;
            // A part makes nothing visible: it need not be there before the lease ends that it was
            // sent under, only before the last one does.
            let send = || async {
                if let Some((at, old)) = unchanged_at.zip(write.grant.expected.as_ref()) {
                    let kept = upload.reuse_part(number, old, at..at + bytes, PART_REQUEST);
                    match kept.await.map_err(|error| write.ufs_failed(error)) {
                        Ok(true) => return Ok(()),
                        Ok(false) => {}
                        Err(error) if error.kind() == ErrorKind::Stale => {
                            return Err(write.precondition_failed());
                        }
                        Err(error) => return Err(error),
                    }
                }
                let sent = upload.put_part(number, payload.clone(), PART_REQUEST).await;
                sent.map_err(|error| write.ufs_failed(error))
            };
            let mut retry = write.write_path.effects.store_retry();
            let sessions = &write.write_path.sessions;
            sessions
                .while_held(write.session, retry.run(send))
                .await??;
            Ok(bytes)
        });
        self.in_flight += bytes;
        self.sent += 1;
        Ok(())
    }

    /// Waits for all parts.
    pub(crate) async fn join_all(&mut self) -> Result<()> {
        while !self.parts.is_empty() {
            self.join_one().await?;
        }
        Ok(())
    }

    /// Stops sending.
    pub(crate) async fn stop(&mut self) {
        self.parts.shutdown().await;
    }

    async fn join_one(&mut self) -> Result<()> {
        match self.parts.join_next().await {
            Some(Ok(sent)) => self.in_flight -= sent?,
            Some(Err(error)) => {
                let message = format!("sending a part broke off: {error}");
                return Err(FsError::new(ErrorKind::Internal, message));
            }
            None => {}
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;
    /// As in S3.
    const SIZES: Sizes = Sizes {
        first: 8 * MIB,
        largest: 5 << 30,
        most: 10_000,
        length: None,
    };
    const LARGEST_OBJECT: u64 = 5 << 40;

    #[test]
    fn w5_parts_are_as_small_as_they_may_be_and_suffice_for_the_largest_object() {
        let sizes: Vec<_> = (0..SIZES.most).map(|sent| SIZES.of_part(sent)).collect();
        assert!(sizes.iter().sum::<u64>() >= LARGEST_OBJECT);
        assert!(sizes[..1_000].iter().all(|size| *size == 8 * MIB));
        let mut before = 0;
        for size in sizes {
            assert!(size <= (before / 500).max(8 * MIB), "{size} after {before}");
            before += size;
        }
    }

    #[test]
    fn parts_of_a_known_length_have_one_size_and_room_for_a_little_more() {
        for length in [0, 1, 100 << 30, 300 << 30, LARGEST_OBJECT] {
            let sizes = Sizes {
                length: Some(length),
                ..SIZES
            };
            let size = sizes.of_part(0);
            assert!((0..SIZES.most).all(|sent| sizes.of_part(sent) == size));
            assert!(length.div_ceil(size) <= SIZES.most * 9 / 10, "{length}");
            assert!(
                size == 8 * MIB || size <= length / 8_000,
                "{length}: {size}"
            );
        }
    }

    #[test]
    fn parts_stay_small_where_their_number_does_not_matter() {
        let sizes = Sizes {
            most: u32::MAX.into(),
            ..SIZES
        };
        assert_eq!(sizes.of_part(1_000_000), 8 * MIB);
    }
}
