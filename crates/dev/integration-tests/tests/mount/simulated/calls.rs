//! System calls, as the sequences of requests that Linux sends when it has nothing cached.

use std::sync::Arc;

use parking_lot::Mutex;
use rustix::fs::{FileType, FlockOperation, OFlags};
use rustix::io::{Errno, Result};

use super::kernel::{Kernel, MAX_DATA_BYTES, Message, Opcode, PROCESS};

const ROOT: u64 = 1;
const FOPEN_DIRECT_IO: u32 = 1;
const FOPEN_NOFLUSH: u32 = 1 << 5;
/// The flag of a read or write that names its lock owner.
const HAS_LOCK_OWNER: u32 = 2;
const FATTR_MODE: u32 = 1;
const FATTR_SIZE: u32 = 1 << 3;
const FATTR_FH: u32 = 1 << 6;
const UMASK: u32 = 0o022;

/// The fields of `fuse_attr` that tests use.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Attributes {
    pub(crate) inode: u64,
    pub(crate) size: u64,
    pub(crate) mtime: i64,
    pub(crate) mode: u32,
    pub(crate) links: u64,
}

impl Attributes {
    fn of_entry(reply: &Message) -> Self {
        Self::at(reply, 40)
    }

    fn at(reply: &Message, start: usize) -> Self {
        Self {
            inode: reply.u64_at(start),
            size: reply.u64_at(start + 8),
            mtime: reply.u64_at(start + 32).cast_signed(),
            mode: reply.u32_at(start + 60),
            links: reply.u32_at(start + 64).into(),
        }
    }

    pub(crate) fn kind(&self) -> FileType {
        FileType::from_raw_mode(self.mode)
    }
}

fn body() -> Message {
    Message::default()
}

/// Runs a call by path, which Linux repeats once after `ESTALE`.
fn retried<T>(call: impl Fn() -> Result<T>) -> Result<T> {
    call().or_else(|errno| (errno == Errno::STALE).then(call).unwrap_or(Err(errno)))
}

/// The result of resolving a path: its last component, and what that refers to.
struct Resolved {
    parent: u64,
    name: String,
    found: Option<Attributes>,
}

impl Resolved {
    fn existing(&self) -> Result<Attributes> {
        self.found.ok_or(Errno::NOENT)
    }
}

impl Kernel {
    fn resolve(&self, path: &str, follows_last: bool) -> Result<Resolved> {
        let components = |path: &str| {
            let names = path.rsplit('/').filter(|it| !matches!(*it, "" | "."));
            names.map(str::to_owned).collect::<Vec<_>>()
        };
        let mut remaining = components(path);
        let mut directories = vec![ROOT];
        while let Some(name) = remaining.pop() {
            if name == ".." {
                directories.pop();
                continue;
            }
            let parent = *directories.last().unwrap();
            let found = match self.call(Opcode::Lookup, parent, body().name(&name)) {
                Err(Errno::NOENT) => None,
                reply => Some(Attributes::of_entry(&reply?)),
            };
            let is_last = remaining.is_empty();
            match found.map(|it| (it.kind(), it.inode)) {
                Some((FileType::Symlink, link)) if follows_last || !is_last => {
                    let target = self.call(Opcode::Readlink, link, body())?;
                    remaining.extend(components(str::from_utf8(&target.0).unwrap()));
                }
                _ if is_last => {
                    return Ok(Resolved {
                        parent,
                        name,
                        found,
                    });
                }
                Some((FileType::Directory, inode)) => directories.push(inode),
                Some(_) => return Err(Errno::NOTDIR),
                None => return Err(Errno::NOENT),
            }
        }
        let parent = *directories.last().unwrap();
        Ok(Resolved {
            parent,
            name: ".".to_owned(),
            found: Some(self.getattr(parent)?),
        })
    }

    fn getattr(&self, inode: u64) -> Result<Attributes> {
        let reply = self.call(Opcode::Getattr, inode, body().u64s([0; 2]))?;
        Ok(Attributes::at(&reply, 16))
    }

