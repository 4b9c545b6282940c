//! Complete copies of a directory tree or a bucket, for comparing final states.

use std::collections::BTreeMap;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::{fs, io};

use crate::fixture::Cluster;

#[derive(Clone, Debug, PartialEq, Eq)]
enum Entry {
    Directory,
    Symlink(String),
    /// A regular file with its content and mode. The mode is `None` in a bucket, which stores none.
    File(Vec<u8>, Option<u32>),
}

/// Every entry of a tree, by relative path.
#[derive(Clone, Debug, Default)]
pub(super) struct Snapshot(BTreeMap<String, Entry>);

impl Snapshot {
    pub(super) fn of_directory(root: &Path) -> Result<Self, String> {
        let mut snapshot = Self::default();
        let result = snapshot.walk(root, "");
        result.map_err(|error| format!("cannot read {}: {error}", root.display()))?;
        Ok(snapshot)
    }

    fn walk(&mut self, dir: &Path, prefix: &str) -> io::Result<()> {
        for entry in fs::read_dir(dir)? {
            let entry = entry?;
            let path = entry.path();
            let metadata = entry.metadata()?;
            let name = format!("{prefix}{}", entry.file_name().display());
            let entry = if metadata.is_dir() {
                self.walk(&path, &format!("{name}/"))?;
                Entry::Directory
            } else if metadata.is_symlink() {
                Entry::Symlink(fs::read_link(path)?.display().to_string())
            } else {
                Entry::File(fs::read(path)?, Some(metadata.mode() & 0o777))
            };
            self.0.insert(name, entry);
        }
        Ok(())
    }

    pub(super) fn of_bucket(cluster: &Cluster) -> Self {
        let mut entries = BTreeMap::new();
        for key in cluster.keys("") {
            for (slash, _) in key.match_indices('/') {
                entries.insert(key[..slash].to_owned(), Entry::Directory);
            }
            if !key.ends_with('/') {
                let bytes = cluster.get(&key).unwrap().to_vec();
                entries.insert(key, Entry::File(bytes, None));
            }
        }
        Self(entries)
    }

    /// Returns the tree as a bucket stores it: without modes, and with symlinks as objects.
    pub(super) fn into_objects(mut self) -> Self {
        for entry in self.0.values_mut() {
            match entry {
                Entry::Directory => {}
                Entry::Symlink(target) => *entry = Entry::File(target.clone().into_bytes(), None),
                Entry::File(_, mode) => *mode = None,
            }
        }
        self
    }

    /// Returns the first difference from `expected` as an error. `label` names this snapshot.
    pub(super) fn check(&self, label: &str, expected: &Self) -> Result<(), String> {
        for path in self.0.keys().chain(expected.0.keys()) {
            let found = self.0.get(path);
            let wanted = expected.0.get(path);
            if found != wanted {
                let found = describe(found);
                let wanted = describe(wanted);
                return Err(format!("{path} in {label} is {found}, expected {wanted}"));
            }
        }
        Ok(())
    }
}

fn describe(entry: Option<&Entry>) -> String {
    match entry {
        None => "missing".to_owned(),
        Some(Entry::File(bytes, None)) => summarize(bytes),
        Some(Entry::File(bytes, Some(mode))) => format!("{} with mode {mode:o}", summarize(bytes)),
        Some(other) => format!("{other:?}"),
    }
}

/// Returns the length, checksum and first bytes of `bytes`.
pub(super) fn summarize(bytes: &[u8]) -> String {
    let head = bytes[..bytes.len().min(24)].escape_ascii();
    let checksum = crc32c::crc32c(bytes);
    format!("{} bytes (crc {checksum:08x}) \"{head}\"", bytes.len())
}

#[test]
fn snapshots_detect_every_kind_of_difference() {
    let changes: [fn(&Path) -> io::Result<()>; 5] = [
        |dir| fs::write(dir.join("d/f"), "dat4"),
        |dir| fs::remove_file(dir.join("d/f")),
        |dir| fs::create_dir(dir.join("extra")),
        |dir| fs::rename(dir.join("d/f"), dir.join("f")),
        |dir| Ok(rustix::fs::chmod(dir.join("d/f"), 0o700.into())?),
    ];
    for change in changes {
        let dir = tempfile::tempdir().unwrap();
        fs::create_dir(dir.path().join("d")).unwrap();
        fs::write(dir.path().join("d/f"), "data").unwrap();
        let snapshot = || Snapshot::of_directory(dir.path()).unwrap();
        let before = snapshot();
        snapshot().check("the copy", &before).unwrap();
        change(dir.path()).unwrap();
        snapshot().check("the copy", &before).unwrap_err();
    }
}
