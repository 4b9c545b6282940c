//! Per-path settings, which a path's descendants inherit.

use std::fmt;
use std::time::Duration;

use crate::block::BlockSize;
use crate::input::{is_keyword, parse_bool};
use crate::meta::mount::WriteType;
use crate::path::FsPath;
use crate::placement::MAX_REPLICAS;
use crate::unit::{ByteSize, InvalidUnit, format_duration, parse_duration};

/// How long cached metadata is trusted before it is checked against the store again. This is the
/// `sync.interval` setting.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SyncInterval {
    /// Checks the store when the cached metadata is older than this. With zero, every open checks
    /// the store.
    Every(Duration),
    /// Never checks cached metadata against the store again automatically.
    Never,
}

impl SyncInterval {
    /// The bound for the results that are not checked at each use if the setting is absent, such as
    /// files in bulk use.
    pub const DEFAULT: SyncInterval = SyncInterval::Every(Duration::from_secs(60));

    /// Returns the maximum age of cached metadata, or `None` if it has no limit.
    pub fn max_age(self) -> Option<Duration> {
        match self {
            Self::Every(age) => Some(age),
            Self::Never => None,
        }
    }
}

impl fmt::Display for SyncInterval {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Every(duration) if duration.is_zero() => f.write_str("0"),
            Self::Every(duration) => f.write_str(&format_duration(*duration)),
            Self::Never => f.write_str("never"),
        }
    }
}

/// The settings of one path. A field that is `None` is inherited from the parent directory.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct PathConf {
    /// `write.type`: whether written data goes to the store only, or to the cache as well, and
    /// whether a rename may move its objects in the background.
    pub write_type: Option<WriteType>,
    /// `sync.interval`: how long cached metadata is trusted before it is checked against the store
    /// again.
    pub sync_interval: Option<SyncInterval>,
    /// `block.size`: the size of the blocks into which files are split for caching.
    pub block_size: Option<BlockSize>,
    /// `names.ttl`: how long a client may cache directory entries and the files that they
    /// resolve to. Intended for trees that rarely change.
    pub names_ttl: Option<Duration>,
    /// `append.delay`: how long a FUSE mount may buffer appended data after `close` has returned.
    pub append_delay: Option<Duration>,
    /// `cache.prefetch`: whether the cluster loads the rest of a data set that a job is reading.
    pub cache_prefetch: Option<bool>,
    /// `cache.quota`: how much of the cache a mount may use. It is set on the mount point, and the
    /// paths under it do not report it.
    pub cache_quota: Option<ByteSize>,
    /// `cache.replicas`: how many block nodes cache each block. The default is 1.
    pub cache_replicas: Option<u8>,
}

/// The path on which an effective setting was set.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Origin {
    /// The setting's canonical key, such as `sync.interval`.
    pub key: String,
    /// The path on which the value was set explicitly.
    pub path: FsPath,
}

impl PathConf {
    /// The canonical keys of all settings, in alphabetical order.
    pub const KEYS: [&'static str; 8] = [
        "append.delay",
        "block.size",
        "cache.prefetch",
        "cache.quota",
        "cache.replicas",
        "names.ttl",
        "sync.interval",
        "write.type",
    ];

