//! Proposes a command and retries it until its outcome is final.
//!
//! If the namespace lacks the metadata to decide a command, the outcome is *needs sync*: the client
//! syncs with the store, merges the result, and retries with a proof of that sync. If the command's
//! keys have a pending operation, the outcome is *pending*: the client completes or awaits that
//! operation, and retries. Users see neither outcome. Both loops are bounded: syncing by the number
//! of requests for the same proof, and waiting by a timeout.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::Duration;

use arustio_client_core::error::{FsError, Result, is_not_found};
use arustio_meta_client::mounts::MountTable;
use arustio_meta_client::session::Sessions;
use arustio_types::meta::command::{DeleteArgs, PendingOn, Proof, RenameArgs};
use arustio_types::meta::{Command, Outcome};
use arustio_types::path::MAX_NEW_DEPTH;
use arustio_types::{ErrorKind, FsPath, LogIndex, SessionId};
use futures::TryStreamExt as _;
use futures::future::BoxFuture;

use crate::base_services::BaseServices;
use crate::effects::EffectScheduler;
use crate::effects::wait::PendingWait;
use crate::sync::MAX_SYNC_ROUNDS;
use crate::sync::entry::EntrySync;
use crate::sync::listing::{DirSync, SyncDepth};
use crate::sync::proof::AbsenceProver;

/// Builds one attempt of a command from the proofs collected so far.
type CommandBuilder<'a> = dyn Fn(Vec<Proof>) -> Command + Sync + 'a;
/// Returns `true` if a command must not wait for the given pending operation.
type WaitFilter<'a> = dyn Fn(&PendingOn) -> bool + Sync + 'a;

/// Submits namespace changes to the metadata service and retries them as needed. If the service
/// needs fresh metadata, the runner first fetches it from the object store. If an unfinished
/// operation on the same keys blocks the change, the runner waits for that operation or takes it
/// over.
#[derive(Debug)]
pub(crate) struct CommandRunner {
    sessions: Sessions,
    dir_sync: Arc<DirSync>,
    entry_sync: Arc<EntrySync>,
    prover: Arc<AbsenceProver>,
    effects: Arc<EffectScheduler>,
    mounts: Arc<MountTable>,
}

/// The final outcome of a command.
#[derive(Debug)]
pub(crate) struct ExecutedCommand {
    pub(crate) outcome: Outcome,
    /// The client session in which the command ran. This session owns any follow-up work that the
    /// command recorded, such as a write in progress or a change that must still be applied to the
    /// object store.
    pub(crate) session: SessionId,
    /// `true` if listing the object store for this command found keys that are not valid paths,
    /// such as `a//b`. Such objects cannot appear in the namespace.
    pub(crate) saw_unusable_keys: bool,
}

impl CommandRunner {
    pub(crate) fn new(base: &BaseServices) -> Self {
        Self {
            sessions: base.sessions.clone(),
            dir_sync: Arc::clone(&base.sync.dir_sync),
            entry_sync: Arc::clone(&base.sync.entry_sync),
            prover: Arc::clone(&base.sync.prover),
            effects: Arc::clone(&base.effects.scheduler),
            mounts: Arc::clone(&base.mounts),
        }
    }

    /// Submits a command to the metadata service, retrying until its outcome is final. A rejection
    /// is returned as an error.
    ///
    /// The service may first require a proof, which is evidence that a path was just checked in the
    /// object store. `build_command` builds each attempt from the proofs collected so far. `depth`
    /// sets how deeply a directory is listed to obtain its proof.
    pub(crate) async fn execute(
        &self,
        depth: SyncDepth,
        build_command: impl Fn(Vec<Proof>) -> Command + Send + Sync,
    ) -> Result<ExecutedCommand> {
        self.execute_with_wait_policy(|_| false, depth, build_command)
            .await
    }

    /// Executes a command like [`execute`](Self::execute), but waits at most `busy_timeout` for a
    /// client that may be dead.
    pub(crate) async fn execute_with_busy_timeout(
        &self,
        busy_timeout: Option<Duration>,
        depth: SyncDepth,
        build_command: impl Fn(Vec<Proof>) -> Command + Send + Sync,
    ) -> Result<ExecutedCommand> {
        self.retry_until_final(&|_| false, busy_timeout, depth, &build_command)
            .await
    }

    /// Executes a command that takes no proofs and has no effects, and returns its outcome.
    pub(crate) async fn submit(&self, command: Command) -> Result<Outcome> {
        let executed = self.execute(SyncDepth::Entries, |_| command.clone());
        Ok(executed.await?.outcome)
    }

