//! Writing through to the store (W1 to W3, W5).
//!
//! An intent is recorded before the first request, an upload's id before its first part,
//! and the file appears with one command at the end. `writer` is the handle and its
//! buffer; `upload` sends parts; `commit` decides what an answer, or none, means;
//! `commit_group` lets many writes end together; `tee` sends blocks to nodes beside.
//! A request that got no answer is never forgotten: it is waited out, or the intent stays
//! until it cannot be carried out any more (P5).

pub(crate) mod commit;
pub(crate) mod commit_group;
pub mod sequential;
pub(crate) mod tee;
pub(crate) mod upload;
pub(crate) mod writer;

use std::sync::Arc;

use arustio_types::meta::command::{
    AttributeChange, BeginWrite, CreateMode, PendingOn, PendingOp, Proof, WriteGrant,
};
use arustio_types::meta::{Command, FileStatus, Outcome, QueryResponse};
use arustio_types::path::check_target;
use arustio_types::{ErrorKind, FsPath, SessionId, Timestamp, WallClock, WriteId};
use arustio_ufs::{Support, UfsError, WriteMode};
use bytes::Bytes;
use tokio::time::Instant;

use crate::cache::BlockCache;
use crate::config::ClientConfig;
use crate::effects::abandoned::IntentGuard;
use crate::effects::{EffectRunner, Sent};
use crate::entropy::Entropy;
use crate::error::{FsError, Result};
use crate::fs::{CreateOptions, FileWriter};
use crate::metadata::session::Sessions;
use crate::metadata::{MetadataClient, unexpected};
use crate::mounts::{MountTable, OpenedMount};
use crate::namespace::{Knowledge, NamespaceOps};
use crate::tasks::ClientTasks;
use crate::ufs_sync::UfsSync;
use commit_group::CommitGroup;
use writer::Writer;

/// A write that is announced: what every step of it needs.
#[derive(Debug)]
pub(crate) struct PendingWrite {
    pub(crate) write_path: Arc<WritePath>,
    pub(crate) session: SessionId,
    pub(crate) mounted: Arc<OpenedMount>,
    pub(crate) path: FsPath,
    pub(crate) grant: WriteGrant,
    pub(crate) write_id: WriteId,
    pub(crate) begun: Instant,
    /// Of the file, as far as its writer was told.
    pub(crate) length: Option<u64>,
    /// The file that it replaces, as far as it is known.
    pub(crate) replaced: Option<FileStatus>,
    /// Its writer has named the content that it replaces, and so can know what is in it.
    pub(crate) is_edit: bool,
    /// When the content was last changed, where that is not now.
    pub(crate) modified: Option<Timestamp>,
    /// It is a symbolic link, and leads here.
    pub(crate) target: Option<String>,
    /// Other tasks of this client wait for this instead of taking the intent over.
    pub(crate) intent: IntentGuard,
}

impl PendingWrite {
    /// The condition under which the object takes its name (W2).
    pub(crate) fn mode(&self) -> WriteMode {
        match &self.grant.expected {
            Some(version) => WriteMode::ReplaceIf(version.clone()),
            None => WriteMode::CreateOnly,
        }
    }

    /// The intent.
    pub(crate) fn owed(&self) -> PendingOp {
        PendingOp::Intent(self.grant.intent)
    }

    /// The object, for messages.
    pub(crate) fn place(&self) -> String {
        let ufs = &self.mounted.ufs;
        ufs.describe().location(&self.grant.key).to_string()
    }

    /// An error of the store, as the writer is told of it.
    pub(crate) fn ufs_failed(&self, error: UfsError) -> FsError {
        let mounts = &self.write_path.mounts;
        mounts.ufs_failed(&self.mounted, &self.path, error)
    }

    /// Waits until a request that got no answer cannot be carried out any more.
    pub(crate) async fn wait_until_expired(&self, sent: Sent) -> Result<()> {
        let (effects, place) = (&self.write_path.effects, self.place());
        effects
            .wait_for_lease_expiry(self.session, self.owed(), sent, &place)
            .await
    }
}

/// Takes so many bytes from the front of `pieces`, or all that there are.
fn take_front(pieces: &mut Vec<Bytes>, mut left: u64) -> Vec<Bytes> {
    let mut taken = Vec::new();
    let mut rest = std::mem::take(pieces).into_iter();
    for mut piece in rest.by_ref() {
        let length = piece.len() as u64;
        if length > left {
            let cut = usize::try_from(left).unwrap_or(usize::MAX);
            if cut > 0 {
                taken.push(piece.split_to(cut));
            }
            pieces.push(piece);
            break;
        }
        left -= length;
        taken.push(piece);
    }
    pieces.extend(rest);
    taken
}

