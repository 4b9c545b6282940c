//! The preconditions, size limits and other features that a store supports.
//!
//! Capabilities are measured by a probe for writable mounts, and otherwise assumed from the type of
//! store. Every weakened guarantee has a plain-text caveat, so users do not need to know what
//! missing `If-Match` support implies.

use std::fmt;

use arustio_types::meta::mount::MountCapabilities;

/// How a store enforces a precondition such as `If-Match`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Support {
    /// The store does not support the operation.
    No,
    /// The store does not enforce the precondition, so the client checks it immediately before
    /// sending the request. Another writer can still change the object between the check and the
    /// execution of the request.
    Checked,
    /// The store enforces the precondition atomically with the operation.
    Atomic,
}

/// How reliably a store's version identifiers (such as ETags) distinguish versions of an object.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum IdentityKind {
    /// Every write produces a new identifier.
    Unique,
    /// The identifier is a content hash, so two writes of the same bytes may have the same one.
    Content,
    /// Identifiers are unreliable, so a read may mix data from different versions.
    Weak,
}

/// How a store copies an object that is too large for the deadline of one request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LargeCopy {
    /// The store copies ranges of the object into the parts of an upload.
    Parts,
    /// Like `Parts`, but the store has no request that copies a whole object. If it rejects a part,
    /// the caller continues as for `ThroughClient`.
    OnlyParts,
    /// The store copies an object of any size with one call, usually without moving its data.
    Whole,
    /// The caller reads the object and uploads it in parts.
    ThroughClient,
}

/// The preconditions, features and size limits of a store.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Capabilities {
    /// Support for writing an object only if its key does not exist.
    pub create_only: Support,
    /// Support for replacing an object only if it has a given version.
    pub replace_if: Support,
    /// Support for the create-only and replace-if preconditions when completing a multipart upload.
    pub complete_if: Support,
    /// Support for reading an object only if it has a given version.
    pub read_if: Support,
    /// Support for copying an object only if the source has a given version.
    pub copy_source_if: Support,
    /// Support for a precondition on the target of a single-request copy.
    pub copy_target_if: Support,
    /// Support for deleting an object only if it has a given version, also in a batch.
    pub delete_if: Support,
    /// Whether the store can rename an object atomically.
    pub atomic_rename: bool,
    /// How large objects are copied.
    pub large_copy: LargeCopy,
    /// Whether a read can select the last bytes of an object whose size is unknown.
    pub suffix_reads: bool,
    /// Whether this backend reads and writes the tags of objects.
    pub tags: bool,
    /// How reliably version identifiers distinguish versions of an object.
    pub identity: IdentityKind,
    /// Whether the store can save a write ID in an object's metadata and return it from `head`. A
    /// write ID is a random value that identifies one write attempt.
    pub write_id: bool,
    /// `true` if a listing page costs the same no matter how deeply its keys are nested. One
    /// recursive listing of a tree then needs fewer requests than listing each directory
    /// separately.
    pub lists_trees: bool,
    /// Whether the backend lists one directory at a time and sorts the keys, because the store is
    /// not known to list in byte order.
    pub sorts_listings: bool,
    /// Whether the store's common prefixes include those whose objects are all deleted, as in a
    /// versioned MinIO bucket. The backend then starts a listing without a delimiter.
    pub lists_deleted_prefixes: bool,
    /// Whether the `If-Match` header of a mutation must have the ETag without its quotes.
    pub unquoted_if_match: bool,
    /// Whether the ETag of an S3 part is its MD5.
    pub md5_part_etags: bool,
    /// Whether an S3 store supports `x-amz-checksum-*`, also after the data of a streamed part.
    pub trailing_checksums: bool,
    /// Whether an S3 store is known to reject an object or a part with a wrong CRC32C header.
    pub verifies_crc32c: bool,
    /// Maximum object size for a single-request write, in bytes. Zero if the store is read-only.
    pub max_write: u64,
    /// Minimum size of every part of a multipart upload except the last, in bytes.
    pub min_part: u64,
    /// Maximum size of one part of a multipart upload, in bytes.
    pub max_part: u64,
    /// Maximum number of parts in a multipart upload.
    pub max_parts: u32,
    /// Whether all parts of a multipart upload except the last must have the same size.
    pub equal_parts: bool,
    /// `true` if these values were measured by probing this store, `false` if they are assumed from
    /// the type of store.
    pub measured: bool,
}

