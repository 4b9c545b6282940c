//! Several threads use one mount. Each system call is repeated in a local directory, the oracle,
//! and both must return the same data or the same errno.
//!
//! The comparison is exact because the harness serializes only calls that do not commute:
//!
//! - A call on a path locks that directory entry. It is relative to a long-lived directory
//!   descriptor, so it races with renames of every directory above it.
//! - A call that reads or changes a file's data or mode locks that file. It races with renames and
//!   unlinks of the file.
//! - `close` and `fsync` lock nothing.
//! - Listings and existence checks lock nothing. They are compared for the entries that no thread
//!   changed during the call.
//!
//! Lock order: the directory tree, entries by index, one file.

use std::collections::{BTreeMap, VecDeque};
use std::fmt::Debug;
use std::fs::{self, File};
use std::io::{self, Write as _};
use std::os::fd::AsRawFd as _;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use arustio_testkit::size::test_size;
use parking_lot::{Mutex, MutexGuard, RwLock};
use rand::rngs::StdRng;
use rand::seq::IndexedRandom as _;
use rand::{RngExt as _, SeedableRng as _};
use rustix::fs::{self as sys, AtFlags, FileType, Mode, OFlags, RenameFlags, Stat};

use rustix::io::Errno;

use super::snapshot::{Snapshot, summarize};
use super::{LARGE_BYTES, Run, THREADS, run_workers};
use crate::isolation::{fill_mapped, isolated};
use crate::syscalls::{close, truncate};

/// The number of directories in the test, including the root, which has index 0. There are few
/// directories, with few entries each, so that threads often operate on the same entry.
const DIRS: usize = 4;
const ENTRIES_PER_DIR: usize = 4;
const FILE_LOCKS: u64 = 251;
const MAX_HANDLES_PER_THREAD: usize = 4;
const HISTORY_LINES: usize = 60;
const MODES: [u32; 4] = [0o600, 0o640, 0o644, 0o755];

/// The index of the FUSE mount's value in a `[T; 2]` pair. The other value is for the local
/// reference directory, whose behavior the mount must match.
const MOUNT: usize = 0;
const ORACLE: usize = 1;

type Checked<T = ()> = Result<T, String>;

pub(super) fn run(run: &Run) -> Checked {
    let mount = run.mount("mount");
    let oracle = run.cluster.path("oracle");
    fs::create_dir(&oracle).unwrap();
    let model = Model {
        passthrough: run.config.passthrough,
        ..Model::new([mount.clone(), oracle.clone()])
    };
    run.with_faults(run.seed, || {
        model.run(run.seed, run.target_ops, &|| run.count_op())
    })?;

    let expected = Snapshot::of_directory(&oracle)?;
    Snapshot::of_directory(&mount)?.check("the mount", &expected)?;
    run.cluster.wait_until_idle();
    Snapshot::of_directory(&run.mount("fresh"))?.check("a fresh mount", &expected)?;
    Snapshot::of_bucket(&run.cluster).check("the bucket", &expected.into_objects())
}

/// A directory entry that may hold a file, a symlink or an empty directory.
struct Entry {
    dir: usize,
    name: String,
    lock: Mutex<()>,
    /// A seqlock-style counter. It is odd while a thread is in an operation that can change this
    /// directory entry.
    version: AtomicU64,
}

impl Entry {
    fn lock(&self) -> EntryGuard<'_> {
        let guard = self.lock.lock();
        self.version.fetch_add(1, Ordering::SeqCst);
        EntryGuard(self, guard)
    }

    fn version(&self) -> u64 {
        self.version.load(Ordering::SeqCst)
    }

    fn unchanged_since(&self, version: u64) -> bool {
        version.is_multiple_of(2) && self.version() == version
    }
}

impl Debug for Entry {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "dir{}/{}", self.dir, self.name)
    }
}

struct EntryGuard<'a>(
    &'a Entry,
    #[expect(dead_code, reason = "held until drop")] MutexGuard<'a, ()>,
);

