//! Names: looking at them, making, moving and removing them.
//!
//! Each operation is a command that is carried out ([`crate::commands`]) and whose
//! effects are settled before it returns ([`crate::effects`]).

pub(crate) mod list;
mod mount;
mod usage;

use std::sync::Arc;

use arustio_types::meta::command::{AttributeChange, PendingOn, Proof};
use arustio_types::meta::setting::PathConf;
use arustio_types::meta::{Command, Consistency, FileStatus, Guard, Outcome, Query, QueryResponse};
use arustio_types::{ErrorKind, FsPath, InodeId, SessionId};
use futures::TryStreamExt as _;

use crate::cache::BlockCache;
use crate::commands::{CommandRunner, Executed};
use crate::effects::EffectRunner;
use crate::entropy::Entropy;
use crate::error::{FsError, Result, not_found};
use crate::fs::{
    DeleteOptions, DeleteSummary, MkdirOptions, ObjectsMove, RenameOptions, RenameSummary,
    SyncOptions, SyncSummary,
};
use crate::metadata::{MetadataClient, unexpected};
use crate::mounts::MountTable;
use crate::ufs_sync::tree::{Depth, gone};
use crate::ufs_sync::{SyncOutcome, UfsSync};

/// Looks at one path before an operation gives up: every component may need some.
const MOST_LOOKS: usize = 3;
/// A link check is repeated if another task's check failed or the file was moved or replaced.
const MAX_LINK_CHECKS: usize = 8;
/// Keys that a removal names of those that stay.
const MOST_NAMED: usize = 20;

/// How well a name has to be known.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Knowledge {
    /// As the metadata server has it, however old.
    Stale,
    /// As the path's sync interval says (R3).
    Fresh,
    /// Looked at now.
    Now,
}

impl Knowledge {
    /// How new the metadata service's answer has to be.
    pub(crate) fn consistency(self) -> Consistency {
        match self {
            Self::Stale => Consistency::Stale,
            Self::Fresh | Self::Now => Consistency::Linearizable,
        }
    }
}

/// What a look at a name has shown.
#[derive(Debug)]
enum Presence {
    Here(Box<FileStatus>),
    Missing,
    /// The namespace still had a directory there that the store does not keep: one without a marker
    /// goes with its last object (U2). Whoever removes it has what he wants.
    WasDirectory,
}

/// Everything about names: stat, list, edit, mount, count.
#[derive(Debug)]
pub(crate) struct NamespaceOps {
    pub(crate) metadata: Arc<dyn MetadataClient>,
    pub(crate) mounts: Arc<MountTable>,
    pub(crate) cache: Arc<BlockCache>,
    pub(crate) ufs_sync: Arc<UfsSync>,
    pub(crate) effects: Arc<EffectRunner>,
    pub(crate) commands: CommandRunner,
    pub(crate) entropy: Arc<Entropy>,
}

impl NamespaceOps {
    /// What stands under a name.
    pub(crate) async fn stat(&self, path: &FsPath, knowledge: Knowledge) -> Result<FileStatus> {
        self.stat_guarded(path, knowledge, &[]).await
    }

