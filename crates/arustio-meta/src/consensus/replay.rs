//! Applies the whole log of a stopped member, to recover a group that has lost its majority.
//!
//! A follower learns that an entry is committed only after the leader has acknowledged it to the
//! client. So any entry in its log may have been acknowledged. The others were in doubt, and
//! applying them is one of their possible outcomes.

use std::sync::Arc;

use raft::eraftpb::EntryType;

use crate::config::MetaConfig;
use crate::consensus::MemberIdentity;
use crate::consensus::codec::{self, Payload};
use crate::consensus::log::RaftLog;
use crate::consensus::member::apply_entries;
use crate::consensus::membership::Membership;
use crate::consensus::peer::Peer;
use crate::engine::KvEngine;
use crate::error::FatalError;
use crate::state_machine::StateMachine;

/// What a member knows at the end of its log.
#[derive(Debug)]
pub(crate) struct LogEnd {
    pub(crate) members: Arc<Membership>,
    /// The newest command, as the state machine encoded it. `None` if the log holds no command.
    pub(crate) last_command: Option<Vec<u8>>,
}

/// Marks every entry in the log `engine` as committed, and applies it to `machine`.
///
/// Both must be copies. The group may have committed other entries, so the member could never
/// take part in it again.
pub(crate) fn apply_whole_log(
    engine: Arc<dyn KvEngine>,
    identity: MemberIdentity,
    machine: &mut impl StateMachine,
) -> Result<LogEnd, FatalError> {
    let no_members = Membership::default();
    let mut log = RaftLog::open(Arc::clone(&engine), identity, &no_members, 0)?;
    log.set_commit(log.last().index.get())?;
    let mut last_command = None;
    log.visit_after(0, &mut |entry| {
        if entry.entry_type == EntryType::EntryNormal as i32
            && let Payload::Command(_, command) = codec::decode_payload(&entry.data)?
        {
            last_command = Some(command.to_vec());
        }
        Ok(())
    })?;
    let config = MetaConfig::default().validate();
    let config = config.expect("the default settings are valid");
    // The peer is never ticked, so it starts no election and only returns the committed entries.
    let mut peer = Peer::open(&config, identity, &no_members, engine, &*machine, 0)?;
    while let Some(started) = peer.begin() {
        let committed = peer.finish(started)?.committed;
        if let Some(last) = committed.last() {
            apply_entries(machine, &committed)?;
            peer.applied(last.position.index);
        }
    }
    Ok(LogEnd {
        members: Arc::clone(peer.members()),
        last_command,
    })
}
