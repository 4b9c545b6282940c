//! Carrying out effects (P1 to P5, U4, U7).
//!
//! Order of a rename: copy under the condition on the destination, record the copy as the
//! source (the effect is then only a removal), remove, together with others. Whatever is not
//! plain after that is decided by a look at the destination, and so is everything where another
//! executor may have begun: a request that got no answer is waited out before anything is
//! recorded that it could contradict. Only recorded (key, version) pairs are touched.

mod rename;

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use arustio_types::meta::command::PendingOp;
use arustio_types::meta::effect::{Effect, EffectKind};
use arustio_types::meta::query::DetachedFile;
use arustio_types::meta::{Command, Consistency, Outcome, Query, QueryResponse};
use arustio_types::{
    Classify, ContentId, EffectId, ErrorKind, Incarnation, InodeId, MountId, ObjectVersion,
    RetryAdvice, SessionId, Source, UfsKey, WriteId,
};
use arustio_ufs::{
    DeleteRequest, DeleteResult, Deleted, MAX_DELETES_PER_BATCH, ObjectEntry, Payload,
    UfsDeleteOptions, UfsError, UfsWriteOptions, WriteMode, delete_many,
};
use futures::StreamExt as _;
use futures::stream::BoxStream;
use parking_lot::Mutex;
use tokio::time::Instant;

use super::abandoned::Abandoned;
use super::{EffectRunner, RunningGuard, SMALL_REQUEST, Sent, has_unanswered_attempt};
use crate::block::BlockExtent;
use crate::error::{FsError, Result};
use crate::metadata::unexpected;
use crate::mounts::OpenedMount;
use crate::store_retry::StoreRetry;
use rename::Move;

/// Effects of one command that are carried out at the same time.
const AT_ONCE: usize = 128;
/// Names of a detached tree that are read at once, and whose end is recorded at once.
const TREE_PAGE: usize = MAX_DELETES_PER_BATCH;
/// Such pages whose objects are removed at the same time: a distant store is waited for once for all
/// of them. Each is found behind those before it, so that many would cost the metadata service more.
const PAGES_AT_ONCE: usize = 4;
/// Rounds of looking and copying before an effect is left to the next executor.
const MOST_ROUNDS: usize = 8;

/// Why a step was the last one.
#[derive(Debug)]
enum Stop {
    /// Somebody else carries the effect out now, or it has ended.
    Superseded,
    /// The store has the change, but the effect must outlast a request in doubt (P5). It ends in
    /// the background.
    Deferred,
    Failed(FsError),
}

impl From<FsError> for Stop {
    fn from(error: FsError) -> Self {
        Self::Failed(error)
    }
}

type Step<T = ()> = Result<T, Stop>;

impl EffectRunner {
    /// Carries out effects that `session` holds. All are tried; the first failure is returned.
    pub(crate) async fn settle(
        self: &Arc<Self>,
        effects: Vec<Effect>,
        session: SessionId,
    ) -> Result<()> {
        let settled = self.settle_begun(Origin::NEW, self.begin(effects), session);
        settled.await.map_err(FsError::after_change_applied)
    }

    /// Carries them out while the caller goes on, who has been told that his names have moved. What
    /// fails stays among what is pending, with its reason.
    pub(crate) fn settle_later(self: &Arc<Self>, effects: Vec<Effect>, session: SessionId) {
        // Known as ours before anything else of this client meets one of the names.
        let (runner, begun) = (Arc::clone(self), self.begin(effects));
        self.tasks.required(async move {
            let settled = runner.settle_begun(Origin::ACKNOWLEDGED, begun, session);
            if let Err(error) = settled.await {
                tracing::warn!(%error, "objects that follow a move");
            }
        });
    }

    /// Effects that no other task of this client is at, marked as being carried out.
    fn begin(&self, effects: Vec<Effect>) -> Vec<(Effect, RunningGuard)> {
        let begin = |effect: Effect| {
            let running = self.running.begin(PendingOp::Effect(effect.id))?;
            Some((effect, running))
        };
        effects.into_iter().filter_map(begin).collect()
    }

