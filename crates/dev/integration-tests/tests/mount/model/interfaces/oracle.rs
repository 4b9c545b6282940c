//! The files that must exist, and the versions of them that a read may return.

use std::collections::{BTreeMap, BTreeSet};

use super::Checked;

/// What the completed operations have stored.
#[derive(Debug, Default)]
pub(super) struct Oracle {
    files: BTreeMap<String, Versions>,
    /// The paths that the bucket writer has ever replaced, or created where a file had been.
    replaced: BTreeSet<String>,
    /// The paths that have ever had a file.
    used: BTreeSet<String>,
}

#[derive(Debug)]
struct Versions {
    current: Vec<u8>,
    /// The versions that the bucket writer has replaced since the last sync.
    stale: Vec<Vec<u8>>,
}

impl Oracle {
    pub(super) fn contents(&self, path: &str) -> Option<&[u8]> {
        self.files.get(path).map(|file| &*file.current)
    }

    pub(super) fn files_under(&self, dir: &str) -> Vec<String> {
        let prefix = format!("{dir}/");
        let paths = self.files.keys().filter(|path| path.starts_with(&prefix));
        paths.cloned().collect()
    }

    /// Returns whether the namespace may have an earlier version of `path` than the bucket.
    pub(super) fn is_stale(&self, path: &str) -> bool {
        (self.files.get(path)).is_some_and(|file| !file.stale.is_empty())
    }

    /// Returns whether a client may have read a version of `path` that the bucket writer replaced.
    pub(super) fn was_replaced(&self, path: &str) -> bool {
        self.replaced.contains(path)
    }

    /// Records a write that the namespace knows about.
    pub(super) fn write(&mut self, path: &str, current: Vec<u8>) {
        self.used.insert(path.to_owned());
        let stale = Vec::new();
        self.files
            .insert(path.to_owned(), Versions { current, stale });
    }

    /// Records that the bucket writer has replaced the file `path`.
    pub(super) fn replace_directly(&mut self, path: &str, contents: Vec<u8>) {
        let file = self.files.get_mut(path).unwrap();
        file.stale
            .push(std::mem::replace(&mut file.current, contents));
    }

    /// Records that the bucket writer writes `path`. For a client that has read an earlier file there,
    /// that is a replacement even if the file was deleted in between.
    pub(super) fn record_direct_write(&mut self, path: &str) {
        if self.used.contains(path) {
            self.replaced.insert(path.to_owned());
        }
    }

    pub(super) fn delete(&mut self, path: &str) {
        self.files.remove(path);
    }

    /// Records the rename of a file or directory, which always moves the current versions.
    pub(super) fn rename(&mut self, from: &str, to: &str) {
        for path in self.files_under(from).into_iter().chain([from.to_owned()]) {
            // The protection after a stale read follows a renamed file.
            if self.was_replaced(&path) {
                self.replaced.insert(path.replacen(from, to, 1));
            }
            // The file may come from the bucket writer, and take a name that a client has read.
            if from != to {
                self.record_direct_write(&path.replacen(from, to, 1));
            }
            if let Some(file) = self.files.remove(&path) {
                self.write(&path.replacen(from, to, 1), file.current);
            }
        }
    }

    /// Records a sync of a file or tree.
    pub(super) fn sync(&mut self, path: &str) {
        self.rename(path, path);
    }

    /// Checks that a read has returned one whole version of `path` that is not known to be outdated.
    pub(super) fn check_read(&self, path: &str, bytes: &[u8]) -> Checked {
        let file = &self.files[path];
        if file.current == bytes || file.stale.iter().any(|stale| stale == bytes) {
            return Ok(());
        }
        let stale: Vec<_> = file.stale.iter().map(|it| describe(Some(it))).collect();
        Err(format!(
            "wrong read of {path}: got {}, expected {} or one of {stale:?}",
            describe(Some(bytes)),
            describe(Some(&file.current))
        ))
    }

    /// Checks that `object`, which the bucket has at `path`, is the current version.
    pub(super) fn check_object(&self, path: &str, object: Option<&[u8]>) -> Checked {
        let expected = self.contents(path);
        if object == expected {
            return Ok(());
        }
        Err(format!(
            "wrong object at {path}: the bucket has {}, expected {}",
            describe(object),
            describe(expected)
        ))
    }

    /// Checks that a listing has exactly the current files and their sizes.
    pub(super) fn check_sizes(&self, listed: &BTreeMap<String, u64>) -> Checked {
        let sizes = self.files.iter();
        let expected: BTreeMap<_, _> = sizes
            .map(|(path, file)| (path.clone(), file.current.len() as u64))
            .collect();
        if *listed == expected {
            return Ok(());
        }
        Err(format!("wrong listing {listed:?}, expected {expected:?}"))
    }
}

/// Returns the length and checksum of `bytes`, for messages.
pub(super) fn describe(bytes: Option<&[u8]>) -> String {
    match bytes {
        Some(bytes) => format!("{} bytes ({:08x})", bytes.len(), crc32c::crc32c(bytes)),
        None => "nothing".to_owned(),
    }
}

#[test]
fn the_oracle_rejects_mixed_short_outdated_and_missing_data() {
    let mut oracle = Oracle::default();
    oracle.write("d/f", b"aaaa".to_vec());
    oracle.replace_directly("d/f", b"bbbbbb".to_vec());
    for (read, is_valid) in [
        ("aaaa", true),
        ("bbbbbb", true),
        ("bbbb", false),
        ("aabbbb", false),
    ] {
        let checked = oracle.check_read("d/f", read.as_bytes());
        assert_eq!(checked.is_ok(), is_valid, "{read}");
    }
    oracle.rename("d", "e");
    assert!(oracle.check_read("e/f", b"aaaa").is_err());
    assert!(oracle.check_object("e/f", Some(b"bbbbbb")).is_ok());
    assert!(oracle.check_object("e/f", Some(b"aaaa")).is_err());
    assert!(oracle.check_object("e/f", None).is_err());
    assert!(oracle.check_object("d/f", Some(b"bbbbbb")).is_err());
}
