//! Read-only extended attributes that show where a file is stored and why it failed.
//!
//! They are not listed, because `cp -a` would copy them and `rsync -X` would try to remove them.

use rustix::io::Errno;

use crate::errno::Result;
use crate::inode::Inode;
use crate::publish::failures::Failures;

/// The extended attribute that reports a file's path in the namespace.
const PATH: &str = arustio_client_core::system_mounts::PATH_XATTR;
/// The extended attribute that reports the identity of the mount's cluster.
pub(crate) const CLUSTER: &str = arustio_client_core::system_mounts::CLUSTER_XATTR;
/// The extended attribute that reports a file's object key, relative to the root of its mount.
const KEY: &str = "user.arustio.key";
/// The extended attribute that reports the version of a file's object, such as its ETag.
const VERSION: &str = "user.arustio.version";
/// The extended attribute that reports why a file could not be read or uploaded. The parent
/// directory reports the error too.
const ERROR: &str = "user.arustio.error";

/// Returns whether the value of `name` depends on the current path of the inode.
pub(crate) fn needs_path(name: &str) -> bool {
    name == PATH
}

/// Returns the value of an attribute.
pub(crate) fn get(inode: &Inode, failures: &Failures, name: &str) -> Result<Vec<u8>> {
    let path = || match inode.entry() {
        Some(entry) => Some(entry.display()),
        None => (!inode.is_unlinked()).then(|| inode.location().0.to_string()),
    };
    let source = || inode.version()?.source.clone();
    let value = match name {
        PATH => path(),
        ERROR => path().and_then(|path| failures.get(&path)),
        KEY => source().map(|source| source.key.to_string()),
        VERSION => source().map(|source| source.version.identity.to_string()),
        _ => None,
    };
    value.map(Vec::from).ok_or(Errno::NODATA)
}
