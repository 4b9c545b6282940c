//! Walks a local directory tree in the same order as a recursive listing of the namespace.
//!
//! Symbolic links are either returned or followed; if they are followed, a link cycle is an error.
//! An entry that cannot be read yields an error and the walk continues. Only a bounded batch of
//! names per directory is buffered ([`SmallestItems`]), so wide and deep trees do not exhaust
//! memory.

use std::ffi::OsStr;
use std::fs::{Metadata, read_dir};
use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use arustio_client::{FsError, Result};
use arustio_types::ErrorKind;
use arustio_ufs::local::smallest::SmallestItems;
use rustix::fs::{AtFlags, CWD};

use super::root::mount_id;
use super::{link_target, local_error, not_utf8};
use crate::entry::{Scope, TreeEntry, TreeKind};
use crate::pattern::Filter;

/// A depth-first iterator over the entries below a local directory.
#[derive(Debug)]
pub(super) struct LocalWalk {
    top: PathBuf,
    scope: Scope,
    filter: Filter,
    /// The stack of directories being walked, with the innermost last.
    open: Vec<OpenDir>,
    /// Creates the buffer for a directory's next batch of names, given the number of names that are
    /// already buffered in all open directories.
    new_batch: fn(usize) -> SmallestItems<Box<OsStr>>,
}

/// A directory that is being walked.
#[derive(Debug)]
struct OpenDir {
    path: PathBuf,
    /// The device and inode numbers, which are used to detect link cycles.
    id: Option<(u64, u64)>,
    /// The ID of the operating system mount that contains the directory.
    mount: Option<u64>,
    /// The current batch of names, in reverse order so that `pop` returns the next one.
    names: Vec<Box<OsStr>>,
    unread: Unread,
}

/// The part of a directory that has not been read yet.
#[derive(Debug)]
enum Unread {
    All,
    /// The unread part of the directory consists of the names that sort after this one.
    After(Box<OsStr>),
    Nothing,
}

impl LocalWalk {
    pub(super) fn new(top: PathBuf, scope: Scope) -> Self {
        let id = std::fs::metadata(&top).ok().as_ref().map(id);
        let mount = mount_id(CWD, &top, AtFlags::empty()).ok();
        Self {
            open: vec![OpenDir::new(top.clone(), id, mount)],
            top,
            scope,
            filter: Filter::default(),
            new_batch: SmallestItems::for_nested_directory,
        }
    }

    /// Makes the walk skip the contents of directories in which `filter` cannot select any file.
    pub(super) fn with_filter(self, filter: Filter) -> Self {
        Self { filter, ..self }
    }

    /// Returns whether the filter excludes the unreadable entry at `path`. Unless the entry is
    /// known to be a regular file, the filter must exclude it both as a file and as a directory.
    fn is_excluded(&self, path: &Path) -> bool {
        let relative = path.strip_prefix(&self.top).unwrap_or(path);
        let relative = relative.to_string_lossy();
        let is_file = || std::fs::symlink_metadata(path).is_ok_and(|metadata| metadata.is_file());
        !self.filter.selects(&relative) && (self.filter.prunes(&relative) || is_file())
    }

    /// Returns the entry at `path`. If it is a directory to descend into, also pushes it onto the
    /// stack.
    fn visit(&mut self, path: PathBuf) -> Result<TreeEntry> {
        let to_error = |error: io::Error| local_error("copy", &path, &error);
        let mut metadata = std::fs::symlink_metadata(&path).map_err(to_error)?;
        let relative = path.strip_prefix(&self.top).unwrap_or(&path);
        let relative = relative.to_str().ok_or_else(|| not_utf8(&path))?;
        let follows = metadata.is_symlink() && self.scope == Scope::All;
        if follows {
            metadata = std::fs::metadata(&path).map_err(to_error)?;
        }
        let mut entry = TreeEntry::from_metadata(relative.to_owned(), &metadata);
        entry.followed_link = follows;
        if metadata.is_symlink() {
            entry.target = Some(link_target(&path)?);
        }
        let reject = |kind, message: String| {
            let error = FsError::new(kind, message).during("copy");
            Err(error.at_text(&path.to_string_lossy()))
        };
        let mut mount = None;
        if entry.kind == TreeKind::Directory {
            let flags = if follows {
                AtFlags::empty()
            } else {
                AtFlags::SYMLINK_NOFOLLOW
            };
            mount = Some(mount_id(CWD, &path, flags).map_err(to_error)?);
            entry.mount_point = self.open.last().is_some_and(|parent| parent.mount != mount);
        }
        let leaves_scope = entry.mount_point && self.scope == Scope::SameMount;
        match entry.kind {
            TreeKind::File => {}
            TreeKind::Directory if leaves_scope || self.filter.prunes(&entry.path) => {}
            TreeKind::Stream if !self.filter.selects(&entry.path) => {}
            TreeKind::Stream => {
                let message = "it is a pipe, a socket or a device; exclude it from a mirror, or \
                               copy it separately to read from it";
                return reject(ErrorKind::Unsupported, message.to_owned());
            }
            TreeKind::Directory => {
                let id = Some(id(&metadata));
                if let Some(ancestor) = self.open.iter().find(|open| open.id == id) {
                    let ancestor = ancestor.path.display();
                    let message = format!(
                        "the symbolic link forms a cycle: it points to its ancestor {ancestor}"
                    );
                    return reject(ErrorKind::InvalidArgument, message);
                }
                self.open.push(OpenDir::new(path, id, mount));
            }
        }
        Ok(entry)
    }
}

