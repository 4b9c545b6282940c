//! Determines from successive listings of the pending effects which of them have stalled.
//!
//! An effect that is queued has not stalled while the work in front of it advances. The copy of a
//! file is queued behind older effects of its mount, and takes turns with the other large copies of
//! its executor. Any other effect can also wait for newer ones: a directory for its batches, and a
//! delete for the other copies of its batch.
//!
//! The rule uses only the records of the metadata service, so it holds whichever client executes an
//! effect. Waiting clients and the leader's health check share it.

use std::collections::{HashMap, HashSet};
use std::time::Duration;

use arustio_types::meta::effect::{Effect, EffectKind, ObjectRename};
use arustio_types::{EffectId, MountId};
use tokio::time::Instant;

/// The time at which each pending effect last made progress.
#[derive(Debug, Default)]
pub struct EffectProgress(HashMap<EffectId, Observation>);

#[derive(Debug)]
struct Observation {
    mount: MountId,
    /// The name of the effect's kind, which changes when a rename has finished its copy.
    step: &'static str,
    /// The bytes that a file has copied, or the objects that a directory has started to move. A
    /// copy that is restarted goes back to zero.
    done: u64,
    progressed_at: Instant,
}

impl EffectProgress {
    /// Records that `effects` are pending at `now`, and that all others have finished.
    pub fn observe(&mut self, effects: &[Effect], now: Instant) {
        let mut previous = std::mem::take(&mut self.0);
        let mut oldest_advanced: HashMap<MountId, EffectId> = HashMap::new();
        let mut record_advance = |mount, id: EffectId| {
            let oldest = oldest_advanced.entry(mount).or_insert(id);
            *oldest = id.min(*oldest);
        };
        let mut copying_executors = HashSet::new();
        for effect in effects {
            let known = previous.remove(&effect.id);
            let observation = Observation {
                mount: effect.mount,
                step: effect.kind.name(),
                done: match &effect.kind {
                    EffectKind::Rename(ObjectRename { progress, .. }) => progress.copied,
                    EffectKind::RenameTree(tree) => tree.moved,
                    _ => 0,
                },
                progressed_at: known.as_ref().map_or(now, |known| known.progressed_at),
            };
            if known.is_some_and(|it| it.step != observation.step || it.done < observation.done) {
                record_advance(effect.mount, effect.id);
                if matches!(effect.kind, EffectKind::Rename(_)) {
                    copying_executors.insert((effect.mount, effect.executor));
                }
            }
            self.0.insert(effect.id, observation);
        }
        for (id, finished) in previous {
            record_advance(finished.mount, id);
        }
        for effect in effects {
            let takes_turns = effect.last_error.is_none()
                && copying_executors.contains(&(effect.mount, effect.executor));
            let is_in_front =
                |oldest: &EffectId| *oldest <= effect.id || can_wait_for_newer(effect);
            if (takes_turns || oldest_advanced.get(&effect.mount).is_some_and(is_in_front))
                && let Some(observation) = self.0.get_mut(&effect.id)
            {
                observation.progressed_at = now;
            }
        }
    }

    /// Returns when `effect` last made progress or was first observed, if it is still pending.
    pub(super) fn progressed_at(&self, effect: EffectId) -> Option<Instant> {
        self.0.get(&effect).map(|it| it.progressed_at)
    }

    /// Returns whether `effect` has been observed for at least `timeout` without progress.
    pub fn is_stalled(&self, effect: EffectId, timeout: Duration, now: Instant) -> bool {
        let observation = self.0.get(&effect);
        observation.is_some_and(|it| now.duration_since(it.progressed_at) >= timeout)
    }
}

fn can_wait_for_newer(effect: &Effect) -> bool {
    match &effect.kind {
        EffectKind::RenameTree(_) => true,
        EffectKind::Rename(rename) => rename.is_marker(),
        _ => effect.last_error.is_none(),
    }
}

