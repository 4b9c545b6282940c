//! Migrates a data directory, so that a crash at any point loses nothing.
//!
//! Each engine is migrated inside its own directory, which can be on another disk:
//!
//! 1. Both engines are converted into their subdirectories `migrating`. The originals are only read.
//! 2. For each engine, `db` becomes `db.unmigrated`, and the new `db` takes its place.
//! 3. The new `ENGINE` file replaces the old one. Until then, the next attempt starts again from the
//!    original, which is deleted only afterward.
//! 4. `node.json` gets the current format.

use std::fs::{self, File};
use std::io::{self, Write as _};
use std::ops::ControlFlow;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use arustio_types::{Classify, ErrorKind};
use serde_json::{Value, json};

use super::commands::LOG_RECORD;
use super::fields::edit;
use super::records::record;
use crate::consensus::rewrite::rewrite_unapplied_commands;
use crate::engine::{
    Batch, Durability, EngineKind, Family, KvEngine, KvEngineExt as _, RocksConfig, RocksEngine,
    Scan,
};
use crate::error::{EngineError, FatalError, StateMachineError};
use crate::inspect;
use crate::namespace::StateHash;

const OLD_NODE_FORMAT: u32 = 2;
const OLD_ENGINE_FORMAT: &str = "3";
const NODE_FORMAT: u32 = 1;
/// The directory of the converted engine, and the original database while it is being replaced.
const CONVERTED: &str = "migrating";
const ORIGINAL: &str = "db.unmigrated";
/// The approximate size of a write batch, which bounds the memory of a migration.
const BATCH_BYTES: usize = 4 << 20;