    /// Where directories are real those of files come first, then those of directories, the deepest of
    /// them first. Elsewhere no marker waits for a large file: somebody may want to make its directory anew.
    async fn settle_begun(
        self: &Arc<Self>,
        origin: Origin,
        begun: Vec<(Effect, RunningGuard)>,
        session: SessionId,
    ) -> Result<()> {
        let Some((one, _)) = begun.first() else {
            return Ok(());
        };
        let mounted = self.mounts.mounted(one.mount).await;
        let (mounted, begun) = match mounted {
            Ok(mounted) => (mounted, begun),
            Err(error) => {
                for (effect, running) in begun {
                    let work = Abandoned::effect(effect.id, session, Some(running));
                    self.effect_failed(work, origin, &error).await;
                }
                return Err(error);
            }
        };
        let retry = self.store_retry();
        let carry_out = |group| {
            let work = Arc::clone(self).carry_out(origin, group, session, retry.clone());
            self.tasks.run_to_completion(work)
        };
        let depth = |(effect, _): &(Effect, RunningGuard)| depth_of(&effect.kind);
        if !directories_are_real(&mounted) {
            let (files, markers) = begun.into_iter().partition(|one| depth(one) == usize::MAX);
            let (markers, files) = tokio::join!(carry_out(markers), carry_out(files));
            return files.and(markers);
        }
        let mut first = Ok(());
        for group in deepest_first(begun, depth) {
            first = first.and(carry_out(group).await);
        }
        first
    }

    /// Carries out effects that do not depend on one another. Success also for those that
    /// somebody else took over. Goes on when the future is dropped: a request that is on its
    /// way is better seen through.
    pub(crate) async fn settle_group(
        self: &Arc<Self>,
        origin: Origin,
        effects: Vec<Effect>,
        session: SessionId,
    ) -> Result<()> {
        // The caller retries. Until then the effects are released, so that others can claim them.
        let no_retry = StoreRetry::new(None, Arc::clone(&self.entropy));
        let work = Arc::clone(self).carry_out(origin, self.begin(effects), session, no_retry);
        self.tasks.run_to_completion(work).await
    }

    /// Records the error of an effect and releases it. After an outage, this client keeps retrying
    /// its own effects in the background.
    async fn effect_failed(self: &Arc<Self>, mut work: Abandoned, origin: Origin, error: &FsError) {
        error.message().clone_into(&mut work.reason);
        let retry_later = error.is_outage() && !origin.taken_over;
        if error.kind() == ErrorKind::Unknown {
            // The metadata service did not respond, so the caller must not wait for it again.
            if retry_later {
                self.abandon(work);
            }
            return;
        }
        self.release(&work).await;
        if retry_later {
            self.finish_in_background(work);
        }
    }

    /// First what each effect has to do by itself, then the removals that are left, together.
    async fn carry_out(
        self: Arc<Self>,
        origin: Origin,
        effects: Vec<(Effect, RunningGuard)>,
        session: SessionId,
        retry: StoreRetry,
    ) -> Result<()> {
        let mut first = Ok(());
        let mut removals: HashMap<MountId, Vec<Removal>> = HashMap::new();
        let mut work = futures::stream::iter(effects)
            .map(|(effect, running)| {
                let (runner, retry) = (Arc::clone(&self), retry.clone());
                async move {
                    let mounted = match runner.mounts.mounted(effect.mount).await {
                        Ok(mounted) => mounted,
                        Err(error) => {
                            let work = Abandoned::effect(effect.id, session, Some(running));
                            runner.effect_failed(work, origin, &error).await;
                            return Err(error);
                        }
                    };
                    let settler = Settler {
                        mounted,
                        runner,
                        session,
                        origin,
                        effect: effect.id,
                        retry,
                        in_doubt: Mutex::new(None),
                        running: Mutex::new(Some(running)),
                    };
                    let left = settler.run(&effect).await?;
                    Ok(left.map(|object| Removal { settler, object }))
                }
            })
            .buffer_unordered(AT_ONCE);
        while let Some(done) = work.next().await {
            match done {
                Ok(None) => {}
                Ok(Some(removal)) => {
                    let mount = removal.settler.mounted.id();
                    removals.entry(mount).or_default().push(removal);
                }
                Err(error) => first = first.and(Err(error)),
            }
        }
        for removals in removals.into_values() {
            first = first.and(remove_together(removals).await);
        }
        first
    }
}