    fn setattr(&self, inode: u64, valid: u32, handle: u64, size: u64, mode: u32) -> Result<()> {
        let change = body().u32s([valid, 0]).u64s([handle, size, 0, 0, 0, 0]);
        let change = change.u32s([0, 0, 0, mode, 0, 0, 0, 0]);
        self.call(Opcode::Setattr, inode, change).map(drop)
    }

    /// Sends a request that adds `path`. `build` returns its body for the last component.
    fn add(&self, path: &str, opcode: Opcode, build: impl Fn(&str) -> Message) -> Result<()> {
        let new = self.resolve(path, false)?;
        new.found.map_or(Ok(()), |_| Err(Errno::EXIST))?;
        self.call(opcode, new.parent, build(&new.name)).map(drop)
    }

    pub(crate) fn stat(&self, path: &str, follows: bool) -> Result<Attributes> {
        retried(|| self.getattr(self.resolve(path, follows)?.existing()?.inode))
    }

    pub(crate) fn truncate(&self, path: &str, size: u64) -> Result<()> {
        let find = || self.resolve(path, true)?.existing();
        retried(|| self.setattr(find()?.inode, FATTR_SIZE, 0, size, 0))
    }

    pub(crate) fn mkdir(&self, path: &str) -> Result<()> {
        let build = |name: &str| body().u32s([0o777 & !UMASK, UMASK]).name(name);
        retried(|| self.add(path, Opcode::Mkdir, build))
    }

    pub(crate) fn symlink(&self, target: &str, path: &str) -> Result<()> {
        retried(|| self.add(path, Opcode::Symlink, |it| body().name(it).name(target)))
    }

    pub(crate) fn link(&self, from: &str, to: &str) -> Result<()> {
        retried(|| {
            let source = self.resolve(from, false)?.existing()?;
            self.add(to, Opcode::Link, |it| body().u64s([source.inode]).name(it))
        })
    }

    pub(crate) fn remove(&self, path: &str, is_rmdir: bool) -> Result<()> {
        retried(|| {
            let old = self.resolve(path, false)?;
            let opcode = match (old.existing()?.kind() == FileType::Directory, is_rmdir) {
                (true, true) => Opcode::Rmdir,
                (false, false) => Opcode::Unlink,
                (true, false) => return Err(Errno::ISDIR),
                (false, true) => return Err(Errno::NOTDIR),
            };
            let request = body().name(&old.name);
            self.call(opcode, old.parent, request).map(drop)
        })
    }

    pub(crate) fn rename(&self, from: &str, to: &str) -> Result<()> {
        self.rename_around(from, to, || ())
    }

    /// Renames, and calls `between` after each lookup of the source and before that of the target.
    pub(crate) fn rename_around(&self, from: &str, to: &str, between: impl Fn()) -> Result<()> {
        retried(|| {
            let old = self.resolve(from, false)?;
            let source = old.existing()?;
            between();
            let new = self.resolve(to, false)?;
            if new.found.is_some_and(|it| it.inode == source.inode) {
                return Ok(());
            }
            let request = body().u64s([new.parent]).name(&old.name).name(&new.name);
            self.call(Opcode::Rename, old.parent, request).map(drop)
        })
    }

