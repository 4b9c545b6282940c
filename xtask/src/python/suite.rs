//! `cargo xtask test python`: lints the Python package, and tests its wheel in a fresh virtual
//! environment.
//!
//! That environment contains only the wheel. It imports the test dependencies from a cached one,
//! because installing them takes longer than running the tests.

use std::ffi::OsString;
use std::path::Path;

use anyhow::Result;
use clap::Args;

use super::Wheel;
use crate::build::S3_SERVER;
use crate::environment::{Dirs, Environment};
use crate::shell::Cmd;
use crate::workspace::{self, PYTHON_DIR, python_manifest};

/// The directories that ruff checks, relative to the workspace root.
const LINTED_DIRS: [&str; 3] = [PYTHON_DIR, "examples/python", "benches/python"];
/// The pytest arguments that exclude the tests that need PyTorch or Ray.
const WITHOUT_TORCH_AND_RAY: [&str; 4] = [
    "--ignore-glob=tests/test_torch*",
    "--ignore-glob=tests/test_ray*",
    "-m",
    "not torch and not ray",
];
/// The newest Python, for which some of the test dependencies have no wheels yet.
const NEWEST_PYTHON: &str = "3.15";
/// The tests that CI runs for every change.
const SHORT_SUITE: [&str; 4] = [
    "tests/test_api.py",
    "tests/test_fsspec.py",
    "tests/test_guide.py",
    "tests/test_wheel.py",
];

/// Lint the Python package, and test its wheel in a fresh virtual environment.
#[derive(Debug, Args)]
pub(crate) struct TestPython {
    /// Also run the tests with PyTorch and Ray (needs FUSE, the Hugging Face Hub and 7 GiB of disk)
    #[arg(long)]
    all: bool,
    /// Test only the API, fsspec, the guide and the packaging, and do not run clippy
    #[arg(long, conflicts_with = "all")]
    short: bool,
    #[command(flatten)]
    wheel: Wheel,
    /// Arguments for pytest, such as `-- -k fsspec`
    #[arg(last = true)]
    pytest_args: Vec<OsString>,
}

impl TestPython {
    pub(crate) fn run(&self) -> Result<()> {
        let dirs = Dirs::new()?;
        let requirements = if self.all { "all" } else { "test" };
        let dependencies = Environment::with_requirements(&dirs, requirements)?;
        check_style(&dirs, &dependencies)?;
        let bin_dir = self.wheel.binaries(&[S3_SERVER])?;
        let wheel = self.wheel.build(&dirs, &bin_dir)?;
        if !self.short {
            clippy(&dirs, &dependencies)?.print_and_run()?;
        }

        let venv = dependencies.with_wheel(&wheel, dirs.target.join("venv"))?;
        // With `-I`, Python ignores PYTHONPATH and the working directory, so it can import only the
        // installed package.
        let python = venv.python().arg("-I").current_dir(&dirs.package);
        let mypy = python
            .clone()
            .words("-m mypy --package arustio --cache-dir");
        mypy.arg(dirs.build.join("mypy-cache")).print_and_run()?;

        let mut pytest = python.words("-m pytest -p no:cacheprovider");
        if !self.all {
            pytest = pytest.args(WITHOUT_TORCH_AND_RAY);
        }
        if self.short {
            pytest = pytest.args(SHORT_SUITE);
        }
        if !self.wheel.is_optimized() {
            pytest = pytest.env("WHEEL_IS_UNOPTIMIZED", "1");
        }
        let env = test_env(&venv, &dependencies, &bin_dir)?;
        let pytest = pytest.args(&self.pytest_args).quiet_env(&env);
        pytest.print_and_run()?;
        if self.pytest_args.is_empty() {
            test_on_newest_python(&dirs, &wheel, &bin_dir)?;
        }
        Ok(())
    }
}

/// Tests the API of `wheel`, without its extras, on the newest Python.
fn test_on_newest_python(dirs: &Dirs, wheel: &Path, bin_dir: &Path) -> Result<()> {
    let programs = format!("python={NEWEST_PYTHON} pip");
    let dependencies = Environment::with_programs_and_requirements(dirs, "base", &programs)?;
    let venv = dependencies.with_wheel(wheel, dirs.target.join("newest-venv"))?;
    let pytest = venv
        .python()
        .words("-I -m pytest -p no:cacheprovider tests/test_api.py");
    let pytest = pytest.quiet_env(&test_env(&venv, &dependencies, bin_dir)?);
    pytest.current_dir(&dirs.package).print_and_run()
}

/// Runs rustfmt and ruff.
fn check_style(dirs: &Dirs, tools: &Environment) -> Result<()> {
    Cmd::cargo("fmt --check --manifest-path")
        .arg(python_manifest()?)
        .print_and_run()?;
    let root = workspace::root()?;
    let linted = LINTED_DIRS.map(|dir| root.join(dir));
    for verb in ["format --check", "check"] {
        // The paths in the configuration file are relative to the working directory.
        let ruff = Cmd::new(tools.bin_dir().join("ruff"))
            .words(verb)
            .words("--no-cache --config pyproject.toml")
            .args(&linted)
            .current_dir(&dirs.package);
        ruff.print_and_run()?;
    }
    Ok(())
}

fn clippy(dirs: &Dirs, tools: &Environment) -> Result<Cmd> {
    // PyO3's build scripts rerun when their environment changes, and maturin's differs from this
    // one. Another optimization level gives them separate outputs, so neither build is invalidated.
    let separate = |name| format!("--config=profile.dev.package.{name}.opt-level=1");
    let clippy = Cmd::cargo("clippy --locked --manifest-path")
        .arg(python_manifest()?)
        .args(["pyo3", "pyo3-ffi"].map(separate))
        .words("-- -D warnings")
        .quiet_env(&[("PYO3_PYTHON".into(), tools.interpreter().into())]);
    Ok(dirs.apply(clippy))
}

/// Returns the variables of an activated `venv`, and the location of the S3 server.
fn test_env(
    venv: &Environment,
    dependencies: &Environment,
    bin_dir: &Path,
) -> Result<[(String, OsString); 3]> {
    let inherited = std::env::var_os("PATH").unwrap_or_default();
    let first = [venv.bin_dir(), dependencies.bin_dir()].into_iter();
    let path = std::env::join_paths(first.chain(std::env::split_paths(&inherited)))?;
    Ok([
        ("PATH".into(), path),
        ("PYTHONPATH".into(), OsString::new()),
        ("ARUSTIO_FAKE_S3".into(), bin_dir.join(S3_SERVER).into()),
    ])
}
