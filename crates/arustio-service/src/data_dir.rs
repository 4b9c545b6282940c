//! The data directory: its lock, its identity and its layout.
//!
//! ```text
//! DATA/server.lock    locked while a server runs; contains its process ID
//! DATA/node.json      format, instance ID; cluster, incarnation, member ID, initial members
//! DATA/cluster.key    encrypts mount credentials; mode 0600
//! DATA/join.json      the member ID and voters that a server received when it joined with a token
//! DATA/remembered.toml         the role and addresses that were given with --init or --join
//! DATA/block-certificate.json  the key and certificate of a block-only node; mode 0600
//! DATA/meta/log       the Raft log engine
//! DATA/meta/state     the state engine
//! DATA/meta/snapshots Raft snapshots being created or received; emptied at each start
//! DATA/meta/recovering the databases that `metadata recover` is building
//! DATA/pinned-contents the content IDs whose blocks the cache protects from eviction
//! DATA/cache          the block cache
//! ```
//!
//! A new directory gets an *instance ID*, a random number that identifies it permanently. Later it
//! is assigned to a cluster member, exactly once. `node.json` is written before anything that it
//! refers to exists, so after a crash during the first start, the next start completes the setup.
//! The `started` flag is written only after the log has been opened, so a lost log can be
//! distinguished from one that never existed.

mod recovery;

use std::collections::BTreeMap;
use std::fs::{self, DirBuilder, File, OpenOptions, Permissions};
use std::io::{self, BufWriter, Read as _, Seek as _, Write as _};
use std::os::unix::fs::{DirBuilderExt as _, OpenOptionsExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use arustio_auth::rotation::StoredKeys;
use arustio_types::cluster::{MemberIdentity, MemberInfo};
use arustio_types::text::shell_quoted;
use arustio_types::{ClusterId, Incarnation, NodeId, user_file};
use parking_lot::Mutex;
use rustix::fs::{FlockOperation, flock};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::error::ServerError;
use crate::random::random;
use crate::tasks::blocking;

/// Version of the data directory's layout and contents.
const FORMAT_VERSION: u32 = 1;
/// Name of the subdirectory in which a restore from a backup builds the metadata databases before
/// it moves them into place.
const RESTORE_DIR_NAME: &str = "meta.restoring";
/// Length of the cluster key, in bytes.
const KEY_BYTES: usize = 32;
/// Maximum number of bytes read from a file that [`DataDir::write_json`] wrote.
const MAX_JSON_FILE_BYTES: u64 = 1 << 20;
/// Name of the key file in the data directory.
pub const CLUSTER_KEY_FILE: &str = "cluster.key";

/// A data directory that is locked by this process.
#[derive(Debug)]
pub struct DataDir {
    path: PathBuf,
    node: Mutex<NodeFile>,
    _lock: DirLock,
}

/// The identity and initial members of a cluster. The record is the same on all initial members and
/// never changes.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct BootstrapRecord {
    /// The ID of the cluster.
    pub cluster: ClusterId,
    /// The incarnation, which changes when the cluster is restored from a backup.
    pub incarnation: Incarnation,
    /// The members that bootstrapped the cluster, by member ID.
    pub initial_members: BTreeMap<NodeId, MemberInfo>,
    /// The earlier incarnations that were replaced because they had lost their majority.
    pub replaced: Vec<Incarnation>,
}

impl BootstrapRecord {
    /// Returns whether a recovery has replaced `incarnation`, whose members must therefore stop.
    pub fn has_replaced(&self, incarnation: Incarnation) -> bool {
        self.replaced.contains(&incarnation)
    }

    /// Returns the identity of `member` in this cluster.
    pub fn identity(&self, member: NodeId) -> MemberIdentity {
        MemberIdentity {
            cluster: self.cluster,
            incarnation: self.incarnation,
            member,
        }
    }
}

