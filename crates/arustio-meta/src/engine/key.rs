//! The key layout of every column family, including the ordering that scans rely on.
//!
//! Integers are big-endian, so keys sort in numeric order. In a column family with more than one
//! kind of entry, each key starts with a tag byte. In secondary indexes, an object key is
//! terminated by a NUL, which no path contains, so that a lookup of `a` never matches `ab`. The
//! meaning of a key never changes; a new meaning gets a new tag.
//!
//! The documentation of each item names the column families that it applies to.

use arustio_types::meta::LockKey;
use arustio_types::meta::users::Grantee;
use arustio_types::{EffectId, InodeId, LogIndex, MountId, NodeId, SessionId, UfsKey, WriteId};

const RECORD: u8 = 0;
/// The key prefix of all primary records, as opposed to index entries, in the `intents`, `effects`,
/// `sessions`, `nodes`, `access` and `jobs` column families. In `jobs`, these records are unlinked trees
/// awaiting garbage collection.
pub const RECORDS: &[u8] = &[RECORD];
const BY_KEY: u8 = 1;
/// The key prefix of the index entries of all intents that have claimed their path.
pub const CLAIMS: &[u8] = &[BY_KEY];
const BY_TREE: u8 = 2;
const LOST_FILE: u8 = 3;
const UNCLAIMED: u8 = 4;

const SESSION_OUTCOME: u8 = 1;
const SESSION_NONCE: u8 = 2;
const SESSION_EXPIRY: u8 = 3;
const SESSION_COUNT: u8 = 4;
const OUTCOME_BYTES: u8 = 5;
const LOCK: u8 = 6;
/// The key prefix of the records of all file locks, in the `sessions` column family.
pub const ALL_LOCKS: &[u8] = &[LOCK];
const LOCK_OF_SESSION: u8 = 7;
const LOCK_COUNT: u8 = 8;

const TOKEN: u8 = 1;
const GRANTS: u8 = 2;
/// The key prefix of the grants of all users and groups, in the `access` column family.
pub const ALL_GRANTS: &[u8] = &[GRANTS];
const S3_KEY: u8 = 3;
const S3_KEY_OF_USER: u8 = 4;
/// The key prefix of the records of all S3 keys, in the `access` column family.
pub const ALL_S3_KEYS: &[u8] = &[S3_KEY];
const JOIN_TOKEN: u8 = 9;
/// The key prefix of the records of all join tokens, in the `access` column family.
pub const ALL_JOIN_TOKENS: &[u8] = &[JOIN_TOKEN];

const NODE_INSTANCE: u8 = 1;

const REMOVAL: u8 = 1;
const REMOVAL_BY_INDEX: u8 = 2;
/// Key prefix, in the `jobs` column family, of the index that lists removed directory entries by
/// Raft log index, oldest first.
pub const REMOVALS_BY_INDEX: &[u8] = &[REMOVAL_BY_INDEX];
const DETACHED: u8 = 3;
const UPLOAD: u8 = 4;
const UPLOAD_BY_EXPIRY: u8 = 5;
const COMPLETED_UPLOAD: u8 = 6;
const COMPLETED_UPLOAD_BY_EXPIRY: u8 = 7;
/// Key prefix, in the `jobs` column family, of the index that lists completed multipart uploads,
/// oldest first.
pub const COMPLETED_UPLOADS_BY_EXPIRY: &[u8] = &[COMPLETED_UPLOAD_BY_EXPIRY];
const USER_UPLOAD_COUNT: u8 = 8;
const MOUNT_UPLOAD_COUNT: u8 = 9;
const UNDO_RECORD: u8 = 10;
const UPLOAD_BY_OWNER: u8 = 11;
const PIN: u8 = 16;
/// Key prefix, in the `jobs` column family, of the records of all pins.
pub const ALL_PINS: &[u8] = &[PIN];

