//! Gives new and replaced files and renamed directories their owner, group, mode and ACLs.
//!
//! A new file inherits them from the file system, because it is created in its own directory before
//! it is staged. Anything that takes the place of an existing entry gets a copy of that entry's. All
//! functions in this module block.

use std::fs::File;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::fs::fchown;

use rustix::fs::{AtFlags, FileType, Mode, OFlags, XattrFlags};
use rustix::io::Errno;

use super::modes::DEFAULT_ACL;
use super::tree::{Tree, directory_flags, file_flags, rename_noreplace};

const ACCESS_ACL: &str = "system.posix_acl_access";
const NFS4_ACL: &str = "system.nfs4_acl";
/// The maximum size of an extended attribute on Linux.
const MAX_XATTR_BYTES: usize = 64 << 10;
/// The error for a missing extended attribute.
#[cfg(target_os = "linux")]
const NO_XATTR: Errno = Errno::NODATA;
#[cfg(not(target_os = "linux"))]
const NO_XATTR: Errno = Errno::NOATTR;
/// How often a file is created again because its directory was deleted concurrently.
const MAX_CREATE_RETRIES: usize = 16;

/// Creates the file `name` in `staging` with the group, mode and ACL of a new file at `path`. Fails
/// with `EEXIST` if it exists. `transient` is a unique name with [`TRANSIENT_PREFIX`].
pub(super) fn create_inheriting(
    tree: &Tree,
    path: &str,
    transient: &str,
    staging: &OwnedFd,
    name: &str,
) -> Result<File, Errno> {
    let create = || {
        // Missing directories will pass on what they inherit themselves.
        let dir = tree.open_nearest_parent(path)?;
        #[cfg(target_os = "linux")]
        if let created @ (Ok(_) | Err(Errno::EXIST)) = create_unnamed(&dir, staging, name) {
            return created;
        }
        create_named(tree, &dir, transient, staging, name)
    };
    for _ in 0..MAX_CREATE_RETRIES {
        match create() {
            Err(Errno::NOENT) => {}
            created => return created,
        }
    }
    create()
}

#[cfg(target_os = "linux")]
fn create_unnamed(dir: &OwnedFd, staging: &OwnedFd, name: &str) -> Result<File, Errno> {
    use std::os::fd::AsRawFd as _;
    let flags = OFlags::TMPFILE | OFlags::RDWR | OFlags::CLOEXEC;
    let file = rustix::fs::openat(dir, ".", flags, Mode::from_raw_mode(0o666))?;
    let own = format!("/proc/self/fd/{}", file.as_raw_fd());
    rustix::fs::linkat(rustix::fs::CWD, own, staging, name, AtFlags::SYMLINK_FOLLOW)?;
    Ok(file.into())
}

/// Creates the file `transient` in `dir`, and moves it to `name` in `staging`.
pub(super) fn create_named(
    tree: &Tree,
    dir: &OwnedFd,
    transient: &str,
    staging: &OwnedFd,
    name: &str,
) -> Result<File, Errno> {
    let flags = OFlags::CREATE | OFlags::EXCL | OFlags::RDWR | OFlags::CLOEXEC;
    let file = rustix::fs::openat(dir, transient, flags, Mode::from_raw_mode(0o666))?;
    // Holding the name `transient` excludes other creators of `name`, like the commit lock.
    if let Err(error) = rename_noreplace(tree, dir, transient, staging, name) {
        drop(file);
        rustix::fs::unlinkat(dir, transient, AtFlags::empty())?;
        return Err(error);
    }
    Ok(file.into())
}

