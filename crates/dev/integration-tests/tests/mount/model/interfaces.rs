//! Two mounts, the S3 endpoint, the library and a direct bucket writer use the same files, while
//! copies in the store are slow. Mounts and the server are killed, and backups are restored.
//!
//! One thread runs all operations, so the [`Oracle`] knows the exact contents of every file. What
//! runs concurrently is the work that a call leaves behind: moves, cache fills and recovery. Where
//! an outcome depends on that timing, a [`Gate`] stops the work.
//!
//! Each round has a new directory. It runs every kind of operation in a random order, and then
//! compares the bucket and all interfaces with the oracle. Every run has at least one round for each
//! disruption. A short run divides the operations among these rounds.

mod actors;
mod disruptions;
mod operations;
mod oracle;
mod pipelines;
mod tables;

use std::collections::{BTreeSet, VecDeque};
use std::time::{Duration, Instant};

use arustio_client::{PendingKind, RecoveryControl as _};
use arustio_testkit::s3::{FaultAction, FaultRule, Faults, RuleId, S3Operation};
use arustio_testkit::test_cluster::HANG_TIMEOUT;
use rand::rngs::StdRng;
use rand::seq::{IndexedRandom as _, SliceRandom as _};
use rand::{RngExt as _, SeedableRng as _};

use self::actors::{Actors, Interface};
use self::oracle::Oracle;
use super::Run;
use crate::fixture::{BUCKET, random_bytes};

type Checked<T = ()> = Result<T, String>;
type Operation = fn(&mut Round<'_>) -> Checked;

/// The directories that every round starts with. Only the last one is ever renamed.
const DIRS: [&str; 3] = ["a", "b", ROTATED_DIR];
const ROTATED_DIR: &str = "tmp";
const FILES_PER_DIR: usize = 3;
/// The size of a large file, in bytes. A small read caches only 256 KiB of it.
const LARGE_FILE_BYTES: usize = 600 << 10;
/// How long each copy in the store takes: longer than several operations.
const COPY_DURATION: Duration = Duration::from_millis(40);
/// After the first rounds, which run each disruption once, one round in this many has one.
const ROUNDS_PER_DISRUPTION: usize = 10;
/// The number of steps that a violation prints.
const REPORTED_STEPS: usize = 20;

const COPIES: [S3Operation; 2] = [S3Operation::CopyObject, S3Operation::UploadPartCopy];

pub(super) fn run(run: &Run) -> Checked {
    run.cluster
        .cli(&["fs", "set-conf", "/data", "--unset", "sync.interval"]);
    let output = actors::absolute(pipelines::OUTPUT_DIR);
    run.cluster.cli(&["fs", "mkdir", &output]);
    run.cluster
        .cli(&["fs", "set-conf", &output, "sync.interval=1h"]);
    let mut actors = Actors::start(run);
    let mut seeds = StdRng::seed_from_u64(run.seed);
    let mut remaining = run.target_ops;
    let min_rounds = disruptions::ALL.len();
    for number in 0.. {
        let mut round = Round {
            run,
            actors: &mut actors,
            rng: StdRng::from_rng(&mut seeds),
            root: format!("round{number}"),
            oracle: Oracle::default(),
            started: Instant::now(),
            steps: VecDeque::new(),
            last_file: String::new(),
            directories: 0,
        };
        let mut operations = operations::all();
        operations.extend(pipelines::ALL);
        operations.extend(tables::ALL);
        if run.target_ops < (min_rounds * operations.len()) as u64 {
            let share = operations.into_iter().skip(number % min_rounds);
            operations = share.step_by(min_rounds).collect();
        }
        operations.shuffle(&mut round.rng);
        operations.extend(disruption(number));
        remaining = remaining.saturating_sub(operations.len() as u64);
        if let Err(violation) = round.run(&operations) {
            let steps = Vec::from(round.steps).join("\n    ");
            return Err(format!("{violation}\n  last steps:\n    {steps}"));
        }
        let elapsed = round.started.elapsed();
        eprintln!("round {number} passed in {elapsed:.1?}; {remaining} operations remain");
        if remaining == 0 && number + 1 >= min_rounds {
            break;
        }
    }
    Ok(())
}

/// Returns the disruption that ends the round `number`, if it has one.
fn disruption(number: usize) -> Option<Operation> {
    let all = disruptions::ALL;
    if number < all.len() {
        return Some(all[number]);
    }
    let index = number / ROUNDS_PER_DISRUPTION % all.len();
    number
        .is_multiple_of(ROUNDS_PER_DISRUPTION)
        .then_some(all[index])
}

/// One round of the test. Its paths are keys in the bucket, and relative to every interface's root.
struct Round<'a> {
    run: &'a Run,
    actors: &'a mut Actors,
    rng: StdRng,
    root: String,
    oracle: Oracle,
    started: Instant,
    /// The most recent steps with their start times, oldest first.
    steps: VecDeque<String>,
    /// The file of the previous operation, which the next one is likely to use too.
    last_file: String,
    /// The number of directory names that were used.
    directories: usize,
}

