//! Stores each complete block in its own memfd.
//!
//! The memfd is written once, sealed, and mapped read-only ([`SealedMemfd`]). After that no
//! process, including this one, can modify or truncate it, so its descriptor can be passed on and
//! its bytes shared without copying. A block that a client passed as a memfd keeps that file. A
//! memfd is never reused for another block. Its size in whole pages counts against the budget until
//! the last reference to its bytes or its descriptor is dropped.
//!
//! The number of memfds is limited, because each needs a descriptor and a mapping. Beyond the
//! limit, or on systems without memfds, blocks stay on the heap and cannot be passed as
//! descriptors. Most memfds are reserved for large blocks, which gain the most from them.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt as _;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;
use rustix::fs::{MemfdFlags, memfd_create};
use rustix::io::Errno;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use super::budget::Reservation;
use crate::chunk::CHUNK;
use crate::image::{BlockImage, CachedRun};
use crate::sealed::{SealedMemfd, round_up_to_pages};

/// Approximate kernel overhead in bytes of a memfd and its mapping, excluding its pages.
const MEMFD_OVERHEAD: u64 = 2048;
/// Minimum block length in bytes for using a memfd. For smaller blocks, a descriptor costs more
/// than the copy that it avoids.
const MIN_MEMFD_BLOCK_LEN: u64 = CHUNK;
/// Minimum block length in bytes for using one of the memfds that are reserved for large blocks.
const LARGE_BLOCK_LEN: u64 = 1 << 20;
/// The name of the memfds, as shown in `/proc`.
const MEMFD_NAME: &str = "arustio-block";

/// A sealed memfd that holds a complete block.
#[derive(Debug)]
pub(super) struct MemfdBlock {
    sealed: SealedMemfd,
    cost: u64,
    _reserved: Reservation,
    _permit: OwnedSemaphorePermit,
}

impl MemfdBlock {
    /// Returns a read-only handle to the memfd. The block starts at offset 0.
    pub(super) fn file(&self) -> Arc<File> {
        self.sealed.file()
    }

    /// Returns the bytes that the memfd counts against the memory budget.
    pub(super) fn cost(&self) -> u64 {
        self.cost
    }

    /// Returns the whole block as one run of consecutive chunks whose data is the memfd's mapping.
    /// The chunk checksums are taken from `image`.
    pub(super) fn run(self: &Arc<Self>, image: &BlockImage) -> CachedRun {
        CachedRun {
            first_chunk: 0,
            bytes: Bytes::from_owner(MemfdBytes(Arc::clone(self))),
            checksums: image
                .runs
                .iter()
                .flat_map(|run| &run.checksums)
                .copied()
                .collect(),
            file: Some(self.sealed.clone()),
        }
    }
}

struct MemfdBytes(Arc<MemfdBlock>);

impl AsRef<[u8]> for MemfdBytes {
    fn as_ref(&self) -> &[u8] {
        self.0.sealed.as_ref()
    }
}

/// Creates memfds, and limits how many exist at a time.
#[derive(Debug)]
pub(super) struct MemfdPool {
    /// One permit per allowed memfd.
    permits: Arc<Semaphore>,
    /// The number of permits that only large blocks may take. Without it, a data set of small
    /// files would take all of them.
    reserved_for_large: usize,
    /// Set once memfds turn out to be unsupported or forbidden on this system.
    unsupported: AtomicBool,
}

impl MemfdPool {
    pub(super) fn new(max_memfds: usize) -> Self {
        Self {
            permits: Arc::new(Semaphore::new(max_memfds)),
            reserved_for_large: max_memfds / 8 * 7,
            unsupported: AtomicBool::new(false),
        }
    }

    /// Returns the bytes that a memfd for `image` would use. Returns `None` if the block is too
    /// small or no memfd is available.
    pub(super) fn cost(&self, image: &BlockImage) -> Option<u64> {
        let is_large = image.block_len >= LARGE_BLOCK_LEN;
        let reserved = if is_large { 0 } else { self.reserved_for_large };
        let full = self.permits.available_permits() <= reserved;
        if full || self.unsupported.load(Ordering::Relaxed) || image.block_len < MIN_MEMFD_BLOCK_LEN
        {
            return None;
        }
        let checksum_bytes = 4 * u64::from(image.present_chunks());
        Some(round_up_to_pages(image.block_len) + checksum_bytes + MEMFD_OVERHEAD)
    }

    /// Copies a complete block into a new memfd, or reuses the memfd in which a client passed it.
    /// `reserved` must cover the memfd's memory. Returns `None` if the limit on memfds is reached
    /// or creating one fails.
    pub(super) fn allocate(
        &self,
        image: &BlockImage,
        reserved: Reservation,
    ) -> Option<Arc<MemfdBlock>> {
        let permit = Arc::clone(&self.permits).try_acquire_owned().ok()?;
        match passed_memfd(image).map_or_else(|| write(image), Ok) {
            Ok(sealed) => Some(Arc::new(MemfdBlock {
                sealed,
                cost: reserved.bytes(),
                _reserved: reserved,
                _permit: permit,
            })),
            Err(error) => {
                self.handle_error(&error);
                None
            }
        }
    }

    /// Logs a failure to create a memfd. Disables memfds if they are unsupported or forbidden, but
    /// not after other errors, such as resource exhaustion, which may be temporary.
    fn handle_error(&self, error: &io::Error) {
        let permanent_errors = [Errno::NOSYS, Errno::PERM, Errno::ACCESS, Errno::NOENT];
        let code = Errno::from_io_error(error);
        if !code.is_some_and(|code| permanent_errors.contains(&code)) {
            tracing::debug!("failed to create a memfd; the block stays on the heap: {error}");
        } else if !self.unsupported.swap(true, Ordering::Relaxed) {
            tracing::info!(
                "memfds are unavailable on this system; blocks stay on the heap, and local \
                 clients read them through sockets ({error})"
            );
        }
    }
}

/// Returns the memfd in which a client sent the whole block, so that the cache can reuse it.
/// Returns `None` if there is no such memfd, or if it has pages allocated beyond its length, which
/// the memory budget would not count.
fn passed_memfd(image: &BlockImage) -> Option<SealedMemfd> {
    let [run] = &image.runs[..] else {
        return None;
    };
    let sealed = run.file.as_ref().filter(|sealed| sealed.has_exact_size())?;
    sealed.backs(&run.bytes).then(|| sealed.clone())
}

fn write(image: &BlockImage) -> io::Result<SealedMemfd> {
    let file = create()?;
    for run in &image.runs {
        file.write_all_at(&run.bytes, u64::from(run.first_chunk) * CHUNK)?;
    }
    SealedMemfd::from_own_file(&file, image.block_len)
}

fn create() -> io::Result<File> {
    let flags = MemfdFlags::CLOEXEC | MemfdFlags::ALLOW_SEALING;
    let fd = match memfd_create(MEMFD_NAME, flags | MemfdFlags::NOEXEC_SEAL) {
        // Kernels before Linux 6.3 do not support `MFD_NOEXEC_SEAL`.
        Err(Errno::INVAL) => memfd_create(MEMFD_NAME, flags),
        other => other,
    };
    Ok(File::from(fd?))
}