impl Capabilities {
    /// Returns the capabilities of a store that enforces every precondition atomically and has no
    /// size limits.
    pub const fn full() -> Self {
        Self {
            create_only: Support::Atomic,
            replace_if: Support::Atomic,
            complete_if: Support::Atomic,
            read_if: Support::Atomic,
            copy_source_if: Support::Atomic,
            copy_target_if: Support::Atomic,
            delete_if: Support::Atomic,
            atomic_rename: true,
            large_copy: LargeCopy::Whole,
            suffix_reads: false,
            tags: false,
            identity: IdentityKind::Unique,
            write_id: true,
            lists_trees: false,
            sorts_listings: false,
            lists_deleted_prefixes: false,
            unquoted_if_match: false,
            md5_part_etags: false,
            trailing_checksums: false,
            verifies_crc32c: false,
            max_write: u64::MAX,
            min_part: 1,
            max_part: u64::MAX,
            max_parts: u32::MAX,
            equal_parts: false,
            measured: false,
        }
    }

    fn conditions(&self) -> [(&'static str, Support); 7] {
        [
            ("create", self.create_only),
            ("replace", self.replace_if),
            ("multipart upload", self.complete_if),
            ("read", self.read_if),
            ("copy (source)", self.copy_source_if),
            ("copy (target)", self.copy_target_if),
            ("delete", self.delete_if),
        ]
    }

    /// Converts these capabilities to the form stored in a mount, so that clients that open the
    /// store later need not probe it again.
    pub fn to_mount(&self) -> MountCapabilities {
        let atomic = |support: Support| support == Support::Atomic;
        MountCapabilities {
            create_only: atomic(self.create_only),
            replace_if: atomic(self.replace_if),
            complete_if: atomic(self.complete_if),
            read_if: atomic(self.read_if),
            copy_source_if: atomic(self.copy_source_if),
            copy_dest_if: atomic(self.copy_target_if),
            delete_if: atomic(self.delete_if),
            delete_denied: false,
            sorts_listings: self.sorts_listings,
            lists_deleted_prefixes: self.lists_deleted_prefixes,
            unquoted_if_match: self.unquoted_if_match,
            md5_part_etags: self.md5_part_etags,
            trailing_checksums: self.trailing_checksums,
            verifies_crc32c: self.verifies_crc32c,
            warning: String::new(),
            probed: self.measured,
            line: self.to_string(),
        }
    }

    /// Applies the values recorded in `mount`. The support for preconditions changes only if the
    /// probe has measured it.
    pub fn with_mount(mut self, mount: &MountCapabilities) -> Self {
        self.sorts_listings = mount.sorts_listings;
        self.lists_trees &= !mount.sorts_listings;
        self.lists_deleted_prefixes = mount.lists_deleted_prefixes;
        self.unquoted_if_match = mount.unquoted_if_match;
        self.md5_part_etags = mount.md5_part_etags;
        self.trailing_checksums = mount.trailing_checksums;
        self.verifies_crc32c = mount.verifies_crc32c;
        if !mount.probed {
            return self;
        }
        let support = |atomic: bool| {
            if atomic {
                Support::Atomic
            } else {
                Support::Checked
            }
        };
        self.create_only = support(mount.create_only);
        self.replace_if = support(mount.replace_if);
        self.complete_if = support(mount.complete_if);
        self.read_if = support(mount.read_if);
        self.copy_source_if = support(mount.copy_source_if);
        self.copy_target_if = support(mount.copy_dest_if);
        self.delete_if = support(mount.delete_if);
        self.measured = true;
        self
    }

    /// Returns one user-facing message for each file system guarantee that is weaker on this store
    /// because the store lacks a capability. The list is empty if all guarantees hold.
    pub fn caveats(&self) -> Vec<&'static str> {
        let checked = |support: Support| support != Support::Atomic;
        let mut caveats = Vec::new();
        if self.max_write == 0 {
            return caveats;
        }
        if checked(self.create_only) || checked(self.complete_if) {
            caveats.push(
                "exclusive create is checked immediately before the write: a concurrent write \
                 to the same path can be overwritten until the request completes or expires",
            );
        }
        if checked(self.replace_if) {
            caveats.push(
                "replace checks the version immediately before the write: a concurrent update \
                 can be lost until the request completes or expires",
            );
        }
        if checked(self.read_if) {
            caveats.push(
                "the version of a read is checked by the client against the response, \
                        not by the store",
            );
        }
        if checked(self.delete_if) {
            caveats.push(
                "delete checks the version immediately before the request: a concurrently \
                 written object can be deleted until the request completes or expires",
            );
        }
        if !self.write_id {
            caveats.push(
                "objects do not store a write ID: the result of an interrupted write or move is \
                 only detected by the next sync",
            );
        }
        match self.identity {
            IdentityKind::Unique => {}
            IdentityKind::Content => {
                caveats.push(
                    "versions are identified by content: writes of identical bytes \
                            appear as one version",
                );
            }
            IdentityKind::Weak => {
                caveats.push(
                    "versions cannot be distinguished: a read may mix an old and a new \
                           version",
                );
            }
        }
        caveats
    }
}

