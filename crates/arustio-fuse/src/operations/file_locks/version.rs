//! Moves an open file to its current version when it is locked, as NFS does.

use std::sync::Arc;

use arustio_client::{ErrorKind, FsError};
use arustio_types::meta::LockKey;
use rustix::io::Errno;
use tokio::task::spawn_blocking;

use crate::file::Scope;
use crate::handles::FileHandle;
use crate::inode::{Inode, Observed};
use crate::publish::Publisher;

/// Makes `handle` and the other handles of its inode show the current version of their file. Returns
/// `false` if another host has renamed or deleted it. The caller must not drop the future.
pub(super) async fn show_current(
    publisher: &Publisher,
    handle: &FileHandle,
) -> Result<bool, FsError> {
    let Publisher {
        inodes, namespace, ..
    } = publisher;
    let inode = &handle.inode;
    // An `open` must not return while the kernel has pages of the old version.
    let _open = inode.open_lock.lock().await;
    let name = inode.lock_shared(&publisher.locks).await;
    let (Some(entry), Some(version)) = (inode.entry(), inode.version()) else {
        return Ok(true);
    };
    let observed = Observed::now();
    let status = match namespace.stat(&entry, false).await {
        Err(error) if error.kind() == ErrorKind::Moved => None,
        status => status?,
    };
    let Some(status) = status.filter(|status| LockKey::of(status) == LockKey::of(&version)) else {
        return Ok(false);
    };
    let is_same = status.id == version.id && status.size == version.size;
    if inodes.refresh(inode, status.clone(), observed) || is_same {
        // Another process may hold the lock by now; see `InodeTable::expire_all`.
        if !is_same {
            publisher.kernel.invalidate_attributes(inode.number);
        }
        return Ok(true);
    }
    let has_switched = inodes.switch_version(inode, &entry, status, observed);
    let is_unpublished = inode.is_unpublished();
    drop(name);
    if !has_switched {
        if !is_unpublished {
            return Err(reject_outdated(publisher, inode));
        }
        // A publish moves appends behind the new version, makes a tentative truncation yield to it,
        // and fails for an edit.
        if !inode.has_state(|it| it.is_replacing() && !it.is_tentative()) {
            publish_earlier_changes(publisher, inode).await?;
        }
        return Ok(true);
    }
    let kernel = Arc::clone(&publisher.kernel);
    let number = inode.number;
    let _only_fails_at_shutdown = spawn_blocking(move || kernel.invalidate_pages(number, 0)).await;
    if handle.grant.reads && inode.settings().writable {
        let reads = &namespace.reads;
        let now = namespace.host.now();
        reads.record_open(&entry.key(), inode.id(), inode.version().as_deref(), now);
    }
    Ok(true)
}

/// Publishes the changes that were made to `inode` before it was locked.
pub(super) async fn publish_earlier_changes(
    publisher: &Publisher,
    inode: &Arc<Inode>,
) -> Result<(), FsError> {
    match publisher.publish(inode, Scope::All).await {
        Ok(()) => Ok(()),
        Err(Errno::STALE) => Err(reject_outdated(publisher, inode)),
        Err(errno) => {
            let message = format!("its earlier changes cannot be published: {errno}; try again");
            Err(FsError::new(ErrorKind::Internal, message))
        }
    }
}

/// Makes the next `open` use another inode, and returns the error for a lock through this one.
pub(super) fn reject_outdated(publisher: &Publisher, inode: &Arc<Inode>) -> FsError {
    publisher.inodes.detach(inode);
    let path = inode.entry().map(|entry| entry.display());
    let message = "another client has rewritten the file, and this descriptor cannot show the new \
                   version; open it again";
    FsError::new(ErrorKind::Conflict, message).at_text(path.as_deref().unwrap_or("a deleted file"))
}