/// An error that has stopped the migration of a data directory.
#[derive(Debug, thiserror::Error)]
pub enum MigrationError {
    /// Another process has locked the directory.
    #[error("another server is using it; stop that server first")]
    InUse,
    /// The directory belongs to another user, who could not open what root writes there.
    #[error("it belongs to the user with ID {0}; run this command as that user")]
    OtherOwner(u32),
    /// A file operation failed.
    #[error("{}: {source}", .path.display())]
    Io {
        /// The file or directory.
        path: PathBuf,
        /// The cause.
        source: io::Error,
    },
    /// An engine cannot be read or written.
    #[error(transparent)]
    Engine(#[from] EngineError),
    /// A record is malformed.
    #[error(transparent)]
    State(#[from] StateMachineError),
    /// The Raft log is malformed.
    #[error(transparent)]
    Log(#[from] Box<FatalError>),
}

impl Classify for MigrationError {
    fn kind(&self) -> ErrorKind {
        match self {
            Self::InUse => ErrorKind::Conflict,
            Self::OtherOwner(_) => ErrorKind::PermissionDenied,
            Self::Io { .. } => ErrorKind::Internal,
            Self::Engine(error) => error.kind(),
            Self::State(error) => error.kind(),
            Self::Log(error) => error.kind(),
        }
    }
}

/// Migrates the data directory `dir` if it needs that, or completes an interrupted migration. Blocks
/// until the result is durable. The disk needs free space for a second copy of the metadata.
///
/// # Errors
/// Fails if the directory is in use, if it is corrupt, or on an I/O error. The call can be retried.
pub fn data_dir(dir: &Path) -> Result<(), MigrationError> {
    if old_node_file(dir).is_none() {
        return Ok(());
    }
    let owner = dir.join("node.json").metadata().map_err(at(dir))?.uid();
    if owner != 0 && rustix::process::geteuid().is_root() {
        return Err(MigrationError::OtherOwner(owner));
    }
    let _lock = lock(&dir.join("server.lock"))?;
    let Some(mut node) = old_node_file(dir) else {
        return Ok(());
    };
    tracing::info!(path = %dir.display(), "migrating the data directory to the current format");
    // A block node has no engines. Those of a member may be on a disk that is not attached.
    if node["started"] == true || dir.join("meta/state/ENGINE").exists() {
        migrate_engines(&dir.join("meta/state"), &dir.join("meta/log"))?;
    }
    node["format"] = json!(NODE_FORMAT);
    if node["founders"].is_null() {
        node["founders"] = json!([]);
    }
    let staged = dir.join("node.json.migrating");
    let write = |mut file: File| writeln!(file, "{node:#}").and_then(|()| file.sync_all());
    File::create(&staged).and_then(write).map_err(at(&staged))?;
    rename(&staged, &dir.join("node.json"))
}

/// Returns the contents of `node.json` if it must be migrated. The server reports other problems.
fn old_node_file(dir: &Path) -> Option<Value> {
    let node: Value = serde_json::from_slice(&fs::read(dir.join("node.json")).ok()?).ok()?;
    (node["format"] == OLD_NODE_FORMAT).then_some(node)
}

fn migrate_engines(state: &Path, log: &Path) -> Result<(), MigrationError> {
    let (is_state_old, is_log_old) = (prepare(state)?, prepare(log)?);
    let applied = if is_state_old {
        let (old, new) = open(EngineKind::State, state)?;
        copy(&*old, &new, record)?;
        let mut batch = Batch::new();
        StateHash::compute(&new)?.0.store(&mut batch);
        new.write(batch, Durability::Synced)?;
        inspect::applied(&new)?
    } else {
        inspect::applied(&RocksEngine::open(
            EngineKind::State,
            state,
            RocksConfig::default(),
        )?)?
    };
    if is_log_old {
        let (old, new) = open(EngineKind::Log, log)?;
        copy(&*old, &new, |_, _, value| Ok(Some(value.to_vec())))?;
        let migrate = |command: &[u8]| edit(command, LOG_RECORD).map_err(|error| error.to_string());
        rewrite_unapplied_commands(Arc::new(new), applied.position.index, migrate)
            .map_err(Box::new)?;
    }
    for (engine, is_old) in [(state, is_state_old), (log, is_log_old)] {
        let converted = engine.join(CONVERTED);
        if is_old {
            rename(&engine.join("db"), &engine.join(ORIGINAL))?;
            rename(&converted.join("db"), &engine.join("db"))?;
            rename(&converted.join("ENGINE"), &engine.join("ENGINE"))?;
        }
        remove(&converted)?;
        remove(&engine.join(ORIGINAL))?;
    }
    Ok(())
}

/// Returns whether the directory `engine` has the old format, and if so, undoes an earlier attempt.
fn prepare(engine: &Path) -> Result<bool, MigrationError> {
    let file = engine.join("ENGINE");
    let text = fs::read_to_string(&file).map_err(at(&file))?;
    if text.split_whitespace().last() != Some(OLD_ENGINE_FORMAT) {
        return Ok(false);
    }
    if engine.join(ORIGINAL).exists() {
        remove(&engine.join("db"))?;
        rename(&engine.join(ORIGINAL), &engine.join("db"))?;
    }
    remove(&engine.join(CONVERTED))?;
    Ok(true)
}

/// Opens the database in the directory `engine` read-only, and an empty engine for its conversion.
fn open(kind: EngineKind, engine: &Path) -> Result<(Box<dyn KvEngine>, RocksEngine), EngineError> {
    let new = RocksEngine::open(
        kind,
        &engine.join(CONVERTED),
        RocksConfig::default_for(kind),
    )?;
    Ok((new.open_copy(&engine.join("db"))?, new))
}

/// Copies all keys of `from` to `to`, with the values that `convert` returns.
fn copy(
    from: &dyn KvEngine,
    to: &dyn KvEngine,
    convert: impl Fn(Family, &[u8], &[u8]) -> Result<Option<Vec<u8>>, StateMachineError>,
) -> Result<(), MigrationError> {
    let (mut batch, mut bytes) = (Batch::new(), 0);
    for &family in from.kind().families() {
        from.try_scan(family, Scan::all(), |key, value| {
            if let Some(converted) = convert(family, key, value)? {
                batch.put(family, key, converted);
            }
            bytes += key.len() + value.len();
            if bytes >= BATCH_BYTES {
                bytes = 0;
                to.write(std::mem::take(&mut batch), Durability::Buffered)?;
            }
            Ok::<_, MigrationError>(ControlFlow::Continue(()))
        })?;
    }
    Ok(to.write(batch, Durability::Synced)?)
}

/// Takes the lock that a running server holds, until the result is dropped.
fn lock(path: &Path) -> Result<File, MigrationError> {
    let file = File::options().create(true).append(true).open(path);
    let file = file.map_err(at(path))?;
    match file.try_lock() {
        Ok(()) => Ok(file),
        Err(fs::TryLockError::WouldBlock) => Err(MigrationError::InUse),
        Err(fs::TryLockError::Error(error)) => Err(at(path)(error)),
    }
}

/// Renames `from` to `to`. The new name is durable on return.
fn rename(from: &Path, to: &Path) -> Result<(), MigrationError> {
    fs::rename(from, to).map_err(at(from))?;
    let dir = to.with_file_name(".");
    File::open(&dir)
        .and_then(|dir| dir.sync_all())
        .map_err(at(&dir))
}

fn remove(dir: &Path) -> Result<(), MigrationError> {
    match fs::remove_dir_all(dir) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(at(dir)(error)),
        _ => Ok(()),
    }
}

fn at(path: &Path) -> impl FnOnce(io::Error) -> MigrationError {
    let path = path.to_owned();
    |source| MigrationError::Io { path, source }
}
