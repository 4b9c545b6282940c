//! Records the intent of a write, and claims its path for the final request.
//!
//! Only a claim blocks other clients, and a dead writer's claim lasts as long as its lease. So a write
//! claims as late as it can without costing a small file another command:
//!
//! - A large write records an intent without a claim, uploads its parts, and then claims.
//! - A write of unknown length defers its intent until it is committed or turns out to be large.
//! - A write that is known to be small, or that reserves its name, claims at the start. It releases
//!   that claim if the final request does not follow soon.
//!
//! Every claim checks that the path still has the file that the writer opened.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use arustio_client_core::error::{FsError, Result};
use arustio_client_core::fs::{CreateOptions, Precondition};
use arustio_meta_client::unexpected;
use arustio_types::meta::command::{
    AttributeChange, BeginWrite, CreateMode, PendingOn, Proof, WriteGrant,
};
use arustio_types::meta::{Command, FileStatus, Outcome, QueryResponse};
use arustio_types::{ContentId, ErrorKind, FsPath, MountId, SessionId, WriteId};
use arustio_ufs::Support;
use futures::future::BoxFuture;
use parking_lot::Mutex;
use tokio::time::Instant;

use super::rewrite::Rewrite;
use super::{PendingWrite, WritePath, checked_headers};
use crate::effects::abandoned::IntentGuard;
use crate::namespace::commands::check_new_depth;
use crate::store_copy::kept_class;
use crate::sync::entry::SyncOutcome;

/// How long a write keeps a claim without being committed. A hung application blocks its successor
/// for this long, and a slower write costs two more commands.
pub(super) const MAX_UNUSED_CLAIM: Duration = Duration::from_secs(1);
/// The age up to which a write trusts its check that a parent directory is missing. The directory is
/// created as empty, so a long upload must check again.
const MAX_PARENT_PROOF_AGE: Duration = Duration::from_secs(10);

/// Whether a write may send its final request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ClaimState {
    Held,
    Released,
    /// A command got no response. It could be applied after a later one, so the write must abort.
    InDoubt,
}

/// What the path must contain when it is claimed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum RequiredFile {
    Any,
    Absent,
    Content(ContentId),
}

/// A write whose path has been synced with the store, and the command that records it.
#[derive(Debug, Clone)]
pub(super) struct WritePlan {
    pub(super) write_path: Arc<WritePath>,
    pub(super) begin: BeginWrite,
    pub(super) options: CreateOptions,
    /// The link target, if the file is a symbolic link.
    pub(super) target: Option<String>,
    /// The file that this write replaces, if known.
    pub(super) replaced: Option<FileStatus>,
    /// The mount, if the sync has found a file or a free path in one.
    mount: Option<MountId>,
    required: RequiredFile,
    is_deferred: bool,
    is_completion: bool,
    synced_at: Instant,
}

