//! Types that identify file data: content ids, object keys, object versions and checksums.
//!
//! A [`ContentId`] permanently identifies one immutable sequence of bytes. A [`Source`] is the
//! location from which those bytes can currently be read. The source may change, for example when
//! the file is renamed or persisted, while the content id stays the same. Cached blocks therefore
//! never need to be invalidated for correctness; they are evicted only to free space.

mod etag;
mod local_version;
mod stamp;

use std::sync::Arc;

use sha2::{Digest, Sha256};

pub use self::etag::{ContentMd5, has_md5_form};
pub use self::local_version::HARD_LINK_SUFFIX;
pub use self::stamp::WriteStamp;
use crate::id::{FileId, Incarnation, MountId, bits_id};

/// The maximum length of an object key in bytes. It is well above what object stores accept; longer
/// keys are rejected.
pub const MAX_KEY: usize = 8192;
/// The maximum length in bytes of an object's [`Identity`] (its version string, such as an ETag)
/// that is accepted from a store.
pub const MAX_IDENTITY: usize = 1024;

bits_id!(
    /// A 128-bit ID that permanently identifies one immutable sequence of bytes.
    ///
    /// The top 32 bits are the ID of the mount that holds the bytes. Every cache key therefore
    /// includes its mount, and a block node can check access from the key alone. The next bit
    /// records whether the bytes were written through Arustio.
    ContentId
);
bits_id!(
    /// A random ID for one write attempt, stored in the object's metadata. It lets a writer that
    /// retries distinguish its own object from another writer's.
    WriteId
);

/// The number of low bits of a content id that distinguish the contents of one mount.
const CONTENT_BITS: u32 = 96;
/// The bit of a content id that is set if a writer has chosen the ID, and clear if it was derived.
const WRITTEN_BIT: u128 = 1 << (CONTENT_BITS - 1);

impl ContentId {
    /// The highest mount ID that fits in a content id. The metadata service assigns no higher one.
    pub const MAX_MOUNT: MountId = MountId::new(u32::MAX as u64);

    /// Returns the ID for bytes that are written through Arustio, from `random` bits.
    pub const fn for_write(random: u128) -> Self {
        Self(random | WRITTEN_BIT)
    }

    /// Returns whether this ID was [derived](Self::derived) from an object that a sync has found.
    pub const fn is_derived(self) -> bool {
        self.0 & WRITTEN_BIT == 0
    }

    /// Returns the mount that this content belongs to.
    pub const fn mount(self) -> MountId {
        MountId::new((self.0 >> CONTENT_BITS) as u64)
    }

    /// Returns this ID with its mount replaced by `mount`, which must not exceed
    /// [`MAX_MOUNT`](Self::MAX_MOUNT).
    #[must_use]
    pub const fn in_mount(self, mount: MountId) -> Self {
        Self((mount.get() as u128) << CONTENT_BITS | self.0 & ((1 << CONTENT_BITS) - 1))
    }

    /// Derives the content id (the ID under which a file version's bytes are cached) of an object
    /// that was discovered in a store, by hashing all arguments with SHA-256.
    ///
    /// `incarnation` changes when the cluster is restored from a backup. `generation` increases
    /// when the mount changes in a way that could make a key refer to different bytes.
    pub fn derived(
        incarnation: Incarnation,
        mount: MountId,
        generation: u32,
        key: &UfsKey,
        identity: &Identity,
        length: u64,
    ) -> Self {
        let mut hash = Sha256::new();
        hash.update(b"arustio content 1\0");
        hash.update(incarnation.get().to_be_bytes());
        hash.update(mount.get().to_be_bytes());
        hash.update(generation.to_be_bytes());
        hash.update((key.as_str().len() as u64).to_be_bytes());
        hash.update(key.as_str().as_bytes());
        hash.update((identity.as_str().len() as u64).to_be_bytes());
        hash.update(identity.as_str().as_bytes());
        hash.update(length.to_be_bytes());
        Self(Self::from_hash(hash).0 & !WRITTEN_BIT).in_mount(mount)
    }

