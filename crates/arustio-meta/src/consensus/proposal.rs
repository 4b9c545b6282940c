//! Tracks callers that are waiting for their proposed command to be applied.
//!
//! A caller is matched to its entry by tag, never by order. An entry that was proposed twice, or
//! that a later leader commits, therefore reaches the caller that proposed it, and entries from
//! other members match no caller here. When leadership is lost, every pending proposal fails with
//! [`StoreError::LeadershipLost`]. The next leader may still commit the entry, so the outcome is
//! unknown and the caller retries with the same request id.

use std::collections::HashMap;

use crate::consensus::codec::Tag;
use crate::consensus::{ReplySender, fail_all};
use crate::error::StoreError;
use crate::store::Proposed;

/// The callers waiting for their Raft proposals to be applied, indexed by the tag (unique ID) that
/// each log entry carries.
#[derive(Debug)]
pub(crate) struct Proposals<O> {
    last_tag: Tag,
    waiting: HashMap<Tag, ReplySender<Proposed<O>>>,
}

impl<O> Proposals<O> {
    /// Creates an empty set of proposals. `run` is a random ID of this process, which makes its
    /// proposal IDs (tags) unique.
    pub(crate) fn new(run: u64) -> Self {
        Self {
            last_tag: Tag { run, sequence: 0 },
            waiting: HashMap::new(),
        }
    }

    /// Registers a caller that waits for a proposal, and returns the tag (unique ID) that the log
    /// entry must carry so that its result reaches this caller.
    pub(crate) fn register(&mut self, reply: ReplySender<Proposed<O>>) -> Tag {
        let tag = self.last_tag.next();
        self.waiting.insert(tag, reply);
        tag
    }

    /// Sends `result` to the caller waiting on `tag`, after its entry was applied or rejected.
    pub(crate) fn complete(&mut self, tag: Tag, result: Result<Proposed<O>, StoreError>) {
        if let Some(reply) = self.waiting.remove(&tag) {
            // A send fails only if the caller has stopped waiting.
            let _ = reply.send(result);
        }
    }

    /// Fails all pending proposals with `error`, because their outcomes can no longer be observed.
    pub(crate) fn fail_all(&mut self, error: &StoreError) {
        fail_all(self.waiting.drain().map(|(_, reply)| reply), error);
    }

    /// Drops proposals whose callers have stopped waiting.
    pub(crate) fn sweep(&mut self) {
        self.waiting.retain(|_, reply| !reply.is_closed());
    }

    /// Returns the number of pending proposals.
    pub(crate) fn len(&self) -> usize {
        self.waiting.len()
    }
}
