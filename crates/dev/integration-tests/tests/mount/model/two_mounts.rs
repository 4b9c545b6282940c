//! Two mounts and a direct bucket writer change the same files. Every write and read is recorded,
//! and [`History::check`] verifies close-to-open consistency and that no acknowledged write is
//! lost, duplicated or misplaced.
//!
//! The run is split into rounds, each in a new directory, which keeps files and histories small.
//! A round has one directory that stays in place and two that both mounts rename. The bucket writer
//! only uses files that are never renamed, because its writes would otherwise conflict with pending
//! moves.
//!
//! Threads of the same mount see each other's unpublished writes, so they lock a file against each
//! other. Only appends that are acknowledged by `fsync` share it. Nothing orders the two mounts.

mod history;

use std::collections::{BTreeMap, HashMap};
use std::fs::{self, File};
use std::io::{self, Read as _, Write as _};
use std::os::unix::fs::FileExt as _;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::{Mutex, RwLock};
use rand::rngs::StdRng;
use rand::seq::SliceRandom as _;
use rand::{RngExt as _, SeedableRng as _};
use rustix::fs::{self as sys, AtFlags, OFlags, RenameFlags};
use rustix::io::Errno;

use self::history::{Actor, CELL_BYTES, Change, History, Outcome, Read, Write, decode, encode};
use super::snapshot::Snapshot;
use super::{LARGE_BYTES, Run, THREADS, run_workers};
use crate::syscalls::close;

const OPS_PER_ROUND: u64 = 400;
/// The initial names of the directories in each round of the test. The first one is never renamed.
const DIRS: [&str; 3] = ["fixed", "p0", "p1"];
/// The names between which the test renames its two movable directories.
const MOVING_NAMES: [&str; 3] = ["p0", "p1", "p2"];
const LARGE_CELLS: usize = LARGE_BYTES / CELL_BYTES;
/// The length of a file that the test edits in place, in 32-byte cells. Each edit overwrites a
/// different cell, and there are enough cells for every operation of a test round to be an edit.
const EDITED_CELLS: usize = OPS_PER_ROUND as usize + 1;

type Checked<T = ()> = Result<T, String>;

pub(super) fn run(run: &Run) -> Checked {
    let mounts = [run.mount("mount0"), run.mount("mount1")];
    let mut seeds = StdRng::seed_from_u64(run.seed);
    let clock = AtomicU64::new(0);
    for number in 0..run.target_ops.div_ceil(OPS_PER_ROUND) {
        let ops = OPS_PER_ROUND.min(run.target_ops - number * OPS_PER_ROUND);
        let round = Round::new(run, &mounts, format!("round{number}"), &clock)?;
        let seed = seeds.random();
        run.with_faults(seed, || {
            run_workers(seed, |thread, mut seeds, failed| {
                for _ in 0..ops.div_ceil(THREADS) {
                    if failed.load(Ordering::Relaxed) {
                        break;
                    }
                    round.step(thread % 2, &mut StdRng::seed_from_u64(seeds.random()))?;
                    run.count_op();
                }
                Ok(())
            })
        })?;
        round.history.lock().check()?;
        round.check_blocked_calls()?;
        run.cluster.wait_until_idle();
        round.read_final_state()?;
        round.history.lock().check()?;
    }

    run.cluster.cli(&["fs", "sync", "--recursive", "/data"]);
    let bucket = Snapshot::of_bucket(&run.cluster);
    let fresh = run.mount("fresh");
    for round in fs::read_dir(&fresh).unwrap() {
        // Warm the cache one round at a time, so that the watchdog sees progress in a long run.
        Snapshot::of_directory(&round.unwrap().path())?;
        run.cluster.report_progress();
    }
    let snapshot = Snapshot::of_directory(&fresh)?.into_objects();
    snapshot.check("a fresh mount", &bucket)
}

/// A file, identified by its directory's index in [`DIRS`] and its name.
struct Target {
    dir: usize,
    name: String,
}

impl Target {
    fn new(dir: usize, name: impl Into<String>) -> Self {
        let name = name.into();
        Self { dir, name }
    }

    /// Returns the name that identifies this file in the recorded history of reads and writes.
    fn label(&self) -> String {
        format!("dir{}/{}", self.dir, self.name)
    }
}

/// Serializes the test threads that use one file through the same mount, since they would see each
/// other's unfinished writes.
type FileLock = Arc<RwLock<()>>;

