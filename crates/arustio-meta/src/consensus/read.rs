//! Tracks readers that are waiting for the state to be current enough, using Raft's ReadIndex
//! protocol.
//!
//! One ReadIndex request serves all readers that were waiting when it was sent; later readers wait
//! for the next one. raft-rs silently drops a request while it knows no leader that has committed
//! an entry in its term, so a request with no response is retried. A response to any attempt
//! counts. The readers proceed once the state machine has applied the returned index.
//!
//! raft-rs matches heartbeat responses to a request only by its context, and a confirmation releases
//! all earlier requests too. If a context reached the leader twice, an old response could therefore
//! release a new read. Each attempt has a new tag, and the leader makes each forwarded one unique.

use std::mem;

use arustio_types::LogIndex;

use crate::consensus::codec::Tag;
use crate::consensus::{ReplySender, fail_all};
use crate::error::StoreError;

/// Number of ticks after which a ReadIndex request with no response is retried.
const READ_INDEX_RETRY_TICKS: u32 = 2;

/// The pending reads, grouped by what they are waiting for.
#[derive(Debug)]
pub(crate) struct Reads {
    last_tag: Tag,
    /// Readers waiting for the next ReadIndex request to be sent.
    waiting: Vec<ReplySender<()>>,
    /// The ReadIndex request in flight: the tag of its first attempt, the readers waiting for it and
    /// its age in ticks.
    in_flight: Option<(Tag, Vec<ReplySender<()>>, u32)>,
    /// Readers waiting for the given index to be applied.
    awaiting_apply: Vec<(LogIndex, ReplySender<()>)>,
}

impl Reads {
    /// Creates an empty set of reads. `run` is a random ID of this process, which makes its
    /// ReadIndex request IDs (tags) unique.
    pub(crate) fn new(run: u64) -> Self {
        Self {
            last_tag: Tag { run, sequence: 0 },
            waiting: Vec::new(),
            in_flight: None,
            awaiting_apply: Vec::new(),
        }
    }

    /// Queues a linearizable read.
    pub(crate) fn wait(&mut self, reply: ReplySender<()>) {
        self.waiting.push(reply);
    }

    /// Queues a read that can proceed once `index` has been applied.
    pub(crate) fn wait_for(&mut self, index: LogIndex, reply: ReplySender<()>) {
        self.awaiting_apply.push((index, reply));
    }

    /// Returns the tag of a new ReadIndex request to send, if readers are waiting and no request is
    /// in flight.
    pub(crate) fn next_request(&mut self) -> Option<Tag> {
        if !self.can_send_request() {
            return None;
        }
        let tag = self.last_tag.next();
        self.in_flight = Some((tag, mem::take(&mut self.waiting), 0));
        Some(tag)
    }

    /// Returns whether readers are waiting and no ReadIndex request is in flight.
    pub(crate) fn can_send_request(&self) -> bool {
        self.in_flight.is_none() && !self.waiting.is_empty()
    }

    /// Advances by one tick. Returns a new tag for the ReadIndex request in flight if it is due for a
    /// retry.
    pub(crate) fn tick(&mut self) -> Option<Tag> {
        let (_, _, ticks) = self.in_flight.as_mut()?;
        *ticks += 1;
        (*ticks % READ_INDEX_RETRY_TICKS == 0).then(|| self.last_tag.next())
    }

    /// Handles the response to ReadIndex request `tag`. Its readers now wait for `index` to be
    /// applied.
    pub(crate) fn on_response(&mut self, tag: Tag, index: LogIndex) {
        if let Some((_, readers, _)) = self
            .in_flight
            .take_if(|(first, ..)| tag.run == first.run && tag.sequence >= first.sequence)
        {
            let awaiting_apply = readers.into_iter().map(|reader| (index, reader));
            self.awaiting_apply.extend(awaiting_apply);
        }
    }

    /// Wakes all readers that are waiting for an index up to `applied`.
    pub(crate) fn applied(&mut self, applied: LogIndex) {
        for (index, reader) in mem::take(&mut self.awaiting_apply) {
            if index > applied {
                self.awaiting_apply.push((index, reader));
            } else {
                let _ = reader.send(Ok(()));
            }
        }
    }

    /// Fails all pending reads with `error`.
    pub(crate) fn fail_all(&mut self, error: &StoreError) {
        let in_flight = self
            .in_flight
            .take()
            .into_iter()
            .flat_map(|(_, readers, _)| readers);
        let awaiting_apply = self.awaiting_apply.drain(..).map(|(_, reader)| reader);
        fail_all(
            self.waiting
                .drain(..)
                .chain(in_flight)
                .chain(awaiting_apply),
            error,
        );
    }

    /// Drops reads whose callers have stopped waiting.
    pub(crate) fn sweep(&mut self) {
        self.waiting.retain(|reader| !reader.is_closed());
        self.awaiting_apply
            .retain(|(_, reader)| !reader.is_closed());
        if let Some((_, readers, _)) = &mut self.in_flight {
            readers.retain(|reader| !reader.is_closed());
        }
        self.in_flight.take_if(|(_, readers, _)| readers.is_empty());
    }

    /// Returns the number of pending reads.
    pub(crate) fn len(&self) -> usize {
        let in_flight = self
            .in_flight
            .as_ref()
            .map_or(0, |(_, readers, _)| readers.len());
        self.waiting.len() + in_flight + self.awaiting_apply.len()
    }
}

#[cfg(test)]
mod tests {
    use tokio::sync::oneshot;

    use super::*;

    #[test]
    fn each_attempt_has_a_new_tag_and_releases_only_its_own_readers() {
        let mut reads = Reads::new(7);
        let start = |reads: &mut Reads| {
            let (reply, done) = oneshot::channel();
            reads.wait(reply);
            (reads.next_request().unwrap(), done)
        };
        let respond = |reads: &mut Reads, tag| {
            reads.on_response(tag, LogIndex::new(1));
            reads.applied(LogIndex::new(1));
        };
        let (first, mut done) = start(&mut reads);
        let retry = (0..READ_INDEX_RETRY_TICKS)
            .find_map(|_| reads.tick())
            .unwrap();
        assert_ne!(retry, first);
        respond(&mut reads, first);
        assert!(done.try_recv().is_ok());

        let (next, mut done) = start(&mut reads);
        respond(&mut reads, retry);
        respond(&mut reads, Tag { run: 8, ..next });
        assert!(done.try_recv().is_err());
        let retry = (0..READ_INDEX_RETRY_TICKS)
            .find_map(|_| reads.tick())
            .unwrap();
        respond(&mut reads, retry);
        assert!(done.try_recv().is_ok());
    }
}