/// The cluster member that a data directory belongs to.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DataDirOwner {
    /// The member ID.
    pub member: NodeId,
    /// The identity and initial members of the member's cluster.
    pub bootstrap: BootstrapRecord,
    /// Whether the member joined an existing cluster instead of being an initial member.
    pub joined: bool,
    /// Whether the member's Raft log has been opened before.
    pub started: bool,
}

impl DataDirOwner {
    /// Returns the member's identity in its Raft group.
    pub fn identity(&self) -> MemberIdentity {
        self.bootstrap.identity(self.member)
    }

    /// Returns whether this member was the only initial member of its cluster.
    pub fn bootstrapped_single_node(&self) -> bool {
        !self.joined && self.bootstrap.initial_members.len() <= 1
    }
}

/// The location of the cluster key, and whether to generate the key if it is missing.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct KeyFile {
    /// Path of the key file. `None` means `cluster.key` in the data directory.
    pub path: Option<PathBuf>,
    /// Whether to generate the key if the file is missing. Only a server that is about to create
    /// a cluster by itself may do that.
    pub may_generate: bool,
}

/// The only part of `node.json` that every format has.
#[derive(Deserialize)]
struct NodeFileHeader {
    format: u32,
}

#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
struct NodeFile {
    format: u32,
    /// The cluster ID in hexadecimal. Until the directory belongs to a cluster, this and all
    /// following fields except `instance` are empty.
    cluster: String,
    incarnation: u64,
    member: u64,
    instance: String,
    founders: Vec<InitialMemberEntry>,
    joined: bool,
    started: bool,
    /// Whether a rotation has written `cluster.key`, which makes `cluster.key_file` obsolete.
    key_rotated: bool,
    /// The incarnations that recoveries have replaced.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    replaced: Vec<u64>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct InitialMemberEntry {
    member: u64,
    address: String,
    instance: String,
}

impl DataDir {
    /// Opens and locks the data directory, creating it if necessary. Does a small amount of
    /// blocking I/O.
    ///
    /// # Errors
    ///
    /// Fails if another server holds the lock, if `node.json` is corrupt or has another format
    /// version, or on an I/O error.
    pub fn open(path: &Path) -> Result<Self, ServerError> {
        create_private_dir(path)?;
        let path =
            fs::canonicalize(path).map_err(ServerError::io("resolve the data directory", path))?;
        let lock = lock(&path)?;
        let node = load_node_file(&path)?;
        for part in ["meta", "cache"] {
            let part = path.join(part);
            create_private_dir(&part)?;
            restrict_to_owner(&part);
        }
        let data = Self {
            path,
            node: Mutex::new(node),
            _lock: lock,
        };
        data.clean_up_recovery()?;
        Ok(data)
    }

    /// Returns the canonical path of the data directory.
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Gives other users search (execute) permission on the data directory, so that they can
    /// connect to the UNIX socket in it. They still cannot list the directory or open its private
    /// files.
    pub fn allow_traversal_by_others(&self) -> Result<(), ServerError> {
        let updated = fs::metadata(&self.path).and_then(|metadata| {
            let mode = metadata.permissions().mode();
            fs::set_permissions(&self.path, Permissions::from_mode(mode | 0o011))
        });
        updated.map_err(ServerError::io(
            "grant other users execute permission on",
            &self.path,
        ))
    }

    /// Returns the directory of the Raft log engine.
    pub fn log(&self) -> PathBuf {
        self.path.join("meta").join("log")
    }

    /// Returns the directory of the state engine, which stores the namespace.
    pub fn state(&self) -> PathBuf {
        self.path.join("meta").join("state")
    }

    /// Returns the directory for Raft snapshots.
    pub fn snapshots(&self) -> PathBuf {
        self.path.join("meta").join("snapshots")
    }

    /// Returns the directory of the block cache.
    pub fn cache(&self) -> PathBuf {
        self.path.join("cache")
    }