struct Round<'a> {
    run: &'a Run,
    name: String,
    /// The directory of the current test round, opened on each of the two mounts.
    roots: [File; 2],
    /// The directories of [`DIRS`] on each mount. They stay open while they are renamed.
    dirs: [Vec<File>; 2],
    /// Provides timestamps and write ids that are unique in the run.
    clock: &'a AtomicU64,
    steps: AtomicU64,
    edits: AtomicU64,
    locks: Mutex<HashMap<(usize, String), FileLock>>,
    history: Mutex<History>,
    blocked_calls: Mutex<Vec<BlockedCall>>,
}

/// A call that has failed with `EIO`, which is correct only after a failed publish on its mount.
#[derive(Debug)]
struct BlockedCall {
    mount: usize,
    /// The label of its file, or `None` for the rename of a directory.
    file: Option<String>,
    time: u64,
}

impl<'a> Round<'a> {
    fn new(
        run: &'a Run,
        mounts: &[PathBuf; 2],
        name: String,
        clock: &'a AtomicU64,
    ) -> Checked<Self> {
        let roots = mounts.each_ref().map(|mount| mount.join(&name));
        for (index, dir) in DIRS.iter().enumerate() {
            fs::create_dir_all(roots[0].join(dir)).unwrap();
            // This file identifies the directory after it has been renamed.
            fs::write(roots[0].join(dir).join(format!("is-dir{index}")), "").unwrap();
        }
        let open_dirs = |root: &PathBuf| DIRS.map(|dir| File::open(root.join(dir)).unwrap()).into();
        let round = Self {
            run,
            name,
            dirs: roots.each_ref().map(open_dirs),
            roots: roots.map(|root| File::open(root).unwrap()),
            clock,
            steps: AtomicU64::new(0),
            edits: AtomicU64::new(0),
            locks: Mutex::default(),
            blocked_calls: Mutex::default(),
            history: Mutex::new(History {
                names_ttl: run.config.names_ttl,
                ..History::default()
            }),
        };
        round.overwrite(0, &Target::new(1, "edited"), EDITED_CELLS)?;
        round.overwrite(1, &Target::new(2, "edited-large"), LARGE_CELLS)?;
        Ok(round)
    }

    fn tick(&self) -> u64 {
        self.clock.fetch_add(1, Ordering::SeqCst)
    }

    fn lock(&self, mount: usize, target: &Target) -> FileLock {
        let mut locks = self.locks.lock();
        Arc::clone(locks.entry((mount, target.label())).or_default())
    }

    /// Runs one random operation on the mount with index `mount`, sometimes preceded by one
    /// directly on the bucket.
    fn step(&self, mount: usize, rng: &mut StdRng) -> Checked {
        // New names keep appearing, so that all writers race to create them.
        let generation = self.steps.fetch_add(1, Ordering::Relaxed) / 16;
        let shared = match rng.random_range(0..3) {
            0 => Target::new(0, "shared"),
            _ => Target::new(0, format!("new{generation}")),
        };
        let dir = rng.random_range(0..DIRS.len());
        let log = Target::new(dir, "log");
        let rotated = Target::new(dir, "rotated");
        let replaced = Target::new(dir, "replaced");
        let large = Target::new(0, "shared-large");
        let edited = match rng.random_range(0..8) {
            0 => Target::new(2, "edited-large"),
            _ => Target::new(1, "edited"),
        };
        let cells = rng.random_range(1..20);
        match rng.random_range(0..200) {
            0..12 => self.put(&shared, cells)?,
            12 => self.put(&large, LARGE_CELLS)?,
            13..50 => self.get(&shared),
            _ => {}
        }
        match rng.random_range(0..100) {
            0..6 => self.overwrite(mount, &shared, cells),
            6..14 => self.append(mount, &shared, rng),
            14..19 => self.touch(mount, &shared),
            19..28 => self.read(mount, &shared),
            28..40 => self.append(mount, &log, rng),
            40..48 => self.read(mount, &log),
            48..57 => self.append(mount, &rotated, rng),
            57..60 => self.rotate(mount, &rotated),
            60..62 => self.read(mount, &rotated),
            62..67 => self.replace(mount, &replaced, cells),
            67..69 => self.overwrite(mount, &replaced, cells),
            69..72 => self.append(mount, &replaced, rng),
            72..79 => self.read(mount, &replaced),
            79..87 => self.edit(mount, &edited),
            87..93 => self.read(mount, &edited),
            93 => self.overwrite(mount, &large, LARGE_CELLS),
            94 => self.append(mount, &large, rng),
            95..97 => self.read(mount, &large),
            _ => self.rename_directory(mount, rng),
        }
    }