/// Writes files to their store, and announces and publishes them in the namespace.
pub(crate) struct WritePath {
    pub(crate) namespace: Arc<NamespaceOps>,
    pub(crate) metadata: Arc<dyn MetadataClient>,
    pub(crate) sessions: Sessions,
    pub(crate) mounts: Arc<MountTable>,
    pub(crate) cache: Arc<BlockCache>,
    pub(crate) ufs_sync: Arc<UfsSync>,
    pub(crate) effects: Arc<EffectRunner>,
    pub(crate) clock: Arc<dyn WallClock>,
    pub(crate) entropy: Arc<Entropy>,
    pub(crate) commits: CommitGroup,
    pub(crate) tasks: ClientTasks,
    pub(crate) config: ClientConfig,
}

impl std::fmt::Debug for WritePath {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("WritePath")
            .field("metadata", &self.metadata)
            .finish_non_exhaustive()
    }
}

impl WritePath {
    /// An object is written whole (W6); what is wrong with the name comes first.
    pub(crate) async fn truncate(&self, path: &FsPath, length: u64) -> Result<()> {
        let status = self.namespace.stat(path, Knowledge::Fresh).await?;
        if status.is_dir() {
            return Err(FsError::on(
                ErrorKind::IsADirectory,
                path,
                "it is a directory",
            ));
        }
        let instead = format!("write the {length} bytes that it shall have anew, with overwrite");
        Err(written_whole(path, &instead))
    }

    /// Announces a write. Seen through when the caller stops waiting: a writer that nobody takes
    /// gives up what it has announced.
    pub(crate) async fn create(
        self: &Arc<Self>,
        path: &FsPath,
        options: CreateOptions,
    ) -> Result<Writer> {
        self.begin(path, options, None).await
    }

    /// Makes a symbolic link: a file whose bytes are its target, and that says so.
    pub(crate) async fn symlink(
        self: &Arc<Self>,
        target: &str,
        path: &FsPath,
        options: CreateOptions,
    ) -> Result<FileStatus> {
        check_target(target)?;
        // Of a link they mean nothing.
        let options = CreateOptions {
            mode: None,
            attributes: AttributeChange {
                mode: None,
                ..options.attributes
            },
            ..options
        };
        let begun = self.begin(path, options, Some(target.to_owned())).await;
        let mut writer: Box<dyn FileWriter> = Box::new(begun?);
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
        let (write_path, path) = (Arc::clone(self), path.clone());
        let announced = self.tasks.run_to_completion(async move {
            let announce = || write_path.announce(&path, options.clone(), target.clone());
            write_path.effects.store_retry().run(announce).await
        });
        announced.await.map_err(commit::not_committed)
    }

    /// Returns whether the caller replaces exactly the version in `status` and the store enforces
    /// that precondition itself, so that no `HEAD` is needed first.
    async fn store_checks_version(
        &self,
        status: &FileStatus,
        options: &CreateOptions,
    ) -> Result<bool> {
        let is_named = options.replaces.is_some() && options.replaces == status.content_id();
        // A caller that streams may not be able to send the data again after a late conflict.
        let Some(mount) = status
            .mount
            .filter(|_| is_named && options.length.is_some())
        else {
            return Ok(false);
        };
        let capabilities = self.mounts.mounted(mount).await?.ufs.capabilities();
        Ok(capabilities.replace_if == Support::Atomic
            && capabilities.complete_if == Support::Atomic)
    }