/// Whether a request to remove one version of an object may still be carried out, and what came of
/// it. Another version that stands there is left alone (P3).
fn answer_to_removal(result: Result<Deleted, UfsError>) -> (bool, Result<(), UfsError>) {
    match result {
        Ok(deleted) => (deleted.in_doubt, Ok(())),
        Err(error) if error.kind() == ErrorKind::Conflict => (error.in_doubt(), Ok(())),
        Err(error) => (error.in_doubt(), Err(error)),
    }
}

/// What is left of an effect: an object that goes, as long as it has this version.
struct Removal {
    settler: Settler,
    object: Source,
}

/// Removes objects of one mount by as few requests as its store allows, and ends their effects.
async fn remove_together(removals: Vec<Removal>) -> Result<()> {
    let Some(one) = removals.first() else {
        return Ok(());
    };
    let mounted = Arc::clone(&one.settler.mounted);
    let deadline = match one.settler.deadline(SMALL_REQUEST).await {
        Ok(deadline) => deadline,
        Err(error) => {
            for removal in &removals {
                removal.settler.report(&error).await;
            }
            return Err(error);
        }
    };
    let requests = removals.iter().map(|removal| DeleteRequest {
        key: removal.object.key.clone(),
        required: Some(removal.object.version.clone()),
    });
    let requests: Vec<_> = requests.collect();
    let mut removals: HashMap<UfsKey, Removal> = removals
        .into_iter()
        .map(|removal| (removal.object.key.clone(), removal))
        .collect();
    let requests = futures::stream::iter(requests).boxed();
    let mut ends = delete_many(&*mounted.ufs, requests, deadline)
        .filter_map(|DeleteResult { request, result }| {
            // It was sent no later than now.
            let removal = removals.remove(&request.key);
            std::future::ready(removal.map(|removal| (removal, result, Sent::now(deadline))))
        })
        .map(|(Removal { settler, object }, result, sent)| async move {
            let ended = settler.removed(&object, result, sent).await;
            settler.ended(ended).await
        })
        .buffer_unordered(AT_ONCE);
    let mut first = Ok(());
    while let Some(ended) = ends.next().await {
        first = first.and(ended);
    }
    first
}

/// How an effect came here.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Origin {
    /// Another executor may have died in the middle of anything.
    taken_over: bool,
    /// Somebody waits, and is told how it ends.
    pub(super) awaited: bool,
    /// The command that recorded the effect has not returned, and its caller receives any error.
    command_waits: bool,
    /// An operator has requested that the effect end, even if that undoes a rename.
    is_manual: bool,
}

impl Origin {
    /// It belongs to a command that waits for it.
    pub(crate) const NEW: Self = Self {
        taken_over: false,
        awaited: true,
        command_waits: true,
        is_manual: false,
    };
    /// It belongs to a command that has returned.
    pub(crate) const ACKNOWLEDGED: Self = Self {
        taken_over: false,
        awaited: false,
        command_waits: false,
        is_manual: false,
    };
    /// Whoever needs its name takes it over.
    pub(crate) const MET: Self = Self {
        taken_over: true,
        awaited: true,
        command_waits: false,
        is_manual: false,
    };
    /// `arustio fs pending --settle` takes it over.
    pub(crate) const MANUAL: Self = Self {
        is_manual: true,
        ..Self::MET
    };
    /// A daemon takes it over.
    pub(crate) const LEFT: Self = Self {
        taken_over: true,
        awaited: false,
        command_waits: false,
        is_manual: false,
    };
}

/// Whether directories exist by themselves, with or without a marker that anybody wrote.
fn directories_are_real(mounted: &OpenedMount) -> bool {
    mounted.ufs.describe().scheme == "file"
}

/// Where directories are real one can go only when nothing is in it any more. What is returned
/// together can go together.
pub(super) fn deepest_first<T>(
    all: impl IntoIterator<Item = T>,
    depth: impl Fn(&T) -> usize,
) -> impl Iterator<Item = Vec<T>> {
    let mut groups: BTreeMap<Reverse<usize>, Vec<T>> = BTreeMap::new();
    for one in all {
        groups.entry(Reverse(depth(&one))).or_default().push(one);
    }
    groups.into_values()
}

