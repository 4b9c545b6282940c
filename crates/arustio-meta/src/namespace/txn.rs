//! Typed access to records, through an overlay that buffers changes to the engine.
//!
//! One transaction spans a batch of log entries, so that each entry sees the changes of the earlier
//! ones. Each command runs under a savepoint and leaves no changes if it is rejected. Queries use
//! the same type but never write.

use std::cell::RefCell;
use std::collections::HashMap;
use std::ops::ControlFlow;

use arustio_types::meta::command::{Outcome, Rejection};
use arustio_types::meta::effect::Effect;
use arustio_types::meta::intent::Intent;
use arustio_types::meta::mount::MountEntry;
use arustio_types::{EffectId, InodeId, IntentId, LogIndex, MountId, SessionId};

use crate::engine::overlay::Change;
use crate::engine::record::{Counters, DentryRecord, InodeRecord, Record};
use crate::engine::{EngineError, Family, KvEngine, Overlay, Scan, key, prefix_end};
use crate::error::StateMachineError;
use crate::mutation::Mutations;
use crate::namespace::limits::Limits;
use crate::namespace::work::{READ_UNITS, SEEK_UNITS, WRITE_UNITS, WorkBudget, WorkMeter};

/// The reason why a command ends early.
#[derive(Debug, derive_more::From)]
pub(crate) enum CommandAbort {
    /// Roll back the command's changes and respond with this outcome.
    Respond(Box<Outcome>),
    /// End the command and respond with this outcome, but keep its changes. The client executes the
    /// store operation that the command recorded, and then retries the command.
    RespondKeepingChanges(Box<Outcome>),
    /// An exceeded work budget, or a fatal error after which this replica cannot continue.
    #[from(StateMachineError, EngineError)]
    Fault(StateMachineError),
}

impl CommandAbort {
    /// Returns the outcome to respond with, or the error.
    pub(crate) fn into_outcome(self) -> Read<Outcome> {
        match self {
            Self::Respond(outcome) | Self::RespondKeepingChanges(outcome) => Ok(*outcome),
            Self::Fault(fault) => Err(fault),
        }
    }
}

/// The result of one step of a command, which may abort the command.
pub(crate) type Step<T> = Result<T, CommandAbort>;

impl From<Outcome> for CommandAbort {
    fn from(outcome: Outcome) -> Self {
        Self::Respond(Box::new(outcome))
    }
}

impl From<Rejection> for CommandAbort {
    fn from(rejection: Rejection) -> Self {
        Outcome::Rejected(rejection).into()
    }
}

/// The result of reading records. An error is a storage failure, corruption or an exceeded work
/// budget.
pub(crate) type Read<T> = Result<T, StateMachineError>;

/// The threshold for reading a set of inodes with one range scan instead of point lookups. A scan
/// is used if the ID range spans at most this many IDs per requested inode, which is typical for
/// inodes created from one store listing. A point lookup costs about this many times as much as
/// skipping a record in a scan.
const MAX_DENSE_IDS_PER_INODE: u64 = 4;

/// A callback for each key/value pair of a scan. Returning `ControlFlow::Break` ends the scan.
pub(crate) type Visit<'v> = dyn FnMut(&[u8], &[u8]) -> Read<ControlFlow<()>> + 'v;

/// A transaction that provides typed access to records. Reads see its uncommitted changes.
#[derive(Debug)]
pub(crate) struct Txn<'e> {
    overlay: Overlay<'e>,
    /// Caches whether any path has settings. `None` if unknown or invalidated by a write.
    has_settings: Option<bool>,
    work: WorkMeter,
    /// While log entries are applied, the directory of each inode whose entry has been read.
    parents: Option<RefCell<HashMap<InodeId, InodeId>>>,
}

impl<'e> Txn<'e> {
    pub(crate) fn new(engine: &'e dyn KvEngine) -> Self {
        Self {
            overlay: Overlay::new(engine),
            parents: None,
            work: WorkMeter::default(),
            has_settings: None,
        }
    }