/// Returns whether all users who can enter `staging` can certainly reach `path`, and read the file
/// that is there. The permissions that a staging file inherits reflect neither.
pub(super) fn is_readable_by_group_of(
    tree: &Tree,
    path: &str,
    staging: &OwnedFd,
) -> Result<bool, Errno> {
    let has_acl = |fd: &OwnedFd| read_xattr(fd.as_fd(), ACCESS_ACL).map(|acl| acl.is_some());
    let only_group = (!has_acl(staging)?).then_some(rustix::fs::fstat(staging)?.st_gid);
    let mut parent: Option<OwnedFd> = None;
    for name in path.split('/') {
        let dir = parent.as_ref().map_or(tree.root.as_fd(), AsFd::as_fd);
        let entry = match rustix::fs::openat(dir, name, file_flags(), Mode::empty()) {
            Err(Errno::NOENT) => break,
            opened => opened?,
        };
        let stat = rustix::fs::fstat(&entry)?;
        let mut required = if FileType::from_raw_mode(stat.st_mode).is_dir() {
            Mode::XGRP | Mode::XOTH
        } else {
            Mode::RGRP | Mode::ROTH
        };
        if only_group == Some(stat.st_gid) {
            required -= Mode::RWXO;
        }
        if !Mode::from_raw_mode(stat.st_mode).contains(required) || has_acl(&entry)? {
            return Ok(false);
        }
        parent = Some(entry);
    }
    Ok(true)
}

/// Gives `data` the permissions of the regular file `name` in `dir`, and returns whether there is one.
pub(super) fn keep_permissions(dir: &OwnedFd, name: &str, data: impl AsFd) -> Result<bool, Errno> {
    let old = match rustix::fs::openat(dir, name, file_flags(), Mode::empty()) {
        Err(Errno::NOENT | Errno::LOOP | Errno::NXIO) => return Ok(false),
        opened => opened?,
    };
    let is_file = FileType::from_raw_mode(rustix::fs::fstat(&old)?.st_mode).is_file();
    if is_file {
        copy_permissions(old.as_fd(), data.as_fd())?;
    }
    Ok(is_file)
}

/// Like [`keep_permissions`], for a file that is about to be renamed to `name`. This applies only if
/// both have the same mode, and another owner or group would not expose the file.
pub(super) fn keep_permissions_in_rename(
    dir: &OwnedFd,
    name: &str,
    file: &OwnedFd,
) -> Result<(), Errno> {
    let old = rustix::fs::statat(dir, name, AtFlags::SYMLINK_NOFOLLOW)?;
    let new = rustix::fs::fstat(file)?;
    let [old_mode, new_mode] = [old.st_mode, new.st_mode].map(Mode::from_raw_mode);
    let has_other_owners = (new.st_uid, new.st_gid) != (old.st_uid, old.st_gid);
    if old_mode != new_mode || has_other_owners && !new_mode.contains(Mode::ROTH) {
        return Ok(());
    }
    match keep_permissions(dir, name, file) {
        Err(Errno::PERM | Errno::ACCESS) => Ok(()),
        kept => kept.map(drop),
    }
}

/// Creates the missing parents of `to` with the permissions of the corresponding parents of `from`.
/// The entries of a directory move before the directory does, and must stay protected until then.
pub(super) fn create_parents_like(tree: &Tree, mut from: &str, mut to: &str) -> Result<(), Errno> {
    let mut missing = Vec::new();
    while let Some((old_parent, old_name)) = from.rsplit_once('/')
        && let Some((new_parent, new_name)) = to.rsplit_once('/')
        && old_name == new_name
        && matches!(tree.open_directory(new_parent, false), Err(Errno::NOENT))
    {
        missing.push((old_parent, new_parent));
        from = old_parent;
        to = new_parent;
    }
    for (old, new) in missing.into_iter().rev() {
        let old = tree.open_directory(old, false)?;
        let (parent, name) = tree.open_parent(new, true)?;
        match rustix::fs::mkdirat(&parent, name, Mode::RWXU) {
            Err(Errno::EXIST) => continue,
            created => created?,
        }
        let new = rustix::fs::openat(&parent, name, directory_flags(), Mode::empty())?;
        copy_permissions(old.as_fd(), new.as_fd())?;
    }
    Ok(())
}

