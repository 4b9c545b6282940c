//! Changes the mode, owner and modification time of an inode.
//!
//! The kernel checks a change against its cached owner, which another host may have replaced. The mount
//! therefore reads the current owner, repeats the check if it may differ, and makes the change conditional
//! on what it read. A mode or owner is deferred only for a file that the namespace does not have yet.

use std::sync::Arc;

use arustio_client::{ErrorKind, FsError};
use arustio_types::Timestamp;
use arustio_types::meta::command::AttributeChange;
use arustio_types::meta::{FileStatus, mode_without_privileges};
use rustix::io::Errno;
use rustix::thread::CapabilitySet;

use crate::attributes::{Attributes, Kind, Permissions, SETGID, User, permissions_of};
use crate::errno::{self, Result};
use crate::host::Host;
use crate::host::owner::Owners;
use crate::inode::{Entry, Inode, InodeTable, Observed};
use crate::locks::NameLocks;
use crate::namespace::{Namespace, Recency};
use crate::publish::Publisher;
use crate::staging::Staging;

/// The attributes that `chmod`, `chown` and `utimens` set. `None` leaves one unchanged.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct SetAttributes {
    pub(crate) mode: Option<u32>,
    pub(crate) uid: Option<u32>,
    pub(crate) gid: Option<u32>,
    pub(crate) modified: Option<Timestamp>,
    /// Whether the caller gave an explicit time for `modified`, which requires owning the file.
    /// Setting the current time does not.
    pub(crate) is_explicit_time: bool,
    /// If `true`, the setuid and setgid bits of a regular file are cleared, as `chown` does.
    pub(crate) clears_privileges: bool,
}

/// The thread that makes a request. Its id is 0 if it is outside this PID namespace.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Caller {
    pub(crate) thread: u32,
    pub(crate) user: User,
}

/// What a permission check needs to know about a caller.
#[derive(Debug)]
struct Credentials {
    user: User,
    groups: Vec<u32>,
    capabilities: CapabilitySet,
}

impl Credentials {
    /// Reads the caller's groups and capabilities. If `host` does not show them, the caller is
    /// treated as having none.
    fn of(host: &dyn Host, Caller { thread, user }: Caller) -> Self {
        Self {
            user,
            groups: host.groups_of(thread).unwrap_or_default(),
            capabilities: host
                .capabilities_of(thread)
                .unwrap_or(CapabilitySet::empty()),
        }
    }

    /// Applies the rules of `chmod(2)`, `chown(2)` and `utimensat(2)` for a file with `current`. Returns
    /// the change to make, or `EPERM`.
    fn authorize(&self, mut set: SetAttributes, current: Permissions) -> Result<SetAttributes> {
        let has = |capability| self.capabilities.contains(capability);
        let is_member = |gid| self.user.gid == gid || self.groups.contains(&gid);
        let is_owner = self.user.uid == current.uid;
        let may_chown = set.uid.is_none_or(|uid| is_owner && uid == current.uid)
            && (set.gid).is_none_or(|gid| is_owner && (gid == current.gid || is_member(gid)));
        let may_chmod = is_owner || set.mode.is_none() && !set.is_explicit_time;
        if !(may_chown || has(CapabilitySet::CHOWN)) || !(may_chmod || has(CapabilitySet::FOWNER)) {
            return Err(Errno::PERM);
        }
        if !is_member(set.gid.unwrap_or(current.gid)) && !has(CapabilitySet::FSETID) {
            set.mode = set.mode.map(|mode| mode & !SETGID);
        }
        Ok(set)
    }
}

impl SetAttributes {
    /// Returns the change that `caller` may make to `inode` if it has the permissions `current`.
    fn resolve(
        mut self,
        host: &dyn Host,
        inode: &Inode,
        caller: Caller,
        current: Permissions,
    ) -> Result<Self> {
        if caller.user.uid != 0 && !inode.kernel_knows_owner(current) {
            self = Credentials::of(host, caller).authorize(self, current)?;
        }
        if self.clears_privileges && inode.kind == Kind::File {
            let cleared = mode_without_privileges(current.mode);
            self.mode = self.mode.or((cleared != current.mode).then_some(cleared));
        }
        Ok(self)
    }

    fn to_change(self, owners: &Owners) -> AttributeChange {
        AttributeChange {
            mode: self.mode,
            owner: self.uid.map(|uid| owners.user_name(uid)),
            group: self.gid.map(|gid| owners.group_name(gid)),
            modified: self.modified,
        }
    }

