//! Uses `/proc` to find out whether a process still has a file open for writing, and its credentials.
//!
//! The kernel sends `FLUSH` for every descriptor that is closed, and does not report whether it was the
//! last one. A descriptor that is found here proves that another `FLUSH` will follow. Every failure to
//! read `/proc` counts as "not found", which makes the caller publish the file.

use std::ffi::CStr;
use std::fs::File;
use std::mem::MaybeUninit;

use arustio_client_core::system_mounts::system_mounts_of;
use rustix::fs::{
    AtFlags, FileType, Mode, OFlags, RawDir, SeekFrom, StatxFlags, fstat, makedev, open, seek,
    statx,
};
use rustix::thread::CapabilitySet;

/// The fields that are needed from `status` and `fdinfo` are within this many bytes.
const HEADER_BYTES: usize = 256;
/// The number of descriptors at each end of a table that [`Search::Duplicates`] covers.
const DUPLICATE_RANGE: usize = 128;

/// Which descriptors of a process to examine.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Search {
    /// Every descriptor.
    All,
    /// Only the lowest and the highest, so that the cost is bounded. Shells put a duplicate at a low
    /// number, and `dup` takes the first free one.
    Duplicates,
}

/// Returns the id of the process that `thread` belongs to.
pub(crate) fn process_of(thread: u32) -> Option<u32> {
    let header = read_header(&format!("/proc/{thread}/status"))?;
    field(&header, "Tgid:")?.parse().ok()
}

/// Returns whether `thread` has a writable descriptor for the file with this device and inode number.
///
/// If the thread enters `execve` during the search, this blocks until the mount has handled the
/// `FLUSH` requests of that call. A thread that is waiting for a request cannot do that.
pub(crate) fn has_writable(thread: u32, device: u64, inode: u64, range: Search) -> bool {
    search(thread, device, inode, range, is_in_execve(thread))
}

/// Implements [`has_writable`]. For a thread in `execve`, it follows links only on kernels before 5.14,
/// where that does not block.
fn search(thread: u32, device: u64, inode: u64, range: Search, is_in_execve: bool) -> bool {
    let flags = OFlags::RDONLY | OFlags::CLOEXEC;
    let Ok(dir) = open(format!("/proc/{thread}/fd"), flags, Mode::empty()) else {
        return false;
    };
    // `STATX_DONT_SYNC` uses cached attributes. A request could be sent to this very mount.
    let is_same_file = |name: &CStr| {
        statx(&dir, name, AtFlags::STATX_DONT_SYNC, StatxFlags::INO).is_ok_and(|file| {
            file.stx_ino == inode && makedev(file.stx_dev_major, file.stx_dev_minor) == device
        })
    };
    let is_match = |name: &CStr| {
        let writable = || DescriptorInfo::read(thread, name).filter(|info| info.is_writable);
        if is_in_execve {
            // The kernel ignores the result of this close, so a false match only postpones the publish
            // until the file is released.
            let is_same_device = |mount| device_of(thread, mount).is_none_or(|it| it == device);
            return writable().is_some_and(|info| match info.inode {
                Some(number) => number == inode && is_same_device(info.mount),
                None => is_same_file(name),
            });
        }
        // Check again at the end: the descriptor may have been closed and reused in between.
        is_same_file(name)
            && writable().is_some_and(|info| info.inode.is_none_or(|number| number == inode))
            && is_same_file(name)
    };
    let scan = |limit: usize| {
        let mut buffer = [MaybeUninit::uninit(); 1_024];
        let mut entries = RawDir::new(&dir, &mut buffer);
        for _ in 0..limit {
            let entry = entries.next()?.ok()?;
            if entry.file_type() != FileType::Directory && is_match(entry.file_name()) {
                return Some(true);
            }
        }
        Some(false)
    };
    if range == Search::All {
        return scan(usize::MAX) == Some(true);
    }
    // Since Linux 6.2, the directory's size is the number of descriptors. An offset in it is about the
    // number of a descriptor, and a process with many has few gaps.
    let scan_highest = || {
        let count = usize::try_from(fstat(&dir).ok()?.st_size).ok()?;
        let start = count.saturating_sub(DUPLICATE_RANGE).max(DUPLICATE_RANGE);
        seek(&dir, SeekFrom::Start(start as u64)).ok()?;
        scan(4 * DUPLICATE_RANGE)
    };
    scan(DUPLICATE_RANGE).is_some_and(|is_found| is_found || scan_highest() == Some(true))
}

/// Returns whether `thread` has a new address space without a program. `execve` closes descriptors in
/// that state, and on recent kernels holds a lock that the links in `/proc/PID/fd` also need.
fn is_in_execve(thread: u32) -> bool {
    read_header(&format!("/proc/{thread}/statm")).is_some_and(|pages| {
        let pages: Vec<&str> = pages.split(' ').collect();
        matches!(pages[..], [total, _, _, "0", ..] if total != "0")
    })
}

