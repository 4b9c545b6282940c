//! The namespace state machine. It applies committed commands to the single tree that clients see,
//! and serves queries about that tree.
//!
//! # Map
//! `apply` and `query` only dispatch. Each rule has its own file, and is a function from the state
//! and a command to changes and an outcome. `txn` provides typed access to the records, `resolve`
//! resolves paths, and `dentry` maintains the log indexes that are used to detect stale listings.
//! `pending_ops` tracks intents and effects and decides which commands must wait for them.
//! `move_conflicts` decides which commands need not wait for a directory move. `caller` and
//! `authorize` enforce the grants that `users` stores. `work` limits the cost of each request.
//! `watch` reports changes to the clients' read leases.
//!
//! # Invariants
//! - A command is atomic, and a rejection changes nothing except the caller's session. There are
//!   two exceptions: a commit whose path was taken by another version also deletes its intent, and
//!   a command that must wait for an object of a moving tree schedules that object to be moved
//!   early.
//! - Every directory entry refers to one inode. Every inode except the root has exactly one entry,
//!   or belongs to a detached tree that is being freed. [`Namespace::verify`] checks this.
//! - A change to a key never overtakes another client's intent or effect on that key.
//! - The state and the outcomes depend only on the log entries. Replicas can compare their states
//!   with [`Namespace::state_hash`].
//!
//! The namespace never accesses a store or reads a clock: listings and times arrive in the
//! commands.

mod access;
mod apply;
mod authorize;
mod caller;
mod credential;
mod delete;
mod dentry;
mod detached;
mod directory;
mod directory_times;
mod effect;
mod guard;
pub(crate) mod held;
mod inode;
mod intent;
mod join_tokens;
pub mod limits;
mod marker;
mod merge;
mod mount_table;
mod move_conflicts;
mod nodes;
mod object_move;
mod object_owner;
mod parents;
mod pending_ops;
mod permission;
mod pins;
mod proof;
mod query;
mod removals;
mod rename;
mod resolve;
mod restore;
mod s3_keys;
mod session;
mod set_attributes;
mod settings;
mod state_hash;
mod store_modes;
pub(crate) mod tree;
pub(crate) mod txn;
mod undo_record;
mod uploads;
mod usage;
mod users;
mod verify;
mod watch;
mod work;

use std::path::Path;
use std::sync::Arc;

use arustio_proto::convert::{self, ConvertError};
use arustio_types::meta::command::{Command, Outcome, Rejection};
use arustio_types::meta::credential::Credential;
use arustio_types::meta::{Query, QueryResponse, RequestContext};
use arustio_types::{
    ByteSize, ClusterId, ErrorKind, Incarnation, InodeId, LogIndex, MountId, Timestamp,
};

use crate::engine::gaps::GapCachingEngine;
use crate::engine::record::{IdentityRecord, InodeRecord, Loaded, Record};
use crate::engine::{Durability, Family, KvEngine, key};
use crate::error::StateMachineError;
use crate::lease_table::ReadLeaseTable;
#[cfg(any(test, feature = "testing"))]
use crate::mutation::Mutation;
use crate::mutation::Mutations;
use crate::state_machine::{Applied, FeatureLevel, Growth, LogEntry, ReplicatedTime, StateMachine};

pub use access::SyncAccess;
pub use state_hash::StateHash;
pub use verify::{VerifyProblem, VerifyReport, verify as verify_engine};
pub use watch::LeaderContext;
pub use work::WorkBudget;

use caller::Caller;
use limits::Limits;
use query::QueryView;
use txn::{Read, Txn};

/// The payload that is written to the Raft log instead of a command that contains a plaintext
/// credential, so that the secret never reaches the log. Applying this payload results in a
/// rejection.
const UNSEALED_PAYLOAD: &[u8] = b"\0unsealed";

/// A cluster's replicated metadata, stored in a key/value engine.
#[derive(Debug)]
pub struct Namespace {
    engine: Arc<dyn KvEngine>,
    applied: Applied,
    identity: IdentityRecord,
    hash: StateHash,
    /// Whether per-path settings exist for any path. If `false`, requests can skip looking up
    /// settings. The value is cached because every response needs it.
    has_settings: bool,
    /// The limits of each feature level (version of the rules for applying commands) that this
    /// release supports, starting with level 1.
    limits_by_level: Vec<Limits>,
    /// The budget of each query.
    read_budget: WorkBudget,
    /// Receives every change. It has no effect on the state or the outcomes.
    leases: Option<Arc<ReadLeaseTable>>,
    mutations: Mutations,
}

