//! Reports the progress of a long build and estimates the remaining time on this machine.
//!
//! Cargo prints each package that it starts, but not the total, and a single package can be 20% of
//! the work. So each package has a weight: its measured CPU time in seconds. The remaining time is
//! extrapolated from the completed weight and the elapsed time. Completed packages are read from
//! cargo's JSON messages, which are not shown to the user.

use std::collections::{HashMap, HashSet};
use std::io::BufReader;
use std::path::{Path, PathBuf};
use std::sync::mpsc::{Receiver, RecvTimeoutError, channel};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail};
use cargo_metadata::{Artifact, DependencyKind, Message, Metadata, Package, PackageId, TargetKind};

use crate::rocksdb::RocksDb;
use crate::setup::BuildEnv;
use crate::shell::{Cmd, human_time};
use crate::workspace;

const REPORT_INTERVAL: Duration = Duration::from_secs(15);
/// The fraction of the work that must be complete before a time estimate is reliable.
const MIN_PROGRESS_FOR_ESTIMATE: f64 = 0.02;
/// The CPU seconds of each slow build unit, measured with `cargo build --timings` on one machine.
/// Only the proportions matter. External packages are listed by name, and workspace packages by
/// package and target.
const WEIGHTS: &str = include_str!("progress/weights.txt");
/// The estimated compile time, in CPU seconds, of a build unit that is not in [`WEIGHTS`].
const DEFAULT_WEIGHT: f64 = 0.7;
/// The estimated CPU seconds for link-time optimization of one binary with all its libraries.
const LTO_WEIGHT: f64 = 130.0;
/// The package that compiles RocksDB from source, which takes longer than all other packages
/// combined.
const ROCKSDB: &str = "librocksdb-sys";
const ROCKSDB_SOURCE_WEIGHT: f64 = 2000.0;
/// The number of C++ files in RocksDB.
const ROCKSDB_FILES: f64 = 329.0;

/// The workspace targets that a command builds. Their dependencies are derived from them.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Targets<'a> {
    /// Builds the named binaries.
    Programs(&'a [&'a str]),
    /// Builds the named binaries, each with link-time optimization.
    Released(&'a [&'a str]),
    /// Builds all binaries and examples.
    AllPrograms,
    /// Builds all tests.
    Tests,
}

/// Runs a cargo build command and reports its progress on stderr.
pub(crate) fn build(
    cmd: Cmd,
    targets: Targets<'_>,
    rocksdb: RocksDb,
    env: &BuildEnv,
) -> Result<()> {
    let mut progress = BuildProgress::new(&workspace::resolved_for_host()?, targets, rocksdb);
    let cmd = cmd.quiet_env(env);
    let mut cargo = cmd
        .clone()
        .arg("--message-format=json-render-diagnostics")
        .spawn_piped()?;
    let stdout = cargo
        .stdout
        .take()
        .context("cannot capture cargo's output")?;
    let (sender, receiver) = channel();
    let watch = thread::Builder::new().name("build-progress".to_owned());
    let watch = watch.spawn(move || progress.watch(&receiver));
    let watch = watch.context("cannot start the progress thread")?;
    for message in Message::parse_stream(BufReader::new(stdout)) {
        if let Ok(Message::CompilerArtifact(artifact)) = message {
            // The progress thread normally runs until the sender is dropped.
            let _ = sender.send(artifact);
        }
    }
    drop(sender);
    let status = cargo.wait().context("cannot wait for cargo")?;
    if watch.join().is_err() {
        eprintln!("xtask: progress reporting failed; the build is not affected");
    }
    if status.success() {
        Ok(())
    } else {
        bail!("`{cmd}` failed ({status})")
    }
}

/// Identifies one unit of compilation. For a workspace package, it holds the package ID and a
/// target name. For an external package, the target name is `None`.
type BuildUnit = (PackageId, Option<String>);

/// The remaining and completed work of a build.
struct BuildProgress {
    remaining: HashMap<BuildUnit, f64>,
    workspace_members: HashSet<PackageId>,
    /// The number of units that this command has to build, including those already finished.
    count: usize,
    total: f64,
    done: f64,
    start: Instant,
    source: Option<RocksDbSource>,
}

