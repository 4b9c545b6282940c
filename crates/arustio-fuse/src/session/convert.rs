//! Conversions between the types of `fuser` and those of this crate.

use std::ffi::OsStr;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use arustio_types::Timestamp;
use fuser::{
    FileAttr, FileType, FopenFlags, Generation, INodeNo, Mode, OpenFlags, Owner, ReplyDirectory,
    ReplyDirectoryPlus, ReplyXattr, Request,
};
use rustix::fs::OFlags;
use rustix::io::Errno;

use crate::attributes::{Attributes, Kind, PermissionView, Permissions, User};
use crate::errno::Result;
use crate::handles::FileHandle;
use crate::inode::{Inode, InodeTable, ROOT, Source};

use crate::operations::files::OpenRequest;

/// The preferred I/O size (`st_blksize`).
pub(super) const BLOCK_BYTES: u32 = 128 << 10;
/// An inode number is never reused while the kernel knows it, so one generation is enough.
pub(super) const GENERATION: Generation = Generation(0);

pub(super) fn code(errno: Errno) -> fuser::Errno {
    fuser::Errno::from_i32(errno.raw_os_error())
}

/// Returns `name` as a string. Fails with `EILSEQ` if it is not UTF-8, which all names in the
/// namespace must be.
pub(super) fn text(name: &OsStr) -> Result<&str> {
    name.to_str().ok_or(Errno::ILSEQ)
}

pub(super) fn permission_bits(mode: Mode) -> u32 {
    u32::from(mode.bits()) & 0o7777
}

pub(super) fn permissions(owner: Owner, mode: Mode, umask: Mode) -> Permissions {
    Permissions {
        uid: owner.uid,
        gid: owner.gid,
        mode: permission_bits(mode - umask),
    }
}

pub(super) fn open_request(request: &Request, flags: OpenFlags) -> OpenRequest {
    OpenRequest {
        flags: OFlags::from_bits_retain(flags.0 as u32),
        thread: request.pid(),
        user: user(request),
    }
}

pub(super) fn open_flags(handle: &FileHandle) -> FopenFlags {
    // The pages of an inode stay valid: other contents get another inode.
    let mut flags = FopenFlags::FOPEN_KEEP_CACHE;
    flags.set(FopenFlags::FOPEN_DIRECT_IO, handle.direct);
    flags.set(FopenFlags::FOPEN_NOFLUSH, handle.mode.is_none());
    flags
}

pub(super) fn user(request: &Request) -> User {
    User {
        // An id-mapped mount sends no ids. Such a user matches no owner.
        uid: request.uid().unwrap_or(u32::MAX),
        gid: request.gid().unwrap_or(u32::MAX),
    }
}

/// Returns the attributes of `inode`, with the permissions that `view` shows.
pub(super) fn file_attr(inode: &Inode, view: PermissionView) -> FileAttr {
    let mut attributes = inode.attributes();
    attributes.permissions = show(inode, attributes.permissions, view);
    let mut attr = convert(inode.number, &attributes);
    // Applications that lock a file check that it is still linked. For a directory, 1 means that the
    // number of subdirectories is unknown.
    attr.nlink = u32::from(!inode.is_unlinked() && !inode.io().is_deleted);
    attr
}

/// Returns the mode to store for a `chmod` of `inode` to `requested`. A symbolic `chmod` starts from
/// the shown mode, so this omits the bits that only `view` has added.
pub(super) fn mode_to_store(inode: &Inode, requested: u32, view: PermissionView) -> u32 {
    let stored = inode.attributes().permissions;
    let shown = show(inode, stored, view).mode;
    let added = shown & !stored.mode;
    // Access that is granted to all other users is meant for the group too.
    let granted_to_all = (requested & !shown & 0o007) << 3;
    requested & !(added & !granted_to_all)
}

fn show(inode: &Inode, stored: Permissions, view: PermissionView) -> Permissions {
    match inode.number {
        ROOT => view.show_root(stored),
        _ => view.show(stored, inode.kind),
    }
}