    /// Creates a transaction for applying a batch of log entries, which caches the records that it
    /// reads.
    pub(crate) fn with_read_cache(engine: &'e dyn KvEngine) -> Self {
        Self {
            overlay: Overlay::with_read_cache(engine),
            parents: Some(RefCell::default()),
            work: WorkMeter::default(),
            has_settings: None,
        }
    }

    /// Restarts the count of work. Reads fail with `WorkLimit` once it exceeds `budget`.
    pub(crate) fn set_budget(&mut self, budget: Option<WorkBudget>) {
        self.work = WorkMeter::new(budget);
    }

    /// Returns `true` if a request that the client can continue should return what it has so far.
    pub(crate) fn is_step_complete(&self) -> bool {
        self.work.is_step_complete()
    }

    /// Sets the savepoint to which [`Self::rollback`] returns if the command is rejected.
    pub(crate) fn savepoint(&mut self) {
        self.overlay.savepoint();
    }

    pub(crate) fn rollback(&mut self) {
        self.overlay.rollback();
    }

    pub(crate) fn into_changes(self) -> Read<Vec<Change>> {
        Ok(self.overlay.into_changes()?)
    }

    /// Returns the directory of each inode whose entry has been read. Most files have no pointer to
    /// their directory.
    pub(crate) fn take_parents(&mut self) -> HashMap<InodeId, InodeId> {
        self.parents.take().unwrap_or_default().into_inner()
    }

    fn record_parent(&self, dir: InodeId, entry: DentryRecord) -> DentryRecord {
        if let Some(parents) = &self.parents {
            parents.borrow_mut().insert(entry.child, dir);
        }
        entry
    }

    /// Supplies the known result of [`Self::has_settings`], which saves a scan.
    pub(crate) fn with_settings(mut self, has_settings: bool) -> Self {
        self.has_settings = Some(has_settings);
        self
    }

    /// Returns `true` if any path has settings.
    pub(crate) fn has_settings(&self) -> Read<bool> {
        if let Some(has_settings) = self.has_settings {
            return Ok(has_settings);
        }
        // This scan is not metered, because whether it runs depends on how a member batches entries.
        let mut found = false;
        self.overlay
            .scan(Family::Settings, Scan::all(), &mut |_, _| {
                found = true;
                ControlFlow::Break(())
            })?;
        Ok(found)
    }

    pub(crate) fn raw(&self, family: Family, record_key: &[u8]) -> Read<Option<Vec<u8>>> {
        let value = self.overlay.get(family, record_key)?;
        let bytes = record_key.len() + value.as_ref().map_or(0, Vec::len);
        self.work.charge(READ_UNITS, bytes)?;
        Ok(value)
    }

    pub(crate) fn get<R: Record>(&self, family: Family, record_key: &[u8]) -> Read<Option<R>> {
        let bytes = self.raw(family, record_key)?;
        bytes.map(|bytes| R::decode(&bytes)).transpose()
    }

    pub(crate) fn put<R: Record>(&mut self, family: Family, record_key: Vec<u8>, record: &R) {
        self.put_raw(family, record_key, record.encode());
    }

    pub(crate) fn put_raw(&mut self, family: Family, record_key: Vec<u8>, value: Vec<u8>) {
        self.invalidate_cache(family);
        self.work.add(WRITE_UNITS, record_key.len() + value.len());
        self.overlay.put(family, record_key, value);
    }

    pub(crate) fn delete(&mut self, family: Family, record_key: Vec<u8>) {
        self.invalidate_cache(family);
        self.work.add(WRITE_UNITS, record_key.len());
        self.overlay.delete(family, record_key);
    }

    fn invalidate_cache(&mut self, family: Family) {
        if family == Family::Settings {
            self.has_settings = None;
        }
    }