    pub(crate) fn open(self: &Arc<Self>, path: &str, flags: OFlags) -> Result<Descriptor> {
        const ENTRY_BYTES: usize = 128;
        let (attributes, reply, start) = retried(|| {
            let at = self.resolve(path, !flags.contains(OFlags::EXCL))?;
            let opcode = match at.found {
                None if flags.contains(OFlags::CREATE) => {
                    let mode = FileType::RegularFile.as_raw_mode() | 0o644;
                    let request = body().u32s([flags.bits(), mode, UMASK, 0]).name(&at.name);
                    let reply = self.call(Opcode::Create, at.parent, request)?;
                    return Ok((Attributes::of_entry(&reply), reply, ENTRY_BYTES));
                }
                Some(_) if flags.contains(OFlags::EXCL) => return Err(Errno::EXIST),
                Some(it) if it.kind() == FileType::Directory => Opcode::Opendir,
                _ => Opcode::Open,
            };
            let found = at.existing()?;
            let request = body().u32s([(flags - OFlags::CREATE).bits(), 0]);
            Ok((found, self.call(opcode, found.inode, request)?, 0))
        })?;
        Ok(Descriptor::new(Arc::new(OpenFile {
            kernel: Arc::clone(self),
            inode: attributes.inode,
            is_directory: attributes.kind() == FileType::Directory,
            handle: reply.u64_at(start),
            mount_flags: reply.u32_at(start + 8),
            flags,
            position: Mutex::new(if flags.contains(OFlags::APPEND) {
                attributes.size
            } else {
                0
            }),
        })))
    }
}

/// An open file description.
#[derive(Debug)]
struct OpenFile {
    kernel: Arc<Kernel>,
    inode: u64,
    is_directory: bool,
    handle: u64,
    /// The `FOPEN_*` flags that the mount has returned.
    mount_flags: u32,
    flags: OFlags,
    position: Mutex<u64>,
}

impl OpenFile {
    fn call(&self, opcode: Opcode, build: impl FnOnce(Message) -> Message) -> Result<Message> {
        let request = build(body().u64s([self.handle]));
        self.kernel.call(opcode, self.inode, request)
    }

    fn is_direct(&self) -> bool {
        self.mount_flags & FOPEN_DIRECT_IO != 0
    }

    fn transfer(&self, opcode: Opcode, offset: u64, length: usize, data: &[u8]) -> Result<Message> {
        let owner_flag = u32::from(self.is_direct()) * HAS_LOCK_OWNER;
        self.call(opcode, |it| {
            let it = it.u64s([offset]).u32s([length as u32, owner_flag]);
            let it = it.u64s([PROCESS.into()]).u32s([self.flags.bits(), 0]);
            it.bytes(data)
        })
    }

    fn count_descriptor(&self, step: i32) {
        if self.flags.intersects(OFlags::ACCMODE) {
            let mut writable = self.kernel.writable.lock();
            let count = writable.entry(self.inode).or_default();
            *count = count.strict_add_signed(step);
        }
    }
}

impl Drop for OpenFile {
    /// As in Linux, nothing waits for the reply.
    fn drop(&mut self) {
        let opcode = [Opcode::Release, Opcode::Releasedir][usize::from(self.is_directory)];
        let request = body().u64s([self.handle, 0, self.handle]);
        self.kernel.send(opcode, self.inode, request);
    }
}

/// A file descriptor. A clone is a duplicate.
#[derive(Debug)]
pub(crate) struct Descriptor {
    file: Arc<OpenFile>,
    is_open: bool,
}

impl Descriptor {
    fn new(file: Arc<OpenFile>) -> Self {
        file.count_descriptor(1);
        let is_open = true;
        Self { file, is_open }
    }

    pub(crate) fn position(&self) -> &Mutex<u64> {
        &self.file.position
    }

    pub(crate) fn stat(&self) -> Result<Attributes> {
        self.file.kernel.getattr(self.file.inode)
    }

    pub(crate) fn read_at(&self, buffer: &mut [u8], offset: u64) -> Result<usize> {
        let available = self.stat()?.size.saturating_sub(offset);
        let length = buffer.len().min(MAX_DATA_BYTES).min(available as usize);
        if length == 0 {
            return Ok(0);
        }
        let data = self.file.transfer(Opcode::Read, offset, length, &[])?.0;
        buffer[..data.len()].copy_from_slice(&data);
        Ok(data.len())
    }

