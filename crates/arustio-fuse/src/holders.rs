//! Who still has a file open.
//!
//! The kernel tells of every descriptor that is closed, and does not say whether it was the last. A
//! shell closes one before its command has written a byte, and each child closes what it has inherited.
//! If the file were published each time, others would see it empty and by halves. So it is published
//! when neither the process that closes it nor the one that opened it has another descriptor to write it.
//! Where that cannot be told, it is published: once too often does no harm.

use std::ffi::CStr;
use std::fs::File;
use std::mem::MaybeUninit;

use rustix::fs::{AtFlags, FileType, Mode, OFlags, RawDir, StatxFlags, open, statx};

/// Descriptors of a process that are looked at.
const MOST: usize = 1_024;
/// Flags and inode stand within so many bytes of what the kernel says of one.
const HEAD: usize = 128;

/// Whether the process of a thread can write a node.
pub(crate) fn holds(thread: u32, node: u64) -> bool {
    if thread == 0 {
        return false;
    }
    let flags = OFlags::RDONLY | OFlags::CLOEXEC;
    let Ok(folder) = open(format!("/proc/{thread}/fd"), flags, Mode::empty()) else {
        return false;
    };
    let mut buffer = [MaybeUninit::uninit(); 2_048];
    let mut descriptors = RawDir::new(&folder, &mut buffer);
    for _ in 0..MOST {
        let Some(Ok(entry)) = descriptors.next() else {
            break;
        };
        if entry.file_type() == FileType::Directory {
            continue;
        }
        // This is done for every descriptor at every `close`, and so with one call. It takes what the
        // kernel knows, and asks no file system, which might be this one.
        let name = entry.file_name();
        let known = statx(&folder, name, AtFlags::STATX_DONT_SYNC, StatxFlags::INO);
        let is_another = known.is_ok_and(|file| file.stx_ino != node);
        if !is_another && is_writer(thread, name, node) == Some(true) {
            return true;
        }
    }
    false
}

fn is_writer(thread: u32, descriptor: &CStr, node: u64) -> Option<bool> {
    let descriptor = descriptor.to_str().ok()?;
    let file = File::open(format!("/proc/{thread}/fdinfo/{descriptor}")).ok()?;
    let mut head = [0; HEAD];
    let length = rustix::io::read(file, &mut head).ok()?;
    let text = String::from_utf8_lossy(&head[..length]);
    let field = |name: &str| text.lines().find_map(|line| line.strip_prefix(name));
    let inode: u64 = field("ino:")?.trim().parse().ok()?;
    let flags = u32::from_str_radix(field("flags:")?.trim(), 8).ok()?;
    let for_reading = flags & OFlags::ACCMODE.bits() == OFlags::RDONLY.bits();
    Some(inode == node && !for_reading)
}

#[cfg(test)]
mod tests {
    use std::os::fd::AsRawFd as _;
    use std::os::unix::fs::MetadataExt as _;

    use super::*;

    #[test]
    fn a_file_is_found_as_long_as_it_is_open_for_writing() {
        let file = tempfile::tempfile().unwrap();
        let inode = file.metadata().unwrap().ino();
        let here = std::process::id();
        assert!(holds(here, inode));
        let reader = File::open(format!("/proc/self/fd/{}", file.as_raw_fd())).unwrap();
        drop(file);
        assert!(!holds(here, inode));
        assert!(!holds(0, inode) && !holds(u32::MAX, inode));
        drop(reader);
    }
}