impl Drop for EntryGuard<'_> {
    fn drop(&mut self) {
        self.0.version.fetch_add(1, Ordering::SeqCst);
    }
}

/// The state that all threads share.
struct Model {
    roots: [PathBuf; 2],
    dirs: Vec<[File; 2]>,
    /// The current parent and name of each directory.
    tree: RwLock<Vec<(usize, String)>>,
    entries: Vec<Entry>,
    /// Locks that serialize access to a file's data and mode, indexed by the file's inode number in
    /// the oracle (the local reference directory).
    file_locks: Vec<Mutex<()>>,
    history: Mutex<VecDeque<String>>,
    passthrough: bool,
}

impl Model {
    fn new(roots: [PathBuf; 2]) -> Self {
        let name = |dir| match dir {
            0 => String::new(),
            _ => format!("d{dir}"),
        };
        let create = |path: PathBuf| {
            fs::create_dir_all(&path).unwrap();
            File::open(path).unwrap()
        };
        let dirs = (0..DIRS).map(|dir| roots.each_ref().map(|root| create(root.join(name(dir)))));
        let entries = (0..DIRS * ENTRIES_PER_DIR).map(|index| Entry {
            dir: index / ENTRIES_PER_DIR,
            name: format!("f{}", index % ENTRIES_PER_DIR),
            lock: Mutex::new(()),
            version: AtomicU64::new(0),
        });
        Self {
            dirs: dirs.collect(),
            roots,
            tree: RwLock::new((0..DIRS).map(|dir| (0, name(dir))).collect()),
            entries: entries.collect(),
            file_locks: (0..FILE_LOCKS).map(|_| Mutex::new(())).collect(),
            history: Mutex::default(),
            passthrough: false,
        }
    }

    fn run(&self, seed: u64, ops: u64, count_op: &(dyn Fn() + Sync)) -> Checked {
        run_workers(seed, |thread, rng, failed| {
            let mut worker = Worker {
                model: self,
                thread,
                rng,
                handles: Vec::new(),
                opened: 0,
            };
            worker.run(ops.div_ceil(THREADS), failed, count_op)
        })
    }

    fn record(&self, line: String) {
        let mut history = self.history.lock();
        if history.len() == HISTORY_LINES {
            history.pop_front();
        }
        history.push_back(line);
    }

    fn lock_file(&self, inode: u64) -> MutexGuard<'_, ()> {
        self.file_locks[(inode % FILE_LOCKS) as usize].lock()
    }

    /// Locks the file at `entry`, if there is one. The caller has locked the entry.
    fn lock_file_at(&self, entry: &Entry) -> Option<MutexGuard<'_, ()>> {
        let stat = self.stat(entry, ORACLE).ok()?;
        Some(self.lock_file(stat.st_ino))
    }

    fn dir(&self, entry: &Entry, side: usize) -> &File {
        &self.dirs[entry.dir][side]
    }

    fn stat(&self, entry: &Entry, side: usize) -> io::Result<Stat> {
        let flags = AtFlags::SYMLINK_NOFOLLOW;
        Ok(sys::statat(self.dir(entry, side), &entry.name, flags)?)
    }

    fn is_symlink(&self, entry: &Entry) -> bool {
        let stat = self.stat(entry, ORACLE);
        stat.is_ok_and(|stat| FileType::from_raw_mode(stat.st_mode).is_symlink())
    }

    fn list(&self, dir: usize, side: usize) -> io::Result<BTreeMap<String, FileType>> {
        let mut listing = BTreeMap::new();
        for entry in sys::Dir::read_from(&self.dirs[dir][side])? {
            let entry = entry?;
            let name = entry.file_name().to_string_lossy().into_owned();
            listing.insert(name, entry.file_type());
        }
        Ok(listing)
    }
}

/// The same file, open both on the FUSE mount and in the local reference directory.
struct Handle {
    files: [File; 2],
    inodes: [u64; 2],
    flags: OFlags,
    /// Identifies the handle in the operation log that a failure prints.
    label: String,
}