    /// Returns the status of a path. Fails with `Moved` unless all `guards` hold.
    pub(crate) async fn stat_guarded(
        &self,
        path: &FsPath,
        knowledge: Knowledge,
        guards: &[Guard],
    ) -> Result<FileStatus> {
        let unguarded = |error: FsError| error.unguarded(guards);
        if knowledge == Knowledge::Stale {
            let query = Query::Stat {
                path: path.clone(),
                guards: guards.to_vec(),
            };
            return match self.metadata.ask(query, Consistency::Stale).await? {
                QueryResponse::Status(status) => Ok(status),
                QueryResponse::Absent(_) => Err(not_found(path)),
                other => Err(unexpected("looking at a name", &other)),
            };
        }
        let force = knowledge == Knowledge::Now;
        let mut refreshed = false;
        // The name that others have looked for since the namespace was asked.
        let mut found_by_others = None;
        let mut in_the_way = false;
        for _ in 0..MOST_LOOKS * (path.depth() + 1) {
            let noted = self.ufs_sync.freshness.noted();
            let answer = match self.metadata.ask_stat_guarded(path, guards).await {
                Err(error) if !in_the_way && self.gave_way(path, &error, force, guards).await? => {
                    in_the_way = true;
                    continue;
                }
                answer => answer?,
            };
            match answer {
                QueryResponse::Status(status) => {
                    if refreshed {
                        return Ok(status);
                    }
                    let outcome = self.ufs_sync.refresh(&status, force).await;
                    if outcome.map_err(unguarded)? == SyncOutcome::Nothing {
                        return Ok(status);
                    }
                    refreshed = true;
                }
                QueryResponse::Absent(absent) => {
                    let missing = absent.dir.join(&absent.name)?;
                    let outcome = self
                        .ufs_sync
                        .discover(&absent, noted, force && !refreshed)
                        .await;
                    match outcome.map_err(unguarded)? {
                        SyncOutcome::Something => {}
                        SyncOutcome::ByOthers if found_by_others.as_ref() != Some(&missing) => {
                            found_by_others = Some(missing);
                            continue;
                        }
                        SyncOutcome::Nothing | SyncOutcome::ByOthers => {
                            // If the store was checked, it was checked by path. The directory may
                            // have moved away before that, together with the missing object.
                            if !guards.is_empty()
                                && self.ufs_sync.freshness.noted() != noted
                                && let QueryResponse::Status(status) =
                                    self.metadata.ask_stat_guarded(path, guards).await?
                            {
                                return Ok(status);
                            }
                            return Err(not_found(path));
                        }
                    }
                    // What was found now need not be looked at again.
                    refreshed |= missing == *path;
                }
                other => return Err(unexpected("looking at a name", &other)),
            }
        }
        Err(not_found(path))
    }

    /// Returns the status of a path after checking whether a `maybe_link` file is a symbolic link.
    pub(crate) async fn stat_resolved(
        &self,
        path: &FsPath,
        knowledge: Knowledge,
        guards: &[Guard],
    ) -> Result<FileStatus> {
        let mut status = self.stat_guarded(path, knowledge, guards).await?;
        self.ufs_sync.link_checks.count_lookup(path);
        for _ in 0..MAX_LINK_CHECKS {
            if !status.maybe_link {
                break;
            }
            let resolved = self.ufs_sync.resolve_link(path).await;
            resolved.map_err(|error| error.unguarded(guards))?;
            status = self.stat_guarded(path, Knowledge::Fresh, guards).await?;
        }
        Ok(status)
    }

    /// Returns the current status and path of a directory, revalidated as `sync.interval` requires.
    pub(crate) async fn locate(&self, directory: InodeId) -> Result<FileStatus> {
        let status = self.metadata.locate(directory).await?;
        let guard = [Guard {
            path: status.path.clone(),
            id: status.id,
        }];
        let outcome = self.ufs_sync.refresh(&status, false).await;
        match outcome.map_err(|error| error.unguarded(&guard)) {
            Ok(SyncOutcome::Nothing) => Ok(status),
            Err(error) if error.kind() != ErrorKind::Moved => Err(error),
            Ok(_) | Err(_) => self.metadata.locate(directory).await,
        }
    }

    /// After a refusal for what stands in the way of a name: whether the store has something else
    /// there by now. Unless that is forced, it is looked at as the path's sync interval says.
    async fn gave_way(
        &self,
        path: &FsPath,
        error: &FsError,
        force: bool,
        guards: &[Guard],
    ) -> Result<bool> {
        if !matches!(
            error.kind(),
            ErrorKind::AlreadyExists | ErrorKind::IsADirectory | ErrorKind::NotADirectory
        ) {
            return Ok(false);
        }
        let above = path.ancestors().into_iter().rev();
        for path in [path.clone()].into_iter().chain(above) {
            if let Ok(QueryResponse::Status(status)) = self.metadata.ask_stat(&path).await {
                let outcome = match force {
                    true => self.ufs_sync.check_version(&status).await,
                    false => self.ufs_sync.refresh(&status, false).await,
                };
                let outcome = outcome.map_err(|error| error.unguarded(guards))?;
                return Ok(outcome != SyncOutcome::Nothing);
            }
        }
        Ok(false)
    }

    /// Carries out a command that makes a name; once more where something else stood there and the
    /// store has it no longer.
    pub(crate) async fn execute_at(
        &self,
        path: &FsPath,
        is_final: impl Fn(&PendingOn) -> bool + Send + Sync,
        make: impl Fn(Vec<Proof>) -> Command + Send + Sync,
    ) -> Result<(Outcome, SessionId)> {
        let execute = || {
            self.commands
                .execute_unless(&is_final, Depth::Entries, &make)
        };
        let executed = match execute().await {
            Err(error)
                if self
                    .gave_way(path, &error, true, make(Vec::new()).guards())
                    .await? =>
            {
                execute().await?
            }
            executed => executed?,
        };
        Ok((executed.outcome, executed.session))
    }

