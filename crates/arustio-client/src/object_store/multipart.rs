//! Multipart uploads.
//!
//! A [`FileWriter`] takes its data in order, but callers may poll the futures of their parts in any
//! order. So `put_part` queues the part, and a task writes the queue. The data of a queued part
//! belongs to its future, so the upload buffers nothing that the caller does not hold. A part whose
//! future is dropped before the task reaches it fails the upload.

use std::sync::{Arc, Weak};

use arustio_client_core::error::{FsError, Result};
use arustio_client_core::fs::{CreateOptions, FileWriter, Precondition};
use arustio_client_core::runtime::tasks::CallTask;
use arustio_types::{ErrorKind, ObjectHeaders};
use async_trait::async_trait;
use futures::FutureExt as _;
use object_store::path::Path;
use object_store::{MultipartUpload, PutPayload, PutResult, UploadPart};
use parking_lot::Mutex;
use tokio::sync::{mpsc, oneshot};
use tokio_util::sync::CancellationToken;

use super::error::{generic_error, write_error};
use super::{ArustioStore, put_result, write_payload};

/// The data of a part, and where to report that the writer has accepted it.
type Part = (Weak<Mutex<PutPayload>>, oneshot::Sender<Result<()>>);
/// A writer, and the result of writing the parts to it.
type WrittenParts = (Box<dyn FileWriter>, Result<()>);

/// An open multipart upload. Dropping it aborts the upload.
#[derive(derive_more::Debug)]
#[debug("Upload {{ key: {:?}, .. }}", key.as_ref())]
pub(super) struct Upload {
    key: Path,
    /// `None` once the upload is completed or aborted.
    queue: Option<PartQueue>,
    /// Set while `complete` sends requests that continue even if its future is dropped.
    is_publishing: bool,
}

struct PartQueue {
    /// Unbounded because `put_part` cannot wait. The entries do not own their data.
    parts: mpsc::UnboundedSender<Part>,
    cancellation: CancellationToken,
    /// Writes the queue, and owns the writer. Dropping this drops the writer, which aborts the write.
    task: CallTask<WrittenParts>,
}

impl ArustioStore {
    pub(super) async fn start_upload(
        &self,
        key: &Path,
        headers: Option<ObjectHeaders>,
    ) -> object_store::Result<Upload> {
        let target = self.target_of(key)?;
        let options = CreateOptions::new().precondition(Precondition::Any);
        let writer = self.create(&target, options.headers(headers)).await;
        let writer = writer.map_err(|error| write_error(key, error))?;
        let (parts, queued) = mpsc::unbounded_channel();
        let cancellation = CancellationToken::new();
        let write = write_parts(writer, queued, cancellation.clone()).map(Ok);
        let tasks = self.client.tasks();
        let task = tasks.spawn(Box::pin(write)).map_err(generic_error)?;
        Ok(Upload {
            key: key.clone(),
            is_publishing: false,
            queue: Some(PartQueue {
                parts,
                cancellation,
                task,
            }),
        })
    }
}

impl Upload {
    /// Closes the queue and waits for its task.
    async fn finish_parts(&mut self) -> object_store::Result<WrittenParts> {
        let queue = self.queue.take();
        let queue = queue.ok_or_else(|| write_error(&self.key, upload_ended()))?;
        drop(queue.parts);
        queue.task.await.map_err(generic_error)
    }
}

#[async_trait]
impl MultipartUpload for Upload {
    fn put_part(&mut self, data: PutPayload) -> UploadPart {
        let (accepted_tx, accepted_rx) = oneshot::channel();
        let data = Arc::new(Mutex::new(data));
        if let Some(queue) = &self.queue {
            // If the task has stopped, the part is dropped, which the receiver reports.
            let _ = queue.parts.send((Arc::downgrade(&data), accepted_tx));
        }
        let key = self.key.clone();
        Box::pin(async move {
            let accepted = accepted_rx.await.unwrap_or_else(|_| Err(upload_ended()));
            drop(data);
            accepted.map_err(|error| write_error(&key, error))
        })
    }

    async fn complete(&mut self) -> object_store::Result<PutResult> {
        let (writer, written) = self.finish_parts().await?;
        written.map_err(|error| write_error(&self.key, error))?;
        self.is_publishing = true;
        let published = writer.commit().await;
        self.is_publishing = false;
        published
            .map(put_result)
            .map_err(|error| write_error(&self.key, error))
    }

    async fn abort(&mut self) -> object_store::Result<()> {
        if self.is_publishing {
            let message = "`complete` was interrupted and may still take effect; check the object";
            return Err(generic_error(FsError::new(ErrorKind::Unknown, message)));
        }
        // Callers abort after a failed `complete`, which has already cleaned up.
        let Some(queue) = &self.queue else {
            return Ok(());
        };
        queue.cancellation.cancel();
        let (writer, _) = self.finish_parts().await?;
        writer
            .abort()
            .await
            .map_err(|error| write_error(&self.key, error))
    }
}

/// Writes the queued parts until the queue is closed or the upload is canceled. After one part has
/// failed, all later ones fail too.
async fn write_parts(
    mut writer: Box<dyn FileWriter>,
    mut parts: mpsc::UnboundedReceiver<Part>,
    cancellation: CancellationToken,
) -> WrittenParts {
    let write_all = async {
        let mut written = Ok(());
        while let Some((data, accepted_tx)) = parts.recv().await {
            let payload = data.upgrade().map(|data| std::mem::take(&mut *data.lock()));
            if written.is_ok() {
                written = match payload {
                    Some(payload) => write_payload(&mut *writer, payload).await,
                    None => Err(part_dropped()),
                };
            }
            // The caller may have dropped the part's future.
            let _ = accepted_tx.send(written.clone());
        }
        written
    };
    let written = cancellation.run_until_cancelled(write_all).await;
    (writer, written.unwrap_or_else(|| Err(upload_ended())))
}

fn part_dropped() -> FsError {
    let message = "the future of a part was dropped before the part was written; start a new \
                   upload, and await every future that `put_part` returns";
    FsError::new(ErrorKind::InvalidArgument, message)
}

fn upload_ended() -> FsError {
    let message = "the upload was completed, aborted or dropped; start a new one";
    FsError::new(ErrorKind::InvalidArgument, message)
}
