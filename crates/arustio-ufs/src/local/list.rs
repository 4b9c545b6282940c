//! Lists a directory tree in the byte order of object keys.
//!
//! A directory sorts as its name followed by `/`, which puts its contents where their keys belong:
//! `a.txt` comes before `a/b`. Each directory is read and sorted, in batches if it is very large
//! ([`SmallestItems`]). A file is only `stat`ed when its page is built.
//!
//! An unreadable directory is reported as skipped, like a socket, and does not affect the
//! rest of the listing.

use std::os::fd::OwnedFd;
use std::sync::Arc;

use arustio_types::UfsKey;
use futures::StreamExt;
use futures::stream::{BoxStream, try_unfold};
use rustix::fs::{Access, AtFlags, FileType};
use rustix::io::Errno;

use super::reserved::{STAGING_ROOT, TRANSIENT_PREFIX};
use super::smallest::SmallestItems;
use super::tree::{Tree, blocking};
use crate::error::Result;
use crate::ufs::{ListPage, Skipped, UfsListOptions};

/// Maximum number of entries and common prefixes per listing page.
const PAGE_SIZE: usize = 1000;
/// Maximum directory depth of a listing. No valid path is deeper than this.
const MAX_DEPTH: usize = 4096;
/// Maximum number of directories that a listing keeps open. A path can have 2,048 levels, and the
/// usual limit is 1,024 descriptors per process.
const MAX_OPEN_DIRECTORIES: usize = 16;

/// Returns a stream of the pages of the listing described by `options`.
pub(super) fn pages(
    tree: Arc<Tree>,
    options: UfsListOptions,
) -> BoxStream<'static, Result<ListPage>> {
    let remaining = options.limit.map_or(usize::MAX, |limit| limit.max(1));
    let walk = Walk {
        options,
        remaining,
        stack: None,
    };
    try_unfold(Some((tree, walk)), |state| async {
        let Some((tree, mut walk)) = state else {
            return Ok(None);
        };
        let listed = blocking(&tree, move |tree| Ok((walk.page(tree)?, walk)));
        let (page, walk) = listed.await?;
        let has_more = page.next.is_some() && walk.remaining > 0;
        Ok(Some((page, has_more.then_some((tree, walk)))))
    })
    .boxed()
}

/// The state of a depth-first listing between pages.
struct Walk {
    options: UfsListOptions,
    remaining: usize,
    /// The directories being listed, innermost last. `None` before the first page.
    stack: Option<Vec<Level>>,
}

/// A directory that is being listed.
struct Level {
    /// The key prefix of the directory's entries: empty, or ending in `/`.
    prefix: String,
    /// The open directory. It is `None` while the listing is many levels below this directory,
    /// which limits the number of open descriptors.
    dir: Option<OwnedFd>,
    /// The next batch of entries, in descending order so that `pop` yields the smallest.
    names: Vec<DirEntry>,
    /// The sort key after which the next batch starts, or `None` if the current batch is the last.
    resume_after: Option<Box<[u8]>>,
}

/// An entry read from a directory, ordered as its object key is.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct DirEntry {
    /// The entry's name, followed by `/` if it is a directory.
    sort_key: Box<[u8]>,
    kind: FileKind,
}

/// The file type of a directory entry.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum FileKind {
    File,
    Directory,
    Link,
    Other,
}

impl DirEntry {
    fn name(&self) -> &[u8] {
        self.sort_key.strip_suffix(b"/").unwrap_or(&self.sort_key)
    }

    /// Returns why this entry of `dir` is omitted from the listing, or `None` if it is listed.
    fn skip_reason(&self, dir: &OwnedFd) -> Option<&'static str> {
        match self.kind {
            _ if std::str::from_utf8(&self.sort_key).is_err() => Some("the name is not UTF-8"),
            FileKind::Directory if is_unreadable(dir, self.name()) => {
                Some("no permission to read this directory")
            }
            FileKind::Link if has_invalid_target(dir, self.name()) => {
                Some("the target of the symbolic link is not UTF-8")
            }
            FileKind::File | FileKind::Directory | FileKind::Link => None,
            FileKind::Other => Some("neither a file nor a directory"),
        }
    }
}

