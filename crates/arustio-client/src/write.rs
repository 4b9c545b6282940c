//! The write path, which writes files through to the store. See `docs/design/writes.md`.
//!
//! An intent is recorded before the first store request, an upload's ID is recorded before its
//! first part, and one command at the end publishes the file atomically. `writer` is the file
//! handle and its buffer, `upload` sends multipart uploads, `commit` interprets the result of the
//! final request, and `tee` copies the data to block nodes. `recorded` has the multipart uploads
//! that other clients can continue, and `copy` has the writes whose data the store copies. `claim`
//! records the intent, and claims the path for the final request.
//!
//! A request that got no response is always tracked: either the writer waits for it to expire, or
//! the intent stays until it has expired.

mod claim;
pub(crate) mod commit;
pub(crate) mod copy;
mod recorded;
mod rewrite;
pub(crate) mod tee;
pub(crate) mod upload;
pub(crate) mod writer;

use std::slice::from_ref;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use arustio_block_client::cache::BlockCache;
use arustio_client_core::config::{ClientConfig, WriteConfig};
use arustio_client_core::error::{FsError, Result};
use arustio_client_core::fs::{CreateOptions, FileWriter, Precondition};
use arustio_client_core::runtime::entropy::Entropy;
use arustio_client_core::runtime::memory_budget::MemoryBudget;
use arustio_client_core::runtime::tasks::ClientTasks;
use arustio_meta_client::MetadataClient;
use arustio_meta_client::mounts::{MountTable, OpenedMount};
use arustio_meta_client::session::Sessions;
use arustio_types::headers::{KeptEncoding, ObjectHeaders};
use arustio_types::meta::FileStatus;
use arustio_types::meta::command::{PendingOp, WriteGrant};
use arustio_types::meta::upload::UploadQuery;
use arustio_types::path::check_target;
use arustio_types::{ErrorKind, FsPath, ObjectVersion, SessionId, WallClock, WriteId};
use arustio_ufs::{ObjectTags, StorageOptions, UfsError, WriteMode};
use bytes::Bytes;
use parking_lot::Mutex;

use crate::base_services::BaseServices;
use crate::effects::abandoned::IntentGuard;
use crate::effects::{
    EffectScheduler, InFlightOps, PendingCommands, SentRequest, UploadCleaner, WaitPolicy,
    query_uploads,
};
use crate::namespace::NamespaceServices;
use crate::namespace::commands::CommandRunner;
use crate::namespace::entry_attributes::EntryAttributes;
use crate::sync::entry::EntrySync;
use crate::sync::lookup::PathLookup;
use crate::sync::proof::AbsenceProver;
use claim::{ClaimState, WritePlan};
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
    plan: WritePlan,
    claim: Mutex<ClaimState>,
    /// The object version that the final request replaces, as of the latest claim.
    expected: Mutex<Option<ObjectVersion>>,
    write_id: WriteId,
    /// `true` if the caller named the file version that this write replaces
    /// ([`Precondition::Version`]). Only then can the caller declare parts of the data as unchanged
    /// from that version.
    is_edit: bool,
    /// Set if the write is an edit with [`CreateOptions::rewrite`] that keeps the headers.
    rewrite: Option<Rewrite>,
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
    /// expected version.
    pub(crate) fn mode(&self) -> WriteMode {
        match &*self.expected.lock() {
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
        let pending = &self.write_path.pending;
        let location = self.location();
        pending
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
    lookup: Arc<PathLookup>,
    commands: Arc<CommandRunner>,
    entry_attributes: Arc<EntryAttributes>,
    metadata: Arc<dyn MetadataClient>,
    sessions: Sessions,
    mounts: Arc<MountTable>,
    cache: Arc<BlockCache>,
    entry_sync: Arc<EntrySync>,
    prover: Arc<AbsenceProver>,
    scheduler: Arc<EffectScheduler>,
    running: InFlightOps,
    pending: PendingCommands,
    uploads: UploadCleaner,
    waits: Arc<WaitPolicy>,
    clock: Arc<dyn WallClock>,
    entropy: Arc<Entropy>,
    tasks: ClientTasks,
    config: WriteConfig,
    /// The limit for the data that one writer buffers, and for the parts in flight to one store.
    upload_bytes: u64,
    /// How long a commit waits for the block nodes to acknowledge the blocks that were sent to them.
    cache_timeout: Duration,
}

impl WritePath {
    /// Creates the write path of a client.
    pub(crate) fn new(
        base: &BaseServices,
        namespace: &NamespaceServices,
        config: &ClientConfig,
        memory: MemoryBudget,
    ) -> Self {
        Self {
            lookup: Arc::clone(&base.sync.lookup),
            commands: Arc::clone(&namespace.commands),
            entry_attributes: Arc::clone(&namespace.entry_attributes),
            metadata: Arc::clone(&base.metadata),
            sessions: base.sessions.clone(),
            mounts: Arc::clone(&base.mounts),
            cache: Arc::clone(&base.cache),
            entry_sync: Arc::clone(&base.sync.entry_sync),
            prover: Arc::clone(&base.sync.prover),
            scheduler: Arc::clone(&base.effects.scheduler),
            running: base.effects.running.clone(),
            pending: base.effects.commands.clone(),
            uploads: base.effects.uploads.clone(),
            waits: Arc::clone(&base.effects.waits),
            clock: Arc::clone(&base.clock),
            entropy: Arc::clone(&base.entropy),
            tasks: base.tasks.clone(),
            config: config.write.clone(),
            upload_bytes: memory.upload_bytes(),
            cache_timeout: config.read.node_timeout,
        }
    }

    /// Starts a write and returns its writer.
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
        let mut options = options.headers(None).length(target.len() as u64).mode(None);
        options.attributes.mode = None;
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
            let attempt = || write_path.open(&owned_path, options.clone(), target.clone());
            write_path.waits.store_retry().run(attempt).await
        };
        let writer = self.tasks.change(from_ref(path), Box::pin(begin)).await;
        writer.map_err(commit::not_committed)
    }

    async fn open(
        self: &Arc<Self>,
        path: &FsPath,
        options: CreateOptions,
        target: Option<String>,
    ) -> Result<Writer> {
        let is_small = options
            .length
            .is_some_and(|length| length <= self.config.part.get());
        let claims = is_small || options.no_wait || options.keep_claim;
        let may_defer = claim::may_defer(&options);
        // An operation in progress decides which version this write replaces, so it must end first.
        let is_exclusive = options.precondition == Precondition::Absent;
        let can_defer = async { may_defer && (is_exclusive || self.is_idle(path).await) };
        let plan = Box::pin(self.plan(path, options, target, None));
        let (can_defer, plan) = tokio::join!(can_defer, plan);
        let mut plan = plan?;
        if can_defer && let Some(content) = plan.defer().await? {
            return Ok(Writer::deferred(plan, content));
        }
        plan.record(claims).await.map(Writer::new)
    }

    /// Returns `true` if `path` is known to have no claim and no effect.
    async fn is_idle(&self, path: &FsPath) -> bool {
        let found = query_uploads(&self.metadata, UploadQuery::OnPath(path.clone())).await;
        found.is_ok_and(|found| !found.has_pending_op)
    }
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
