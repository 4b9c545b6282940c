//! Where drafts lie, and what becomes of those that a mount has left.
//!
//! Every mount has a folder of its own below the one that it is given, and locks it while it lives.
//! What lies in a folder that nobody has locked was written and never published: its mount has died.
//! The next mount names such files, and removes them after a week.

use std::collections::HashMap;
use std::fs::{self, File, OpenOptions};
use std::io::{self, Write as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use arustio_types::Timestamp;
use parking_lot::Mutex;
use rustix::fs::{FlockOperation, flock};

/// How long files are kept that a dead mount has left.
const KEPT: Duration = Duration::from_secs(7 * 24 * 60 * 60);
/// Which file stands for which path, a line each; the last one of a file holds.
const NAMES: &str = "names";
/// Lines after which those of files that are gone are dropped.
pub(super) const MOST_LINES: usize = 16_384;
/// Empty files that are kept for the next drafts.
const MOST_SPARE: usize = 32;
const LOCK: &str = "lock";
/// Where whole files lie. They end with their mount.
const WHOLE: &str = "whole";
/// Mounts of one user at a time; each tries the folders in turn.
const MOST_MOUNTS: u32 = 10_000;

/// The folder of one mount.
#[derive(Debug)]
pub(crate) struct DraftFolder {
    path: PathBuf,
    /// With the number of lines that were added to it.
    names: Mutex<(File, usize)>,
    /// Empty files, with their numbers: to make one and remove it costs more than to write a small one.
    spare: Mutex<Vec<(u64, Arc<File>)>>,
    next: AtomicU64,
    _lock: File,
}

/// A file that was written and never published.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct LeftDraft {
    /// Its name in the namespace.
    pub(crate) path: String,
    /// Where its bytes are.
    pub(crate) file: PathBuf,
}

impl DraftFolder {
    /// Takes a free folder below `base`, and says what dead mounts have left in others.
    pub(crate) fn open(base: &Path, now: Timestamp) -> io::Result<(Self, Vec<LeftDraft>)> {
        create_private(base)?;
        let _turn = turn(base)?;
        let mut left = Vec::new();
        for entry in fs::read_dir(base)? {
            let path = entry?.path();
            let Some(_lock) = lock(&path)? else {
                continue;
            };
            let found = left_in(&path, now)?;
            if found.is_empty() {
                fs::remove_dir_all(&path)?;
            }
            left.extend(found);
        }
        left.sort_by(|a, b| a.path.cmp(&b.path));
        for number in 0..MOST_MOUNTS {
            let path = base.join(number.to_string());
            match fs::create_dir(&path) {
                Ok(()) => {}
                Err(error) if error.kind() == io::ErrorKind::AlreadyExists => continue,
                Err(error) => return Err(error),
            }
            let Some(lock) = lock(&path)? else {
                continue;
            };
            let names = OpenOptions::new()
                .create(true)
                .append(true)
                .open(path.join(NAMES))?;
            let folder = Self {
                path,
                names: Mutex::new((names, 0)),
                spare: Mutex::default(),
                next: AtomicU64::new(0),
                _lock: lock,
            };
            return Ok((folder, left));
        }
        Err(io::Error::other("every folder for drafts is taken"))
    }

    /// An empty file for the bytes of a path.
    pub(crate) fn begin(&self, path: &str) -> io::Result<(u64, Arc<File>)> {
        let spare = self.spare.lock().pop();
        if let Some((number, file)) = spare {
            self.note(number, path)?;
            return Ok((number, file));
        }
        let number = self.next.fetch_add(1, Ordering::Relaxed);
        let file = OpenOptions::new()
            .read(true)
            .write(true)
            .create_new(true)
            .open(self.path_of(number))?;
        self.note(number, path)?;
        Ok((number, Arc::new(file)))
    }

    /// Takes over a file of the same disk for the bytes of a path.
    pub(crate) fn take(&self, path: &str, file: &Path) -> io::Result<(u64, Arc<File>)> {
        let number = self.next.fetch_add(1, Ordering::Relaxed);
        fs::rename(file, self.path_of(number))?;
        let file = OpenOptions::new()
            .read(true)
            .write(true)
            .open(self.path_of(number))?;
        self.note(number, path)?;
        Ok((number, Arc::new(file)))
    }

    fn note(&self, number: u64, path: &str) -> io::Result<()> {
        let line = format!("{number}\t{path:?}\n");
        let mut names = self.names.lock();
        if names.1 >= MOST_LINES {
            *names = (self.rewrite_names()?, 0);
        }
        names.1 += 1;
        names.0.write_all(line.as_bytes())
    }