    fn apply_to(self, old: Permissions) -> Permissions {
        Permissions {
            mode: self.mode.unwrap_or(old.mode),
            uid: self.uid.unwrap_or(old.uid),
            gid: self.gid.unwrap_or(old.gid),
        }
    }

    fn changes_permissions(self) -> bool {
        self.mode.or(self.uid).or(self.gid).is_some() || self.clears_privileges
    }
}

/// The handler of `SETATTR`, apart from truncation.
#[derive(Debug)]
pub(crate) struct AttributeWriter {
    pub(crate) namespace: Arc<Namespace>,
    pub(crate) inodes: Arc<InodeTable>,
    pub(crate) locks: Arc<NameLocks>,
    pub(crate) publisher: Arc<Publisher>,
}

impl AttributeWriter {
    /// Applies `set`. Fails with `ESTALE` if another host has deleted or replaced the file.
    pub(crate) async fn set(
        &self,
        inode: &Arc<Inode>,
        set: SetAttributes,
        caller: Caller,
    ) -> Result<()> {
        if inode.kind == Kind::Directory && !inode.is_unlinked() {
            let decide = |_: &FileStatus, current| {
                set.resolve(&*self.namespace.host, inode, caller, current)
            };
            self.store(inode, None, decide).await?;
            // Other changes of the directory are not serialized with this one.
            inode.expire();
            let observed = Observed::now();
            let status = self.namespace.stat_directory(inode, Recency::Current).await;
            self.inodes
                .refresh(inode, status.map_err(errno::log)?, observed);
            return Ok(());
        }
        let _name = inode.lock_exclusive(&self.locks).await;
        if inode.has_stale_entry() {
            return Err(Errno::STALE);
        }
        match (inode.entry(), inode.staging()) {
            (None, staging) => self.defer(inode, staging.as_deref(), set, caller),
            (Some(entry), Some(staging)) if staging.is_unpublished() => {
                self.set_unpublished(inode, &entry, &staging, set, caller)
                    .await
            }
            (Some(entry), _) => self.set_published(inode, &entry, set, caller).await,
        }
    }

    async fn set_published(
        &self,
        inode: &Arc<Inode>,
        entry: &Entry,
        set: SetAttributes,
        caller: Caller,
    ) -> Result<()> {
        let decide = |status: &FileStatus, current| {
            if status.id != inode.id() {
                return Err(Errno::STALE);
            }
            set.resolve(&*self.namespace.host, inode, caller, current)
        };
        let status = self.store(inode, Some(entry), decide).await;
        if status.as_ref().is_err_and(|errno| *errno == Errno::STALE) {
            self.inodes.outdated(inode);
        }
        let status = status?;
        let permissions = Attributes::of(&status, &self.inodes.owners).permissions;
        if !self.inodes.refresh(inode, status, Observed::now()) {
            inode.set_local(permissions, set.modified);
        }
        Ok(())
    }

    async fn set_unpublished(
        &self,
        inode: &Arc<Inode>,
        entry: &Entry,
        staging: &Staging,
        set: SetAttributes,
        caller: Caller,
    ) -> Result<()> {
        let needs_owner = set.changes_permissions() || set.is_explicit_time && caller.user.uid != 0;
        let stored = staging.state().stored_inode();
        let Some(stored) = stored.filter(|_| needs_owner) else {
            return self.defer(inode, Some(staging), set, caller);
        };
        // Removing access also protects the stored version, even if another host has rewritten it.
        let restrict = |status: &FileStatus, current: Permissions| {
            if status.inode != stored {
                return Err(Errno::STALE);
            }
            let mode = set
                .resolve(&*self.namespace.host, inode, caller, current)?
                .mode;
            Ok(SetAttributes {
                mode: mode.map(|mode| mode_without_privileges(mode & current.mode)),
                ..SetAttributes::default()
            })
        };
        let status = self.store(inode, Some(entry), restrict).await?;
        let now = Attributes::of(&status, &self.inodes.owners).permissions;
        let time = self.namespace.host.now();
        (staging.state_between_writes()).restrict(&status, now.mode, set.modified, time);
        inode.set_local(now, None);
        if set.apply_to(now) == now && staging.state().pending().mode.is_none() {
            return Ok(());
        }
        // The rest is meant for the new contents, and must not expose the stored ones or make them setuid.
        let published = self.publisher.publish_locked(inode).await;
        self.publisher.spawn_invalidation(inode);
        published?;
        self.set_published(inode, entry, set, caller).await
    }