    /// Returns the random instance ID that identifies this directory and its block node. Fails if
    /// the ID in `node.json` is malformed.
    pub fn instance(&self) -> Result<u128, ServerError> {
        let text = self.node.lock().instance.clone();
        self.parse_hex(&text, "instance")
    }

    /// Returns the cluster member that this directory belongs to, or `None` if it is not part of a
    /// cluster yet.
    pub fn owner(&self) -> Result<Option<DataDirOwner>, ServerError> {
        let node = self.node.lock().clone();
        if node.cluster.is_empty() {
            return Ok(None);
        }
        let mut initial_members = BTreeMap::new();
        for entry in &node.founders {
            let instance =
                self.parse_hex(&entry.instance, "the instance ID of an initial member")?;
            let address = entry.address.clone();
            let info = MemberInfo { address, instance };
            initial_members.insert(NodeId::new(entry.member), info);
        }
        let member = NodeId::new(node.member);
        if initial_members.is_empty() {
            // A cluster that was restored or recovered starts with this member only.
            initial_members.insert(member, MemberInfo::default());
        }
        let bootstrap = BootstrapRecord {
            cluster: ClusterId::new(self.parse_hex(&node.cluster, "cluster")?),
            incarnation: Incarnation::new(node.incarnation),
            initial_members,
            replaced: node.replaced.into_iter().map(Incarnation::new).collect(),
        };
        Ok(Some(DataDirOwner {
            member,
            bootstrap,
            joined: node.joined,
            started: node.started,
        }))
    }

    /// Records that this directory belongs to `owner`. The change is durable on return.
    pub fn set_owner(&self, owner: &DataDirOwner) -> Result<(), ServerError> {
        let bootstrap = &owner.bootstrap;
        let entry = |(member, info): (&NodeId, &MemberInfo)| InitialMemberEntry {
            member: member.get(),
            address: info.address.clone(),
            instance: to_hex(info.instance),
        };
        let node = NodeFile {
            cluster: to_hex(bootstrap.cluster.get()),
            incarnation: bootstrap.incarnation.get(),
            member: owner.member.get(),
            founders: bootstrap.initial_members.iter().map(entry).collect(),
            replaced: bootstrap.replaced.iter().map(|old| old.get()).collect(),
            joined: owner.joined,
            started: owner.started,
            ..self.node.lock().clone()
        };
        write_node(&self.path.join("node.json"), &node)?;
        *self.node.lock() = node;
        Ok(())
    }

    /// Loads the cluster keys.
    ///
    /// # Errors
    ///
    /// Fails if the key file is missing and may not be generated, is accessible to other users, or
    /// does not contain a valid key.
    pub fn cluster_keys(&self, key: &KeyFile) -> Result<StoredKeys, ServerError> {
        // If the rotated keys are lost, the configured file would reinstate a retired key.
        let configured = key
            .path
            .as_deref()
            .filter(|_| !self.node.lock().key_rotated);
        let path = effective_key_file(&self.path, configured)?;
        match read_keys(&path) {
            Err(ServerError::KeyMissing { .. }) if key.may_generate => generate_key(&path),
            result => result,
        }
    }

    /// Writes `keys` to `cluster.key`. They are durable on return. `cluster.key_file` is never
    /// written, because it may be read-only or shared.
    pub fn store_rotated_keys(&self, keys: &StoredKeys) -> Result<(), ServerError> {
        write_line(&self.path.join(CLUSTER_KEY_FILE), &keys.reveal(), 0o600)?;
        let mut node = self.node.lock().clone();
        if !node.key_rotated {
            node.key_rotated = true;
            write_node(&self.path.join("node.json"), &node)?;
            *self.node.lock() = node;
        }
        Ok(())
    }

