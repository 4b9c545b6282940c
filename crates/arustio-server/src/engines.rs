//! Where the metadata lives.

#[cfg(feature = "rocksdb")]
mod reserve;

use std::sync::Arc;

use arustio_meta::engine::{EngineKind, KvEngine, MemEngine};
use arustio_meta::namespace::Namespace;
#[cfg(feature = "testing")]
use arustio_meta::namespace::limits::Limits;

use crate::config::StateConfig;
use crate::data_dir::DataDir;
use crate::error::ServerError;

/// Where the metadata lives.
#[derive(Debug, Clone)]
pub enum Engine {
    /// In memory, forgotten with the server: for tests.
    Memory,
    /// In engines that the caller keeps, over restarts of the server: for tests.
    Kept {
        /// Raft log, hard state, identity.
        log: Arc<dyn KvEngine>,
        /// Everything that is replicated.
        state: Arc<dyn KvEngine>,
    },
    /// In memory, with other bounds for one command: what a large tree takes is seen in a small
    /// one. For tests; every server of a group needs the same.
    #[cfg(feature = "testing")]
    Limited(Limits),
    /// In the data folder.
    #[cfg(feature = "rocksdb")]
    Rocks,
}

/// The log engine and the state engine.
pub(crate) type Pair = (Arc<dyn KvEngine>, Arc<dyn KvEngine>);

impl Engine {
    /// Engines in memory that survive a restart of the server, though not of the process.
    pub fn kept() -> Self {
        let (log, state) = in_memory();
        Self::Kept { log, state }
    }

    /// Whether what was in it is gone after every start, as expected.
    pub(crate) fn forgets(&self) -> bool {
        #[cfg(feature = "testing")]
        if matches!(self, Self::Limited(_)) {
            return true;
        }
        matches!(self, Self::Memory)
    }

    /// The namespace with the bounds that were asked for.
    pub(crate) fn bound(&self, namespace: Namespace) -> Namespace {
        #[cfg(feature = "testing")]
        if let Self::Limited(limits) = self {
            return namespace.with_limits(*limits);
        }
        namespace
    }

    /// Opens both engines of a server. Blocks on the disk.
    #[cfg_attr(
        not(feature = "rocksdb"),
        expect(unused_variables, reason = "memory needs none")
    )]
    pub(crate) fn open(&self, data: &DataDir, tuning: &StateConfig) -> Result<Pair, ServerError> {
        match self {
            Self::Memory => Ok(in_memory()),
            #[cfg(feature = "testing")]
            Self::Limited(_) => Ok(in_memory()),
            Self::Kept { log, state } => Ok((Arc::clone(log), Arc::clone(state))),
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

fn in_memory() -> Pair {
    let engine = |kind| Arc::new(MemEngine::new(kind));
    (engine(EngineKind::Log), engine(EngineKind::State))
}

#[cfg(feature = "rocksdb")]
fn open_rocks(data: &DataDir, tuning: &StateConfig) -> Result<Pair, ServerError> {
    use arustio_meta::engine::{RocksConfig, RocksEngine};
    let folder = data.log();
    let log = RocksConfig::default_for(EngineKind::Log);
    let state = RocksConfig {
        block_cache: tuning.block_cache,
        write_buffer: tuning.write_buffer,
        ..RocksConfig::default_for(EngineKind::State)
    };
    reserve::give_up_if_full(&folder);
    let log = RocksEngine::open(EngineKind::Log, &folder, log)?;
    let state = RocksEngine::open(EngineKind::State, &data.state(), state)?;
    reserve::set_aside_if_free(&folder);
    Ok((Arc::new(log), Arc::new(state)))
}
