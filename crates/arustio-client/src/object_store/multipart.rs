//! Multipart uploads.
//!
//! A [`FileWriter`] takes its data in order, but callers may poll the futures of their parts in any
//! order. So `put_part` queues the part, and a task writes the queue. The data of a queued part
//! belongs to its future, so the upload buffers nothing that the caller does not hold. A part whose
//! future is dropped before the task reaches it fails the upload.
//!
//! A path has one writer at a time. If the target already has one, the upload goes to a temporary
//! file next to it, which is renamed on completion. That costs a copy in the store, so other uploads
//! write their target directly.

use std::sync::{Arc, Weak};

use arustio_types::{ErrorKind, FsPath, ObjectHeaders};
use async_trait::async_trait;
use futures::FutureExt as _;
use object_store::path::Path;
use object_store::{MultipartUpload, PutPayload, PutResult, RenameTargetMode, UploadPart};
use parking_lot::Mutex;
use tokio::sync::{mpsc, oneshot};
use tokio_util::sync::CancellationToken;

use super::error::{generic_error, write_error};
use super::{ArustioStore, TEMPORARY_PREFIX, put_result, write_payload};
use crate::client::Client;
use crate::error::{FsError, Result};
use crate::fs::{CreateOptions, FileWriter, Precondition};
use crate::runtime::tasks::CallTask;

/// The data of a part, and where to report that the writer has accepted it.
type Part = (Weak<Mutex<PutPayload>>, oneshot::Sender<Result<()>>);
/// A writer, and the result of writing the parts to it.
type WrittenParts = (Box<dyn FileWriter>, Result<()>);

/// An open multipart upload. Dropping it aborts the upload.
#[derive(derive_more::Debug)]
#[debug("Upload {{ key: {:?}, .. }}", key.as_ref())]
pub(super) struct Upload {
    store: ArustioStore,
    key: Path,
    /// The file that is written instead of the target, if the target had another writer.
    temporary: Option<FsPath>,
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

/// The temporary file of an upload that is being published. Dropping this removes the file, after the
/// canceled commit or rename that may still be in flight.
struct TemporaryFile<'a> {
    client: &'a Client,
    /// `None` once the file has been renamed or removed.
    path: Option<&'a FsPath>,
}

impl Drop for TemporaryFile<'_> {
    fn drop(&mut self) {
        if let Some(path) = self.path {
            let remove = remove_temporary(self.client.clone(), path.clone());
            self.client.tasks().required(remove);
        }
    }
}

async fn remove_temporary(client: Client, path: FsPath) {
    if let Err(error) = client.remove_file(path).await {
        tracing::debug!(%error, "did not remove the temporary file of an upload");
    }
}

impl ArustioStore {
    pub(super) async fn start_upload(
        &self,
        key: &Path,
        headers: Option<ObjectHeaders>,
    ) -> object_store::Result<Upload> {
        let target = self.target_of(key)?;
        let mut temporary = None;
        let options = CreateOptions::new().headers(headers);
        let direct = options
            .clone()
            .precondition(Precondition::Any)
            .no_wait(true);
        let mut writer = self.create(&target, direct).await;
        if writer
            .as_ref()
            .is_err_and(|error| error.kind() == ErrorKind::AlreadyExists)
        {
            let id = self.client.random_id();
            let name = format!("{TEMPORARY_PREFIX}{id}");
            let dir = target.parent().unwrap_or_else(FsPath::root);
            let path = temporary.insert(dir.join(&name).map_err(generic_error)?);
            writer = self.create(path, options).await;
        }
        let writer = writer.map_err(|error| write_error(key, error))?;
        let (parts, queued) = mpsc::unbounded_channel();
        let cancellation = CancellationToken::new();
        let write = write_parts(writer, queued, cancellation.clone()).map(Ok);
        let tasks = self.client.tasks();
        let task = tasks.spawn(Box::pin(write)).map_err(generic_error)?;
        Ok(Upload {
            store: self.clone(),
            key: key.clone(),
            temporary,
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

    /// Waits until the key has no other writer. If `complete` is dropped during this wait, nothing has
    /// been published, so `abort` still succeeds.
    async fn wait_for_key(&self) -> object_store::Result<()> {
        let target = self.store.path_of(&self.key)?;
        let wait = async {
            let writer = self
                .store
                .create(
                    &target,
                    CreateOptions::new().precondition(Precondition::Any),
                )
                .await?;
            writer.abort().await
        };
        wait.await.map_err(|error| write_error(&self.key, error))
    }

    /// Commits the data, and moves it to the key if it is in a temporary file.
    async fn publish(&self, writer: Box<dyn FileWriter>) -> object_store::Result<PutResult> {
        let store = &self.store;
        let key = &self.key;
        let client = &store.client;
        let path = self.temporary.as_ref();
        let mut unfinished = TemporaryFile { client, path };
        let committed = writer
            .commit()
            .await
            .map_err(|error| write_error(key, error))?;
        if let Some(temporary) = path {
            let target = store.path_of(key)?;
            let renamed = store
                .rename_file(temporary, &target, RenameTargetMode::Overwrite)
                .await;
            if renamed.is_err() {
                remove_temporary(client.clone(), temporary.clone()).await;
            }
            unfinished.path = None;
            renamed.map_err(|error| write_error(key, error))?;
        }
        Ok(put_result(committed))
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
        if self.temporary.is_some() {
            self.wait_for_key().await?;
        }
        self.is_publishing = true;
        let published = self.publish(writer).await;
        self.is_publishing = false;
        published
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