    /// Reads the file `name` that [`write_json`](Self::write_json) wrote, or returns `None` if it
    /// does not exist. Does a small amount of blocking I/O.
    pub fn read_json<T: DeserializeOwned>(&self, name: &str) -> Result<Option<T>, ServerError> {
        let path = self.path.join(name);
        let file = ignore_not_found(File::open(&path)).map_err(ServerError::io("read", &path))?;
        let parse = |file: File| {
            serde_json::from_reader(io::BufReader::new(file.take(MAX_JSON_FILE_BYTES)))
        };
        // The parser's message is omitted, because it can quote a secret.
        let reason =
            "cannot parse the file; delete it, and start the server with --join and a token";
        file.map(parse)
            .transpose()
            .map_err(|_| ServerError::data_file(&path, reason))
    }

    /// Replaces the file `name` with `value` as JSON, like [`write_private`](Self::write_private).
    pub async fn write_json(
        self: &Arc<Self>,
        name: &'static str,
        value: &impl Serialize,
    ) -> Result<(), ServerError> {
        let text =
            serde_json::to_string_pretty(value).map_err(ServerError::start("encode JSON"))?;
        self.write_private(name, text).await
    }

    /// Atomically replaces the file `name`, which only this user can read. It is durable on return.
    pub async fn write_private(
        self: &Arc<Self>,
        name: &'static str,
        text: String,
    ) -> Result<(), ServerError> {
        let data = Arc::clone(self);
        blocking(move || write_line(&data.path.join(name), text.trim_end(), 0o600)).await
    }

    fn parse_hex(&self, text: &str, field: &str) -> Result<u128, ServerError> {
        u128::from_str_radix(text, 16).map_err(|_| {
            let reason = format!("{field} is not hexadecimal; restore the file from a backup");
            ServerError::data_file(&self.path.join("node.json"), reason)
        })
    }
}

/// An empty data directory into which a backup is being restored. It is locked, but does not belong
/// to a cluster member yet.
#[derive(Debug)]
pub struct RestoreDir {
    path: PathBuf,
    _lock: DirLock,
}

impl RestoreDir {
    /// Locks the directory at `path` for a restore, creating it if necessary.
    ///
    /// # Errors
    ///
    /// Fails if a server is using the directory, or if it contains anything other than the cluster
    /// key and the leftovers of an interrupted restore.
    pub fn open(path: &Path) -> Result<Self, ServerError> {
        create_private_dir(path)?;
        let path =
            fs::canonicalize(path).map_err(ServerError::io("resolve the data directory", path))?;
        let lock = lock(&path)?;
        let entries = fs::read_dir(&path).map_err(ServerError::io("list", &path))?;
        for entry in entries {
            let entry = entry.map_err(ServerError::io("list", &path))?;
            let name = entry.file_name().to_string_lossy().into_owned();
            if !["server.lock", CLUSTER_KEY_FILE, RESTORE_DIR_NAME].contains(&name.as_str()) {
                return Err(ServerError::Occupied { path, found: name });
            }
        }
        let leftover = path.join(RESTORE_DIR_NAME);
        ignore_not_found(fs::remove_dir_all(&leftover))
            .map_err(ServerError::io("remove", &leftover))?;
        Ok(Self { path, _lock: lock })
    }

    /// Returns the canonical path of the data directory.
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Returns the temporary directory in which the restore builds the metadata database `name`
    /// (`log` or `state`).
    pub fn engine(&self, name: &str) -> PathBuf {
        self.path.join(RESTORE_DIR_NAME).join(name)
    }

    /// Generates a cluster key, unless the directory has one or the settings name a `configured`
    /// key file. Returns whether it did.
    pub fn generate_missing_key(&self, configured: Option<&Path>) -> Result<bool, ServerError> {
        let path = self.path.join(CLUSTER_KEY_FILE);
        if configured.is_some() || path.exists() {
            return Ok(false);
        }
        generate_key(&path).map(|_| true)
    }

