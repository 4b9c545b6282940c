//! The versions of files in a `file://` store.
//!
//! An identity is `DEVICE-INODE-CTIME-MTIME-SIZE`, followed by [`HARD_LINK_SUFFIX`] if the file has
//! several names. Renaming or deleting one of those names changes the ctime that all of them show.

use super::ObjectVersion;

/// The end of the identity of a file that has hard links.
pub const HARD_LINK_SUFFIX: &str = "-linked";

impl ObjectVersion {
    /// Returns whether this is the version of a local file that has hard links.
    pub fn has_hard_links(&self) -> bool {
        self.identity.as_str().ends_with(HARD_LINK_SUFFIX)
    }

    /// Returns the parts of a local file's version that a rename keeps: the device, the inode, and
    /// the mtime with the size. Returns `None` for the version of any other object.
    pub fn without_ctime(&self) -> Option<[&str; 3]> {
        let identity = self.identity.as_str().trim_end_matches(HARD_LINK_SUFFIX);
        let (device, rest) = identity.split_once('-')?;
        let (inode, rest) = rest.split_once('-')?;
        let (ctime, rest) = rest.split_once('-')?;
        ctime.contains('.').then_some([device, inode, rest])
    }

    /// Returns whether both are versions of one local file, with the same mtime and size.
    pub fn is_same_local_file(&self, other: &Self) -> bool {
        self.without_ctime()
            .is_some_and(|parts| other.without_ctime() == Some(parts))
    }

    /// Returns whether this version is `recorded`, or differs from it only as it would after another
    /// hard link of the file was created, renamed or deleted.
    pub fn matches_despite_links(&self, recorded: &Self) -> bool {
        let has_links = self.has_hard_links() || recorded.has_hard_links();
        self == recorded || (has_links && self.is_same_local_file(recorded))
    }
}
