//! The keys of every family, in the order that scans rely on.
//!
//! Numbers are big-endian, so that key order is number order. A family that holds more
//! than one kind of entry starts each key with a tag. Keys of a UFS end with a NUL in
//! secondary indexes: no path has one, so that `a` never runs into `ab`. What a key means
//! never changes; a new meaning gets a new tag.

use arustio_types::{InodeId, LogIndex, MountId, NodeId, SessionId, UfsKey};

const RECORD: u8 = 0;
/// `intents`, `effects`, `sessions`, `nodes` and `jobs`: every record starts with this, and no other
/// entry does. Those of `jobs` are trees that no name leads to and nobody needs.
pub const RECORDS: &[u8] = &[RECORD];
const BY_KEY: u8 = 1;
const BY_TREE: u8 = 2;
const LOST_FILE: u8 = 3;

const SESSION_OUTCOME: u8 = 1;
const SESSION_NONCE: u8 = 2;
const SESSION_EXPIRY: u8 = 3;

const NODE_INSTANCE: u8 = 1;

const REMOVAL: u8 = 1;
const REMOVAL_BY_INDEX: u8 = 2;
/// `jobs`: every removal by its index starts with this, the oldest first.
pub const REMOVALS_BY_INDEX: &[u8] = &[REMOVAL_BY_INDEX];
const DETACHED: u8 = 3;

