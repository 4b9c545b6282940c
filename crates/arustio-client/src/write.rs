//! The write path, which writes files through to the store (W1 to W3, W5).
//!
//! An intent is recorded before the first store request, an upload's ID is recorded before its
//! first part, and one command at the end publishes the file atomically. `writer` is the file
//! handle and its buffer, `upload` sends multipart uploads, `commit` interprets the result of the
//! final request, and `tee` copies the data to block nodes. `recorded` has the multipart uploads
//! that other clients can continue (S7), `upload_fill` caches their parts, and `copy` has the writes
//! whose data the store copies.
//!
//! A request that got no response is always tracked: either the writer waits for it to expire, or
//! the intent stays until it has expired (P5).

pub(crate) mod commit;
pub(crate) mod copy;
mod recorded;
mod rewrite;
pub(crate) mod sequential;
pub(crate) mod tee;
pub(crate) mod upload;
mod upload_fill;
pub(crate) mod writer;

use std::slice::from_ref;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use arustio_types::headers::{KeptEncoding, ObjectHeaders};
use arustio_types::meta::command::{
    AttributeChange, BeginWrite, CreateMode, PendingOn, PendingOp, Proof, WriteGrant,
};
use arustio_types::meta::{Command, FileStatus, Outcome, QueryResponse};
use arustio_types::path::check_target;
use arustio_types::{ContentId, ErrorKind, FsPath, SessionId, Timestamp, WallClock, WriteId};
use arustio_ufs::{ObjectTags, StorageOptions, Support, UfsError, WriteMode};
use bytes::Bytes;
use tokio::time::Instant;

use crate::cache::BlockCache;
use crate::config::{ClientConfig, WriteConfig};
use crate::effects::abandoned::IntentGuard;
use crate::effects::{EffectRunner, SentRequest};
use crate::error::{FsError, Result};
use crate::fs::{CreateOptions, FileWriter, Precondition};
use crate::metadata::session::Sessions;
use crate::metadata::{MetadataClient, unexpected};
use crate::mounts::{MountTable, OpenedMount};
use crate::namespace::NamespaceOps;
use crate::runtime::entropy::Entropy;
use crate::runtime::tasks::ClientTasks;
use crate::store_copy::kept_class;
use crate::ufs_sync::UfsSync;
use rewrite::Rewrite;
use writer::Writer;

/// The state that all steps of a write share, once its intent has been created.
#[derive(Debug)]
pub(crate) struct PendingWrite {
    write_path: Arc<WritePath>,
    session: SessionId,
    mounted: Arc<OpenedMount>,
    path: FsPath,
    grant: WriteGrant,
    write_id: WriteId,
    started: Instant,
    /// The expected length of the file in bytes, if the caller specified it.
    length: Option<u64>,
    /// The file that this write replaces, if known.
    replaced: Option<FileStatus>,
    /// `true` if the caller named the file version that this write replaces
    /// ([`Precondition::Version`]). Only then can the caller declare parts of the data as unchanged
    /// from that version.
    is_edit: bool,
    /// Set if the write is an edit with [`CreateOptions::rewrite`] that keeps the headers.
    rewrite: Option<Rewrite>,
    /// The modification time to record, or `None` for the time of the commit.
    modified: Option<Timestamp>,
    /// The link target, if the file is a symbolic link.
    target: Option<String>,
    /// The headers that the caller specified, without reserved entries.
    headers: Option<Arc<ObjectHeaders>>,
    /// The tags of the new object, from the caller or from the source of a copy.
    tags: OnceLock<ObjectTags>,
    storage: StorageOptions,
    /// Ownership of the intent, the metadata record of this write. While it is held, other tasks of
    /// this client wait instead of recovering the write as abandoned.
    intent: IntentGuard,
}

impl PendingWrite {
    /// Returns the values of `Content-Encoding` that an edit keeps.
    fn kept_encoding(&self) -> KeptEncoding {
        let rewrite = self.rewrite.as_ref();
        rewrite.map_or(KeptEncoding::Any, Rewrite::kept_encoding)
    }

    /// Returns the precondition for storing the object: create only, or replace exactly the
    /// expected version (guarantee W2).
    pub(crate) fn mode(&self) -> WriteMode {
        match &self.grant.expected {
            Some(version) => WriteMode::ReplaceIf(version.clone()),
            None => WriteMode::CreateOnly,
        }
    }

    /// Returns a reference to this write's intent in the form that identifies any unfinished
    /// operation.
    pub(crate) fn pending_op(&self) -> PendingOp {
        PendingOp::Intent(self.grant.intent)
    }

