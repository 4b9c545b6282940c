//! The interfaces to the host: its kernel, processes, users and mount table.

mod descriptors;
pub(crate) mod device;
pub(crate) mod kernel;
pub(crate) mod kernel_reads;
pub(crate) mod owner;
pub(crate) mod replace;
mod signals;
pub(crate) mod unmount;

use std::os::fd::{AsRawFd as _, BorrowedFd};

use arustio_types::{SystemClock, Timestamp, WallClock};
use rustix::thread::CapabilitySet;

pub use descriptors::Search;

/// What a mount knows about its host apart from the requests that it receives: the time, and the
/// state of the calling processes. Tests implement it to run a mount without a kernel.
///
/// # Contract
/// A thread or process that cannot be inspected has no descriptors, groups or capabilities, and is
/// not dying. Only [`has_writable`](Self::has_writable) may block.
pub trait Host: WallClock {
    /// Returns `st_dev` of the mount whose requests arrive on `descriptor`, if that is known.
    fn device_of(&self, descriptor: BorrowedFd<'_>) -> Option<u64>;

    /// Returns the ID of the process that `thread` belongs to.
    fn process_of(&self, thread: u32) -> Option<u32>;

    /// Returns how many descriptors `thread` has, or 0 if that is unknown.
    fn count_descriptors(&self, thread: u32) -> usize;

    /// Returns whether `thread` has a writable descriptor for the file with this device and inode
    /// number. Unless the thread is waiting for the mount, this can block until the mount has served it.
    fn has_writable(&self, thread: u32, device: u64, inode: u64, search: Search) -> bool;

    /// Returns the supplementary groups of `thread`.
    fn groups_of(&self, thread: u32) -> Option<Vec<u32>>;

    /// Returns the effective capabilities of `thread` in this process's user namespace.
    fn capabilities_of(&self, thread: u32) -> Option<CapabilitySet>;

    /// Returns whether a signal is terminating `thread`.
    fn is_dying(&self, thread: u32) -> bool;
}

/// The host that this process runs on, as `/proc` shows it.
#[derive(Debug)]
pub(crate) struct Linux;

impl WallClock for Linux {
    fn now(&self) -> Timestamp {
        SystemClock.now()
    }
}

impl Host for Linux {
    fn device_of(&self, descriptor: BorrowedFd<'_>) -> Option<u64> {
        descriptors::fuse_device(descriptor.as_raw_fd())
    }

    fn process_of(&self, thread: u32) -> Option<u32> {
        descriptors::process_of(thread)
    }

    fn count_descriptors(&self, thread: u32) -> usize {
        descriptors::count(thread)
    }

    fn has_writable(&self, thread: u32, device: u64, inode: u64, search: Search) -> bool {
        descriptors::has_writable(thread, device, inode, search)
    }

    fn groups_of(&self, thread: u32) -> Option<Vec<u32>> {
        descriptors::groups_of(thread)
    }

    fn capabilities_of(&self, thread: u32) -> Option<CapabilitySet> {
        descriptors::capabilities_of(thread)
    }

    fn is_dying(&self, thread: u32) -> bool {
        signals::is_dying(thread)
    }
}
