//! Listing a tree of directories in the byte order of keys.
//!
//! A directory sorts as its name with a `/` behind it, which puts its contents exactly
//! where their keys belong: `a.txt` before `a/b`. A directory is read and sorted, some names at a time
//! where it has very many ([`Least`]); files are looked at only when their page is made.
//!
//! A directory that may not be read is told as skipped, as a link is: its neighbours are
//! listed all the same (U3).

use std::os::fd::OwnedFd;
use std::sync::Arc;

use arustio_types::UfsKey;
use futures::StreamExt;
use futures::stream::{BoxStream, try_unfold};
use rustix::fs::{Access, AtFlags, FileType};
use rustix::io::Errno;

use super::blocking;
use super::commit::TEMPORARY;
use super::tree::Tree;
use crate::error::Result;
use crate::least::Least;
use crate::ufs::{ListPage, Skipped, UfsListOptions};

/// Names on one page.
const PAGE: usize = 1000;
/// Deeper trees than paths can state are not followed.
const DEEPEST: usize = 4096;
/// Directories that a listing keeps open. A path can have 2,048 levels, and the usual limit is 1,024
/// descriptors per process.
const MAX_OPEN_DIRECTORIES: usize = 16;

/// The pages of a listing.
pub(super) fn pages(
    tree: Arc<Tree>,
    options: UfsListOptions,
) -> BoxStream<'static, Result<ListPage>> {
    let left = options.limit.map_or(usize::MAX, |limit| limit.max(1));
    let walk = Walk {
        options,
        left,
        stack: None,
    };
    try_unfold(Some((tree, walk)), |state| async {
        let Some((tree, mut walk)) = state else {
            return Ok(None);
        };
        let listed = blocking(&tree, move |tree| Ok((walk.page(tree)?, walk)));
        let (page, walk) = listed.await?;
        let on = page.next.is_some() && walk.left > 0;
        Ok(Some((page, on.then_some((tree, walk)))))
    })
    .boxed()
}

/// Where a listing stands.
struct Walk {
    options: UfsListOptions,
    left: usize,
    /// Directories that are being listed, the innermost last; `None` before the first.
    stack: Option<Vec<Level>>,
}

/// A directory that is being listed.
struct Level {
    /// The key prefix of its entries: empty, or ending in `/`.
    prefix: String,
    /// `None` while the listing is far below it.
    folder: Option<OwnedFd>,
    /// Its next names, in reverse order.
    names: Vec<Found>,
    /// The last of them, where others come behind it.
    behind: Option<Box<[u8]>>,
}

/// A name in a directory.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Found {
    /// With a `/` behind it for a directory.
    sort: Box<[u8]>,
    kind: Kind,
}

/// What has a name.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Kind {
    File,
    Directory,
    Link,
    Other,
}

impl Found {
    fn name(&self) -> &[u8] {
        self.sort.strip_suffix(b"/").unwrap_or(&self.sort)
    }

    /// Why it is left out.
    fn fault(&self, folder: &OwnedFd) -> Option<&'static str> {
        match self.kind {
            _ if std::str::from_utf8(&self.sort).is_err() => Some("the name is not UTF-8"),
            Kind::Directory if is_closed(folder, self.name()) => {
                Some("a directory that may not be read")
            }
            Kind::File | Kind::Directory => None,
            Kind::Link => Some("a symbolic link, which is not followed"),
            Kind::Other => Some("neither a file nor a directory"),
        }
    }
}

impl Walk {
    fn page(&mut self, tree: &Tree) -> Result<ListPage> {
        let mut page = ListPage::default();
        let most = self.left.min(PAGE);
        let mut stack = match self.stack.take() {
            Some(stack) => stack,
            None => self.start(tree, &mut page)?,
        };
        while let Some(level) = stack.last_mut() {
            let has_more = !level.names.is_empty() || level.behind.is_some();
            if has_more && level.folder.is_none() {
                level.folder = open(tree, &level.prefix)?;
            }
            let Some(folder) = level.folder.as_ref().filter(|_| has_more) else {
                stack.pop();
                continue;
            };
            let Some(found) = level.names.pop() else {
                let behind = level.behind.take();
                self.read(tree, &mut stack, behind.as_deref())?;
                continue;
            };
            if page.names() == most {
                level.names.push(found);
                page.next = page.last_name();
                break;
            }
            let key = format!("{}{}", level.prefix, String::from_utf8_lossy(&found.sort));
            if let Some(reason) = found.fault(folder) {
                let name = key.strip_suffix('/').unwrap_or(&key).to_owned();
                if self.is_behind(&name) {
                    page.skipped.push(Skipped { name, reason });
                }
                continue;
            }
            let directory = found.kind == Kind::Directory;
            let key = UfsKey::new(&key);
            if directory && self.options.fold(&key).is_some() {
                page.common_prefixes.push(key);
                continue;
            }
            self.push_entry(tree, &mut page, folder, &found, &key)?;
            if directory && stack.len() < DEEPEST {
                self.enter(tree, key.as_str(), &mut stack)?;
            }
        }
        self.left -= page.names().min(self.left);
        self.stack = Some(stack);
        Ok(page)
    }

