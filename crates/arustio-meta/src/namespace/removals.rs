//! Tombstones for recently removed entries, so that a stale listing cannot resurrect them.
//!
//! A removed entry has no record that could hold the log index of its removal, so a separate
//! tombstone holds it. The tombstone is kept for as long as an older listing may be in flight, and
//! later commands then expire it. A listing that started before an expired tombstone is not trusted
//! to add any entry.

use std::ops::ControlFlow;

use arustio_types::{InodeId, LogIndex};

use super::txn::{Context, Read, Txn};
use crate::engine::{Family, key};
use crate::error::StateMachineError;

/// The number of Raft log entries between two cleanups of the expired tombstones of removed
/// directory entries.
const EXPIRY_INTERVAL_ENTRIES: u64 = 16;
/// The maximum number of tombstones that one command deletes.
const MAX_EXPIRED_PER_BATCH: usize = 1024;

/// Records a tombstone for `name` in `dir`, so that an older store listing cannot bring the entry
/// back. Called when the entry is removed, and when a pending write or store operation on it
/// completes.
pub(crate) fn record(txn: &mut Txn<'_>, ctx: &Context, dir: InodeId, name: &str) {
    let index_bytes = ctx.log_index.get().to_be_bytes().to_vec();
    txn.put_raw(Family::Jobs, key::removal(dir, name), index_bytes);
    let time = ctx.time.to_be_bytes().to_vec();
    txn.put_raw(
        Family::Jobs,
        key::removal_by_index(ctx.log_index, dir, name),
        time,
    );
    let newest = ctx.log_index.get().to_be_bytes().to_vec();
    txn.put_raw(Family::Meta, key::LAST_REMOVAL.to_vec(), newest);
}

/// Checks a store listing of one directory against the tombstones of removed entries, so that a
/// stale listing does not restore them.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Removals {
    dir: InodeId,
    /// The log index of the latest removal in any directory. A listing that started later needs no
    /// tombstone lookups.
    newest: LogIndex,
    /// The log index of the latest removal, in any directory, whose tombstone has expired.
    newest_expired: LogIndex,
}

impl Removals {
    pub(crate) fn load(txn: &Txn<'_>, dir: InodeId) -> Read<Self> {
        Ok(Self {
            dir,
            newest: load_u64(txn, Family::Meta, key::LAST_REMOVAL).map(LogIndex::new)?,
            newest_expired: newest_expired(txn)?,
        })
    }

    /// Returns `true` if a tombstone recorded after the log index `seen` has already expired. In
    /// that case, a store listing that started at `seen` can no longer be checked for entries that
    /// were removed since.
    pub(crate) fn expired_since(self, seen: LogIndex) -> bool {
        self.newest_expired > seen
    }

    /// Returns `true` if `name` was removed after the log index `seen`. The result is reliable only
    /// if [`Self::expired_since`] returns `false`.
    pub(crate) fn removed_since(self, txn: &Txn<'_>, name: &str, seen: LogIndex) -> Read<bool> {
        if self.newest <= seen {
            return Ok(false);
        }
        Ok(load_u64(txn, Family::Jobs, &key::removal(self.dir, name))? > seen.get())
    }
}

fn newest_expired(txn: &Txn<'_>) -> Read<LogIndex> {
    load_u64(txn, Family::Meta, key::LAST_PRUNED_REMOVAL).map(LogIndex::new)
}

/// Reads a stored `u64`, or returns 0 if the key does not exist.
fn load_u64(txn: &Txn<'_>, family: Family, record_key: &[u8]) -> Read<u64> {
    txn.raw(family, record_key)?
        .map_or(Ok(0), |stored| decode_u64(&stored))
}

fn decode_u64(stored: &[u8]) -> Read<u64> {
    let raw = stored
        .first_chunk()
        .ok_or_else(|| StateMachineError::Corrupt {
            what: "a tombstone",
            detail: "it is truncated".to_owned(),
        })?;
    Ok(u64::from_be_bytes(*raw))
}

/// Deletes a batch of tombstones that are older than the retention period, and so older than any
/// listing in flight.
pub(crate) fn expire(txn: &mut Txn<'_>, ctx: &Context) -> Read<()> {
    if !ctx.log_index.get().is_multiple_of(EXPIRY_INTERVAL_ENTRIES) {
        return Ok(());
    }
    let retention_millis =
        u64::try_from(ctx.limits.removal_retention.as_millis()).unwrap_or(u64::MAX);
    let oldest = ctx.time.saturating_sub(retention_millis);
    // Start after the tombstones that have already expired. Their keys are deleted, but scanning
    // over them would still cost time.
    let start = key::removals_since(newest_expired(txn)?);
    let mut to_delete = Vec::new();
    let all = key::REMOVALS_BY_INDEX;
    txn.each(
        Family::Jobs,
        all,
        &start,
        MAX_EXPIRED_PER_BATCH,
        &mut |record_key, time| {
            if decode_u64(time)? >= oldest {
                return Ok(ControlFlow::Break(()));
            }
            to_delete.push(record_key.to_vec());
            Ok(ControlFlow::Continue(()))
        },
    )?;
    for index_key in &to_delete {
        let Some((index, removal)) = key::removal_of_index(index_key) else {
            continue;
        };
        txn.delete(Family::Jobs, index_key.clone());
        // Keep the tombstone if the same name was removed again later.
        if load_u64(txn, Family::Jobs, &removal)? == index.get() {
            txn.delete(Family::Jobs, removal);
        }
        let index_bytes = index.get().to_be_bytes().to_vec();
        txn.put_raw(Family::Meta, key::LAST_PRUNED_REMOVAL.to_vec(), index_bytes);
    }
    Ok(())
}
