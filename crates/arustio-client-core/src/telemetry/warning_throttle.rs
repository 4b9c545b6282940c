//! Limits how often a recurring failure is logged.

use std::collections::HashMap;
use std::hash::Hash;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

/// The minimum time between two warnings about one subject.
const WARNING_INTERVAL: Duration = Duration::from_secs(60);

/// When each subject `S`, such as a node, was last logged.
#[derive(Debug)]
pub struct WarningThrottle<S>(Mutex<HashMap<S, Instant>>);

impl<S> Default for WarningThrottle<S> {
    fn default() -> Self {
        Self(Mutex::default())
    }
}

impl<S: Eq + Hash> WarningThrottle<S> {
    /// Returns whether the caller should log a warning about `subject` now.
    pub fn admit(&self, subject: S) -> bool {
        let mut warned_at = self.0.lock();
        warned_at.retain(|_, at| at.elapsed() < WARNING_INTERVAL);
        let is_due = !warned_at.contains_key(&subject);
        warned_at.entry(subject).or_insert_with(Instant::now);
        is_due
    }
}
