//! The parts of `std::fs` that tests use, for both real and [simulated](crate::simulated) mounts.
//!
//! A [`File`] and its [`Metadata`] dereference to the standard types, which panics on a simulated mount.

pub(crate) use std::fs::{Permissions, read_dir, read_link};
use std::io::{self, Read, Seek, SeekFrom, Write};
use std::ops::Deref;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::fs::{FileExt, MetadataExt as _, PermissionsExt as _};
use std::path::Path;
use std::process::Stdio;
use std::sync::Arc;

use rustix::fs::{FileType, FlockOperation, OFlags};

use crate::simulated::{Attributes, Descriptor, Kernel, locate};
use crate::syscalls;

/// Calls `simulated` with the relative path if a simulated mount contains `path`, and else `real`.
fn at<T>(
    path: impl AsRef<Path>,
    simulated: impl FnOnce(&Arc<Kernel>, &str) -> rustix::io::Result<T>,
    real: impl FnOnce(&Path) -> io::Result<T>,
) -> io::Result<T> {
    match locate(path.as_ref()) {
        Some((kernel, path)) => Ok(simulated(&kernel, &path)?),
        None => real(path.as_ref()),
    }
}

fn relative(path: impl AsRef<Path>) -> String {
    locate(path.as_ref()).unwrap().1
}

pub(crate) fn open(path: impl AsRef<Path>, flags: OFlags) -> io::Result<File> {
    at(
        path,
        |kernel, path| kernel.open(path, flags).map(File::Simulated),
        |path| Ok(rustix::fs::open(path, flags | OFlags::CLOEXEC, 0o644.into())?.into()),
    )
}

/// Closes `file` and returns the error that dropping it would discard.
pub(crate) fn close(file: impl Into<File>) -> io::Result<()> {
    match file.into() {
        File::Real(file) => syscalls::close(file),
        File::Simulated(descriptor) => Ok(descriptor.close()?),
    }
}

pub(crate) fn flock(file: &File, operation: FlockOperation) -> rustix::io::Result<()> {
    match file {
        File::Real(file) => rustix::fs::flock(file, operation),
        File::Simulated(descriptor) => descriptor.flock(operation),
    }
}

/// Removes the file `name` from an open directory.
pub(crate) fn unlink_at(directory: &File, name: &str) -> rustix::io::Result<()> {
    match directory {
        File::Real(it) => rustix::fs::unlinkat(it, name, rustix::fs::AtFlags::empty()),
        File::Simulated(descriptor) => descriptor.unlink_at(name),
    }
}

pub(crate) fn read(path: impl AsRef<Path>) -> io::Result<Vec<u8>> {
    let simulated = || {
        let mut bytes = Vec::new();
        File::open(&path)?.read_to_end(&mut bytes).map(|_| bytes)
    };
    locate(path.as_ref()).map_or_else(|| std::fs::read(&path), |_| simulated())
}

pub(crate) fn read_to_string(path: impl AsRef<Path>) -> io::Result<String> {
    String::from_utf8(read(path)?).map_err(io::Error::other)
}

pub(crate) fn write(path: impl AsRef<Path>, bytes: impl AsRef<[u8]>) -> io::Result<()> {
    File::create(path)?.write_all(bytes.as_ref())
}

pub(crate) fn copy(from: impl AsRef<Path>, to: impl AsRef<Path>) -> io::Result<()> {
    write(to, read(from)?)
}

pub(crate) fn truncate(path: &Path, size: u64) -> io::Result<()> {
    let real = |path: &Path| syscalls::truncate(path, size);
    at(path, |kernel, path| kernel.truncate(path, size), real)
}

pub(crate) fn metadata(path: impl AsRef<Path>) -> io::Result<Metadata> {
    let real = |path: &Path| path.metadata().map(Metadata::from);
    at(path, |it, path| Ok(it.stat(path, true)?.into()), real)
}

pub(crate) fn symlink_metadata(path: impl AsRef<Path>) -> io::Result<Metadata> {
    let real = |path: &Path| path.symlink_metadata().map(Metadata::from);
    at(path, |it, path| Ok(it.stat(path, false)?.into()), real)
}

pub(crate) fn exists(path: impl AsRef<Path>) -> bool {
    metadata(path).is_ok()
}

/// Returns the sorted names in a directory.
pub(crate) fn names(path: impl AsRef<Path>) -> io::Result<Vec<String>> {
    let name = |entry: io::Result<std::fs::DirEntry>| Ok(entry?.file_name().display().to_string());
    let mut names = at(
        path,
        |kernel, path| kernel.open(path, OFlags::RDONLY)?.list(),
        |path| read_dir(path)?.map(name).collect(),
    )?;
    names.sort();
    Ok(names)
}