/// Key in the `meta` column family that holds the position and time of the last applied log entry.
pub const APPLIED: &[u8] = b"applied";
/// Key in the `meta` column family that holds the counters from which IDs are allocated.
pub const COUNTERS: &[u8] = b"counters";
/// Key in the `meta` column family that holds the hash of all records, which replicas compare to
/// detect divergence.
pub const STATE_HASH: &[u8] = b"hash";
/// Key in the `meta` column family that holds the cluster ID and the incarnation (which changes
/// with every restore from a backup).
pub const IDENTITY: &[u8] = b"identity";
/// Key in the `meta` column family that holds the log index up to which tombstones have been
/// pruned. A tombstone records the removal of a directory entry, and this index belongs to the
/// newest pruned one.
pub const LAST_PRUNED_REMOVAL: &[u8] = b"forgotten";
/// Key in the `meta` column family that holds the log index of the most recent removal of a
/// directory entry.
pub const LAST_REMOVAL: &[u8] = b"removed";
/// Key in the `meta` column family that holds the Raft group's membership, as encoded by the
/// consensus layer.
pub const MEMBERS: &[u8] = b"members";
/// Key in the `meta` column family that holds the root directory's inode ID.
pub const ROOT: &[u8] = b"root";
/// All valid keys of the `meta` column family.
pub const ALL_META: &[&[u8]] = &[
    APPLIED,
    COUNTERS,
    STATE_HASH,
    IDENTITY,
    LAST_PRUNED_REMOVAL,
    LAST_REMOVAL,
    MEMBERS,
    ROOT,
];

fn tagged(tag: u8, parts: &[&[u8]]) -> Vec<u8> {
    let length = parts.iter().map(|part| part.len()).sum::<usize>() + 1;
    let mut key = Vec::with_capacity(length);
    key.push(tag);
    for part in parts {
        key.extend_from_slice(part);
    }
    key
}

/// Returns the key of the entry `name` of the directory `parent`, in the `dentries` column family.
pub fn dentry(parent: InodeId, name: &str) -> Vec<u8> {
    [&parent.get().to_be_bytes()[..], name.as_bytes()].concat()
}

/// Returns the key prefix of all entries of the directory `parent`, in the `dentries` column
/// family.
pub fn dentries_of(parent: InodeId) -> Vec<u8> {
    parent.get().to_be_bytes().to_vec()
}

/// Returns the entry name in a key of the `dentries` column family, or `None` if the key is
/// malformed.
pub fn name_of_dentry(key: &[u8]) -> Option<&str> {
    std::str::from_utf8(key.get(8..)?).ok()
}

/// Returns the parent directory in a key of the `dentries` column family, or `None` if the key is
/// too short.
pub fn parent_of_dentry(key: &[u8]) -> Option<InodeId> {
    number(key).map(InodeId::new)
}

/// Returns the key of an inode record in the `inodes` column family.
pub fn inode(id: InodeId) -> Vec<u8> {
    id.get().to_be_bytes().to_vec()
}

/// Returns the key of a mount's record in the `mounts` column family, and of its credential in
/// `credentials`.
pub fn mount(id: MountId) -> Vec<u8> {
    id.get().to_be_bytes().to_vec()
}

/// Returns the key of a pending operation's record: an intent or an effect, each in its own column
/// family.
pub fn pending_op(id: u64) -> Vec<u8> {
    tagged(RECORD, &[&id.to_be_bytes()])
}

/// Returns the index key that links an object key to the pending operation `id`: an intent or an
/// effect, each in its own column family.
pub fn pending_op_by_key(mount: MountId, key: &UfsKey, id: u64) -> Vec<u8> {
    let mount = mount.get().to_be_bytes();
    let id = id.to_be_bytes();
    tagged(BY_KEY, &[&mount, key.as_str().as_bytes(), &[0], &id])
}

/// Returns the index prefix of all intents or effects, depending on the column family, on exactly
/// this object key.
pub fn pending_ops_on_key(mount: MountId, key: &str) -> Vec<u8> {
    tagged(BY_KEY, &[&mount.get().to_be_bytes(), key.as_bytes(), &[0]])
}

/// Returns the index prefix of all intents or effects, depending on the column family, on object
/// keys that start with `prefix`.
pub fn pending_ops_under(mount: MountId, prefix: &str) -> Vec<u8> {
    tagged(BY_KEY, &[&mount.get().to_be_bytes(), prefix.as_bytes()])
}