impl Namespace {
    /// Opens the namespace stored in `engine`. An empty engine is initialized with an empty
    /// namespace for this cluster.
    ///
    /// Fails if the state cannot be read or written, or if it belongs to another cluster or
    /// incarnation.
    pub fn open(
        engine: Arc<dyn KvEngine>,
        cluster: ClusterId,
        incarnation: Incarnation,
    ) -> Result<Self, StateMachineError> {
        let identity = IdentityRecord {
            cluster,
            incarnation,
        };
        let engine: Arc<dyn KvEngine> = Arc::new(GapCachingEngine::new(engine));
        if engine.get(Family::Meta, key::IDENTITY)?.is_none() {
            initialize(&*engine, identity)?;
        }
        let namespace = Self::load(engine)?;
        if namespace.identity == identity {
            return Ok(namespace);
        }
        Err(StateMachineError::Corrupt {
            what: "the cluster identity",
            detail: format!(
                "the state belongs to cluster {} (incarnation {}), but this server belongs to \
                 cluster {} (incarnation {}); use a separate data directory for each cluster",
                namespace.identity.cluster, namespace.identity.incarnation, cluster, incarnation
            ),
        })
    }

    fn load(engine: Arc<dyn KvEngine>) -> Read<Self> {
        let txn = Txn::new(&*engine);
        let missing = || StateMachineError::Corrupt {
            what: "the cluster identity",
            detail: "the record is missing".to_owned(),
        };
        let applied = txn.get(Family::Meta, key::APPLIED)?.unwrap_or_default();
        let identity = txn.get(Family::Meta, key::IDENTITY)?.ok_or_else(missing)?;
        let hash = StateHash::load(&*engine)?;
        let has_settings = txn.has_settings()?;
        drop(txn);
        Ok(Self {
            has_settings,
            engine,
            applied,
            identity,
            hash,
            limits_by_level: Limits::BY_LEVEL.to_vec(),
            read_budget: WorkBudget::Full,
            leases: None,
            mutations: Mutations::default(),
        })
    }

    /// Overrides the per-command work limits with `limits`, at every feature level. All members of
    /// a Raft group must use the same limits.
    pub fn with_limits(self, limits: Limits) -> Self {
        self.with_limits_by_level(vec![limits; Limits::BY_LEVEL.len()])
    }

    /// Sets the limits of each feature level (version of the rules for applying commands), starting
    /// with level 1. This simulates another release.
    pub fn with_limits_by_level(self, limits_by_level: Vec<Limits>) -> Self {
        Self {
            limits_by_level,
            ..self
        }
    }

    /// Returns the limits of a feature level (a version of the rules for applying commands). Fails
    /// with `UnsupportedFormat` if this release does not support the level.
    fn limits_for(&self, level: FeatureLevel) -> Read<Limits> {
        let known_levels = u32::try_from(self.limits_by_level.len()).unwrap_or(u32::MAX);
        let index = usize::try_from(level.get() - 1).unwrap_or(usize::MAX);
        let newer = || StateMachineError::UnsupportedFormat {
            what: "a log entry with the feature level of a newer release",
            found: level.get(),
            supported: known_levels,
        };
        self.limits_by_level.get(index).copied().ok_or_else(newer)
    }

    /// Injects a bug into the namespace, to test the simulation's checkers.
    #[cfg(any(test, feature = "testing"))]
    pub(crate) fn with_mutation(self, mutation: Option<Mutation>) -> Self {
        Self {
            mutations: Mutations::new(mutation),
            ..self
        }
    }

    /// Returns a mount's sealed (encrypted) credential, for a server that holds the cluster key to
    /// decrypt it. The response to [`Query::OpenMount`] does not include it.
    pub fn sealed_credential(&self, mount: MountId) -> Result<Credential, StateMachineError> {
        credential::load(&Txn::new(&*self.engine), mount)
    }

    /// Returns the path of the file in `mount` whose data is stored in `source`, or `None` if no
    /// file is.
    pub fn file_stored_in(
        &self,
        mount: MountId,
        source: &arustio_types::Source,
    ) -> Result<Option<arustio_types::FsPath>, StateMachineError> {
        object_owner::find(&self.txn(), mount, source)
    }

    /// Runs `queries` on the current state and returns their responses in order. This is faster
    /// than separate queries for files in the same directory, which is resolved only once.
    pub fn query_batch(&self, queries: &[Query]) -> Result<Vec<QueryResponse>, StateMachineError> {
        query::query_batch(&self.query_view(), queries)
    }

