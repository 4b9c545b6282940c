//! Invariant (Raft's Log Matching property): if two logs contain an entry with the same index and
//! term, they are identical up to that entry.

use std::collections::{BTreeMap, HashMap};

use arustio_types::NodeId;

use super::{Checked, InvariantViolation};
use crate::consensus::test_access::{Peer, PeerState};

/// An entry's checksum and the term of the preceding entry.
type Link = (u32, u64);

#[derive(Debug, Default)]
pub(super) struct LogMatching {
    links: HashMap<(u64, u64), Link>,
    /// For each member, the term at every log index that has already been checked.
    seen: BTreeMap<NodeId, BTreeMap<u64, u64>>,
}

impl LogMatching {
    pub(super) fn reset_member(&mut self, id: NodeId) {
        self.seen.remove(&id);
    }

    /// Checks Raft's log matching property for the entries that are new in a member's log. Each
    /// entry is compared together with the term of its predecessor, so equality of the earlier
    /// entries follows by induction.
    pub(super) fn check(&mut self, id: NodeId, peer: &Peer, state: &PeerState) -> Checked<()> {
        let seen = self.seen.entry(id).or_default();
        let first = state.truncated.index.get() + 1;
        let last = state.last.index.get();
        seen.split_off(&(last + 1));
        if seen.last_key_value() == Some((&last, &state.last.term)) {
            return Ok(());
        }
        for index in (first..=last).rev() {
            let (term, checksum) = entry(id, peer, index)?;
            if seen.insert(index, term) == Some(term) {
                break;
            }
            let previous_term = if index == first {
                state.truncated.term
            } else {
                entry(id, peer, index - 1)?.0
            };
            let link = (checksum, previous_term);
            let known = *self.links.entry((index, term)).or_insert(link);
            if known != link {
                let detail = format!(
                    "entry {index} (term {term}) on member {id} differs from \
                                    another copy of that entry"
                );
                return Err(InvariantViolation::new("logs match", detail));
            }
        }
        Ok(())
    }
}

fn entry(id: NodeId, peer: &Peer, index: u64) -> Checked<(u64, u32)> {
    peer.stored_entry(index).ok_or_else(|| {
        InvariantViolation::new(
            "logs match",
            format!("member {id} is missing entry {index} of its log"),
        )
    })
}
