//! Permission checks.
//!
//! Clients are not authenticated yet, so permission bits are not enforced: checking a user name
//! that any client can claim would only give the appearance of security. This module defines the
//! meaning of the bits in one place, for when principals can be trusted.

use arustio_types::ErrorKind;
use arustio_types::FsPath;
use arustio_types::meta::command::{Principal, Rejection};

use super::resolve::MountContext;
use crate::engine::record::Attributes;

/// A kind of access to a file or directory.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Access {
    /// Read a file or list a directory.
    Read,
    /// Modify a file, or add and remove entries of a directory.
    Write,
    /// Look up a name in a directory.
    Search,
}

/// Returns `true` if the permission bits in `attributes` grant `access` to `principal`. Only the
/// first matching class applies: owner, then group, then others.
pub fn grants(attributes: &Attributes, principal: &Principal, access: Access) -> bool {
    let bit = match access {
        Access::Read => 0o4,
        Access::Write => 0o2,
        Access::Search => 0o1,
    };
    let class = if principal.user == attributes.owner {
        6
    } else if principal.groups.contains(&attributes.group) {
        3
    } else {
        0
    };
    attributes.mode >> class & bit != 0
}

/// Rejects a change to `path` if its mount is read-only (guarantee U5).
pub(crate) fn check_writable(mount_ctx: &MountContext, path: &FsPath) -> Result<(), Rejection> {
    if !mount_ctx.entry.spec.readonly {
        return Ok(());
    }
    let message = format!(
        "{} is mounted read-only; make the mount writable (library: `update_mount`, CLI: \
         update-mount --read-only=false)",
        mount_ctx.entry.spec.path
    );
    Err(Rejection::on(ErrorKind::ReadOnly, path, message))
}

/// Rejects a mode that has bits outside `0o7777`.
pub(crate) fn check_mode(mode: u32, path: &FsPath) -> Result<(), Rejection> {
    match mode & !0o7777 {
        0 => Ok(()),
        _ => Err(Rejection::on(
            ErrorKind::InvalidArgument,
            path,
            format!("mode {mode:o} is out of range; the maximum is 7777"),
        )),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use arustio_types::Timestamp;

    #[test]
    fn the_first_matching_permission_class_decides() {
        let attributes = Attributes {
            mode: 0o640,
            owner: "ann".to_owned(),
            group: "staff".to_owned(),
            modified: Timestamp::default(),
            changed: Timestamp::default(),
        };
        let principal = |user: &str, group: &str| Principal {
            user: user.to_owned(),
            groups: vec![group.to_owned()],
            ..Principal::default()
        };
        assert!(grants(&attributes, &principal("ann", "x"), Access::Write));
        assert!(grants(
            &attributes,
            &principal("bob", "staff"),
            Access::Read
        ));
        assert!(!grants(
            &attributes,
            &principal("bob", "staff"),
            Access::Write
        ));
        assert!(!grants(&attributes, &principal("eve", "x"), Access::Read));
    }
}