fn convert(number: u64, attributes: &Attributes) -> FileAttr {
    let modified = SystemTime::from(attributes.modified);
    FileAttr {
        ino: INodeNo(number),
        size: attributes.size,
        blocks: attributes.size.div_ceil(512),
        atime: modified,
        mtime: modified,
        ctime: attributes.changed.into(),
        crtime: modified,
        kind: file_type(attributes.kind),
        perm: attributes.permissions.mode as u16,
        nlink: 1,
        uid: attributes.permissions.uid,
        gid: attributes.permissions.gid,
        rdev: 0,
        blksize: BLOCK_BYTES,
        flags: 0,
    }
}

fn file_type(kind: Kind) -> FileType {
    match kind {
        Kind::File => FileType::RegularFile,
        Kind::Directory => FileType::Directory,
        Kind::Symlink => FileType::Symlink,
    }
}

/// Replies with an extended attribute, or with its length if `size` is 0.
pub(super) fn reply_xattr(reply: ReplyXattr, value: Result<Vec<u8>>, size: u32) {
    match value {
        Err(errno) => reply.error(code(errno)),
        Ok(value) if size == 0 => reply.size(value.len() as u32),
        Ok(value) if value.len() > size as usize => reply.error(code(Errno::RANGE)),
        Ok(value) => reply.data(&value),
    }
}

/// A reply to a request for directory entries that fuser encodes.
pub(super) trait TypedListing: Send + 'static {
    const WITH_ATTRIBUTES: bool;

    /// See [`Sink::add_number`](crate::operations::directory::Sink::add_number).
    fn add_number(&mut self, offset: u64, name: &str, number: u64, kind: Kind) -> bool;

    /// See [`Sink::add_inode`](crate::operations::directory::Sink::add_inode).
    fn add_inode(&mut self, offset: u64, name: &str, inode: &Arc<Inode>) -> bool;

    fn send(self, result: Result<()>);
}

/// The reply to `READDIR`.
pub(super) struct PlainListing(pub(super) ReplyDirectory);

impl TypedListing for PlainListing {
    const WITH_ATTRIBUTES: bool = false;

    fn add_number(&mut self, offset: u64, name: &str, number: u64, kind: Kind) -> bool {
        !self.0.add(INodeNo(number), offset, file_type(kind), name)
    }

    fn add_inode(&mut self, offset: u64, name: &str, inode: &Arc<Inode>) -> bool {
        self.add_number(offset, name, inode.number, inode.kind)
    }

    fn send(self, result: Result<()>) {
        match result {
            Ok(()) => self.0.ok(),
            Err(errno) => self.0.error(code(errno)),
        }
    }
}

/// The reply to `READDIRPLUS`.
pub(super) struct PlusListing {
    pub(super) reply: ReplyDirectoryPlus,
    pub(super) inodes: Arc<InodeTable>,
    /// The inode number of the directory that is listed.
    pub(super) directory: u64,
    pub(super) view: PermissionView,
    /// Whether the reply has entries that count as kernel references, so that it must be sent.
    pub(super) has_references: bool,
}

impl TypedListing for PlusListing {
    const WITH_ATTRIBUTES: bool = true;

    /// Adds an entry without real attributes, and returns `false` if the reply is full. Used for
    /// `.` and `..`, whose attributes the kernel ignores.
    fn add_number(&mut self, offset: u64, name: &str, number: u64, kind: Kind) -> bool {
        let attributes = Attributes {
            kind,
            size: 0,
            permissions: Permissions {
                mode: 0,
                uid: 0,
                gid: 0,
            },
            modified: Timestamp::default(),
            changed: Timestamp::default(),
            time_unknown: false,
        };
        let attr = convert(number, &attributes);
        !self
            .reply
            .add(offset, name, &Duration::ZERO, &attr, GENERATION)
    }

    fn add_inode(&mut self, offset: u64, name: &str, inode: &Arc<Inode>) -> bool {
        self.has_references = true;
        let lease = self.inodes.lease(inode, self.directory, Source::Listing);
        let attr = file_attr(inode, self.view);
        let attributes = &lease.attributes;
        let entry = &lease.entry;
        !self
            .reply
            .add_with_ttls(offset, name, attributes, entry, &attr, GENERATION)
    }

    fn send(self, result: Result<()>) {
        match result {
            Err(errno) if !self.has_references => self.reply.error(code(errno)),
            _ => self.reply.ok(),
        }
    }
}
