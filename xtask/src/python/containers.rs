//! `cargo xtask containers`: tests the Compose files in `deploy/`, or builds the container image.

use std::ffi::OsString;
use std::path::{Path, PathBuf};

use anyhow::Result;
use clap::Args;

use super::s3_clients::{path_option, prepend_path, suite_dirs};
use crate::build::{self, Binaries, CSI_DRIVER, PROGRAMS};
use crate::environment::{Dirs, Environment};
use crate::shell::{Cmd, Exit, find_program, is_root};
use crate::{apt, emulators, files, workspace};

/// The directory of the pytest suite, relative to the workspace root.
const SUITE_DIR: &str = "crates/dev/integration-tests/containers";
const IMAGE_PROGRAMS: [&str; 3] = [PROGRAMS[0], PROGRAMS[1], CSI_DRIVER];

/// Test the Compose files in deploy/ with a private Docker daemon.
#[derive(Debug, Args)]
pub(crate) struct Containers {
    /// Only build arustio/arustio:local from the release build, with the running Docker daemon
    #[arg(long, conflicts_with_all = ["Binaries", "pytest_args"])]
    image: bool,
    #[command(flatten)]
    binaries: Binaries,
    /// Arguments for pytest, such as `-- -k sidecar`
    #[arg(last = true)]
    pytest_args: Vec<OsString>,
}

impl Containers {
    pub(crate) fn run(&self) -> Result<()> {
        let dirs = Dirs::of(SUITE_DIR, "containers")?;
        if self.image {
            return build_image(&dirs);
        }
        require_docker()?;
        let libraries = Environment::with_requirements(&suite_dirs()?, "test")?;
        libraries.lint(&dirs.package)?;
        // The substitute image needs a static BusyBox, which the one on the `PATH` may not be.
        let busybox = dirs.build.join("busybox");
        apt::unpack_packages_once(&["busybox-static"], &busybox)?;
        let mut path = vec![busybox.join("bin"), busybox.join("usr/bin")];
        path.extend(emulators::install_minio()?.parent().map(Path::to_owned));

        let context = build_context(&dirs, &self.binaries.build(&IMAGE_PROGRAMS)?)?;
        let pytest = Cmd::new(dirs.package.join("with-docker.sh"))
            .arg(libraries.interpreter())
            .words("-m pytest -p no:cacheprovider --verbose")
            .arg(path_option("--context", &context))
            .args(&self.pytest_args)
            .current_dir(&dirs.package);
        prepend_path(pytest, path)?.exec()
    }
}

fn build_image(dirs: &Dirs) -> Result<()> {
    if Cmd::new("docker").arg("version").read().is_err() {
        let reason = "--image needs a running Docker daemon; start one and try again";
        return Err(Exit::unsupported(reason).into());
    }
    let bin_dir = build::portable_release(&[CSI_DRIVER])?;
    let build = Cmd::new("docker").words("build --tag arustio/arustio:local");
    build.arg(build_context(dirs, &bin_dir)?).print_and_run()
}

/// Creates the build context of `deploy/Dockerfile`, with stripped binaries, and returns its path.
fn build_context(dirs: &Dirs, bin_dir: &Path) -> Result<PathBuf> {
    let context = files::empty_dir(dirs.target.join("context"))?;
    let stripped_dir = files::empty_dir(context.join("bin"))?;
    for name in IMAGE_PROGRAMS {
        let strip = Cmd::new("strip").arg(bin_dir.join(name));
        strip.arg("-o").arg(stripped_dir.join(name)).run()?;
    }
    let deploy = workspace::root()?.join("deploy");
    for name in ["Dockerfile", "image-root.sh"] {
        files::write(&context.join(name), &files::read(&deploy.join(name))?)?;
    }
    Ok(context)
}

/// Fails if this machine lacks a program or a permission that the suite needs.
fn require_docker() -> Result<()> {
    let probe = Cmd::new("unshare").words("--net --pid --mount-proc --fork true");
    if !(is_root() && Path::new("/dev/fuse").exists() && probe.run().is_ok()) {
        let reason = "the Compose tests need root, /dev/fuse and permission to create namespaces";
        return Err(Exit::unsupported(reason).into());
    }
    for name in ["docker", "dockerd", "docker-compose", "ip", "pkill"] {
        if find_program(name).is_none() {
            let packages = "docker.io docker-compose iproute2 procps";
            let reason = format!("{name} is not installed (Debian: apt-get install {packages})");
            return Err(Exit::unsupported(reason).into());
        }
    }
    Ok(())
}