    /// Executes a command like [`execute`](Self::execute). If an unfinished operation blocks the
    /// command, calls `should_not_wait` with that operation. If the callback returns `true`,
    /// returns `Outcome::Pending` instead of waiting.
    pub(crate) async fn execute_with_wait_policy(
        &self,
        should_not_wait: impl Fn(&PendingOn) -> bool + Send + Sync,
        depth: SyncDepth,
        build_command: impl Fn(Vec<Proof>) -> Command + Send + Sync,
    ) -> Result<ExecutedCommand> {
        self.retry_until_final(&should_not_wait, None, depth, &build_command)
            .await
    }

    /// Executes a command that creates `path`, and returns its outcome and session. If an existing
    /// entry is in the way but has since changed in the store, retries once.
    ///
    /// `build_command` builds the command from proofs, which are sync results that show that a path
    /// is absent from the store. If an unfinished operation blocks the command and
    /// `should_not_wait` returns `true` for that operation, the call fails instead of waiting.
    pub(crate) async fn execute_create(
        &self,
        path: &FsPath,
        should_not_wait: impl Fn(&PendingOn) -> bool + Send + Sync,
        build_command: impl Fn(Vec<Proof>) -> Command + Send + Sync,
    ) -> Result<(Outcome, SessionId)> {
        check_new_depth(path)?;
        let execute =
            || self.execute_with_wait_policy(&should_not_wait, SyncDepth::Entries, &build_command);
        let executed = match execute().await {
            Err(error)
                if self
                    .entry_sync
                    .revalidate_blocker(path, &error, true, build_command(Vec::new()).guards())
                    .await? =>
            {
                execute().await?
            }
            executed => executed?,
        };
        Ok((executed.outcome, executed.session))
    }

    /// Fails if `dir` has a key that is not a valid path, and is at or under the path in `whole_dir`.
    async fn reject_unusable_keys(
        &self,
        dir: &FsPath,
        whole_dir: Option<(FsPath, ErrorKind)>,
    ) -> Result<()> {
        let Some((path, kind)) = whole_dir.filter(|(path, _)| dir.starts_with(path)) else {
            return Ok(());
        };
        let mut findings = Arc::clone(&self.dir_sync).sync_report(dir.clone());
        let Some(finding) = findings.try_next().await? else {
            return Ok(());
        };
        let message = format!(
            "nothing was changed, because {:?} would stay behind in the store ({}); move or delete \
             it with the store's own tools (`arustio fs sync --report` lists all such keys)",
            finding.key, finding.reason
        );
        Err(FsError::on(kind, &path, message))
    }

    fn retry_until_final<'a>(
        &'a self,
        should_not_wait: &'a WaitFilter<'a>,
        busy_timeout: Option<Duration>,
        depth: SyncDepth,
        build_command: &'a CommandBuilder<'a>,
    ) -> BoxFuture<'a, Result<ExecutedCommand>> {
        Box::pin(async move {
            let mut saw_unusable_keys = false;
            let mut proofs = Proofs::default();
            let mut pending_wait = PendingWait::new(busy_timeout);
            loop {
                let command = build_command(proofs.list());
                let guards = command.guards().to_vec();
                let unguarded = |error: FsError| error.unguarded(&guards);
                let rename = match &command {
                    Command::Rename(RenameArgs { from, to, .. }) => {
                        Some((from.clone(), to.clone()))
                    }
                    _ => None,
                };
                let whole_dir = required_whole_dir(&command);
                let (outcome, session) = self.sessions.propose_change(command).await?;
                match outcome {
                    Outcome::NeedsSync { dir, name } => {
                        proofs.count_request(&dir, name.as_deref(), MAX_SYNC_ROUNDS)?;
                        match name {
                            Some(name) => {
                                match self.prover.prove_name(&dir, &name).await {
                                    // The directory was removed concurrently. The command decides
                                    // whether to fail or to create it again.
                                    Err(error) if is_not_found(&error) => {}
                                    proof => proofs.extend(proof.map_err(unguarded)?),
                                }
                            }
                            None => {
                                let loaded = self.dir_sync.prove_dir(&dir, depth).await;
                                let loaded = loaded.map_err(unguarded)?;
                                // The state machine checks key lengths only for small trees.
                                if let Some((from, to)) = rename.filter(|(from, _)| *from == dir)
                                    && let Some((mount, len)) = loaded.longest_key
                                {
                                    let len = (len + to.as_str().len())
                                        .saturating_sub(from.as_str().len());
                                    let mounted = self.mounts.mounted(mount).await?;
                                    let checked = mounted.entry.spec.check_key_len(&to, len);
                                    checked.map_err(FsError::from_rejection)?;
                                }
                                if loaded.summary.unusable > 0 {
                                    saw_unusable_keys = true;
                                    self.reject_unusable_keys(&dir, whole_dir).await?;
                                }
                                proofs.extend(loaded.proof);
                            }
                        }
                    }
                    Outcome::Pending(blocker) if !should_not_wait(&blocker) => {
                        self.effects
                            .wait_or_take_over(&mut pending_wait, &blocker)
                            .await?
                    }
                    Outcome::Rejected(rejection) => return Err(FsError::from_rejection(rejection)),
                    outcome => {
                        return Ok(ExecutedCommand {
                            outcome,
                            session,
                            saw_unusable_keys,
                        });
                    }
                }
            }
        })
    }
}