/// Returns the index prefix of the intents without a claim whose object keys start with `prefix`.
pub fn unclaimed_under(mount: MountId, prefix: &str) -> Vec<u8> {
    tagged(UNCLAIMED, &[&mount.get().to_be_bytes(), prefix.as_bytes()])
}

/// Returns the index prefix of the intents without a claim on exactly this object key.
pub fn unclaimed_on_key(mount: MountId, key: &UfsKey) -> Vec<u8> {
    [unclaimed_under(mount, key.as_str()), vec![0]].concat()
}

/// Returns the index prefix of the intents that reserve this object key in the directory `dir`, or
/// that neither claim nor reserve it. An index key adds the intent's ID.
pub fn unclaimed_in(mount: MountId, key: &UfsKey, dir: Option<InodeId>) -> Vec<u8> {
    let mut prefix = unclaimed_on_key(mount, key);
    prefix.extend(dir.map_or(0, InodeId::get).to_be_bytes());
    prefix
}

/// Returns the index key, in the `effects` column family, that links an object key prefix to the
/// pending operation `id`, which deletes or renames all objects under that prefix.
pub fn tree_op_by_prefix(mount: MountId, prefix: &UfsKey, id: u64) -> Vec<u8> {
    let mount = mount.get().to_be_bytes();
    let id = id.to_be_bytes();
    tagged(BY_TREE, &[&mount, prefix.as_str().as_bytes(), &[0], &id])
}

/// Returns the index prefix, in the `effects` column family, of all pending deletes and renames of
/// the directory tree at exactly the object key prefix `prefix`.
pub fn tree_ops_on_prefix(mount: MountId, prefix: &str) -> Vec<u8> {
    tagged(
        BY_TREE,
        &[&mount.get().to_be_bytes(), prefix.as_bytes(), &[0]],
    )
}

/// Returns the index prefix, in the `effects` column family, of all pending deletes and renames of
/// directory trees at or under the object key prefix `prefix`.
pub fn tree_ops_under(mount: MountId, prefix: &str) -> Vec<u8> {
    tagged(BY_TREE, &[&mount.get().to_be_bytes(), prefix.as_bytes()])
}

/// Returns the index key, in the `effects` column family, of the report `id` that a file was lost
/// during a rename.
pub fn lost_file(mount: MountId, id: u64) -> Vec<u8> {
    tagged(LOST_FILE, &[&mount.get().to_be_bytes(), &id.to_be_bytes()])
}

/// Returns the prefix, in the `effects` column family, of all [`lost_file`] keys of a mount, which
/// index the reports of files lost during renames.
pub fn lost_files(mount: MountId) -> Vec<u8> {
    tagged(LOST_FILE, &[&mount.get().to_be_bytes()])
}

/// Returns the big-endian `u64` in the last 8 bytes of an index key, or `None` if the key is too
/// short.
pub fn last_number(key: &[u8]) -> Option<u64> {
    let tail = key.len().checked_sub(8)?;
    number(&key[tail..])
}

/// Returns the big-endian `u64` after a key's first byte (the tag for its kind), or `None` if the
/// key is too short.
pub fn tagged_number(key: &[u8]) -> Option<u64> {
    number(key.get(1..)?)
}

/// Returns the big-endian `u64` at the start of `bytes`, or `None` if it is too short. Use it for
/// keys of `inodes`, `mounts` and `credentials`, and for values that are a single integer.
pub fn number(bytes: &[u8]) -> Option<u64> {
    bytes.first_chunk::<8>().map(|raw| u64::from_be_bytes(*raw))
}

/// Returns the key of a client session's record in the `sessions` column family.
pub fn session(id: SessionId) -> Vec<u8> {
    tagged(RECORD, &[&id.get().to_be_bytes()])
}

/// Returns the key, in the `sessions` column family, of the stored result of a session's request
/// number `sequence`. A retry of the request gets that result.
pub fn outcome(session: SessionId, sequence: u64) -> Vec<u8> {
    tagged(
        SESSION_OUTCOME,
        &[&session.get().to_be_bytes(), &sequence.to_be_bytes()],
    )
}

