//! Settings for Raft and its storage.
//!
//! The application parses a [`MetaConfig`] from its files and flags. [`MetaConfig::validate`] turns
//! it into the [`CheckedMetaConfig`] that the builders take. Dependencies (engine, clock,
//! transport, RNG seed) are passed separately and are never part of the configuration.

use std::time::Duration;

use arustio_proto::convert::MAX_COMMAND_BYTES;
use arustio_types::unit::duration;
use arustio_types::{ByteSize, Classify, ErrorKind};
use serde::{Deserialize, Serialize};

/// Upper limit for [`MetaConfig::max_message`], in bytes.
pub const MAX_MESSAGE: usize = 16 << 20;

/// Raft and storage settings of a metadata server.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct MetaConfig {
    /// Interval of the Raft clock tick. Heartbeat and election timeouts are multiples of it.
    #[serde(with = "duration")]
    pub tick: Duration,
    /// Number of ticks between the leader's heartbeats.
    pub heartbeat_ticks: u32,
    /// Minimum number of ticks without a leader before a member starts an election. The actual
    /// timeout is between this value and twice this value.
    pub election_ticks: u32,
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
    /// Minimum free space on the Raft log's disk. Below it, the leader accepts only commands that
    /// free space, and stops retaining entries for lagging members.
    pub reserve: ByteSize,
    /// Maximum number of entries by which a learner may lag when it is promoted to voter.
    pub promote_lag: u64,
    /// Number of log entries between checks that all members have the same state hash.
    pub check_every: u64,
    /// Rate limit for sending a snapshot to another member, in bytes per second. The default is
    /// well below disk and network throughput, to leave bandwidth for clients.
    pub snapshot_rate: ByteSize,
}

impl Default for MetaConfig {
    fn default() -> Self {
        Self {
            // An election starts after 0.6 to 1.2 s. That yields a new leader within 1.5 s, yet two
            // missed heartbeats on a busy machine do not depose the leader.
            tick: Duration::from_millis(50),
            heartbeat_ticks: 2,
            election_ticks: 12,
            queue: 4096,
            max_command: ByteSize::mib(1),
            max_batch: ByteSize::mib(4),
            max_message: ByteSize::mib(1),
            max_inflight: 64,
            max_uncommitted: ByteSize::mib(64),
            log_cache: ByteSize::mib(8),
            compact_after: ByteSize::mib(64),
            compact_keep: 10_000,
            reserve: ByteSize::mib(256),
            promote_lag: 1_000,
            check_every: 10_000,
            snapshot_rate: ByteSize::mib(128),
        }
    }
}

impl MetaConfig {
    /// Validates the settings.
    ///
    /// # Errors
    /// Fails if a setting is out of range or conflicts with another one.
    pub fn validate(self) -> Result<CheckedMetaConfig, MetaConfigError> {
        let invalid = |setting, reason| Err(MetaConfigError { setting, reason });
        if self.tick < Duration::from_millis(1) || self.tick > Duration::from_secs(10) {
            return invalid("tick", "it must be between 1ms and 10s");
        }
        if self.heartbeat_ticks == 0 {
            return invalid("heartbeat_ticks", "it must be at least 1");
        }
        if self.election_ticks <= self.heartbeat_ticks || self.election_ticks > 10_000 {
            let reason = "it must be greater than heartbeat_ticks and at most 10000";
            return invalid("election_ticks", reason);
        }
        if self.queue == 0 {
            return invalid("queue", "it must be at least 1");
        }
        if self.max_inflight == 0 {
            return invalid("max_inflight", "it must be at least 1");
        }
        // A larger command could be committed but never applied.
        if self.max_command == ByteSize(0) || self.max_command.get() > MAX_COMMAND_BYTES as u64 {
            return invalid("max_command", "it must be between 1 B and 4 MiB");
        }
        if self.max_batch < self.max_command {
            return invalid("max_batch", "it must be at least max_command");
        }
        if self.max_message.get() > MAX_MESSAGE as u64 {
            return invalid("max_message", "it must be at most 16 MiB");
        }
        if self.max_uncommitted < self.max_batch || self.max_uncommitted < self.max_message {
            let reason = "it must be at least max_batch and max_message";
            return invalid("max_uncommitted", reason);
        }
        if self.compact_after == ByteSize(0) {
            return invalid("compact_after", "it must be at least 1 B");
        }
        if self.check_every == 0 {
            return invalid("check_every", "it must be at least 1");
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
        assert!(MetaConfig::default().validate().is_ok());
        let config = MetaConfig {
            election_ticks: 2,
            ..MetaConfig::default()
        };
        let error = config.validate().unwrap_err();
        assert!(error.to_string().contains("election_ticks"));
    }
}