impl<'a> Round<'a> {
    fn run(&mut self, operations: &[Operation]) -> Checked {
        let _slow_copies = self.inject(FaultAction::Delay(COPY_DURATION), &COPIES);
        let root = self.root.clone();
        self.step(
            Interface::Library,
            &format!("mkdir {root}"),
            |actors, via| actors.create_dir(via, &root),
        )?;
        // No check of the store may refresh what the bucket writer has made stale.
        let path = actors::absolute(&root);
        (self.run.cluster).cli(&["fs", "set-conf", &path, "sync.interval=never"]);
        for dir in DIRS {
            self.create_dir(&format!("{root}/{dir}"))?;
        }
        self.last_file = format!("{root}/a/f0");
        for operation in operations {
            operation(self)?;
            self.run.count_op();
        }
        self.wait_until_idle()?;
        self.check_bucket(&root)?;
        self.sync(&root)?;
        let listed = self.step(Interface::S3, "list everything", |actors, _| {
            actors.list_objects(&root)
        })?;
        self.oracle.check_sizes(&listed)?;
        for path in self.oracle.files_under(&root) {
            let via = self.pick_interface();
            self.read(via, &path)?;
        }
        self.step(Interface::Library, "remove everything", |actors, _| {
            actors.remove_tree(&root)
        })?;
        self.oracle = Oracle::default();
        self.check_bucket(&root)
    }

    fn log(&mut self, step: String) {
        if self.steps.len() == REPORTED_STEPS {
            self.steps.pop_front();
        }
        let step = format!("{:>9.3?} {step}", self.started.elapsed());
        self.steps.push_back(step);
    }

    /// Logs and runs `call`, which may fail.
    fn attempt<T>(
        &mut self,
        via: Interface,
        what: &str,
        call: impl Fn(&Actors, Interface) -> std::io::Result<T>,
    ) -> std::io::Result<T> {
        self.log(format!("{via:?}: {what}"));
        let result = call(self.actors, via);
        if let Err(error) = &result {
            self.log(format!("  failed: {error}"));
        }
        result
    }

    /// Logs and runs `call`, which must succeed.
    fn step<T>(
        &mut self,
        via: Interface,
        what: &str,
        call: impl Fn(&Actors, Interface) -> std::io::Result<T>,
    ) -> Checked<T> {
        let result = self.attempt(via, what, call);
        result.map_err(|error| format!("{via:?}: {what} failed: {error}"))
    }

    /// Returns the path of a file in [`DIRS`], which need not exist.
    fn pick_path(&mut self) -> String {
        if self.rng.random() {
            self.last_file = self.pick_other_path();
        }
        self.last_file.clone()
    }

    /// Returns a path like [`pick_path`](Self::pick_path), which is not the one that it last returned.
    fn pick_other_path(&mut self) -> String {
        loop {
            let dir = DIRS.choose(&mut self.rng).unwrap();
            let number = self.rng.random_range(0..FILES_PER_DIR);
            let path = format!("{}/{dir}/f{number}", self.root);
            if path != self.last_file {
                return path;
            }
        }
    }

    /// Returns the path of a file in [`DIRS`], and writes it if it does not exist.
    fn pick_file(&mut self) -> Checked<String> {
        let path = self.pick_path();
        if self.oracle.contents(&path).is_none() {
            let via = self.pick_interface();
            self.write_new_version(via, &path)?;
        }
        Ok(path)
    }

