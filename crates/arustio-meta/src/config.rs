//! Settings for Raft and its storage.
//!
//! The application parses a [`MetaConfig`] from its files and flags. [`MetaConfig::validate`] turns
//! it into the [`CheckedMetaConfig`] that the builders take. Dependencies (engine, clock,
//! transport, RNG seed) are passed separately and are never part of the configuration.

use std::ops::RangeInclusive;
use std::time::Duration;

use arustio_types::unit::duration;
use arustio_types::{ByteSize, Classify, ErrorKind};
use serde::{Deserialize, Serialize};

/// Maximum size of the entries in one Raft message to another member, unless it has only one.
pub const MAX_MESSAGE_BYTES: usize = 1 << 20;

/// The valid election timeouts. The shortest lasts three heartbeats.
const ELECTION_TIMEOUTS: RangeInclusive<Duration> =
    Duration::from_millis(300)..=Duration::from_secs(60);

/// Raft and storage settings of a metadata server.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct MetaConfig {
    /// How long a member goes without a leader before it starts an election. The actual timeout is
    /// between this value and twice this value. Must be between 300ms and 1m.
    #[serde(with = "duration")]
    pub election_timeout: Duration,
    /// Minimum free space on the Raft log's disk. Below it, the leader accepts only commands that
    /// free space, and stops retaining entries for lagging members.
    pub reserve: ByteSize,
    /// Rate limit for sending a snapshot to another member, in bytes per second. The default is
    /// well below disk and network throughput, to leave bandwidth for clients.
    pub snapshot_rate: ByteSize,
    /// The parameters that are not settings.
    #[serde(skip)]
    pub tuning: RaftTuning,
}

impl Default for MetaConfig {
    fn default() -> Self {
        Self {
            // This yields a new leader within 1.5 s, yet two missed heartbeats on a busy machine do
            // not depose the leader.
            election_timeout: Duration::from_millis(600),
            reserve: ByteSize::mib(256),
            snapshot_rate: ByteSize::mib(128),
            tuning: RaftTuning::default(),
        }
    }
}

/// The fixed parameters of Raft. The simulation varies them, so that a short run reaches each limit.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RaftTuning {
    /// Interval of the Raft clock tick. Heartbeat and election timeouts are multiples of it.
    pub tick: Duration,
    /// Number of ticks between the leader's heartbeats.
    pub heartbeat_ticks: u32,
    /// Maximum number of requests queued for the consensus thread, and also the maximum number
    /// waiting for a quorum. Further requests are rejected as busy.
    pub queue: usize,
    /// Maximum size of one command in the Raft log.
    pub max_command: ByteSize,
    /// Maximum total size of the commands in one synced log write.
    pub max_batch: ByteSize,
    /// Maximum size of one Raft message to another member.
    pub max_message: ByteSize,
    /// Maximum number of in-flight Raft messages to one member.
    pub max_inflight: usize,
    /// Maximum total size of the entries that are proposed but not yet committed.
    pub max_uncommitted: ByteSize,
    /// Maximum size of the in-memory cache of log entries that are not applied yet.
    pub log_cache: ByteSize,
    /// Total size of applied entries at which the Raft log is compacted. The log may grow to four
    /// times this size while a responsive member still needs the entries, and without limit for a
    /// member that is catching up after a snapshot.
    pub compact_after: ByteSize,
    /// Number of applied entries that compaction retains for members that lag slightly.
    pub compact_keep: u64,
    /// Maximum number of entries by which a learner may lag when it is promoted to voter.
    pub promote_lag: u64,
    /// Number of log entries between checks that all members have the same state hash.
    pub check_every: u64,
}

impl Default for RaftTuning {
    fn default() -> Self {
        Self {
            tick: Duration::from_millis(50),
            heartbeat_ticks: 2,
            queue: 4096,
            max_command: ByteSize::mib(1),
            max_batch: ByteSize::mib(4),
            max_message: ByteSize(MAX_MESSAGE_BYTES as u64),
            max_inflight: 64,
            max_uncommitted: ByteSize::mib(64),
            log_cache: ByteSize::mib(8),
            compact_after: ByteSize::mib(64),
            compact_keep: 10_000,
            promote_lag: 1_000,
            check_every: 10_000,
        }
    }
}

impl MetaConfig {
    /// Returns the election timeout as a number of ticks, rounded up.
    pub(crate) fn election_ticks(&self) -> u32 {
        let tick_nanos = self.tuning.tick.as_nanos();
        let ticks = self.election_timeout.as_nanos().div_ceil(tick_nanos);
        u32::try_from(ticks).unwrap_or(u32::MAX)
    }

    /// Validates the settings.
    ///
    /// # Errors
    /// Fails if a setting is out of range.
    pub fn validate(self) -> Result<CheckedMetaConfig, MetaConfigError> {
        let invalid = |setting, reason| Err(MetaConfigError { setting, reason });
        if !ELECTION_TIMEOUTS.contains(&self.election_timeout) {
            return invalid("election_timeout", "it must be between 300ms and 1m");
        }
        if self.snapshot_rate < ByteSize::kib(64) {
            return invalid("snapshot_rate", "it must be at least 64 KiB");
        }
        Ok(CheckedMetaConfig(self))
    }
}

/// A [`MetaConfig`] that has passed [`MetaConfig::validate`].
#[derive(Debug, Clone, derive_more::Deref)]
pub struct CheckedMetaConfig(MetaConfig);

/// The error returned when a [`MetaConfig`] setting is invalid.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("invalid setting {setting}: {reason}")]
pub struct MetaConfigError {
    setting: &'static str,
    reason: &'static str,
}

impl Classify for MetaConfigError {
    fn kind(&self) -> ErrorKind {
        ErrorKind::InvalidArgument
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn defaults_are_valid_and_invalid_settings_are_rejected() {
        let defaults = MetaConfig::default().validate().unwrap();
        assert_eq!(defaults.election_ticks(), 12);
        let config = MetaConfig {
            election_timeout: Duration::from_millis(100),
            ..MetaConfig::default()
        };
        let error = config.validate().unwrap_err();
        assert!(error.to_string().contains("election_timeout"));
    }
}