impl WritePath {
    /// Syncs `path` for a write. `upload` identifies the recorded upload that it completes, if any.
    pub(super) async fn plan(
        self: &Arc<Self>,
        path: &FsPath,
        options: CreateOptions,
        target: Option<String>,
        upload: Option<WriteId>,
    ) -> Result<WritePlan> {
        if path.is_root() {
            let message = "it is a directory; specify a file inside it";
            return Err(FsError::on(ErrorKind::IsADirectory, path, message));
        }
        check_new_depth(path)?;
        let headers = options.headers.as_ref();
        let headers = headers
            .map(|headers| checked_headers(path, headers))
            .transpose()?;
        let guards = &options.guards;
        let unguarded = |error: FsError| error.unguarded(guards);
        let mut known = None;
        let mut absent = None;
        // The command that records the intent checks `Precondition::Absent`, and reports a bad path.
        if options.precondition != Precondition::Absent {
            match self
                .metadata
                .query_status(path, guards, options.rewrite)
                .await
            {
                Ok(QueryResponse::Status(status)) if !status.is_dir() => known = Some(status),
                Ok(QueryResponse::Absent(response)) => absent = Some(response),
                Ok(_) | Err(_) => {}
            }
        }
        let replaced = self.file_to_replace(path, known, &options).await;
        // A caller whose precondition fails must find the current version when it retries.
        let replaced = replaced.inspect_err(|_| self.lookup.cached.expire(path))?;
        let edited = options.precondition.version();
        let mut begin = BeginWrite {
            path: path.clone(),
            mode: match options.precondition {
                Precondition::Absent => CreateMode::Exclusive,
                Precondition::Any | Precondition::Version(_) => CreateMode::Overwrite,
            },
            parents: options.parents,
            write_id: upload.unwrap_or_else(|| self.entropy.write_id()),
            content: self.entropy.content_id(),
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
            unclaimed: false,
            resumes: None,
        };
        let mut mount = replaced.as_ref().and_then(|file| file.mount);
        if replaced.is_none() {
            let mut free = None;
            // A deferred write sends no command now, so only a query can tell it that the file exists.
            if begin.mode == CreateMode::Exclusive && !may_defer(&options) {
                free = self.prover.prove_from_lookup(path).await;
            }
            if free.is_none() {
                let proven = Box::pin(self.prover.prove_free(path, begin.mode, absent)).await;
                free = proven.map_err(unguarded)?;
            }
            if let Some((found, proofs)) = free {
                mount = Some(found);
                begin.proofs = proofs;
            }
        }
        Ok(WritePlan {
            write_path: Arc::clone(self),
            begin,
            options,
            target,
            replaced,
            mount,
            required: edited.map_or(RequiredFile::Any, RequiredFile::Content),
            is_deferred: false,
            is_completion: upload.is_some(),
            synced_at: Instant::now(),
        })
    }