    /// Moves the restored metadata databases into place and assigns the data directory to `member`
    /// of the restored cluster.
    ///
    /// `node.json` is written last. If the process crashes before writing it, both server startup
    /// and a new restore reject the directory.
    pub fn finish(
        self,
        cluster: ClusterId,
        incarnation: Incarnation,
        member: NodeId,
    ) -> Result<(), ServerError> {
        let from = self.path.join(RESTORE_DIR_NAME);
        let to = self.path.join("meta");
        fs::rename(&from, &to).map_err(ServerError::io("rename", &from))?;
        let node = NodeFile {
            format: FORMAT_VERSION,
            cluster: to_hex(cluster.get()),
            incarnation: incarnation.get(),
            member: member.get(),
            instance: to_hex(u128::from_le_bytes(random()?)),
            // The restored log belongs to this member.
            started: true,
            ..NodeFile::default()
        };
        write_node(&self.path.join("node.json"), &node)
    }
}

/// Generates a cluster key and writes it to a new file. Fails if `path` already exists.
pub fn create_key_file(path: &Path) -> Result<(), ServerError> {
    if path.exists() {
        let path = path.to_owned();
        return Err(ServerError::KeyExists { path });
    }
    generate_key(path).map(drop)
}

/// Creates a directory with mode 0700. An existing directory is left unchanged.
fn create_private_dir(path: &Path) -> Result<(), ServerError> {
    let mut builder = DirBuilder::new();
    let created = builder.recursive(true).mode(0o700).create(path);
    created.map_err(ServerError::io("create the directory", path))
}

/// Removes group and other permissions from a directory, so that metadata and cached data stay
/// private. A directory that was copied may have such permissions.
fn restrict_to_owner(path: &Path) {
    let restricted = fs::metadata(path).and_then(|metadata| {
        let mode = metadata.permissions().mode();
        match mode & 0o077 {
            0 => Ok(()),
            _ => fs::set_permissions(path, Permissions::from_mode(mode & 0o700)),
        }
    });
    if let Err(error) = restricted {
        tracing::warn!(path = %path.display(), %error, "failed to restrict permissions; other users may be able to read this directory");
    }
}

fn to_hex(bits: u128) -> String {
    format!("{bits:032x}")
}

/// The lock of a data directory, which is released on drop.
#[derive(Debug)]
struct DirLock(File);

impl Drop for DirLock {
    fn drop(&mut self) {
        // Closing the file is not enough: a child process shares the lock until it calls `exec`.
        let _ = flock(&self.0, FlockOperation::Unlock);
    }
}

fn lock(dir: &Path) -> Result<DirLock, ServerError> {
    let path = dir.join("server.lock");
    let mut file = OpenOptions::new()
        .read(true)
        .write(true)
        .create(true)
        .truncate(false)
        .open(&path)
        .map_err(ServerError::io("open", &path))?;
    match flock(&file, FlockOperation::NonBlockingLockExclusive) {
        Ok(()) => {}
        Err(rustix::io::Errno::WOULDBLOCK) => {
            let mut text = String::new();
            // If the process ID cannot be read, the error omits it.
            let _ = file.take(32).read_to_string(&mut text);
            return Err(ServerError::InUse {
                path: dir.to_owned(),
                pid: text.trim().parse().ok(),
            });
        }
        Err(error) => return Err(ServerError::io("lock", &path)(error.into())),
    }
    let write = |file: &mut File| {
        file.set_len(0)?;
        file.rewind()?;
        writeln!(file, "{}", std::process::id())
    };
    write(&mut file).map_err(ServerError::io("write", &path))?;
    Ok(DirLock(file))
}

