//! The version of the RocksDB library that this process links.
//!
//! A build can link a prebuilt library instead of the bundled source, so the version of the
//! `rocksdb` crate does not identify it. The C API has no function that returns the version, but
//! the library writes it into the `OPTIONS` file of every database that it opens.

use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::sync::OnceLock;
use std::{fs, io};

use rocksdb::{DB, Options};
use tempfile::TempDir;

use crate::error::EngineError;

/// A release of RocksDB.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, derive_more::Display)]
#[display("{major}.{minor}.{patch}")]
pub struct RocksVersion {
    major: u32,
    minor: u32,
    patch: u32,
}

impl RocksVersion {
    /// The first release without the known bugs in checkpoints, flushes, compactions and manifest
    /// writes that can lose data after a disk error or a power failure.
    const FIRST_FIXED: Self = Self {
        major: 9,
        minor: 5,
        patch: 0,
    };

    /// Returns the version of the linked library. Blocks while it creates an empty database in
    /// `/dev/shm`, which is writable even in a read-only container, or else in the temporary
    /// directory.
    ///
    /// # Errors
    /// Fails if neither directory is writable.
    pub fn linked() -> io::Result<Self> {
        Self::probe(Path::new("/dev/shm")).or_else(|_| Self::probe(&std::env::temp_dir()))
    }

    /// Fails if the linked library has known bugs that can lose data. Only the first successful call
    /// does I/O, which may use the directory `scratch`.
    pub(super) fn check_linked(scratch: &Path) -> Result<(), EngineError> {
        static LINKED: OnceLock<RocksVersion> = OnceLock::new();
        if let Some(version) = LINKED.get() {
            return version.check();
        }
        let probed = Self::linked().or_else(|_| Self::probe(scratch));
        let version = probed.map_err(|source| EngineError::Io {
            action: "create a database",
            path: scratch.to_owned(),
            source,
        })?;
        LINKED.get_or_init(|| version).check()
    }

    fn check(self) -> Result<(), EngineError> {
        if self >= Self::FIRST_FIXED {
            return Ok(());
        }
        let version = self.to_string();
        Err(EngineError::OutdatedLibrary { version })
    }

    fn probe(parent: &Path) -> io::Result<Self> {
        let dir = private_dir(parent)?;
        let mut options = Options::default();
        options.create_if_missing(true);
        // RocksDB preallocates its files according to these sizes.
        options.set_write_buffer_size(64 << 10);
        options.set_manifest_preallocation_size(0);
        drop(DB::open(&options, dir.path()).map_err(io::Error::other)?);
        for entry in fs::read_dir(dir.path())? {
            let entry = entry?;
            if entry.file_name().to_string_lossy().starts_with("OPTIONS-")
                && let Some(version) = Self::from_options_file(&fs::read_to_string(entry.path())?)
            {
                return Ok(version);
            }
        }
        Err(io::Error::other("RocksDB did not record its version"))
    }

    fn from_options_file(text: &str) -> Option<Self> {
        let mut lines = text.lines();
        let version = lines.find_map(|line| line.trim().strip_prefix("rocksdb_version="))?;
        let mut numbers = version.split('.').map(|number| number.parse().ok());
        Some(Self {
            major: numbers.next()??,
            minor: numbers.next()??,
            patch: numbers.next()??,
        })
    }
}

/// Creates a temporary directory that no other user can write to, whatever the umask. RocksDB
/// follows symbolic links when it creates its files, so a planted link would overwrite its target.
fn private_dir(parent: &Path) -> io::Result<TempDir> {
    let owner_only = fs::Permissions::from_mode(0o700);
    tempfile::Builder::new()
        .permissions(owner_only)
        .tempdir_in(parent)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn other_users_cannot_plant_links_in_the_directory_of_the_probe() {
        let dir = private_dir(&std::env::temp_dir()).unwrap();
        let mode = dir.path().metadata().unwrap().permissions().mode();
        assert_eq!(mode & 0o077, 0, "{mode:o}");
    }

    fn parse(version: &str) -> Option<RocksVersion> {
        RocksVersion::from_options_file(&format!("[Version]\n  rocksdb_version={version}\n"))
    }

    #[test]
    fn only_releases_before_9_5_are_rejected() {
        for (text, is_outdated) in [
            ("7.8.3", true),
            ("8.11.4", true),
            ("9.4.1", true),
            ("9.5.0", false),
            ("9.10.0", false),
            ("10.4.2", false),
        ] {
            let version = parse(text).unwrap();
            assert_eq!(version.to_string(), text);
            assert_eq!(version.check().is_err(), is_outdated, "{text}");
        }
    }

    #[test]
    fn a_malformed_version_is_rejected() {
        assert_eq!(["", "9.5", "9.x.0"].map(parse), [None; 3]);
    }

    #[test]
    fn the_linked_library_reports_its_version_and_leaves_no_files() {
        let dir = tempfile::tempdir().unwrap();
        let version = RocksVersion::probe(dir.path()).unwrap();
        version.check().unwrap();
        assert_eq!(RocksVersion::linked().unwrap(), version);
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 0);
    }
}