/// The same of the directory that an effect moves.
pub(super) fn depth_of(effect: &EffectKind) -> usize {
    match effect {
        EffectKind::Rename { from, .. } => depth_of_directory(from),
        _ => usize::MAX,
    }
}

/// How deep a directory lies; what is no directory comes before all of them.
fn depth_of_directory(key: &UfsKey) -> usize {
    match key.as_str().ends_with('/') {
        true => key.as_str().matches('/').count(),
        false => usize::MAX,
    }
}

struct Settler {
    runner: Arc<EffectRunner>,
    session: SessionId,
    mounted: Arc<OpenedMount>,
    origin: Origin,
    effect: EffectId,
    /// Cloned for each step.
    retry: StoreRetry,
    /// The last request that got no response, until it has expired.
    in_doubt: Mutex<Option<Sent>>,
    /// `None` once the effect is abandoned.
    running: Mutex<Option<RunningGuard>>,
}

/// What is to be removed of a tree, until something failed for the moment.
fn removals(sources: Vec<Source>, failed: Arc<AtomicBool>) -> BoxStream<'static, DeleteRequest> {
    let requests = sources.into_iter().map(|source| DeleteRequest {
        key: source.key,
        required: Some(source.version),
    });
    let goes_on = move |_: &DeleteRequest| !failed.load(Ordering::Relaxed);
    futures::stream::iter(requests.take_while(goes_on)).boxed()
}

/// Objects that the store will never remove, as long as nobody changes their protection.
#[derive(Debug, Default, Clone)]
struct Refused {
    count: u64,
    first: Option<FsError>,
}

impl Refused {
    fn add(&mut self, error: FsError) {
        self.count += 1;
        self.first.get_or_insert(error);
    }

    fn into_result(self) -> Result<()> {
        match self.first {
            None => Ok(()),
            Some(error) if self.count == 1 => Err(error),
            Some(error) => {
                let message = format!(
                    "{} objects stay; the first: {}",
                    self.count,
                    error.message()
                );
                Err(FsError::new(error.kind(), message))
            }
        }
    }
}

/// The directories at and below `prefix` that these objects lay in, the deepest first.
fn folders_of(files: &[DetachedFile], prefix: &UfsKey) -> Vec<UfsKey> {
    let mut folders = BTreeSet::new();
    for source in files.iter().filter_map(|file| file.source.as_ref()) {
        let mut rest = source.key.as_str();
        while let Some(slash) = rest.trim_end_matches('/').rfind('/') {
            rest = &rest[..=slash];
            if !rest.starts_with(prefix.as_str()) || !folders.insert(rest) {
                break;
            }
        }
    }
    // A directory sorts before what is in it.
    folders.into_iter().rev().map(UfsKey::new).collect()
}

impl Settler {
    /// Does everything but the removal of one object, which is returned.
    async fn run(&self, effect: &Effect) -> Result<Option<Source>> {
        let done = match &effect.kind {
            EffectKind::Delete { key, version } => Ok(Some(Source {
                key: key.clone(),
                version: version.clone(),
            })),
            EffectKind::DeleteTree { prefix, root } => {
                self.delete_tree(prefix, *root).await.map(|()| None)
            }
            EffectKind::PutMarker { key, write_id, .. } => {
                self.put_marker(key, *write_id).await.map(|()| None)
            }
            EffectKind::RenameTree(_) => self.rename_tree().await.map(|()| None),
            EffectKind::LostFile { .. } => Err(unexpected("executing an effect", effect).into()),
            EffectKind::Rename {
                from,
                version,
                to,
                expected,
                write_id,
                old_path,
                new_path,
                ..
            } => {
                let step = Move {
                    recorded: effect.recorded_time,
                    from,
                    version,
                    to,
                    expected: expected.as_ref(),
                    write_id: *write_id,
                    old_path,
                    new_path,
                };
                self.rename(&step).await
            }
        };
        self.ended(done).await
    }