    /// Returns the file that the write would replace, after syncing it with the store. Fails with
    /// `Conflict` if the precondition requires another version. `current` is the namespace's file.
    async fn file_to_replace(
        &self,
        path: &FsPath,
        current: Option<FileStatus>,
        options: &CreateOptions,
    ) -> Result<Option<FileStatus>> {
        let guards = &options.guards;
        let stat = || self.metadata.query_status(path, guards, options.rewrite);
        let as_file = |response| match response {
            Ok(QueryResponse::Status(status)) if !status.is_dir() => Some(status),
            _ => None,
        };
        // Replace the version that is in the store now, not a cached one that may be a minute old.
        if let Some(status) = &current
            && !self.store_checks_version(status, options).await?
        {
            let checked = self.entry_sync.check_object(status).await;
            let outcome = checked.map_err(|error| error.unguarded(guards))?;
            if outcome != SyncOutcome::Unchanged && options.precondition == Precondition::Any {
                return Ok(as_file(stat().await));
            }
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
}

impl WritePlan {
    /// Prepares to record the intent later, and returns the content id that the file will have. Returns
    /// `None` if the metadata service may reject the write, which the caller should learn now.
    pub(super) async fn defer(&mut self) -> Result<Option<ContentId>> {
        let begin = &self.begin;
        // Each missing component of the path has a proof.
        let has_parent = begin.parents || begin.proofs.len() <= 1;
        let Some(mount) = self.mount.filter(|_| has_parent) else {
            return Ok(None);
        };
        let mounted = self.write_path.mounts.mounted_for_write(mount).await?;
        if mounted.entry.spec.readonly {
            return Ok(None);
        }
        mounted.check_attributes(
            &begin.path,
            self.options.tags.as_ref(),
            &self.options.storage,
        )?;
        self.is_deferred = true;
        self.set_opened(self.replaced.as_ref().and_then(FileStatus::content_id));
        Ok(Some(self.begin.content.in_mount(mount)))
    }

    /// Records the intent, with a claim on the path if `claims` is set.
    pub(super) fn record(mut self, claims: bool) -> BoxFuture<'static, Result<PendingWrite>> {
        Box::pin(async move {
            let write_path = Arc::clone(&self.write_path);
            let starting = write_path.running.start_write(self.begin.content);
            self.begin.unclaimed = !claims;
            let (grant, session) = self.propose().await?;
            let intent = IntentGuard::new(&write_path.scheduler, grant.intent, session);
            drop(starting);
            let mounted = write_path.mounts.mounted_for_write(grant.mount).await?;
            let path = self.begin.path.clone();
            let mut storage = self.options.storage.clone();
            storage.permissions = self.begin.attributes.mode;
            let tags = self.options.tags.clone();
            let checked = mounted.check_attributes(&path, tags.as_ref(), &storage);
            let checked = checked.and_then(|()| self.check_unchanged(&grant));
            self.set_opened(grant.replaced);
            // From now on, the command claims the path for this intent.
            self.begin.unclaimed = false;
            self.begin.resumes = Some(grant.intent);
            self.begin.block_size = Some(grant.block_size);

            let is_edit = self.begin.replaces.is_some();
            let keeps_headers = is_edit && self.begin.headers.is_none();
            let replaced = self.replaced.as_ref();
            if keeps_headers && storage.class.is_none() {
                let source = replaced.and_then(|file| file.source.as_ref());
                storage.class = source.and_then(|source| kept_class(&source.version));
            }
            let rewrite = (keeps_headers && self.options.rewrite)
                .then(|| Rewrite::new(replaced.and_then(|file| file.headers.clone())));
            let claim = if claims {
                ClaimState::Held
            } else {
                ClaimState::Released
            };
            let write = PendingWrite {
                write_path,
                session,
                mounted,
                path,
                claim: Mutex::new(claim),
                expected: Mutex::new(grant.expected.clone()),
                grant,
                write_id: self.begin.write_id,
                is_edit,
                rewrite,
                headers: self.begin.headers.clone(),
                tags: tags.map(OnceLock::from).unwrap_or_default(),
                storage,
                intent,
                plan: self,
            };
            if checked.is_err() {
                write.clear_intent().await?;
            }
            checked.map(|()| write)
        })
    }

    /// Returns whether the write replaces whatever the path has when it is claimed.
    pub(super) fn is_unconditional(&self) -> bool {
        self.options.last_wins && self.options.precondition == Precondition::Any
    }

    /// Makes later claims require the file with the content id `opened`, or no file.
    fn set_opened(&mut self, opened: Option<ContentId>) {
        // A directory without a marker disappears with its last file, which must not fail this write.
        self.begin.parents = true;
        if !self.is_unconditional() {
            self.required = opened.map_or(RequiredFile::Absent, RequiredFile::Content);
        }
    }

    /// Fails if `grant` shows that the path has changed since the writer opened it. This compares
    /// content ids, because a move gives the same content a new object version.
    fn check_unchanged(&self, grant: &WriteGrant) -> Result<()> {
        let path = &self.begin.path;
        if self.is_deferred && self.mount != Some(grant.mount) {
            let message = "the path's mount has changed since the write started; write it again";
            return Err(FsError::on(ErrorKind::Conflict, path, message));
        }
        match self.required {
            RequiredFile::Absent if grant.replaced.is_some() => {
                let message = "another writer has created the file since it was opened; nothing \
                               was written, so check the file and retry";
                Err(FsError::on(ErrorKind::AlreadyExists, path, message))
            }
            RequiredFile::Content(opened) if grant.replaced != Some(opened) => {
                Err(replace_conflict(path))
            }
            _ => Ok(()),
        }
    }

    /// Sends the command, and waits for the claims and effects that block it.
    async fn propose(&self) -> Result<(WriteGrant, SessionId)> {
        let path = &self.begin.path;
        let build_command = |proofs: Vec<Proof>| {
            let mut begin = self.begin.clone();
            if self.synced_at.elapsed() > MAX_PARENT_PROOF_AGE {
                begin.proofs.retain(|proof| proof.path == *path);
            }
            begin.proofs.extend(proofs);
            if self.is_completion {
                Command::BeginCompletion(begin)
            } else {
                Command::BeginWrite(begin)
            }
        };
        let write_path = &self.write_path;
        let no_wait = self.options.no_wait && self.begin.resumes.is_none();
        let has_live_writer = |blocker: &PendingOn| {
            no_wait && blocker.on == path.as_str() && write_path.running.is_live_write(blocker)
        };
        match write_path
            .commands
            .execute_create(path, has_live_writer, build_command)
            .await?
        {
            (Outcome::WriteStarted(grant), session) => Ok((grant, session)),
            (Outcome::Pending(_), _) => {
                let message = "another writer is writing this file; choose another name, or wait \
                               until it has finished";
                Err(FsError::on(ErrorKind::AlreadyExists, path, message))
            }
            (Outcome::Superseded, _) => Err(intent_lost(path)),
            (other, _) => Err(unexpected("recording a write intent", &other)),
        }
    }
}

impl PendingWrite {
    /// Claims the path, unless this write has the claim. After an error, the write must be aborted.
    pub(super) async fn claim_path(&self) -> Result<()> {
        if !self.start_claim_change(ClaimState::Held)? {
            return Ok(());
        }
        let mut retry = self.write_path.waits.store_retry();
        let (grant, session) = Box::pin(retry.run(|| self.plan.propose())).await?;
        if session != self.session {
            return Err(intent_lost(&self.path));
        }
        self.plan.check_unchanged(&grant)?;
        *self.expected.lock() = grant.expected;
        *self.claim.lock() = ClaimState::Held;
        Ok(())
    }

