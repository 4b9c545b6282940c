//! The test's input files, and the model of the mount's expected contents.
//!
//! The input files are the sources of this workspace's dependencies in Cargo's registry. They exist
//! wherever this binary was built, and have realistic names and sizes. They are read in place and
//! never modified.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, ensure};
use sha2::{Digest as _, Sha256};

/// Limits the size of one input directory. A directory is skipped if it has more than `max_files /
/// MAX_DIR_SHARE_DIVISOR` files, where `max_files` is the file limit of the whole run.
const MAX_DIR_SHARE_DIVISOR: usize = 10;
/// The test steps that rename, delete or modify a directory use only directories with at least this
/// many files.
pub(crate) const MIN_FILES_PER_DIR: usize = 60;
/// Minimum number of large directories in the test input. The test steps that change the namespace
/// consume this many. The test deletes a file from one of the directories before using it.
const MIN_LARGE_DIRS: usize = 5;
const CHUNK_BYTES: usize = 1 << 20;

/// The size and SHA-256 of a file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct FileDigest {
    pub(crate) size: u64,
    hash: [u8; 32],
}

/// Computes a `FileDigest` incrementally.
#[derive(Debug, Default)]
pub(crate) struct FileHasher {
    size: u64,
    hash: Sha256,
}

impl FileHasher {
    pub(crate) fn update(&mut self, bytes: &[u8]) {
        self.size += bytes.len() as u64;
        self.hash.update(bytes);
    }

    pub(crate) fn finish(self) -> FileDigest {
        FileDigest {
            size: self.size,
            hash: self.hash.finalize().into(),
        }
    }
}

impl FileDigest {
    pub(crate) fn of(bytes: &[u8]) -> Self {
        let mut hasher = FileHasher::default();
        hasher.update(bytes);
        hasher.finish()
    }

    pub(crate) fn of_file(path: &Path) -> Result<Self> {
        use std::io::Read as _;
        let read = || -> std::io::Result<Self> {
            let mut file = fs::File::open(path)?;
            let mut hasher = FileHasher::default();
            let mut chunk = vec![0; CHUNK_BYTES];
            loop {
                let length = file.read(&mut chunk)?;
                if length == 0 {
                    return Ok(hasher.finish());
                }
                hasher.update(&chunk[..length]);
            }
        };
        read().with_context(|| path.display().to_string())
    }
}

/// A set of files: their digests, keyed by path relative to a root.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Tree(BTreeMap<String, FileDigest>);

impl Tree {
    pub(crate) fn len(&self) -> usize {
        self.0.len()
    }