    /// Like the others below it has to be seen through when its caller stops waiting
    /// ([`ClientTasks::run_to_completion`](crate::tasks::ClientTasks::run_to_completion)): what was recorded and is owed would
    /// otherwise be done by nobody as long as this client lives.
    pub(crate) async fn mkdir(
        self: &Arc<Self>,
        path: &FsPath,
        options: MkdirOptions,
    ) -> Result<FileStatus> {
        let write_id = self.entropy.write_id();
        let make = |proofs| Command::Mkdir {
            path: path.clone(),
            parents: options.parents,
            exist_ok: options.exist_ok,
            write_id,
            attributes: options.attributes.clone(),
            guards: options.guards.clone(),
            proofs,
        };
        let mut executed = self.execute_at(path, |_| false, make).await?;
        if let (Outcome::DirectoryCreated { status, effects }, _) = &executed
            && effects.is_empty()
        {
            // The namespace already has the directory, but it may have been deleted in the store.
            let checked = self.ufs_sync.check_version(status).await;
            if checked.map_err(|error| error.unguarded(&options.guards))? != SyncOutcome::Nothing {
                executed = self.execute_at(path, |_| false, make).await?;
            }
        }
        match executed {
            (Outcome::DirectoryCreated { status, effects }, session) => {
                // One that was there keeps its own attributes. What is made in a mount owes a marker.
                let made = !options.exist_ok || !effects.is_empty();
                self.effects.settle(effects, session).await?;
                match made {
                    true => self.described(status, options.attributes).await,
                    false => Ok(status),
                }
            }
            (other, _) => Err(unexpected("making a directory", &other)),
        }
    }

    pub(crate) async fn rename(
        self: &Arc<Self>,
        from: &FsPath,
        to: &FsPath,
        options: RenameOptions,
    ) -> Result<RenameSummary> {
        let guards = &options.guards;
        let there = matches!(self.known_now(from, guards, true).await?, Presence::Here(_));
        let mut replaced = None;
        if options.replace
            && let Ok(QueryResponse::Status(status)) =
                self.metadata.ask_stat_guarded(to, guards).await
        {
            // What is replaced is the version that is there now, as when it is written anew.
            let checked = self.ufs_sync.check_version(&status).await;
            checked.map_err(|error| error.unguarded(guards))?;
            replaced = Some(status).filter(|_| from != to);
        }
        let mut moved = self.move_once(from, to, &options).await;
        if let Err(error) = &moved
            && self.gave_way(to, error, true, guards).await?
        {
            moved = self.move_once(from, to, &options).await;
        }
        // Parents are made only where nothing else stands against the move.
        let is_missing = |error: &FsError| error.kind() == ErrorKind::NotFound;
        if there
            && options.parents
            && moved.as_ref().is_err_and(is_missing)
            && let Some(parent) = to.parent().filter(|parent| !parent.is_root())
        {
            let quietly = MkdirOptions {
                parents: true,
                exist_ok: true,
                guards: guards.clone(),
                ..MkdirOptions::default()
            };
            self.mkdir(&parent, quietly).await?;
            moved = self.move_once(from, to, &options).await;
        }
        let moved = moved?;
        replaced
            .iter()
            .for_each(|file| self.cache.mark_obsolete(file));
        Ok(moved)
    }

    async fn move_once(
        self: &Arc<Self>,
        from: &FsPath,
        to: &FsPath,
        options: &RenameOptions,
    ) -> Result<RenameSummary> {
        let write_id = self.entropy.write_id();
        let keep_parent = options.keep_parent.then(|| self.entropy.write_id());
        let make = |proofs| Command::Rename {
            guards: options.guards.clone(),
            keep_parent,
            from: from.clone(),
            to: to.clone(),
            replace: options.replace,
            write_id,
            proofs,
        };
        let Executed {
            outcome, session, ..
        } = self.commands.execute(Depth::Tree, make).await?;
        match outcome {
            Outcome::Renamed { effects } => {
                let owed = effects.len();
                let ours = match options.objects {
                    ObjectsMove::BeforeReturn => effects,
                    ObjectsMove::ByServer => self.effects.hand_over(effects, session).await?,
                    ObjectsMove::ByClient => {
                        self.effects.settle_later(effects, session);
                        return Ok(RenameSummary::default());
                    }
                };
                let objects_follow = ours.len() < owed;
                self.effects.settle(ours, session).await?;
                Ok(RenameSummary {
                    objects_pending: objects_follow,
                })
            }
            other => Err(unexpected("moving", &other)),
        }
    }