    /// Returns the object's location in the store, for use in messages.
    pub(crate) fn location(&self) -> String {
        let ufs = &self.mounted.ufs;
        ufs.describe().location(&self.grant.key).to_string()
    }

    /// Converts a store error into the error that the caller of this write receives.
    pub(crate) fn ufs_failed(&self, error: UfsError) -> FsError {
        let mounts = &self.write_path.mounts;
        mounts.ufs_failed(&self.mounted, &self.path, error)
    }

    /// Records that the request `sent` got no response, and waits until the store can no longer
    /// execute it.
    pub(crate) async fn wait_until_expired(&self, sent: SentRequest) -> Result<()> {
        let effects = &self.write_path.effects;
        let location = self.location();
        effects
            .wait_for_request_expiry(self.session, self.pending_op(), sent, &location)
            .await
    }
}

/// Removes and returns the first `remaining` bytes of `buffers`, or all of them if there are fewer.
fn take_front(buffers: &mut Vec<Bytes>, mut remaining: u64) -> Vec<Bytes> {
    let mut taken = Vec::new();
    let mut rest = std::mem::take(buffers).into_iter();
    for mut buffer in rest.by_ref() {
        let length = buffer.len() as u64;
        if length > remaining {
            let split_at = usize::try_from(remaining).unwrap_or(usize::MAX);
            if split_at > 0 {
                taken.push(buffer.split_to(split_at));
            }
            buffers.push(buffer);
            break;
        }
        remaining -= length;
        taken.push(buffer);
    }
    buffers.extend(rest);
    taken
}

/// Writes files to their store, and records the start (the intent) and the commit of each write in
/// the namespace.
#[derive(derive_more::Debug)]
#[debug("WritePath {{ metadata: {metadata:?}, .. }}")]
pub(crate) struct WritePath {
    namespace: Arc<NamespaceOps>,
    metadata: Arc<dyn MetadataClient>,
    sessions: Sessions,
    mounts: Arc<MountTable>,
    cache: Arc<BlockCache>,
    ufs_sync: Arc<UfsSync>,
    effects: Arc<EffectRunner>,
    clock: Arc<dyn WallClock>,
    entropy: Arc<Entropy>,
    tasks: ClientTasks,
    config: WriteConfig,
    /// How long a commit waits for the block nodes to acknowledge the blocks that were sent to them.
    cache_timeout: Duration,
    upload_fills: upload_fill::UploadFills,
}

/// The services that a [`WritePath`] uses.
pub(crate) struct WriteDependencies {
    pub(crate) namespace: Arc<NamespaceOps>,
    pub(crate) metadata: Arc<dyn MetadataClient>,
    pub(crate) sessions: Sessions,
    pub(crate) mounts: Arc<MountTable>,
    pub(crate) cache: Arc<BlockCache>,
    pub(crate) ufs_sync: Arc<UfsSync>,
    pub(crate) effects: Arc<EffectRunner>,
    pub(crate) clock: Arc<dyn WallClock>,
    pub(crate) entropy: Arc<Entropy>,
    pub(crate) tasks: ClientTasks,
}

impl WritePath {
    /// Creates the write path of a client.
    pub(crate) fn new(services: WriteDependencies, config: &ClientConfig) -> Self {
        Self {
            namespace: services.namespace,
            metadata: services.metadata,
            sessions: services.sessions,
            mounts: services.mounts,
            cache: services.cache,
            ufs_sync: services.ufs_sync,
            effects: services.effects,
            clock: services.clock,
            entropy: services.entropy,
            tasks: services.tasks,
            config: config.write.clone(),
            cache_timeout: config.read.node_timeout,
            upload_fills: upload_fill::UploadFills::default(),
        }
    }

    /// Returns a new random id.
    #[cfg(feature = "object-store")]
    pub(crate) fn random_id(&self) -> WriteId {
        self.entropy.write_id()
    }

    /// Records the intent for a new write (the metadata record that it is in progress) and returns
    /// its writer.
    pub(crate) async fn create(
        self: &Arc<Self>,
        path: &FsPath,
        options: CreateOptions,
    ) -> Result<Writer> {
        self.begin(path, options, None).await
    }

