//! Rewrites the commands in the log of a stopped member, for a migration to another format.

use std::sync::Arc;

use arustio_types::LogIndex;
use raft::eraftpb::EntryType;

use crate::consensus::codec::{self, Payload};
use crate::consensus::log::{RaftLog, key, read_identity};
use crate::consensus::membership::Membership;
use crate::engine::{Batch, Durability, Family, KvEngine};
use crate::error::FatalError;

/// Removes the entries up to `applied` from the log in `engine`, and replaces each later command with
/// the result of `rewrite`. The log is durable on return.
///
/// A member that lacks a removed entry gets a snapshot, and so the result that the entry had at the
/// time. State checkpoints become empty entries, because their hashes cover the previous format.
pub(crate) fn rewrite_unapplied_commands(
    engine: Arc<dyn KvEngine>,
    applied: LogIndex,
    rewrite: impl Fn(&[u8]) -> Result<Vec<u8>, String>,
) -> Result<(), FatalError> {
    let Some(identity) = read_identity(&*engine)? else {
        return Ok(());
    };
    let mut log = RaftLog::open(Arc::clone(&engine), identity, &Membership::default(), 0)?;
    let committed = LogIndex::new(log.hard_state().commit);
    log.compact(applied.min(committed).min(log.last().index))?;
    log.visit_after(0, &mut |entry| {
        if entry.entry_type != EntryType::EntryNormal as i32 {
            return Ok(());
        }
        let mut rewritten = entry.clone();
        rewritten.data = match codec::decode_payload(&entry.data)? {
            Payload::Command(time, command) => {
                let command = rewrite(command).map_err(|why| codec::corrupt("a command", &why))?;
                codec::encode_command(time, &command)
            }
            Payload::Checkpoint(..) => Vec::new(),
            Payload::Empty | Payload::Bind(_) => return Ok(()),
        };
        let mut batch = Batch::new();
        batch.put(
            Family::Log,
            key(entry.index),
            codec::encode_entry(&rewritten),
        );
        Ok(engine.write(batch, Durability::Buffered)?)
    })?;
    Ok(engine.make_durable()?)
}