    /// Calls `read` with a view of this state in which each query has only the small budget.
    pub fn read_small<R>(&self, read: impl FnOnce(&Self) -> R) -> R {
        read(&Self {
            engine: Arc::clone(&self.engine),
            limits_by_level: self.limits_by_level.clone(),
            read_budget: WorkBudget::Small,
            leases: self.leases.clone(),
            ..*self
        })
    }

    /// Calls `read`, which may take long, without stalling the other tasks of this thread.
    pub fn read_large<R>(&self, read: impl FnOnce(&Self) -> R) -> R {
        crate::blocking::run(|| read(self))
    }

    /// Returns a transaction for one query.
    fn txn(&self) -> Txn<'_> {
        let mut txn = Txn::new(&*self.engine).with_settings(self.has_settings);
        txn.set_budget(Some(self.read_budget));
        txn
    }

    fn query_view(&self) -> QueryView<'_> {
        QueryView {
            txn: self.txn(),
            applied: self.applied,
            identity: self.identity,
            caller: Caller::system(),
        }
    }

    /// Returns `true` if the records of deleted directory trees still await garbage collection.
    /// They are freed in small batches as a side effect of applying other commands.
    pub fn has_garbage(&self) -> Result<bool, StateMachineError> {
        Ok(tree::first_discarded(&Txn::new(&*self.engine))?.is_some())
    }

    /// Returns the `cache.quota` of each mount that has one.
    pub fn cache_quotas(&self) -> Result<Vec<(MountId, ByteSize)>, StateMachineError> {
        pins::quotas(&self.query_view().txn)
    }

    /// Returns the mounts with `audit_opens`.
    pub fn audited_mounts(&self) -> Result<Vec<MountId>, StateMachineError> {
        let mounts = self.query_view().txn.mounts()?.into_iter();
        let audited = mounts.filter(|mount| mount.spec.audits_opens());
        Ok(audited.map(|mount| mount.id).collect())
    }

    /// Returns the hash of all records. Equal states have equal hashes, regardless of their
    /// history.
    pub fn state_hash(&self) -> StateHash {
        self.hash
    }

    /// Returns the ID of the cluster that this state belongs to, and its incarnation, which changes
    /// with every restore from a backup.
    pub fn identity(&self) -> (ClusterId, Incarnation) {
        (self.identity.cluster, self.identity.incarnation)
    }

    /// Checks every invariant of the state and returns a report. Fails if a record cannot be read.
    ///
    /// This reads all records and uses a few machine words of memory per inode. Run it on a copy of
    /// the state to avoid blocking other work.
    pub fn verify(&self) -> Result<VerifyReport, StateMachineError> {
        verify_engine(&*self.engine)
    }

    /// Applies one log entry and returns its outcome, or `None` if its payload is empty. `before`
    /// is the time of the previous entry, and `now` is the time of this one.
    fn apply_one(
        &self,
        txn: &mut Txn<'_>,
        entry: &LogEntry<'_>,
        [before, now]: [ReplicatedTime; 2],
    ) -> Read<Option<Outcome>> {
        let mut limits = self.limits_for(entry.level)?;
        limits.max_freed_entries = limits.free_budget(before, now);
        if entry.payload.is_empty() {
            return Ok(None);
        }
        if entry.payload == UNSEALED_PAYLOAD {
            let message = "a credential was proposed unsealed; this is a bug in the server";
            let rejection = Rejection::new(ErrorKind::Internal, message);
            return Ok(Some(Outcome::Rejected(rejection)));
        }
        let (request, command) = convert::decode_entry(entry.payload).map_err(decode_error)?;
        let stamp = apply::EntryStamp {
            log_index: entry.position.index,
            time: now.millis(),
        };
        let outcome = apply::apply(
            txn,
            stamp,
            self.identity.incarnation,
            limits,
            self.mutations,
            &request,
            &command,
        )?;
        Ok(Some(outcome))
    }
}

fn decode_error(error: ConvertError) -> StateMachineError {
    match error {
        ConvertError::UnsupportedFormat {
            what,
            found,
            supported,
        } => StateMachineError::UnsupportedFormat {
            what,
            found,
            supported,
        },
        other => StateMachineError::Corrupt {
            what: "a committed command",
            detail: other.to_string(),
        },
    }
}

