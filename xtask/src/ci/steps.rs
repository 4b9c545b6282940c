//! The steps of `cargo xtask ci`, and the order in which they run.

use std::path::PathBuf;

use anyhow::Result;
use cargo_metadata::TargetKind;

use super::{features, package, tools};
use crate::build::{self, CLUSTER_PROGRAMS, CSI_DRIVER, Profile};
use crate::programs::{self, DEMO, E2E, Forwarded};
use crate::setup::{self, Need};
use crate::shell::{Cmd, is_root};
use crate::suite::{self, stores};
use crate::{emulators, layers, outside, python, tidy, workspace};

/// The step that compiles what the later stages run.
pub(super) const BUILD: Step = Step::new("build", build_tests);
/// The step that may be skipped even in CI, because its database is not in a package registry.
pub(super) const ADVISORIES: Step = Step::new("advisories", tools::check_advisories);
/// The variable that makes the step `kube` use the current context of the kubeconfig. Its value is
/// the command that loads an image archive into that cluster.
const LOAD_IMAGE_VAR: &str = "ARUSTIO_KUBE_LOAD_IMAGE";

pub(super) struct Step {
    pub(super) name: &'static str,
    pub(super) run: fn() -> Result<()>,
}

impl Step {
    const fn new(name: &'static str, run: fn() -> Result<()>) -> Self {
        Self { name, run }
    }
}

/// Steps that run one after another.
pub(super) struct Lane {
    /// The argument of `nice`. It keeps a lane that computes from starving those that wait.
    pub(super) niceness: u8,
    pub(super) steps: &'static [Step],
}

/// Lanes that run concurrently.
pub(super) struct Stage {
    /// Whether the steps use the output of [`BUILD`].
    pub(super) needs_build: bool,
    pub(super) lanes: &'static [Lane],
}

/// The stages of every run.
pub(super) const STAGES: [Stage; 4] = [LINTS, COMPILE, RUST_SUITES, SHORT_SUITES];
/// The stages that `--full` adds.
pub(super) const FULL_STAGES: [Stage; 2] = [LONG_SUITES, SLOW_CHECKS];

const LINTS: Stage = Stage {
    needs_build: false,
    lanes: &[
        Lane {
            niceness: 0,
            steps: &[
                Step::new("format", || Cmd::cargo("fmt --all --check").print_and_run()),
                Step::new("tidy", tidy::run),
                Step::new("layers", layers::run),
                Step::new("package", package::check),
            ],
        },
        Lane {
            niceness: 0,
            steps: &[
                Step::new("spelling", tools::check_spelling),
                Step::new("workflows", tools::check_workflows),
                Step::new("deny", tools::check_dependencies),
                ADVISORIES,
                Step::new("setup", install_tools),
            ],
        },
    ],
};

const COMPILE: Stage = Stage {
    needs_build: false,
    lanes: &[Lane {
        niceness: 0,
        steps: &[Step::new("clippy", clippy), BUILD],
    }],
};

/// The Rust tests use most of both cores, and their timeouts expire next to other suites. The second
/// lane gets only the CPU time that they leave.
const RUST_SUITES: Stage = Stage {
    needs_build: true,
    lanes: &[
        Lane {
            niceness: 0,
            steps: &[Step::new("rust", || xtask("test --no-fail-fast").exec())],
        },
        Lane {
            niceness: 19,
            steps: &[
                Step::new("examples", examples),
                Step::new("sim", short_sim),
                Step::new("python-lint", python::lint),
            ],
        },
    ],
};

/// These suites wait for other processes much of the time, so two of them run concurrently.
const SHORT_SUITES: Stage = Stage {
    needs_build: true,
    lanes: &[
        Lane {
            niceness: 0,
            steps: &[
                Step::new("console", || pytest("console")),
                Step::new("chart", || xtask("test chart").exec()),
                Step::new("csi", || pytest("csi")),
            ],
        },
        Lane {
            niceness: 0,
            steps: &[
                Step::new("monitoring", || pytest("monitoring")),
                Step::new("s3", || pytest("s3")),
                Step::new("demo", || small_run(DEMO)?.exec()),
            ],
        },
    ],
};

/// Each of these steps compiles the client again, which is too slow for every run (ADR 0127).
const LONG_SUITES: Stage = Stage {
    needs_build: true,
    lanes: &[
        Lane {
            niceness: 0,
            steps: &[
                Step::new("python", || pytest("python")),
                // It builds the wheel too, so it must not run concurrently with `python`.
                Step::new("differential", || pytest("differential")),
            ],
        },
        Lane {
            niceness: 0,
            steps: &[Step::new("e2e", e2e), Step::new("rustdoc", rustdoc)],
        },
    ],
};

