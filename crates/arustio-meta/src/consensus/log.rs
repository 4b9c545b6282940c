//! Stores the Raft log, the hard state and this member's identity in the log engine.
//!
//! Entries are in the `log` column family, keyed by index; everything else is in `meta`. Each call
//! to [`RaftLog::append`] writes one batch. The newest entries are also cached in memory until
//! they are applied, because raft-rs reads each entry again when it is committed. Log compaction
//! removes entries that the state machine has made durable. The position of the last removed entry
//! is kept, because raft-rs compares terms against it.
//!
//! The log of a new group starts *after* index 1 of term 1, as if that entry had been compacted, so
//! the initial membership needs no entry of its own. The log of a member that joins later starts at
//! index 0. Such a member therefore always needs a snapshot first, and learns the membership from
//! it.
//!
//! Before a snapshot replaces the state, an installation marker is written here; see `snapshot`.

use std::cell::Cell;
use std::cmp;
use std::collections::VecDeque;
use std::ops::ControlFlow;
use std::sync::Arc;

use arustio_types::{LogIndex, NodeId};
use raft::eraftpb::{Entry, HardState, Snapshot, SnapshotMetadata};
use raft::{GetEntriesContext, RaftState, Storage, StorageError};

use crate::consensus::membership::Membership;
use crate::consensus::{MemberIdentity, codec};
use crate::engine::{Batch, Durability, EngineError, Family, KvEngine, KvEngineExt as _, Scan};
use crate::error::FatalError;
use crate::state_machine::LogPosition;

const IDENTITY: &[u8] = b"identity";
const HARD_STATE: &[u8] = b"hard_state";
const MEMBERS: &[u8] = b"members";
const TRUNCATED: &[u8] = b"truncated";
const INSTALLING: &[u8] = b"installing";

/// The starting position (index 1, term 1) of a new Raft group's log. The first real entry follows
/// it, as if the entry at this position had been compacted.
pub(crate) const START: LogPosition = LogPosition::new(1, 1);

/// Reads the member identity stored in a log engine. Returns `None` if the engine is empty.
pub fn read_identity(engine: &dyn KvEngine) -> Result<Option<MemberIdentity>, FatalError> {
    let bytes = engine.get(Family::Meta, IDENTITY)?;
    bytes.as_deref().map(codec::decode_identity).transpose()
}

/// Returns the commit index stored in a log engine, or 0 if the engine is empty. A tool that reads
/// the state engine directly can use it to determine whether that state is behind the log.
pub fn committed(log: &dyn KvEngine) -> Result<LogIndex, FatalError> {
    let bytes = log.get(Family::Meta, HARD_STATE)?;
    let state = bytes.as_deref().map(codec::decode_hard_state).transpose()?;
    Ok(LogIndex::new(state.unwrap_or_default().commit))
}

/// The persistent Raft log of one member.
#[derive(Debug)]
pub(crate) struct RaftLog {
    engine: Arc<dyn KvEngine>,
    hard_state: HardState,
    /// The Raft group's membership at the start of the log, unless `set_members` has replaced it
    /// with a newer one.
    members: Membership,
    truncated: LogPosition,
    last: LogPosition,
    tail: TailCache,
    /// Approximate total size of the entries, in bytes.
    bytes: u64,
    /// Position and membership of the snapshot that is ready to be sent to other members.
    offered_snapshot: Option<(LogPosition, Membership)>,
    /// Whether raft-rs requested a snapshot when no suitable one was available.
    snapshot_requested: Cell<bool>,
}

impl RaftLog {
    /// Opens the log, or creates it if the engine is empty. A new log bootstraps a group of
    /// `initial_members`; if that has no voters, the member will join an existing group.
    pub(crate) fn open(
        engine: Arc<dyn KvEngine>,
        identity: MemberIdentity,
        initial_members: &Membership,
        cache_bytes: usize,
    ) -> Result<Self, FatalError> {
        match read_identity(engine.as_ref())? {
            None => {
                let start = if initial_members.voters.is_empty() {
                    LogPosition::default()
                } else {
                    START
                };
                bootstrap(engine.as_ref(), identity, initial_members, start)?;
            }
            Some(found) if found == identity => {}
            Some(found) => {
                return Err(FatalError::WrongIdentity {
                    member: identity.member,
                    cluster: identity.cluster,
                    found_member: found.member,
                    found_cluster: found.cluster,
                });
            }
        }
        let read = |what, key: &[u8]| {
            let value = engine.get(Family::Meta, key)?;
            value.ok_or_else(|| codec::corrupt(what, "the record is missing"))
        };
        let hard_state = codec::decode_hard_state(&read("the hard state", HARD_STATE)?)?;
        let members = Membership::decode(&read("the membership", MEMBERS)?)?;
        let truncated = codec::decode_position(&read("the log's start position", TRUNCATED)?)?;
        let mut log = Self {
            engine,
            hard_state,
            members,
            truncated,
            last: truncated,
            tail: TailCache::new(cache_bytes),
            bytes: 0,
            offered_snapshot: None,
            snapshot_requested: Cell::new(false),
        };
        log.load_tail()?;
        Ok(log)
    }