struct Worker<'a> {
    model: &'a Model,
    thread: usize,
    rng: StdRng,
    /// Handles that stay open across operations.
    handles: Vec<Handle>,
    opened: u64,
}

impl<'a> Worker<'a> {
    fn run(&mut self, ops: u64, failed: &AtomicBool, count_op: &dyn Fn()) -> Checked {
        // Reseeding keeps later choices independent of how earlier races ended.
        let mut seeds = StdRng::from_rng(&mut self.rng);
        for _ in 0..ops {
            if failed.load(Ordering::Relaxed) {
                return Ok(());
            }
            self.rng = StdRng::seed_from_u64(seeds.random());
            self.step()?;
            count_op();
        }
        let mut handles = std::mem::take(&mut self.handles).into_iter();
        handles.try_for_each(|handle| self.close(handle))
    }

    /// Runs one operation, which makes at least one system call on the mount.
    fn step(&mut self) -> Checked {
        let entry = self.random_entry();
        let create = OFlags::WRONLY | OFlags::CREATE;
        match self.rng.random_range(0..100) {
            0..8 => self.write_file(entry, create | OFlags::TRUNC, false),
            8..16 => self.write_file(entry, create | OFlags::APPEND, false),
            16..18 => self.write_file(entry, create | OFlags::EXCL, false),
            18..21 => self.write_file(entry, OFlags::RDWR, false),
            21 => {
                // A large file that was written completely is eligible for passthrough.
                self.write_file(entry, create | OFlags::TRUNC, true)?;
                self.keep_open(entry, OFlags::RDONLY)
            }
            22..30 => self.read_file(entry),
            30..37 => self.rename(entry),
            37..41 => self.remove(entry),
            41..44 => self.rename_directory(),
            44..48 => self.list(entry.dir),
            48..51 => {
                self.list(entry.dir)?;
                let target = self.random_entry();
                self.rename_to(entry, target, RenameFlags::empty())?;
                self.chmod(target)
            }
            51..55 => self.check_exists(entry),
            55..59 => self.stat_by_path(entry),
            59..61 => self.chmod(entry),
            61..63 => self.truncate(entry),
            63 => self.create_special(entry),
            64..72 => self.open_random(entry),
            _ if self.handles.is_empty() => self.open_random(entry),
            _ => self.use_handle(),
        }
    }