/// Each of these steps needs the whole machine.
const SLOW_CHECKS: Stage = Stage {
    needs_build: false,
    lanes: &[Lane {
        niceness: 0,
        steps: &[
            Step::new("stores", || xtask("test stores").exec()),
            Step::new("exhaustive", exhaustive),
            Step::new("all-stores", || {
                xtask("test stores --all").arg(stores::FULL_TESTS).exec()
            }),
            Step::new("all-clients", || {
                xtask("test differential --all --no-spark --profile dev").exec()
            }),
            Step::new("two-mounts", || {
                xtask("test two-mounts --profile dev").exec()
            }),
            Step::new("python-310", || {
                xtask("test python --python 3.10 --profile dev").exec()
            }),
            Step::new("busy", || xtask("test busy").exec()),
            Step::new("benches", benches),
            Step::new("chaos", || programs::chaos(Forwarded::default())),
            Step::new("long-sim", || programs::sim(Forwarded::new("--seeds 1000"))),
            Step::new("kube", kube),
            Step::new("containers", || xtask("containers --profile dev").exec()),
            Step::new("rocksdb", bundled_rocksdb),
            Step::new("features", features::check),
            Step::new("msrv", tools::check_min_rust_version),
            Step::new("archives", package::verify),
        ],
    }],
};

/// Installs the system packages of all suites and MinIO, which concurrent tests would race to install.
fn install_tools() -> Result<()> {
    if is_root() {
        setup::install_missing(Need::Python)?;
        setup::install_missing(Need::Browser)?;
        setup::install_missing(Need::Tests)?;
    }
    emulators::install_minio().map(drop)
}

fn clippy() -> Result<()> {
    let clippy = Cmd::cargo("clippy --workspace --all-features");
    build::run(clippy.clone().words("--all-targets -- -D warnings"))?;
    // `--all-targets` omits a test target that does not run by default. This checks only that one.
    let clippy = clippy.args(["--test", stores::TEST_TARGET]);
    build::run(clippy.words("-- -D warnings"))
}

/// Builds the tests and the binaries of all suites with one command.
fn build_tests() -> Result<()> {
    let examples = example_names()?;
    let mut names = [&CLUSTER_PROGRAMS[..], &[CSI_DRIVER, DEMO, E2E]].concat();
    names.extend(examples.iter().map(String::as_str));
    let flags = "--tests --example sim --features arustio-examples/embedded-server";
    build::run(build::select(&names).words(flags))?;
    // A cargo command in another lane can replace the originals while a suite starts them.
    let built = Profile::Dev.dir()?;
    build::copy_binaries(&names, &built, &bin_dir()?)?;
    build::copy_binaries(&["sim"], &built.join("examples"), &bin_dir()?)
}

/// Returns the directory of the binaries that [`BUILD`] has built.
fn bin_dir() -> Result<PathBuf> {
    Ok(workspace::target_dir()?.join("ci/bin"))
}

fn xtask(words: &str) -> Cmd {
    Cmd::cargo("xtask").words(words)
}

fn pytest(suite: &str) -> Result<()> {
    let test = xtask("test").arg(suite).words("--profile dev --bin-dir");
    test.arg(bin_dir()?).exec()
}

/// Returns the command that runs the demo or the end-to-end test on its small data set.
fn small_run(program: &str) -> Result<Cmd> {
    let dir = bin_dir()?;
    Forwarded::new("--small").command(&dir.join(program), &dir)
}

fn e2e() -> Result<()> {
    small_run(E2E)?
        .arg("--outside")
        .arg(outside::build()?)
        .exec()
}

fn example_names() -> Result<Vec<String>> {
    let metadata = workspace::members()?;
    let package = workspace::find(&metadata, "arustio-examples")?;
    let targets = workspace::targets(package, TargetKind::Bin);
    Ok(targets.iter().map(|target| target.name.clone()).collect())
}

/// Runs the examples, to check that they work and not just compile.
fn examples() -> Result<()> {
    for name in example_names()? {
        Cmd::new(bin_dir()?.join(name)).print_and_run()?;
    }
    Ok(())
}

/// Runs a few seeds with the test build, which takes less time than an optimized build would.
fn short_sim() -> Result<()> {
    let sim = Cmd::new(bin_dir()?.join("sim"));
    sim.words("--seeds 20 --threads 1").exec()
}

/// Checks the documentation of all published packages with one build.
fn rustdoc() -> Result<()> {
    let metadata = workspace::members()?;
    let names = package::published(&metadata).flat_map(|package| ["-p", package.name.as_str()]);
    let doc = Cmd::cargo("doc --no-deps --all-features").args(names);
    build::run(doc.env("RUSTDOCFLAGS", "-D warnings --cfg docsrs"))
}

fn exhaustive() -> Result<()> {
    let tests = suite::rust_tests(&[])?.words("--tests --no-fail-fast");
    tests.env("ARUSTIO_EXHAUSTIVE", "1").exec()
}

/// Runs each microbenchmark once, as a smoke test.
fn benches() -> Result<()> {
    suite::rust_tests(&[])?
        .words("--bench * --features arustio-benches/micro")
        .exec()
}

fn kube() -> Result<()> {
    let kube = match std::env::var(LOAD_IMAGE_VAR) {
        Ok(command) => xtask("kube --current-context --load-image").arg(command),
        Err(_) => xtask("kube"),
    };
    kube.exec()
}

fn bundled_rocksdb() -> Result<()> {
    let tests = suite::rust_tests(&[])?.words("--tests --no-fail-fast");
    build::with_bundled_rocksdb(tests)?.exec()
}