    /// Says in the record of the effect what went wrong. Whoever was superseded has done his part.
    async fn ended<T: Default>(&self, done: Step<T>) -> Result<T> {
        match done {
            Ok(done) => Ok(done),
            Err(Stop::Superseded) => Ok(T::default()),
            Err(Stop::Deferred) => {
                self.runner.abandon(Abandoned {
                    reason: "waiting for a request that got no response to expire".to_owned(),
                    ..self.abandoned()
                });
                Ok(T::default())
            }
            Err(Stop::Failed(error)) => {
                self.report(&error).await;
                Err(error)
            }
        }
    }

    // ---- removing ----

    /// Ends an effect whose object was to be removed together with others.
    async fn removed(
        &self,
        object: &Source,
        mut result: Result<Deleted, UfsError>,
        mut sent: Sent,
    ) -> Step {
        let Source { key, version } = object;
        let mut retry = self.retry.clone();
        let removed = loop {
            let (unanswered, removed) = answer_to_removal(result);
            if unanswered {
                self.set_in_doubt(sent);
            }
            match removed.map_err(|error| self.failed(error)) {
                Err(error) if retry.backoff(&error).await => {}
                removed => break removed,
            }
            sent = Sent::now(self.deadline(SMALL_REQUEST).await?);
            let options = UfsDeleteOptions::new(Some(version.clone()), sent.deadline);
            result = self.mounted.ufs.delete(key, options).await;
        };
        let was_in_doubt = self.await_expiry_or_defer(key, removed.is_ok()).await?;
        let removed = match removed {
            Err(_) if was_in_doubt => self.remove(key, version).await,
            removed => removed.map_err(Stop::from),
        };
        // What the store refuses for good did not happen: the effect ends, and the next look finds
        // the object under its name.
        let refused = match removed {
            Err(Stop::Failed(error)) if error.advice() == RetryAdvice::Never => Err(error),
            removed => Ok(removed?),
        };
        self.finish(None).await?;
        Ok(refused?)
    }

    /// Removes one version of one object; another version is left alone.
    async fn remove(&self, key: &UfsKey, version: &ObjectVersion) -> Step {
        for _ in 0..MOST_ROUNDS {
            let deadline = self.deadline(SMALL_REQUEST).await?;
            let sent = Sent::now(deadline);
            let options = UfsDeleteOptions::new(Some(version.clone()), deadline);
            let deleted = self.mounted.ufs.delete(key, options).await;
            let (unanswered, removed) = answer_to_removal(deleted);
            if unanswered {
                self.wait_for_lease_expiry(sent, key).await?;
            }
            match removed {
                Err(_) if unanswered => {}
                removed => return removed.map_err(|error| self.failed(error).into()),
            }
        }
        Err(self.gave_up(key, "the store did not answer").into())
    }

    async fn delete_tree(&self, prefix: &UfsKey, root: InodeId) -> Step {
        let mut refused = Refused::default();
        loop {
            // What is finished is freed, so the next pages are always the first.
            let (files, incarnation) = self.detached(root).await?;
            // The directory itself comes last, and ends with the effect.
            let last_page = files.iter().any(|file| file.inode == root);
            let inodes: Vec<_> = files.iter().map(|file| file.inode).collect();
            let folders = folders_of(&files, prefix);
            let cached: Vec<_> = files
                .iter()
                .filter_map(|file| self.blocks_of(file, incarnation))
                .collect();
            let stored = files.into_iter().filter_map(|file| file.source);
            for some in deepest_first(stored, |source| depth_of_directory(&source.key)) {
                self.remove_all_with_retry(&some, &mut refused).await?;
            }
            self.runner.cache.filler.mark_obsolete(cached);
            self.remove_empty(folders).await?;
            if last_page {
                // Nobody will go on behind these names, and the service frees them in its own time.
                self.finish(None).await?;
                return Ok(refused.into_result()?);
            }
            for freed in inodes.chunks(TREE_PAGE) {
                let (effect, inodes) = (self.effect, freed.to_vec());
                self.record(Command::FreeDetached { effect, inodes })
                    .await?;
            }
        }
    }

    /// Directories that a store has made on the way to objects: they are no markers and have no
    /// record, but would be found by the next sync. One with content stays, whoever put it there;
    /// nothing is made below the prefix until the effect has ended.
    async fn remove_empty(&self, folders: Vec<UfsKey>) -> Result<()> {
        if !directories_are_real(&self.mounted) {
            return Ok(());
        }
        for key in folders {
            let deadline = self.deadline(SMALL_REQUEST).await?;
            let options = UfsDeleteOptions::new(None, deadline);
            let removed = self.mounted.ufs.delete(&key, options).await;
            removed.map_err(|error| self.failed(error))?;
        }
        Ok(())
    }

