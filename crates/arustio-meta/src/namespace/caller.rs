//! The caller of a command or query: its permissions, and the namespace as it sees it.
//!
//! A user sees the mounts on which it has a grant, the root, and the directories that lead to those
//! mounts. Everything else resolves as a missing path. A directory that only leads to a granted
//! mount is *masked*: it appears to be outside all mounts, and has default attributes and no other
//! entries. For an administrator, every function here is plain path resolution.

use std::cell::OnceCell;
use std::collections::BTreeSet;

use arustio_types::access::{Access, Authority, OIDC_PREFIX, Permissions};
use arustio_types::meta::Rejection;
use arustio_types::meta::command::Principal;
use arustio_types::meta::s3_keys::SYSTEM_USER;
use arustio_types::meta::users::Grantee;
use arustio_types::text::shell_quoted;
use arustio_types::{ErrorKind, FsPath, LogIndex, MountId, Timestamp};

use super::resolve::{self, MissingPath, Resolution, ResolvedPath};
use super::txn::{Read, Txn};
use super::{inode, users};
use crate::engine::record::{DentryRecord, InodeRecord, Loaded};

/// The kind of a caller, according to the current state.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Role {
    /// A server, or the user who runs it.
    System,
    /// A stored user or an OIDC user, who may be an administrator.
    User,
    BlockNode,
    /// A standalone S3 server on its own behalf.
    S3Endpoint,
    /// A stored user that was removed after the request was authenticated.
    RemovedUser,
    /// A user that an administrator has blocked.
    BlockedUser,
}

/// The identity and permissions of the caller of one request.
#[derive(Debug)]
pub(crate) struct Caller {
    pub(crate) role: Role,
    /// The value that marks the caller's sessions as its own. It is empty for [`Role::System`].
    pub(crate) session_owner: String,
    pub(crate) permissions: Permissions,
    /// Whether an S3 endpoint acts for the user, which limits the caller to file operations.
    pub(crate) is_delegated: bool,
    /// The mount points of the granted mounts. Requests within a granted mount do not need them.
    mount_points: OnceCell<Vec<FsPath>>,
}

/// The result of resolving a path as a caller.
#[derive(Debug)]
pub(crate) struct Lookup {
    pub(crate) resolution: Resolution,
    /// Whether the path is missing only because the caller may not see one of its components.
    pub(crate) hidden: bool,
}

impl Caller {
    /// Returns the caller that may do everything.
    pub(crate) fn system() -> Self {
        Self::new(Role::System, String::new(), Permissions::Admin)
    }

    fn new(role: Role, session_owner: String, permissions: Permissions) -> Self {
        Self {
            role,
            session_owner,
            permissions,
            is_delegated: false,
            mount_points: OnceCell::new(),
        }
    }

    /// Looks up `principal`. This reads one record for the user, and one for the grants of the user
    /// and of each group. It reads nothing for [`Authority::System`].
    pub(crate) fn identify(txn: &Txn<'_>, principal: &Principal) -> Read<Self> {
        let without_access = |role| Ok(Self::new(role, String::new(), Permissions::NONE));
        let oidc_name = |name: &String| format!("{OIDC_PREFIX}{name}");
        let (name, mut groups, owner, record) = match principal.authority {
            Authority::System => return Ok(Self::system()),
            Authority::BlockNode => return without_access(Role::BlockNode),
            Authority::S3Endpoint => return without_access(Role::S3Endpoint),
            Authority::S3Key => return Self::identify_delegated(txn, principal),
            Authority::User => match users::load(txn, &principal.user)? {
                Some(entry) if !entry.user.is_oidc() => {
                    let owner = format!("{}#{}", entry.user.name, entry.created_at);
                    (principal.user.clone(), Vec::new(), owner, Some(entry))
                }
                _ => return without_access(Role::RemovedUser),
            },
            Authority::Oidc => {
                let name = oidc_name(&principal.user);
                let groups = principal.groups.iter().map(oidc_name).collect();
                let record = users::load(txn, &name)?;
                (name.clone(), groups, name, record)
            }
        };
        if let Some(entry) = record {
            if entry.blocked {
                return without_access(Role::BlockedUser);
            }
            if entry.user.admin {
                return Ok(Self::new(Role::User, owner, Permissions::Admin));
            }
            groups.extend(entry.user.groups);
        }
        let mut mounts = users::grants_of(txn, &Grantee::User(name))?.0;
        for group in groups {
            for (mount, access) in users::grants_of(txn, &Grantee::Group(group))?.0 {
                let highest = mounts.entry(mount).or_insert(access);
                *highest = access.max(*highest);
            }
        }
        Ok(Self::new(Role::User, owner, Permissions::Mounts(mounts)))
    }

