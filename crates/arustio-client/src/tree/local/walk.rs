//! Everything below a local directory, in the order that both sides of a copy have.
//!
//! Links are kept, or followed; then one that leads back is an error. What cannot be seen is named, and the walk
//! goes on behind it. Of a directory some names are held at a time ([`SmallestItems`]), so that neither the width
//! of a tree nor its depth is a matter of memory.

use std::ffi::OsStr;
use std::fs::{Metadata, read_dir};
use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use arustio_types::ErrorKind;
use arustio_ufs::smallest::SmallestItems;
use rustix::fs::{AtFlags, CWD};

use super::root::mount_id;
use super::{link_target, local_error, not_utf8};
use crate::error::{FsError, Result};
use crate::tree::pattern::Filter;
use crate::tree::place::{Scope, TreeEntry, TreeKind};

/// A walk under way.
#[derive(Debug)]
pub(super) struct LocalWalk {
    top: PathBuf,
    scope: Scope,
    filter: Filter,
    /// Directories that are being walked, the innermost last.
    open: Vec<OpenFolder>,
    /// Names of all of them that are held.
    least: fn(usize) -> SmallestItems<Box<OsStr>>,
}

/// A directory that is being walked.
#[derive(Debug)]
struct OpenFolder {
    path: PathBuf,
    /// Device and inode, by which a link that leads back is recognised.
    id: Option<(u64, u64)>,
    /// The mount that it is on.
    mount: Option<u64>,
    /// The next names, in reverse order.
    names: Vec<Box<OsStr>>,
    rest: Rest,
}

/// What of a directory is still to be read.
#[derive(Debug)]
enum Rest {
    All,
    /// Names behind this one.
    Behind(Box<OsStr>),
    Nothing,
}

impl LocalWalk {
    pub(super) fn new(top: PathBuf, scope: Scope) -> Self {
        let id = std::fs::metadata(&top).ok().as_ref().map(id);
        let mount = mount_id(CWD, &top, AtFlags::empty()).ok();
        Self {
            open: vec![OpenFolder::new(top.clone(), id, mount)],
            top,
            scope,
            filter: Filter::default(),
            least: SmallestItems::for_nested_directory,
        }
    }

    /// Skips the contents of the directories that `filter` prunes.
    pub(super) fn with_filter(self, filter: Filter) -> Self {
        Self { filter, ..self }
    }

    /// Returns whether the filter excludes an entry that cannot be read, whatever its type is.
    fn is_excluded(&self, path: &Path) -> bool {
        let relative = path.strip_prefix(&self.top).unwrap_or(path);
        let relative = relative.to_string_lossy();
        let is_file = || std::fs::symlink_metadata(path).is_ok_and(|found| found.is_file());
        !self.filter.takes(&relative) && (self.filter.prunes(&relative) || is_file())
    }

    /// What stands under a name; a directory is gone into next.
    fn look(&mut self, path: PathBuf) -> Result<TreeEntry> {
        let failed = |error: io::Error| local_error("copy", &path, &error);
        let mut found = std::fs::symlink_metadata(&path).map_err(failed)?;
        let relative = path.strip_prefix(&self.top).unwrap_or(&path);
        let relative = relative.to_str().ok_or_else(|| not_utf8(&path))?;
        let follows = found.is_symlink() && self.scope == Scope::All;
        if follows {
            found = std::fs::metadata(&path).map_err(failed)?;
        }
        let mut entry = TreeEntry::local(relative.to_owned(), &found);
        entry.followed_link = follows;
        if found.is_symlink() {
            entry.target = Some(link_target(&path)?);
        }
        let refuse = |kind, message: String| {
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
            mount = Some(mount_id(CWD, &path, flags).map_err(failed)?);
            entry.mount_point = self.open.last().is_some_and(|parent| parent.mount != mount);
        }
        let leaves_scope = entry.mount_point && self.scope == Scope::SameMount;
        match entry.kind {
            TreeKind::File => {}
            TreeKind::Directory if leaves_scope || self.filter.prunes(&entry.path) => {}
            TreeKind::Stream if !self.filter.takes(&entry.path) => {}
            TreeKind::Stream => {
                let message = "it is a pipe, a socket or a device; exclude it from a mirror, or copy it \
                               by itself to read from it";
                return refuse(ErrorKind::Unsupported, message.to_owned());
            }
            TreeKind::Directory => {
                let id = Some(id(&found));
                if let Some(above) = self.open.iter().find(|open| open.id == id) {
                    let above = above.path.display();
                    let message = format!("the link leads back to {above}, which it is in");
                    return refuse(ErrorKind::InvalidArgument, message);
                }
                self.open.push(OpenFolder::new(path, id, mount));
            }
        }
        Ok(entry)
    }
}

