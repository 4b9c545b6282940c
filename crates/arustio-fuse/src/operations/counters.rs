//! Counts the calls that a mount receives from the kernel.

use std::sync::atomic::{AtomicU64, Ordering};

/// The names of the variants of [`Operation`], in their order.
pub(crate) const OPERATION_NAMES: [&str; 23] = [
    "lookup",
    "getattr",
    "setattr",
    "readlink",
    "symlink",
    "mkdir",
    "mknod",
    "unlink",
    "rmdir",
    "rename",
    "link",
    "open",
    "create",
    "read",
    "write",
    "flush",
    "fsync",
    "release",
    "lock",
    "fallocate",
    "readdir",
    "fsyncdir",
    "getxattr",
];

/// The FUSE operations that can wait.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Operation {
    Lookup,
    Getattr,
    Setattr,
    Readlink,
    Symlink,
    Mkdir,
    Mknod,
    Unlink,
    Rmdir,
    Rename,
    Link,
    Open,
    Create,
    Read,
    Write,
    Flush,
    Fsync,
    Release,
    Lock,
    Fallocate,
    Readdir,
    Fsyncdir,
    Getxattr,
}

impl Operation {
    pub(crate) fn name(self) -> &'static str {
        OPERATION_NAMES[self as usize]
    }
}

#[derive(Debug, Default)]
pub(crate) struct CallCounters {
    calls: [AtomicU64; OPERATION_NAMES.len()],
    written_bytes: AtomicU64,
}

impl CallCounters {
    pub(crate) fn add_call(&self, operation: Operation) {
        self.calls[operation as usize].fetch_add(1, Ordering::Relaxed);
    }

    pub(crate) fn add_written(&self, bytes: u32) {
        self.written_bytes
            .fetch_add(u64::from(bytes), Ordering::Relaxed);
    }

    /// Returns the name of each operation and its number of calls.
    pub(crate) fn calls(&self) -> [(&'static str, u64); OPERATION_NAMES.len()] {
        let count = |index: usize| self.calls[index].load(Ordering::Relaxed);
        std::array::from_fn(|index| (OPERATION_NAMES[index], count(index)))
    }

    pub(crate) fn written_bytes(&self) -> u64 {
        self.written_bytes.load(Ordering::Relaxed)
    }
}
