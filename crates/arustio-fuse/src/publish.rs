//! From the local disk to the store.
//!
//! A file appears in the namespace when its program closes it, or asks for `fsync`, and whole. What has
//! been written in order until then is sent while the program goes on, so that closing a large file
//! does not begin to send it. A program that seeks back into what was sent costs a second upload.
//! Pieces that the store has already, in the version that is replaced, are copied there.

use std::sync::Arc;

use arustio_client::{CreateOptions, ErrorKind, FileWriter, FsError};
use arustio_types::FsPath;
use arustio_types::meta::FileStatus;

use crate::draft::{Basis, Draft, Edition};
use crate::errno::{self, Result};
use crate::node::Node;
use crate::tree::Tree;

/// Bytes that are sent at a time; smaller files are one request.
pub(crate) const PIECE: u64 = 8 << 20;
/// Of these, how many are read from the draft at a time: an upload that waits for its turn holds them.
const READ: u64 = 2 << 20;
/// Bytes that a program may be ahead of the store before its writes wait.
pub(crate) const MOST_AHEAD: u64 = 1 << 30;

/// A file on its way to the store.
#[derive(Debug)]
pub(crate) struct Upload {
    writer: Box<dyn FileWriter>,
    sent: u64,
}

impl Upload {
    /// One that was announced and has sent nothing.
    pub(crate) fn new(writer: Box<dyn FileWriter>) -> Self {
        Self { writer, sent: 0 }
    }

    async fn send(&mut self, draft: &Arc<Draft>, length: u64) -> Result<(), FsError> {
        for done in (0..length).step_by(READ as usize) {
            self.send_next(draft, READ.min(length - done)).await?;
        }
        Ok(())
    }

    async fn send_next(&mut self, draft: &Arc<Draft>, length: u64) -> Result<(), FsError> {
        let (file, at) = (Arc::clone(draft), self.sent);
        let length = usize::try_from(length).unwrap_or(usize::MAX);
        // A short piece comes from the page cache, and asking another thread would take longer.
        let read = if length < 1 << 20 {
            file.read(at, length)
        } else {
            let reading = tokio::task::spawn_blocking(move || file.read(at, length));
            reading
                .await
                .unwrap_or_else(|error| Err(std::io::Error::other(error)))
        };
        let bytes = read.map_err(|error| {
            let message = format!("its draft on the local disk cannot be read: {error}");
            FsError::new(ErrorKind::Internal, message)
        })?;
        self.sent += bytes.len() as u64;
        match draft.is_unchanged(&(at..self.sent)) {
            true => self.writer.write_unchanged(bytes).await,
            false => self.writer.write(bytes).await,
        }
    }

    async fn abort(self) {
        if let Err(error) = self.writer.abort().await {
            tracing::debug!(%error, "an upload that was given up");
        }
    }
}

impl Tree {
    /// Sends what a program has written in order so far; ends when too little waits.
    pub(crate) async fn follow(&self, node: &Arc<Node>, draft: &Arc<Draft>) {
        let mut upload = draft.upload.lock().await;
        while let Some((_, length)) = draft.take(PIECE) {
            let sent = async {
                let under_way = match upload.take() {
                    Some(under_way) => under_way,
                    None => {
                        self.announce(&node.path(&self.root)?, draft.basis())
                            .await?
                    }
                };
                upload
                    .insert(under_way)
                    .send(draft, length as u64)
                    .await
                    .map_err(|e| errno::of(&e))
            };
            if sent.await.is_err() {
                // Whoever closes the file tries once more, and is told.
                draft.spoil();
                break;
            }
        }
    }

