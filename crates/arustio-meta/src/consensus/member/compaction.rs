//! Decides when to compact the Raft log and how many entries to remove.
//!
//! Entries are retained for lagging members up to a size limit, beyond which those members are sent
//! a snapshot. A member that was sent a snapshot needs every entry after it, however many
//! accumulate while the snapshot is transferred and installed. Removing them would require another
//! snapshot, and then another. So they are retained as long as that member responds and the disk
//! has free space.

use std::cmp;
use std::collections::BTreeMap;

use arustio_types::{LogIndex, NodeId};

use super::Member;
use crate::error::FatalError;
use crate::state_machine::StateMachine;
use crate::store::RaftRole;

/// How large the log may grow to retain entries for lagging members, as a multiple of
/// `compact_after`.
const MAX_LOG_GROWTH_FACTOR: u64 = 4;
/// Number of election timeouts for which entries are retained for an unresponsive member that was
/// sent a snapshot. The member may be busy installing it.
const MAX_SILENT_ELECTION_TIMEOUTS: u32 = 100;

/// The Raft log compaction in progress, and the lagging members for which entries must be retained.
#[derive(Debug, Default)]
pub(super) struct Compaction {
    /// Index up to which the log will be compacted once the background sync of the state finishes.
    up_to: Option<LogIndex>,
    /// Members that were sent a snapshot and have not caught up yet.
    catching_up: BTreeMap<NodeId, CatchingUp>,
}

#[derive(Debug)]
struct CatchingUp {
    /// Index of the last entry that the member has, or will have once the snapshot arrives.
    last_index: LogIndex,
    /// Number of consecutive ticks for which the member has been inactive.
    silent_ticks: u32,
}

impl Compaction {
    /// Records that a snapshot at `last_index` is being sent to `member`, so that later entries are
    /// retained.
    pub(super) fn track_catch_up(&mut self, member: NodeId, last_index: LogIndex) {
        let catching_up = CatchingUp {
            last_index,
            silent_ticks: 0,
        };
        self.catching_up.insert(member, catching_up);
    }
}

impl<S: StateMachine> Member<S> {
    /// Compacts the log once it exceeds `compact_after`. The state is synced in the background
    /// first, and the entries are removed when that sync finishes.
    pub(super) fn compact(&mut self) -> Result<(), FatalError> {
        self.finish_compaction()?;
        let (first, _, bytes) = self.peer.log_range();
        if self.compaction.up_to.is_some() || bytes < self.config.tuning.compact_after.get() {
            return Ok(());
        }
        let up_to = self.compactable_index();
        // Each compaction costs a sync, so skip small ones.
        if up_to.get() < first.get() + cmp::max(self.config.tuning.compact_keep, 1) {
            return Ok(());
        }
        tracing::debug!(applied = %self.applied, %up_to, "compacting the Raft log");
        match self.snapshots.preparer.start_sync() {
            Ok(()) => self.compaction.up_to = Some(up_to),
            Err(error) => tracing::warn!("postponed log compaction: {error}"),
        }
        self.finish_compaction()
    }

    /// Removes the compacted entries if the background sync of the state has finished.
    fn finish_compaction(&mut self) -> Result<(), FatalError> {
        let Some(synced) = self.snapshots.preparer.take_sync_result() else {
            return Ok(());
        };
        synced?;
        let Some(up_to) = self.compaction.up_to.take() else {
            return Ok(());
        };
        // A member may have come to need more entries since the sync started.
        self.peer.compact(cmp::min(up_to, self.compactable_index()))
    }

    /// Returns the highest index up to which the log can be compacted.
    fn compactable_index(&self) -> LogIndex {
        let kept = self.config.tuning.compact_keep;
        let applied = LogIndex::new(self.applied.get().saturating_sub(kept));
        if self.free_space < self.config.reserve.get() {
            return applied;
        }
        let (_, _, bytes) = self.peer.log_range();
        let can_wait = bytes
            < self
                .config
                .tuning
                .compact_after
                .get()
                .saturating_mul(MAX_LOG_GROWTH_FACTOR);
        let others = self.peer.progress().into_iter();
        let lagging = others.filter(|other| can_wait && other.active && !other.snapshot);
        let matched = lagging.map(|other| other.matched);
        let catching_up = self
            .compaction
            .catching_up
            .values()
            .map(|member| member.last_index);
        let needed = matched.chain(catching_up).chain(self.snapshots.in_use());
        needed.fold(applied, cmp::min)
    }

    /// Updates the progress of members that were sent a snapshot, and stops tracking those that
    /// have caught up, were removed or stayed silent for too long. Called on every tick.
    pub(super) fn update_catch_up_progress(&mut self) {
        if self.compaction.catching_up.is_empty() {
            return;
        }
        let is_leader = self.peer.status().role == RaftRole::Leader;
        let progress = self.peer.progress();
        let (_, last, _) = self.peer.log_range();
        let keep = self.config.tuning.compact_keep;
        let max_silent_ticks = self
            .config
            .election_ticks()
            .saturating_mul(MAX_SILENT_ELECTION_TIMEOUTS);
        self.compaction.catching_up.retain(|id, member| {
            let known = progress.iter().find(|other| other.id == *id);
            match known.filter(|other| other.active) {
                Some(other) => {
                    member.silent_ticks = 0;
                    member.last_index = cmp::max(member.last_index, other.matched);
                    other.snapshot || last.get().saturating_sub(other.matched.get()) > keep
                }
                None => {
                    member.silent_ticks += 1;
                    let removed = is_leader && known.is_none();
                    !removed && member.silent_ticks <= max_silent_ticks
                }
            }
        });
    }
}