    /// Recovers from a crash during a snapshot installation. If the `applied` index shows that the
    /// snapshot has already replaced the state, this completes the installation. Otherwise it
    /// deletes the installation marker from the log.
    pub(crate) fn recover_installation(&mut self, applied: LogIndex) -> Result<(), FatalError> {
        let Some(marker) = self.engine.get(Family::Meta, INSTALLING)? else {
            return Ok(());
        };
        let (position, members) = codec::decode_installation(&marker)?;
        if applied >= position.index {
            return self.reset_to_snapshot(position, members, None);
        }
        let mut batch = Batch::new();
        batch.delete(Family::Meta, INSTALLING);
        self.engine.write(batch, Durability::Synced)?;
        Ok(())
    }

    /// Durably records that the state is about to be replaced by the snapshot at `position`.
    pub(crate) fn begin_installation(
        &self,
        position: LogPosition,
        members: &Membership,
    ) -> Result<(), FatalError> {
        let mut batch = Batch::new();
        let marker = codec::encode_installation(position, members);
        batch.put(Family::Meta, INSTALLING, marker);
        self.engine.write(batch, Durability::Synced)?;
        Ok(())
    }

    /// Discards all entries and restarts the log after `position`, where a snapshot was installed.
    /// Keeps this member's term and vote.
    pub(crate) fn reset_to_snapshot(
        &mut self,
        position: LogPosition,
        members: Membership,
        hard_state: Option<&HardState>,
    ) -> Result<(), FatalError> {
        let mut state = hard_state.unwrap_or(&self.hard_state).clone();
        // Do not store the round's commit index, which may be higher. Those entries are written
        // next, and a crash in between must not leave the commit index beyond the end of the log.
        state.commit = position.index.get();
        let mut batch = Batch::new();
        batch.delete_range(Family::Log, key(0), key(u64::MAX));
        batch.put(Family::Meta, TRUNCATED, codec::encode_position(position));
        batch.put(Family::Meta, MEMBERS, members.encode());
        batch.put(Family::Meta, HARD_STATE, codec::encode_hard_state(&state));
        batch.delete(Family::Meta, INSTALLING);
        self.engine.write(batch, Durability::Synced)?;
        self.hard_state = state;
        self.members = members;
        self.truncated = position;
        self.last = position;
        self.tail = TailCache::new(self.tail.limit);
        self.bytes = 0;
        self.offered_snapshot = None;
        Ok(())
    }

    /// Returns the membership with which raft-rs starts.
    pub(crate) fn members(&self) -> &Membership {
        &self.members
    }

    /// Replaces the startup membership with the state machine's, which is current as of the applied
    /// position.
    pub(crate) fn set_members(&mut self, members: Membership) {
        self.members = members;
    }

    /// Returns the free space on the log engine's disk, in bytes.
    pub(crate) fn free_space(&self) -> Result<u64, EngineError> {
        self.engine.free_space()
    }

    /// Returns the approximate total size of the entries, in bytes.
    pub(crate) fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Sets the snapshot that raft-rs can send to other members. `None` withdraws it.
    pub(crate) fn offer_snapshot(&mut self, snapshot: Option<(LogPosition, Membership)>) {
        self.offered_snapshot = snapshot;
    }

    /// Returns `true` if, since the last call, raft-rs has requested a snapshot when none was
    /// available. Clears that flag.
    pub(crate) fn take_snapshot_request(&self) -> bool {
        self.snapshot_requested.take()
    }

