//! The attributes that `stat(2)` returns.

use arustio_types::Timestamp;
use arustio_types::meta::command::AttributeChange;
use arustio_types::meta::{FileKind, FileStatus, mode_without_privileges};

use crate::host::owner::Owners;

pub(crate) const SETGID: u32 = 0o2000;
/// A mode without any of these bits is *private*.
pub(crate) const GROUP_AND_OTHER_BITS: u32 = 0o077;

/// The type of an inode.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Kind {
    File,
    Directory,
    Symlink,
}

impl Kind {
    pub(crate) fn of(status: &FileStatus) -> Self {
        match status.kind {
            FileKind::File if status.is_link() => Self::Symlink,
            FileKind::File => Self::File,
            FileKind::Directory => Self::Directory,
        }
    }
}

/// The credentials of a request. The kernel does not send supplementary groups.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct User {
    pub(crate) uid: u32,
    pub(crate) gid: u32,
}

/// The access to a file that the kernel has granted to one `open`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Grant {
    pub(crate) user: User,
    /// The supplementary groups of the process, or `None` if they are unknown.
    pub(crate) groups: Option<Vec<u32>>,
    pub(crate) reads: bool,
    pub(crate) writes: bool,
    pub(crate) view: PermissionView,
}

impl Grant {
    /// Returns whether the user may change the mode of a file with `permissions`.
    pub(crate) fn owns(&self, permissions: Permissions) -> bool {
        self.user.uid == 0 || self.user.uid == permissions.uid
    }

    /// Returns whether this user would certainly be allowed the same read or write access to a file
    /// with `permissions`. The file's owner is always allowed, because they can change the mode.
    pub(crate) fn is_allowed_by(&self, permissions: Permissions) -> bool {
        let Permissions { mode, gid, .. } = self.view.show(permissions, Kind::File);
        let bits = match &self.groups {
            _ if self.owns(permissions) => return true,
            _ if self.user.gid == gid => mode >> 3,
            Some(groups) if groups.contains(&gid) => mode >> 3,
            Some(_) => mode,
            // The containers of a pod are in other PID namespaces, and all have its `fsGroup`.
            None if self.view.shared_group.is_some() => mode >> 3,
            None => mode & mode >> 3,
        };
        (!self.reads || bits & 0o4 != 0) && (!self.writes || bits & 0o2 != 0)
    }
}

/// The mode bits and the owner of an inode.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Permissions {
    pub(crate) mode: u32,
    pub(crate) uid: u32,
    pub(crate) gid: u32,
}

impl Permissions {
    /// Applies the setgid bit of `parent` to a new inode of type `kind`.
    pub(crate) fn inherit(mut self, parent: Self, kind: Kind) -> Self {
        if parent.mode & SETGID != 0 {
            self.gid = parent.gid;
            if kind == Kind::Directory {
                self.mode |= SETGID;
            }
        }
        self
    }

    fn is_private(self) -> bool {
        self.mode & GROUP_AND_OTHER_BITS == 0
    }

    /// Returns whether `other` has the same owner and group.
    pub(crate) fn has_owner_of(self, other: Self) -> bool {
        (self.uid, self.gid) == (other.uid, other.gid)
    }

    /// Returns whether executing a file with this mode grants privileges.
    pub(crate) fn is_privileged(self) -> bool {
        self.mode != mode_without_privileges(self.mode)
    }

    /// Returns the attributes to store for a new inode. The default owner has an empty name, because
    /// an omitted one could become that of the mounting user or of a replaced file.
    pub(crate) fn to_change(self, owners: &Owners) -> AttributeChange {
        AttributeChange {
            mode: Some(self.mode),
            owner: Some(owners.user(self.uid).unwrap_or_default()),
            group: Some(owners.group(self.gid).unwrap_or_default()),
            modified: None,
        }
    }
}

/// How the permissions that a mount shows differ from the stored ones. It never widens a private
/// mode, because programs such as ssh and PostgreSQL require one.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct PermissionView {
    /// The permission bits that the mount hides.
    pub(crate) umask: u32,
    /// The group that every entry is shown with, and that has the access of the entry's owner.
    pub(crate) shared_group: Option<u32>,
    pub(crate) has_writable_root: bool,
}

impl PermissionView {
    /// Returns the permissions to show for an inode of type `kind`.
    pub(crate) fn show(self, mut permissions: Permissions, kind: Kind) -> Permissions {
        if let Some(gid) = self.shared_group {
            permissions.gid = gid;
            if !permissions.is_private() {
                permissions.mode |= (permissions.mode & 0o700) >> 3;
                if kind == Kind::Directory {
                    permissions.mode |= SETGID;
                }
            }
        }
        permissions.mode &= !self.umask;
        permissions
    }

    /// Returns the permissions to show for the mounted directory.
    pub(crate) fn show_root(self, mut permissions: Permissions) -> Permissions {
        if self.has_writable_root && !permissions.is_private() {
            permissions.mode |= 0o777;
        }
        self.show(permissions, Kind::Directory)
    }
}

/// Everything that `stat(2)` returns except the inode number.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Attributes {
    pub(crate) kind: Kind,
    pub(crate) size: u64,
    pub(crate) permissions: Permissions,
    pub(crate) modified: Timestamp,
    pub(crate) changed: Timestamp,
    /// Whether `modified` is only the time at which a listing found the directory.
    pub(crate) time_unknown: bool,
}

impl Attributes {
    pub(crate) fn of(status: &FileStatus, owners: &Owners) -> Self {
        let (uid, gid) = owners.ids(&status.owner, &status.group);
        let mode = status.mode & 0o7777;
        Self {
            kind: Kind::of(status),
            size: status.size,
            permissions: Permissions { mode, uid, gid },
            modified: status.modified,
            changed: status.changed,
            time_unknown: status.time_unknown,
        }
    }
}

/// Returns `newer`, with the fields that it does not set taken from `older`.
pub(crate) fn overlay(newer: AttributeChange, older: AttributeChange) -> AttributeChange {
    AttributeChange {
        mode: newer.mode.or(older.mode),
        owner: newer.owner.or(older.owner),
        group: newer.group.or(older.group),
        modified: newer.modified.or(older.modified),
    }
}

/// Returns the change that gives a file the mode and owner of `status`.
pub(crate) fn permissions_of(status: &FileStatus) -> AttributeChange {
    AttributeChange {
        mode: Some(status.mode),
        owner: Some(status.owner.clone()),
        group: Some(status.group.clone()),
        modified: None,
    }
}