/// Returns whether a key of the `sessions` column family holds the stored result of a request.
pub fn is_outcome(key: &[u8]) -> bool {
    key.first() == Some(&SESSION_OUTCOME)
}

/// Returns the index key, in the `sessions` column family, that maps a client's nonce to the
/// session opened with it.
pub fn session_nonce(nonce: u128) -> Vec<u8> {
    tagged(SESSION_NONCE, &[&nonce.to_be_bytes()])
}

/// Returns the prefix, in the `sessions` column family, of the [`session_nonce`] keys of one
/// client, by which its sessions can be listed.
pub fn client_sessions(client: arustio_types::ClientId) -> Vec<u8> {
    tagged(SESSION_NONCE, &[&client.get().to_be_bytes()])
}

/// Returns the index key, in the `sessions` column family, that orders a session by its expiry.
/// `expires_at` is in milliseconds on the cluster's logical clock.
pub fn session_expiry(expires_at: u64, id: SessionId) -> Vec<u8> {
    tagged(
        SESSION_EXPIRY,
        &[&expires_at.to_be_bytes(), &id.get().to_be_bytes()],
    )
}

/// Returns the key, in the `sessions` column family, of the number of sessions that `owner` has.
pub fn session_count(owner: &str) -> Vec<u8> {
    tagged(SESSION_COUNT, &[owner.as_bytes()])
}

/// Returns the key of the total size of one user's stored outcomes, in the `sessions` column family.
pub fn outcome_bytes(owner: &str) -> Vec<u8> {
    tagged(OUTCOME_BYTES, &[owner.as_bytes()])
}

/// Returns the key of one session's lock on `file`, in the `sessions` column family.
pub fn lock(file: LockKey, session: SessionId) -> Vec<u8> {
    [&locks_on(file)[..], &session.get().to_be_bytes()].concat()
}

/// Returns the prefix of the [`lock`] keys of one file.
pub fn locks_on(file: LockKey) -> Vec<u8> {
    tagged(
        LOCK,
        &[
            &file.mount.get().to_be_bytes(),
            &file.inode.get().to_be_bytes(),
        ],
    )
}

/// Returns the index key, in the `sessions` column family, that lists the lock at `record_key` under
/// its session. With an empty `record_key`, it is the prefix of all entries of that session.
pub fn lock_of_session(session: SessionId, record_key: &[u8]) -> Vec<u8> {
    tagged(LOCK_OF_SESSION, &[&session.get().to_be_bytes(), record_key])
}

/// Returns the key, in the `sessions` column family, of the number of locks that `owner` has.
pub fn lock_count(owner: &str) -> Vec<u8> {
    tagged(LOCK_COUNT, &[owner.as_bytes()])
}

/// A parsed key of the `sessions` column family.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SessionEntry {
    /// The key of a session record.
    Record(SessionId),
    /// The key of a request's recorded outcome, with its session and sequence number.
    Outcome(SessionId, u64),
    /// An index key that maps the nonce with which a client opened a session to that session.
    Nonce,
    /// A key of the index of sessions by expiry. Holds the expiry, in milliseconds on the cluster's
    /// logical clock, and the session.
    Expiry(u64, SessionId),
    /// The key of the number of sessions of one user.
    Count,
    /// The key of the total size of one user's stored outcomes.
    OutcomeBytes,
    /// The key of a file lock's record.
    Lock,
    /// An index entry or a counter of file locks.
    LockIndex,
}