    fn from_hash(hash: Sha256) -> Self {
        let mut raw = [0; 16];
        raw.copy_from_slice(&hash.finalize()[..16]);
        Self(u128::from_be_bytes(raw))
    }
}

impl FileId {
    /// Returns the id of the file that results from completing the multipart upload `upload` with
    /// `parts` (numbers and ETags). It is [minted](Self::MINTED) from a SHA-256 hash of both.
    pub fn for_completion(upload: WriteId, parts: &[(u32, String)]) -> Self {
        let mut hash = Sha256::new();
        hash.update(b"arustio upload 1\0");
        hash.update(upload.get().to_be_bytes());
        for (number, etag) in parts {
            let etag = etag.trim_matches('"');
            hash.update(number.to_be_bytes());
            hash.update((etag.len() as u64).to_be_bytes());
            hash.update(etag.as_bytes());
        }
        let bits = ContentId::from_hash(hash).0 as u64;
        Self::new(Self::MINTED.start + bits % (Self::MINTED.end - Self::MINTED.start))
    }
}

/// An object key in a UFS (the store behind a mount), relative to the mount's root and exactly as
/// the store returns it.
///
/// A key is deliberately not a path: stores can contain keys such as `a//b`, or a non-empty object
/// named `dir/`.
#[derive(
    Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Default, derive_more::Display, derive_more::Debug,
)]
#[display("{_0}")]
#[debug("{_0:?}")]
pub struct UfsKey(Arc<str>);

impl UfsKey {
    /// Creates a key from a string, without validating or normalizing it.
    pub fn new(key: &str) -> Self {
        Self(Arc::from(key))
    }

    /// Returns the key as a string slice.
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

/// An opaque string that identifies one version of an object, such as an ETag. It is the only
/// version field that LIST, HEAD, GET and PUT all return.
///
/// For S3, it is the strong ETag without quotes. For a local directory, it combines the device,
/// inode, ctime, mtime and size. For the in-memory store, it is a random generation and a counter.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, derive_more::Display, derive_more::Debug)]
#[display("{_0}")]
#[debug("{_0:?}")]
pub struct Identity(Arc<str>);

impl Identity {
    /// Creates an identity from the string that the store reported.
    pub fn new(identity: &str) -> Self {
        Self(Arc::from(identity))
    }

    /// Returns the identity as a string slice.
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

/// One version of an object in a store: its identity, and what is known about the write that
/// created it.
///
/// Two versions are equal if their identities are equal, so that they have the same bytes.
/// [`is_rewrite_of`](Self::is_rewrite_of) distinguishes two writes of those bytes.
#[derive(Debug, Clone)]
pub struct ObjectVersion {
    /// The value that distinguishes this version from all other versions of the same key.
    pub identity: Identity,
    /// The store's version ID, if the bucket has versioning enabled.
    pub version_id: Option<String>,
    /// What the store has reported about the write, if an identity can be a hash of the bytes.
    pub stamp: WriteStamp,
    /// The S3 storage class, or `None` for `STANDARD`. It can change while the version stays.
    pub storage_class: Option<Arc<str>>,
}

impl ObjectVersion {
    /// Creates an object version from its identity string, such as an ETag, with no version ID.
    pub fn new(identity: &str) -> Self {
        Self {
            identity: Identity::new(identity),
            version_id: None,
            stamp: WriteStamp::default(),
            storage_class: None,
        }
    }