#[cfg(test)]
pub(super) mod tests {
    use arustio_types::meta::effect::{MoveProgress, TreeRename};
    use arustio_types::{FsPath, InodeId, LogIndex, ObjectVersion, SessionId, UfsKey, WriteId};

    use super::*;

    const TIMEOUT: Duration = Duration::from_secs(120);

    pub(in crate::effects) fn effect(id: u64, kind: EffectKind) -> Effect {
        Effect {
            id: EffectId::new(id),
            mount: MountId::new(1),
            kind,
            executor: SessionId::new(1),
            in_doubt_until: 0,
            recorded_at: LogIndex::new(id),
            recorded_time: 0,
            last_error: None,
            held: false,
        }
    }

    pub(in crate::effects) fn path(key: &str) -> FsPath {
        FsPath::new(&format!("/data/{}", key.trim_end_matches('/'))).unwrap()
    }

    pub(in crate::effects) fn copy(id: u64, from: &str, to: &str) -> Effect {
        partial_copy(id, from, to, 0)
    }

    fn partial_copy(id: u64, from: &str, to: &str, copied: u64) -> Effect {
        let kind = EffectKind::Rename(ObjectRename {
            progress: MoveProgress {
                copied,
                ..MoveProgress::new(100 << 30)
            },
            from: UfsKey::new(from),
            version: ObjectVersion::new("v"),
            to: UfsKey::new(to),
            expected: None,
            write_id: WriteId::new(1),
            inode: InodeId::new(id),
            old_path: path(from),
            new_path: path(to),
        });
        effect(id, kind)
    }

    pub(in crate::effects) fn tree(id: u64, from: &str, to: &str, moved: u64) -> Effect {
        let tree = TreeRename {
            from: UfsKey::new(from),
            to: UfsKey::new(to),
            root: InodeId::new(id),
            write_id: WriteId::new(1),
            old_path: path(from),
            new_path: path(to),
            after: None,
            moved,
            queued: false,
        };
        effect(id, EffectKind::RenameTree(tree))
    }

    /// Observes `listing(minute)` once a minute for an hour, and returns the stalled IDs.
    fn stalled_after_an_hour(listing: impl Fn(u64) -> Vec<Effect>) -> Vec<u64> {
        let start = Instant::now();
        let at = |minute: u64| start + Duration::from_secs(60 * minute);
        let mut progress = EffectProgress::default();
        for minute in 0..=60 {
            progress.observe(&listing(minute), at(minute));
        }
        let ids = listing(60).into_iter().map(|effect| effect.id);
        let stalled = ids.filter(|id| progress.is_stalled(*id, TIMEOUT, at(60)));
        stalled.map(EffectId::get).collect()
    }

    #[test]
    fn a_move_that_advances_and_the_moves_behind_it_never_stall() {
        let batches = |minute| vec![tree(1, "a/", "b/", minute), copy(2, "c", "d")];
        assert_eq!(stalled_after_an_hour(batches), [0; 0]);
        let one_batch = |minute| {
            let copies = (2 + minute..100).map(|id| copy(id, "a/f", "b/f"));
            copies.chain([tree(1, "a/", "b/", 98)]).collect()
        };
        assert_eq!(stalled_after_an_hour(one_batch), [0; 0]);
        let parts = |minute| vec![copy(1, "a", "b"), partial_copy(2, "c", "d", minute)];
        assert_eq!(stalled_after_an_hour(parts), [0; 0]);
    }

    #[test]
    fn neither_retries_nor_newer_moves_hide_a_stalled_copy() {
        let listing = |minute| {
            let retried = Effect {
                executor: SessionId::new(minute),
                in_doubt_until: minute,
                last_error: Some(format!("attempt {minute}")),
                ..copy(1, "a", "b")
            };
            let large = partial_copy(2, "e", "f", minute);
            vec![retried, large, copy(3 + minute, "c", "d")]
        };
        assert_eq!(stalled_after_an_hour(listing), [1]);
    }
}
