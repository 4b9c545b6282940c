//! The consensus thread's inbox: two queues with separate capacities.
//!
//! Client requests are rejected when they arrive faster than the thread can handle them. That
//! backpressure must not affect Raft messages: lost heartbeats depose the leader, and lost
//! acknowledgments cause retransmissions, both of which make an overloaded group worse. Raft
//! messages therefore have their own queue, which is drained first.

use std::collections::VecDeque;
use std::time::Duration;

use parking_lot::{Condvar, Mutex};

/// Selects one of the consensus thread's two input queues: the one for Raft members or the one for
/// clients.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Lane {
    /// The priority queue, for messages from other members and results of background work.
    Members,
    /// The queue for client requests.
    Clients,
}

/// The reason an item could not be queued for the consensus thread.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum PushError<T> {
    /// The item's queue is full. The item is returned to the caller.
    Full(T),
    /// The consensus thread has exited.
    Closed,
}

/// A pair of bounded queues with a single consumer.
#[derive(derive_more::Debug)]
#[debug("Inbox {{ .. }}")]
pub(crate) struct Inbox<T> {
    queues: Mutex<Queues<T>>,
    not_empty: Condvar,
    capacity: [usize; 2],
}

struct Queues<T> {
    lanes: [VecDeque<T>; 2],
    /// Set by `wake` so that `wait` returns even though both queues are empty.
    woken: bool,
    closed: bool,
}

impl<T> Queues<T> {
    fn pop(&mut self) -> Option<T> {
        self.lanes.iter_mut().find_map(VecDeque::pop_front)
    }
}

impl<T> Inbox<T> {
    /// Creates an inbox with the given capacities for the member queue and the client queue.
    pub(crate) fn new(members: usize, clients: usize) -> Self {
        let queues = Queues {
            lanes: [VecDeque::new(), VecDeque::new()],
            woken: false,
            closed: false,
        };
        Self {
            queues: Mutex::new(queues),
            not_empty: Condvar::new(),
            capacity: [members, clients],
        }
    }

    /// Adds `item` to the queue `lane`. Fails if that queue is full or the inbox is closed.
    pub(crate) fn try_push(&self, lane: Lane, item: T) -> Result<(), PushError<T>> {
        let mut queues = self.queues.lock();
        if queues.closed {
            return Err(PushError::Closed);
        }
        let index = lane as usize;
        if queues.lanes[index].len() >= self.capacity[index] {
            return Err(PushError::Full(item));
        }
        queues.lanes[index].push_back(item);
        drop(queues);
        self.not_empty.notify_one();
        Ok(())
    }

    /// Adds `item` to the member queue even if it is full. Use this for completion events, which
    /// occur once per operation and must not be lost.
    pub(crate) fn force_push(&self, item: T) {
        let mut queues = self.queues.lock();
        if !queues.closed {
            queues.lanes[Lane::Members as usize].push_back(item);
            self.not_empty.notify_one();
        }
    }

    /// Wakes the consensus thread without queuing an item.
    pub(crate) fn wake(&self) {
        self.queues.lock().woken = true;
        self.not_empty.notify_one();
    }

    /// Removes the next item, taking from the member queue first.
    pub(crate) fn try_pop(&self) -> Option<T> {
        self.queues.lock().pop()
    }

    /// Removes the next item, blocking until one arrives, `timeout` elapses or `wake` is called.
    pub(crate) fn wait(&self, timeout: Duration) -> Option<T> {
        let mut queues = self.queues.lock();
        if let Some(item) = queues.pop() {
            return Some(item);
        }
        if !queues.woken {
            self.not_empty.wait_for(&mut queues, timeout);
        }
        queues.woken = false;
        queues.pop()
    }

    /// Closes the inbox to new items and returns those that are still queued.
    pub(crate) fn close(&self) -> Vec<T> {
        let mut queues = self.queues.lock();
        queues.closed = true;
        queues
            .lanes
            .iter_mut()
            .flat_map(|lane| lane.drain(..))
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn member_lane_has_priority_and_its_own_capacity() {
        let inbox = Inbox::new(2, 1);
        assert_eq!(inbox.try_push(Lane::Clients, "ask"), Ok(()));
        assert_eq!(
            inbox.try_push(Lane::Clients, "more"),
            Err(PushError::Full("more"))
        );
        assert_eq!(inbox.try_push(Lane::Members, "beat"), Ok(()));
        assert_eq!(inbox.try_push(Lane::Members, "vote"), Ok(()));
        assert_eq!(
            inbox.try_push(Lane::Members, "late"),
            Err(PushError::Full("late"))
        );
        inbox.force_push("done");
        let taken = std::iter::from_fn(|| inbox.try_pop()).collect::<Vec<_>>();
        assert_eq!(taken, ["beat", "vote", "done", "ask"]);
    }

    #[test]
    fn wake_interrupts_wait_and_close_returns_queued_items() {
        let inbox = Inbox::new(1, 1);
        let forever = Duration::from_secs(3_600);
        inbox.wake();
        assert_eq!(inbox.wait(forever), None);
        inbox.try_push(Lane::Clients, 1).unwrap();
        assert_eq!(inbox.wait(forever), Some(1));
        inbox.try_push(Lane::Clients, 2).unwrap();
        assert_eq!(inbox.close(), [2]);
        assert_eq!(inbox.try_push(Lane::Members, 3), Err(PushError::Closed));
    }
}