pub(crate) fn create_dir(path: impl AsRef<Path>) -> io::Result<()> {
    at(
        path,
        |it, path| it.mkdir(path),
        |it| std::fs::create_dir(it),
    )
}

pub(crate) fn create_dir_all(path: impl AsRef<Path>) -> io::Result<()> {
    let simulated = |kernel: &Arc<Kernel>, path: &str| {
        let ends = path.match_indices('/').map(|(end, _)| end);
        for end in ends.chain([path.len()]) {
            match kernel.mkdir(&path[..end]) {
                Err(rustix::io::Errno::EXIST) => {}
                created => created?,
            }
        }
        Ok(())
    };
    at(path, simulated, |path| std::fs::create_dir_all(path))
}

pub(crate) fn remove_file(path: impl AsRef<Path>) -> io::Result<()> {
    let real = |path: &Path| std::fs::remove_file(path);
    at(path, |kernel, path| kernel.remove(path, false), real)
}

pub(crate) fn remove_dir(path: impl AsRef<Path>) -> io::Result<()> {
    let real = |path: &Path| std::fs::remove_dir(path);
    at(path, |kernel, path| kernel.remove(path, true), real)
}

pub(crate) fn remove_dir_all(path: impl AsRef<Path>) -> io::Result<()> {
    let path = path.as_ref();
    if locate(path).is_none() {
        return std::fs::remove_dir_all(path);
    }
    if !symlink_metadata(path)?.is_dir() {
        return remove_file(path);
    }
    for name in names(path)? {
        remove_dir_all(path.join(name).as_path())?;
    }
    remove_dir(path)
}

pub(crate) fn rename(from: impl AsRef<Path>, to: impl AsRef<Path>) -> io::Result<()> {
    let real = |from: &Path| std::fs::rename(from, &to);
    at(from, |it, from| it.rename(from, &relative(&to)), real)
}

pub(crate) fn hard_link(from: impl AsRef<Path>, to: impl AsRef<Path>) -> io::Result<()> {
    let real = |from: &Path| std::fs::hard_link(from, &to);
    at(from, |it, from| it.link(from, &relative(&to)), real)
}

pub(crate) fn symlink(target: &str, path: impl AsRef<Path>) -> io::Result<()> {
    let real = |path: &Path| std::os::unix::fs::symlink(target, path);
    at(path, |kernel, path| kernel.symlink(target, path), real)
}

#[derive(Debug)]
pub(crate) enum File {
    Real(std::fs::File),
    Simulated(Descriptor),
}

impl File {
    pub(crate) fn open(path: impl AsRef<Path>) -> io::Result<Self> {
        open(path, OFlags::RDONLY)
    }

    pub(crate) fn create(path: impl AsRef<Path>) -> io::Result<Self> {
        open(path, OFlags::WRONLY | OFlags::CREATE | OFlags::TRUNC)
    }

    pub(crate) fn create_new(path: impl AsRef<Path>) -> io::Result<Self> {
        open(path, OFlags::RDWR | OFlags::CREATE | OFlags::EXCL)
    }

    pub(crate) fn into_std(self) -> std::fs::File {
        match self {
            Self::Real(file) => file,
            Self::Simulated(_) => panic!("this test needs a real mount"),
        }
    }

    fn call<T>(
        &self,
        simulated: impl FnOnce(&Descriptor) -> rustix::io::Result<T>,
        real: impl FnOnce(&std::fs::File) -> io::Result<T>,
    ) -> io::Result<T> {
        match self {
            Self::Real(file) => real(file),
            Self::Simulated(descriptor) => Ok(simulated(descriptor)?),
        }
    }

    pub(crate) fn sync_all(&self) -> io::Result<()> {
        self.call(Descriptor::sync, std::fs::File::sync_all)
    }

    pub(crate) fn set_len(&self, size: u64) -> io::Result<()> {
        self.call(|it| it.set_len(size), |it| it.set_len(size))
    }

    pub(crate) fn set_permissions(&self, new: Permissions) -> io::Result<()> {
        let mode = new.mode();
        self.call(|it| it.chmod(mode), |it| it.set_permissions(new))
    }

    pub(crate) fn metadata(&self) -> io::Result<Metadata> {
        self.call(|it| Ok(it.stat()?.into()), |it| Ok(it.metadata()?.into()))
    }

