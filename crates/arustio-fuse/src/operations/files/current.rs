//! Makes an `open` return the version that the store has, although the lookup before it may not.
//!
//! The kernel looks up every component of every path, so a lookup trusts what the namespace has. If
//! the `open` then finds another version, `ESTALE` makes the kernel repeat the lookup. That version
//! takes over the inode if it is not open, because `cp` fails if `st_ino` differs from its `stat`.

use std::sync::Arc;

use arustio_types::meta::FileStatus;
use rustix::io::Errno;
use tokio::task::spawn_blocking;

use super::{Files, OpenRequest, version_to_fetch};
use crate::errno::{self, Result};
use crate::inode::{Entry, Inode, Observed};
use crate::namespace::{LinkCheck, Recency};
use crate::operations::kernel_retries::Try;

impl Files {
    /// Fails with `ESTALE` if the store no longer has the version that `request` is about to read.
    pub(super) async fn check_current(
        &self,
        inode: &Arc<Inode>,
        request: OpenRequest,
        this_try: Try,
    ) -> Result<()> {
        let (Some(entry), Some(version)) = (inode.entry(), inode.version()) else {
            return Ok(());
        };
        // A publish checks the store itself.
        if request.discards_or_appends() || inode.is_unpublished() {
            return Ok(());
        }
        let namespace = &self.entries.namespace;
        namespace.support.record_open(&version);
        // The lookup checks an empty file, and a name whose `open` has just failed.
        let is_checked =
            version.size == 0 || this_try == Try::Second && self.inodes.is_contended(&entry);
        // A listed entry does not have the settings of its path.
        let needs_check = match version.freshness {
            Some(_) => version.needs_check(),
            None => !inode.settings().allows_stale_lookups,
        };
        if is_checked || !needs_check {
            return Ok(());
        }
        if request.write_mode().is_none() && version_to_fetch(inode).is_some() {
            // The fetch may be a request to the store, which saves another.
            match self.contents.fetch_current_head(inode, &version).await {
                Ok(true) => return Ok(()),
                Err(error) if error.is_outage() => return Err(self.read_failed(inode, error)),
                Ok(false) | Err(_) => {}
            }
        }
        let _name = inode.lock_shared(&self.contents.locks).await;
        let Some(entry) = inode.entry() else {
            return Ok(());
        };
        let observed = Observed::now();
        let current = namespace.stat_with(&entry, Recency::Checked, LinkCheck::Skip);
        let current = current.await.map_err(errno::log)?;
        let is_same = |status: &FileStatus| self.inodes.refresh(inode, status.clone(), observed);
        if current.as_ref().is_some_and(is_same) || inode.is_unpublished() {
            return Ok(());
        }
        if let Some(status) = current
            && self.reuse_inode(inode, &entry, status, observed).await
        {
            return Err(Errno::STALE);
        }
        self.inodes.outdated(inode);
        Err(Errno::STALE)
    }

    /// Gives `inode` the contents of `status`, unless it is in use. The caller holds the lock of `entry`,
    /// and must not drop the future.
    async fn reuse_inode(
        &self,
        inode: &Arc<Inode>,
        entry: &Entry,
        status: FileStatus,
        observed: Observed,
    ) -> bool {
        // An `open` must not return while the kernel has pages of the old version. Waiting for this
        // lock would reverse the lock order.
        let Ok(_open) = inode.open_lock.try_lock() else {
            return false;
        };
        if !self.inodes.reuse(inode, entry, status, observed) {
            return false;
        }
        // Without a handle, no request for a page can block this.
        let (kernel, number) = (Arc::clone(&self.kernel), inode.number);
        let _only_fails_at_shutdown =
            spawn_blocking(move || kernel.invalidate_pages(number, 0)).await;
        true
    }
}