fn load_node_file(dir: &Path) -> Result<NodeFile, ServerError> {
    let path = dir.join("node.json");
    let text =
        ignore_not_found(fs::read_to_string(&path)).map_err(ServerError::io("read", &path))?;
    let Some(text) = text else {
        return create_node_file(&path);
    };
    let corrupt = |error: serde_json::Error| {
        let reason = format!("cannot parse the file ({error}); restore it from a backup");
        ServerError::data_file(&path, reason)
    };
    let NodeFileHeader { format } = serde_json::from_str(&text).map_err(corrupt)?;
    if format != FORMAT_VERSION {
        return Err(ServerError::UnsupportedFormat {
            path: dir.to_owned(),
            found: format,
            supported: FORMAT_VERSION,
        });
    }
    serde_json::from_str(&text).map_err(corrupt)
}

/// Creates `node.json` with a new instance ID, for a directory that is not part of a cluster yet.
fn create_node_file(path: &Path) -> Result<NodeFile, ServerError> {
    let node = NodeFile {
        format: FORMAT_VERSION,
        instance: to_hex(u128::from_le_bytes(random()?)),
        ..NodeFile::default()
    };
    write_node(path, &node)?;
    Ok(node)
}

fn write_node(path: &Path, node: &NodeFile) -> Result<(), ServerError> {
    let text = serde_json::to_string_pretty(node);
    let text = text.map_err(|error| ServerError::data_file(path, error.to_string()))?;
    write_line(path, &text, 0o644)
}

/// Returns the key file that the server with the data directory `data` uses. A key ring that a join
/// or a rotation wrote there is newer than the `configured` file.
pub fn effective_key_file(data: &Path, configured: Option<&Path>) -> Result<PathBuf, ServerError> {
    let own = data.join(CLUSTER_KEY_FILE);
    match configured {
        Some(path) if !read_key_text(&own)?.is_some_and(|text| StoredKeys::is_ring(&text)) => {
            Ok(path.to_owned())
        }
        _ => Ok(own),
    }
}

/// Reads the key file at `path`.
pub fn read_keys(path: &Path) -> Result<StoredKeys, ServerError> {
    let missing = || ServerError::KeyMissing {
        path: path.to_owned(),
    };
    let text = read_key_text(path)?.ok_or_else(missing)?;
    StoredKeys::parse(&text).ok_or_else(|| damaged_key(path))
}

fn read_key_text(path: &Path) -> Result<Option<String>, ServerError> {
    let file = ignore_not_found(File::open(path)).map_err(ServerError::io("read", path))?;
    let Some(file) = file else { return Ok(None) };
    let mode = file.metadata().map_err(ServerError::io("stat", path))?;
    if mode.permissions().mode() & 0o077 != 0 {
        let reason = format!(
            "the cluster key is accessible to other users; run `chmod 600 {}`, and rotate the \
             mount credentials if the key may have been read",
            shell_quoted(path.to_string_lossy())
        );
        return Err(ServerError::data_file(path, reason));
    }
    let text = user_file::decode(file).map_err(ServerError::io("read", path))?;
    Ok(Some(text))
}

fn generate_key(path: &Path) -> Result<StoredKeys, ServerError> {
    let key: [u8; KEY_BYTES] = random()?;
    write_line(path, &hex::encode(key), 0o600)?;
    Ok(StoredKeys::from_first_key(key))
}

fn damaged_key(path: &Path) -> ServerError {
    let reason = "not a valid cluster key; copy the file from another metadata server or from \
                  your backup";
    ServerError::data_file(path, reason)
}

/// Atomically replaces the file at `path` with `text` and a line break.
pub fn write_line(path: &Path, text: &str, mode: u32) -> Result<(), ServerError> {
    write_atomically(path, mode, |file| {
        writeln!(file, "{text}").map_err(ServerError::io("write", path))
    })
}

/// Converts a `NotFound` error to `Ok(None)` and wraps a successful result in `Some`.
pub fn ignore_not_found<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        result => result.map(Some),
    }
}