    /// Calls `visit` for each key/value pair in the range of `scan`.
    pub(crate) fn scan(&self, family: Family, scan: Scan<'_>, visit: &mut Visit<'_>) -> Read<()> {
        self.work.charge(SEEK_UNITS, scan.start.len())?;
        let mut fault = Ok(());
        self.overlay.scan(family, scan, &mut |found, value| {
            let charged = self.work.charge(READ_UNITS, found.len() + value.len());
            let flow = charged.and_then(|()| visit(found, value));
            flow.unwrap_or_else(|error| {
                fault = Err(error);
                ControlFlow::Break(())
            })
        })?;
        fault
    }

    /// Calls `visit` for up to `limit` pairs whose keys start with `prefix`, beginning at the key
    /// `start`.
    pub(crate) fn each(
        &self,
        family: Family,
        prefix: &[u8],
        start: &[u8],
        limit: usize,
        visit: &mut Visit<'_>,
    ) -> Read<()> {
        let end = prefix_end(prefix);
        let scan = Scan::range(start.max(prefix), end.as_deref());
        self.scan(family, scan.limit(limit), visit)
    }

    /// Returns the keys in the range of `scan`.
    pub(crate) fn keys_in(&self, family: Family, scan: Scan<'_>) -> Read<Vec<Vec<u8>>> {
        let mut found = Vec::new();
        self.scan(family, scan, &mut |record_key, _| {
            found.push(record_key.to_vec());
            Ok(ControlFlow::Continue(()))
        })?;
        Ok(found)
    }

    /// Returns up to `limit` keys that start with `prefix`.
    pub(crate) fn keys(&self, family: Family, prefix: &[u8], limit: usize) -> Read<Vec<Vec<u8>>> {
        let end = prefix_end(prefix);
        self.keys_in(family, Scan::range(prefix, end.as_deref()).limit(limit))
    }

    /// Returns up to `limit` decoded records whose keys start with `prefix`, beginning at the key
    /// `start`.
    pub(crate) fn records<R: Record>(
        &self,
        family: Family,
        prefix: &[u8],
        start: &[u8],
        limit: usize,
    ) -> Read<Vec<R>> {
        let mut found = Vec::new();
        self.each(family, prefix, start, limit, &mut |_, value| {
            found.push(R::decode(value)?);
            Ok(ControlFlow::Continue(()))
        })?;
        Ok(found)
    }

    /// Reads a value that is a plain `u64`. Returns `None` if it is missing or malformed.
    pub(crate) fn get_u64(&self, family: Family, record_key: &[u8]) -> Read<Option<u64>> {
        Ok(self
            .raw(family, record_key)?
            .and_then(|raw| key::number(&raw)))
    }

    pub(crate) fn any(&self, family: Family, prefix: &[u8]) -> Read<bool> {
        Ok(!self.keys(family, prefix, 1)?.is_empty())
    }

    pub(crate) fn dentry(&self, parent: InodeId, name: &str) -> Read<Option<DentryRecord>> {
        let entry = self.get(Family::Dentries, &key::dentry(parent, name))?;
        Ok(entry.map(|entry| self.record_parent(parent, entry)))
    }

    pub(crate) fn put_dentry(&mut self, parent: InodeId, name: &str, record: &DentryRecord) {
        self.put(Family::Dentries, key::dentry(parent, name), record);
    }

    pub(crate) fn inode(&self, id: InodeId) -> Read<Option<InodeRecord>> {
        self.get(Family::Inodes, &key::inode(id))
    }

    /// Returns an inode that a directory entry refers to. Fails with `Corrupt` if it does not
    /// exist.
    pub(crate) fn linked_inode(&self, id: InodeId) -> Read<InodeRecord> {
        self.inode(id)?.ok_or_else(|| missing_inode(id))
    }