/// Returns the path under which `command` must leave no key in the store, and the kind of error if
/// it would. A recursive delete removes what it can, and reports the rest.
fn required_whole_dir(command: &Command) -> Option<(FsPath, ErrorKind)> {
    match command {
        // As for any rename that the store rejects. `mv` misreports `EINVAL`, and copies after `EXDEV`.
        Command::Rename(RenameArgs { from, .. }) => {
            Some((from.clone(), ErrorKind::PermissionDenied))
        }
        Command::Delete(DeleteArgs {
            path,
            recursive: false,
            arustio_only: false,
            ..
        }) => Some((path.clone(), ErrorKind::NotEmpty)),
        _ => None,
    }
}

/// The proofs collected for one command. A proof is evidence that a path was just checked in the
/// object store. Also counts how often the metadata service has requested a proof for each path.
#[derive(Debug, Default)]
struct Proofs {
    proven: BTreeMap<FsPath, LogIndex>,
    request_counts: HashMap<(FsPath, Option<String>), usize>,
}

impl Proofs {
    fn list(&self) -> Vec<Proof> {
        let proof = |(path, seen): (&FsPath, &LogIndex)| Proof {
            path: path.clone(),
            seen: *seen,
        };
        self.proven.iter().map(proof).collect()
    }

    fn add(&mut self, proof: Proof) {
        self.proven.insert(proof.path, proof.seen);
    }

    fn extend(&mut self, proofs: impl IntoIterator<Item = Proof>) {
        for proof in proofs {
            self.add(proof);
        }
    }

    fn count_request(
        &mut self,
        dir: &FsPath,
        name: Option<&str>,
        max_requests: usize,
    ) -> Result<()> {
        let request = (dir.clone(), name.map(str::to_owned));
        let count = self.request_counts.entry(request).or_default();
        *count += 1;
        if *count > max_requests {
            return Err(FsError::on(
                ErrorKind::Conflict,
                dir,
                format!(
                    "the directory changed {max_requests} times while it was being synced with \
                     the store; retry when other clients have finished writing to it"
                ),
            ));
        }
        Ok(())
    }
}

/// Rejects `path` as the path of a new entry if it is too deep.
pub(crate) fn check_new_depth(path: &FsPath) -> Result<()> {
    let depth = path.depth();
    if depth <= MAX_NEW_DEPTH {
        return Ok(());
    }
    let message = format!(
        "the path has {depth} levels, but the limit is {MAX_NEW_DEPTH}; use fewer directories"
    );
    Err(FsError::on(ErrorKind::InvalidPath, path, message))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn repeated_requests_for_the_same_proof_end_in_a_conflict() {
        let dir = FsPath::new("/data").unwrap();
        let mut proofs = Proofs::default();
        for _ in 0..3 {
            proofs.count_request(&dir, Some("a"), 3).unwrap();
            proofs.count_request(&dir, Some("b"), 3).unwrap();
        }
        let error = proofs.count_request(&dir, Some("a"), 3).unwrap_err();
        assert_eq!(error.kind(), ErrorKind::Conflict);
    }

    #[test]
    fn a_newer_proof_for_a_path_replaces_the_older_one() {
        let path = FsPath::new("/data/a").unwrap();
        let mut proofs = Proofs::default();
        for seen in [3, 7] {
            proofs.add(Proof {
                path: path.clone(),
                seen: LogIndex::new(seen),
            });
        }
        assert_eq!(proofs.list()[0].seen, LogIndex::new(7));
    }
}