impl BuildProgress {
    fn new(metadata: &Metadata, targets: Targets<'_>, rocksdb: RocksDb) -> Self {
        let weights = weights();
        let source = rocksdb.is_compiled().then(|| RocksDbSource::find(metadata));
        let weigh = |name: &str| {
            if name == ROCKSDB && source.is_some() {
                ROCKSDB_SOURCE_WEIGHT
            } else {
                weights.get(name).copied().unwrap_or(DEFAULT_WEIGHT)
            }
        };
        let mut remaining = HashMap::new();
        for package in required_packages(metadata, targets) {
            let name = package.name.as_str();
            if !metadata.workspace_members.contains(&package.id) {
                remaining.insert((package.id.clone(), None), weigh(name));
                continue;
            }
            for target in targets.built_in(package) {
                let weight = match targets {
                    Targets::Released(names) if names.contains(&target.as_str()) => LTO_WEIGHT,
                    _ => weigh(&format!("{name}:{target}")),
                };
                remaining.insert((package.id.clone(), Some(target)), weight);
            }
        }
        Self {
            workspace_members: metadata.workspace_members.iter().cloned().collect(),
            count: remaining.len(),
            total: remaining.values().sum(),
            remaining,
            done: 0.0,
            start: Instant::now(),
            source,
        }
    }

    fn watch(&mut self, finished: &Receiver<Artifact>) {
        let mut next_report = Instant::now() + REPORT_INTERVAL;
        loop {
            match finished.recv_timeout(next_report.saturating_duration_since(Instant::now())) {
                Ok(artifact) => self.finish(artifact),
                Err(RecvTimeoutError::Timeout) => {
                    next_report += REPORT_INTERVAL;
                    if let Some(line) = self.line() {
                        eprintln!("xtask: {line}");
                    }
                }
                Err(RecvTimeoutError::Disconnected) => return,
            }
        }
    }

    fn finish(&mut self, artifact: Artifact) {
        if artifact.target.kind.contains(&TargetKind::CustomBuild) {
            return;
        }
        if artifact.target.name.replace('_', "-") == ROCKSDB {
            // From now on the package's weight covers its object files, so stop counting them
            // separately.
            self.source = None;
        }
        let target = self
            .workspace_members
            .contains(&artifact.package_id)
            .then_some(artifact.target.name);
        let Some(weight) = self.remaining.remove(&(artifact.package_id, target)) else {
            return;
        };
        if artifact.fresh {
            // An earlier command built this unit, so it counts as neither work nor progress.
            self.count -= 1;
            self.total -= weight;
        } else {
            self.done += weight;
        }
    }

    fn line(&self) -> Option<String> {
        if self.remaining.is_empty() {
            return None;
        }
        let elapsed = self.start.elapsed();
        let rocksdb_fraction = self
            .source
            .as_ref()
            .map_or(0.0, |source| source.fraction_done());
        let done = self.done + rocksdb_fraction * ROCKSDB_SOURCE_WEIGHT;
        let fraction_done = done / self.total;
        let built = self.count - self.remaining.len();
        let rest = if fraction_done > MIN_PROGRESS_FOR_ESTIMATE {
            let rest = elapsed.mul_f64((1.0 - fraction_done).max(0.0) / fraction_done);
            format!("about {} remaining", human_time(rest))
        } else {
            "estimating the remaining time".to_owned()
        };
        let source = if rocksdb_fraction > 0.0 {
            format!(" (RocksDB source: {:.0} %)", rocksdb_fraction * 100.0)
        } else {
            String::new()
        };
        let (percent, time) = (fraction_done * 100.0, human_time(elapsed));
        let count = self.count;
        Some(format!(
            "{percent:.0} % built in {time}, {built} of {count} units{source}; {rest}"
        ))
    }
}

impl Targets<'_> {
    /// Returns the names of the targets that are built in a workspace package.
    fn built_in(self, package: &Package) -> HashSet<String> {
        let built = package.targets.iter().filter(|target| {
            let kind = |kind: TargetKind| target.kind.contains(&kind);
            match self {
                Self::Programs(names) | Self::Released(names) => {
                    kind(TargetKind::Lib) || names.contains(&target.name.as_str())
                }
                Self::AllPrograms => !kind(TargetKind::Test) && !kind(TargetKind::Bench),
                Self::Tests => target.test,
            }
        });
        let built = built.filter(|target| !target.kind.contains(&TargetKind::CustomBuild));
        built.map(|target| target.name.clone()).collect()
    }
}