    fn open(&self, mount: usize, target: &Target, flags: OFlags) -> io::Result<File> {
        let dir = &self.dirs[mount][target.dir];
        let flags = flags | OFlags::CLOEXEC;
        loop {
            match sys::openat(dir, &target.name, flags, 0o644.into()) {
                // A reader has closed the file, but its `RELEASE` is late.
                Err(Errno::TXTBSY) if self.run.config.passthrough => {}
                opened => return Ok(opened?.into()),
            }
        }
    }

    fn unexpected(&self, what: &str, target: &Target, error: &io::Error) -> String {
        let label = target.label();
        let history = self.history.lock();
        let writes = history.describe_writes(&label, u64::MAX);
        format!("{what} of {label} failed: {error}\n{writes}")
    }

    /// Calls `write` with a new write ID and records the outcome in the history. `rejections` are
    /// the errors that this kind of write is allowed to fail with when it conflicts with another
    /// writer.
    fn record(
        &self,
        actor: Actor,
        target: &Target,
        change: Change,
        rejections: &[Errno],
        write: impl FnOnce(u64) -> io::Result<()>,
    ) -> Checked {
        let id = self.tick();
        let result = write(id);
        let time = id..self.tick();
        let outcome = match result {
            Ok(()) => Outcome::Acknowledged,
            Err(error) => match Errno::from_io_error(&error) {
                Some(errno) if rejections.contains(&errno) => Outcome::Rejected(errno),
                // After a lost response, a concurrent write can hide whether this one committed.
                Some(Errno::IO) if self.run.config.faults => Outcome::InDoubt,
                _ => {
                    let what = format!("{change:?} by {actor:?} at {time:?}");
                    return Err(self.unexpected(&what, target, &error));
                }
            },
        };
        self.history.lock().writes.push(Write {
            id,
            file: target.label(),
            actor,
            change,
            time,
            outcome,
        });
        Ok(())
    }

    /// Records a call for a later check, because the failed write may not be in the history yet.
    fn record_blocked(&self, mount: usize, target: Option<&Target>) {
        let file = target.map(Target::label);
        let time = self.tick();
        self.blocked_calls
            .lock()
            .push(BlockedCall { mount, file, time });
    }

    fn check_blocked_calls(&self) -> Checked {
        let history = self.history.lock();
        for call in self.blocked_calls.lock().iter() {
            let is_cause = |write: &Write| {
                let is_affected = match &call.file {
                    Some(file) => write.file == *file,
                    None => !write.file.starts_with("dir0/"),
                };
                is_affected
                    && write.actor == Actor::Mount(call.mount)
                    && write.outcome != Outcome::Acknowledged
                    && write.time.start < call.time
            };
            if !history.writes.iter().any(is_cause) {
                return Err(format!("EIO without a failed publish: {call:?}"));
            }
        }
        Ok(())
    }

    fn write_whole(&self, mount: usize, target: &Target, bytes: &[u8]) -> io::Result<()> {
        let flags = OFlags::WRONLY | OFlags::CREATE | OFlags::TRUNC;
        let mut file = self.open(mount, target, flags)?;
        file.write_all(bytes)?;
        close(file)
    }

    fn overwrite(&self, mount: usize, target: &Target, cells: usize) -> Checked {
        let lock = self.lock(mount, target);
        let _exclusive = lock.write();
        let change = Change::Overwrite(cells);
        let rejections = &[Errno::STALE];
        self.record(Actor::Mount(mount), target, change, rejections, |id| {
            self.write_whole(mount, target, &encode(id, cells))
        })
    }

    /// Writes a temporary file of `cells` 32-byte units and renames it over `target`.
    fn replace(&self, mount: usize, target: &Target, cells: usize) -> Checked {
        let lock = self.lock(mount, target);
        let _exclusive = lock.write();
        let change = Change::Overwrite(cells);
        let rejections = &[Errno::BUSY, Errno::STALE];
        self.record(Actor::Mount(mount), target, change, rejections, |id| {
            let temporary = Target::new(target.dir, format!("temporary{id}"));
            let dir = &self.dirs[mount][target.dir];
            let result = (self.write_whole(mount, &temporary, &encode(id, cells)))
                .and_then(|()| Ok(sys::renameat(dir, &temporary.name, dir, &target.name)?));
            if result.is_err() {
                let _maybe_missing = sys::unlinkat(dir, &temporary.name, AtFlags::empty());
            }
            result
        })
    }