/// `meta`: what has been applied.
pub const APPLIED: &[u8] = b"applied";
/// `meta`: the next number of each kind.
pub const COUNTERS: &[u8] = b"counters";
/// `meta`: the sum over all records.
pub const STATE_HASH: &[u8] = b"hash";
/// `meta`: the cluster and its incarnation.
pub const IDENTITY: &[u8] = b"identity";
/// `meta`: the last removal of a name that is no longer remembered.
pub const FORGOTTEN: &[u8] = b"forgotten";
/// `meta`: the last removal of a name.
pub const REMOVED: &[u8] = b"removed";
/// `meta`: who belongs to the group of metadata servers, as consensus encodes it.
pub const MEMBERS: &[u8] = b"members";
/// `meta`: the inode of `/`.
pub const ROOT: &[u8] = b"root";
/// `meta`: present once every directory record has a parent pointer.
pub const PARENTS: &[u8] = b"parents";
/// `meta`: everything that can be there.
pub const ALL_META: &[&[u8]] = &[
    APPLIED, COUNTERS, STATE_HASH, IDENTITY, FORGOTTEN, REMOVED, MEMBERS, ROOT, PARENTS,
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

/// `dentries`: a name in a directory.
pub fn dentry(parent: InodeId, name: &str) -> Vec<u8> {
    [&parent.get().to_be_bytes()[..], name.as_bytes()].concat()
}

/// `dentries`: every name of a directory starts with this.
pub fn dentries_of(parent: InodeId) -> Vec<u8> {
    parent.get().to_be_bytes().to_vec()
}

/// The name in a key of `dentries`; `None` when it is no such key.
pub fn name_of_dentry(key: &[u8]) -> Option<&str> {
    std::str::from_utf8(key.get(8..)?).ok()
}

/// The directory in a key of `dentries`.
pub fn parent_of_dentry(key: &[u8]) -> Option<InodeId> {
    number(key).map(InodeId::new)
}

/// `inodes`: a record.
pub fn inode(id: InodeId) -> Vec<u8> {
    id.get().to_be_bytes().to_vec()
}

/// `mounts` and `credentials`: a mount.
pub fn mount(id: MountId) -> Vec<u8> {
    id.get().to_be_bytes().to_vec()
}

/// `intents` and `effects`: a record.
pub fn owed(id: u64) -> Vec<u8> {
    tagged(RECORD, &[&id.to_be_bytes()])
}

/// `intents` and `effects`: which one lies on a key.
pub fn owed_on(mount: MountId, key: &UfsKey, id: u64) -> Vec<u8> {
    let (mount, id) = (mount.get().to_be_bytes(), id.to_be_bytes());
    tagged(BY_KEY, &[&mount, key.as_str().as_bytes(), &[0], &id])
}

/// `intents` and `effects`: those that lie on exactly this key start so.
pub fn owed_exactly_on(mount: MountId, key: &str) -> Vec<u8> {
    tagged(BY_KEY, &[&mount.get().to_be_bytes(), key.as_bytes(), &[0]])
}

/// `intents` and `effects`: those that lie on a key with this prefix start so.
pub fn owed_below(mount: MountId, prefix: &str) -> Vec<u8> {
    tagged(BY_KEY, &[&mount.get().to_be_bytes(), prefix.as_bytes()])
}

/// `effects`: which one removes a tree.
pub fn tree_on(mount: MountId, prefix: &UfsKey, id: u64) -> Vec<u8> {
    let (mount, id) = (mount.get().to_be_bytes(), id.to_be_bytes());
    tagged(BY_TREE, &[&mount, prefix.as_str().as_bytes(), &[0], &id])
}

/// `effects`: those that remove exactly this tree start so.
pub fn tree_exactly_on(mount: MountId, prefix: &str) -> Vec<u8> {
    tagged(
        BY_TREE,
        &[&mount.get().to_be_bytes(), prefix.as_bytes(), &[0]],
    )
}

/// `effects`: those that remove a tree below this prefix start so.
pub fn trees_below(mount: MountId, prefix: &str) -> Vec<u8> {
    tagged(BY_TREE, &[&mount.get().to_be_bytes(), prefix.as_bytes()])
}

/// `effects`: returns the index key of the report of a lost file.
pub fn lost_file(mount: MountId, id: u64) -> Vec<u8> {
    tagged(LOST_FILE, &[&mount.get().to_be_bytes(), &id.to_be_bytes()])
}

/// `effects`: returns the prefix of all [`lost_file`] keys of a mount.
pub fn lost_files(mount: MountId) -> Vec<u8> {
    tagged(LOST_FILE, &[&mount.get().to_be_bytes()])
}

/// The number at the end of an index key.
pub fn last_number(key: &[u8]) -> Option<u64> {
    let tail = key.len().checked_sub(8)?;
    number(&key[tail..])
}

/// The number that follows the tag.
pub fn tagged_number(key: &[u8]) -> Option<u64> {
    number(key.get(1..)?)
}

/// The number at the beginning: a key of `inodes`, `mounts` or `credentials`, or a value that is one.
pub fn number(bytes: &[u8]) -> Option<u64> {
    bytes.first_chunk::<8>().map(|raw| u64::from_be_bytes(*raw))
}

/// `sessions`: a record.
pub fn session(id: SessionId) -> Vec<u8> {
    tagged(RECORD, &[&id.get().to_be_bytes()])
}

/// `sessions`: the outcome of a request.
pub fn outcome(session: SessionId, sequence: u64) -> Vec<u8> {
    tagged(
        SESSION_OUTCOME,
        &[&session.get().to_be_bytes(), &sequence.to_be_bytes()],
    )
}

/// `sessions`: whether a key is that of an outcome.
pub fn is_outcome(key: &[u8]) -> bool {
    key.first() == Some(&SESSION_OUTCOME)
}

/// `sessions`: which session a nonce opened.
pub fn session_nonce(nonce: u128) -> Vec<u8> {
    tagged(SESSION_NONCE, &[&nonce.to_be_bytes()])
}

/// `sessions`: returns the prefix of the [`session_nonce`] keys of one client.
pub fn client_sessions(client: arustio_types::ClientId) -> Vec<u8> {
    tagged(SESSION_NONCE, &[&client.get().to_be_bytes()])
}

/// `sessions`: by the replicated millisecond at which they expire.
pub fn session_expiry(expires_at: u64, id: SessionId) -> Vec<u8> {
    tagged(
        SESSION_EXPIRY,
        &[&expires_at.to_be_bytes(), &id.get().to_be_bytes()],
    )
}

/// What a key of `sessions` stands for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SessionEntry {
    /// A session.
    Record(SessionId),
    /// The outcome of one of its requests.
    Outcome(SessionId, u64),
    /// Which session a nonce opened.
    Nonce,
    /// When a session expires.
    Expiry(u64, SessionId),
}