    pub(crate) fn write_at(&self, data: &[u8], offset: u64) -> Result<usize> {
        let (file, length) = (&self.file, data.len().min(MAX_DATA_BYTES));
        file.transfer(Opcode::Write, offset, length, &data[..length])?;
        if file.flags.intersects(OFlags::SYNC) && !file.is_direct() {
            self.sync()?;
        }
        Ok(length)
    }

    pub(crate) fn set_len(&self, size: u64) -> Result<()> {
        let (file, valid) = (&self.file, FATTR_SIZE | FATTR_FH);
        file.kernel.setattr(file.inode, valid, file.handle, size, 0)
    }

    pub(crate) fn chmod(&self, mode: u32) -> Result<()> {
        let file = &self.file;
        file.kernel.setattr(file.inode, FATTR_MODE, 0, 0, mode)
    }

    pub(crate) fn sync(&self) -> Result<()> {
        let opcode = [Opcode::Fsync, Opcode::Fsyncdir][usize::from(self.file.is_directory)];
        self.file.call(opcode, |it| it.u64s([0])).map(drop)
    }

    pub(crate) fn flock(&self, operation: FlockOperation) -> Result<()> {
        const FUSE_LK_FLOCK: u32 = 1;
        let (opcode, kind) = match operation {
            FlockOperation::LockShared => (Opcode::Setlkw, 0),
            FlockOperation::LockExclusive => (Opcode::Setlkw, 1),
            FlockOperation::NonBlockingLockShared => (Opcode::Setlk, 0),
            FlockOperation::NonBlockingLockExclusive => (Opcode::Setlk, 1),
            FlockOperation::Unlock | FlockOperation::NonBlockingUnlock => (Opcode::Setlk, 2),
        };
        let build = |it: Message| {
            let it = it.u64s([self.file.handle, 0, i64::MAX.cast_unsigned()]);
            it.u32s([kind, PROCESS, FUSE_LK_FLOCK, 0])
        };
        self.file.call(opcode, build).map(drop)
    }

    /// Removes the file `name` from this directory.
    pub(crate) fn unlink_at(&self, name: &str) -> Result<()> {
        let (kernel, directory) = (&self.file.kernel, self.file.inode);
        retried(|| {
            kernel.getattr(directory)?;
            kernel.call(Opcode::Lookup, directory, body().name(name))?;
            kernel.call(Opcode::Unlink, directory, body().name(name))
        })
        .map(drop)
    }

    /// Returns the names in this directory.
    pub(crate) fn list(&self) -> Result<Vec<String>> {
        const HEADER_BYTES: usize = 24;
        let (mut names, mut offset) = (Vec::new(), 0);
        loop {
            let reply = self.file.transfer(Opcode::Readdir, offset, 4_096, &[])?;
            if reply.0.is_empty() {
                names.retain(|name| name != "." && name != "..");
                return Ok(names);
            }
            let mut start = 0;
            while start < reply.0.len() {
                offset = reply.u64_at(start + 8);
                let name = &reply.0[start + HEADER_BYTES..][..reply.u32_at(start + 16) as usize];
                names.push(String::from_utf8(name.to_vec()).unwrap());
                start += (HEADER_BYTES + name.len()).next_multiple_of(8);
            }
        }
    }

    pub(crate) fn close(mut self) -> Result<()> {
        self.flush()
    }

    fn flush(&mut self) -> Result<()> {
        let file = &self.file;
        if !std::mem::take(&mut self.is_open) {
            return Ok(());
        }
        file.count_descriptor(-1);
        if file.is_directory || file.mount_flags & FOPEN_NOFLUSH != 0 {
            return Ok(());
        }
        let flushed = file.call(Opcode::Flush, |it| it.u64s([0, PROCESS.into()]));
        flushed.map(drop)
    }
}

impl Clone for Descriptor {
    fn clone(&self) -> Self {
        Self::new(Arc::clone(&self.file))
    }
}

impl Drop for Descriptor {
    fn drop(&mut self) {
        let _ignored_as_in_std = self.flush();
    }
}
