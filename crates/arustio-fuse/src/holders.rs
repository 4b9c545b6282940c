//! Who still has a file open.
//!
//! The kernel tells of every descriptor that is closed, and does not say whether it was the last. A
//! shell closes one before its command has written a byte, and each child closes what it has inherited.
//! If the file were published each time, others would see it empty and by halves. So it is published
//! when neither the process that closes it nor the one that opened it has another descriptor to write it.
//! Where that cannot be told, it is published: once too often does no harm.

use rustix::fs::{Dir, DirEntry, Mode, OFlags, open, openat};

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
    let Ok(folder) = open(format!("/proc/{thread}/fdinfo"), flags, Mode::empty()) else {
        return false;
    };
    let descriptors = Dir::read_from(&folder)
        .into_iter()
        .flatten()
        .map_while(Result::ok);
    // The text names the inode, and asks nobody for it. This is done for every descriptor at every
    // `close`, and so with as few calls as there can be.
    let is_writer = |entry: DirEntry| {
        let file = openat(&folder, entry.file_name(), flags, Mode::empty()).ok()?;
        let mut head = [0; HEAD];
        let length = rustix::io::read(file, &mut head).ok()?;
        writes(&String::from_utf8_lossy(&head[..length]), node)
    };
    descriptors
        .take(MOST)
        .any(|entry| is_writer(entry) == Some(true))
}

fn writes(text: &str, node: u64) -> Option<bool> {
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
        let reader = std::fs::File::open(format!("/proc/self/fd/{}", file.as_raw_fd())).unwrap();
        drop(file);
        assert!(!holds(here, inode));
        assert!(!holds(0, inode) && !holds(u32::MAX, inode));
        drop(reader);
    }
}