    /// Loads the newest entries into the cache and checks that their indexes are consecutive.
    fn load_tail(&mut self) -> Result<(), FatalError> {
        let mut newest: Vec<Entry> = Vec::new();
        let mut bytes = 0;
        let start = key(self.truncated.index.get() + 1);
        let scan = Scan::range(&start, None).backward();
        let limit = self.tail.limit;
        self.engine.try_scan(Family::Log, scan, |key, value| {
            let entry = entry_at(key, value)?;
            bytes += size(&entry);
            newest.push(entry);
            Ok::<_, FatalError>(if bytes >= limit {
                ControlFlow::Break(())
            } else {
                ControlFlow::Continue(())
            })
        })?;
        newest.reverse();
        for pair in newest.windows(2) {
            if pair[0].index + 1 != pair[1].index {
                return Err(missing_entry(pair[0].index + 1));
            }
        }
        if let Some(first) = newest.first()
            && bytes < limit
            && first.index != self.truncated.index.get() + 1
        {
            return Err(missing_entry(self.truncated.index.get() + 1));
        }
        if let Some(last) = newest.last() {
            self.last = position(last);
            let entries = self.last.index.get() - self.truncated.index.get();
            self.bytes = entries.saturating_mul(bytes as u64 / newest.len() as u64);
        }
        if self.hard_state.commit > self.last.index.get() {
            return Err(FatalError::LogBehindState {
                last: self.last.index,
                applied: LogIndex::new(self.hard_state.commit),
            });
        }
        newest.into_iter().for_each(|entry| self.tail.push(entry));
        Ok(())
    }

    /// Returns the position of the last entry, or the log's start position if it is empty.
    pub(crate) fn last(&self) -> LogPosition {
        self.last
    }

    /// Returns the position of the last entry removed by log compaction.
    pub(crate) fn truncated(&self) -> LogPosition {
        self.truncated
    }

    pub(crate) fn hard_state(&self) -> &HardState {
        &self.hard_state
    }

    /// Writes `entries` and the hard state as one batch. Existing entries at or after the index of
    /// the first new entry are deleted.
    pub(crate) fn append(
        &mut self,
        entries: &[Entry],
        hard_state: Option<&HardState>,
        durability: Durability,
    ) -> Result<(), FatalError> {
        if entries.is_empty() && hard_state.is_none() {
            return Ok(());
        }
        let mut batch = Batch::new();
        if let Some(first) = entries.first()
            && first.index <= self.last.index.get()
        {
            let after_last = key(self.last.index.get() + 1);
            batch.delete_range(Family::Log, key(first.index), after_last);
            self.tail.truncate_from(first.index);
        }
        for entry in entries {
            batch.put(Family::Log, key(entry.index), codec::encode_entry(entry));
        }
        if let Some(state) = hard_state {
            batch.put(Family::Meta, HARD_STATE, codec::encode_hard_state(state));
            self.hard_state = state.clone();
        }
        self.engine.write(batch, durability)?;
        for entry in entries {
            self.last = position(entry);
            self.bytes += size(entry) as u64;
            self.tail.push(entry.clone());
        }
        Ok(())
    }

    /// Stores the commit index without syncing it to disk.
    pub(crate) fn set_commit(&mut self, commit: u64) -> Result<(), FatalError> {
        let state = HardState {
            commit,
            ..self.hard_state.clone()
        };
        self.append(&[], Some(&state), Durability::Buffered)
    }

    /// Drops the entries before `applied` from the cache. Only a member that lags needs them again,
    /// and they are then read from the engine. The entry at `applied` stays, because raft-rs looks
    /// up its term for every linearizable read.
    pub(crate) fn evict_applied(&mut self, applied: LogIndex) {
        self.tail.drop_up_to(applied.get().saturating_sub(1));
    }

    /// Returns the number of entries in the cache.
    #[cfg(test)]
    pub(crate) fn cached_entries(&self) -> usize {
        self.tail.entries.len()
    }

    /// Removes all entries up to and including `index`. The state machine must have made them
    /// durable.
    pub(crate) fn compact(&mut self, index: LogIndex) -> Result<(), FatalError> {
        if index <= self.truncated.index {
            return Ok(());
        }
        let term = self.term_of(index.get())?;
        let truncated = LogPosition { index, term };
        let kept = self.last.index.get() - index.get();
        let total = self.last.index.get() - self.truncated.index.get();
        let mut batch = Batch::new();
        let first = key(self.truncated.index.get() + 1);
        batch.delete_range(Family::Log, first, key(index.get() + 1));
        batch.put(Family::Meta, TRUNCATED, codec::encode_position(truncated));
        self.engine.write(batch, Durability::Buffered)?;
        self.truncated = truncated;
        self.bytes = self.bytes / total.max(1) * kept;
        self.tail.drop_up_to(index.get());
        Ok(())
    }