/// Gives the directory `to` the permissions of the directory `from`, unless another user owns it.
pub(super) fn copy_directory_permissions(tree: &Tree, from: &str, to: &str) -> Result<(), Errno> {
    let old = tree.open_directory(from, false)?;
    let new = tree.open_directory(to, false)?;
    match copy_permissions(old.as_fd(), new.as_fd()) {
        Err(Errno::PERM | Errno::ACCESS) => Ok(()),
        copied => copied,
    }
}

/// Gives `new` the group, mode and ACLs of `old`, and its owner if this process may. If the group
/// cannot be set, the group that `new` has instead gets no more access than other users.
fn copy_permissions(old: BorrowedFd<'_>, new: BorrowedFd<'_>) -> Result<(), Errno> {
    let stat = rustix::fs::fstat(old)?;
    let has_group = fchown(new, None, Some(stat.st_gid)).is_ok();
    let mut mode = Mode::from_raw_mode(stat.st_mode);
    let has_acl = copy_acl(old, new, ACCESS_ACL, has_group)?;
    if FileType::from_raw_mode(stat.st_mode).is_dir() {
        copy_acl(old, new, DEFAULT_ACL, has_group)?;
    } else {
        mode &= Mode::RWXU | Mode::RWXG | Mode::RWXO;
    }
    if !has_group {
        mode -= Mode::SGID;
        // With an ACL, the group's bits are the mask, which also applies to the named users.
        if !has_acl {
            mode -= Mode::RWXG - Mode::from_raw_mode((stat.st_mode & 0o7) << 3);
        }
    }
    let _unsupported = rustix::fs::fchmod(new, mode);
    // Setting the mode can discard an NFSv4 ACL, so this comes last.
    if has_group
        && let Some(acl) = read_xattr(old, NFS4_ACL)?
        && read_xattr(new, NFS4_ACL)?.as_ref() != Some(&acl)
    {
        rustix::fs::fsetxattr(new, NFS4_ACL, &acl, XattrFlags::empty())?;
    }
    let _needs_root = fchown(new, Some(stat.st_uid), None);
    Ok(())
}

/// Replaces the POSIX ACL `name` of `new` by that of `old`, and returns whether there is one.
fn copy_acl(
    old: BorrowedFd<'_>,
    new: BorrowedFd<'_>,
    name: &str,
    has_group: bool,
) -> Result<bool, Errno> {
    let Some(mut acl) = read_xattr(old, name)? else {
        if read_xattr(new, name)?.is_some() {
            rustix::fs::fremovexattr(new, name)?;
        }
        return Ok(false);
    };
    if !has_group {
        limit_group_to_others(&mut acl);
    }
    rustix::fs::fsetxattr(new, name, &acl, XattrFlags::empty())?;
    Ok(true)
}

/// Removes the permissions of the owning group that other users lack. After a version of four bytes,
/// each entry of `acl` has a tag and permissions of two bytes and an ID of four, in little-endian order.
fn limit_group_to_others(acl: &mut [u8]) {
    const OWNING_GROUP_TAG: u8 = 0x04;
    const OTHERS_TAG: u8 = 0x20;
    let entries = acl.get_mut(4..).unwrap_or_default().as_chunks_mut::<8>().0;
    let others = entries.iter().find(|entry| entry[0] == OTHERS_TAG);
    let allowed = others.map_or(0, |entry| entry[2]);
    for entry in entries.iter_mut().filter(|it| it[0] == OWNING_GROUP_TAG) {
        entry[2] &= allowed;
    }
}

fn read_xattr(file: BorrowedFd<'_>, name: &str) -> Result<Option<Vec<u8>>, Errno> {
    let mut value = Vec::with_capacity(MAX_XATTR_BYTES);
    match rustix::fs::fgetxattr(file, name, rustix::buffer::spare_capacity(&mut value)) {
        Ok(_) => Ok(Some(value)),
        Err(NO_XATTR | Errno::NOTSUP) => Ok(None),
        Err(error) => Err(error),
    }
}