/// Returns the device of the mount with the ID `mount`, or `None` if `thread` cannot see that mount.
fn device_of(thread: u32, mount: u64) -> Option<u64> {
    let mounts = system_mounts_of(thread).ok()?;
    let mount = mounts.iter().find(|candidate| candidate.id == mount)?;
    let (major, minor) = mount.device.split_once(':')?;
    Some(makedev(major.parse().ok()?, minor.parse().ok()?))
}

/// What `/proc/PID/fdinfo` reports about a descriptor.
struct DescriptorInfo {
    is_writable: bool,
    mount: u64,
    /// Kernels before 5.14 do not list the inode.
    inode: Option<u64>,
}

impl DescriptorInfo {
    fn read(thread: u32, descriptor: &CStr) -> Option<Self> {
        let descriptor = descriptor.to_str().ok()?;
        let header = read_header(&format!("/proc/{thread}/fdinfo/{descriptor}"))?;
        let flags = u32::from_str_radix(field(&header, "flags:")?, 8).ok()?;
        let access = OFlags::from_bits_retain(flags & OFlags::ACCMODE.bits());
        Some(Self {
            is_writable: access == OFlags::WRONLY || access == OFlags::RDWR,
            mount: field(&header, "mnt_id:")?.parse().ok()?,
            inode: field(&header, "ino:").map(str::parse).transpose().ok()?,
        })
    }
}

/// Returns the supplementary groups of a thread, or `None` if `/proc` does not show it.
pub(crate) fn groups_of(thread: u32) -> Option<Vec<u32>> {
    let status = read_status(thread)?;
    let groups = field(&status, "Groups:")?.split_whitespace();
    groups.map(|group| group.parse().ok()).collect()
}

/// Returns the effective capabilities of a thread, or `None` if `/proc` does not show it. Also returns
/// `None` for a thread in another user namespace, because any user can be privileged in one of their own.
pub(crate) fn capabilities_of(thread: u32) -> Option<CapabilitySet> {
    let namespace = |process: &str| std::fs::read_link(format!("/proc/{process}/ns/user")).ok();
    if namespace(&thread.to_string())? != namespace("self")? {
        return None;
    }
    let mask = u64::from_str_radix(field(&read_status(thread)?, "CapEff:")?, 16).ok()?;
    Some(CapabilitySet::from_bits_retain(mask))
}

pub(super) fn read_status(thread: u32) -> Option<String> {
    let status = std::fs::read(format!("/proc/{thread}/status")).ok()?;
    Some(String::from_utf8_lossy(&status).into_owned())
}

/// Returns the device number of the mount that a `/dev/fuse` descriptor serves (Linux 6.16).
pub(crate) fn fuse_device(descriptor: i32) -> Option<u64> {
    let header = read_header(&format!("/proc/self/fdinfo/{descriptor}"))?;
    // FUSE mounts have major number 0.
    Some(makedev(
        0,
        field(&header, "fuse_connection:")?.parse().ok()?,
    ))
}

fn read_header(path: &str) -> Option<String> {
    let mut header = [0; HEADER_BYTES];
    let length = rustix::io::read(File::open(path).ok()?, &mut header).ok()?;
    Some(String::from_utf8_lossy(&header[..length]).into_owned())
}

pub(super) fn field<'a>(header: &'a str, name: &str) -> Option<&'a str> {
    let value = header.lines().find_map(|line| line.strip_prefix(name));
    value.map(str::trim)
}

#[cfg(test)]
mod tests {
    use std::os::fd::AsRawFd as _;
    use std::os::unix::fs::MetadataExt as _;

    use super::*;

    #[test]
    fn only_a_writable_descriptor_on_the_same_device_counts() {
        let file = tempfile::tempfile().unwrap();
        let metadata = file.metadata().unwrap();
        let process = std::process::id();
        let device = metadata.dev();
        let inode = metadata.ino();
        assert!(has_writable(process, device, inode, Search::All));
        assert!(!has_writable(process, device + 1, inode, Search::All));
        assert!(!has_writable(0, device, inode, Search::All));
        assert!(search(process, device, inode, Search::All, true));
        assert!(!search(process, device, u64::MAX, Search::All, true));
        let _reader = File::open(format!("/proc/self/fd/{}", file.as_raw_fd())).unwrap();
        drop(file);
        assert!(!has_writable(process, device, inode, Search::All));
        assert!(!search(process, device, inode, Search::All, true));
    }

    #[test]
    fn a_search_for_duplicates_covers_only_the_ends_of_a_large_table() {
        let others = || Vec::from_iter((0..3 * DUPLICATE_RANGE).map(|_| File::open("/").unwrap()));
        let (_below, file, _above) = (others(), tempfile::tempfile().unwrap(), others());
        let metadata = file.metadata().unwrap();
        let finds = |range| has_writable(std::process::id(), metadata.dev(), metadata.ino(), range);
        assert!(finds(Search::All) && !finds(Search::Duplicates));
        let _duplicate = file.try_clone().unwrap();
        assert!(finds(Search::Duplicates));
    }

    #[test]
    fn a_thread_is_mapped_to_its_process() {
        let thread = rustix::thread::gettid().as_raw_nonzero().get();
        assert_eq!(process_of(thread as u32), Some(std::process::id()));
        assert_eq!(process_of(0), None);
    }
}