impl Iterator for LocalWalk {
    type Item = Result<TreeEntry>;

    fn next(&mut self) -> Option<Self::Item> {
        loop {
            let held = self.open.iter().map(|open| open.names.len()).sum();
            let folder = self.open.last_mut()?;
            if let Some(name) = folder.names.pop() {
                let path = folder.path.join(&*name);
                match self.look(path.clone()) {
                    Err(_) if self.is_excluded(&path) => continue,
                    entry => return Some(entry),
                }
            }
            let read = match &folder.rest {
                Rest::Nothing => {
                    self.open.pop();
                    continue;
                }
                Rest::All => folder.read(None, (self.least)(held)),
                Rest::Behind(last) => folder.read(Some(last), (self.least)(held)),
            };
            match read {
                Ok((names, rest)) => (folder.names, folder.rest) = (names, rest),
                Err(error) => {
                    let error = local_error("copy", &folder.path, &error);
                    folder.rest = Rest::Nothing;
                    return Some(Err(error));
                }
            }
        }
    }
}

impl OpenFolder {
    fn new(path: PathBuf, id: Option<(u64, u64)>, mount: Option<u64>) -> Self {
        Self {
            path,
            id,
            mount,
            names: Vec::new(),
            rest: Rest::All,
        }
    }

    /// The next names, and what is left then.
    fn read(
        &self,
        behind: Option<&OsStr>,
        mut least: SmallestItems<Box<OsStr>>,
    ) -> io::Result<(Vec<Box<OsStr>>, Rest)> {
        for entry in read_dir(&self.path)? {
            let name = entry?.file_name();
            if behind.is_none_or(|behind| *name > *behind) {
                least.push(name.into());
            }
        }
        let (names, all) = least.into_stack();
        let last = names.first().filter(|_| !all).cloned();
        Ok((names, last.map_or(Rest::Nothing, Rest::Behind)))
    }
}

fn id(found: &Metadata) -> (u64, u64) {
    (found.dev(), found.ino())
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use super::*;

    fn make(top: &Path, names: &[&str]) {
        for name in names {
            std::fs::create_dir_all(top.join(name).parent().unwrap()).unwrap();
            std::fs::write(top.join(name), name).unwrap();
        }
    }

    #[test]
    fn a_walk_names_what_it_cannot_take_and_goes_on() {
        let folder = tempfile::tempdir().unwrap();
        let top = folder.path();
        make(top, &["a/x", "a.b", "a/deep/er/y"]);
        symlink("nowhere", top.join("dangling")).unwrap();
        symlink("..", top.join("a/up")).unwrap();
        symlink("a.b", top.join("link")).unwrap();
        let (mut seen, mut failed) = (Vec::new(), Vec::new());
        for entry in LocalWalk::new(top.to_owned(), Scope::All) {
            match entry {
                Ok(entry) => seen.push((entry.path, entry.kind == TreeKind::Directory)),
                Err(error) => failed.push((error.kind(), error.to_string())),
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
        assert_eq!(failed.len(), 2, "{failed:?}");
        assert_eq!(failed[0].0, ErrorKind::InvalidArgument);
        assert!(failed[0].1.contains("a/up"), "{failed:?}");
        assert_eq!(failed[1].0, ErrorKind::NotFound);
        assert!(failed[1].1.contains("dangling"), "{failed:?}");
        let kept = LocalWalk::new(top.to_owned(), Scope::NoLinks).map(Result::unwrap);
        let links = kept.filter_map(|entry| Some((entry.path, entry.target?)));
        let expected = [("a/up", ".."), ("dangling", "nowhere"), ("link", "a.b")];
        let expected = expected.map(|(path, target)| (path.to_owned(), target.to_owned()));
        assert!(
            links.eq(expected),
            "links that are kept are followed nowhere"
        );
    }

    #[test]
    fn a_wide_directory_is_walked_some_names_at_a_time() {
        let folder = tempfile::tempdir().unwrap();
        let names: Vec<String> = (0..60).map(|n| format!("{}/{n}", n % 7)).collect();
        let names: Vec<&str> = names.iter().map(String::as_str).collect();
        make(folder.path(), &names);
        let paths = |walk: LocalWalk| {
            let entries = walk.map(|entry| entry.unwrap().path);
            entries.collect::<Vec<_>>()
        };
        let whole = paths(LocalWalk::new(folder.path().to_owned(), Scope::All));
        assert_eq!(whole.len(), 67);
        assert!(whole.is_sorted());
        let mut some = LocalWalk::new(folder.path().to_owned(), Scope::All);
        some.least = |_| SmallestItems::with_capacity(2);
        assert_eq!(paths(some), whole);
    }
}