    pub(crate) fn try_clone(&self) -> io::Result<Self> {
        let simulated = |it: &Descriptor| Ok(Self::Simulated(it.clone()));
        self.call(simulated, |it| it.try_clone().map(Self::Real))
    }
}

/// Runs a read or write at the descriptor's position, and advances that.
fn at_position(
    descriptor: &Descriptor,
    transfer: impl FnOnce(u64) -> rustix::io::Result<usize>,
) -> io::Result<usize> {
    let mut position = descriptor.position().lock();
    Ok(transfer(*position).inspect(|length| *position += *length as u64)?)
}

impl FileExt for File {
    fn read_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<usize> {
        match self {
            Self::Real(file) => file.read_at(buffer, offset),
            Self::Simulated(descriptor) => Ok(descriptor.read_at(buffer, offset)?),
        }
    }

    fn write_at(&self, data: &[u8], at: u64) -> io::Result<usize> {
        self.call(|it| it.write_at(data, at), |it| it.write_at(data, at))
    }
}

macro_rules! impl_io {
    ($($file:ty),*) => {$(
        impl Read for $file {
            fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
                match &*self {
                    File::Real(file) => (&*file).read(buffer),
                    File::Simulated(it) => at_position(it, |at| it.read_at(buffer, at)),
                }
            }
        }

        impl Write for $file {
            fn write(&mut self, data: &[u8]) -> io::Result<usize> {
                match &*self {
                    File::Real(file) => (&*file).write(data),
                    File::Simulated(it) => at_position(it, |at| it.write_at(data, at)),
                }
            }

            fn flush(&mut self) -> io::Result<()> {
                Ok(())
            }
        }

        impl Seek for $file {
            fn seek(&mut self, to: SeekFrom) -> io::Result<u64> {
                let descriptor = match &*self {
                    File::Real(file) => return (&*file).seek(to),
                    File::Simulated(descriptor) => descriptor,
                };
                let mut position = descriptor.position().lock();
                *position = match to {
                    SeekFrom::Start(offset) => offset,
                    SeekFrom::Current(step) => position.strict_add_signed(step),
                    SeekFrom::End(step) => descriptor.stat()?.size.strict_add_signed(step),
                };
                Ok(*position)
            }
        }
    )*};
}

impl_io!(File, &File);

impl Deref for File {
    type Target = std::fs::File;

    fn deref(&self) -> &Self::Target {
        match self {
            Self::Real(file) => file,
            Self::Simulated(_) => panic!("this test needs a real mount"),
        }
    }
}

impl AsFd for File {
    fn as_fd(&self) -> BorrowedFd<'_> {
        (**self).as_fd()
    }
}

impl From<std::fs::File> for File {
    fn from(file: std::fs::File) -> Self {
        Self::Real(file)
    }
}

impl From<OwnedFd> for File {
    fn from(descriptor: OwnedFd) -> Self {
        Self::Real(descriptor.into())
    }
}

impl From<File> for OwnedFd {
    fn from(file: File) -> Self {
        file.into_std().into()
    }
}

impl From<File> for Stdio {
    fn from(file: File) -> Self {
        file.into_std().into()
    }
}

#[derive(Debug)]
pub(crate) struct Metadata {
    attributes: Attributes,
    real: Option<std::fs::Metadata>,
}

impl Metadata {
    pub(crate) fn len(&self) -> u64 {
        self.attributes.size
    }

    pub(crate) fn ino(&self) -> u64 {
        self.attributes.inode
    }

    pub(crate) fn mode(&self) -> u32 {
        self.attributes.mode
    }

    pub(crate) fn mtime(&self) -> i64 {
        self.attributes.mtime
    }

    pub(crate) fn nlink(&self) -> u64 {
        self.attributes.links
    }

    pub(crate) fn is_dir(&self) -> bool {
        self.attributes.kind() == FileType::Directory
    }
}

impl From<Attributes> for Metadata {
    fn from(attributes: Attributes) -> Self {
        let real = None;
        Self { attributes, real }
    }
}

impl From<std::fs::Metadata> for Metadata {
    fn from(real: std::fs::Metadata) -> Self {
        let attributes = Attributes {
            inode: real.ino(),
            size: real.len(),
            mtime: real.mtime(),
            mode: real.mode(),
            links: real.nlink(),
        };
        let real = Some(real);
        Self { attributes, real }
    }
}

impl Deref for Metadata {
    type Target = std::fs::Metadata;

    fn deref(&self) -> &Self::Target {
        self.real.as_ref().expect("this test needs a real mount")
    }
}