    /// Returns the canonical key for an accepted spelling, such as `write.type` for `writeType`, or
    /// `None` if the setting is unknown.
    pub fn canonical(key: &str) -> Option<&'static str> {
        match key.to_ascii_lowercase().as_str() {
            "write.type" | "writetype" | "write_type" => Some("write.type"),
            "sync.interval" | "syncinterval" | "sync_interval" => Some("sync.interval"),
            "block.size" | "blocksize" | "block_size" => Some("block.size"),
            "append.delay" | "appenddelay" | "append_delay" => Some("append.delay"),
            "names.ttl" | "namesttl" | "names_ttl" => Some("names.ttl"),
            "cache.prefetch" | "cacheprefetch" | "cache_prefetch" => Some("cache.prefetch"),
            "cache.quota" | "cachequota" | "cache_quota" => Some("cache.quota"),
            "cache.replicas" | "cachereplicas" | "cache_replicas" => Some("cache.replicas"),
            _ => None,
        }
    }

    /// Parses `value` and assigns it to the setting `key`. Fails if the key is unknown or the value
    /// is invalid.
    pub fn set(&mut self, key: &str, value: &str) -> Result<(), SettingError> {
        let reject = |expected| SettingError::Value {
            key: key.to_owned(),
            value: value.to_owned(),
            expected,
        };
        match Self::canonical(key) {
            Some("write.type") => {
                let parsed = value.parse();
                let expected = "THROUGH, CACHE_THROUGH or ASYNC_THROUGH";
                self.write_type = Some(parsed.map_err(|_| reject(expected))?);
            }
            Some("sync.interval") => {
                let parsed = parse_interval(value);
                self.sync_interval =
                    Some(parsed.map_err(|_| reject("a duration such as 1m, 0, or never"))?);
            }
            Some("block.size") => {
                let bytes: Option<ByteSize> = value.parse().ok();
                let parsed = bytes.and_then(|b| BlockSize::from_bytes(b.get()));
                self.block_size =
                    Some(parsed.ok_or_else(|| reject("a power of two from 64KiB to 256MiB"))?);
            }
            Some("cache.prefetch") => {
                self.cache_prefetch = Some(parse_bool(value).map_err(|_| reject("true or false"))?);
            }
            Some("cache.quota") => {
                let parsed = value.parse();
                self.cache_quota = Some(parsed.map_err(|_| reject("a size such as 100GiB"))?);
            }
            Some("cache.replicas") => {
                let parsed = value.parse().ok();
                let parsed = parsed.filter(|count| (1..=MAX_REPLICAS).contains(count));
                self.cache_replicas = Some(parsed.ok_or_else(|| reject("a number from 1 to 8"))?);
            }
            Some("append.delay") => {
                let parsed = parse_duration(value);
                self.append_delay =
                    Some(parsed.map_err(|_| reject("a duration such as 5s, or 0"))?);
            }
            Some("names.ttl") => {
                let parsed = parse_duration(value);
                self.names_ttl = Some(parsed.map_err(|_| reject("a duration such as 1h, or 0"))?);
            }
            _ => return Err(SettingError::Key(key.to_owned())),
        }
        Ok(())
    }

    /// Clears the setting `key`, so that it is inherited again. Fails if the key is unknown.
    pub fn unset(&mut self, key: &str) -> Result<(), SettingError> {
        match Self::canonical(key) {
            Some("write.type") => self.write_type = None,
            Some("sync.interval") => self.sync_interval = None,
            Some("block.size") => self.block_size = None,
            Some("append.delay") => self.append_delay = None,
            Some("names.ttl") => self.names_ttl = None,
            Some("cache.prefetch") => self.cache_prefetch = None,
            Some("cache.quota") => self.cache_quota = None,
            Some("cache.replicas") => self.cache_replicas = None,
            _ => return Err(SettingError::Key(key.to_owned())),
        }
        Ok(())
    }

    /// Returns the settings that are set, as (canonical key, formatted value) pairs sorted by key.
    pub fn entries(&self) -> Vec<(&'static str, String)> {
        let mut entries = Vec::new();
        if let Some(delay) = self.append_delay {
            entries.push(("append.delay", SyncInterval::Every(delay).to_string()));
        }
        if let Some(size) = self.block_size {
            entries.push(("block.size", ByteSize(size.bytes()).to_string()));
        }
        if let Some(prefetch) = self.cache_prefetch {
            entries.push(("cache.prefetch", prefetch.to_string()));
        }
        if let Some(quota) = self.cache_quota {
            entries.push(("cache.quota", quota.to_string()));
        }
        if let Some(replicas) = self.cache_replicas {
            entries.push(("cache.replicas", replicas.to_string()));
        }
        if let Some(ttl) = self.names_ttl {
            entries.push(("names.ttl", SyncInterval::Every(ttl).to_string()));
        }
        if let Some(interval) = self.sync_interval {
            entries.push(("sync.interval", interval.to_string()));
        }
        if let Some(write_type) = self.write_type {
            entries.push(("write.type", write_type.to_string()));
        }
        entries
    }

    /// Returns `true` if no setting is set.
    pub fn is_empty(&self) -> bool {
        *self == Self::default()
    }

    /// Returns these settings, with each unset value taken from `parent`.
    pub fn inherit_from(&self, parent: &PathConf) -> PathConf {
        PathConf {
            write_type: self.write_type.or(parent.write_type),
            sync_interval: self.sync_interval.or(parent.sync_interval),
            block_size: self.block_size.or(parent.block_size),
            names_ttl: self.names_ttl.or(parent.names_ttl),
            append_delay: self.append_delay.or(parent.append_delay),
            cache_prefetch: self.cache_prefetch.or(parent.cache_prefetch),
            cache_quota: self.cache_quota.or(parent.cache_quota),
            cache_replicas: self.cache_replicas.or(parent.cache_replicas),
        }
    }

    /// Returns these settings, with the default for each unset one. `cache.quota` and
    /// `cache.replicas` have none.
    pub fn with_defaults(&self) -> PathConf {
        PathConf {
            write_type: Some(self.effective_write_type()),
            sync_interval: Some(self.effective_sync_interval()),
            block_size: Some(self.effective_block_size()),
            names_ttl: Some(self.names_ttl.unwrap_or_default()),
            append_delay: Some(self.append_delay.unwrap_or_default()),
            cache_prefetch: Some(self.effective_cache_prefetch()),
            ..self.clone()
        }
    }

    /// Returns the `cache.prefetch` setting, which is on by default.
    pub fn effective_cache_prefetch(&self) -> bool {
        self.cache_prefetch.unwrap_or(true)
    }

    /// Returns the `write.type` setting (whether writes go to the cache as well as the store), or the
    /// default if it is not set.
    pub fn effective_write_type(&self) -> WriteType {
        self.write_type.unwrap_or_default()
    }

    /// Returns the `sync.interval` setting (how long cached metadata is trusted), or the default if
    /// it is not set.
    pub fn effective_sync_interval(&self) -> SyncInterval {
        self.sync_interval.unwrap_or(SyncInterval::DEFAULT)
    }

    /// Returns the block size, or the default if it is not set.
    pub fn effective_block_size(&self) -> BlockSize {
        self.block_size.unwrap_or_default()
    }
}

