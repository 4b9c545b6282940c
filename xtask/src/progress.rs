//! What a long build is doing, how far it has come, and how long it will take on this machine.
//!
//! Cargo says which package it begins, and neither how many there are nor that one of them is a fifth of the
//! work. So every package has a weight, its seconds of processor time where they were measured; what is
//! done, divided by the time that it took here, tells how long the rest will take. Cargo reports each
//! finished package as a line of JSON, of which nobody sees anything.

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

const LOOK_EVERY: Duration = Duration::from_secs(15);
/// With less than this share of the work done a forecast would be a guess.
const ENOUGH_TO_TELL: f64 = 0.02;
/// Seconds of processor time of what takes more than a moment, as `cargo build --timings` measured them
/// on one machine: only their proportions matter. Packages of others by name, our own by package and target.
const WEIGHTS: &str = include_str!("progress/weights.txt");
/// Of what is not in the list.
const LIGHT: f64 = 0.7;
/// Of optimising a program together with all of its libraries.
const WHOLE_PROGRAM: f64 = 130.0;
/// RocksDB's source, where it is compiled: more than everything else together, and one package.
const ROCKSDB: &str = "librocksdb-sys";
const ROCKSDB_SOURCE: f64 = 2000.0;
/// How many C++ files it has.
const ROCKSDB_FILES: f64 = 329.0;

/// What a command builds of our own packages; the rest follows from that.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Targets<'a> {
    /// These programs
    Programs(&'a [&'a str]),
    /// These programs, each optimised as a whole
    Released(&'a [&'a str]),
    /// All programs and examples
    AllPrograms,
    /// All tests
    Tests,
}

/// Runs a cargo command that builds, and tells on stderr how far it has come.
pub(crate) fn build(
    cmd: Cmd,
    targets: Targets<'_>,
    rocksdb: RocksDb,
    env: &BuildEnv,
) -> Result<()> {
    let mut work = Work::new(&workspace::built()?, targets, rocksdb);
    let cmd = cmd.quiet_env(env);
    let mut cargo = cmd
        .clone()
        .arg("--message-format=json-render-diagnostics")
        .spawn_piped()?;
    let answers = cargo.stdout.take().context("cargo has no output")?;
    let (sender, receiver) = channel();
    let watch = thread::Builder::new().name("build-progress".to_owned());
    let watch = watch.spawn(move || work.watch(&receiver));
    let watch = watch.context("cannot start a thread")?;
    for message in Message::parse_stream(BufReader::new(answers)) {
        if let Ok(Message::CompilerArtifact(artifact)) = message {
            // The watcher ends only when nobody can send any more.
            let _ = sender.send(artifact);
        }
    }
    drop(sender);
    let status = cargo.wait().context("cannot wait for cargo")?;
    if watch.join().is_err() {
        eprintln!("xtask: the progress display failed; the build did not");
    }
    match status.success() {
        true => Ok(()),
        false => bail!("`{cmd}` failed ({status})"),
    }
}

/// A package of somebody else, or a target of one of ours.
type Item = (PackageId, Option<String>);

/// What there is to build, and what of it is done.
struct Work {
    open: HashMap<Item, f64>,
    ours: HashSet<PackageId>,
    /// How many, and how much, this command had or has to build.
    count: usize,
    total: f64,
    done: f64,
    start: Instant,
    source: Option<RocksDbSource>,
}

impl Work {
    fn new(metadata: &Metadata, targets: Targets<'_>, rocksdb: RocksDb) -> Self {
        let weights = weights();
        let source = rocksdb.is_compiled().then(|| RocksDbSource::find(metadata));
        let weigh = |name: &str| match name == ROCKSDB && source.is_some() {
            true => ROCKSDB_SOURCE,
            false => weights.get(name).copied().unwrap_or(LIGHT),
        };
        let mut open = HashMap::new();
        for package in needed(metadata, targets) {
            let name = package.name.as_str();
            if !metadata.workspace_members.contains(&package.id) {
                open.insert((package.id.clone(), None), weigh(name));
                continue;
            }
            for target in targets.of(package) {
                let weight = match targets {
                    Targets::Released(names) if names.contains(&target.as_str()) => WHOLE_PROGRAM,
                    _ => weigh(&format!("{name}:{target}")),
                };
                open.insert((package.id.clone(), Some(target)), weight);
            }
        }
        Self {
            ours: metadata.workspace_members.iter().cloned().collect(),
            count: open.len(),
            total: open.values().sum(),
            open,
            done: 0.0,
            start: Instant::now(),
            source,
        }
    }