impl Walk {
    fn page(&mut self, tree: &Tree) -> Result<ListPage> {
        let mut page = ListPage::default();
        let max_count = self.remaining.min(PAGE_SIZE);
        let mut stack = match self.stack.take() {
            Some(stack) => stack,
            None => self.start(tree, &mut page)?,
        };
        while let Some(level) = stack.last_mut() {
            let has_more = !level.names.is_empty() || level.resume_after.is_some();
            if has_more && level.dir.is_none() {
                level.dir = open(tree, &level.prefix)?;
            }
            let Some(dir) = level.dir.as_ref().filter(|_| has_more) else {
                stack.pop();
                continue;
            };
            let Some(dir_entry) = level.names.pop() else {
                let resume_after = level.resume_after.take();
                self.read_next_names(tree, &mut stack, resume_after.as_deref())?;
                continue;
            };
            if page.key_count() == max_count {
                level.names.push(dir_entry);
                page.next = page.last_key();
                break;
            }
            let key = format!(
                "{}{}",
                level.prefix,
                String::from_utf8_lossy(&dir_entry.sort_key)
            );
            if let Some(reason) = dir_entry.skip_reason(dir) {
                let name = key.strip_suffix('/').unwrap_or(&key).to_owned();
                if self.is_after_start(&name) {
                    page.skipped.push(Skipped { name, reason });
                }
                continue;
            }
            let directory = dir_entry.kind == FileKind::Directory;
            let key = UfsKey::new(&key);
            if directory && self.options.common_prefix(&key).is_some() {
                let found = tree.entry_at(&key, dir, dir_entry.name());
                let mode = found.ok().and_then(|entry| entry.mode);
                page.prefix_modes
                    .extend(mode.map(|mode| (key.clone(), mode)));
                page.common_prefixes.push(key);
                continue;
            }
            self.push_entry(tree, &mut page, dir, &dir_entry, &key)?;
            if directory && stack.len() < MAX_DEPTH {
                self.enter(tree, key.as_str(), &mut stack)?;
            }
        }
        self.remaining -= page.key_count().min(self.remaining);
        self.stack = Some(stack);
        Ok(page)
    }

    /// Starts the listing in the directory given by the prefix up to its last `/`, and returns the
    /// initial directory stack. If the listing includes that directory itself, adds an entry for it
    /// to `page`.
    fn start(&self, tree: &Tree, page: &mut ListPage) -> Result<Vec<Level>> {
        tree.check_root()?;
        let prefix = self.options.prefix.as_str();
        let dir_prefix = match prefix.rfind('/') {
            Some(slash) => &prefix[..=slash],
            None => "",
        };
        if !dir_prefix.is_empty()
            && dir_prefix == prefix
            && self.is_after_start(dir_prefix)
            && let Some(marker) = tree.head(&UfsKey::new(dir_prefix))?
        {
            page.entries.push(marker);
        }
        let mut stack = Vec::new();
        self.enter(tree, dir_prefix, &mut stack)?;
        Ok(stack)
    }

    fn is_after_start(&self, key: &str) -> bool {
        self.options
            .start_after
            .as_ref()
            .is_none_or(|after| key > after.as_str())
    }

    /// Returns whether `key`, or any key under it, belongs in the listing.
    fn is_in_listing(&self, key: &str) -> bool {
        let prefix = self.options.prefix.as_str();
        if !key.starts_with(prefix) {
            return false;
        }
        let contains_start = self.options.start_after.as_ref();
        let contains_start = contains_start.is_some_and(|after| after.as_str().starts_with(key));
        let descends = key.ends_with('/') && !self.options.delimiter;
        self.is_after_start(key) || (descends && contains_start)
    }

    fn push_entry(
        &self,
        tree: &Tree,
        page: &mut ListPage,
        dir: &OwnedFd,
        dir_entry: &DirEntry,
        key: &UfsKey,
    ) -> Result<()> {
        if !self.is_after_start(key.as_str()) {
            return Ok(());
        }
        match tree.entry_at(key, dir, dir_entry.name()) {
            Ok(entry) => page.entries.push(entry),
            // The entry was deleted after the directory was read.
            Err(Errno::NOENT) => {}
            Err(error) => return Err(tree.io_error(key, error.into())),
        }
        Ok(())
    }