    /// Reads the inodes `ids` and calls `visit` for each, in unspecified order, with its index in
    /// `ids` and its encoded record. This is cheaper than reading the inodes one by one.
    pub(crate) fn each_inode(
        &self,
        ids: &[InodeId],
        visit: &mut dyn FnMut(usize, &[u8]) -> Read<()>,
    ) -> Read<()> {
        let mut order: Vec<usize> = (0..ids.len()).collect();
        order.sort_unstable_by_key(|index| ids[*index]);
        let (Some(first), Some(last)) = (order.first(), order.last()) else {
            return Ok(());
        };
        let first = ids[*first].get();
        let last = ids[*last].get();
        if last - first < MAX_DENSE_IDS_PER_INODE * ids.len() as u64 {
            self.scan_inodes(ids, &order, visit)
        } else {
            self.get_inodes(ids, &order, visit)
        }
    }

    /// Reads the inodes with a single scan from the lowest ID to the highest, skipping the others
    /// in between. `order` holds the indexes of `ids`, sorted by ID.
    fn scan_inodes(
        &self,
        ids: &[InodeId],
        order: &[usize],
        visit: &mut dyn FnMut(usize, &[u8]) -> Read<()>,
    ) -> Read<()> {
        let mut wanted = order.iter().copied().peekable();
        let start = order
            .first()
            .map_or_else(Vec::new, |index| key::inode(ids[*index]));
        let mut visit = |found: &[u8], value: &[u8]| {
            let found = key::number(found).map(InodeId::new);
            while let Some(index) = wanted.next_if(|index| Some(ids[*index]) == found) {
                visit(index, value)?;
            }
            Ok(match wanted.peek() {
                Some(index) if Some(ids[*index]) < found => return Err(missing_inode(ids[*index])),
                Some(_) => ControlFlow::Continue(()),
                None => ControlFlow::Break(()),
            })
        };
        self.each(Family::Inodes, &[], &start, usize::MAX, &mut visit)?;
        wanted
            .next()
            .map_or(Ok(()), |index| Err(missing_inode(ids[index])))
    }

    fn get_inodes(
        &self,
        ids: &[InodeId],
        order: &[usize],
        visit: &mut dyn FnMut(usize, &[u8]) -> Read<()>,
    ) -> Read<()> {
        let keys: Vec<Vec<u8>> = order.iter().map(|index| key::inode(ids[*index])).collect();
        let values = self.overlay.get_many(Family::Inodes, &keys)?;
        for (index, value) in order.iter().zip(values) {
            let value = value.ok_or_else(|| missing_inode(ids[*index]))?;
            self.work.charge(READ_UNITS, value.len())?;
            visit(*index, &value)?;
        }
        Ok(())
    }

    pub(crate) fn put_inode(&mut self, id: InodeId, record: &InodeRecord) {
        self.put(Family::Inodes, key::inode(id), record);
    }

    pub(crate) fn delete_inode(&mut self, id: InodeId) {
        self.delete(Family::Inodes, key::inode(id));
    }

    /// Returns up to `limit` entries of `dir`, in name order, from `start` (inclusive) to `end`
    /// (exclusive).
    pub(crate) fn names(
        &self,
        dir: InodeId,
        start: &str,
        end: Option<&str>,
        limit: usize,
    ) -> Read<Vec<(String, DentryRecord)>> {
        let mut found = Vec::new();
        self.each_name(dir, start, end, limit, &mut |name, record| {
            found.push((name.to_owned(), record));
        })?;
        Ok(found)
    }

    /// Calls `visit` for up to `limit` entries of `dir`, in name order, from `start` (inclusive) to
    /// `end` (exclusive).
    pub(crate) fn each_name(
        &self,
        dir: InodeId,
        start: &str,
        end: Option<&str>,
        limit: usize,
        visit: &mut dyn FnMut(&str, DentryRecord),
    ) -> Read<()> {
        let start = key::dentry(dir, start);
        let end = match end {
            Some(end) => Some(key::dentry(dir, end)),
            None => prefix_end(&key::dentries_of(dir)),
        };
        let scan = Scan::range(&start, end.as_deref()).limit(limit);
        self.scan(Family::Dentries, scan, &mut |record_key, value| {
            let name = key::name_of_dentry(record_key).ok_or_else(|| unreadable_name(dir))?;
            visit(name, self.record_parent(dir, DentryRecord::decode(value)?));
            Ok(ControlFlow::Continue(()))
        })
    }