/// Returns the packages that contain `targets`, and their transitive dependencies.
fn required_packages<'a>(metadata: &'a Metadata, targets: Targets<'_>) -> Vec<&'a Package> {
    let wanted = |package: &&Package| match targets {
        Targets::Programs(names) | Targets::Released(names) => {
            let mut targets = package.targets.iter();
            targets.any(|target| names.contains(&target.name.as_str()))
        }
        Targets::AllPrograms | Targets::Tests => true,
    };
    let tests = matches!(targets, Targets::Tests);
    let members = metadata.workspace_packages();
    let mut next: Vec<&PackageId> = members
        .into_iter()
        .filter(wanted)
        .map(|package| &package.id)
        .collect();
    let mut seen: HashSet<&PackageId> = next.iter().copied().collect();
    let nodes = metadata.resolve.iter().flat_map(|resolve| &resolve.nodes);
    let nodes: HashMap<&PackageId, _> = nodes.map(|node| (&node.id, node)).collect();
    while let Some(id) = next.pop() {
        for dependency in nodes.get(id).into_iter().flat_map(|node| &node.deps) {
            let mut kinds = dependency.dep_kinds.iter();
            let built = kinds.any(|kind| tests || kind.kind != DependencyKind::Development);
            if built && seen.insert(&dependency.pkg) {
                next.push(&dependency.pkg);
            }
        }
    }
    metadata
        .packages
        .iter()
        .filter(|package| seen.contains(&package.id))
        .collect()
}

fn weights() -> HashMap<&'static str, f64> {
    let lines = WEIGHTS.lines().filter_map(|line| line.split_once(' '));
    lines
        .filter_map(|(name, seconds)| Some((name, seconds.trim().parse().ok()?)))
        .collect()
}

/// Tracks the compilation of RocksDB by counting object files. Its build script prints nothing for
/// many minutes, but writes one object file per C++ file.
struct RocksDbSource {
    build_dir: PathBuf,
    /// The number of object files from earlier builds that already existed when this build started.
    initial_files: usize,
}

impl RocksDbSource {
    fn find(metadata: &Metadata) -> Self {
        let build_dir = workspace::build_dir(metadata);
        let initial_files = count_object_files(&build_dir);
        Self {
            build_dir,
            initial_files,
        }
    }

    fn fraction_done(&self) -> f64 {
        let new = count_object_files(&self.build_dir).saturating_sub(self.initial_files);
        #[expect(
            clippy::cast_precision_loss,
            reason = "there are only a few hundred files"
        )]
        let new = new as f64;
        (new / ROCKSDB_FILES).min(1.0)
    }
}

/// Returns the number of object files that RocksDB's build script has written, across all profiles.
fn count_object_files(build_dir: &Path) -> usize {
    let scripts = entries(build_dir).flat_map(|profile| entries(&profile.join("build")));
    let rocksdb_scripts = scripts.filter(|script| {
        let name = script.file_name().map(|name| name.to_string_lossy());
        name.is_some_and(|name| name.starts_with(ROCKSDB))
    });
    let files = rocksdb_scripts.flat_map(|script| entries(&script.join("out")));
    files
        .filter(|file| file.extension().is_some_and(|suffix| suffix == "o"))
        .count()
}

fn entries(dir: &Path) -> impl Iterator<Item = PathBuf> + use<> {
    let entries = std::fs::read_dir(dir).into_iter().flatten().flatten();
    entries.map(|entry| entry.path())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_rocksdb_source_build_is_counted_once() {
        let dir = std::env::temp_dir().join(format!("arustio-progress-{}", std::process::id()));
        let out = dir.join("release/build/librocksdb-sys-1/out");
        std::fs::create_dir_all(&out).unwrap();
        for number in 0..400 {
            std::fs::write(out.join(format!("{number}.o")), "").unwrap();
        }
        let item = |name: &str| {
            (
                (PackageId { repr: name.into() }, None),
                ROCKSDB_SOURCE_WEIGHT,
            )
        };
        let mut progress = BuildProgress {
            remaining: [item(ROCKSDB), item("as large")].into(),
            workspace_members: HashSet::new(),
            count: 2,
            total: 2.0 * ROCKSDB_SOURCE_WEIGHT,
            done: 0.0,
            start: Instant::now(),
            source: Some(RocksDbSource {
                build_dir: dir.clone(),
                initial_files: 0,
            }),
        };
        assert!(progress.line().unwrap().starts_with("50 %"));

        let built = r#"{"reason": "compiler-artifact", "package_id": "librocksdb-sys",
            "target": {"name": "librocksdb_sys", "kind": ["lib"], "src_path": ""},
            "profile": {"opt_level": "2", "debug_assertions": false, "overflow_checks": false, "test": false},
            "features": [], "filenames": [], "fresh": false}"#;
        let built = built.replace('\n', "");
        match Message::parse_stream(built.as_bytes()).next() {
            Some(Ok(Message::CompilerArtifact(artifact))) => progress.finish(artifact),
            other => panic!("{other:?}"),
        }
        assert!(progress.line().unwrap().starts_with("50 %"));
        std::fs::remove_dir_all(dir).unwrap();
    }
}
