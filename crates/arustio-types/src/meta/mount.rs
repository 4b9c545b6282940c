//! Mounts, which attach a store to a path in the namespace, and write types.

use std::collections::BTreeMap;
use std::str::FromStr;

use crate::id::{EffectId, InodeId, MountId};
use crate::meta::credential::Credential;
use crate::path::FsPath;

/// Where written data goes: to the store only, or to the cache as well. This is the `write.type`
/// setting.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Default, derive_more::Display)]
#[display("{}", self.name())]
pub enum WriteType {
    /// Writes to the store only.
    Through,
    /// Writes to the store, and also to the block nodes on a best-effort basis.
    #[default]
    CacheThrough,
    /// Writes like `CacheThrough`, and lets FUSE mounts and the CLI return from a rename before its
    /// objects have moved. It is only for paths that no other program writes.
    AsyncThrough,
}

impl WriteType {
    /// All write types.
    pub const ALL: [Self; 3] = [Self::Through, Self::CacheThrough, Self::AsyncThrough];

    /// Returns the name that is used in settings, such as `CACHE_THROUGH`.
    pub fn name(self) -> &'static str {
        match self {
            Self::Through => "THROUGH",
            Self::CacheThrough => "CACHE_THROUGH",
            Self::AsyncThrough => "ASYNC_THROUGH",
        }
    }
}

impl FromStr for WriteType {
    type Err = UnknownWriteType;
    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let normalized = text.trim().to_ascii_uppercase().replace('-', "_");
        Self::ALL
            .into_iter()
            .find(|t| t.name() == normalized)
            .ok_or(UnknownWriteType)
    }
}

/// The error returned when a string is not the name of a [`WriteType`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("expected THROUGH, CACHE_THROUGH or ASYNC_THROUGH")]
pub struct UnknownWriteType;

/// The definition of a mount: its path, its store and how to access that store.
#[derive(Debug, Clone, PartialEq)]
pub struct MountSpec {
    /// The mount point in the namespace.
    pub path: FsPath,
    /// The store's canonical URI, such as `s3://bucket/prefix`. It contains no secrets.
    pub uri: String,
    /// The store's non-secret options, in canonical form.
    pub options: BTreeMap<String, String>,
    /// The credential for the store, which holds the secret options.
    pub credential: Credential,
    /// Whether all changes under the mount are rejected.
    pub readonly: bool,
    /// The conditional requests and other features that the store supports.
    pub capabilities: MountCapabilities,
    /// The host that a `file://` store is on, or the process that a `mem://` store is in. `None`
    /// for other stores, and for a `file://` store on a shared file system.
    pub bound_to: Option<String>,
}

impl MountSpec {
    /// The mount options that change only how a store is accessed, and cannot select a different
    /// store.
    ///
    /// After a change to any other option, the same key could refer to different data. For example,
    /// `profile` is not in this list, because a profile also selects a region.
    pub const ACCESS_ONLY_OPTIONS: [&str; 19] = [
        "allow_http",
        "anonymous",
        Self::AUDIT_OPTION,
        "ca_bundle",
        "conditional_put",
        "parallel_uploads",
        "path_style",
        "probe",
        "request_payer",
        "role_arn",
        "share_container",
        "share_credentials",
        "sse",
        "sse_kms_key_id",
        "storage_class",
        "sts_endpoint",
        "sts_role_arn",
        "user_project",
        "web_identity_token_file",
    ];

    /// The mount option that is `true` for an Azure account with a hierarchical namespace.
    pub const HIERARCHY_OPTION: &str = "hierarchical_namespace";

    /// The mount option that pins a versioned store to one commit.
    pub const COMMIT_OPTION: &str = "commit";

    /// The mount option that is `true` if the audit log records reads.
    pub const AUDIT_OPTION: &str = "audit_opens";

    /// Returns whether the audit log records the files that are opened for reading.
    pub fn audits_opens(&self) -> bool {
        let value = self.options.get(Self::AUDIT_OPTION);
        value.is_some_and(|value| value == "true")
    }

    /// Returns whether the mount is pinned to a commit. Its metadata then never expires, and it has
    /// neither symbolic links nor headers.
    pub fn is_immutable(&self) -> bool {
        self.options.contains_key(Self::COMMIT_OPTION)
    }

    /// Returns whether the store has real directories instead of key prefixes. They exist
    /// independently of their contents, and can be deleted only when they are empty.
    pub fn has_real_directories(&self) -> bool {
        let hierarchy = self.options.get(Self::HIERARCHY_OPTION);
        self.uri.starts_with("file:") || hierarchy.is_some_and(|value| value == "true")
    }

    /// Returns whether the store's files and directories have permission bits.
    pub fn has_modes(&self) -> bool {
        self.uri.starts_with("file:")
    }