fn parse_interval(text: &str) -> Result<SyncInterval, InvalidUnit> {
    if is_keyword(text, "never") || is_keyword(text, "-1") {
        return Ok(SyncInterval::Never);
    }
    parse_duration(text).map(SyncInterval::Every)
}

/// The error returned for an unknown setting or an invalid value.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum SettingError {
    /// No setting has this key.
    #[error(
        "unknown setting {0:?}; valid settings are append.delay, block.size, cache.prefetch, \
         cache.quota, cache.replicas, names.ttl, sync.interval and write.type"
    )]
    Key(String),
    /// The value is not valid for the setting.
    #[error("cannot set {key} to {value:?}: expected {expected}")]
    Value {
        /// The setting's key, as it was given.
        key: String,
        /// The rejected value.
        value: String,
        /// A description of the valid values.
        expected: &'static str,
    },
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn settings_are_read_by_every_spelling_and_printed_canonically() {
        let mut conf = PathConf::default();
        conf.set("writetype", "through").unwrap();
        conf.set("sync.interval", "5m").unwrap();
        conf.set("block.size", "1MiB").unwrap();
        conf.set("namesttl", "1h").unwrap();
        let printed = conf.entries();
        assert_eq!(printed[0], ("block.size", "1MiB".to_owned()));
        assert_eq!(printed[1], ("names.ttl", "1h".to_owned()));
        assert_eq!(printed[2].1, "5m");
        assert_eq!(printed[3].1, "THROUGH");
        let mut again = PathConf::default();
        for (key, value) in &printed {
            again.set(key, value).unwrap();
        }
        assert_eq!(again, conf);
        assert!(conf.set("block.size", "3MiB").is_err());
        for replicas in ["0", "9", "-1", "all"] {
            assert!(conf.set("cache.replicas", replicas).is_err());
        }
        assert!(conf.set("blok.size", "1MiB").is_err());
    }
}