    /// Appends to `target` in one of two ways, chosen at random: one record followed by `close`, or
    /// two records that are each followed by `fsync`. A write counts as acknowledged when its
    /// `close` or `fsync` succeeds.
    fn append(&self, mount: usize, target: &Target, rng: &mut StdRng) -> Checked {
        let lock = self.lock(mount, target);
        let change = Change::Append;
        let flags = OFlags::WRONLY | OFlags::CREATE | OFlags::APPEND;
        if rng.random_bool(0.7) {
            let _exclusive = lock.write();
            return self.record(Actor::Mount(mount), target, change, &[], |id| {
                let mut file = self.open(mount, target, flags)?;
                file.write_all(&encode(id, 1))?;
                close(file)
            });
        }
        let _shared = lock.read();
        let file = self.open(mount, target, flags);
        let mut file = file.map_err(|error| self.unexpected("open", target, &error))?;
        for _ in 0..2 {
            self.record(Actor::Mount(mount), target, change, &[], |id| {
                file.write_all(&encode(id, 1))?;
                file.sync_all()
            })?;
        }
        match close(file) {
            // The error of an earlier `fsync` may be reported again.
            Err(error) if self.run.config.faults && is(&error, Errno::IO) => Ok(()),
            result => result.map_err(|error| self.unexpected("close", target, &error)),
        }
    }

    fn edit(&self, mount: usize, target: &Target) -> Checked {
        let lock = self.lock(mount, target);
        let _exclusive = lock.write();
        let cell = 1 + self.edits.fetch_add(1, Ordering::Relaxed) as usize;
        let change = Change::Edit(cell);
        self.record(Actor::Mount(mount), target, change, &[Errno::STALE], |id| {
            let file = self.open(mount, target, OFlags::RDWR)?;
            file.write_all_at(&encode(id, 1), (cell * CELL_BYTES) as u64)?;
            close(file)
        })
    }

    /// Opens with `O_CREAT` and writes nothing, which must not change an existing file.
    fn touch(&self, mount: usize, target: &Target) -> Checked {
        let lock = self.lock(mount, target);
        let _exclusive = lock.write();
        let file = self.open(mount, target, OFlags::WRONLY | OFlags::CREATE);
        match file.and_then(close) {
            Err(error) if self.run.config.faults && is(&error, Errno::IO) => Ok(()),
            result => result.map_err(|error| self.unexpected("touch", target, &error)),
        }
    }

    /// Renames the append-only file `target` to a unique name, as log rotation does, without
    /// locking out its writers.
    fn rotate(&self, mount: usize, target: &Target) -> Checked {
        let dir = &self.dirs[mount][target.dir];
        let name = format!("{}.{}", target.name, self.tick());
        match sys::renameat(dir, &target.name, dir, name) {
            Ok(()) | Err(Errno::NOENT | Errno::BUSY) => Ok(()),
            Err(Errno::IO) => {
                self.record_blocked(mount, Some(target));
                Ok(())
            }
            Err(errno) => Err(self.unexpected("rename", target, &errno.into())),
        }
    }

    /// Tries random pairs of names until one rename succeeds.
    fn rename_directory(&self, mount: usize, rng: &mut StdRng) -> Checked {
        let mut pairs = [(0, 1), (0, 2), (1, 0), (1, 2), (2, 0), (2, 1)];
        pairs.shuffle(rng);
        let root = &self.roots[mount];
        for (from, to) in pairs.map(|(from, to)| (MOVING_NAMES[from], MOVING_NAMES[to])) {
            match sys::renameat_with(root, from, root, to, RenameFlags::NOREPLACE) {
                Ok(()) => break,
                // The kernel may still cache a directory that the other mount has moved.
                Err(Errno::NOENT | Errno::EXIST | Errno::STALE | Errno::BUSY) => {}
                Err(Errno::IO) => self.record_blocked(mount, None),
                Err(errno) => return Err(format!("rename of {from} to {to} failed: {errno}")),
            }
        }
        Ok(())
    }