    /// The cached blocks of a removed file. Its content is the one of its status while it had a
    /// name; the cut, where no writer fixed it, was most likely the usual one.
    fn blocks_of(&self, file: &DetachedFile, incarnation: Incarnation) -> Option<BlockExtent> {
        let derived = |source: &Source| {
            let mount = &self.mounted.entry;
            let (key, identity) = (&source.key, &source.version.identity);
            let (id, generation) = (self.mounted.id(), mount.generation);
            ContentId::derived(incarnation, id, generation, key, identity, file.size)
        };
        let content = file.content.or_else(|| file.source.as_ref().map(derived));
        let size = file.block_size.unwrap_or_default();
        Some(BlockExtent::for_content(content?, size, file.size))
    }

    /// The first pages of a removed tree.
    async fn detached(&self, root: InodeId) -> Result<(Vec<DetachedFile>, Incarnation)> {
        let (mut all, mut after) = (Vec::new(), None);
        loop {
            let query = Query::Detached {
                root,
                after,
                limit: TREE_PAGE,
            };
            let metadata = &self.runner.metadata;
            let answer = metadata.ask(query, Consistency::Linearizable).await?;
            let QueryResponse::Detached {
                files,
                next,
                incarnation,
            } = answer
            else {
                return Err(unexpected("reading a removed tree", &answer));
            };
            all.extend(files);
            after = next;
            if after.is_none() || all.len() >= PAGES_AT_ONCE * TREE_PAGE {
                return Ok((all, incarnation));
            }
        }
    }

    async fn remove_all_with_retry(&self, sources: &[Source], refused: &mut Refused) -> Step {
        let (mut retry, refused_before) = (self.retry.clone(), refused.clone());
        loop {
            match self.remove_all(sources.to_vec(), refused).await {
                Err(Stop::Failed(error)) if retry.backoff(&error).await => {
                    refused.clone_from(&refused_before);
                }
                removed => return removed,
            }
        }
    }

    /// Removes many, and goes on past those that the store will never remove. Any other failure
    /// ends it, but only after every request that was sent has been answered or waited out: one
    /// that travels on could meet a newer object (P5).
    async fn remove_all(&self, sources: Vec<Source>, refused: &mut Refused) -> Step {
        let deadline = self.deadline(SMALL_REQUEST).await?;
        let failed = Arc::new(AtomicBool::new(false));
        let requests = removals(sources, Arc::clone(&failed));
        let mut last = Sent::now(deadline);
        let mut results = delete_many(&*self.mounted.ufs, requests, deadline);
        let mut open = None;
        let mut again = Vec::new();
        let mut first = Ok(());
        while let Some(DeleteResult { request, result }) = results.next().await {
            // Each request has the deadline for itself, from when it was sent.
            last.at = Instant::now();
            let (unanswered, removed) = answer_to_removal(result);
            if unanswered {
                open = Some(request.key.clone());
            }
            match removed {
                Ok(()) => {}
                Err(_) if unanswered => again.push(request),
                Err(error) if error.advice() == RetryAdvice::Never => {
                    refused.add(self.failed(error));
                }
                Err(error) => {
                    failed.store(true, Ordering::Relaxed);
                    first = first.and(Err(self.failed(error)));
                }
            }
        }
        if let Some(key) = open {
            self.wait_for_lease_expiry(last, &key).await?;
        }
        first?;
        for DeleteRequest { key, required } in again {
            if let Some(version) = required {
                self.remove(&key, &version).await?;
            }
        }
        Ok(())
    }

    // ---- markers ----