    pub(crate) async fn delete(
        self: &Arc<Self>,
        path: &FsPath,
        options: DeleteOptions,
    ) -> Result<DeleteSummary> {
        let depth = if options.recursive {
            Depth::Tree
        } else {
            Depth::Any
        };
        let mut file = None;
        let guards = &options.guards;
        if !options.arustio_only {
            // With `keep_parent`, the command must remove the directory even if the store no longer
            // has it. A sync would drop it without writing the parent's marker.
            match self.known_now(path, guards, !options.keep_parent).await? {
                Presence::WasDirectory => {
                    return Ok(DeleteSummary {
                        entries: 1,
                        ..DeleteSummary::default()
                    });
                }
                Presence::Here(status) => file = Some(status),
                Presence::Missing => {}
            }
        }
        let keep_parent = options.keep_parent.then(|| self.entropy.write_id());
        let make = |proofs| Command::Delete {
            guards: guards.clone(),
            keep_parent,
            path: path.clone(),
            recursive: options.recursive,
            arustio_only: options.arustio_only,
            proofs,
        };
        let removed = match self.commands.execute(depth, &make).await {
            Err(error)
                if error.kind() == ErrorKind::NotEmpty
                    && self.looked_into(path, guards).await? =>
            {
                self.commands.execute(depth, make).await
            }
            removed => removed,
        };
        let removed = removed?;
        let Outcome::Deleted { effects, names } = removed.outcome else {
            return Err(unexpected("removing", &removed.outcome));
        };
        let mut summary = DeleteSummary {
            entries: names,
            ..DeleteSummary::default()
        };
        // Before the objects go: a file that a directory hides looks like any other afterwards.
        let named = match removed.saw_unusable {
            true => self.name_unusable(path, &mut summary).await,
            false => Ok(()),
        };
        let settled = self.effects.settle(effects, removed.session).await;
        if settled.is_err() {
            // What the store has kept is there, and gets its name back at once.
            let _ = self.known_now(path, &[], true).await;
        }
        settled.and(named.map_err(FsError::after_change_applied))?;
        file.iter().for_each(|file| self.cache.mark_obsolete(file));
        Ok(summary)
    }

    async fn name_unusable(&self, path: &FsPath, summary: &mut DeleteSummary) -> Result<()> {
        let mut findings = Arc::clone(&self.ufs_sync).sync_report(path.clone());
        while let Some(finding) = findings.try_next().await? {
            summary.unusable += 1;
            if summary.first_unusable.len() < MOST_NAMED {
                summary.first_unusable.push(finding);
            }
        }
        Ok(())
    }

    /// Looks whether a directory still has what the namespace knows of it; `false` where no store
    /// could say.
    async fn looked_into(&self, path: &FsPath, guards: &[Guard]) -> Result<bool> {
        match self.ufs_sync.look_dir(path).await {
            Ok(_) => self
                .ufs_sync
                .prove_dir(path, Depth::Any)
                .await
                .map(|_| true)
                .map_err(|error| error.unguarded(guards)),
            Err(_) => Ok(false),
        }
    }

    /// Looks at a name that is about to be removed or moved. Only the version that the
    /// namespace knows is touched in the store (P3): one that somebody wrote there since the
    /// last look would stay, and come back under the old name.
    ///
    /// What is missing the command refuses, unless something is owed there.
    ///
    /// A known directory is checked against the store only if `check_directory` is set.
    async fn known_now(
        &self,
        path: &FsPath,
        guards: &[Guard],
        check_directory: bool,
    ) -> Result<Presence> {
        let mut directory = None;
        match self.metadata.ask_stat_guarded(path, guards).await {
            Ok(QueryResponse::Status(status)) if status.is_dir() && !check_directory => {
                return Ok(Presence::Here(Box::new(status)));
            }
            Ok(QueryResponse::Status(status)) => {
                let outcome = self.ufs_sync.check_version(&status).await;
                if outcome.map_err(|error| error.unguarded(guards))? == SyncOutcome::Nothing {
                    return Ok(Presence::Here(Box::new(status)));
                }
                directory = status.is_dir().then_some(status.inode);
            }
            // Asking once more would double the wait for a server that is away.
            Err(error) if error.kind() != ErrorKind::NotADirectory => return Err(error),
            Ok(_) | Err(_) => {}
        }
        match self.stat_guarded(path, Knowledge::Now, guards).await {
            Err(error) if error.kind() == ErrorKind::NotFound => {}
            looked => return looked.map(|status| Presence::Here(Box::new(status))),
        }
        let Some(directory) = directory else {
            return Ok(Presence::Missing);
        };
        // A directory that another client renamed still exists, so deleting it has not succeeded.
        match self.metadata.locate(directory).await {
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(Presence::WasDirectory),
            located => located.map(|_| Presence::Missing),
        }
    }

