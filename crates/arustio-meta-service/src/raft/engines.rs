//! Selects and opens the storage engines for metadata.

#[cfg(feature = "rocksdb")]
mod reserve;

use std::sync::Arc;

#[cfg(feature = "rocksdb")]
use arustio_meta::engine::RocksVersion;
use arustio_meta::engine::{EngineKind, KvEngine, MemEngine};
use arustio_meta::namespace::Namespace;
#[cfg(feature = "testing")]
use arustio_meta::namespace::limits::Limits;

use crate::config::StateConfig;
use arustio_service::data_dir::DataDir;
use arustio_service::error::ServerError;

/// The storage backend for a server's metadata.
#[derive(Debug, Clone)]
pub enum Engine {
    /// In-memory engines whose contents are lost when the server stops. For tests.
    Memory,
    /// Engines owned by the caller, which survive server restarts. For tests.
    Retained {
        /// The engine for the Raft log, hard state and member identity.
        log: Arc<dyn KvEngine>,
        /// The engine for the replicated state.
        state: Arc<dyn KvEngine>,
    },
    /// In-memory engines with custom per-command limits, so that a test can trigger the behavior of
    /// a large tree with a small one. All servers in a group must use the same limits.
    #[cfg(feature = "testing")]
    Limited(Limits),
    /// Stores the Raft log and the replicated state in RocksDB databases in the data directory.
    #[cfg(feature = "rocksdb")]
    Rocks,
}

/// The key-value engines for the Raft log and for the replicated state, in that order.
pub(crate) type EnginePair = (Arc<dyn KvEngine>, Arc<dyn KvEngine>);

impl Engine {
    /// Creates in-memory engines that survive a server restart within the same process.
    pub fn retained() -> Self {
        let (log, state) = in_memory();
        Self::Retained { log, state }
    }

    /// Returns the name and version of this backend, such as `RocksDB 10.4.2`. Does blocking I/O.
    pub fn describe(&self) -> String {
        #[cfg(feature = "rocksdb")]
        if matches!(self, Self::Rocks) {
            return match RocksVersion::linked() {
                Ok(version) => format!("RocksDB {version}"),
                Err(error) => format!("cannot determine the RocksDB version: {error}"),
            };
        }
        "in-memory metadata".to_owned()
    }

    /// Returns whether this backend is expected to be empty after every restart.
    pub(crate) fn is_volatile(&self) -> bool {
        #[cfg(feature = "testing")]
        if matches!(self, Self::Limited(_)) {
            return true;
        }
        matches!(self, Self::Memory)
    }

    /// Applies the custom limits of this backend to `namespace`, if it has any.
    pub(crate) fn apply_limits(&self, namespace: Namespace) -> Namespace {
        #[cfg(feature = "testing")]
        if let Self::Limited(limits) = self {
            return namespace.with_limits(*limits);
        }
        namespace
    }

    /// Opens the log engine and the state engine. Does blocking I/O.
    #[cfg_attr(
        not(feature = "rocksdb"),
        expect(
            unused_variables,
            reason = "the in-memory engines do not use these parameters"
        )
    )]
    pub(crate) fn open(
        &self,
        data: &DataDir,
        tuning: &StateConfig,
    ) -> Result<EnginePair, ServerError> {
        match self {
            Self::Memory => Ok(in_memory()),
            #[cfg(feature = "testing")]
            Self::Limited(_) => Ok(in_memory()),
            Self::Retained { log, state } => Ok((Arc::clone(log), Arc::clone(state))),
            #[cfg(feature = "rocksdb")]
            Self::Rocks => open_rocks(data, tuning),
        }
    }
}

impl Default for Engine {
    fn default() -> Self {
        #[cfg(feature = "rocksdb")]
        return Self::Rocks;
        #[cfg(not(feature = "rocksdb"))]
        return Self::Memory;
    }
}

fn in_memory() -> EnginePair {
    let engine = |kind| Arc::new(MemEngine::new(kind));
    (engine(EngineKind::Log), engine(EngineKind::State))
}

#[cfg(feature = "rocksdb")]
fn open_rocks(data: &DataDir, tuning: &StateConfig) -> Result<EnginePair, ServerError> {
    use arustio_meta::engine::{RocksConfig, RocksEngine};

    use crate::error::engine_error;

    let dir = data.log();
    let log = RocksConfig::default_for(EngineKind::Log);
    let state = RocksConfig {
        block_cache: tuning.block_cache,
        ..RocksConfig::default_for(EngineKind::State)
    };
    reserve::release_if_disk_full(&dir);
    let log = RocksEngine::open(EngineKind::Log, &dir, log).map_err(engine_error)?;
    let state = RocksEngine::open(EngineKind::State, &data.state(), state).map_err(engine_error)?;
    reserve::reserve_if_space_available(&dir);
    Ok((Arc::new(log), Arc::new(state)))
}