    async fn put_marker(&self, key: &UfsKey, write_id: WriteId) -> Step {
        let mut retry = self.retry.clone();
        for _ in 0..MOST_ROUNDS {
            let written = retry.run(|| self.send_marker(key, write_id)).await;
            let exists = written.as_ref().err().is_none_or(|error| {
                matches!(error.kind(), ErrorKind::AlreadyExists | ErrorKind::Conflict)
            });
            if !self.await_expiry_or_defer(key, exists).await? {
                match written {
                    Ok(version) => return self.finish(Some(version)).await,
                    Err(error) if !exists => return Err(error.into()),
                    Err(_) => {}
                }
            }
            if let Some(found) = retry.run(|| self.head(key)).await? {
                // A marker is a marker, whoever wrote it; bytes under it are not one.
                let marker = (found.size == 0).then_some(found.version);
                return self.finish(marker).await;
            }
        }
        Err(self.gave_up(key, "the store did not answer").into())
    }

    async fn send_marker(&self, key: &UfsKey, write_id: WriteId) -> Result<ObjectVersion> {
        let sent = Sent::now(self.deadline(SMALL_REQUEST).await?);
        let options = UfsWriteOptions::new(WriteMode::CreateOnly, write_id, sent.deadline);
        let result = self.mounted.ufs.write(key, Payload::default(), options);
        let result = result.await;
        if has_unanswered_attempt(&result) {
            self.set_in_doubt(sent);
        }
        Ok(result.map_err(|error| self.failed(error))?.version)
    }

    // ---- common ----

    /// How long a request may live that is sent now.
    async fn deadline(&self, most: Duration) -> Result<Duration> {
        self.runner.sessions.deadline(self.session, most).await
    }

    async fn finish(&self, marker: Option<ObjectVersion>) -> Step {
        let effect = self.effect;
        let finished = self.record(Command::FinishEffect { effect, marker });
        finished.await.map(drop)
    }

    async fn record(&self, command: Command) -> Step<Outcome> {
        let recorded = self.runner.retry_until_quiesced(self.session, command);
        match recorded.await? {
            Outcome::Superseded => Err(Stop::Superseded),
            Outcome::Rejected(refusal) => Err(FsError::from_rejection(refusal).into()),
            outcome => Ok(outcome),
        }
    }

    /// Records a request that got no response, right after the call that sent it has returned.
    fn set_in_doubt(&self, sent: Sent) {
        *self.in_doubt.lock() = Some(sent.closed());
    }

    /// Waits until the request in doubt has expired, and returns whether there was one.
    ///
    /// If a retry has `succeeded`, the caller need not wait, and the effect is deferred instead. A
    /// client without `store_timeout` always waits, because it may exit right after the operation.
    async fn await_expiry_or_defer(&self, key: &UfsKey, succeeded: bool) -> Step<bool> {
        let Some(sent) = *self.in_doubt.lock() else {
            return Ok(false);
        };
        if succeeded && self.retry.is_enabled() {
            return Err(Stop::Deferred);
        }
        self.wait_for_lease_expiry(sent, key).await?;
        Ok(true)
    }

    async fn wait_for_lease_expiry(&self, sent: Sent, key: &UfsKey) -> Result<()> {
        let owed = PendingOp::Effect(self.effect);
        let what = self.mounted.ufs.describe().location(key).to_string();
        let waited = self
            .runner
            .wait_for_lease_expiry(self.session, owed, sent.closed(), &what)
            .await;
        *self.in_doubt.lock() = None;
        waited
    }

    async fn head(&self, key: &UfsKey) -> Result<Option<ObjectEntry>> {
        let found = self.mounted.ufs.head(key).await;
        found.map_err(|error| self.failed(error))
    }

    fn failed(&self, error: UfsError) -> FsError {
        self.runner.mounts.store_failed(&self.mounted, error)
    }

    fn gave_up(&self, key: &UfsKey, why: &str) -> FsError {
        FsError::new(
            ErrorKind::Unavailable,
            format!(
                "{}: {why}; it stays recorded and will be tried again (see `arustio fs pending`)",
                self.mounted.ufs.describe().location(key)
            ),
        )
    }

    /// Gives the effect back, so that others need not wait until this client has gone, and says
    /// in its record what went wrong.
    async fn report(&self, error: &FsError) {
        let work = self.abandoned();
        self.runner.effect_failed(work, self.origin, error).await;
    }

    fn abandoned(&self) -> Abandoned {
        let running = self.running.lock().take();
        Abandoned {
            in_doubt: *self.in_doubt.lock(),
            ..Abandoned::effect(self.effect, self.session, running)
        }
    }
}