/// Writes a file atomically and durably: `fill` writes a temporary file, which is synced and
/// renamed to `path`, and then the parent directory is synced.
pub fn write_atomically<T>(
    path: &Path,
    mode: u32,
    fill: impl FnOnce(&mut BufWriter<File>) -> Result<T, ServerError>,
) -> Result<T, ServerError> {
    let mut temporary = path.as_os_str().to_owned();
    temporary.push(".part");
    let temporary = Path::new(&temporary);
    // Never write into an existing temporary file. It may be left over from a killed process or
    // planted by another user.
    ignore_not_found(fs::remove_file(temporary)).map_err(ServerError::io("remove", temporary))?;
    let mut options = OpenOptions::new();
    options.write(true).create_new(true).mode(mode);
    let file = options.open(temporary);
    let mut file = BufWriter::new(file.map_err(ServerError::io("create", temporary))?);
    let filled = fill(&mut file)?;
    file.flush().map_err(ServerError::io("write", temporary))?;
    let synced = file.get_ref().sync_all();
    synced.map_err(ServerError::io("sync", temporary))?;
    fs::rename(temporary, path).map_err(ServerError::io("rename to", path))?;
    // A bare file name refers to the current directory.
    let dir = path.parent().filter(|dir| !dir.as_os_str().is_empty());
    let dir = dir.unwrap_or(Path::new("."));
    let synced = File::open(dir).and_then(|dir| dir.sync_all());
    synced.map_err(ServerError::io("sync", dir))?;
    Ok(filled)
}

#[cfg(test)]
mod tests {
    use super::*;
    use arustio_types::{Classify as _, ErrorKind};

    const LOCAL_KEY: KeyFile = KeyFile {
        path: None,
        may_generate: true,
    };

    fn sample_owner(instance: u128) -> DataDirOwner {
        let info = |instance| MemberInfo {
            address: "host:1".to_owned(),
            instance,
        };
        let initial_members = [(NodeId::new(1), info(5)), (NodeId::new(2), info(instance))];
        DataDirOwner {
            member: NodeId::new(2),
            bootstrap: BootstrapRecord {
                cluster: ClusterId::new(77),
                incarnation: Incarnation::new(8),
                initial_members: initial_members.into(),
                replaced: vec![Incarnation::new(7)],
            },
            joined: false,
            started: false,
        }
    }

    #[test]
    fn metadata_and_cache_dirs_are_private_to_the_owner() {
        let home = tempfile::tempdir().unwrap();
        let path = home.path().join("new/data");
        let mode = |path: &Path| fs::metadata(path).unwrap().permissions().mode() & 0o777;
        drop(DataDir::open(&path).unwrap());
        assert_eq!(mode(&path), 0o700);
        // Simulate the permissions of a copied directory. The top directory keeps its mode, because
        // the operator may have created it.
        for dir in [path.clone(), path.join("meta"), path.join("cache")] {
            fs::set_permissions(&dir, Permissions::from_mode(0o755)).unwrap();
        }
        drop(DataDir::open(&path).unwrap());
        assert_eq!(mode(&path), 0o755);
        assert_eq!(
            (mode(&path.join("meta")), mode(&path.join("cache"))),
            (0o700, 0o700)
        );
    }

    #[test]
    fn a_symlink_at_the_temporary_path_is_not_followed() {
        let home = tempfile::tempdir().unwrap();
        let victim = home.path().join("victim");
        fs::write(&victim, "kept").unwrap();
        let key = home.path().join("cluster.key");
        std::os::unix::fs::symlink(&victim, home.path().join("cluster.key.part")).unwrap();
        create_key_file(&key).unwrap();
        assert_eq!(fs::read_to_string(&victim).unwrap(), "kept");
        assert!(!fs::symlink_metadata(&key).unwrap().is_symlink());
    }