/// Parses a key of the `sessions` column family. Returns `None` if it is malformed.
pub fn session_entry(key: &[u8]) -> Option<SessionEntry> {
    let (tag, rest) = key.split_first()?;
    let first = number(rest);
    let second = rest.get(8..).and_then(number);
    Some(match (*tag, rest.len()) {
        (RECORD, 8) => SessionEntry::Record(SessionId::new(first?)),
        (SESSION_OUTCOME, 16) => SessionEntry::Outcome(SessionId::new(first?), second?),
        (SESSION_NONCE, 16) => SessionEntry::Nonce,
        (SESSION_EXPIRY, 16) => SessionEntry::Expiry(first?, SessionId::new(second?)),
        (SESSION_COUNT, 1..) => SessionEntry::Count,
        (OUTCOME_BYTES, 1..) => SessionEntry::OutcomeBytes,
        (LOCK, 24) => SessionEntry::Lock,
        (LOCK_OF_SESSION, 33) | (LOCK_COUNT, 1..) => SessionEntry::LockIndex,
        _ => return None,
    })
}

/// Returns the key of a user's record in the `access` column family.
pub fn user(name: &str) -> Vec<u8> {
    tagged(RECORD, &[name.as_bytes()])
}

/// Returns the index key, in the `access` column family, that maps a token's ID to its user's name.
pub fn token(id: u64) -> Vec<u8> {
    tagged(TOKEN, &[&id.to_be_bytes()])
}

/// Returns the key of all grants of one user or group, in the `access` column family.
pub fn grants(grantee: &Grantee) -> Vec<u8> {
    let is_group = u8::from(matches!(grantee, Grantee::Group(_)));
    tagged(GRANTS, &[&[is_group], grantee.name().as_bytes()])
}

/// Returns the key of an S3 key's record in the `access` column family.
pub fn s3_key(id: &str) -> Vec<u8> {
    tagged(S3_KEY, &[id.as_bytes()])
}

/// Returns the key, in the `access` column family, of the index entry that lists an S3 key under its
/// user. With an empty `id`, it is the prefix of all entries of that user, whose name has no NUL.
pub fn s3_key_of_user(user: &str, id: &str) -> Vec<u8> {
    tagged(S3_KEY_OF_USER, &[user.as_bytes(), &[0], id.as_bytes()])
}

/// Returns the key of a join token's record in the `access` column family.
pub fn join_token(id: u64) -> Vec<u8> {
    tagged(JOIN_TOKEN, &[&id.to_be_bytes()])
}

/// A parsed key of the `access` column family.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum AccessKey<'k> {
    /// The record of the user with this name.
    User(&'k str),
    /// The index entry of the token with this ID.
    Token(u64),
    /// The grants of a user or group.
    Grants(Grantee),
    /// The record of the join token with this ID.
    JoinToken(u64),
    /// The record of the S3 key with this ID.
    S3Key(&'k str),
    /// The index entry that lists an S3 key under its user.
    S3KeyOfUser {
        /// The user's name.
        user: &'k str,
        /// The key's ID.
        id: &'k str,
    },
}

/// Parses a key of the `access` column family. Returns `None` if it is malformed.
pub fn access_key(key: &[u8]) -> Option<AccessKey<'_>> {
    let text = |name| std::str::from_utf8(name).ok();
    Some(match key {
        [RECORD, name @ ..] => AccessKey::User(text(name)?),
        [TOKEN, id @ ..] if id.len() == 8 => AccessKey::Token(number(id)?),
        [GRANTS, 0, name @ ..] => AccessKey::Grants(Grantee::User(text(name)?.to_owned())),
        [GRANTS, 1, name @ ..] => AccessKey::Grants(Grantee::Group(text(name)?.to_owned())),
        [JOIN_TOKEN, id @ ..] if id.len() == 8 => AccessKey::JoinToken(number(id)?),
        [S3_KEY, id @ ..] => AccessKey::S3Key(text(id)?),
        [S3_KEY_OF_USER, rest @ ..] => {
            let (user, id) = text(rest)?.split_once('\0')?;
            AccessKey::S3KeyOfUser { user, id }
        }
        _ => return None,
    })
}

/// Returns the key of a block node's record in the `nodes` column family.
pub fn node(id: NodeId) -> Vec<u8> {
    tagged(RECORD, &[&id.get().to_be_bytes()])
}

/// Returns the index key, in the `nodes` column family, that maps a data directory's ID to its
/// block node.
pub fn node_instance(instance: u128) -> Vec<u8> {
    tagged(NODE_INSTANCE, &[&instance.to_be_bytes()])
}

