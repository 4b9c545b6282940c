//! The concurrent model test: configuration, store faults and failure reports for all modes.
//!
//! A seed fixes the random choices of every thread and of the fault rules. It does not fix the
//! thread interleaving, so a replay may need several runs to hit the same race.

mod interfaces;
mod one_mount;
mod snapshot;
mod two_mounts;

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::mpsc;
use std::thread;
use std::time::{Duration, Instant};

use arustio_testkit::s3::{FaultAction, FaultRule, Faults};
use arustio_testkit::size::test_size;
use parking_lot::Mutex;
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};

use crate::fixture::{BIN_DIR, Cluster, Mount, MountOptions, parameter};
use crate::isolation::{isolated, isolated_as_root, test_name};

const SEED: &str = "ARUSTIO_MOUNT_SEED";
const OPS: &str = "ARUSTIO_MOUNT_OPS";
const CONFIGS: &str = "ARUSTIO_MOUNT_CONFIGS";

const FEATURES: &str = "default,names-ttl,passthrough,pid-namespace,faults";
const THREADS: u64 = 4;
/// The size of a large test file, in bytes. It is just above 1 MiB, the minimum file size for FUSE
/// passthrough.
const LARGE_BYTES: usize = (1 << 20) + 8192;

#[test]
#[cfg_attr(lacks = "fuse", ignore = "needs FUSE")]
fn one_mount_behaves_like_a_local_directory() {
    isolated(|| run_configs(portable_configs(), one_mount_ops(), one_mount::run));
}

#[test]
#[cfg_attr(lacks = "fuse", ignore = "needs FUSE")]
fn two_mounts_and_a_bucket_writer_lose_no_acknowledged_write() {
    isolated(|| run_configs(portable_configs(), two_mounts_ops(), two_mounts::run));
}

#[test]
#[cfg_attr(lacks = "fuse", ignore = "needs FUSE")]
fn no_data_is_lost_across_interfaces_kills_and_restores() {
    isolated(|| run_configs("default", test_size(101, 100_000), interfaces::run));
}

#[test]
#[cfg_attr(lacks = "passthrough", ignore = "needs FUSE passthrough")]
fn one_mount_behaves_like_a_local_directory_with_passthrough() {
    isolated(|| run_configs("passthrough", one_mount_ops(), one_mount::run));
}

#[test]
#[cfg_attr(lacks = "passthrough", ignore = "needs FUSE passthrough")]
fn two_mounts_and_a_bucket_writer_lose_no_acknowledged_write_with_passthrough() {
    isolated(|| run_configs("passthrough", two_mounts_ops(), two_mounts::run));
}

#[test]
#[cfg_attr(lacks = "fuse-as-root", ignore = "needs FUSE and root")]
fn one_mount_behaves_like_a_local_directory_in_a_pid_namespace() {
    isolated_as_root(|| run_configs("pid-namespace", one_mount_ops(), one_mount::run));
}

#[test]
#[cfg_attr(lacks = "fuse-as-root", ignore = "needs FUSE and root")]
fn two_mounts_and_a_bucket_writer_lose_no_acknowledged_write_in_a_pid_namespace() {
    isolated_as_root(|| run_configs("pid-namespace", two_mounts_ops(), two_mounts::run));
}

/// Returns the configurations that need nothing but FUSE. `faults` uses the default settings too.
fn portable_configs() -> &'static str {
    test_size("names-ttl,faults", "default,names-ttl,faults")
}

/// Returns the number of operations per configuration with one mount.
fn one_mount_ops() -> u64 {
    test_size(120, 400)
}

/// Returns the number of operations per configuration with two mounts.
fn two_mounts_ops() -> u64 {
    test_size(60, 150)
}

/// The combination of features that a run of the model test enables, such as `names-ttl+faults`.
#[derive(Clone, Copy, Debug, Default)]
struct Config {
    names_ttl: bool,
    /// Whether to enable FUSE passthrough. By default the mounts do not use it, because their store
    /// is writable.
    passthrough: bool,
    pid_namespace: bool,
    faults: bool,
}

impl Config {
    fn parse(text: &str) -> Self {
        let mut config = Self::default();
        for feature in text.split('+') {
            match feature {
                "default" => {}
                "names-ttl" => config.names_ttl = true,
                "passthrough" => config.passthrough = true,
                "pid-namespace" => config.pid_namespace = true,
                "faults" => config.faults = true,
                _ => panic!("{CONFIGS}: {feature:?} is not one of {FEATURES}"),
            }
        }
        config
    }
}

/// One run of the model test: one mode, such as two mounts, with one combination of features.
struct Run {
    config: Config,
    seed: u64,
    target_ops: u64,
    /// The random operations that were completed. Setup and verification do not count.
    completed_ops: AtomicU64,
    mounts: Mutex<Vec<Mount>>,
    cluster: Cluster,
}

impl Run {
    fn new(config: Config, seed: u64, target_ops: u64) -> Self {
        let cluster = Cluster::start();
        // A short interval makes syncs with the bucket race with the operations.
        cluster.cli(&["fs", "set-conf", "/data", "sync.interval=2s"]);
        if config.names_ttl {
            cluster.cli(&["fs", "set-conf", "/data", "names.ttl=1h"]);
        }
        Self {
            config,
            seed,
            target_ops,
            completed_ops: AtomicU64::new(0),
            mounts: Mutex::default(),
            cluster,
        }
    }