    /// Releases the claim, if this write has it. Any final request must have expired without
    /// creating the object.
    pub(super) async fn release_path(&self) -> Result<()> {
        let options = &self.plan.options;
        if options.keep_claim || !self.start_claim_change(ClaimState::Released)? {
            return Ok(());
        }
        let release = Command::ReleasePath {
            intent: self.grant.intent,
            reserve: options.no_wait,
        };
        let pending = &self.write_path.pending;
        match Box::pin(pending.retry_until_quiesced(self.session, release)).await? {
            Outcome::Done => {
                *self.claim.lock() = ClaimState::Released;
                Ok(())
            }
            Outcome::Rejected(rejection) => Err(FsError::from_rejection(rejection)),
            _ => Err(intent_lost(&self.path)),
        }
    }

    /// Returns whether reaching the state `wanted` needs a command, and if so marks the claim as in doubt.
    fn start_claim_change(&self, wanted: ClaimState) -> Result<bool> {
        let mut claim = self.claim.lock();
        match *claim {
            ClaimState::InDoubt => Err(intent_lost(&self.path)),
            state if state == wanted => Ok(false),
            _ => {
                *claim = ClaimState::InDoubt;
                Ok(true)
            }
        }
    }
}

/// Returns whether `options` allow a write to record its intent later.
pub(super) fn may_defer(options: &CreateOptions) -> bool {
    let reserves_name = options.no_wait || options.keep_claim;
    // A caller with guards or a file id relies on the metadata service's checks at the start.
    !reserves_name && options.length.is_none() && options.guards.is_empty() && options.id.is_none()
}

fn intent_lost(path: &FsPath) -> FsError {
    let message = "this client lost its lease or its contact with the metadata service, or the store \
                   was unmounted; nothing was written, so write the file again";
    FsError::on(ErrorKind::Unavailable, path, message)
}

/// Returns the error for a write that was to replace a version that is no longer current.
fn replace_conflict(path: &FsPath) -> FsError {
    let message = "another writer has replaced or deleted the file since it was read; nothing \
                   was written, so check the file and retry";
    FsError::on(ErrorKind::Conflict, path, message)
}