    /// Calls `visit` for each entry with an index greater than `after`, in order.
    pub(crate) fn visit_after(
        &self,
        after: u64,
        visit: &mut dyn FnMut(&Entry) -> Result<(), FatalError>,
    ) -> Result<(), FatalError> {
        let start = key(cmp::max(after, self.truncated.index.get()) + 1);
        let scan = Scan::range(&start, None);
        self.engine.try_scan(Family::Log, scan, |key, value| {
            visit(&entry_at(key, value)?).map(ControlFlow::Continue)
        })
    }

    /// Returns the entry at `index`, or `None` if it is not in the log.
    #[cfg(any(test, feature = "testing"))]
    pub(crate) fn stored(&self, index: u64) -> Option<Entry> {
        if let Some(entry) = self.tail.get(index) {
            return Some(entry.clone());
        }
        let key = key(index);
        let value = self.engine.get(Family::Log, &key).ok()??;
        entry_at(&key, &value).ok()
    }

    fn term_of(&self, index: u64) -> Result<u64, FatalError> {
        if index == self.truncated.index.get() {
            return Ok(self.truncated.term);
        }
        if index == self.last.index.get() {
            return Ok(self.last.term);
        }
        if let Some(entry) = self.tail.get(index) {
            return Ok(entry.term);
        }
        let key = key(index);
        let value = self.engine.get(Family::Log, &key)?;
        let value = value.ok_or_else(|| missing_entry(index))?;
        Ok(entry_at(&key, &value)?.term)
    }

    fn read_entries(
        &self,
        low: u64,
        high: u64,
        max_bytes: Option<u64>,
    ) -> Result<Vec<Entry>, FatalError> {
        if let Some(cached) = self.tail.range(low, high, max_bytes) {
            return Ok(cached);
        }
        let mut entries: Vec<Entry> = Vec::new();
        let mut bytes = 0u64;
        let start = key(low);
        let end = key(high);
        let scan = Scan::range(&start, Some(&end));
        self.engine.try_scan(Family::Log, scan, |key, value| {
            let entry = entry_at(key, value)?;
            bytes += size(&entry) as u64;
            if !entries.is_empty() && max_bytes.is_some_and(|max| bytes > max) {
                return Ok(ControlFlow::Break(()));
            }
            entries.push(entry);
            Ok::<_, FatalError>(ControlFlow::Continue(()))
        })?;
        match entries.first() {
            Some(first) if first.index == low => Ok(entries),
            _ => Err(missing_entry(low)),
        }
    }
}

impl Storage for RaftLog {
    fn initial_state(&self) -> raft::Result<RaftState> {
        Ok(RaftState::new(
            self.hard_state.clone(),
            self.members.conf_state(),
        ))
    }

    fn entries(
        &self,
        low: u64,
        high: u64,
        max_size: impl Into<Option<u64>>,
        _context: GetEntriesContext,
    ) -> raft::Result<Vec<Entry>> {
        if low <= self.truncated.index.get() {
            return Err(StorageError::Compacted.into());
        }
        if high > self.last.index.get() + 1 {
            return Err(StorageError::Unavailable.into());
        }
        if low >= high {
            return Ok(Vec::new());
        }
        self.read_entries(low, high, max_size.into())
            .map_err(storage_error)
    }

    fn term(&self, index: u64) -> raft::Result<u64> {
        if index < self.truncated.index.get() {
            return Err(StorageError::Compacted.into());
        }
        if index > self.last.index.get() {
            return Err(StorageError::Unavailable.into());
        }
        self.term_of(index).map_err(storage_error)
    }

    fn first_index(&self) -> raft::Result<u64> {
        Ok(self.truncated.index.get() + 1)
    }

    fn last_index(&self) -> raft::Result<u64> {
        Ok(self.last.index.get())
    }

    /// Returns only the snapshot's position and membership. Its data is transferred separately.
    fn snapshot(&self, request_index: u64, to: u64) -> raft::Result<Snapshot> {
        let at_least = cmp::max(request_index, self.truncated.index.get());
        let fits = |offered_snapshot: &&(LogPosition, Membership)| {
            let (position, members) = *offered_snapshot;
            position.index.get() >= at_least && members.contains(NodeId::new(to))
        };
        let Some((position, members)) = self.offered_snapshot.as_ref().filter(fits) else {
            self.snapshot_requested.set(true);
            return Err(StorageError::SnapshotTemporarilyUnavailable.into());
        };
        let mut snapshot = Snapshot {
            data: members.encode(),
            ..Snapshot::default()
        };
        snapshot.set_metadata(SnapshotMetadata {
            conf_state: Some(members.conf_state()),
            index: position.index.get(),
            term: position.term,
        });
        Ok(snapshot)
    }
}

