//! `cargo xtask test s3` and `cargo xtask bench s3-endpoint`: run third-party S3 clients against
//! the endpoint of real servers.

use std::ffi::OsString;
use std::path::{Path, PathBuf};

use anyhow::Result;
use clap::Args;

use crate::build::{Binaries, CLUSTER_PROGRAMS};
use crate::environment::{Dirs, Environment};
use crate::setup::{self, Need};
use crate::shell::Cmd;
use crate::workspace;

/// The directory of the pytest suite, relative to the workspace root.
const SUITE_DIR: &str = "crates/dev/integration-tests/s3-clients";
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
    /// micromamba, Java, Maven and 3 GiB of disk)
    #[arg(long)]
    all: bool,
    /// With `--all`, leave out Spark, which needs Java, Maven and most of the disk space
    #[arg(long, requires = "all")]
    no_spark: bool,
    #[command(flatten)]
    binaries: Binaries,
    /// Arguments for pytest, such as `-- -k boto3`
    #[arg(last = true)]
    pytest_args: Vec<OsString>,
}

impl TestS3 {
    pub(crate) fn run(&self) -> Result<()> {
        let dirs = suite_dirs()?;
        let libraries = Environment::with_requirements(&dirs, "test")?;
        let mut pytest = python(&dirs, &libraries).words("-m pytest -p no:cacheprovider");
        let mut path = vec![libraries.bin_dir()];
        if self.all {
            path.insert(0, install_programs()?.bin_dir());
        }
        pytest = match (self.all, self.no_spark) {
            (false, _) => pytest.args(["-m", "not programs and not spark"]),
            (true, true) => pytest.args(["-m", "not spark"]),
            (true, false) => pytest.arg(path_option("--spark-dir", install_spark()?.dir())),
        };
        let pytest = pytest.arg(path_option(
            "--bin-dir",
            &self.binaries.build(&CLUSTER_PROGRAMS)?,
        ));

        libraries.lint(&dirs.package)?;
        prepend_path(pytest.args(&self.pytest_args), path)?.print_and_run()
    }
}

/// Measures the S3 endpoint of the binaries in `bin_dir` against MinIO and against reading a store
/// directly.
pub(crate) fn bench_s3(bin_dir: &Path, args: &[String]) -> Result<()> {
    let dirs = suite_dirs()?;
    let libraries = Environment::with_requirements(&dirs, "test")?;
    let tools = Environment::with_programs(&dirs, "benchmark", BENCHMARK_PACKAGES)?;
    let benchmark = python(&dirs, &libraries)
        .arg(workspace::root()?.join(BENCHMARK))
        .arg("--bin-dir")
        .arg(bin_dir)
        .args(args);
    prepend_path(benchmark, vec![tools.bin_dir()])?.print_and_run()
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

/// Returns an environment with [`CLIENT_PACKAGES`].
pub(super) fn install_programs() -> Result<Environment> {
    Environment::with_programs(&suite_dirs()?, "clients", CLIENT_PACKAGES)
}

/// Returns an environment with Spark, whose subdirectory `jars` has [`SPARK_JARS`].
pub(super) fn install_spark() -> Result<Environment> {
    setup::install_missing(Need::Java)?;
    let spark = Environment::with_requirements(&suite_dirs()?, "spark")?;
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
    copy.print_and_run()
}
