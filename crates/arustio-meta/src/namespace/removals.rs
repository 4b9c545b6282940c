//! Which names were removed lately, so that a listing that still has them is not believed (L2).
//!
//! A name that is gone has no record that could say when it went. This is that record: it
//! lies beside the names for as long as a listing may be on its way, and is then forgotten
//! by the commands that follow. What a listing from before that time says of names that are
//! not there is not believed at all.

use std::ops::ControlFlow;

use arustio_types::{InodeId, LogIndex};

use super::txn::{Context, Read, Txn};
use crate::engine::{Family, key};
use crate::error::StateMachineError;

/// Every so many entries some removals are forgotten.
const EVERY: u64 = 16;
/// At most so many.
const AT_ONCE: usize = 1024;

/// Remembers that a name of a directory went, or that something that covered it ended.
pub(crate) fn note(txn: &mut Txn<'_>, ctx: &Context, dir: InodeId, name: &str) {
    let at = ctx.at.get().to_be_bytes().to_vec();
    txn.put_raw(Family::Jobs, key::removal(dir, name), at);
    let time = ctx.time.to_be_bytes().to_vec();
    txn.put_raw(Family::Jobs, key::removal_by_index(ctx.at, dir, name), time);
    let newest = ctx.at.get().to_be_bytes().to_vec();
    txn.put_raw(Family::Meta, key::LAST_REMOVAL.to_vec(), newest);
}

/// What is remembered of one directory.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Removals {
    dir: InodeId,
    /// The last removal in any directory: a look that began later needs no other answer.
    newest: LogIndex,
    /// The last removal that is no longer remembered, in any directory.
    forgotten: LogIndex,
}

impl Removals {
    pub(crate) fn of(txn: &Txn<'_>, dir: InodeId) -> Read<Self> {
        Ok(Self {
            dir,
            newest: number(txn, Family::Meta, key::LAST_REMOVAL).map(LogIndex::new)?,
            forgotten: forgotten(txn)?,
        })
    }

    /// Whether a look that began at `seen` is older than what is remembered.
    pub(crate) fn forgotten_since(self, seen: LogIndex) -> bool {
        self.forgotten > seen
    }

    /// Whether a name was removed after a look that is not.
    pub(crate) fn after(self, txn: &Txn<'_>, name: &str, seen: LogIndex) -> Read<bool> {
        if self.newest <= seen {
            return Ok(false);
        }
        Ok(number(txn, Family::Jobs, &key::removal(self.dir, name))? > seen.get())
    }
}

fn forgotten(txn: &Txn<'_>) -> Read<LogIndex> {
    number(txn, Family::Meta, key::LAST_PRUNED_REMOVAL).map(LogIndex::new)
}

/// A stored number; 0 where there is none.
fn number(txn: &Txn<'_>, family: Family, at: &[u8]) -> Read<u64> {
    txn.raw(family, at)?.map_or(Ok(0), |stored| read(&stored))
}

fn read(stored: &[u8]) -> Read<u64> {
    let raw = stored
        .first_chunk()
        .ok_or_else(|| StateMachineError::Corrupt {
            what: "a removal",
            detail: "it is cut short".to_owned(),
        })?;
    Ok(u64::from_be_bytes(*raw))
}

/// Forgets removals that no listing on its way can be older than.
pub(crate) fn forget(txn: &mut Txn<'_>, ctx: &Context) -> Read<()> {
    if !ctx.at.get().is_multiple_of(EVERY) {
        return Ok(());
    }
    let kept = u64::try_from(ctx.limits.removals_kept.as_millis()).unwrap_or(u64::MAX);
    let oldest = ctx.time.saturating_sub(kept);
    // Behind what was forgotten before, whose keys are gone and would cost all the same.
    let start = key::removals_since(forgotten(txn)?);
    let mut doomed = Vec::new();
    let all = key::REMOVALS_BY_INDEX;
    txn.each(Family::Jobs, all, &start, AT_ONCE, &mut |at, time| {
        if read(time)? >= oldest {
            return Ok(ControlFlow::Break(()));
        }
        doomed.push(at.to_vec());
        Ok(ControlFlow::Continue(()))
    })?;
    for order in &doomed {
        let Some((index, removal)) = key::removal_of_index(order) else {
            continue;
        };
        txn.delete(Family::Jobs, order.clone());
        // The name may have gone once more since.
        if number(txn, Family::Jobs, &removal)? == index.get() {
            txn.delete(Family::Jobs, removal);
        }
        let mark = index.get().to_be_bytes().to_vec();
        txn.put_raw(Family::Meta, key::LAST_PRUNED_REMOVAL.to_vec(), mark);
    }
    Ok(())
}
