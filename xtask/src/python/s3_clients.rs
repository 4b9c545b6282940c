//! `cargo xtask test-s3` and `cargo xtask bench-s3`: run third-party S3 clients against the
//! endpoint of real servers.

use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::time::Instant;

use anyhow::Result;
use clap::Args;

use super::environment::Environment;
use super::{Dirs, print_and_run};
use crate::programs::{self, PROGRAMS, Profile, S3_SERVER};
use crate::shell::{Cmd, Exit, find_program, human_time};
use crate::workspace;

/// The directory of the pytest suite, relative to the workspace root.
const SUITE_DIR: &str = "crates/arustio-integration-tests/s3-clients";
const BENCHMARK: &str = "benches/python/s3_endpoint.py";
/// The clients that are not on PyPI. DuckDB is, but it would download its S3 extension at run time.
const CLIENT_PACKAGES: &str =
    "awscli=2.36.47 rclone=1.73.3 s5cmd=2.3.0 duckdb-cli=1.5.1 duckdb-extension-httpfs=1.5.1";
const BENCHMARK_PACKAGES: &str =
    "duckdb-cli=1.5.1 duckdb-extension-httpfs=1.5.1 minio-server=2025.01.20.14.49.07 wrk=4.2.0";
/// S3A for the Hadoop version of `requirements/spark.txt`, and the libraries that it needs.
const SPARK_JARS: [(&str, &str, &str); 3] = [
    ("org.apache.hadoop", "hadoop-aws", "3.5.0"),
    ("software.amazon.awssdk", "bundle", "2.35.4"),
    (
        "software.amazon.s3.analyticsaccelerator",
        "analyticsaccelerator-s3",
        "1.3.1",
    ),
];

/// Test the S3 endpoint with boto3, the AWS CLI, pyarrow and Delta Lake.
#[derive(Debug, Args)]
pub(crate) struct TestS3 {
    /// Also test rclone, s5cmd, DuckDB and Spark, and use version 2 of the AWS CLI (needs
    /// micromamba, Java 17, Maven and 3 GiB of disk)
    #[arg(long)]
    all: bool,
    /// With `--all`, leave out Spark, which needs Java, Maven and most of the disk space
    #[arg(long, requires = "all")]
    no_spark: bool,
    /// Only compile and install what the tests need
    #[arg(long)]
    no_run: bool,
    #[command(flatten)]
    binaries: Binaries,
    /// Arguments for pytest, such as `-- -k boto3`
    #[arg(last = true)]
    pytest_args: Vec<OsString>,
}

/// Measure the S3 endpoint against MinIO and against reading a store directly.
#[derive(Debug, Args)]
pub(crate) struct BenchS3 {
    #[command(flatten)]
    binaries: Binaries,
    /// Arguments for the benchmark, such as `-- --only get`
    #[arg(last = true)]
    benchmark_args: Vec<OsString>,
}

#[derive(Debug, Args)]
pub(super) struct Binaries {
    /// Use the binaries in this directory instead of building them
    #[arg(long, value_name = "DIR")]
    bin_dir: Option<PathBuf>,
    /// The build profile; `dev` reuses the test build
    #[arg(long, value_enum, default_value_t = Profile::Release)]
    profile: Profile,
}

impl TestS3 {
    pub(crate) fn run(&self) -> Result<()> {
        let start = Instant::now();
        let dirs = suite_dirs()?;
        let libraries = Environment::with_requirements(&dirs, "test")?;
        let mut pytest = python(&dirs, &libraries).words("-m pytest -p no:cacheprovider");
        let mut path = vec![libraries.bin_dir()];
        if self.all {
            let clients = Environment::with_programs(&dirs, "clients", CLIENT_PACKAGES)?;
            path.insert(0, clients.bin_dir());
        }
        pytest = match (self.all, self.no_spark) {
            (false, _) => pytest.args(["-m", "not programs and not spark"]),
            (true, true) => pytest.args(["-m", "not spark"]),
            (true, false) => pytest.arg(path_option("--spark-dir", install_spark(&dirs)?.dir())),
        };
        let pytest = pytest.arg(path_option("--bin-dir", &self.binaries.build()?));
        if self.no_run {
            return Ok(());
        }

        for verb in ["format --check", "check"] {
            let ruff = Cmd::new(libraries.bin_dir().join("ruff")).words(verb);
            print_and_run(&ruff.arg("--no-cache").current_dir(&dirs.package))?;
        }
        print_and_run(&prepend_path(pytest.args(&self.pytest_args), path)?)?;
        let time = human_time(start.elapsed());
        println!("test-s3: all checks passed in {time}");
        Ok(())
    }
}