    fn rewrite_names(&self) -> io::Result<File> {
        let names = names_in(&self.path)?;
        let line = |(number, _)| Some(format!("{number}\t{}\n", names.get(&number)?));
        let lines: String = drafts_in(&self.path)?.filter_map(line).collect();
        let new = self.path.join(NAMES).with_extension("new");
        let mut file = File::create(&new)?;
        file.write_all(lines.as_bytes())?;
        fs::rename(new, self.path.join(NAMES))?;
        Ok(file)
    }

    /// Where whole files lie.
    pub(crate) fn whole(&self) -> PathBuf {
        self.path.join(WHOLE)
    }

    pub(crate) fn path_of(&self, number: u64) -> PathBuf {
        self.path.join(number.to_string())
    }

    /// Takes back a file that nobody else has open.
    pub(crate) fn give_back(&self, number: u64, file: Arc<File>) {
        let has_room = self.spare.lock().len() < MOST_SPARE;
        match has_room && file.set_len(0).is_ok() {
            true => self.spare.lock().push((number, file)),
            false => self.end(number),
        }
    }

    /// Removes a file that is not needed any more.
    pub(crate) fn end(&self, number: u64) {
        let path = self.path_of(number);
        if let Err(error) = fs::remove_file(&path) {
            tracing::debug!(path = %path.display(), %error, "a draft could not be removed");
        }
    }
}

impl Drop for DraftFolder {
    fn drop(&mut self) {
        let _turn = self.path.parent().map(turn);
        for (number, _) in std::mem::take(self.spare.get_mut()) {
            self.end(number);
        }
        let empty = drafts_in(&self.path).is_ok_and(|mut files| files.next().is_none());
        if empty && let Err(error) = fs::remove_dir_all(&self.path) {
            tracing::debug!(%error, "the folder for drafts could not be removed");
        }
    }
}

/// Only its owner may look into it: drafts are anybody's files.
fn create_private(path: &Path) -> io::Result<()> {
    use std::os::unix::fs::DirBuilderExt as _;
    fs::DirBuilder::new()
        .recursive(true)
        .mode(0o700)
        .create(path)
}

/// Mounts take and leave their folders one after the other: one that was just made is not locked yet,
/// and looks like one that was left.
fn turn(base: &Path) -> io::Result<File> {
    let folder = File::open(base)?;
    flock(&folder, FlockOperation::LockExclusive)?;
    Ok(folder)
}

/// The lock of a folder, unless a living mount has it.
fn lock(folder: &Path) -> io::Result<Option<File>> {
    let file = OpenOptions::new()
        .create(true)
        .truncate(false)
        .write(true)
        .open(folder.join(LOCK))?;
    match flock(&file, FlockOperation::NonBlockingLockExclusive) {
        Ok(()) => Ok(Some(file)),
        Err(rustix::io::Errno::WOULDBLOCK) => Ok(None),
        Err(error) => Err(error.into()),
    }
}

fn drafts_in(folder: &Path) -> io::Result<impl Iterator<Item = (u64, PathBuf)>> {
    let entries = fs::read_dir(folder)?.filter_map(|entry| {
        let path = entry.ok()?.path();
        let number = path.file_name()?.to_str()?.parse().ok()?;
        Some((number, path))
    });
    Ok(entries)
}

/// What a dead mount has left; what is old or empty is removed.
fn left_in(folder: &Path, now: Timestamp) -> io::Result<Vec<LeftDraft>> {
    if let Err(error) = fs::remove_dir_all(folder.join(WHOLE))
        && error.kind() != io::ErrorKind::NotFound
    {
        return Err(error);
    }
    let names = names_in(folder)?;
    let mut left = Vec::new();
    for (number, file) in drafts_in(folder)? {
        let found = fs::metadata(&file)?;
        if found.len() == 0 || now.since(found.modified()?.into()) > KEPT {
            fs::remove_file(&file)?;
            continue;
        }
        let path = names
            .get(&number)
            .map_or("", |path| path.trim_matches('"'))
            .to_owned();
        left.push(LeftDraft { path, file });
    }
    Ok(left)
}

/// The paths of files by their numbers, in quotes.
fn names_in(folder: &Path) -> io::Result<HashMap<u64, String>> {
    let names = match fs::read(folder.join(NAMES)) {
        // A full disk may have cut a line in the middle of a character.
        Ok(names) => String::from_utf8_lossy(&names).into_owned(),
        Err(error) if error.kind() == io::ErrorKind::NotFound => String::new(),
        Err(error) => return Err(error),
    };
    let line = |line: &str| {
        let (number, path) = line.split_once('\t')?;
        Some((number.parse().ok()?, path.to_owned()))
    };
    Ok(names.lines().filter_map(line).collect())
}
