//! Measures a client's operations: their spans, the log of slow ones, and the usage counters.

#[cfg(feature = "slow-log")]
pub(crate) mod slow_log;
pub(crate) mod timing;
pub(crate) mod usage_counters;
pub(crate) mod warning_throttle;