    pub(crate) fn bytes(&self) -> u64 {
        self.0.values().map(|digest| digest.size).sum()
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = (&str, FileDigest)> {
        self.0.iter().map(|(path, digest)| (path.as_str(), *digest))
    }

    pub(crate) fn get(&self, path: &str) -> Option<FileDigest> {
        self.0.get(path).copied()
    }

    pub(crate) fn put(&mut self, path: impl Into<String>, digest: FileDigest) {
        self.0.insert(path.into(), digest);
    }

    pub(crate) fn remove(&mut self, path: &str) -> Option<FileDigest> {
        self.0.remove(path)
    }

    pub(crate) fn extend(&mut self, other: Self) {
        self.0.extend(other.0);
    }

    /// Returns every `interval`-th file, starting at index `first`.
    pub(crate) fn sample(&self, interval: usize, first: usize) -> Self {
        let chosen = self.0.iter().skip(first).step_by(interval);
        Self(
            chosen
                .map(|(path, digest)| (path.clone(), *digest))
                .collect(),
        )
    }

    /// Returns the files under `dir`, with their paths unchanged.
    pub(crate) fn under(&self, dir: &str) -> Self {
        let inside = format!("{dir}/");
        let inside = self.0.iter().filter(|(path, _)| path.starts_with(&inside));
        Self(
            inside
                .map(|(path, digest)| (path.clone(), *digest))
                .collect(),
        )
    }

    /// Removes and returns the files under `dir`.
    pub(crate) fn take(&mut self, dir: &str) -> Self {
        let taken = self.under(dir);
        self.0.retain(|path, _| !taken.0.contains_key(path));
        taken
    }

    /// Replaces the prefix `from` with `to` in every path, so `from/x` becomes `to/x`.
    pub(crate) fn with_prefix_replaced(self, from: &str, to: &str) -> Self {
        let renamed = self.0.into_iter().map(|(path, digest)| {
            let rest = path.strip_prefix(from).unwrap_or(&path);
            (format!("{to}{rest}"), digest)
        });
        Self(renamed.collect())
    }

    /// Checks that `found` equals this tree. On a mismatch, the error lists the first differences
    /// and refers to `found` by the label `what`.
    pub(crate) fn check(&self, found: &Self, what: &str) -> Result<()> {
        let missing = self.0.keys().filter(|path| !found.0.contains_key(*path));
        let unexpected = found.0.keys().filter(|path| !self.0.contains_key(*path));
        let differs = self.0.iter().filter(|(path, digest)| {
            let found = found.0.get(*path);
            found.is_some_and(|found| found != *digest)
        });
        let differences = [
            describe_paths("missing", missing),
            describe_paths("not expected", unexpected),
            describe_paths("different", differs.map(|(path, _)| path)),
        ];
        let differences: Vec<String> = differences.into_iter().flatten().collect();
        ensure!(
            differences.is_empty(),
            "{what} does not match the model: {}",
            differences.join("; ")
        );
        Ok(())
    }

    /// Builds a tree by hashing every file under the local directory `root`.
    pub(crate) fn from_dir(root: &Path) -> Result<Self> {
        let mut tree = Self::default();
        walk(root, &mut |path| {
            tree.put(relative(root, path)?, FileDigest::of_file(path)?);
            Ok(())
        })?;
        Ok(tree)
    }
}

fn describe_paths<'a>(what: &str, paths: impl Iterator<Item = &'a String>) -> Option<String> {
    let paths: Vec<&str> = paths.map(String::as_str).collect();
    let first: Vec<&str> = paths.iter().take(3).copied().collect();
    (!paths.is_empty()).then(|| format!("{} {what} ({})", paths.len(), first.join(", ")))
}

fn relative(root: &Path, path: &Path) -> Result<String> {
    let relative = path
        .strip_prefix(root)
        .context("the path is not under the root")?;
    let text = relative.to_str();
    let text = text.with_context(|| format!("{} is not UTF-8", path.display()))?;
    Ok(text.to_owned())
}

fn walk(dir: &Path, visit: &mut impl FnMut(&Path) -> Result<()>) -> Result<()> {
    let failed = || dir.display().to_string();
    for entry in fs::read_dir(dir).with_context(failed)? {
        let path = entry.with_context(failed)?.path();
        if path.is_dir() {
            walk(&path, visit)?
        } else {
            visit(&path)?
        }
    }
    Ok(())
}

/// The local directories chosen as test input.
#[derive(Debug)]
pub(crate) struct Sources {
    /// The directories to upload, sorted by name.
    pub(crate) dirs: Vec<PathBuf>,
    /// All files in those directories. Each path starts with the directory's name.
    pub(crate) tree: Tree,
}

