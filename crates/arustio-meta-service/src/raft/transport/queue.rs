//! The bounded queue of Raft messages for one peer. Pushing never blocks.

use std::collections::VecDeque;

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::sync::Notify;

/// Maximum number of queued messages. It exceeds the Raft library's limit on in-flight messages per
/// member.
const MAX_QUEUED_MESSAGES: usize = 1024;
/// Maximum total size of the queued messages, in bytes.
const MAX_QUEUED_BYTES: usize = 64 << 20;
/// The size in bytes and the number of messages at which a batch is full.
const BATCH_LIMITS: (usize, usize) = (1 << 20, 128);

/// A bounded FIFO queue of encoded Raft messages with a single consumer.
#[derive(Debug, Default)]
pub(super) struct Queue {
    inner: Mutex<Inner>,
    not_empty: Notify,
}

#[derive(Debug, Default)]
struct Inner {
    messages: VecDeque<Bytes>,
    bytes: usize,
    dropped: bool,
}

impl Queue {
    /// Appends a message, or drops it if the queue is full.
    pub(super) fn push(&self, message: Bytes) {
        let mut inner = self.inner.lock();
        let full = inner.messages.len() >= MAX_QUEUED_MESSAGES
            || inner.bytes.saturating_add(message.len()) > MAX_QUEUED_BYTES;
        if full {
            inner.dropped = true;
        } else {
            inner.bytes += message.len();
            inner.messages.push_back(message);
        }
        drop(inner);
        self.not_empty.notify_one();
    }

    /// Waits until the queue is not empty. Only one task may wait at a time.
    pub(super) async fn wait_for_message(&self) {
        while self.inner.lock().messages.is_empty() {
            self.not_empty.notified().await;
        }
    }

    /// Waits for at least one message and returns the next batch. Cancel safe.
    pub(super) async fn next_batch(&self) -> Vec<Bytes> {
        self.wait_for_message().await;
        let mut inner = self.inner.lock();
        let mut batch = Vec::new();
        let mut bytes = 0;
        while bytes < BATCH_LIMITS.0
            && batch.len() < BATCH_LIMITS.1
            && let Some(message) = inner.messages.pop_front()
        {
            bytes += message.len();
            batch.push(message);
        }
        inner.bytes -= bytes;
        batch
    }

    /// Discards all queued messages.
    pub(super) fn clear(&self) {
        let mut inner = self.inner.lock();
        inner.messages.clear();
        inner.bytes = 0;
    }

    /// Returns whether a message was dropped because the queue was full since the previous call.
    pub(super) fn take_dropped_flag(&self) -> bool {
        std::mem::take(&mut self.inner.lock().dropped)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn messages_are_dequeued_in_order_and_in_batches() {
        let queue = Queue::default();
        for number in 0..200_u8 {
            queue.push(Bytes::from(vec![number]));
        }
        let first = queue.next_batch().await;
        assert_eq!(first.len(), BATCH_LIMITS.1);
        let second = queue.next_batch().await;
        assert_eq!(
            (first.len() + second.len(), second.last()),
            (200, Some(&Bytes::from(vec![199])))
        );
        queue.push(Bytes::from(vec![0; BATCH_LIMITS.0]));
        queue.push(Bytes::from(vec![1]));
        assert_eq!(queue.next_batch().await.len(), 1);
    }

    #[test]
    fn messages_are_dropped_when_the_queue_is_full() {
        let queue = Queue::default();
        for _ in 0..3 * MAX_QUEUED_MESSAGES {
            queue.push(Bytes::from_static(b"x"));
        }
        assert_eq!(queue.inner.lock().messages.len(), MAX_QUEUED_MESSAGES);
        assert!(queue.take_dropped_flag() && !queue.take_dropped_flag());
        queue.clear();
        let large = Bytes::from(vec![0; MAX_QUEUED_BYTES / 2]);
        for _ in 0..5 {
            queue.push(large.clone());
        }
        assert_eq!(queue.inner.lock().messages.len(), 2);
    }
}