    /// Looks up the user of an S3 key.
    fn identify_delegated(txn: &Txn<'_>, delegated: &Principal) -> Read<Self> {
        let user = delegated.user.as_str();
        let mut caller = if user == SYSTEM_USER {
            // The sessions of servers have another owner, so that the endpoint cannot use them.
            Self::new(Role::User, user.to_owned(), Permissions::Admin)
        } else if let Some(subject) = user.strip_prefix(OIDC_PREFIX) {
            let principal = Principal {
                user: subject.to_owned(),
                groups: delegated.groups.clone(),
                authority: Authority::Oidc,
            };
            Self::identify(txn, &principal)?
        } else {
            let principal = Principal {
                user: user.to_owned(),
                groups: Vec::new(),
                authority: Authority::User,
            };
            Self::identify(txn, &principal)?
        };
        caller.is_delegated = true;
        Ok(caller)
    }

    /// Returns whether the caller has full access to every path.
    pub(crate) fn is_admin(&self) -> bool {
        matches!(self.permissions, Permissions::Admin)
    }

    /// Returns whether the caller may also administer the cluster, which no S3 key may.
    pub(crate) fn can_administer(&self) -> bool {
        self.is_admin() && !self.is_delegated
    }

    pub(crate) fn can_see(&self, mount: MountId) -> bool {
        self.permissions.allows(mount, Access::Read)
    }

    pub(crate) fn can_write(&self, mount: MountId) -> bool {
        self.permissions.allows(mount, Access::Write)
    }

    /// Returns why a writer may not report listings or change settings in `mount`, if that is
    /// read-only. Either would let it determine what others read.
    pub(crate) fn read_only_rejection(
        &self,
        txn: &Txn<'_>,
        mount: MountId,
    ) -> Read<Option<Rejection>> {
        if self.is_admin() {
            return Ok(None);
        }
        let message = "the mount is read-only, so only an administrator can change its metadata";
        let entry = txn.mount(mount)?.filter(|entry| entry.spec.readonly);
        Ok(
            entry
                .map(|entry| Rejection::on(ErrorKind::PermissionDenied, &entry.spec.path, message)),
        )
    }

    /// Returns the rejection for a caller that may send no request at all, or only those of a block
    /// node. `for_block_node` specifies whether a block node needs this request.
    pub(crate) fn role_rejection(&self, for_block_node: bool) -> Option<Rejection> {
        match self.role {
            Role::System | Role::User => None,
            Role::BlockNode if for_block_node => None,
            Role::BlockNode => Some(Rejection::new(
                ErrorKind::PermissionDenied,
                "a block node can only register itself; use a user's token for this request",
            )),
            Role::S3Endpoint => Some(Rejection::new(
                ErrorKind::PermissionDenied,
                "an S3 server can only resolve S3 keys; use a user's token for this request",
            )),
            Role::BlockedUser => Some(Rejection::new(
                ErrorKind::Unauthenticated,
                "this user is blocked; contact an administrator",
            )),
            Role::RemovedUser => Some(Rejection::new(
                ErrorKind::Unauthenticated,
                "this user was removed; get a new token from an administrator",
            )),
        }
    }

    /// Resolves `path` in the namespace as this caller sees it.
    pub(crate) fn find(&self, txn: &Txn<'_>, path: &FsPath) -> Read<Lookup> {
        let lookup = |resolution, hidden| Ok(Lookup { resolution, hidden });
        let resolution = resolve::find(txn, path)?;
        if self.has_grant_for(resolution.deepest()) {
            return lookup(resolution, false);
        }
        let root = resolve::root(txn)?;
        let mut dir = if self.has_grant_for(&root) {
            root
        } else {
            mask(root)
        };
        let mut names = path.components();
        while let Some(name) = names.next() {
            let child = resolve::child(txn, &dir, name)?;
            let exists = child.is_some();
            let Some(child) = self.visible(txn, child)? else {
                let names = [name].into_iter().chain(names).map(str::to_owned).collect();
                return lookup(Resolution::MissingPath(MissingPath { dir, names }), exists);
            };
            dir = child;
        }
        lookup(Resolution::Exists(dir), false)
    }

