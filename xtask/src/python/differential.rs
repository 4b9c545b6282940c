//! `cargo xtask test differential`: runs the same programs on MinIO and through Arustio, and
//! compares their results, buckets and store requests.

use std::ffi::OsString;
use std::path::PathBuf;

use anyhow::Result;
use clap::Args;

use super::Wheel;
use super::s3_clients::{self, path_option, prepend_path};
use crate::build::{CLUSTER, S3_SERVER};
use crate::environment::{Dirs, Environment};
use crate::files;
use crate::setup::{self, Need};
use crate::shell::Cmd;

/// The directory of the pytest suite, relative to the workspace root.
const SUITE_DIR: &str = "crates/dev/integration-tests/differential";
/// The control. Its version is pinned, because the generated calls avoid its departures from S3.
const MINIO_PACKAGE: &str = "minio-server=2025.01.20.14.49.07";

/// Run the same programs on MinIO and through Arustio, and compare the two runs.
#[derive(Debug, Args)]
pub(crate) struct TestDifferential {
    /// Generate 10,000 calls, and add the AWS CLI, rclone, s5cmd, DuckDB, the Java SDKs,
    /// s3torchconnector and Spark (needs 10 GiB of disk)
    #[arg(long)]
    all: bool,
    /// With `--all`, leave out Spark, which needs Java and 2 GiB of that space
    #[arg(long, requires = "all")]
    no_spark: bool,
    #[command(flatten)]
    wheel: Wheel,
    /// Arguments for pytest, such as `-- -k sequence --seed=7`
    #[arg(last = true)]
    pytest_args: Vec<OsString>,
}

impl TestDifferential {
    pub(crate) fn run(&self) -> Result<()> {
        let dirs = Dirs::of(SUITE_DIR, "differential")?;
        let libraries = Environment::with_requirements(&dirs, "test")?;
        libraries.lint(&dirs.package)?;
        let minio = Environment::with_programs(&dirs, "minio", MINIO_PACKAGE)?;
        let bin_dir = self.wheel.binaries(&[S3_SERVER, CLUSTER])?;
        let wheel = self.wheel.build_without_binaries(&Dirs::new()?)?;
        let venv = libraries.with_wheel(&wheel, dirs.target.join("venv"))?;

        let pytest = venv.python().current_dir(&dirs.package);
        let mut pytest = pytest
            .words("-m pytest -p no:cacheprovider")
            .arg(path_option("--bin-dir", &bin_dir));
        let mut path = vec![minio.bin_dir(), libraries.bin_dir()];
        if self.all {
            path.push(s3_clients::install_programs()?.bin_dir());
            let torch = Environment::with_requirements(&dirs, "torch")?;
            pytest = pytest
                .arg("--seeds=10")
                .arg(path_option("--torch-dir", torch.dir()))
                .arg(path_option("--jar-dir", &download_java_sdks(&dirs)?));
        }
        pytest = match (self.all, self.no_spark) {
            (false, _) => pytest.args(["-m", "not full and not spark"]),
            (true, true) => pytest.args(["-m", "not spark"]),
            (true, false) => pytest.arg(path_option(
                "--spark-dir",
                s3_clients::install_spark()?.dir(),
            )),
        };
        prepend_path(pytest.args(&self.pytest_args), path)?.print_and_run()
    }
}

/// Returns a directory with exactly the libraries of the suite's `java/pom.xml`.
fn download_java_sdks(dirs: &Dirs) -> Result<PathBuf> {
    setup::install_missing(Need::Java)?;
    let jars = files::empty_dir(dirs.target.join("jars"))?;
    Cmd::new("mvn")
        .words("--quiet --batch-mode dependency:copy-dependencies --file")
        .arg(dirs.package.join("java/pom.xml"))
        .arg(path_option("-DoutputDirectory", &jars))
        .print_and_run()?;
    Ok(jars)
}