    /// Returns the inode ID of `/`.
    pub(crate) fn root(&self) -> Read<InodeId> {
        let stored = self.get_u64(Family::Meta, key::ROOT)?;
        Ok(stored.map_or(InodeId::ROOT, InodeId::new))
    }

    pub(crate) fn set_root(&mut self, id: InodeId) {
        let bytes = id.get().to_be_bytes().to_vec();
        self.put_raw(Family::Meta, key::ROOT.to_vec(), bytes);
    }

    pub(crate) fn mount(&self, id: MountId) -> Read<Option<MountEntry>> {
        self.get(Family::Mounts, &key::mount(id))
    }

    /// Returns all mounts, ordered by ID.
    pub(crate) fn mounts(&self) -> Read<Vec<MountEntry>> {
        self.records(Family::Mounts, &[], &[], usize::MAX)
    }

    pub(crate) fn intent(&self, id: IntentId) -> Read<Option<Intent>> {
        self.get(Family::Intents, &key::pending_op(id.get()))
    }

    pub(crate) fn effect(&self, id: EffectId) -> Read<Option<Effect>> {
        self.get(Family::Effects, &key::pending_op(id.get()))
    }

    pub(crate) fn counters(&self) -> Read<Counters> {
        Ok(self.get(Family::Meta, key::COUNTERS)?.unwrap_or_default())
    }

    pub(crate) fn set_counters(&mut self, counters: &Counters) {
        self.put(Family::Meta, key::COUNTERS.to_vec(), counters);
    }

    /// Allocates the next ID from the counter that `select_counter` returns.
    pub(crate) fn next_id(
        &mut self,
        select_counter: impl FnOnce(&mut Counters) -> &mut u64,
    ) -> Read<u64> {
        let mut counters = self.counters()?;
        let counter = select_counter(&mut counters);
        let number = *counter;
        *counter += 1;
        self.set_counters(&counters);
        Ok(number)
    }

    pub(crate) fn next_inode(&mut self) -> Read<InodeId> {
        self.next_id(|counters| &mut counters.inode)
            .map(InodeId::new)
    }
}

fn unreadable_name(dir: InodeId) -> StateMachineError {
    StateMachineError::Corrupt {
        what: "the name of a directory entry",
        detail: format!("directory inode {dir} has an entry whose name is not valid UTF-8"),
    }
}

fn missing_inode(id: InodeId) -> StateMachineError {
    StateMachineError::Corrupt {
        what: "an inode",
        detail: format!("inode {id} has a directory entry but no record"),
    }
}

/// The context of the log entry that is being applied: its position, time, caller and limits.
#[derive(Debug, Clone)]
pub(crate) struct Context {
    /// The entry's log index. Every change that the command makes is stamped with it.
    pub(crate) log_index: LogIndex,
    /// The log entry's time on the cluster's logical clock, in milliseconds.
    pub(crate) time: u64,
    /// The caller's session, or 0 for a command outside a session.
    pub(crate) session: SessionId,
    /// The caller's user name.
    pub(crate) user: String,
    /// The Unix user that owns new entries by default. It may be empty.
    pub(crate) owner: String,
    /// The Unix group of new entries by default. It may be empty.
    pub(crate) group: String,
    /// The proposer's wall-clock time, used only for file timestamps.
    pub(crate) now: arustio_types::Timestamp,
    /// The cluster's incarnation, which changes with every restore from a backup. It is an input to
    /// the derived IDs under which blocks are cached.
    pub(crate) incarnation: arustio_types::Incarnation,
    /// The work limits and behavior flags with which this log entry is applied.
    pub(crate) limits: Limits,
    /// The bug that a test has injected, if any.
    pub(crate) mutations: Mutations,
}
