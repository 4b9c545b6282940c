//! The time limit for recovery from a fault.

use std::time::Duration;

/// How long the cluster may take to recover after a fault is healed. This is also the limit for every
/// step of the harness itself.
pub(crate) const RECOVERY_LIMIT: Duration = Duration::from_secs(120);