    /// Gives everybody the state of a file that its program has written. Nothing is done where the
    /// namespace has it, or where the file was removed meanwhile.
    pub(crate) async fn publish(&self, node: &Arc<Node>, draft: &Arc<Draft>) -> Result<()> {
        let mut upload = draft.upload.lock().await;
        let Some(edition) = draft.close_edition() else {
            return Ok(());
        };
        let under_way = upload.take();
        let Ok(path) = node.path(&self.root) else {
            if let Some(under_way) = under_way {
                under_way.abort().await;
            }
            draft.reopen(Some((edition, None)));
            return Ok(());
        };
        match self.send(&path, draft, &edition, under_way).await {
            Ok(status) => {
                let attributes = self.attributes(&status);
                self.failures.clear(&path);
                let content = status.content_id();
                // First the node stands for the new content, then its name is asked for elsewhere again.
                self.nodes.published(node, status, attributes);
                draft.reopen(Some((edition, content)));
                if draft.is_published() {
                    draft.show(attributes);
                }
                Ok(())
            }
            Err(error) => {
                draft.reopen(None);
                Err(self.failures.note(&path, &error))
            }
        }
    }

    /// Ends what is being sent of files in a directory, or of one file, since the namespace moves no name
    /// that is being written. It is sent anew when it is published.
    pub(crate) async fn halt(&self, node: &Node) {
        for draft in self.nodes.written_in(node) {
            draft.spoil();
            if let Some(under_way) = draft.upload.lock().await.take() {
                under_way.abort().await;
            }
        }
    }

    /// Publishes every file that has something new, one after the other.
    pub(crate) async fn publish_all(&self) {
        for (node, draft) in self.nodes.written() {
            if self.publish(&node, &draft).await.is_err() {
                tracing::error!("what was written is in {}", draft.keep().display());
            }
        }
    }

    async fn send(
        &self,
        path: &FsPath,
        draft: &Arc<Draft>,
        edition: &Edition,
        under_way: Option<Upload>,
    ) -> Result<FileStatus, FsError> {
        let under_way = match under_way {
            Some(spoiled) if edition.spoiled => {
                spoiled.abort().await;
                None
            }
            other => other,
        };
        let first = match under_way {
            Some(under_way) => self.finish(draft, edition, under_way).await,
            None => match self.begin(path, edition.basis, Some(edition.size)).await {
                Ok(begun) => self.finish(draft, edition, begun).await,
                Err(error) => Err(error),
            },
        };
        match first {
            // The name was free when the program asked for it, and somebody has taken it since. He who
            // closes last wins, as everywhere.
            Err(error)
                if error.kind() == ErrorKind::AlreadyExists && edition.basis == Basis::Free =>
            {
                let options = CreateOptions {
                    overwrite: true,
                    length: Some(edition.size),
                    ..CreateOptions::default()
                };
                let writer = self.fs.create(path, options).await?;
                self.finish(draft, edition, Upload::new(writer)).await
            }
            other => other,
        }
    }

    /// Announces a write of a name.
    async fn announce(&self, path: &FsPath, basis: Basis) -> Result<Upload> {
        self.begin(path, basis, None)
            .await
            .map_err(|error| errno::of(&error))
    }

    pub(crate) async fn begin(
        &self,
        path: &FsPath,
        basis: Basis,
        length: Option<u64>,
    ) -> Result<Upload, FsError> {
        let options = CreateOptions {
            // A new name costs one request; that it is taken after all is found out with that.
            overwrite: !matches!(basis, Basis::Free | Basis::Exclusive),
            replaces: match basis {
                Basis::Content(content) => Some(content),
                Basis::Free | Basis::Emptied | Basis::Exclusive => None,
            },
            length,
            ..CreateOptions::default()
        };
        let begun = self.until_answered(|| self.fs.create(path, options.clone()));
        begun.await.map(Upload::new)
    }

    async fn finish(
        &self,
        draft: &Arc<Draft>,
        edition: &Edition,
        mut upload: Upload,
    ) -> Result<FileStatus, FsError> {
        while upload.sent < edition.size {
            let length = PIECE.min(edition.size - upload.sent);
            upload.send(draft, length).await?;
        }
        upload.writer.describe(edition.change.clone());
        Ok(upload.writer.commit().await?.status)
    }
}