impl Sources {
    /// Chooses subdirectories of `root` with at most `max_files` files in total. Fails if too few
    /// of them are large enough.
    pub(crate) fn choose(root: &Path, max_files: usize) -> Result<Self> {
        let mut dirs: Vec<PathBuf> = fs::read_dir(root)
            .with_context(|| root.display().to_string())?
            .filter_map(|entry| Some(entry.ok()?.path()))
            .filter(|path| path.is_dir())
            .collect();
        dirs.sort();
        let mut chosen = Self {
            dirs: Vec::new(),
            tree: Tree::default(),
        };
        let mut large = 0;
        for dir in dirs {
            let subtree = Tree::from_dir(&dir)?;
            let remaining = max_files - chosen.tree.len();
            if subtree.len() > remaining.min(max_files / MAX_DIR_SHARE_DIVISOR) {
                continue;
            }
            large += usize::from(subtree.len() > MIN_FILES_PER_DIR);
            let name = relative(root, &dir)?;
            chosen
                .tree
                .extend(subtree.with_prefix_replaced("", &format!("{name}/")));
            chosen.dirs.push(dir);
        }
        ensure!(
            large >= MIN_LARGE_DIRS,
            "{} has {large} directories with {} to {} files, but {MIN_LARGE_DIRS} are needed; \
             choose another directory with --tree",
            root.display(),
            MIN_FILES_PER_DIR + 1,
            max_files / MAX_DIR_SHARE_DIVISOR
        );
        Ok(chosen)
    }
}

/// Returns the source directory of the Cargo registry that has the most packages.
pub(crate) fn cargo_sources() -> Result<PathBuf> {
    let home = std::env::var_os("CARGO_HOME").map(PathBuf::from);
    let home = home.or_else(|| Some(PathBuf::from(std::env::var_os("HOME")?).join(".cargo")));
    let sources = home.context("neither CARGO_HOME nor HOME is set")?;
    let sources = sources.join("registry").join("src");
    let registries = fs::read_dir(&sources).into_iter().flatten();
    let registries = registries.filter_map(|entry| Some(entry.ok()?.path()));
    let largest = registries.max_by_key(|path| fs::read_dir(path).map_or(0, Iterator::count));
    largest.with_context(|| {
        format!(
            "there are no package sources in {}; run `cargo fetch`, or use --tree to choose a \
             directory with subdirectories of files",
            sources.display()
        )
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn tree(paths: &[&str]) -> Tree {
        let mut tree = Tree::default();
        for path in paths {
            tree.put(*path, FileDigest::of(path.as_bytes()));
        }
        tree
    }

    #[test]
    fn directories_can_be_taken_out_and_renamed() {
        let mut all = tree(&["a/x", "a/b/y", "ab/z"]);
        let renamed = all.take("a").with_prefix_replaced("a", "c");
        assert_eq!(all, tree(&["ab/z"]));
        let names: Vec<&str> = renamed.iter().map(|(path, _)| path).collect();
        assert_eq!(names, ["c/b/y", "c/x"]);
    }

    #[test]
    fn check_reports_missing_unexpected_and_different_files() {
        let mut found = tree(&["a", "b", "new"]);
        found.put("b", FileDigest::of(b"other"));
        let error = tree(&["a", "b", "c"]).check(&found, "it").unwrap_err();
        let error = error.to_string();
        for word in ["1 missing (c)", "1 not expected (new)", "1 different (b)"] {
            assert!(error.contains(word), "{error}");
        }
        tree(&["a"]).check(&tree(&["a"]), "it").unwrap();
    }

    #[test]
    fn choose_skips_directories_that_would_dominate_the_tree() {
        let root = tempfile::tempdir().unwrap();
        let create_dir = |name: &str, files: usize| {
            let dir = root.path().join(name);
            fs::create_dir(&dir).unwrap();
            for file in 0..files {
                fs::write(dir.join(file.to_string()), "x").unwrap();
            }
        };
        create_dir("big", 300);
        for name in ["five", "four", "one", "two"] {
            create_dir(name, 90);
        }
        let error = Sources::choose(root.path(), 1000).unwrap_err().to_string();
        assert!(
            error.contains("4 directories with 61 to 100 files"),
            "{error}"
        );
        create_dir("three", 90);
        let chosen = Sources::choose(root.path(), 1000).unwrap();
        assert_eq!((chosen.tree.len(), chosen.dirs.len()), (450, 5));
        assert!(chosen.tree.get("two/0").is_some());
        let all = Sources::choose(root.path(), 3000).unwrap();
        assert_eq!(all.tree.len(), 750);
    }
}
