//! Invariant: entries that a member acknowledged to a leader are still in its log after a restart,
//! unless a later leader has overwritten them.

use std::collections::BTreeMap;

use arustio_types::NodeId;

use super::{Checked, InvariantViolation};
use crate::consensus::test_access::PeerState;

/// For each member, the latest term in which it acknowledged entries and the highest index that it
/// acknowledged in that term.
#[derive(Debug, Default)]
pub(super) struct DurableAcks(BTreeMap<NodeId, (u64, u64)>);

impl DurableAcks {
    pub(super) fn on_ack(&mut self, id: NodeId, term: u64, index: u64) {
        let latest = self.0.entry(id).or_default();
        *latest = (*latest).max((term, index));
    }

    pub(super) fn on_restart(&self, id: NodeId, state: &PeerState) -> Checked<()> {
        let Some(&(term, index)) = self.0.get(&id) else {
            return Ok(());
        };
        let last = state.last.index.get();
        if state.stored_term > term || (state.stored_term == term && last >= index) {
            return Ok(());
        }
        let detail = format!(
            "member {id} acknowledged entry {index} in term {term} but restarted in term {} \
             with a log that ends at {last}",
            state.stored_term
        );
        Err(InvariantViolation::new(
            "acknowledged entries survive",
            detail,
        ))
    }
}