    fn random_entry(&mut self) -> &'a Entry {
        self.model.entries.choose(&mut self.rng).unwrap()
    }

    fn random_mode(&mut self) -> Mode {
        Mode::from(*MODES.choose(&mut self.rng).unwrap())
    }

    fn violation(&self, message: &str) -> String {
        let history = Vec::from(self.model.history.lock().clone()).join("\n  ");
        let thread = self.thread;
        format!("thread {thread}: {message}\nrecent calls, in order of completion:\n  {history}")
    }

    /// Runs `call` on the mount and then on the oracle (the local reference directory), passing the
    /// index of each side, and compares the results. Returns `None` if both failed with the same
    /// errno.
    fn both<T: PartialEq + Debug, E: Into<io::Error>>(
        &self,
        what: &str,
        mut call: impl FnMut(usize) -> Result<T, E>,
    ) -> Checked<Option<T>> {
        let mut call = |side| call(side).map_err(|error| error.into().to_string());
        let found = call(MOUNT);
        let line = format!("{what} -> {found:?}");
        self.model.record(format!("thread {}: {line}", self.thread));
        // A passthrough reader keeps writers out. The call must then have had no effect.
        if self.model.passthrough && found == Err(io::Error::from(Errno::TXTBSY).to_string()) {
            return Ok(None);
        }
        let expected = call(ORACLE);
        if found == expected {
            Ok(found.ok())
        } else {
            Err(self.violation(&format!("{line}, expected {expected:?}")))
        }
    }

    fn open(&mut self, entry: &Entry, flags: OFlags) -> Checked<Option<Handle>> {
        let model = self.model;
        let mode = self.random_mode();
        self.opened += 1;
        let label = format!("h{}.{}", self.thread, self.opened);
        let _entry = entry.lock();
        let _file = model.lock_file_at(entry);
        let mut files = Vec::new();
        let mut inodes = [0; 2];
        let what = format!("{label} = open {entry:?} {flags:?}");
        let opened = self.both(&what, |side| {
            let flags = flags | OFlags::NOFOLLOW | OFlags::CLOEXEC;
            let file = sys::openat(model.dir(entry, side), &entry.name, flags, mode)?;
            let stat = sys::fstat(&file)?;
            inodes[side] = stat.st_ino;
            files.push(File::from(file));
            io::Result::Ok(attributes(&stat))
        })?;
        // Only regular files are kept open.
        let opened = opened.filter(|_| files[ORACLE].metadata().unwrap().is_file());
        Ok(opened.map(|_| Handle {
            files: files.try_into().unwrap(),
            inodes,
            flags,
            label,
        }))
    }

    fn close(&self, handle: Handle) -> Checked {
        let mut files = handle.files.map(Some);
        let what = format!("close {}", handle.label);
        self.both(&what, |side| close(files[side].take().unwrap()))?;
        Ok(())
    }

    fn open_random(&mut self, entry: &Entry) -> Checked {
        let choices = [
            OFlags::RDONLY,
            OFlags::RDONLY | OFlags::CREATE,
            OFlags::RDWR,
            OFlags::RDWR | OFlags::CREATE,
            OFlags::RDWR | OFlags::CREATE | OFlags::TRUNC,
            OFlags::RDWR | OFlags::CREATE | OFlags::EXCL,
            OFlags::RDWR | OFlags::CREATE | OFlags::APPEND,
        ];
        let flags = *choices.choose(&mut self.rng).unwrap();
        self.keep_open(entry, flags)
    }

    fn keep_open(&mut self, entry: &Entry, flags: OFlags) -> Checked {
        let handle = self.open(entry, flags)?;
        self.handles.extend(handle);
        if self.handles.len() > MAX_HANDLES_PER_THREAD {
            let oldest = self.handles.remove(0);
            self.close(oldest)?;
        }
        Ok(())
    }

    fn write_file(&mut self, entry: &Entry, flags: OFlags, large: bool) -> Checked {
        let Some(handle) = self.open(entry, flags)? else {
            return Ok(());
        };
        self.write(&handle, large)?;
        self.close(handle)
    }

    fn read_file(&mut self, entry: &Entry) -> Checked {
        let Some(handle) = self.open(entry, OFlags::RDONLY)? else {
            return Ok(());
        };
        self.read(&handle)?;
        self.close(handle)
    }

    /// Writes at a random offset, or sequentially if the file was opened to append or truncate.
    fn write(&mut self, handle: &Handle, large: bool) -> Checked {
        let length = match self.rng.random_range(0..8) {
            _ if large => LARGE_BYTES,
            0 => self.rng.random_range(1..10_000),
            _ => self.rng.random_range(1..100),
        };
        let tag = format!("<{} {:04x}>", handle.label, self.rng.random::<u16>());
        let data = &tag.as_bytes().repeat(length.div_ceil(tag.len()))[..length];
        let _file = self.model.lock_file(handle.inodes[ORACLE]);
        let end = size(handle) + 100;
        let sequential = handle.flags.intersects(OFlags::APPEND | OFlags::TRUNC);
        let offset = (!sequential).then(|| self.rng.random_range(0..end));
        let what = format!("write {tag} {length} bytes at {offset:?}");
        self.both(&what, |side| match offset {
            Some(offset) => handle.files[side].write_all_at(data, offset),
            None => (&handle.files[side]).write_all(data),
        })?;
        Ok(())
    }

    /// Compares the file's attributes and whole content between the mount and the local reference
    /// directory, and checks that `st_ino` has not changed.
    fn read(&mut self, handle: &Handle) -> Checked {
        let _file = self.model.lock_file(handle.inodes[ORACLE]);
        if self.rng.random() {
            // Evict clean pages, so that the mount has to serve the read.
            sys::fadvise(&handle.files[MOUNT], 0, None, sys::Advice::DontNeed).unwrap();
        }
        let mut buffer = vec![0; size(handle) as usize + 1];
        self.both(&format!("read {}", handle.label), |side| {
            let mut length = 0;
            while let read @ 1.. =
                handle.files[side].read_at(&mut buffer[length..], length as u64)?
            {
                length += read;
            }
            io::Result::Ok(summarize(&buffer[..length]))
        })?;
        self.both(&format!("fstat {}", handle.label), |side| {
            let stat = sys::fstat(&handle.files[side])?;
            let same_inode = stat.st_ino == handle.inodes[side];
            io::Result::Ok(format!("{}, same inode: {same_inode}", attributes(&stat)))
        })?;
        Ok(())
    }

    fn use_handle(&mut self) -> Checked {
        let index = self.rng.random_range(0..self.handles.len());
        let handle = self.handles.remove(index);
        let files = &handle.files;
        let label = &handle.label;
        let writable = handle.flags.contains(OFlags::RDWR);
        let lock_file = || self.model.lock_file(handle.inodes[ORACLE]);
        match self.rng.random_range(0..40) {
            0..6 => return self.close(handle),
            6..9 => {
                self.both(&format!("fsync {label}"), |side| match side {
                    MOUNT => files[side].sync_all(),
                    _ => Ok(()),
                })?;
            }
            9..11 => {
                let what = format!("dup and close {label}");
                self.both(&what, |side| close(files[side].try_clone()?))?;
            }
            11 => {
                // The child closes the descriptors of all threads, and this one last.
                self.both(&format!("fork and close {label}"), |side| match side {
                    MOUNT => Command::new("true")
                        .stdin(files[side].try_clone()?)
                        .status()
                        .map(drop),
                    _ => Ok(()),
                })?;
            }
            12 if writable && !handle.flags.contains(OFlags::APPEND) => self.map(&handle)?,
            13..15 => {
                let _file = lock_file();
                let mode = self.random_mode();
                let what = format!("fchmod {label} {:o}", mode.bits());
                self.both(&what, |side| sys::fchmod(&files[side], mode))?;
            }
            15..18 if writable => {
                let _file = lock_file();
                let length = self.rng.random_range(0..size(&handle) + 200);
                let what = format!("ftruncate {label} {length}");
                self.both(&what, |side| files[side].set_len(length))?;
            }
            18..32 if writable => self.write(&handle, false)?,
            _ => self.read(&handle)?,
        }
        self.handles.insert(index, handle);
        Ok(())
    }

    /// Changes a range of the file on the mount through a shared mapping. The local reference copy
    /// gets the same bytes with `pwrite`.
    fn map(&mut self, handle: &Handle) -> Checked {
        let file_lock = self.model.lock_file(handle.inodes[ORACLE]);
        let size = size(handle);
        if size == 0 {
            drop(file_lock);
            return self.write(handle, false);
        }
        let offset = self.rng.random_range(0..size);
        let length = self.rng.random_range(1..=(size - offset).min(5000));
        let byte = self.rng.random_range(b'A'..=b'Z');
        let what = format!("mmap {} and set {length} bytes at {offset}", handle.label);
        self.both(&what, |side| match side {
            MOUNT => fill_mapped(&handle.files[side], offset, length, byte),
            _ => handle.files[side].write_all_at(&vec![byte; length as usize], offset),
        })?;
        Ok(())
    }

    fn rename(&mut self, from: &Entry) -> Checked {
        let flags = match self.rng.random_range(0..5) {
            0 => RenameFlags::NOREPLACE,
            _ => RenameFlags::empty(),
        };
        let to = self.random_entry();
        self.rename_to(from, to, flags)
    }

    fn rename_to(&self, from: &Entry, to: &Entry, flags: RenameFlags) -> Checked {
        let mut entries = vec![from, to];
        entries.sort_by_key(|entry| (entry.dir, &entry.name));
        entries.dedup_by_key(|entry| (entry.dir, entry.name.clone()));
        let _entries: Vec<_> = entries.into_iter().map(Entry::lock).collect();
        self.both(&format!("rename {from:?} {to:?} {flags:?}"), |side| {
            let from_dir = self.model.dir(from, side);
            let to_dir = self.model.dir(to, side);
            sys::renameat_with(from_dir, &from.name, to_dir, &to.name, flags)
        })?;
        Ok(())
    }

    /// Renames a directory. The test picks from only a few names, so a directory often moves to a
    /// path that another directory had before.
    fn rename_directory(&mut self) -> Checked {
        let dirs = &self.model.dirs;
        let moved = self.rng.random_range(1..DIRS);
        let parent = self.rng.random_range(0..DIRS);
        let name = format!("d{}", self.rng.random_range(1..DIRS));
        let mut tree = self.model.tree.write();
        let (old_parent, old_name) = &tree[moved];
        let what = format!("move dir{moved} from dir{old_parent}/{old_name} to dir{parent}/{name}");
        let renamed = self.both(&what, |side| {
            let from = &dirs[*old_parent][side];
            let to = &dirs[parent][side];
            sys::renameat_with(from, old_name, to, &name, RenameFlags::NOREPLACE)
        })?;
        if renamed.is_some() {
            tree[moved] = (parent, name);
        }
        Ok(())
    }

    fn remove(&self, entry: &Entry) -> Checked {
        let _entry = entry.lock();
        let flags = match self.model.stat(entry, ORACLE) {
            Ok(stat) if FileType::from_raw_mode(stat.st_mode).is_dir() => AtFlags::REMOVEDIR,
            _ => AtFlags::empty(),
        };
        self.both(&format!("unlink {entry:?} {flags:?}"), |side| {
            sys::unlinkat(self.model.dir(entry, side), &entry.name, flags)
        })?;
        Ok(())
    }

    /// Creates a symlink or an empty directory.
    fn create_special(&mut self, entry: &Entry) -> Checked {
        let _entry = entry.lock();
        let dir = |side| self.model.dir(entry, side);
        if self.rng.random_bool(0.7) {
            let target = format!("../target{}", self.rng.random::<u16>());
            let what = format!("symlink {entry:?} to {target}");
            self.both(&what, |side| {
                sys::symlinkat(&target, dir(side), &entry.name)
            })?;
        } else {
            let what = format!("mkdir {entry:?}");
            let mode = Mode::from(0o755);
            self.both(&what, |side| sys::mkdirat(dir(side), &entry.name, mode))?;
        }
        Ok(())
    }

    fn chmod(&mut self, entry: &Entry) -> Checked {
        let model = self.model;
        let mode = self.random_mode();
        let _entry = entry.lock();
        let _file = model.lock_file_at(entry);
        // Symlinks always dangle, so `chmod` and `truncate` never reach a file that is not locked.
        self.both(&format!("chmod {entry:?} {:o}", mode.bits()), |side| {
            sys::chmodat(model.dir(entry, side), &entry.name, mode, AtFlags::empty())
        })?;
        Ok(())
    }

    fn truncate(&mut self, entry: &Entry) -> Checked {
        let model = self.model;
        let length = self.rng.random_range(0..300);
        let _entry = entry.lock();
        let _file = model.lock_file_at(entry);
        self.both(&format!("truncate {entry:?} {length}"), |side| {
            let dir = model.dir(entry, side).as_raw_fd();
            let path = format!("/proc/self/fd/{dir}/{}", entry.name);
            truncate(Path::new(&path), length)
        })?;
        Ok(())
    }

    /// Resolves the entry's full path from the root, and compares its attributes or link target.
    fn stat_by_path(&self, entry: &Entry) -> Checked {
        let model = self.model;
        let tree = model.tree.read();
        let mut path = PathBuf::from(&entry.name);
        let mut dir = entry.dir;
        while dir != 0 {
            path = Path::new(&tree[dir].1).join(path);
            dir = tree[dir].0;
        }
        let _entry = entry.lock();
        let _file = model.lock_file_at(entry);
        self.both(&format!("lstat {entry:?} as {path:?}"), |side| {
            sys::lstat(model.roots[side].join(&path)).map(|stat| attributes(&stat))
        })?;
        if model.is_symlink(entry) {
            let what = format!("readlink {entry:?}");
            self.both(&what, |side| fs::read_link(model.roots[side].join(&path)))?;
        }
        Ok(())
    }

    /// Looks up a directory entry without taking the test's lock on it, so the response can race
    /// with a change.
    fn check_exists(&self, entry: &Entry) -> Checked {
        let version = entry.version();
        let exists = [MOUNT, ORACLE].map(|side| match self.model.stat(entry, side) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(false),
            result => result.map(|_| true).map_err(|error| error.to_string()),
        });
        let stable = entry.unchanged_since(version);
        self.both(&format!("unlocked lookup {entry:?}"), |side| {
            let exists = exists[side].clone().map_err(io::Error::other)?;
            io::Result::Ok(stable.then_some(exists))
        })?;
        Ok(())
    }

    /// Lists a directory without locking it, so the response can race with a change.
    fn list(&self, dir: usize) -> Checked {
        let entries = &self.model.entries[dir * ENTRIES_PER_DIR..][..ENTRIES_PER_DIR];
        let versions: Vec<_> = entries.iter().map(Entry::version).collect();
        let mut listings = [MOUNT, ORACLE].map(|side| Some(self.model.list(dir, side)));
        let changed: Vec<_> = std::iter::zip(entries, versions)
            .filter(|(entry, version)| !entry.unchanged_since(*version))
            .map(|(entry, _)| &entry.name)
            .collect();
        self.both(&format!("list dir{dir} except {changed:?}"), |side| {
            let mut listing = listings[side].take().unwrap()?;
            // Movable directories are checked by `stat_by_path` and by the final comparison.
            listing.retain(|name, _| !name.starts_with(['d', '.']) && !changed.contains(&name));
            io::Result::Ok(listing)
        })?;
        Ok(())
    }
}

