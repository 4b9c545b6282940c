//! Tests of sealing valid and malicious files from clients, and of how the memory tier stores them.

use std::io::Write as _;
use std::os::unix::fs::FileExt as _;
use std::sync::atomic::{AtomicBool, Ordering};

use arustio_types::MountId;
use memmap2::MmapRaw;
use rustix::fs::{FallocateFlags, MemfdFlags, fallocate, memfd_create};

use super::*;
use crate::chunk::CHUNK;
use crate::memory::MemoryTier;
use crate::store::{BlockStore as _, BlockWrite, SharedRange, WriteOutcome};
use crate::testing::{config, content_bytes, heap_config, small_key};

const LENGTH: u64 = 2 * CHUNK;

fn memfd(flags: MemfdFlags) -> File {
    let file = memfd_create("test", flags | MemfdFlags::CLOEXEC).unwrap();
    File::from(file)
}

fn empty() -> File {
    memfd(MemfdFlags::ALLOW_SEALING)
}

fn content() -> Bytes {
    content_bytes(small_key(1, 0).content, 0, LENGTH)
}

fn filled() -> File {
    let mut file = empty();
    file.write_all(&content()).unwrap();
    file
}

fn inode(file: &File) -> u64 {
    file.metadata().unwrap().ino()
}

#[test]
fn a_passed_memfd_cannot_be_modified_after_sealing() {
    let mut client_file = filled();
    let sealed = SealedMemfd::from_untrusted(&client_file, LENGTH).unwrap();
    assert!(client_file.write_all_at(b"x", 0).is_err());
    assert!(client_file.write(b"x").is_err());
    assert!(client_file.set_len(1).is_err() && client_file.set_len(LENGTH + 1).is_err());
    let punch = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
    assert!(fallocate(&client_file, punch, 0, LENGTH).is_err());
    assert!(fallocate(&client_file, FallocateFlags::KEEP_SIZE, LENGTH, LENGTH).is_err());
    assert!(MmapRaw::map_raw(&client_file).is_err());
    assert!(
        sealed.file().set_len(1).is_err(),
        "the reopened file should be read-only"
    );
    assert!(sealed.has_exact_size());
    // The bytes outlive the passed file.
    let bytes = sealed.bytes();
    drop((client_file, sealed));
    assert_eq!(bytes, content());
}

#[test]
fn a_memfd_with_a_writable_mapping_is_rejected() {
    let client_file = filled();
    let mapping = MmapRaw::map_raw(&client_file).unwrap();
    let error = SealedMemfd::from_untrusted(&client_file, LENGTH).unwrap_err();
    assert!(matches!(error, MemfdSealError::Writable), "{error}");
    drop(mapping);
    SealedMemfd::from_untrusted(&client_file, LENGTH).unwrap();
}

#[test]
fn a_concurrent_writer_cannot_change_sealed_bytes() {
    let client_file = filled();
    let writer = client_file.try_clone().unwrap();
    let started = AtomicBool::new(false);
    let stop = AtomicBool::new(false);
    std::thread::scope(|scope| {
        scope.spawn(|| {
            let mut byte = 0_u8;
            while !stop.load(Ordering::Relaxed) {
                byte = byte.wrapping_add(1);
                // These writes start to fail once the file is sealed.
                let _ = writer.write_all_at(&[byte; 4096], 4096);
                started.store(true, Ordering::Relaxed);
            }
        });
        while !started.load(Ordering::Relaxed) {
            std::thread::yield_now();
        }
        let sealed = SealedMemfd::from_untrusted(&client_file, LENGTH).unwrap();
        let checksum = crc32c::crc32c(sealed.as_ref());
        for _ in 0..200 {
            assert_eq!(crc32c::crc32c(sealed.as_ref()), checksum);
        }
        stop.store(true, Ordering::Relaxed);
    });
}

#[test]
fn unsealable_sparse_and_wrong_length_files_are_rejected() {
    let unsealable = memfd(MemfdFlags::empty());
    (&unsealable).write_all(&content()).unwrap();
    let writable = filled();
    let read_only = File::open(format!("/proc/self/fd/{}", writable.as_raw_fd()));
    let partly_sealed = filled();
    fcntl_add_seals(&partly_sealed, SealFlags::SHRINK | SealFlags::SEAL).unwrap();
    let socket = std::os::unix::net::UnixStream::pair().unwrap().0;
    let socket = File::from(std::os::fd::OwnedFd::from(socket));
    let mut on_disk = tempfile::tempfile().unwrap();
    on_disk.write_all(&content()).unwrap();
    let null = File::open("/dev/null").unwrap();
    for invalid in [
        unsealable,
        read_only.unwrap(),
        partly_sealed,
        socket,
        on_disk,
        null,
    ] {
        let error = SealedMemfd::from_untrusted(&invalid, LENGTH).unwrap_err();
        assert!(matches!(error, MemfdSealError::NotSealableMemfd), "{error}");
    }
    for length in [LENGTH - 1, LENGTH + 1, 0, u64::MAX] {
        let error = SealedMemfd::from_untrusted(&filled(), length).unwrap_err();
        assert!(matches!(error, MemfdSealError::Length { .. }), "{error}");
    }
    let sparse = empty();
    sparse.set_len(LENGTH).unwrap();
    sparse.write_all_at(b"x", 0).unwrap();
    let error = SealedMemfd::from_untrusted(&sparse, LENGTH).unwrap_err();
    assert!(matches!(error, MemfdSealError::Holes), "{error}");
    SealedMemfd::from_untrusted(&empty(), 0).unwrap_err();
}

