//! Tracks the effects of the renames that this client has acknowledged before their objects moved.

use std::collections::{BTreeMap, BTreeSet};

use arustio_client_core::error::{FsError, Result};
use arustio_types::meta::effect::{Effect, EffectKind, ObjectRename, TreeRename};
use arustio_types::{EffectId, ErrorKind, FsPath, MountId, UfsKey};
use parking_lot::Mutex;

/// The renames whose objects may still be moving, by the ID of their first effect.
#[derive(Debug, Default)]
pub(super) struct Moves(Mutex<BTreeMap<EffectId, Move>>);

#[derive(Debug)]
struct Move {
    mount: MountId,
    to: FsPath,
    /// The effects that are not known to have finished.
    effects: BTreeSet<EffectId>,
    /// The effect of a large directory, while it may still add effects for its objects.
    tree: Option<(EffectId, TreeRename)>,
    /// Reports of lost files up to this ID are older than the move, or were already noticed.
    last_report: EffectId,
    /// The highest ID of an effect in the mount that an operator has undone.
    last_undone: EffectId,
    /// Why the move may not have reached the store, until a waiting caller is notified.
    failure: Option<FsError>,
}

impl Moves {
    /// Records the `effects` of a rename to `to` that returns before they are executed.
    pub(super) fn add(&self, to: &FsPath, effects: &[Effect]) {
        let Some(first) = effects.first() else { return };
        let tree = effects.iter().find_map(|effect| match &effect.kind {
            EffectKind::RenameTree(tree) => Some((effect.id, tree.clone())),
            _ => None,
        });
        let added = Move {
            mount: first.mount,
            to: to.clone(),
            effects: effects.iter().map(|effect| effect.id).collect(),
            tree,
            last_report: first.id,
            last_undone: EffectId::new(0),
            failure: None,
        };
        self.0.lock().insert(first.id, added);
    }

    /// Returns the number of renames that are not known to have reached the store.
    pub(super) fn count(&self) -> usize {
        self.0.lock().len()
    }

    /// Returns the moves that put objects at or below `directory`.
    pub(super) fn affecting(&self, directory: &FsPath) -> Vec<EffectId> {
        let moves = self.0.lock();
        let affects = |to: &FsPath| to.starts_with(directory) || directory.starts_with(to);
        let affecting = moves.iter().filter(|(_, it)| affects(&it.to));
        affecting.map(|(id, _)| *id).collect()
    }

    pub(super) fn all_effects(&self) -> BTreeSet<EffectId> {
        let moves = self.0.lock();
        let effects = moves.values().flat_map(|it| &it.effects);
        effects.copied().collect()
    }

    /// Returns the unfinished effects of the moves `awaited`. Fails once for each move that has lost
    /// a file, or whose result is unknown.
    pub(super) fn remaining_effects(&self, awaited: &[EffectId]) -> Result<BTreeSet<EffectId>> {
        let mut moves = self.0.lock();
        let mut remaining = BTreeSet::new();
        for id in awaited {
            let Some(awaited) = moves.get_mut(id) else {
                continue;
            };
            if let Some(error) = awaited.failure.take() {
                return Err(error);
            }
            remaining.extend(&awaited.effects);
        }
        Ok(remaining)
    }

    /// Returns the mounts that have unfinished moves.
    pub(super) fn mounts(&self) -> BTreeSet<MountId> {
        let moves = self.0.lock();
        let unfinished = moves.values().filter(|it| !it.effects.is_empty());
        unfinished.map(|it| it.mount).collect()
    }

    /// Stops tracking the moves in `mount`, whose effects this client can no longer list because of
    /// `cause`.
    pub(super) fn set_unknown(&self, mount: MountId, cause: &FsError) {
        let message = format!(
            "the objects of a rename may not have moved, because {}; check the store",
            cause.message()
        );
        for it in self.0.lock().values_mut() {
            if it.mount == mount && !it.effects.is_empty() {
                it.effects.clear();
                it.tree = None;
                it.failure = Some(FsError::on(cause.kind(), &it.to, &message));
            }
        }
    }

    /// Records that any effect in `mount` up to `last_undone` may have been undone.
    pub(super) fn set_undone(&self, mount: MountId, last_undone: EffectId) {
        for it in self.0.lock().values_mut().filter(|it| it.mount == mount) {
            it.last_undone = it.last_undone.max(last_undone);
        }
    }