/// Returns the size that the file must have. The caller has locked it.
fn size(handle: &Handle) -> u64 {
    handle.files[ORACLE].metadata().unwrap().len()
}

fn attributes(stat: &Stat) -> String {
    match FileType::from_raw_mode(stat.st_mode) {
        FileType::RegularFile => format!("mode {:o}, size {}", stat.st_mode, stat.st_size),
        other => format!("{other:?}"),
    }
}

/// Checks the harness itself, with a second local directory in place of the mount.
#[test]
#[cfg_attr(lacks = "fuse", ignore = "needs FUSE")]
fn model_accepts_a_local_directory_and_rejects_a_corrupted_one() {
    isolated(|| {
        let temp = tempfile::tempdir().unwrap();
        let roots = ["subject", "oracle"].map(|name| temp.path().join(name));
        let model = Model::new(roots.clone());
        model.run(1, test_size(1000, 5000), &|| {}).unwrap();
        let [subject, oracle] = roots.map(|root| Snapshot::of_directory(&root).unwrap());
        subject.check("the subject", &oracle).unwrap();

        // Empty a file after every operation, as a mount that loses writes would.
        let next = AtomicU64::new(0);
        let corrupt = || {
            let index = next.fetch_add(1, Ordering::Relaxed) as usize % model.entries.len();
            let entry = &model.entries[index];
            let flags = OFlags::WRONLY | OFlags::TRUNC | OFlags::CLOEXEC;
            let _no_file = sys::openat(model.dir(entry, MOUNT), &entry.name, flags, Mode::empty());
        };
        let violation = model.run(2, 5000, &corrupt).unwrap_err();
        assert!(violation.contains("expected"), "{violation}");
    });
}
