//! The jobs of the full run.
//!
//! Each job builds what it needs, so it can run on its own machine. Split a job that takes more than
//! an hour on two cores, and list it in `.github/workflows/full.yml`.

use anyhow::Result;

use super::steps::Step;
use super::{features, install, package, tools};
use crate::programs::{self, Forwarded};
use crate::shell::Cmd;
use crate::suite::stores;
use crate::{build, rocksdb, workspace};

/// The variable that makes the job `kube` use the current context of the kubeconfig. Its value is
/// the command that loads an image archive into that cluster.
const LOAD_IMAGE_VAR: &str = "ARUSTIO_KUBE_LOAD_IMAGE";
/// The model test across interfaces, which takes too long for one job.
const INTERFACES_TEST: &str = "across_interfaces";
/// The number of operations in each of that test's jobs.
const INTERFACES_OPS: &str = "20000";

pub(super) const JOBS: &[Step] = &[
    Step::new("console", || run("test console")),
    Step::new("monitoring", || run("test monitoring")),
    Step::new("all-python", || run("test python")),
    Step::new("differential", || run("test differential --all --no-spark")),
    Step::new("two-mounts", || run("test two-mounts")),
    Step::new("large-e2e", || run("e2e --release --full")),
    Step::new("stores", || run("test stores")),
    Step::new("all-stores", || {
        Cmd::xtask("test stores --all")?
            .arg(stores::FULL_TESTS)
            .exec()
    }),
    Step::new("exhaustive-crates", || {
        exhaustive("--exclude arustio-integration-tests --exclude arustio-model")
    }),
    Step::new("exhaustive-model", || exhaustive("--package arustio-model")),
    Step::new("exhaustive-client", || {
        exhaustive("--test library client::")
    }),
    Step::new("exhaustive-library", || {
        exhaustive("--test library -- --skip client::")
    }),
    Step::new("exhaustive-services", || {
        exhaustive("--test services --test blocks --test programs")
    }),
    Step::new("exhaustive-mount", || {
        exhaustive(&format!("--test mount -- --skip {INTERFACES_TEST}"))
    }),
    Step::new("interfaces-1", || interfaces("1")),
    Step::new("interfaces-2", || interfaces("2")),
    Step::new("interfaces-3", || interfaces("3")),
    Step::new("interfaces-4", || interfaces("4")),
    Step::new("interfaces-5", || interfaces("5")),
    Step::new("busy", || run("test busy")),
    Step::new("benches", || {
        run("test --bench * --features arustio-benches/micro")
    }),
    Step::new("chaos", || programs::chaos(Forwarded::default())),
    Step::new("sim", || programs::sim(Forwarded::new("--seeds 1000"))),
    Step::new("kube", kube),
    Step::new("containers", || run("containers")),
    Step::new("install", install::run),
    Step::new("assertions", || {
        run("test --config profile.dev.debug-assertions=true")
    }),
    Step::new("rocksdb", bundled_rocksdb),
    Step::new("rustdoc", rustdoc),
    Step::new("features", features::check),
    Step::new("standalone-1", || features::test_standalone(0, 2)),
    Step::new("standalone-2", || features::test_standalone(1, 2)),
    Step::new("msrv", tools::check_min_rust_version),
    Step::new("archives", package::verify),
];

fn run(words: &str) -> Result<()> {
    Cmd::xtask(words)?.exec()
}

fn exhaustive(selection: &str) -> Result<()> {
    let tests = Cmd::xtask("test")?.words(selection);
    tests.env("ARUSTIO_EXHAUSTIVE", "1").exec()
}

fn interfaces(seed: &str) -> Result<()> {
    let test = Cmd::xtask("test --test mount")?.arg(INTERFACES_TEST);
    test.env("ARUSTIO_EXHAUSTIVE", "1")
        .env("ARUSTIO_MOUNT_SEED", seed)
        .env("ARUSTIO_MOUNT_OPS", INTERFACES_OPS)
        .exec()
}

fn kube() -> Result<()> {
    let kube = match std::env::var(LOAD_IMAGE_VAR) {
        Ok(command) => Cmd::xtask("kube --current-context --load-image")?.arg(command),
        Err(_) => Cmd::xtask("kube")?,
    };
    kube.exec()
}

fn bundled_rocksdb() -> Result<()> {
    // Another optimization level gives this build its own outputs, so the usual one remains valid.
    let tests = Cmd::xtask("test --tests --config profile.dev.package.librocksdb-sys.opt-level=1")?;
    tests.env(rocksdb::COMPILE_VAR, "1").exec()
}

/// Checks the documentation of each published package, with the features that docs.rs enables, and
/// then with all features.
fn rustdoc() -> Result<()> {
    let metadata = workspace::members()?;
    package::docs(&metadata)
        .into_iter()
        .try_for_each(build::run)?;
    let names = package::published(&metadata).flat_map(|package| ["-p", package.name.as_str()]);
    let doc = Cmd::cargo("doc --no-deps --all-features").args(names);
    build::run(doc.env("RUSTDOCFLAGS", "-D warnings --cfg docsrs"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_hosted_workflow_runs_every_job() {
        let workflow = include_str!("../../../.github/workflows/full.yml");
        let (_, matrix) = workflow.split_once("  job:\n").unwrap();
        let listed = matrix
            .lines()
            .map_while(|line| line.trim().strip_prefix("- "));
        let names = JOBS.iter().map(|job| job.name);
        assert_eq!(Vec::from_iter(listed), Vec::from_iter(names));
    }
}