    /// The directory that holds everything with the prefix, and its own marker.
    fn start(&self, tree: &Tree, page: &mut ListPage) -> Result<Vec<Level>> {
        tree.check_root()?;
        let prefix = self.options.prefix.as_str();
        let folder = match prefix.rfind('/') {
            Some(slash) => &prefix[..=slash],
            None => "",
        };
        if !folder.is_empty()
            && folder == prefix
            && self.is_behind(folder)
            && let Some(marker) = tree.head(&UfsKey::new(folder))?
        {
            page.entries.push(marker);
        }
        let mut stack = Vec::new();
        self.enter(tree, folder, &mut stack)?;
        Ok(stack)
    }

    fn is_behind(&self, key: &str) -> bool {
        self.options
            .start_after
            .as_ref()
            .is_none_or(|after| key > after.as_str())
    }

    /// Whether a name, or something below it, belongs into the listing.
    fn wanted(&self, key: &str) -> bool {
        let prefix = self.options.prefix.as_str();
        if !key.starts_with(prefix) {
            return false;
        }
        let holds_start = self.options.start_after.as_ref();
        let holds_start = holds_start.is_some_and(|after| after.as_str().starts_with(key));
        let descends = key.ends_with('/') && !self.options.delimiter;
        self.is_behind(key) || (descends && holds_start)
    }

    fn push_entry(
        &self,
        tree: &Tree,
        page: &mut ListPage,
        folder: &OwnedFd,
        found: &Found,
        key: &UfsKey,
    ) -> Result<()> {
        if !self.is_behind(key.as_str()) {
            return Ok(());
        }
        let flags = AtFlags::SYMLINK_NOFOLLOW;
        match rustix::fs::statat(folder, found.name(), flags) {
            Ok(stat) => page.entries.push(tree.entry(key, &stat)),
            // Gone since the directory was read.
            Err(Errno::NOENT) => {}
            Err(error) => return Err(tree.failed(key, error.into())),
        }
        Ok(())
    }

    /// Goes into a directory, unless it is not there.
    fn enter(&self, tree: &Tree, prefix: &str, stack: &mut Vec<Level>) -> Result<()> {
        let key = UfsKey::new(prefix);
        if key.as_str().split('/').any(|part| part == "..") {
            return Ok(());
        }
        let Some(folder) = open(tree, prefix)? else {
            return Ok(());
        };
        if let Some(outer) = stack.iter_mut().nth_back(MAX_OPEN_DIRECTORIES - 1) {
            outer.folder = None;
        }
        stack.push(Level {
            prefix: prefix.to_owned(),
            folder: Some(folder),
            names: Vec::new(),
            behind: None,
        });
        self.read(tree, stack, None)
    }

    /// Reads the next names of the innermost directory.
    fn read(&self, tree: &Tree, stack: &mut [Level], behind: Option<&[u8]>) -> Result<()> {
        let held = stack.iter().map(|level| level.names.len()).sum();
        let Some(level) = stack.last_mut() else {
            return Ok(());
        };
        let Some(folder) = &level.folder else {
            return Ok(());
        };
        let here = |error: Errno| tree.failed(&UfsKey::new(&level.prefix), error.into());
        let mut least = Least::beside(held);
        let mut key = level.prefix.clone().into_bytes();
        for entry in rustix::fs::Dir::read_from(folder).map_err(here)? {
            let entry = entry.map_err(here)?;
            let raw = entry.file_name().to_bytes();
            let is_ours = level.prefix.is_empty() && raw == TEMPORARY.as_bytes();
            if raw == b"." || raw == b".." || is_ours {
                continue;
            }
            let kind = kind(folder, entry.file_name(), entry.file_type());
            key.truncate(level.prefix.len());
            key.extend_from_slice(raw);
            if kind == Kind::Directory {
                key.push(b'/');
            }
            let sort = &key[level.prefix.len()..];
            let is_next = behind.is_none_or(|behind| sort > behind);
            if is_next && self.wanted(&String::from_utf8_lossy(&key)) {
                let sort = sort.into();
                least.push(Found { sort, kind });
            }
        }
        let (names, all) = least.into_stack();
        level.behind = names.first().filter(|_| !all).map(|last| last.sort.clone());
        level.names = names;
        Ok(())
    }
}

/// Opens the directory with this prefix, or returns `None` if there is none.
fn open(tree: &Tree, prefix: &str) -> Result<Option<OwnedFd>> {
    match tree.directory(prefix, false) {
        Ok(folder) => Ok(Some(folder)),
        Err(Errno::NOENT | Errno::NOTDIR | Errno::LOOP) => Ok(None),
        Err(error) => Err(tree.failed(&UfsKey::new(prefix), error.into())),
    }
}

fn kind(folder: &OwnedFd, name: &std::ffi::CStr, listed: FileType) -> Kind {
    let listed = match listed {
        FileType::Unknown => {
            let stat = rustix::fs::statat(folder, name, AtFlags::SYMLINK_NOFOLLOW);
            stat.map_or(FileType::Unknown, |stat| {
                FileType::from_raw_mode(stat.st_mode)
            })
        }
        known => known,
    };
    match listed {
        FileType::RegularFile => Kind::File,
        FileType::Directory => Kind::Directory,
        FileType::Symlink => Kind::Link,
        _ => Kind::Other,
    }
}

/// Whether we may not list a directory, or not look at what is in it.
fn is_closed(folder: &OwnedFd, name: &[u8]) -> bool {
    let needed = Access::READ_OK | Access::EXEC_OK;
    let asked = rustix::fs::accessat(folder, name, needed, AtFlags::empty());
    asked == Err(Errno::ACCESS)
}