    fn read(&self, mount: usize, target: &Target) -> Checked {
        let lock = self.lock(mount, target);
        let _exclusive = lock.write();
        let start = self.tick();
        let mut bytes = Vec::new();
        let mut file = self.open(mount, target, OFlags::RDONLY);
        if file.as_ref().is_err_and(|error| is(error, Errno::STALE))
            && self.may_need_two_retries(mount, target)
        {
            file = self.open(mount, target, OFlags::RDONLY);
        }
        let parts = match file.and_then(|mut file| file.read_to_end(&mut bytes)) {
            Ok(_) => vec![decode(&bytes)],
            Err(error) if is(&error, Errno::NOENT) => Vec::new(),
            // A file cannot be read after a failed publish, which the history must have.
            Err(error) if is(&error, Errno::IO) => {
                self.record_blocked(mount, Some(target));
                return Ok(());
            }
            // The old version of a large file may be deleted before it is cached.
            Err(error) if is(&error, Errno::STALE) && target.name.ends_with("large") => {
                return Ok(());
            }
            Err(error) => return Err(self.unexpected("read", target, &error)),
        };
        let read = Read {
            file: target.label(),
            actor: Actor::Mount(mount),
            time: start..self.tick(),
            parts,
            complete: target.name != "rotated",
        };
        self.history.lock().reads.push(read);
        Ok(())
    }

    /// Returns whether an `open` can need two retries, of which the kernel makes only one. With
    /// `names.ttl`, the kernel briefly keeps the entry of a file whose edit was rejected, which takes
    /// one. The other mount's rename of the directory takes the second.
    fn may_need_two_retries(&self, mount: usize, target: &Target) -> bool {
        let history = self.history.lock();
        let is_own = |it: &&Write| it.file == target.label() && it.actor == Actor::Mount(mount);
        let last = history.writes.iter().rfind(is_own);
        let was_rejected = last.is_some_and(|write| write.is_rejected());
        self.run.config.names_ttl && target.dir != 0 && was_rejected
    }

    fn key(&self, target: &Target) -> String {
        format!("{}/{}/{}", self.name, DIRS[target.dir], target.name)
    }

    fn put(&self, target: &Target, cells: usize) -> Checked {
        self.record(Actor::Bucket, target, Change::Overwrite(cells), &[], |id| {
            self.run.cluster.put(&self.key(target), encode(id, cells));
            Ok(())
        })
    }

    fn get(&self, target: &Target) {
        self.read_objects(target.label(), &[self.key(target)]);
    }

    fn read_objects(&self, file: String, keys: &[String]) {
        let start = self.tick();
        let objects = keys.iter().filter_map(|key| self.run.cluster.get(key));
        let read = Read {
            file,
            actor: Actor::Bucket,
            parts: objects.map(|bytes| decode(&bytes)).collect(),
            time: start..self.tick(),
            complete: true,
        };
        self.history.lock().reads.push(read);
    }

    /// Reads all objects of this test round directly from the bucket, and adds the reads to the
    /// history as the final state. A file that was written but has no object is recorded as
    /// missing.
    fn read_final_state(&self) -> Checked {
        let keys = self.run.cluster.keys(&format!("{}/", self.name));
        let paths = keys.iter().map(|key| key.rsplit_once('/').unwrap());
        let dirs: HashMap<_, _> = (paths.clone())
            .filter_map(|(dir, name)| Some((dir, name.strip_prefix("is-")?)))
            .collect();
        if dirs.len() != DIRS.len() {
            return Err(format!("directories were lost or duplicated: {keys:?}"));
        }
        let mut files: BTreeMap<String, Vec<String>> = BTreeMap::new();
        for write in &self.history.lock().writes {
            files.entry(write.file.clone()).or_default();
        }
        for (dir, name) in paths.filter(|(_, name)| !name.is_empty()) {
            let key = format!("{dir}/{name}");
            let stray = || format!("misplaced: {key} is in a directory that no mount created");
            let dir = dirs.get(dir).ok_or_else(stray)?;
            let unrotated = name.split('.').next().unwrap();
            let parts = files.entry(format!("{dir}/{unrotated}")).or_default();
            parts.push(key);
        }
        for (file, keys) in files {
            self.read_objects(file, &keys);
        }
        Ok(())
    }
}

fn is(error: &io::Error, errno: Errno) -> bool {
    Errno::from_io_error(error) == Some(errno)
}
