//! Access control: what a user may do on each mount.
//!
//! The mount is the unit of access control. Clients access stores directly, so the mode of a single
//! file could not be enforced against them.

use std::collections::BTreeMap;

use crate::id::MountId;

/// The prefix of the names of OIDC users and groups in grants and user records.
pub const OIDC_PREFIX: &str = "oidc:";

/// The level of access that a grant gives on one mount. Each level includes the lower ones.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, derive_more::Display)]
pub enum Access {
    /// Stat, list and read files, without a credential for the store.
    #[display("read")]
    Read,
    /// All file operations. In a block token, it allows supplying and removing cached blocks.
    #[display("write")]
    Write,
}

/// The effective access of one caller: the highest of its own grants and those of its groups.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Permissions {
    /// An administrator, who has full access to every mount.
    Admin,
    /// Access to these mounts only.
    Mounts(BTreeMap<MountId, Access>),
}

impl Permissions {
    /// No access to any mount.
    pub const NONE: Self = Self::Mounts(BTreeMap::new());

    /// Returns the level of access on `mount`, or `None` if the mount is not visible.
    pub fn on(&self, mount: MountId) -> Option<Access> {
        match self {
            Self::Admin => Some(Access::Write),
            Self::Mounts(mounts) => mounts.get(&mount).copied(),
        }
    }

    /// Returns whether the caller has at least `needed` on `mount`.
    pub fn allows(&self, mount: MountId, needed: Access) -> bool {
        self.on(mount) >= Some(needed)
    }
}

/// How a request was authenticated, which determines the checks that apply to it.
///
/// The metadata server sets it. The value that a client sends is ignored.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum Authority {
    /// A server itself, the user who runs it (through the local token), or any caller of a server
    /// with `--insecure`. Everything is allowed.
    #[default]
    System,
    /// A user who was created with `arustio admin user add`. The user's record determines the
    /// groups and whether the user is an administrator.
    User,
    /// A user whose name and groups were asserted by an OIDC issuer.
    Oidc,
    /// An S3 endpoint that acts for the user of an S3 key, with that key's delegation token. It has
    /// the user's access to files, may fill the cache wherever it may read, and administers nothing.
    S3Key,
    /// A block node, which may only register itself and send heartbeats. Its loader may also read
    /// the blocks of other nodes.
    BlockNode,
    /// A standalone S3 server, which may only resolve S3 keys and renew its certificates.
    S3Endpoint,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_grant_includes_lower_levels_and_covers_one_mount() {
        let granted = MountId::new(1);
        let other = MountId::new(2);
        let permissions = Permissions::Mounts([(granted, Access::Read)].into());
        assert!(permissions.allows(granted, Access::Read));
        assert!(!permissions.allows(granted, Access::Write));
        assert!(!permissions.allows(other, Access::Read));
        assert!(Permissions::Admin.allows(other, Access::Write));
        assert!(Permissions::Admin.allows(other, Access::Read));
    }
}