    async fn announce(
        self: &Arc<Self>,
        path: &FsPath,
        options: CreateOptions,
        target: Option<String>,
    ) -> Result<Writer> {
        if path.is_root() {
            let message = "it is a directory; name a file in it";
            return Err(FsError::on(ErrorKind::IsADirectory, path, message));
        }
        if options.append {
            let instead = "read the file and write it again with what is new, or write what is \
                           new to a file of its own";
            return Err(written_whole(path, instead).during("append to"));
        }
        let guards = &options.guards;
        let unguarded = |error: FsError| error.unguarded(guards);
        let mut replaced = None;
        if options.overwrite
            && let Ok(QueryResponse::Status(status)) =
                self.metadata.ask_stat_guarded(path, guards).await
            && !status.is_dir()
        {
            // What is replaced is the version that is there now, not one of a minute ago.
            if !self.store_checks_version(&status, &options).await? {
                let checked = self.ufs_sync.check_version(&status).await;
                checked.map_err(unguarded)?;
            }
            replaced = Some(status);
        }
        if let Some(wanted) = options.replaces {
            // The look may have found another version.
            let there = self.metadata.ask_stat_guarded(path, guards).await?;
            replaced = match there {
                QueryResponse::Status(status) if status.content_id() == Some(wanted) => {
                    Some(status)
                }
                _ => return Err(replaced_by_others(path)),
            };
        }
        let begin = BeginWrite {
            path: path.clone(),
            mode: if options.overwrite {
                CreateMode::Overwrite
            } else {
                CreateMode::Exclusive
            },
            parents: options.parents,
            write_id: self.entropy.write_id(),
            content: self.entropy.content_id(),
            write_type: options.write_type,
            block_size: options.block_size,
            proofs: Vec::new(),
            guards: guards.clone(),
            id: options.id,
            replaces: options.replaces,
            attributes: AttributeChange {
                mode: options
                    .mode
                    .filter(|_| replaced.is_none())
                    .or(options.attributes.mode),
                ..options.attributes.clone()
            },
        };
        let begun = Instant::now();
        // Whoever replaces wants the version that is there now, and so it is looked for.
        let free = match begin.mode {
            CreateMode::Exclusive => self.ufs_sync.prove_free(path).await.map_err(unguarded)?,
            CreateMode::Overwrite => Vec::new(),
        };
        let make = |mut proofs: Vec<Proof>| {
            proofs.extend(free.iter().cloned());
            Command::BeginWrite(BeginWrite {
                proofs,
                ..begin.clone()
            })
        };
        // A writer whose lease is over is none: what he left is finished first.
        let is_taken = |on: &PendingOn| {
            let own_writer = self.effects.running.is_writer(on.pending_op);
            let is_written = own_writer.unwrap_or(!on.claimable_in.is_zero());
            options.no_wait
                && matches!(on.pending_op, PendingOp::Intent(_))
                && on.on == path.as_str()
                && is_written
        };
        let answer = self.namespace.execute_at(path, is_taken, make).await?;
        let (grant, session) = match answer {
            (Outcome::WriteStarted(grant), session) => (grant, session),
            (Outcome::Pending(_), _) => {
                let message =
                    "somebody else is writing it; choose another name, or wait until it is there";
                return Err(FsError::on(ErrorKind::AlreadyExists, path, message));
            }
            (other, _) => return Err(unexpected("announcing a write", &other)),
        };
        let intent = IntentGuard::new(&self.effects, grant.intent, session);
        let source = replaced.as_ref().and_then(|file| file.source.as_ref());
        let expected = grant.expected.clone();
        let changed =
            options.replaces.is_some() && expected.as_ref() != source.map(|source| &source.version);
        let mounted = self.mounts.mounted(grant.mount).await?;
        let mut announced = PendingWrite {
            write_path: Arc::clone(self),
            session,
            mounted,
            path: path.clone(),
            grant,
            write_id: begin.write_id,
            begun,
            length: options.length,
            replaced,
            is_edit: options.replaces.is_some(),
            modified: options.modified.or(options.attributes.modified),
            target,
            intent,
        };
        if changed {
            // A move of the file may have ended meanwhile: then the same bytes are another object.
            let is_moved = |status: &FileStatus| {
                let version = status.source.as_ref().map(|source| &source.version);
                status.content_id() == options.replaces && version == expected.as_ref()
            };
            match self.metadata.ask_stat(path).await {
                Ok(QueryResponse::Status(status)) if is_moved(&status) => {
                    announced.replaced = Some(status);
                }
                _ => {
                    announced.clear().await?;
                    return Err(replaced_by_others(path));
                }
            }
        }
        Ok(Writer::new(announced))
    }
}

/// The refusal of a write that was to replace another version than the one that is there (W2).
fn replaced_by_others(path: &FsPath) -> FsError {
    let message = "somebody else has replaced or removed it since it was read; nothing was written: \
                   look, then write again";
    FsError::on(ErrorKind::Conflict, path, message)
}

/// The refusal of a change in place: stores have objects, and an object is written whole.
fn written_whole(path: &FsPath, instead: &str) -> FsError {
    let message = format!("a stored object cannot be changed in place; {instead}");
    FsError::on(ErrorKind::Unsupported, path, message)
}