    fn watch(&mut self, finished: &Receiver<Artifact>) {
        let mut look = Instant::now() + LOOK_EVERY;
        loop {
            match finished.recv_timeout(look.saturating_duration_since(Instant::now())) {
                Ok(artifact) => self.finish(artifact),
                Err(RecvTimeoutError::Timeout) => {
                    look += LOOK_EVERY;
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
            // Its weight stands for its files from here on, which would count twice.
            self.source = None;
        }
        let target = self
            .ours
            .contains(&artifact.package_id)
            .then_some(artifact.target.name);
        let Some(weight) = self.open.remove(&(artifact.package_id, target)) else {
            return;
        };
        if artifact.fresh {
            // Finished by an earlier command: neither work nor progress.
            self.count -= 1;
            self.total -= weight;
        } else {
            self.done += weight;
        }
    }

    fn line(&self) -> Option<String> {
        if self.open.is_empty() {
            return None;
        }
        let elapsed = self.start.elapsed();
        let part = self.source.as_ref().map_or(0.0, |source| source.share());
        let done = self.done + part * ROCKSDB_SOURCE;
        let share = done / self.total;
        let built = self.count - self.open.len();
        let rest = match share > ENOUGH_TO_TELL {
            true => {
                let rest = elapsed.mul_f64((1.0 - share).max(0.0) / share);
                format!("about {} to go on this machine", human_time(rest))
            }
            false => "how long it takes is known in a moment".to_owned(),
        };
        let source = match part > 0.0 {
            true => format!(" (RocksDB's source: {:.0} %)", part * 100.0),
            false => String::new(),
        };
        let (percent, time) = (share * 100.0, human_time(elapsed));
        let count = self.count;
        Some(format!(
            "{percent:.0} % built in {time}, {built} of {count} parts{source}; {rest}"
        ))
    }
}

impl Targets<'_> {
    /// The names of the targets of one of our packages that are built.
    fn of(self, package: &Package) -> HashSet<String> {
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

/// The packages from which the targets are built.
fn needed<'a>(metadata: &'a Metadata, targets: Targets<'_>) -> Vec<&'a Package> {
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

/// RocksDB's source while it is compiled: one build script that says nothing for many minutes, and writes
/// an object file for each file of C++.
struct RocksDbSource {
    folder: PathBuf,
    /// A finished build leaves its files there.
    before: usize,
}

impl RocksDbSource {
    fn find(metadata: &Metadata) -> Self {
        let folder = workspace::build_folder(metadata);
        let before = objects(&folder);
        Self { folder, before }
    }

    fn share(&self) -> f64 {
        let new = objects(&self.folder).saturating_sub(self.before);
        #[expect(clippy::cast_precision_loss, reason = "some hundred files")]
        let new = new as f64;
        (new / ROCKSDB_FILES).min(1.0)
    }
}

/// How many object files RocksDB's build script has written, over all profiles.
fn objects(folder: &Path) -> usize {
    let scripts = entries(folder).flat_map(|profile| entries(&profile.join("build")));
    let ours = scripts.filter(|script| {
        let name = script.file_name().map(|name| name.to_string_lossy());
        name.is_some_and(|name| name.starts_with(ROCKSDB))
    });
    let files = ours.flat_map(|script| entries(&script.join("out")));
    files
        .filter(|file| file.extension().is_some_and(|suffix| suffix == "o"))
        .count()
}

fn entries(folder: &Path) -> impl Iterator<Item = PathBuf> + use<> {
    let entries = std::fs::read_dir(folder).into_iter().flatten().flatten();
    entries.map(|entry| entry.path())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_source_of_rocksdb_counts_once() {
        let folder = std::env::temp_dir().join(format!("arustio-progress-{}", std::process::id()));
        let out = folder.join("release/build/librocksdb-sys-1/out");
        std::fs::create_dir_all(&out).unwrap();
        for number in 0..400 {
            std::fs::write(out.join(format!("{number}.o")), "").unwrap();
        }
        let item = |name: &str| ((PackageId { repr: name.into() }, None), ROCKSDB_SOURCE);
        let mut work = Work {
            open: [item(ROCKSDB), item("as large")].into(),
            ours: HashSet::new(),
            count: 2,
            total: 2.0 * ROCKSDB_SOURCE,
            done: 0.0,
            start: Instant::now(),
            source: Some(RocksDbSource {
                folder: folder.clone(),
                before: 0,
            }),
        };
        assert!(work.line().unwrap().starts_with("50 %"));

        let built = r#"{"reason": "compiler-artifact", "package_id": "librocksdb-sys",
            "target": {"name": "librocksdb_sys", "kind": ["lib"], "src_path": ""},
            "profile": {"opt_level": "2", "debug_assertions": false, "overflow_checks": false, "test": false},
            "features": [], "filenames": [], "fresh": false}"#;
        let built = built.replace('\n', "");
        match Message::parse_stream(built.as_bytes()).next() {
            Some(Ok(Message::CompilerArtifact(artifact))) => work.finish(artifact),
            other => panic!("{other:?}"),
        }
        assert!(work.line().unwrap().starts_with("50 %"));
        std::fs::remove_dir_all(folder).unwrap();
    }
}