impl Iterator for LocalWalk {
    type Item = Result<TreeEntry>;

    fn next(&mut self) -> Option<Self::Item> {
        loop {
            let buffered = self.open.iter().map(|open| open.names.len()).sum();
            let dir = self.open.last_mut()?;
            if let Some(name) = dir.names.pop() {
                let path = dir.path.join(&*name);
                match self.visit(path.clone()) {
                    Err(_) if self.is_excluded(&path) => continue,
                    entry => return Some(entry),
                }
            }
            let read = match &dir.unread {
                Unread::Nothing => {
                    self.open.pop();
                    continue;
                }
                Unread::All => dir.read(None, (self.new_batch)(buffered)),
                Unread::After(last) => dir.read(Some(last), (self.new_batch)(buffered)),
            };
            match read {
                Ok((names, unread)) => (dir.names, dir.unread) = (names, unread),
                Err(error) => {
                    let error = local_error("copy", &dir.path, &error);
                    dir.unread = Unread::Nothing;
                    return Some(Err(error));
                }
            }
        }
    }
}

impl OpenDir {
    fn new(path: PathBuf, id: Option<(u64, u64)>, mount: Option<u64>) -> Self {
        Self {
            path,
            id,
            mount,
            names: Vec::new(),
            unread: Unread::All,
        }
    }

    /// Reads the next batch of names that sort after `after`. Returns them in reverse order, along
    /// with the part of the directory that remains unread.
    fn read(
        &self,
        after: Option<&OsStr>,
        mut batch: SmallestItems<Box<OsStr>>,
    ) -> io::Result<(Vec<Box<OsStr>>, Unread)> {
        for entry in read_dir(&self.path)? {
            let name = entry?.file_name();
            if after.is_none_or(|after| *name > *after) {
                batch.push(name.into());
            }
        }
        let (names, is_complete) = batch.into_stack();
        let last = names.first().filter(|_| !is_complete).cloned();
        Ok((names, last.map_or(Unread::Nothing, Unread::After)))
    }
}

fn id(metadata: &Metadata) -> (u64, u64) {
    (metadata.dev(), metadata.ino())
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use super::*;

    fn create_files(top: &Path, names: &[&str]) {
        for name in names {
            std::fs::create_dir_all(top.join(name).parent().unwrap()).unwrap();
            std::fs::write(top.join(name), name).unwrap();
        }
    }

    #[test]
    fn walk_reports_unreadable_entries_and_continues() {
        let dir = tempfile::tempdir().unwrap();
        let top = dir.path();
        create_files(top, &["a/x", "a.b", "a/deep/er/y"]);
        symlink("nowhere", top.join("dangling")).unwrap();
        symlink("..", top.join("a/up")).unwrap();
        symlink("a.b", top.join("link")).unwrap();
        let mut seen = Vec::new();
        let mut errors = Vec::new();
        for entry in LocalWalk::new(top.to_owned(), Scope::All) {
            match entry {
                Ok(entry) => seen.push((entry.path, entry.kind == TreeKind::Directory)),
                Err(error) => errors.push((error.kind(), error.to_string())),
            }
        }
        let expected = [
            ("a", true),
            ("a/deep", true),
            ("a/deep/er", true),
            ("a/deep/er/y", false),
            ("a/x", false),
            ("a.b", false),
            ("link", false),
        ];
        assert_eq!(seen, expected.map(|(path, dir)| (path.to_owned(), dir)));
        assert_eq!(errors.len(), 2, "{errors:?}");
        assert_eq!(errors[0].0, ErrorKind::InvalidArgument);
        assert!(errors[0].1.contains("a/up"), "{errors:?}");
        assert_eq!(errors[1].0, ErrorKind::NotFound);
        assert!(errors[1].1.contains("dangling"), "{errors:?}");
        let kept = LocalWalk::new(top.to_owned(), Scope::NoLinks).map(Result::unwrap);
        let links = kept.filter_map(|entry| Some((entry.path, entry.target?)));
        let expected = [("a/up", ".."), ("dangling", "nowhere"), ("link", "a.b")];
        let expected = expected.map(|(path, target)| (path.to_owned(), target.to_owned()));
        assert!(links.eq(expected), "preserved links must not be followed");
    }

    #[test]
    fn wide_directory_is_walked_in_batches() {
        let dir = tempfile::tempdir().unwrap();
        let names: Vec<String> = (0..60).map(|n| format!("{}/{n}", n % 7)).collect();
        let names: Vec<&str> = names.iter().map(String::as_str).collect();
        create_files(dir.path(), &names);
        let paths = |walk: LocalWalk| {
            let entries = walk.map(|entry| entry.unwrap().path);
            entries.collect::<Vec<_>>()
        };
        let expected_paths = paths(LocalWalk::new(dir.path().to_owned(), Scope::All));
        assert_eq!(expected_paths.len(), 67);
        assert!(expected_paths.is_sorted());
        let mut batched = LocalWalk::new(dir.path().to_owned(), Scope::All);
        batched.new_batch = |_| SmallestItems::with_capacity(2);
        assert_eq!(paths(batched), expected_paths);
    }
}
