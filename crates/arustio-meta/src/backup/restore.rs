//! Restores a new cluster from a backup.
//!
//! The restored state belongs to a new incarnation of the same cluster, so that clients and servers
//! of the lost incarnation are rejected. Records are copied unchanged, with these exceptions:
//!
//! - **Counters** advance by 2^32. IDs that the lost cluster allocated after the backup are
//!   therefore never reused, and its cached blocks are never mistaken for blocks of the new
//!   cluster. Content ids that are derived from an object also depend on the incarnation. Only
//!   the IDs of servers, which operators type, stay small. A block node whose ID another one has
//!   taken registers again, and a member of the lost cluster is rejected under any ID.
//! - **Sessions** are dropped. A request that was sent before the restore is rejected, never
//!   applied twice.
//! - **Intents and effects** are kept, held by sessions that no longer exist. The first client that
//!   finds one takes it over and completes it. The previous holder may have been working on it ever
//!   since the backup, so takeover is blocked until the longest lease of any session has elapsed in
//!   the new cluster's replicated time. Deletes and moves wait for an operator instead.
//! - **Credentials** are marked as required but missing. A mount that needs one reports an error
//!   until the credential is set again.
//! - **Membership** is reset to this single member, whose Raft log starts at the position of the
//!   backup.
//!
//! The cluster identity is written last, so a partial restore left by a crash does not belong to
//! any cluster.

use std::io::Read;

use arustio_types::meta::effect::Effect;
use arustio_types::meta::intent::Intent;
use arustio_types::{FsPath, MountId};
use prost::Message as _;

use super::frame::{FrameKind, FrameReader, KeyValue, Trailer};
use super::{BackupError, BackupHeader, BackupSummary, FAMILIES};
use crate::consensus::{self, MemberIdentity};
use crate::engine::record::{Counters, IdentityRecord, Record};
use crate::engine::{Batch, Durability, Family, KvEngine, key};
use crate::error::StateMachineError;
use crate::namespace::txn::Txn;
use crate::namespace::{StateHash, VerifyReport, held};
use crate::{inspect, migration};

/// Amount by which a restore advances an ID counter, so that IDs allocated after the backup was
/// taken are not reused.
const COUNTER_SKIP: u64 = 1 << 32;
/// Amount by which a restore advances the mount counter. It is smaller because a mount ID must fit
/// in 32 bits of a content id. This allows about 1,000 restores in a row.
const MOUNT_COUNTER_SKIP: u64 = 1 << 22;
/// Minimum delay, in milliseconds, between a restore and the time at which a client may take over
/// an unfinished write or store operation from the backup. It equals the duration of the session
/// lease that clients request.
const MIN_TAKEOVER_DELAY_MS: u64 = 60_000;

/// Approximate size of each write batch during a restore, in bytes.
const TARGET_BATCH_BYTES: usize = 4 << 20;

/// The result of a successful restore.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Restored {
    /// Summary of the backup that was restored.
    pub summary: BackupSummary,
    /// Mount points whose credentials must be set again.
    pub without_credential: Vec<FsPath>,
    /// Result of the consistency check that was run on the restored state.
    pub verified: VerifyReport,
}

/// Reads and verifies a whole backup without restoring it, and returns its summary.
///
/// # Errors
/// Fails if the file cannot be read, is not a backup, has another format, or is truncated or
/// corrupt.
pub fn check(from: &mut dyn Read) -> Result<BackupSummary, BackupError> {
    read(from, None)
}