    fn pick_interface(&mut self) -> Interface {
        *Interface::ALL.choose(&mut self.rng).unwrap()
    }

    fn pick_mount(&mut self) -> usize {
        self.rng.random_range(0..actors::MOUNTS)
    }

    fn random_contents(&mut self) -> Vec<u8> {
        let length = match self.rng.random_range(0..20) {
            0 => 0,
            1 => LARGE_FILE_BYTES,
            _ => self.rng.random_range(1..2000),
        };
        random_bytes(self.rng.random(), length)
    }

    /// Returns a directory path that this round has not used.
    fn unused_dir(&mut self) -> String {
        self.directories += 1;
        format!("{}/dir{}", self.root, self.directories)
    }

    /// Creates a directory with several files, and returns its path.
    fn new_dir(&mut self) -> Checked<String> {
        let dir = self.unused_dir();
        self.create_dir(&dir)?;
        for number in 0..FILES_PER_DIR {
            let via = self.pick_interface();
            self.write_new_version(via, &format!("{dir}/f{number}"))?;
        }
        Ok(dir)
    }

    /// Makes the store's `operations` have the fault `action` until the result is dropped.
    fn inject(&self, action: FaultAction, operations: &[S3Operation]) -> Gate<'a> {
        let faults = self.run.cluster.s3.faults();
        let add = |operation: &S3Operation| faults.add(FaultRule::new(action).on(*operation));
        let rules = operations.iter().map(add).collect();
        Gate { faults, rules }
    }

    /// Makes the mounts move objects in the background for the rest of the round.
    fn move_in_background(&self) {
        let root = actors::absolute(&self.root);
        let set = ["fs", "set-conf", &root, "write.type=ASYNC_THROUGH"];
        self.run.cluster.cli(&set);
    }

    /// Keeps every move from completing until the result is dropped. Renames still return.
    fn stop_moves(&mut self) -> Checked<Gate<'a>> {
        self.move_in_background();
        self.stop(&COPIES)
    }

    fn stop(&mut self, operations: &[S3Operation]) -> Checked<Gate<'a>> {
        self.wait_until_idle()?;
        self.log(format!("the store fails {operations:?}"));
        Ok(self.inject(FaultAction::SlowDown, operations))
    }

    /// Waits until no operation is pending.
    fn wait_until_idle(&mut self) -> Checked {
        let started = Instant::now();
        loop {
            let pending = self.actors.block_on(self.actors.library.pending());
            let pending = pending.map_err(|error| error.to_string())?;
            if pending.is_empty() {
                return Ok(());
            }
            let is_lost = (pending.iter()).any(|item| item.kind == PendingKind::LostFile);
            if is_lost || started.elapsed() > HANG_TIMEOUT {
                return Err(format!("operations do not complete: {pending:?}"));
            }
            self.run.cluster.report_progress();
            // A retry can be seconds away, and each listing is work for the server.
            std::thread::sleep((COPY_DURATION + started.elapsed()) / 4);
        }
    }

    /// Checks that the bucket has exactly the oracle's files under `dir`, and no unfinished upload.
    fn check_bucket(&self, dir: &str) -> Checked {
        let cluster = &self.run.cluster;
        let mut paths = BTreeSet::from_iter(self.oracle.files_under(dir));
        paths.extend(cluster.keys(&format!("{dir}/")));
        paths.retain(|key| !key.ends_with('/'));
        for path in paths {
            self.check_object(&path)?;
        }
        match cluster.s3.backdoor().uploads(BUCKET).first() {
            Some(upload) => Err(format!("an upload was left behind: {upload:?}")),
            None => Ok(()),
        }
    }

    fn check_object(&self, path: &str) -> Checked {
        let object = self.run.cluster.get(path);
        self.oracle.check_object(path, object.as_deref())
    }
}

/// Fault rules that apply until this is dropped.
struct Gate<'a> {
    faults: &'a Faults,
    rules: Vec<RuleId>,
}

impl Drop for Gate<'_> {
    fn drop(&mut self) {
        for rule in &self.rules {
            self.faults.remove(*rule);
        }
    }
}