/// Returns the key, in the `jobs` column family, that queues the unlinked directory tree at `root`
/// for garbage collection.
pub fn garbage(root: InodeId) -> Vec<u8> {
    tagged(RECORD, &[&root.get().to_be_bytes()])
}

/// Returns the key, in the `jobs` column family, of the record that tracks how far the unlinked
/// directory tree at `root` has been freed.
pub fn detached(root: InodeId) -> Vec<u8> {
    tagged(DETACHED, &[&root.get().to_be_bytes()])
}

/// Returns the key, in the `jobs` column family, of the record that is needed to undo the effect
/// `id`.
pub fn undo_record(id: EffectId) -> Vec<u8> {
    tagged(UNDO_RECORD, &[&id.get().to_be_bytes()])
}

/// Returns the key, in the `jobs` column family, of the tombstone that records when the entry
/// `name` was removed from `dir`.
pub fn removal(dir: InodeId, name: &str) -> Vec<u8> {
    tagged(REMOVAL, &[&dir.get().to_be_bytes(), name.as_bytes()])
}

/// Returns the index key, in the `jobs` column family, that orders the tombstone of a removed
/// directory entry by the log index of its removal.
pub fn removal_by_index(index: LogIndex, dir: InodeId, name: &str) -> Vec<u8> {
    let index = index.get().to_be_bytes();
    let dir = dir.get().to_be_bytes();
    tagged(REMOVAL_BY_INDEX, &[&index, &dir, name.as_bytes()])
}

/// Returns the index key, in the `jobs` column family, at which to start a scan of directory
/// entries removed at or after log index `index`.
pub fn removals_since(index: LogIndex) -> Vec<u8> {
    tagged(REMOVAL_BY_INDEX, &[&index.get().to_be_bytes()])
}

/// Parses a [`removal_by_index`] key of the `jobs` column family. Returns the log index at which a
/// directory entry was removed, and the [`removal`] key of that entry's tombstone. Returns `None`
/// for any other key.
pub fn removal_of_index(key: &[u8]) -> Option<(LogIndex, Vec<u8>)> {
    let rest = key.strip_prefix(&[REMOVAL_BY_INDEX])?;
    let dir_and_name = rest.get(8..).filter(|rest| rest.len() > 8)?;
    Some((
        LogIndex::new(number(rest)?),
        tagged(REMOVAL, &[dir_and_name]),
    ))
}

/// Returns the key, in the `jobs` column family, of the record of an unfinished multipart upload.
pub fn upload(path: &str, id: WriteId) -> Vec<u8> {
    tagged(UPLOAD, &[path.as_bytes(), &[0], &id.get().to_be_bytes()])
}

/// Returns the prefix of the [`upload`] keys of exactly this path.
pub fn uploads_on(path: &str) -> Vec<u8> {
    tagged(UPLOAD, &[path.as_bytes(), &[0]])
}

/// Returns the prefix of the [`upload`] keys of all paths that start with `prefix`.
pub fn uploads_under(prefix: &str) -> Vec<u8> {
    tagged(UPLOAD, &[prefix.as_bytes()])
}

/// Returns the index key, in the `jobs` column family, that links `owner` to the unfinished upload at
/// `record_key`. A prefix of record keys gives a prefix of index keys.
pub fn upload_by_owner(owner: &str, record_key: &[u8]) -> Vec<u8> {
    tagged(UPLOAD_BY_OWNER, &[owner.as_bytes(), &[0], record_key])
}

/// Returns the index key, in the `jobs` column family, that orders the unfinished uploads of a mount
/// by their expiry. Its value is `record_key`.
pub fn upload_expiry(mount: MountId, expires_at: u64, record_key: &[u8]) -> Vec<u8> {
    let mount = mount.get().to_be_bytes();
    let expires_at = expires_at.to_be_bytes();
    tagged(UPLOAD_BY_EXPIRY, &[&mount, &expires_at, record_key])
}

/// Returns the prefix of the [`upload_expiry`] keys of a mount.
pub fn uploads_by_expiry(mount: MountId) -> Vec<u8> {
    tagged(UPLOAD_BY_EXPIRY, &[&mount.get().to_be_bytes()])
}