/// A cache of the newest consecutive log entries, limited to `limit` bytes. It always keeps the
/// last entry.
#[derive(Debug)]
struct TailCache {
    entries: VecDeque<Entry>,
    bytes: usize,
    limit: usize,
}

impl TailCache {
    fn new(limit: usize) -> Self {
        Self {
            entries: VecDeque::new(),
            bytes: 0,
            limit,
        }
    }

    fn push(&mut self, entry: Entry) {
        self.bytes += size(&entry);
        self.entries.push_back(entry);
        while self.bytes > self.limit && self.entries.len() > 1 {
            self.pop_front();
        }
    }

    fn pop_front(&mut self) {
        if let Some(entry) = self.entries.pop_front() {
            self.bytes -= size(&entry);
        }
    }

    fn truncate_from(&mut self, index: u64) {
        while self
            .entries
            .back()
            .is_some_and(|entry| entry.index >= index)
        {
            if let Some(entry) = self.entries.pop_back() {
                self.bytes -= size(&entry);
            }
        }
    }

    fn drop_up_to(&mut self, index: u64) {
        while self
            .entries
            .front()
            .is_some_and(|entry| entry.index <= index)
        {
            self.pop_front();
        }
    }

    fn get(&self, index: u64) -> Option<&Entry> {
        let first = self.entries.front()?.index;
        let offset = usize::try_from(index.checked_sub(first)?).ok()?;
        self.entries.get(offset)
    }

    fn range(&self, low: u64, high: u64, max_bytes: Option<u64>) -> Option<Vec<Entry>> {
        let first = self.entries.front()?.index;
        let from = usize::try_from(low.checked_sub(first)?).ok()?;
        let to = usize::try_from(high.checked_sub(first)?).ok()?;
        if to > self.entries.len() {
            return None;
        }
        let mut bytes = 0u64;
        let mut entries = Vec::with_capacity(to - from);
        for entry in self.entries.range(from..to) {
            bytes += size(entry) as u64;
            if !entries.is_empty() && max_bytes.is_some_and(|max| bytes > max) {
                break;
            }
            entries.push(entry.clone());
        }
        Some(entries)
    }
}

/// Initializes `engine` with an empty log that starts after `start`, and syncs it.
pub(crate) fn bootstrap(
    engine: &dyn KvEngine,
    identity: MemberIdentity,
    initial_members: &Membership,
    start: LogPosition,
) -> Result<(), FatalError> {
    let state = HardState {
        term: start.term,
        vote: 0,
        commit: start.index.get(),
    };
    let mut batch = Batch::new();
    batch.put(Family::Meta, IDENTITY, codec::encode_identity(&identity));
    batch.put(Family::Meta, MEMBERS, initial_members.encode());
    batch.put(Family::Meta, HARD_STATE, codec::encode_hard_state(&state));
    batch.put(Family::Meta, TRUNCATED, codec::encode_position(start));
    engine.write(batch, Durability::Synced)?;
    Ok(())
}

pub(super) fn key(index: u64) -> [u8; 8] {
    index.to_be_bytes()
}

fn position(entry: &Entry) -> LogPosition {
    LogPosition::new(entry.index, entry.term)
}

/// Returns the size of an entry for accounting: its data and context plus a fixed overhead.
fn size(entry: &Entry) -> usize {
    entry.data.len() + entry.context.len() + 32
}

fn entry_at(key: &[u8], value: &[u8]) -> Result<Entry, FatalError> {
    let entry = codec::decode_entry(value)?;
    if key == entry.index.to_be_bytes() {
        return Ok(entry);
    }
    let detail = format!("entry {} is stored under the wrong index", entry.index);
    Err(codec::corrupt("a log entry", &detail))
}

fn missing_entry(index: u64) -> FatalError {
    codec::corrupt("a log entry", &format!("entry {index} is missing"))
}

fn storage_error(error: FatalError) -> raft::Error {
    raft::Error::Store(StorageError::Other(Box::new(error)))
}

#[cfg(test)]
mod tests;
