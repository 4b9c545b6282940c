//! The names that a local store reserves for its own files.

/// The directory in the store's root that holds the staging directories. Listings hide it.
pub(super) const STAGING_ROOT: &str = ".arustio-tmp";
/// The start of the name that a new file briefly has in its directory, if the file system has no
/// unnamed files. Listings hide such names.
pub(super) const TRANSIENT_PREFIX: &str = ".arustio-new-";