    pub(crate) async fn set_attributes(
        self: &Arc<Self>,
        path: &FsPath,
        change: AttributeChange,
        expected: AttributeChange,
        guards: Vec<Guard>,
    ) -> Result<FileStatus> {
        // Names of the under file system may not have been looked at yet.
        self.stat_guarded(path, Knowledge::Fresh, &guards).await?;
        let make = |_| Command::SetAttributes {
            path: path.clone(),
            change: change.clone(),
            expected: expected.clone(),
            guards: guards.clone(),
        };
        match self.commands.execute(Depth::Entries, make).await?.outcome {
            Outcome::AttributesSet(status) => Ok(status),
            other => Err(unexpected("changing attributes", &other)),
        }
    }

    /// What was made with attributes has them by now, unless a member of the group is of a release
    /// that does not know that command: then another one gives them.
    pub(crate) async fn described(
        self: &Arc<Self>,
        status: FileStatus,
        asked: AttributeChange,
    ) -> Result<FileStatus> {
        let missing = AttributeChange {
            mode: asked.mode.filter(|mode| *mode != status.mode),
            owner: asked.owner.filter(|owner| *owner != status.owner),
            group: asked.group.filter(|group| *group != status.group),
            modified: asked.modified.filter(|at| *at != status.modified),
        };
        if missing == AttributeChange::default() {
            return Ok(status);
        }
        let guard = Guard {
            path: status.path.clone(),
            id: status.id,
        };
        match self
            .set_attributes(
                &status.path,
                missing,
                AttributeChange::default(),
                vec![guard],
            )
            .await
        {
            // Another client has moved or replaced the file, but it was created.
            Err(error) if error.kind() == ErrorKind::Moved => Ok(status),
            changed => changed.map_err(FsError::after_change_applied),
        }
    }

    pub(crate) async fn set_conf(
        self: &Arc<Self>,
        path: &FsPath,
        set: PathConf,
        unset: Vec<String>,
    ) -> Result<()> {
        let make = |_| Command::SetConf {
            path: path.clone(),
            set: set.clone(),
            unset: unset.clone(),
        };
        self.commands.execute(Depth::Entries, make).await?;
        self.ufs_sync.freshness.forget();
        Ok(())
    }

    pub(crate) async fn sync(&self, path: &FsPath, options: SyncOptions) -> Result<SyncSummary> {
        let known = match self.metadata.ask_stat(path).await {
            Ok(QueryResponse::Status(known)) => Some(known),
            Ok(_) => None,
            // The store may have something else there by now.
            Err(error) if error.kind() == ErrorKind::NotADirectory => None,
            Err(error) => return Err(error),
        };
        let status = match self.stat(path, Knowledge::Now).await {
            Err(error) if known.is_some() && error.kind() == ErrorKind::NotFound => {
                return Ok(SyncSummary {
                    removed: 1,
                    ..SyncSummary::default()
                });
            }
            looked => looked?,
        };
        let synced = match status.is_dir() && status.mount.is_some() {
            true if options.recursive => {
                self.ufs_sync.load_tree(path).await.map(|tree| tree.summary)
            }
            true => self.ufs_sync.sync_one(path).await,
            false => Ok(SyncSummary::default()),
        };
        let mut summary = match synced {
            // Another client deleted the directory during the sync.
            Err(error) if gone(&error) => return Ok(SyncSummary::default()),
            synced => synced?,
        };
        match known {
            None => summary.added += 1,
            Some(known) => {
                let same = (known.kind, known.content) == (status.kind, status.content);
                summary.changed += u64::from(!same);
            }
        }
        Ok(summary)
    }
}