/// Reads and verifies a whole backup, and writes its records to `into` if that is given.
fn read(
    from: &mut dyn Read,
    mut into: Option<&mut StateWriter<'_>>,
) -> Result<BackupSummary, BackupError> {
    let mut frames = FrameReader::begin(from)?;
    let (FrameKind::BackupHeader, mut payload) = frames.next()? else {
        return Err(frames.corruption_error("the header is missing"));
    };
    if frames.needs_migration {
        payload = migration::backup_header::<BackupHeader>(&payload)?;
    }
    let header = BackupHeader::decode(&payload)
        .map_err(|error| frames.corruption_error(error.to_string()))?;
    if let Some(writer) = &mut into {
        writer.begin(&header);
    }
    let mut found = Trailer::default();
    loop {
        found.hash = Some(frames.hash().into());
        let (kind, payload) = frames.next()?;
        match kind {
            FrameKind::BackupHeader => {
                return Err(frames.corruption_error("the file has two headers"));
            }
            FrameKind::Records => read_records(&frames, &payload, &mut found, into.as_deref_mut())?,
            FrameKind::End => {
                let end = Trailer::decode(&payload[..])
                    .map_err(|error| frames.corruption_error(error.to_string()))?;
                if end != found {
                    return Err(
                        frames.corruption_error("the end frame does not match the data before it")
                    );
                }
                frames.finish()?;
                return Ok(BackupSummary {
                    header,
                    records: end.records,
                    bytes: frames.offset(),
                });
            }
        }
    }
}

fn read_records(
    frames: &FrameReader<'_>,
    mut payload: &[u8],
    found: &mut Trailer,
    mut into: Option<&mut StateWriter<'_>>,
) -> Result<(), BackupError> {
    while !payload.is_empty() {
        let KeyValue {
            family: family_id,
            key,
            value,
        } = KeyValue::decode_length_delimited(&mut payload)
            .map_err(|error| frames.corruption_error(error.to_string()))?;
        let known = FAMILIES.iter().find(|(own, _)| *own == family_id);
        let Some((_, family)) = known else {
            return Err(frames.corruption_error(format!(
                "a record belongs to the unknown column family {family_id}"
            )));
        };
        found.add_record(*family, &key, &value);
        let value = if frames.needs_migration {
            migration::record(*family, &key, &value)?
        } else {
            Some(value)
        };
        if let (Some(writer), Some(value)) = (&mut into, value) {
            writer.record(*family, &key, &value)?;
        }
    }
    Ok(())
}

/// Restores a backup into empty engines as a new cluster whose only member is `identity`. The
/// result is durable on return.
///
/// `identity.cluster` is ignored, because the cluster ID comes from the backup.
/// `identity.incarnation` must be new.
///
/// # Errors
/// Fails if either engine already belongs to a cluster, if the backup is invalid, or if an engine
/// fails.
pub fn restore(
    from: &mut dyn Read,
    log: &dyn KvEngine,
    state: &dyn KvEngine,
    identity: MemberIdentity,
) -> Result<Restored, BackupError> {
    ensure_empty(log, state)?;
    let mut writer = StateWriter::new(state);
    let summary = read(from, Some(&mut writer))?;
    let header = &summary.header;
    for mount in &header.credential_mounts {
        writer.put(Family::Credentials, key::mount(*mount), Vec::new())?;
    }
    let cluster = header.cluster;
    let identity = MemberIdentity {
        cluster,
        ..identity
    };
    writer.finish(&identity)?;
    consensus::bootstrap_restored_log(log, identity, header.applied.position)
        .map_err(|error| BackupError::Log(Box::new(error)))?;
    Ok(Restored {
        without_credential: mount_points(state, &header.credential_mounts)?,
        verified: inspect::verify(state)?,
        summary,
    })
}

fn ensure_empty(log: &dyn KvEngine, state: &dyn KvEngine) -> Result<(), BackupError> {
    let not_empty = |cluster| Err(BackupError::NotEmpty { cluster });
    let stored: Option<IdentityRecord> = Txn::new(state).get(Family::Meta, key::IDENTITY)?;
    if let Some(stored) = stored {
        return not_empty(stored.cluster);
    }
    let logged = consensus::read_identity(log);
    match logged.map_err(|error| BackupError::Log(Box::new(error)))? {
        Some(stored) => not_empty(stored.cluster),
        None => Ok(()),
    }
}

fn mount_points(state: &dyn KvEngine, mounts: &[MountId]) -> Result<Vec<FsPath>, BackupError> {
    let txn = Txn::new(state);
    let mut paths = Vec::new();
    for mount in mounts {
        paths.extend(txn.mount(*mount)?.map(|entry| entry.spec.path));
    }
    Ok(paths)
}