    /// Starts a mount that lasts until the end of the run, and returns its mount point.
    fn mount(&self, name: &str) -> std::path::PathBuf {
        let options = MountOptions {
            options: if self.config.passthrough {
                &["cache_reads", "passthrough=yes"]
            } else {
                &[]
            },
            pid_namespace: self.config.pid_namespace,
            ..MountOptions::default()
        };
        let mount = self.cluster.mount_with(name, &options);
        if self.config.passthrough {
            mount.assert_passthrough();
        }
        let dir = mount.path("");
        self.mounts.lock().push(mount);
        dir
    }

    fn count_op(&self) {
        self.completed_ops.fetch_add(1, Ordering::Relaxed);
        self.cluster.report_progress();
    }

    /// Runs `work`, with store faults if the configuration has them.
    fn with_faults<T>(&self, seed: u64, work: impl FnOnce() -> T) -> T {
        if !self.config.faults {
            return work();
        }
        let (stop, stopped) = mpsc::channel();
        thread::scope(|scope| {
            let faults = self.cluster.s3.faults();
            scope.spawn(move || inject_faults(faults, seed, &stopped));
            let _stop_on_drop = stop;
            work()
        })
    }
}

/// Makes 8% of the object store's requests fail. In addition, every 1 to 4 s, makes all requests
/// fail for up to 0.6 s.
fn inject_faults(faults: &Faults, seed: u64, stopped: &mpsc::Receiver<()>) {
    let mut rng = StdRng::seed_from_u64(seed);
    for action in [
        FaultAction::SlowDown,
        FaultAction::Reset,
        FaultAction::ApplyThenReset,
        FaultAction::TruncateBody,
    ] {
        faults.add(FaultRule::new(action).probability(0.02, rng.random()));
    }
    let wait = |millis| {
        stopped.recv_timeout(Duration::from_millis(millis)) == Err(mpsc::RecvTimeoutError::Timeout)
    };
    let mut uptime_millis = 200;
    while wait(uptime_millis) {
        let action = [FaultAction::SlowDown, FaultAction::Reset][rng.random_range(0..2)];
        let outage = faults.add(FaultRule::new(action));
        wait(rng.random_range(300..600));
        faults.remove(outage);
        uptime_millis = rng.random_range(1000..4000);
    }
    faults.clear();
}

/// Runs `worker` on [`THREADS`] threads, each with its index and its own RNG, and returns the first
/// violation. The `AtomicBool` passed to a worker is set when another one has failed.
fn run_workers(
    seed: u64,
    worker: impl Fn(usize, StdRng, &AtomicBool) -> Result<(), String> + Sync,
) -> Result<(), String> {
    let mut seeds = StdRng::seed_from_u64(seed);
    let failed = AtomicBool::new(false);
    let first_violation = Mutex::new(None);
    thread::scope(|scope| {
        for index in 0..THREADS as usize {
            let rng = StdRng::from_rng(&mut seeds);
            let worker = &worker;
            let failed = &failed;
            let first_violation = &first_violation;
            scope.spawn(move || {
                if let Err(violation) = worker(index, rng, failed) {
                    first_violation.lock().get_or_insert(violation);
                    failed.store(true, Ordering::Relaxed);
                }
            });
        }
    });
    first_violation.into_inner().map_or(Ok(()), Err)
}

/// Runs the test function `mode` with every selected combination of features, and reports each
/// failure with its replay command. The environment can override both defaults.
fn run_configs(default_configs: &str, default_ops: u64, mode: fn(&Run) -> Result<(), String>) {
    let seed = parameter(SEED, 1);
    let ops = parameter(OPS, default_ops);
    let mut failed = Vec::new();
    for name in parameter(CONFIGS, default_configs.to_owned()).split(',') {
        let config = Config::parse(name);
        let run = Run::new(config, seed, ops);
        let started = Instant::now();
        let result = catch_unwind(AssertUnwindSafe(|| mode(&run)));
        let summary = format!(
            "{} operations, {} store faults, {:.1?}",
            run.completed_ops.load(Ordering::Relaxed),
            run.cluster.s3.stats().snapshot().total().faults,
            started.elapsed()
        );
        match result.unwrap_or_else(|_| Err("the panic above".to_owned())) {
            Ok(()) => eprintln!("{name}: seed {seed} passed: {summary}"),
            Err(violation) => {
                eprintln!("{name}: seed {seed} FAILED after {summary}\nviolation: {violation}");
                run.mounts.lock().iter().for_each(Mount::print_log);
                let binaries = std::env::var(BIN_DIR).map(|dir| format!("{BIN_DIR}={dir} "));
                eprintln!(
                    "replay: {}{SEED}={seed} {OPS}={ops} {CONFIGS}={name} \
                     cargo test --workspace --test mount -- --exact {}\n",
                    binaries.unwrap_or_default(),
                    test_name()
                );
                failed.push(name.to_owned());
            }
        }
    }
    assert!(failed.is_empty(), "violations in {failed:?}");
}