    /// Returns whether this mount and `other` can be used from the same host or process. Only then
    /// can equal URIs refer to the same data.
    pub fn shares_host_with(&self, other: &Self) -> bool {
        self.bound_to.is_none() || other.bound_to.is_none() || self.bound_to == other.bound_to
    }

    /// Returns the longest key in bytes that the store accepts under this mount's prefix, or `None`
    /// if it accepts every path.
    pub fn max_key_len(&self) -> Option<usize> {
        // Azure counts characters instead of bytes, so it accepts at least these keys.
        const MAX_KEY_BYTES: usize = 1_024;
        let mut schemes = ["s3://", "az://", "gs://"].into_iter();
        let location = schemes.find_map(|scheme| self.uri.strip_prefix(scheme))?;
        let prefix = location.split_once('/');
        let len = prefix.map_or(0, |(_, prefix)| prefix.len());
        // A slash separates a prefix from the key.
        Some(MAX_KEY_BYTES.saturating_sub(len + usize::from(len > 0)))
    }

    /// Checks the length of an object key, in bytes and without the mount's prefix.
    ///
    /// # Errors
    /// Fails with `InvalidPath` for `path` if the store would reject the key.
    pub fn check_key_len(&self, path: &FsPath, len: usize) -> Result<(), super::Rejection> {
        let Some(max) = self.max_key_len().filter(|max| len > *max) else {
            return Ok(());
        };
        let message = format!(
            "an object key would have {len} bytes, but the store allows {max}; use shorter names"
        );
        let kind = crate::ErrorKind::InvalidPath;
        Err(super::Rejection::on(kind, path, message))
    }

    /// Returns `true` if `other`, a new definition of this mount, refers to the same data as
    /// `self`. Credentials are not compared, because they do not affect an object's content.
    pub fn refers_to_same_data(&self, other: &Self) -> bool {
        let locating_options = |spec: &Self| -> Vec<(String, String)> {
            let options = spec.options.clone().into_iter();
            let selects_store =
                |(key, _): &(String, String)| !Self::ACCESS_ONLY_OPTIONS.contains(&key.as_str());
            options.filter(selects_store).collect()
        };
        self.uri == other.uri
            && self.bound_to == other.bound_to
            && locating_options(self) == locating_options(other)
    }
}

/// An entry in the mount table.
#[derive(Debug, Clone, PartialEq)]
pub struct MountEntry {
    /// The mount's ID. Mounting again at the same path assigns a new one.
    pub id: MountId,
    /// A counter that increases whenever the mount is updated in a way that could point it at
    /// different data (see [`MountSpec::refers_to_same_data`]).
    pub generation: u32,
    /// The inode of the mount point.
    pub root: InodeId,
    /// The highest ID of a rename effect in this mount that an operator has undone, or 0. A client
    /// cannot otherwise distinguish an undone move from a finished one.
    pub last_undone_move: EffectId,
    /// The mount's definition, with the credential either encrypted or omitted.
    pub spec: MountSpec,
}

/// The features that a store supports. Support for a precondition is tested by sending it with a
/// true and with a false value.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct MountCapabilities {
    /// Whether the store honors `If-None-Match: *` on a single PUT.
    pub create_only: bool,
    /// Whether the store honors `If-Match` on a single PUT.
    pub replace_if: bool,
    /// Whether the store honors preconditions when completing a multipart upload.
    pub complete_if: bool,
    /// Whether the store honors `If-Match` on GET.
    pub read_if: bool,
    /// Whether the store honors a precondition on the source of a COPY.
    pub copy_source_if: bool,
    /// Whether the store honors a precondition on the destination of a COPY.
    pub copy_dest_if: bool,
    /// Whether the store honors `If-Match` on DELETE.
    pub delete_if: bool,
    /// Whether the store denied a delete with the credentials that probed it.
    pub delete_denied: bool,
    /// Whether clients sort listings, because the store is not known to list in byte order.
    pub sorts_listings: bool,
    /// Whether the `If-Match` header of a mutation must have the ETag without its quotes.
    pub unquoted_if_match: bool,
    /// Whether a listing with a delimiter has the prefixes of deleted objects.
    pub lists_deleted_prefixes: bool,
    /// Whether the ETag of an S3 part is its MD5.
    pub md5_part_etags: bool,
    /// Whether a streamed S3 part is followed by its checksum.
    pub trailing_checksums: bool,
    /// Whether an S3 store rejects an object or a part with a wrong CRC32C header.
    pub verifies_crc32c: bool,
    /// The restrictions to report to the user who mounts the store. Empty if there are none.
    pub warning: String,
    /// Whether these values come from probing the store. Otherwise they are the known values for
    /// this type of store.
    pub probed: bool,
    /// A one-line, human-readable summary of the store's capabilities. It also describes each race
    /// that remains possible because the store does not enforce a precondition.
    pub line: String,
}