    /// Creates a symbolic link at `path`. It is stored as an object that is marked as a link and
    /// whose body is `target`.
    pub(crate) async fn symlink(
        self: &Arc<Self>,
        target: &str,
        path: &FsPath,
        options: CreateOptions,
    ) -> Result<FileStatus> {
        check_target(target)?;
        // Permission bits and headers have no meaning for a symbolic link.
        let options = CreateOptions {
            headers: None,
            mode: None,
            attributes: AttributeChange {
                mode: None,
                ..options.attributes
            },
            ..options
        };
        let result = self.begin(path, options, Some(target.to_owned())).await;
        let mut writer: Box<dyn FileWriter> = Box::new(result?);
        writer
            .write(Bytes::copy_from_slice(target.as_bytes()))
            .await?;
        Ok(writer.commit().await?.status)
    }

    async fn begin(
        self: &Arc<Self>,
        path: &FsPath,
        options: CreateOptions,
        target: Option<String>,
    ) -> Result<Writer> {
        let write_path = Arc::clone(self);
        let owned_path = path.clone();
        let begin = async move {
            let attempt =
                || write_path.record_intent(&owned_path, options.clone(), target.clone(), None);
            let write = write_path.effects.store_retry().run(attempt).await;
            write.map(Writer::new)
        };
        let writer = self.tasks.change(from_ref(path), Box::pin(begin)).await;
        writer.map_err(commit::not_committed)
    }

    /// Returns the file that the write would replace, after syncing it with the store. Fails with
    /// `Conflict` if the precondition requires another version. The command that records the intent
    /// checks [`Precondition::Absent`].
    async fn file_to_replace(
        &self,
        path: &FsPath,
        options: &CreateOptions,
    ) -> Result<Option<FileStatus>> {
        let guards = &options.guards;
        let stat = || self.metadata.query_status(path, guards, options.rewrite);
        if options.precondition == Precondition::Absent {
            return Ok(None);
        }
        let current = match stat().await {
            Ok(QueryResponse::Status(status)) if !status.is_dir() => Some(status),
            _ => None,
        };
        // Replace the version that is in the store now, not a cached one that may be a minute old.
        if let Some(status) = &current
            && !self.store_checks_version(status, options).await?
        {
            let checked = self.ufs_sync.check_version(status).await;
            checked.map_err(|error| error.unguarded(guards))?;
        }
        let Precondition::Version(expected) = options.precondition else {
            return Ok(current);
        };
        // The sync above may have found another version.
        match stat().await? {
            QueryResponse::Status(status) if status.content_id() == Some(expected) => {
                Ok(Some(status))
            }
            _ => Err(replace_conflict(path)),
        }
    }

    /// Returns `true` if a write can skip the `HEAD` request that checks the existing object. This
    /// requires that the caller replaces exactly the version in `status`, and that the store
    /// enforces this precondition itself.
    async fn store_checks_version(
        &self,
        status: &FileStatus,
        options: &CreateOptions,
    ) -> Result<bool> {
        let replaces_this_version = status
            .content_id()
            .is_some_and(|content| options.precondition == Precondition::Version(content));
        // A caller that streams may not be able to send the data again after a late conflict.
        let Some(mount) = status
            .mount
            .filter(|_| replaces_this_version && options.length.is_some())
        else {
            return Ok(false);
        };
        let capabilities = self.mounts.mounted(mount).await?.ufs.capabilities();
        Ok(capabilities.replace_if == Support::Atomic
            && capabilities.complete_if == Support::Atomic)
    }

