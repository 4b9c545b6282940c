//! The event queue and virtual clock, which alone determine the order of events in a simulation.

use std::collections::BTreeMap;
use std::time::Duration;

/// A queue of events ordered by virtual time. Events due at the same time are delivered in
/// insertion order.
#[derive(Debug)]
pub(super) struct EventQueue<E> {
    events: BTreeMap<(Duration, u64), E>,
    sequence: u64,
    now: Duration,
}

impl<E> EventQueue<E> {
    pub(super) fn new() -> Self {
        Self {
            events: BTreeMap::new(),
            sequence: 0,
            now: Duration::ZERO,
        }
    }

    pub(super) fn now(&self) -> Duration {
        self.now
    }

    pub(super) fn schedule_after(&mut self, delay: Duration, event: E) {
        self.sequence += 1;
        self.events.insert((self.now + delay, self.sequence), event);
    }

    /// Removes the earliest event and advances the clock to its time.
    pub(super) fn next(&mut self) -> Option<E> {
        let ((due, _), event) = self.events.pop_first()?;
        self.now = due;
        Some(event)
    }
}