/// Writes restored records to the state engine in batches.
pub(super) struct StateWriter<'e> {
    state: &'e dyn KvEngine,
    batch: Batch,
    bytes: usize,
    state_hash: StateHash,
    /// Time on the cluster's logical clock, in milliseconds, before which no client may take over
    /// an unfinished write or store operation from the backup.
    takeover_at: u64,
}

impl<'e> StateWriter<'e> {
    pub(super) fn new(state: &'e dyn KvEngine) -> Self {
        Self {
            state,
            batch: Batch::new(),
            bytes: 0,
            state_hash: StateHash::default(),
            takeover_at: 0,
        }
    }

    pub(super) fn begin(&mut self, header: &BackupHeader) {
        let lease = header.max_lease_ms.max(MIN_TAKEOVER_DELAY_MS);
        self.takeover_at = header.applied.time.millis().saturating_add(lease);
    }

    pub(super) fn record(
        &mut self,
        family: Family,
        record_key: &[u8],
        value: &[u8],
    ) -> Result<(), BackupError> {
        match self.restored_value(family, record_key, value)? {
            Some(value) => self.put(family, record_key.to_vec(), value),
            None => Ok(()),
        }
    }

    fn put(
        &mut self,
        family: Family,
        record_key: Vec<u8>,
        value: Vec<u8>,
    ) -> Result<(), BackupError> {
        if StateHash::is_hashed(family, &record_key) {
            self.state_hash.add(family, &record_key, &value);
        }
        self.bytes += record_key.len() + value.len();
        self.batch.put(family, record_key, value);
        if self.bytes >= TARGET_BATCH_BYTES {
            self.bytes = 0;
            let batch = std::mem::take(&mut self.batch);
            self.state.write(batch, Durability::Buffered)?;
        }
        Ok(())
    }

    pub(super) fn finish(mut self, identity: &MemberIdentity) -> Result<(), BackupError> {
        let record = IdentityRecord {
            cluster: identity.cluster,
            incarnation: identity.incarnation,
        };
        self.put(Family::Meta, key::IDENTITY.to_vec(), record.encode())?;
        let mut batch = self.batch;
        self.state_hash.store(&mut batch);
        self.state.write(batch, Durability::Buffered)?;
        self.state.make_durable()?;
        Ok(())
    }

    /// Returns the value that a backed-up record has in the restored cluster, or `None` if the
    /// record is dropped.
    fn restored_value(
        &self,
        family: Family,
        record_key: &[u8],
        value: &[u8],
    ) -> Result<Option<Vec<u8>>, StateMachineError> {
        let is_pending_op = record_key.starts_with(key::RECORDS);
        Ok(Some(match family {
            Family::Meta if record_key == key::IDENTITY => return Ok(None),
            Family::Meta if record_key == key::COUNTERS => {
                Record::encode(&advance_counters(Record::decode(value)?))
            }
            Family::Intents if is_pending_op => {
                let mut intent = Intent::decode(value)?;
                intent.in_doubt_until = intent.in_doubt_until.max(self.takeover_at);
                // The original cluster may still be sending their parts. Without them, recovering an
                // intent only reads the store.
                intent.upload_ids.clear();
                intent.encode()
            }
            Family::Effects if is_pending_op => {
                let mut effect = Effect::decode(value)?;
                effect.in_doubt_until = effect.in_doubt_until.max(self.takeover_at);
                held::hold(effect).encode()
            }
            _ => value.to_vec(),
        }))
    }
}

fn advance_counters(counters: Counters) -> Counters {
    let skip = |number: u64| number.saturating_add(COUNTER_SKIP);
    Counters {
        inode: skip(counters.inode),
        mount: counters.mount.saturating_add(MOUNT_COUNTER_SKIP),
        session: skip(counters.session),
        intent: skip(counters.intent),
        effect: skip(counters.effect),
        node: counters.node,
        epoch: skip(counters.epoch),
    }
}
