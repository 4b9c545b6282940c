//! System calls that have no safe wrapper in `std` or `rustix`. All unsafe test code is here.

#![expect(
    unsafe_code,
    reason = "`close`, `fcntl`, `truncate`, `unshare` and `mmap` have no safe wrapper"
)]

use std::ffi::{CString, c_char, c_int};
use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::fd::{AsRawFd as _, BorrowedFd, IntoRawFd as _};
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::thread::{JoinHandleExt as _, RawPthread};
use std::path::Path;
use std::process::{Child, Command};
use std::thread::{self, JoinHandle};

use rustix::mm::{MapFlags, MsyncFlags, ProtFlags, mmap, msync, munmap};
use rustix::process::FlockType;
use rustix::process::Signal;
use rustix::thread::{UnshareFlags, unshare_unsafe};

/// The `fcntl` commands for locks that belong to an open file description, without and with waiting.
pub(crate) const F_OFD_SETLK: c_int = 37;
pub(crate) const F_OFD_SETLKW: c_int = 38;

/// `struct flock` of 64-bit Linux.
#[repr(C)]
struct RawLock {
    kind: i16,
    whence: i16,
    start: i64,
    length: i64,
    pid: c_int,
}

unsafe extern "C" {
    fn fcntl(fd: c_int, command: c_int, ...) -> c_int;
    #[link_name = "close"]
    fn libc_close(fd: c_int) -> c_int;
    #[link_name = "truncate"]
    fn libc_truncate(path: *const c_char, length: i64) -> c_int;
    fn pthread_kill(thread: RawPthread, signal: c_int) -> c_int;
}

fn check(status: c_int) -> io::Result<()> {
    match status {
        0 => Ok(()),
        _ => Err(io::Error::last_os_error()),
    }
}

/// Closes `file` and returns the error that dropping it would discard.
pub(crate) fn close(file: File) -> io::Result<()> {
    // SAFETY: the descriptor is owned and is not used again.
    check(unsafe { libc_close(file.into_raw_fd()) })
}

/// Locks or unlocks `bytes` of `file`.
pub(crate) fn lock_range(
    file: &File,
    command: c_int,
    kind: FlockType,
    bytes: Range<i64>,
) -> io::Result<()> {
    let lock = RawLock {
        kind: kind as i16,
        whence: 0,
        start: bytes.start,
        length: bytes.end - bytes.start,
        pid: 0,
    };
    // SAFETY: the lock commands only read the structure, which outlives the call.
    check(unsafe { fcntl(file.as_raw_fd(), command, &raw const lock) })
}

/// Truncates the file at `path` to `length` bytes without opening it.
pub(crate) fn truncate(path: &Path, length: u64) -> io::Result<()> {
    let path = CString::new(path.as_os_str().as_bytes())?;
    // SAFETY: the string is NUL-terminated and outlives the call.
    check(unsafe { libc_truncate(path.as_ptr(), length.try_into().unwrap()) })
}

/// Sends `signal` to `thread`, unless it has finished.
pub(crate) fn signal_thread(thread: &JoinHandle<()>, signal: Signal) {
    // SAFETY: the id of a thread is valid until it is joined or detached.
    unsafe { pthread_kill(thread.as_pthread_t(), signal.as_raw()) };
}

/// Starts `command` as the first process of a new PID namespace. Unlike with `unshare --fork`, the
/// result is that process itself, so a test can signal it.
pub(crate) fn spawn_in_pid_namespace(command: &mut Command) -> io::Result<Child> {
    let spawn = || {
        // SAFETY: only unsharing the descriptor table is unsafe.
        unsafe { unshare_unsafe(UnshareFlags::NEWPID) }?;
        command.spawn()
    };
    // The namespace applies to all later children of the calling thread.
    thread::scope(|scope| scope.spawn(spawn).join().unwrap())
}

/// Maps the whole file, passes the mapping to `access`, and calls `msync` if it was writable.
///
/// An I/O error during `access` raises `SIGBUS`, so only helper processes call this.
pub(crate) fn with_mapping(
    file: BorrowedFd<'_>,
    writable: bool,
    access: impl FnOnce(&mut [u8]),
) -> io::Result<()> {
    let length = usize::try_from(rustix::fs::fstat(file)?.st_size).unwrap();
    let protection = ProtFlags::READ | ProtFlags::WRITE;
    let flags = if writable {
        MapFlags::SHARED
    } else {
        MapFlags::PRIVATE
    };
    // SAFETY: the slice covers exactly the new mapping and is dropped before `munmap`. Callers
    // ensure that no other process changes the file in the meantime.
    unsafe {
        let address = mmap(std::ptr::null_mut(), length, protection, flags, file, 0)?;
        access(std::slice::from_raw_parts_mut(address.cast(), length));
        if writable {
            msync(address, length, MsyncFlags::SYNC)?;
        }
        Ok(munmap(address, length)?)
    }
}

/// Maps a file that the mount has staged locally, closes it, and calls `after_close`. Then fills the
/// mapping with `byte` and removes it without `msync`.
pub(crate) fn fill_after_close(file: File, byte: u8, after_close: impl FnOnce()) -> io::Result<()> {
    let length = usize::try_from(file.metadata()?.len()).unwrap();
    let protection = ProtFlags::READ | ProtFlags::WRITE;
    let flags = MapFlags::SHARED | MapFlags::POPULATE;
    // SAFETY: the write covers exactly the new mapping, to which no reference exists.
    unsafe {
        let address = mmap(std::ptr::null_mut(), length, protection, flags, &file, 0)?;
        close(file)?;
        after_close();
        address.cast::<u8>().write_bytes(byte, length);
        Ok(munmap(address, length)?)
    }
}
