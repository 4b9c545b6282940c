//! Measures a client's operations: their spans, the log of slow ones, and the usage counters.

pub mod miss_log;
#[cfg(feature = "slow-log")]
pub mod slow_log;
pub mod timing;
pub mod usage_counters;
pub mod warning_throttle;