    /// Applies a listing of all `pending` effects. `known` has the effects that had been added
    /// before the listing started, which are the only ones that it can prove to be finished.
    pub(super) fn update(&self, known: &BTreeSet<EffectId>, pending: &[Effect]) {
        let mut finished = known.clone();
        for effect in pending {
            finished.remove(&effect.id);
        }
        let is_report = |effect: &&Effect| matches!(effect.kind, EffectKind::LostFile { .. });
        let reports: Vec<_> = pending.iter().filter(is_report).collect();
        self.0.lock().retain(|_, it| {
            if let Some((id, tree)) = &it.tree {
                let is_batch = |effect: &&Effect| {
                    effect.mount == it.mount && effect.id > *id && belongs_to(&effect.kind, tree)
                };
                let batch = pending.iter().filter(is_batch);
                it.effects.extend(batch.map(|effect| effect.id));
            }
            let mut maybe_undone = it.effects.range(..=it.last_undone);
            if maybe_undone.any(|id| finished.contains(id)) {
                let message = "an operator has undone this rename, or a later one in its mount; \
                               check which name the files have";
                it.failure = Some(FsError::on(ErrorKind::Conflict, &it.to, message));
            }
            it.tree.take_if(|(id, _)| finished.contains(id));
            it.effects.retain(|id| !finished.contains(id));
            for report in &reports {
                if let EffectKind::LostFile { new_path, .. } = &report.kind
                    && report.id > it.last_report
                    && new_path.starts_with(&it.to)
                {
                    it.last_report = report.id;
                    let message = "its object was replaced or deleted in the store before it could \
                                   be moved; write the file again (see `arustio fs pending`)";
                    it.failure = Some(FsError::on(ErrorKind::Conflict, new_path, message));
                }
            }
            !it.effects.is_empty() || it.failure.is_some()
        });
    }
}

/// Returns whether `kind` copies or deletes an object that `tree` moves.
fn belongs_to(kind: &EffectKind, tree: &TreeRename) -> bool {
    let is_under = |key: &UfsKey, prefix: &UfsKey| key.as_str().starts_with(prefix.as_str());
    match kind {
        EffectKind::Rename(ObjectRename { from, to, .. }) => {
            is_under(from, &tree.from) && is_under(to, &tree.to)
        }
        EffectKind::Delete { key, .. } => is_under(key, &tree.from),
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use super::super::progress::tests::{copy, effect, path, tree};
    use super::*;

    fn remaining(moves: &Moves, pending: &[Effect]) -> Result<Vec<u64>> {
        moves.update(&moves.all_effects(), pending);
        let remaining = moves.remaining_effects(&moves.affecting(&FsPath::root()))?;
        Ok(remaining.into_iter().map(EffectId::get).collect())
    }

    #[test]
    fn a_large_directory_is_moving_until_its_last_batch_has_finished() {
        let moves = Moves::default();
        moves.add(&path("b"), &[tree(1, "a/", "b/", 0)]);
        let unrelated = copy(3, "b/x", "b/y");
        let last_batch = [copy(2, "a/f", "b/f"), unrelated.clone()];
        assert_eq!(remaining(&moves, &last_batch).unwrap(), [2]);
        let later = [unrelated, copy(4, "a/g", "b/g")];
        assert_eq!(remaining(&moves, &later).unwrap(), [0; 0]);
        assert_eq!(moves.count(), 0);
    }

    #[test]
    fn a_listing_does_not_finish_a_move_that_started_after_it() {
        let moves = Moves::default();
        let known = moves.all_effects();
        moves.add(&path("b"), &[copy(1, "a", "b")]);
        moves.update(&known, &[]);
        assert_eq!(moves.count(), 1);
    }

    #[test]
    fn an_undo_fails_its_directory_but_no_later_move() {
        let moves = Moves::default();
        let directory = tree(1, "a/", "b/", 0);
        let mount = directory.mount;
        moves.add(&path("b"), &[directory]);
        moves.add(&path("d"), &[copy(3, "c", "d")]);
        // The directory's batch was added and undone between two listings.
        moves.set_undone(mount, EffectId::new(2));
        assert_eq!(remaining(&moves, &[]).unwrap_err().path(), Some("/data/b"));
        assert_eq!(remaining(&moves, &[]).unwrap(), [0; 0]);
    }

    #[test]
    fn a_lost_file_is_reported_once() {
        let moves = Moves::default();
        moves.add(&path("b"), &[copy(1, "a", "b")]);
        let lost = EffectKind::LostFile {
            old_path: path("a"),
            new_path: path("b"),
            others: 0,
        };
        let pending = [effect(2, lost)];
        let error = remaining(&moves, &pending).unwrap_err();
        assert_eq!(error.path(), Some("/data/b"));
        assert_eq!(remaining(&moves, &pending).unwrap(), [0; 0]);
    }
}
