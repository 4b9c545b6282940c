//! Generates the replicated timestamps that the leader attaches to proposals.

use std::time::Duration;

use raft::eraftpb::{Entry, EntryType};

use crate::consensus::codec::{self, Payload};
use crate::consensus::log::RaftLog;
use crate::error::FatalError;
use crate::state_machine::{Applied, ReplicatedTime};

/// Tracks the cluster's logical clock, which provides the timestamps of log entries. The clock's
/// value is the newest timestamp that this member has seen. While the member is the leader, it
/// advances that value with its own monotonic clock.
#[derive(Debug)]
pub(super) struct Timestamps {
    /// The newest timestamp in the log or the state.
    newest: ReplicatedTime,
    /// The timestamp of the last committed entry that was handed to the state machine.
    applied: ReplicatedTime,
    /// The starting point from which this member computes timestamps as leader. Holds the term, the
    /// monotonic clock reading and the newest timestamp, all recorded at the member's first
    /// proposal in that term.
    leader_epoch: Option<(u64, Duration, ReplicatedTime)>,
}

impl Timestamps {
    pub(super) fn open(log: &RaftLog, applied: Applied) -> Result<Self, FatalError> {
        let mut timestamps = Self {
            newest: applied.time,
            applied: applied.time,
            leader_epoch: None,
        };
        log.visit_after(applied.position.index.get(), &mut |entry| {
            timestamps.observe(entry)
        })?;
        Ok(timestamps)
    }

    pub(super) fn observe(&mut self, entry: &Entry) -> Result<(), FatalError> {
        if entry.entry_type != EntryType::EntryNormal as i32 {
            return Ok(());
        }
        if let Payload::Command(time, _) = codec::decode_payload(&entry.data)? {
            self.newest = self.newest.max(time);
        }
        Ok(())
    }

    pub(super) fn next(&mut self, term: u64, now: Duration) -> ReplicatedTime {
        let (start, base) = match self.leader_epoch {
            Some((epoch_term, start, base)) if epoch_term == term => (start, base),
            _ => {
                self.leader_epoch = Some((term, now, self.newest));
                (now, self.newest)
            }
        };
        let advance = u64::try_from(now.saturating_sub(start).as_millis()).unwrap_or(u64::MAX);
        let time = ReplicatedTime::from_millis(base.millis().saturating_add(advance));
        self.newest = self.newest.max(time);
        self.newest
    }

    /// Advances this member's copy of the cluster's logical clock to `time`, the time of a snapshot
    /// that was just installed.
    pub(super) fn installed(&mut self, time: ReplicatedTime) {
        self.newest = self.newest.max(time);
        self.applied = self.applied.max(time);
    }

    pub(super) fn apply(&mut self, stamp: Option<ReplicatedTime>) -> ReplicatedTime {
        self.applied = self.applied.max(stamp.unwrap_or_default());
        self.applied
    }
}