    /// Pushes the directory `prefix` onto `stack` and reads its first batch of entries. Does
    /// nothing if it does not exist.
    fn enter(&self, tree: &Tree, prefix: &str, stack: &mut Vec<Level>) -> Result<()> {
        let key = UfsKey::new(prefix);
        if key.as_str().split('/').any(|part| part == "..") {
            return Ok(());
        }
        let Some(dir) = open(tree, prefix)? else {
            return Ok(());
        };
        if let Some(ancestor) = stack.iter_mut().nth_back(MAX_OPEN_DIRECTORIES - 1) {
            ancestor.dir = None;
        }
        stack.push(Level {
            prefix: prefix.to_owned(),
            dir: Some(dir),
            names: Vec::new(),
            resume_after: None,
        });
        self.read_next_names(tree, stack, None)
    }

    /// Reads the next batch of entries of the innermost directory, starting after `resume_after`.
    fn read_next_names(
        &self,
        tree: &Tree,
        stack: &mut [Level],
        resume_after: Option<&[u8]>,
    ) -> Result<()> {
        let buffered_names = stack.iter().map(|level| level.names.len()).sum();
        let Some(level) = stack.last_mut() else {
            return Ok(());
        };
        let Some(dir) = &level.dir else {
            return Ok(());
        };
        let to_error = |error: Errno| tree.io_error(&UfsKey::new(&level.prefix), error.into());
        let mut smallest = SmallestItems::for_nested_directory(buffered_names);
        let mut key = level.prefix.clone().into_bytes();
        for entry in rustix::fs::Dir::read_from(dir).map_err(to_error)? {
            let entry = entry.map_err(to_error)?;
            let raw = entry.file_name().to_bytes();
            let is_staging_root = level.prefix.is_empty() && raw == STAGING_ROOT.as_bytes();
            let is_transient = raw.starts_with(TRANSIENT_PREFIX.as_bytes());
            if raw == b"." || raw == b".." || is_staging_root || is_transient {
                continue;
            }
            let kind = kind(dir, entry.file_name(), entry.file_type());
            key.truncate(level.prefix.len());
            key.extend_from_slice(raw);
            if kind == FileKind::Directory {
                key.push(b'/');
            }
            let sort_key = &key[level.prefix.len()..];
            let is_next = resume_after.is_none_or(|resume_after| sort_key > resume_after);
            if is_next && self.is_in_listing(&String::from_utf8_lossy(&key)) {
                let sort_key = sort_key.into();
                smallest.push(DirEntry { sort_key, kind });
            }
        }
        let (names, is_complete) = smallest.into_stack();
        level.resume_after = names
            .first()
            .filter(|_| !is_complete)
            .map(|last| last.sort_key.clone());
        level.names = names;
        Ok(())
    }
}

/// Opens the directory with this prefix, or returns `None` if there is none.
fn open(tree: &Tree, prefix: &str) -> Result<Option<OwnedFd>> {
    match tree.open_directory(prefix, false) {
        Ok(dir) => Ok(Some(dir)),
        Err(Errno::NOENT | Errno::NOTDIR | Errno::LOOP) => Ok(None),
        Err(error) => Err(tree.io_error(&UfsKey::new(prefix), error.into())),
    }
}

fn kind(dir: &OwnedFd, name: &std::ffi::CStr, listed: FileType) -> FileKind {
    let listed = match listed {
        FileType::Unknown => {
            let stat = rustix::fs::statat(dir, name, AtFlags::SYMLINK_NOFOLLOW);
            stat.map_or(FileType::Unknown, |stat| {
                FileType::from_raw_mode(stat.st_mode)
            })
        }
        known => known,
    };
    match listed {
        FileType::RegularFile => FileKind::File,
        FileType::Directory => FileKind::Directory,
        FileType::Symlink => FileKind::Link,
        _ => FileKind::Other,
    }
}

fn has_invalid_target(dir: &OwnedFd, link: &[u8]) -> bool {
    rustix::fs::readlinkat(dir, link, Vec::new()).is_ok_and(|target| target.to_str().is_err())
}

/// Returns whether this process lacks read or search permission on the subdirectory `name` of
/// `dir`.
fn is_unreadable(dir: &OwnedFd, name: &[u8]) -> bool {
    let needed = Access::READ_OK | Access::EXEC_OK;
    let access = rustix::fs::accessat(dir, name, needed, AtFlags::empty());
    access == Err(Errno::ACCESS)
}