    /// Changes the attributes in memory. If the file has local changes in `staging`, the attributes
    /// are stored with their next commit.
    fn defer(
        &self,
        inode: &Inode,
        staging: Option<&Staging>,
        set: SetAttributes,
        caller: Caller,
    ) -> Result<()> {
        let old = inode.attributes().permissions;
        let set = set.resolve(&*self.namespace.host, inode, caller, old)?;
        let new = set.apply_to(old);
        if let Some(staging) = staging {
            let change = set.to_change(&self.inodes.owners);
            let hides_contents = old.mode & !new.mode & 0o044 != 0;
            let now = self.namespace.host.now();
            (staging.state_between_writes()).set_attributes(change, hides_contents, now);
        }
        inode.set_local(new, set.modified.filter(|_| inode.is_unlinked()));
        Ok(())
    }

    /// Changes the attributes of a file or directory in the namespace. The target is the file at
    /// `entry`, or the directory `inode` if `entry` is `None`. `decide` computes the change from
    /// the target's current status, and is called again if another client changes the target
    /// concurrently.
    async fn store(
        &self,
        inode: &Inode,
        entry: Option<&Entry>,
        decide: impl Fn(&FileStatus, Permissions) -> Result<SetAttributes>,
    ) -> Result<FileStatus> {
        let namespace = &self.namespace;
        let owners = &self.inodes.owners;
        let mut retry = namespace.retry();
        loop {
            let current = match entry {
                Some(entry) => namespace.stat(entry, false).await,
                None => namespace
                    .stat_directory(inode, Recency::Current)
                    .await
                    .map(Some),
            };
            let current = current.map_err(errno::log)?.ok_or(Errno::STALE)?;
            let permissions = Attributes::of(&current, owners).permissions;
            let change = decide(&current, permissions)?.to_change(owners);
            if change == AttributeChange::default() {
                return Ok(current);
            }
            let expected = permissions_of(&current);
            let updated = match entry {
                Some(entry) => {
                    namespace
                        .update_file(entry, current.id, &change, &expected)
                        .await
                }
                None => namespace.update_directory(inode, &change, &expected).await,
            };
            let is_outdated =
                |e: &FsError| matches!(e.kind(), ErrorKind::Conflict | ErrorKind::Moved);
            if !(updated.as_ref().is_err_and(is_outdated) && retry.backoff().await) {
                return updated.map_err(errno::log);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const FILE: Permissions = Permissions {
        mode: 0o644,
        uid: 1,
        gid: 10,
    };

    fn credentials(uid: u32, capabilities: CapabilitySet) -> Credentials {
        Credentials {
            user: User { uid, gid: 20 },
            groups: vec![21],
            capabilities,
        }
    }

    fn set(mode: Option<u32>, uid: Option<u32>, gid: Option<u32>) -> SetAttributes {
        SetAttributes {
            mode,
            uid,
            gid,
            ..SetAttributes::default()
        }
    }

    #[test]
    fn a_change_needs_ownership_or_its_capability() {
        let none = CapabilitySet::empty();
        let fowner = CapabilitySet::FOWNER;
        let chown = CapabilitySet::CHOWN;
        let time = SetAttributes {
            is_explicit_time: true,
            ..SetAttributes::default()
        };
        for (change, is_allowed_for_owner, capability) in [
            (set(Some(0o600), None, None), true, fowner),
            (time, true, fowner),
            (set(None, Some(1), None), true, chown),
            (set(None, Some(2), None), false, chown),
            (set(None, None, Some(10)), true, chown),
            (set(None, None, Some(21)), true, chown),
            (set(None, None, Some(22)), false, chown),
        ] {
            let is_allowed = |uid, has| credentials(uid, has).authorize(change, FILE).is_ok();
            assert_eq!(is_allowed(1, none), is_allowed_for_owner, "{change:?}");
            assert!(!is_allowed(2, (fowner | chown) - capability), "{change:?}");
            assert!(is_allowed(2, capability), "{change:?}");
        }
    }

    #[test]
    fn setgid_needs_membership_in_the_group() {
        let mode = |gid, capabilities| {
            let change = set(Some(0o2755), None, gid);
            let authorized = credentials(1, capabilities).authorize(change, FILE);
            authorized.unwrap().mode
        };
        assert_eq!(mode(None, CapabilitySet::empty()), Some(0o755));
        assert_eq!(mode(Some(21), CapabilitySet::empty()), Some(0o2755));
        assert_eq!(mode(None, CapabilitySet::FSETID), Some(0o2755));
    }
}