/// `sessions`: what a key stands for; `None` when it is no such key.
pub fn session_entry(key: &[u8]) -> Option<SessionEntry> {
    let (tag, rest) = key.split_first()?;
    let first = number(rest);
    let second = rest.get(8..).and_then(number);
    Some(match (*tag, rest.len()) {
        (RECORD, 8) => SessionEntry::Record(SessionId::new(first?)),
        (SESSION_OUTCOME, 16) => SessionEntry::Outcome(SessionId::new(first?), second?),
        (SESSION_NONCE, 16) => SessionEntry::Nonce,
        (SESSION_EXPIRY, 16) => SessionEntry::Expiry(first?, SessionId::new(second?)),
        _ => return None,
    })
}

/// `nodes`: a record.
pub fn node(id: NodeId) -> Vec<u8> {
    tagged(RECORD, &[&id.get().to_be_bytes()])
}

/// `nodes`: which node has this data directory.
pub fn node_instance(instance: u128) -> Vec<u8> {
    tagged(NODE_INSTANCE, &[&instance.to_be_bytes()])
}

/// `jobs`: a tree that no name leads to and nobody needs.
pub fn garbage(root: InodeId) -> Vec<u8> {
    tagged(RECORD, &[&root.get().to_be_bytes()])
}

/// `jobs`: what is noted of a tree that no name leads to.
pub fn detached(root: InodeId) -> Vec<u8> {
    tagged(DETACHED, &[&root.get().to_be_bytes()])
}

/// `jobs`: when a name of a directory went.
pub fn removal(dir: InodeId, name: &str) -> Vec<u8> {
    tagged(REMOVAL, &[&dir.get().to_be_bytes(), name.as_bytes()])
}

/// `jobs`: the same by the entry of the log that removed it.
pub fn removal_by_index(at: LogIndex, dir: InodeId, name: &str) -> Vec<u8> {
    let (at, dir) = (at.get().to_be_bytes(), dir.get().to_be_bytes());
    tagged(REMOVAL_BY_INDEX, &[&at, &dir, name.as_bytes()])
}

/// `jobs`: where the removals since an entry begin.
pub fn removals_since(at: LogIndex) -> Vec<u8> {
    tagged(REMOVAL_BY_INDEX, &[&at.get().to_be_bytes()])
}

/// `jobs`: which entry removed a name, and the key that says when that name went.
pub fn removal_of_index(key: &[u8]) -> Option<(LogIndex, Vec<u8>)> {
    let rest = key.strip_prefix(&[REMOVAL_BY_INDEX])?;
    let dir_and_name = rest.get(8..).filter(|rest| rest.len() > 8)?;
    Some((
        LogIndex::new(number(rest)?),
        tagged(REMOVAL, &[dir_and_name]),
    ))
}

/// What a key of `jobs` stands for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum JobEntry {
    /// A tree to be freed.
    Garbage(InodeId),
    /// A name that went, by its directory or by the entry that removed it.
    Removal,
    /// What is noted of a tree that no name leads to.
    Detached(InodeId),
}

/// `jobs`: what a key stands for; `None` when it is no such key.
pub fn job_entry(key: &[u8]) -> Option<JobEntry> {
    let (tag, rest) = key.split_first()?;
    let first = number(rest).map(InodeId::new);
    Some(match *tag {
        RECORD => JobEntry::Garbage(first?),
        REMOVAL | REMOVAL_BY_INDEX => JobEntry::Removal,
        DETACHED => JobEntry::Detached(first?),
        _ => return None,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_keep_the_order_of_numbers_and_never_run_into_each_other() {
        assert!(inode(InodeId::new(2)) < inode(InodeId::new(256)));
        let mount = MountId::new(1);
        let on_a = owed_on(mount, &UfsKey::new("a"), 7);
        assert!(on_a.starts_with(&owed_exactly_on(mount, "a")));
        assert!(!owed_on(mount, &UfsKey::new("ab"), 7).starts_with(&owed_exactly_on(mount, "a")));
        assert!(owed_on(mount, &UfsKey::new("a/b"), 7).starts_with(&owed_below(mount, "a/")));
        assert_eq!(last_number(&on_a), Some(7));
        let key = dentry(InodeId::new(3), "x");
        assert_eq!(name_of_dentry(&key), Some("x"));
        assert_eq!(parent_of_dentry(&key), Some(InodeId::new(3)));
    }
}