/// Formats the capability summary printed by `arustio fs list -v` and `mount --check`.
impl fmt::Display for Capabilities {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.max_write == 0 {
            return f.write_str("the store is read-only; a read never mixes versions");
        }
        f.write_str(if self.measured {
            "measured"
        } else {
            "assumed, not measured"
        })?;
        for (support, text) in [
            (Support::Atomic, "the store enforces conditions on"),
            (Support::Checked, "Arustio checks conditions just before"),
            (Support::No, "conditions are not supported on"),
        ] {
            let operations: Vec<&str> = self
                .conditions()
                .into_iter()
                .filter_map(|(name, level)| (level == support).then_some(name))
                .collect();
            if !operations.is_empty() {
                write!(f, "; {text} {}", operations.join(", "))?;
            }
        }
        f.write_str(if self.atomic_rename {
            "; renames are atomic in the store"
        } else {
            "; renames copy and delete objects"
        })?;
        if self.unquoted_if_match {
            f.write_str("; If-Match is sent without quotes")?;
        }
        if self.sorts_listings {
            f.write_str("; byte order is not confirmed, so each directory is listed separately")?;
        }
        if self.lists_deleted_prefixes {
            f.write_str("; deleted directories stay listed, so listings start recursively")?;
        }
        for caveat in self.caveats() {
            write!(f, "; {caveat}")?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn measured_capabilities_round_trip_through_a_mount() {
        let mut measured = Capabilities::full();
        measured.delete_if = Support::Checked;
        measured.measured = true;
        let restored = Capabilities::full().with_mount(&measured.to_mount());
        assert_eq!(restored, measured);
        let assumed = Capabilities::full().with_mount(&MountCapabilities::default());
        assert_eq!(assumed, Capabilities::full());
    }

    #[test]
    fn display_describes_the_race_window_of_an_ignored_delete_condition() {
        let mut caps = Capabilities::full();
        assert!(caps.caveats().is_empty());
        caps.delete_if = Support::Checked;
        assert!(
            caps.to_string()
                .contains("checks conditions just before delete;")
        );
        assert!(
            caps.to_string()
                .contains("deleted until the request completes or expires")
        );
    }
}