    #[test]
    fn a_data_dir_keeps_its_identity_across_restarts() {
        let dir = tempfile::tempdir().unwrap();
        let first = DataDir::open(dir.path()).unwrap();
        let instance = first.instance().unwrap();
        assert_eq!(first.owner().unwrap(), None);
        let mut owner = sample_owner(instance);
        first.set_owner(&owner).unwrap();
        let keys = first.cluster_keys(&LOCAL_KEY).unwrap();
        drop(first);
        let second = DataDir::open(dir.path()).unwrap();
        assert_eq!(second.instance().unwrap(), instance);
        assert_eq!(second.owner().unwrap().as_ref(), Some(&owner));
        let again = second.cluster_keys(&LOCAL_KEY).unwrap();
        assert_eq!(again, keys);
        owner.started = true;
        second.set_owner(&owner).unwrap();
        drop(second);
        let third = DataDir::open(dir.path()).unwrap();
        assert_eq!(third.owner().unwrap(), Some(owner));
    }

    #[test]
    fn a_missing_key_is_generated_only_for_a_single_node_cluster() {
        let dir = tempfile::tempdir().unwrap();
        let data = DataDir::open(dir.path()).unwrap();
        let path = dir.path().join("shared.key");
        let shared = KeyFile {
            path: Some(path.clone()),
            may_generate: false,
        };
        let error = data.cluster_keys(&shared).unwrap_err();
        assert_eq!(error.kind(), ErrorKind::NotFound);
        let error = error.to_string();
        assert!(error.contains("no such file"), "{error}");
        assert!(error.contains("--make-key"), "{error}");
        create_key_file(&path).unwrap();
        let keys = data.cluster_keys(&shared).unwrap();
        let own = data.cluster_keys(&LOCAL_KEY).unwrap();
        assert_ne!(keys, own);
        let error = create_key_file(&path).unwrap_err();
        assert_eq!(error.kind(), ErrorKind::AlreadyExists);
        let error = error.to_string();
        assert!(error.contains("already exists"), "{error}");
    }

    #[test]
    fn opening_a_locked_data_dir_fails_with_the_holders_pid() {
        let dir = tempfile::tempdir().unwrap();
        let _held = DataDir::open(dir.path()).unwrap();
        let error = DataDir::open(dir.path()).unwrap_err();
        assert_eq!(error.kind(), ErrorKind::Conflict);
        let pid = format!("process {}", std::process::id());
        assert!(error.to_string().contains(&pid), "{error}");
    }

    #[test]
    fn a_data_dir_from_a_newer_release_is_rejected() {
        let dir = tempfile::tempdir().unwrap();
        drop(DataDir::open(dir.path()).unwrap());
        let path = dir.path().join("node.json");
        let text = fs::read_to_string(&path).unwrap();
        fs::write(&path, text.replace("\"format\": 1", "\"format\": 9")).unwrap();
        let error = DataDir::open(dir.path()).unwrap_err();
        assert_eq!(error.kind(), ErrorKind::Unsupported);
        assert!(error.to_string().contains("format 9"), "{error}");
    }

    #[test]
    fn a_key_file_readable_by_other_users_is_rejected() {
        let dir = tempfile::tempdir().unwrap();
        let data = DataDir::open(dir.path()).unwrap();
        data.cluster_keys(&LOCAL_KEY).unwrap();
        let path = dir.path().join("cluster.key");
        let mode = fs::metadata(&path).unwrap().permissions().mode();
        assert_eq!(mode & 0o777, 0o600);
        fs::set_permissions(&path, Permissions::from_mode(0o644)).unwrap();
        let error = data.cluster_keys(&LOCAL_KEY).unwrap_err().to_string();
        assert!(error.contains("chmod 600"), "{error}");
    }

    #[test]
    fn a_descriptor_that_a_child_has_inherited_does_not_keep_the_lock() {
        let dir = tempfile::tempdir().unwrap();
        let held = lock(dir.path()).unwrap();
        let _inherited = held.0.try_clone().unwrap();
        assert!(matches!(lock(dir.path()), Err(ServerError::InUse { .. })));
        drop(held);
        lock(dir.path()).unwrap();
    }
}