    /// Records the intent of a write. `upload` is the ID of the recorded upload that the write
    /// completes, if any.
    async fn record_intent(
        self: &Arc<Self>,
        path: &FsPath,
        options: CreateOptions,
        target: Option<String>,
        upload: Option<(WriteId, ContentId)>,
    ) -> Result<PendingWrite> {
        if path.is_root() {
            let message = "it is a directory; specify a file inside it";
            return Err(FsError::on(ErrorKind::IsADirectory, path, message));
        }
        let headers = options.headers.as_ref();
        let headers = headers
            .map(|headers| checked_headers(path, headers))
            .transpose()?;
        let guards = &options.guards;
        let unguarded = |error: FsError| error.unguarded(guards);
        let replaced = self.file_to_replace(path, &options).await;
        // A caller whose precondition fails must find the current version when it retries (R11).
        let replaced = replaced.inspect_err(|_| self.namespace.statuses.invalidate(path))?;
        let edited = options.precondition.version();
        let (write_id, content) =
            upload.unwrap_or_else(|| (self.entropy.write_id(), self.entropy.content_id()));
        let begin = BeginWrite {
            path: path.clone(),
            mode: match options.precondition {
                Precondition::Absent => CreateMode::Exclusive,
                Precondition::Any | Precondition::Version(_) => CreateMode::Overwrite,
            },
            parents: options.parents,
            write_id,
            content,
            write_type: options.write_type,
            block_size: options.block_size,
            proofs: Vec::new(),
            guards: guards.clone(),
            id: options.id,
            md5: options.md5,
            replaces: edited,
            attributes: AttributeChange {
                mode: options
                    .mode
                    .filter(|_| replaced.is_none())
                    .or(options.attributes.mode),
                ..options.attributes.clone()
            },
            headers,
        };
        let started = Instant::now();
        let free_proofs = match replaced {
            None => Box::pin(self.ufs_sync.prove_free(path, begin.mode, begin.parents))
                .await
                .map_err(unguarded)?,
            Some(_) => Vec::new(),
        };
        let build_command = |mut proofs: Vec<Proof>| {
            proofs.extend(free_proofs.iter().cloned());
            let begin = BeginWrite {
                proofs,
                ..begin.clone()
            };
            match upload {
                Some(_) => Command::BeginCompletion(begin),
                None => Command::BeginWrite(begin),
            }
        };
        let has_live_writer = |blocker: &PendingOn| {
            options.no_wait && blocker.on == path.as_str() && self.effects.is_live_write(blocker)
        };
        let starting = self.effects.start_write(begin.content);
        let response = self
            .namespace
            .execute_create(path, has_live_writer, build_command)
            .await?;
        let (grant, session) = match response {
            (Outcome::WriteStarted(grant), session) => (grant, session),
            (Outcome::Pending(_), _) => {
                let message = "another writer is writing this file; choose another name, or wait until it \
                     has finished";
                return Err(FsError::on(ErrorKind::AlreadyExists, path, message));
            }
            (other, _) => return Err(unexpected("recording a write intent", &other)),
        };
        let intent = IntentGuard::new(&self.effects, grant.intent, session);
        drop(starting);
        let source = replaced.as_ref().and_then(|file| file.source.as_ref());
        let expected = grant.expected.clone();
        let changed = edited.is_some() && expected.as_ref() != source.map(|source| &source.version);
        let mounted = self.mounts.mounted_for_write(grant.mount).await?;
        let is_rewrite = options.rewrite && edited.is_some() && begin.headers.is_none();
        let recorded_headers = replaced.as_ref().and_then(|file| file.headers.clone());
        let rewrite = is_rewrite.then(|| Rewrite::new(recorded_headers));
        let mut write = PendingWrite {
            write_path: Arc::clone(self),
            session,
            mounted,
            path: path.clone(),
            grant,
            write_id: begin.write_id,
            started,
            length: options.length,
            replaced,
            is_edit: edited.is_some(),
            rewrite,
            modified: options.attributes.modified,
            target,
            headers: begin.headers.clone(),
            tags: options.tags.clone().map(OnceLock::from).unwrap_or_default(),
            storage: options.storage.clone(),
            intent,
        };
        if let Err(error) = (write.mounted).check_attributes(path, write.tags.get(), &write.storage)
        {
            write.clear_intent().await?;
            return Err(error);
        }
        if write.is_edit && write.headers.is_none() && write.storage.class.is_none() {
            let edited = write.replaced.as_ref().and_then(|it| it.source.as_ref());
            write.storage.class = edited.and_then(|source| kept_class(&source.version));
        }
        if changed {
            // A move of the file may have completed since, which gives the same content a new
            // object version.
            let is_moved = |status: &FileStatus| {
                let version = status.source.as_ref().map(|source| &source.version);
                status.content_id() == edited && version == expected.as_ref()
            };
            match self.metadata.query_stat(path).await {
                Ok(QueryResponse::Status(status)) if is_moved(&status) => {
                    write.replaced = Some(status);
                }
                _ => {
                    write.clear_intent().await?;
                    return Err(replace_conflict(path));
                }
            }
        }
        Ok(write)
    }
}

/// Returns the error for a write that was to replace a version that is no longer current (guarantee W2).
fn replace_conflict(path: &FsPath) -> FsError {
    let message = "another writer has replaced or deleted the file since it was read; nothing \
                   was written, so check the file and retry";
    FsError::on(ErrorKind::Conflict, path, message)
}

/// Validates a caller's headers for the file at `path`, and returns them without reserved entries.
pub(crate) fn checked_headers(
    path: &FsPath,
    headers: &ObjectHeaders,
) -> Result<Arc<ObjectHeaders>> {
    match headers.validate() {
        Ok(()) => Ok(Arc::new(headers.clone().without_storage().sanitized())),
        Err(invalid) => Err(FsError::on(
            ErrorKind::InvalidArgument,
            path,
            invalid.to_string(),
        )),
    }
}
