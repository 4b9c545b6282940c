//! The steps of `cargo xtask ci`, and the order in which they run.

use anyhow::Result;
use cargo_metadata::TargetKind;

use super::{package, site, tools};
use crate::build::{self, CLUSTER_PROGRAMS, CSI_DRIVER, Profile};
use crate::programs::{DEMO, E2E, Forwarded};
use crate::setup::{self, Need};
use crate::shell::{Cmd, is_root};
use crate::suite::stores;
use crate::{emulators, layers, outside, tidy, workspace};

/// The step that compiles what the later stages run.
pub(super) const BUILD: Step = Step::new("build", build_tests);
/// The step that may be skipped even in CI, because its database is not in a package registry.
pub(super) const ADVISORIES: Step = Step::new("advisories", tools::check_advisories);

pub(super) struct Step {
    pub(super) name: &'static str,
    pub(super) run: fn() -> Result<()>,
}

impl Step {
    pub(super) const fn new(name: &'static str, run: fn() -> Result<()>) -> Self {
        Self { name, run }
    }
}

/// Steps that run one after another.
pub(super) type Lane = &'static [Step];

/// Lanes that run concurrently.
pub(super) struct Stage {
    /// Whether the steps use the output of [`BUILD`].
    pub(super) needs_build: bool,
    pub(super) lanes: &'static [Lane],
}

/// The stages of every run.
pub(super) const STAGES: [Stage; 4] = [LINTS, COMPILE, RUST_TESTS, SHORT_SUITES];

const LINTS: Stage = Stage {
    needs_build: false,
    lanes: &[
        &[
            Step::new("format", || Cmd::cargo("fmt --all --check").print_and_run()),
            Step::new("tidy", tidy::run),
            Step::new("layers", layers::run),
            Step::new("package", package::check),
        ],
        &[
            Step::new("spelling", tools::check_spelling),
            Step::new("workflows", tools::check_workflows),
            Step::new("site", site::build),
            Step::new("deny", tools::check_dependencies),
            ADVISORIES,
            Step::new("setup", install_tools),
        ],
    ],
};

/// The outside program has its own build directory, and uses the core that the workspace's build
/// leaves idle while it waits for one crate.
const COMPILE: Stage = Stage {
    needs_build: false,
    lanes: &[
        &[Step::new("clippy", clippy), BUILD],
        &[Step::new("outside", || outside::build().map(drop))],
    ],
};

/// `quick` is the test command of the README.
const RUST_TESTS: Stage = Stage {
    needs_build: true,
    lanes: &[&[
        Step::new("quick", || Cmd::xtask("test")?.exec()),
        Step::new("rest", || Cmd::xtask("test --rest")?.exec()),
    ]],
};

/// These suites wait for other processes much of the time, so two of them run concurrently.
const SHORT_SUITES: Stage = Stage {
    needs_build: true,
    lanes: &[
        &[
            Step::new("python", || pytest("python --short")),
            Step::new("chart", || Cmd::xtask("test chart")?.exec()),
            Step::new("csi", || pytest("csi")),
        ],
        &[
            Step::new("examples", examples),
            Step::new("demo", || run_built(DEMO, "--small")?.exec()),
            Step::new("s3", || pytest("s3")),
            Step::new("e2e", e2e),
        ],
    ],
};

/// Installs the system packages of all suites and MinIO, which concurrent tests would race to install.
pub(super) fn install_tools() -> Result<()> {
    if is_root() {
        setup::install_missing(Need::Python)?;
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
    let flags = "--tests --features arustio-examples/embedded-server";
    build::run(Profile::Dev.cargo_build(&names).words(flags))
}

fn pytest(suite: &str) -> Result<()> {
    let test = Cmd::xtask("test")?.words(suite).arg("--bin-dir");
    test.arg(Profile::Dev.dir()?).exec()
}

/// Returns the command that runs the demo or the end-to-end test with `words` as its arguments.
fn run_built(program: &str, words: &str) -> Result<Cmd> {
    let dir = Profile::Dev.dir()?;
    Forwarded::new(words).command(&dir.join(program), &dir)
}

fn e2e() -> Result<()> {
    run_built(E2E, "")?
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
        Cmd::new(Profile::Dev.dir()?.join(name)).print_and_run()?;
    }
    Ok(())
}