    /// Returns whether this version, which a store has just reported, comes from another write than
    /// the equal version `recorded`. Returns `false` if nothing shows that.
    pub fn is_rewrite_of(&self, recorded: &Self) -> bool {
        // A listing has no version IDs, so the ID that is stored with its stamp can be outdated.
        let has_other_id = !recorded.stamp.is_listed()
            && matches!(
                (&self.version_id, &recorded.version_id),
                (Some(found), Some(recorded)) if found != recorded
            );
        has_other_id || self.stamp.contradicts(recorded.stamp)
    }
}

impl PartialEq for ObjectVersion {
    fn eq(&self, other: &Self) -> bool {
        self.identity == other.identity
    }
}

impl Eq for ObjectVersion {}

/// The object in a store, by key and version, from which a file's bytes can currently be read.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Source {
    /// The object's key, relative to the mount's root in the store.
    pub key: UfsKey,
    /// The object version that holds the file's bytes. Reads send it as a precondition, so that
    /// they never mix data of two versions.
    pub version: ObjectVersion,
}

/// The CRC32C (Castagnoli) checksum of a byte sequence.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct Checksum(pub u32);

impl Checksum {
    /// Returns the checksum of the concatenation of two byte sequences. `self` is the checksum of
    /// the first sequence; `next` is the checksum of the second, which is `length` bytes long.
    ///
    /// The equivalent function in the `crc32c` crate uses matrix squaring, which takes longer than
    /// rereading a small block.
    pub fn followed_by(self, next: Self, mut length: u64) -> Self {
        // Appending `n` zero bits multiplies the checksum by `x^n`. The bit order is reflected: the
        // highest bit is the coefficient of 1, and the next is that of `x`.
        let mut sum = self.0;
        let mut power = 1 << (31 - u8::BITS);
        while length > 0 && sum != 0 {
            if length % 2 == 1 {
                sum = product(sum, power);
            }
            power = product(power, power);
            length /= 2;
        }
        Self(sum ^ next.0)
    }
}

/// Multiplies two polynomials over GF(2), modulo the CRC32C polynomial.
fn product(one: u32, mut other: u32) -> u32 {
    const POLYNOMIAL: u32 = 0x82F6_3B78;
    let mut sum = 0;
    for bit in (0..u32::BITS).rev() {
        sum ^= other & 0_u32.wrapping_sub((one >> bit) & 1);
        other = (other >> 1) ^ (POLYNOMIAL & 0_u32.wrapping_sub(other & 1));
    }
    sum
}

#[cfg(test)]
mod tests {
    use super::*;

    fn derive(key: &str, identity: &str, length: u64) -> ContentId {
        ContentId::derived(
            Incarnation::new(7),
            MountId::new(1),
            0,
            &UfsKey::new(key),
            &Identity::new(identity),
            length,
        )
    }

    #[test]
    fn derived_content_ids_depend_on_each_input_and_are_stable() {
        let base = derive("a/b", "etag", 3);
        assert_eq!(base, derive("a/b", "etag", 3));
        assert_ne!(base, derive("a/be", "tag", 3));
        assert_ne!(base, derive("a/b", "etag", 4));
        // Golden value: cached blocks on disk are looked up by this ID, so it must never change.
        assert_eq!(base.to_string(), "000000012e48c8eb4e682fde8307cf30");
    }

    #[test]
    fn a_content_id_shows_whether_it_was_derived() {
        for n in 0..64 {
            assert!(derive("a", "etag", n).is_derived());
            let written = ContentId::for_write(n.into()).in_mount(MountId::new(1));
            assert!(!written.is_derived());
        }
    }

    #[test]
    fn the_mount_replaces_only_the_top_bits() {
        for mount in [MountId::new(1), ContentId::MAX_MOUNT] {
            for chosen in [0, u128::MAX] {
                let content = ContentId::new(chosen).in_mount(mount);
                assert_eq!(content.mount(), mount);
                assert_eq!(content.get() << 32, chosen << 32);
            }
        }
    }

    #[test]
    fn ids_round_trip_through_text() {
        let id = WriteId::new(0xabc);
        assert_eq!(id.to_string().parse::<WriteId>().unwrap(), id);
        assert!("xyz".parse::<WriteId>().is_err());
    }
}