/// Returns the key, in the `jobs` column family, of the record of a completed multipart upload.
pub fn completed_upload(path: &str, id: WriteId) -> Vec<u8> {
    tagged(
        COMPLETED_UPLOAD,
        &[path.as_bytes(), &[0], &id.get().to_be_bytes()],
    )
}

/// Returns the index key, in the `jobs` column family, that orders completed uploads by the time at
/// which their records may be deleted. Its value is `record_key`.
pub fn completed_upload_expiry(expires_at: u64, record_key: &[u8]) -> Vec<u8> {
    tagged(
        COMPLETED_UPLOAD_BY_EXPIRY,
        &[&expires_at.to_be_bytes(), record_key],
    )
}

/// Returns the key, in the `jobs` column family, of the number of unfinished uploads of `owner`.
pub fn user_upload_count(owner: &str) -> Vec<u8> {
    tagged(USER_UPLOAD_COUNT, &[owner.as_bytes()])
}

/// Returns the key, in the `jobs` column family, of the number of unfinished uploads in `mount`.
pub fn mount_upload_count(mount: MountId) -> Vec<u8> {
    tagged(MOUNT_UPLOAD_COUNT, &[&mount.get().to_be_bytes()])
}

/// Returns the key, in the `jobs` column family, of the record of the pin on `path`.
pub fn pin(path: &str) -> Vec<u8> {
    tagged(PIN, &[path.as_bytes()])
}

/// A parsed key of the `jobs` column family.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum JobEntry {
    /// An unlinked tree awaiting garbage collection, identified by its root.
    Garbage(InodeId),
    /// The tombstone of a removed directory entry, or its index entry.
    Removal,
    /// The record that tracks how far an unlinked directory tree has been freed. Holds the tree's
    /// root.
    Detached(InodeId),
    /// The record that is needed to undo this effect.
    Undo(EffectId),
    /// The record of a pin.
    Pin,
    /// The record of an unfinished or completed multipart upload.
    Upload,
    /// An index entry or a counter of multipart uploads.
    UploadIndex,
}

/// Parses a key of the `jobs` column family. Returns `None` if it is malformed.
pub fn job_entry(key: &[u8]) -> Option<JobEntry> {
    let (tag, rest) = key.split_first()?;
    let first = number(rest).map(InodeId::new);
    Some(match *tag {
        RECORD => JobEntry::Garbage(first?),
        REMOVAL | REMOVAL_BY_INDEX => JobEntry::Removal,
        PIN => JobEntry::Pin,
        UNDO_RECORD => JobEntry::Undo(EffectId::new(number(rest)?)),
        DETACHED => JobEntry::Detached(first?),
        UPLOAD | COMPLETED_UPLOAD => JobEntry::Upload,
        UPLOAD_BY_OWNER
        | UPLOAD_BY_EXPIRY
        | COMPLETED_UPLOAD_BY_EXPIRY
        | USER_UPLOAD_COUNT
        | MOUNT_UPLOAD_COUNT => JobEntry::UploadIndex,
        _ => return None,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_sort_numerically_and_prefixes_do_not_collide() {
        assert!(inode(InodeId::new(2)) < inode(InodeId::new(256)));
        let mount = MountId::new(1);
        let on_a = pending_op_by_key(mount, &UfsKey::new("a"), 7);
        assert!(on_a.starts_with(&pending_ops_on_key(mount, "a")));
        assert!(
            !pending_op_by_key(mount, &UfsKey::new("ab"), 7)
                .starts_with(&pending_ops_on_key(mount, "a"))
        );
        assert!(
            pending_op_by_key(mount, &UfsKey::new("a/b"), 7)
                .starts_with(&pending_ops_under(mount, "a/"))
        );
        assert_eq!(last_number(&on_a), Some(7));
        let key = dentry(InodeId::new(3), "x");
        assert_eq!(name_of_dentry(&key), Some("x"));
        assert_eq!(parent_of_dentry(&key), Some(InodeId::new(3)));
    }
}