impl BenchS3 {
    pub(crate) fn run(&self) -> Result<()> {
        let dirs = suite_dirs()?;
        let libraries = Environment::with_requirements(&dirs, "test")?;
        let tools = Environment::with_programs(&dirs, "benchmark", BENCHMARK_PACKAGES)?;
        let benchmark = python(&dirs, &libraries)
            .arg(workspace::root()?.join(BENCHMARK))
            .arg("--bin-dir")
            .arg(self.binaries.build()?)
            .args(&self.benchmark_args);
        print_and_run(&prepend_path(benchmark, vec![tools.bin_dir()])?)
    }
}

impl Binaries {
    /// Builds the binaries unless `--bin-dir` is set, and returns their directory.
    pub(super) fn build(&self) -> Result<PathBuf> {
        self.build_programs(&[&PROGRAMS[..], &[S3_SERVER]].concat())
    }

    /// Builds at least `names` unless `--bin-dir` is set, and returns their directory.
    pub(super) fn build_programs(&self, names: &[&str]) -> Result<PathBuf> {
        match (&self.bin_dir, self.profile) {
            (Some(dir), _) => Ok(std::path::absolute(dir)?),
            (None, Profile::Dev) => programs::build_dev(),
            (None, Profile::Release) => programs::build_optimized(names),
        }
    }
}

pub(super) fn suite_dirs() -> Result<Dirs> {
    Dirs::of(SUITE_DIR, "s3-clients")
}

/// Returns a Python command that can import the suite's modules.
pub(super) fn python(dirs: &Dirs, libraries: &Environment) -> Cmd {
    let python = libraries.python().current_dir(&dirs.package);
    python.quiet_env(&[("PYTHONPATH".into(), dirs.package.clone().into())])
}

/// Returns `NAME=PATH`. pytest would treat a separate argument as a directory of tests.
pub(super) fn path_option(name: &str, path: &Path) -> String {
    format!("{name}={}", path.display())
}

pub(super) fn prepend_path(command: Cmd, mut dirs: Vec<PathBuf>) -> Result<Cmd> {
    let inherited = std::env::var_os("PATH").unwrap_or_default();
    dirs.extend(std::env::split_paths(&inherited));
    Ok(command.quiet_env(&[("PATH".into(), std::env::join_paths(dirs)?)]))
}

/// Returns an environment with Spark, whose subdirectory `jars` has [`SPARK_JARS`].
fn install_spark(dirs: &Dirs) -> Result<Environment> {
    if let Some(missing) = ["java", "mvn"]
        .iter()
        .find(|name| find_program(name).is_none())
    {
        let message = format!(
            "the Spark test needs `{missing}`; install Java 17 and Maven, or pass `--no-spark`"
        );
        return Err(Exit::needs_user(message).into());
    }
    let spark = Environment::with_requirements(dirs, "spark")?;
    let jars = spark.dir().join("jars");
    for (group, name, version) in SPARK_JARS {
        if !jars.join(format!("{name}-{version}.jar")).exists() {
            download_jar(&format!("{group}:{name}:{version}"), &jars)?;
        }
    }
    Ok(spark)
}

fn download_jar(artifact: &str, dir: &Path) -> Result<()> {
    let copy = Cmd::new("mvn")
        .words("--quiet --batch-mode dependency:copy")
        .arg(format!("-Dartifact={artifact}"))
        .arg(format!("-DoutputDirectory={}", dir.display()));
    print_and_run(&copy)
}