/// Writes an empty namespace: the root directory and the cluster identity.
fn initialize(engine: &dyn KvEngine, identity: IdentityRecord) -> Read<()> {
    let attributes = inode::discovered_attributes(Timestamp::default(), inode::DIR_MODE);
    let root = inode::new_dir(attributes, LogIndex::new(0), Loaded::Complete);
    let mut txn = Txn::new(engine);
    txn.put(Family::Meta, key::IDENTITY.to_vec(), &identity);
    txn.put_inode(InodeId::ROOT, &InodeRecord::Dir(root));
    let (mut batch, hash) = StateHash::default().apply_changes(txn.into_changes()?);
    hash.store(&mut batch);
    engine.write(batch, Durability::Buffered)?;
    Ok(())
}

impl StateMachine for Namespace {
    type Command = Command;
    type Outcome = Outcome;
    type Query = Query;
    type Answer = QueryResponse;

    fn encode(context: &RequestContext, command: &Command) -> Vec<u8> {
        convert::encode_entry(context, command).unwrap_or_else(|_| UNSEALED_PAYLOAD.to_vec())
    }

    fn growth(&self, context: &RequestContext, command: &Command) -> Growth {
        let outcome_key = key::outcome(context.id.session, context.id.sequence);
        match self.engine.get(Family::Sessions, &outcome_key) {
            Ok(Some(_)) => Growth::None,
            Ok(None) | Err(_) => apply::growth(command),
        }
    }

    fn apply(
        &mut self,
        entries: &[LogEntry<'_>],
    ) -> Result<Vec<Option<Outcome>>, StateMachineError> {
        let Some(last) = entries.last() else {
            return Ok(Vec::new());
        };
        let mut txn = Txn::with_read_cache(&*self.engine).with_settings(self.has_settings);
        let mut outcomes = Vec::with_capacity(entries.len());
        let mut time = self.applied.time;
        for entry in entries {
            let before = time;
            time = time.max(entry.time);
            outcomes.push(self.apply_one(&mut txn, entry, [before, time])?);
            if let Some(members) = entry.members {
                txn.put_raw(Family::Meta, key::MEMBERS.to_vec(), members.to_vec());
            }
        }
        let applied = Applied {
            position: last.position,
            time,
        };
        let has_settings = txn.has_settings()?;
        let parents = txn.take_parents();
        let writes = txn.into_changes()?;
        let changes = watch::changes_of(&Txn::new(&*self.engine), &writes, &parents)?;
        let (mut batch, hash) = self.hash.apply_changes(writes);
        hash.store(&mut batch);
        batch.put(Family::Meta, key::APPLIED, applied.encode());
        self.engine.write(batch, Durability::Buffered)?;
        self.applied = applied;
        self.hash = hash;
        self.has_settings = has_settings;
        self.report_changes(&changes);
        Ok(outcomes)
    }

    fn applied(&self) -> Applied {
        self.applied
    }

    fn query(&self, query: Query) -> Result<QueryResponse, StateMachineError> {
        query::query(&self.query_view(), &query)
    }

    fn sync_job(&self) -> Box<dyn FnOnce() -> Result<(), StateMachineError> + Send> {
        let engine = Arc::clone(&self.engine);
        Box::new(move || Ok(engine.make_durable()?))
    }

    fn members(&self) -> Result<Option<Vec<u8>>, StateMachineError> {
        Ok(self.engine.get(Family::Meta, key::MEMBERS)?)
    }

    fn hash(&self) -> Option<u128> {
        Some(self.hash.get())
    }

    fn flush_job(&self) -> Box<dyn FnOnce() -> Result<(), StateMachineError> + Send> {
        let engine = Arc::clone(&self.engine);
        Box::new(move || Ok(engine.flush()?))
    }

    fn snapshot(&self, into: &Path) -> Result<Applied, StateMachineError> {
        self.engine.checkpoint(into)?;
        Ok(self.applied)
    }

    fn install(&mut self, from: &Path) -> Result<Applied, StateMachineError> {
        let before = self.identity;
        let limits = self.limits_by_level.clone();
        let mutations = self.mutations;
        self.engine.restore(from)?;
        *self = Self {
            limits_by_level: limits,
            mutations,
            leases: self.leases.clone(),
            ..Self::load(Arc::clone(&self.engine))?
        };
        self.report_unknown_changes();
        if self.identity == before {
            return Ok(self.applied);
        }
        Err(StateMachineError::Corrupt {
            what: "a snapshot",
            detail: format!("it belongs to cluster {}", self.identity.cluster),
        })
    }
}