    /// Resolves the entry `name` of a directory that this caller sees. Returns `None` if the entry
    /// is missing or hidden.
    pub(crate) fn child(
        &self,
        txn: &Txn<'_>,
        dir: &ResolvedPath,
        name: &str,
    ) -> Read<Option<ResolvedPath>> {
        self.visible(txn, resolve::child(txn, dir, name)?)
    }

    /// Returns `resolved` as this caller sees it: unchanged, masked, or not at all.
    pub(crate) fn visible(
        &self,
        txn: &Txn<'_>,
        resolved: Option<ResolvedPath>,
    ) -> Read<Option<ResolvedPath>> {
        match resolved {
            Some(resolved) if !self.has_grant_for(&resolved) => {
                let mut granted = self.mount_points(txn)?.iter();
                let leads_to_grant = granted.any(|point| point.starts_with(&resolved.path));
                Ok(leads_to_grant.then(|| mask(resolved)))
            }
            unchanged => Ok(unchanged),
        }
    }

    /// Returns whether a directory that this caller sees is masked.
    pub(crate) fn is_masked(&self, dir: &ResolvedPath) -> bool {
        !self.has_grant_for(dir)
    }

    /// Returns the entries of the masked directory `dir` whose names sort at or after `start`, in
    /// order. It reads no other entry, so its cost reveals nothing about them.
    pub(crate) fn masked_entries(
        &self,
        txn: &Txn<'_>,
        dir: &ResolvedPath,
        start: &str,
    ) -> Read<Vec<(String, DentryRecord)>> {
        let points = self.mount_points(txn)?.iter();
        let names = points.filter_map(|point| point.relative_to(&dir.path)?.split('/').next());
        let names = names.filter(|name| !name.is_empty() && *name >= start);
        let mut entries = Vec::new();
        for name in names.collect::<BTreeSet<_>>() {
            entries.extend(
                txn.dentry(dir.id, name)?
                    .map(|entry| (name.to_owned(), entry)),
            );
        }
        Ok(entries)
    }

    fn has_grant_for(&self, resolved: &ResolvedPath) -> bool {
        let mount_ctx = resolved.mount_ctx.as_ref();
        mount_ctx.map_or(self.is_admin(), |mount_ctx| self.can_see(mount_ctx.id()))
    }

    fn mount_points(&self, txn: &Txn<'_>) -> Read<&[FsPath]> {
        if let Some(points) = self.mount_points.get() {
            return Ok(points);
        }
        let mut points = Vec::new();
        if let Permissions::Mounts(mounts) = &self.permissions {
            for mount in mounts.keys() {
                points.extend(txn.mount(*mount)?.map(|entry| entry.spec.path));
            }
        }
        Ok(self.mount_points.get_or_init(|| points))
    }
}

/// Returns the rejection for a user who attempts `action`, such as "mount a store".
pub(crate) fn admins_only(action: &str) -> Rejection {
    let message = format!(
        "only an administrator can {action}; use an administrator's token (arustio whoami shows \
         the current user)"
    );
    Rejection::new(ErrorKind::PermissionDenied, message)
}

/// Returns the rejection for a reader of the mount at `mount_point` who attempts a change.
pub(crate) fn needs_write_grant(path: &FsPath, mount_point: &FsPath) -> Rejection {
    let message = format!(
        "you have only read access to {mount_point}; an administrator can run: arustio admin \
         grant USER {quoted} write",
        quoted = shell_quoted(mount_point)
    );
    Rejection::on(ErrorKind::PermissionDenied, path, message)
}

/// Removes everything from a directory except its path and inode.
fn mask(dir: ResolvedPath) -> ResolvedPath {
    let attributes = inode::discovered_attributes(Timestamp::default(), inode::DIR_MODE);
    let never = LogIndex::new(0);
    ResolvedPath {
        inode: InodeRecord::Dir(inode::new_dir(attributes, never, Loaded::Complete)),
        changed_at: never,
        mount_ctx: None,
        ..dir
    }
}
