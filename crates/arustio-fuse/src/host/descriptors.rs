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
    AtFlags, FileType, Mode, OFlags, RawDir, SeekFrom, StatxFlags, makedev, open, seek, statx,
};
use rustix::thread::CapabilitySet;

/// The fields that are needed from `status` and `fdinfo` are within this many bytes.
const HEADER_BYTES: usize = 256;
/// A table with up to this many descriptors, the usual limit, is always searched completely.
const SMALL_TABLE: usize = 1_024;
/// The number of descriptors in each part of a larger one that [`Search::Near`] covers.
const WINDOW: usize = 96;

/// Which descriptors of a process to examine.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Search {
    /// Every descriptor.
    All,
    /// The lowest, the highest, and those around this number, so that the cost is bounded. Shells put
    /// a duplicate at a low number, and `open` and `dup` take the first free one.
    Near(usize),
}

/// Returns the id of the process that `thread` belongs to.
pub(crate) fn process_of(thread: u32) -> Option<u32> {
    let header = read_header(&format!("/proc/{thread}/status"))?;
    field(&header, "Tgid:")?.parse().ok()
}

/// Returns the number of descriptors that `thread` has, or 0 before Linux 6.2.
pub(crate) fn count(thread: u32) -> usize {
    std::fs::metadata(format!("/proc/{thread}/fd")).map_or(0, |dir| dir.len() as usize)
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
    // An offset in the directory is about the number of a descriptor.
    let scan = |start: usize, limit: usize| {
        let mut buffer = [MaybeUninit::uninit(); 1_024];
        let mut entries = RawDir::new(&dir, &mut buffer);
        let mut next_matches = || {
            let entry = entries.next()?.ok()?;
            Some(entry.file_type() != FileType::Directory && is_match(entry.file_name()))
        };
        seek(&dir, SeekFrom::Start(start as u64)).is_ok()
            && std::iter::from_fn(&mut next_matches)
                .take(limit)
                .any(|it| it)
    };
    match (range, count(thread)) {
        // A process with many descriptors has few gaps between them.
        (Search::Near(number), count) if count > SMALL_TABLE => [0, number, count]
            .into_iter()
            .any(|center| scan(center.saturating_sub(WINDOW / 2), WINDOW)),
        _ => scan(0, usize::MAX),
    }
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

    use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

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
    fn a_large_table_is_searched_only_at_its_ends_and_near_the_opened_descriptor() {
        let limit = getrlimit(Resource::Nofile);
        let current = limit.maximum;
        setrlimit(Resource::Nofile, Rlimit { current, ..limit }).unwrap();
        let others = |count| Vec::from_iter((0..count).map(|_| File::open("/").unwrap()));
        let (_below, process) = (others(2 * WINDOW), std::process::id());
        // Another test may have freed a lower number, which a plain `open` would take.
        let number = count(process);
        let lowest = number.max(2 * WINDOW) as i32;
        let file = rustix::io::fcntl_dupfd_cloexec(tempfile::tempfile().unwrap(), lowest);
        let file = File::from(file.unwrap());
        let metadata = file.metadata().unwrap();
        let finds = |range| has_writable(process, metadata.dev(), metadata.ino(), range);
        let _above = others(2 * WINDOW);
        assert!(finds(Search::Near(0)));

        let _many = others(SMALL_TABLE);
        assert!(finds(Search::All) && finds(Search::Near(number)));
        assert_eq!(finds(Search::Near(0)), number == 0);
        let _duplicate = rustix::io::fcntl_dupfd_cloexec(&file, count(process) as i32).unwrap();
        assert!(finds(Search::Near(0)));
    }

    #[test]
    fn a_thread_is_mapped_to_its_process() {
        let thread = rustix::thread::gettid().as_raw_nonzero().get();
        assert_eq!(process_of(thread as u32), Some(std::process::id()));
        assert_eq!(process_of(0), None);
    }
}