#[test]
fn an_already_sealed_memfd_is_accepted() {
    for extra_seals in [SealFlags::SEAL, SealFlags::empty()] {
        let client_file = filled();
        fcntl_add_seals(&client_file, IMMUTABLE_SEALS | extra_seals).unwrap();
        assert_eq!(
            SealedMemfd::from_untrusted(&client_file, LENGTH)
                .unwrap()
                .bytes(),
            content()
        );
        // Passing the same file again also works.
        SealedMemfd::from_untrusted(&client_file, LENGTH).unwrap();
    }
}

fn write(sealed: &SealedMemfd) -> BlockWrite {
    BlockWrite {
        sealed: Some(sealed.clone()),
        ..BlockWrite::whole(small_key(1, 0), MountId::new(1), sealed.bytes())
    }
}

fn tier() -> MemoryTier {
    MemoryTier::new(&config(1 << 20, 0).memory)
}

/// Returns the inode number of the memfd in which the tier stores the block, or `None` if it has
/// none.
async fn stored_inode(tier: &MemoryTier) -> Option<u64> {
    match tier.share(small_key(1, 0), 0..LENGTH).await.unwrap()? {
        SharedRange::File(file) => {
            let mut bytes = vec![0; LENGTH as usize];
            file.file.read_exact_at(&mut bytes, 0).unwrap();
            assert_eq!(bytes, content());
            Some(inode(&file.file))
        }
        SharedRange::Memory(_) => None,
    }
}

#[tokio::test]
async fn a_passed_whole_block_keeps_its_memfd_and_is_counted_normally() {
    let copied = tier();
    let plain = BlockWrite::whole(small_key(1, 0), MountId::new(1), content());
    copied.write(plain).await.unwrap();
    let client_file = filled();
    let tier = tier();
    let sealed = SealedMemfd::from_untrusted(&client_file, LENGTH).unwrap();
    let stored = tier.write(write(&sealed)).await.unwrap();
    assert_eq!(stored, WriteOutcome::Stored);
    assert_eq!(stored_inode(&tier).await, Some(inode(&client_file)));
    assert_eq!(tier.usage()[0].used, copied.usage()[0].used);
    let again = tier.write(write(&sealed)).await.unwrap();
    assert_eq!(again, WriteOutcome::AlreadyPresent);
    let part = tier.try_read_memory(small_key(1, 0), 5..CHUNK + 5).unwrap();
    assert!(part.parts[0].verify());
}

#[tokio::test]
async fn a_memfd_that_cannot_be_reused_is_copied() {
    // The file has pages allocated beyond its length.
    let client_file = filled();
    fallocate(&client_file, FallocateFlags::KEEP_SIZE, LENGTH, LENGTH).unwrap();
    let sealed = SealedMemfd::from_untrusted(&client_file, LENGTH).unwrap();
    assert!(!sealed.has_exact_size());
    let large = tier();
    large.write(write(&sealed)).await.unwrap();
    let inode = |file: &File| Some(inode(file));
    assert!(
        stored_inode(&large)
            .await
            .is_some_and(|stored_inode| Some(stored_inode) != inode(&client_file))
    );
    // The payload equals the file's contents, but is a separate copy.
    let client_file = filled();
    let sealed = SealedMemfd::from_untrusted(&client_file, LENGTH).unwrap();
    let other = BlockWrite {
        payload: content(),
        ..write(&sealed)
    };
    let tier = tier();
    tier.write(other).await.unwrap();
    assert!(
        stored_inode(&tier)
            .await
            .is_some_and(|stored_inode| Some(stored_inode) != inode(&client_file))
    );
    // The tier has memfds disabled.
    let heap = MemoryTier::new(&heap_config(1 << 20, 0).memory);
    heap.write(write(&sealed)).await.unwrap();
    assert_eq!(stored_inode(&heap).await, None);
}

#[tokio::test]
async fn damaged_bytes_in_a_file_are_rejected() {
    let sealed = SealedMemfd::from_untrusted(&filled(), LENGTH).unwrap();
    let mut damaged = write(&sealed);
    damaged.checksum.0 ^= 1;
    let tier = tier();
    let outcome = tier.write(damaged).await.unwrap();
    assert!(matches!(outcome, WriteOutcome::Rejected(_)));
    assert_eq!(tier.usage()[0].used, 0);
}
