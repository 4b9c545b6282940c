//! Builds the Arustio image, and substitutes for the third-party images if they cannot be pulled.
//!
//! `debian:bookworm-slim` is built with debootstrap, which takes a minute and is cached in the
//! user's cache directory. The MinIO image is that base plus a local MinIO binary. The substitutes
//! have the names that the Compose files use, so the files are tested unmodified.

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use arustio_testkit::processes::{find_minio, user_cache};
use tokio::process::Command;
use tokio::time::Instant;

use super::Fixture;

/// The Arustio image that both Compose files run.
pub(super) const IMAGE: &str = "arustio/arustio:local";

const BASE_IMAGE: &str = "debian:bookworm-slim";
const MINIO_IMAGE: &str = "minio/minio:RELEASE.2025-09-07T16-13-09Z";

/// Maximum unpacked size of the Arustio image in bytes.
const MAX_IMAGE_BYTES: u64 = 150 << 20;

/// Timeout for a build from source, which compiles RocksDB.
const SOURCE_BUILD_TIMEOUT: Duration = Duration::from_secs(3 * 3600);
const BUILD_TIMEOUT: Duration = Duration::from_secs(600);

/// The inputs for building the images.
#[derive(Debug)]
pub(super) struct Images {
    dir: PathBuf,
    /// Whether the Docker daemon can pull from a registry.
    can_pull: bool,
}

impl Images {
    /// Downloads the files that the image builds need into `dir`. Does nothing if `can_pull` is
    /// `true`, because the Docker daemon then has network access itself.
    pub(super) async fn prepare(dir: &Path, can_pull: bool) -> Result<Self> {
        let images = Self {
            dir: dir.to_owned(),
            can_pull,
        };
        if !can_pull {
            images.prepare_base().await?;
            images.prepare_minio().await?;
        }
        Ok(images)
    }

    /// Uses the inputs that the parent process already prepared in `dir`.
    pub(super) fn prepared(dir: &Path) -> Self {
        Self {
            dir: dir.to_owned(),
            can_pull: false,
        }
    }

    fn base_archive(&self) -> PathBuf {
        self.dir.join("base.tar")
    }

    /// Puts a tar archive of the base image in the working directory, from the cache or by running
    /// debootstrap.
    async fn prepare_base(&self) -> Result<()> {
        let cache_path = user_cache()?.join("arustio").join("images");
        std::fs::create_dir_all(&cache_path)?;
        let cache_path = cache_path.join("debian-bookworm-slim.tar");
        if !cache_path.is_file() {
            eprintln!("building {BASE_IMAGE} with debootstrap (first run only, about a minute)");
            let root = self.dir.join("debootstrap");
            let mut command = Command::new("debootstrap");
            command.args(["--variant=minbase", "--include=ca-certificates", "bookworm"]);
            run_checked(command.arg(&root)).await?;
            let unfinished = cache_path.with_extension("unfinished");
            let mut command = Command::new("tar");
            command.args(["--exclude=./var/cache/apt", "--exclude=./var/lib/apt/lists"]);
            command.args(["--exclude=./usr/share/doc", "--exclude=./usr/share/locale"]);
            run_checked(
                command
                    .arg("-cf")
                    .arg(&unfinished)
                    .arg("-C")
                    .arg(&root)
                    .arg("."),
            )
            .await?;
            std::fs::rename(&unfinished, &cache_path)?;
            std::fs::remove_dir_all(&root)?;
        }
        std::fs::copy(&cache_path, self.base_archive()).context("cannot copy the base image")?;
        Ok(())
    }

    async fn prepare_minio(&self) -> Result<()> {
        let context = self.dir.join("minio");
        std::fs::create_dir_all(&context)?;
        std::fs::copy(find_minio().await?, context.join("minio"))?;
        let file = format!("FROM {BASE_IMAGE}\nCOPY minio /usr/bin/\nENTRYPOINT [\"minio\"]\n");
        std::fs::write(context.join("Dockerfile"), file)?;
        Ok(())
    }

    /// Builds the Arustio image, and the base and MinIO images if they are unavailable.
    pub(super) async fn build(&self, fixture: &Fixture) -> Result<()> {
        if !self.exists_or_pull(fixture, BASE_IMAGE).await? {
            if self.base_archive().is_file() {
                // The archive was prepared in advance, because this daemon cannot pull.
            } else {
                self.prepare_base().await?;
            }
            let archive = path(&self.base_archive())?.to_owned();
            docker(fixture, &["import", &archive, BASE_IMAGE]).await?;
            fixture.progress.passed(&format!(
                "{BASE_IMAGE} could not be pulled and was built locally"
            ));
        }
        if !self.exists_or_pull(fixture, MINIO_IMAGE).await? {
            let context = self.dir.join("minio");
            if !context.is_dir() {
                self.prepare_minio().await?;
            }
            docker(fixture, &["build", "-t", MINIO_IMAGE, path(&context)?]).await?;
            fixture.progress.passed(&format!(
                "{MINIO_IMAGE} could not be pulled and was built locally"
            ));
        }
        let context = self.prepare_build_context(fixture).await?;
        docker(fixture, &["build", "-t", IMAGE, path(&context)?]).await?;
        fixture
            .progress
            .passed(&format!("built {IMAGE} from the local binaries"));
        Ok(())
    }

    /// Returns whether the image is available, after pulling it if that is necessary and possible.
    async fn exists_or_pull(&self, fixture: &Fixture, name: &str) -> Result<bool> {
        let project = fixture.project("images");
        let inspected_image = project.run(&["docker", "image", "inspect", name]).await?;
        if inspected_image.code == 0 || !self.can_pull {
            return Ok(inspected_image.code == 0);
        }
        let pulled = project
            .run_with_timeout(&["docker", "pull", "-q", name], BUILD_TIMEOUT)
            .await;
        Ok(pulled.is_ok_and(|pulled| pulled.code == 0))
    }

    /// Creates the Docker build context, with stripped binaries, and returns its path.
    async fn prepare_build_context(&self, fixture: &Fixture) -> Result<PathBuf> {
        let context = self.dir.join("context");
        std::fs::create_dir_all(context.join("bin"))?;
        for name in ["arustio", "arustio-server", "arustio-csi"] {
            let from = fixture.bin_dir.join(name);
            let mut command = Command::new("strip");
            command
                .arg("-o")
                .arg(context.join("bin").join(name))
                .arg(from);
            run_checked(&mut command).await?;
        }
        for name in ["Dockerfile", "image-root.sh"] {
            std::fs::copy(fixture.deploy.join(name), context.join(name))?;
        }
        Ok(context)
    }

    /// Checks the image's size, user, health check and files, and that it contains no secrets.
    pub(super) async fn check_image(&self, fixture: &Fixture) -> Result<()> {
        let size = inspect_image(fixture, "{{.Size}}").await?;
        let size: u64 = size.parse().context("cannot parse the image size")?;
        ensure!(
            size <= MAX_IMAGE_BYTES,
            "the image is {size} bytes, which exceeds the limit of {MAX_IMAGE_BYTES}"
        );
        fixture
            .progress
            .passed(&format!("the image is {:.1} MiB, limit 150 MiB", mib(size)));
        let user = inspect_image(fixture, "{{.Config.User}}").await?;
        ensure!(user == "10001:10001", "the image runs as {user:?}");
        let health = inspect_image(fixture, "{{json .Config.Healthcheck.Test}}").await?;
        ensure!(health.contains("\"health\""), "no health check: {health}");
        self.check_no_secrets(fixture).await?;
        self.check_files(fixture).await
    }

    async fn check_no_secrets(&self, fixture: &Fixture) -> Result<()> {
        let history = ["history", "--no-trunc", "--format", "{{.CreatedBy}}", IMAGE];
        let history = docker(fixture, &history).await?;
        let config = inspect_image(fixture, "{{json .Config}}").await?;
        for word in ["minioadmin", "password", "secret", "access_key"] {
            let found = [&history, &config]
                .iter()
                .any(|text| text.to_lowercase().contains(word));
            ensure!(
                !found,
                "found {word:?} in the image's history or configuration"
            );
        }
        Ok(())
    }

    /// Checks that the image contains only the binaries, their shared libraries, CA certificates
    /// and a few small files in `/etc`.
    async fn check_files(&self, fixture: &Fixture) -> Result<()> {
        let id = docker(fixture, &["create", IMAGE]).await?;
        let archive = self.dir.join("image.tar");
        let exported = docker(fixture, &["export", "-o", path(&archive)?, id.trim()]).await;
        docker(fixture, &["rm", id.trim()]).await?;
        exported?;
        let listed = Command::new("tar")
            .arg("-tf")
            .arg(&archive)
            .output()
            .await?;
        std::fs::remove_file(&archive)?;
        let listed = String::from_utf8(listed.stdout)?;
        let files = listed.lines().filter(|name| !name.ends_with('/'));
        // Docker adds these to every container.
        let docker_files = [
            ".dockerenv",
            "dev/",
            "etc/host",
            "etc/mtab",
            "etc/resolv.conf",
        ];
        let files: Vec<&str> = files
            .filter(|name| !docker_files.iter().any(|own| name.starts_with(own)))
            .collect();
        let known = ["usr/local/bin/arustio", "etc/ssl/certs/ca-certificates.crt"];
        let known = |name: &&&str| {
            known.iter().any(|own| name.starts_with(own))
                || ["etc/passwd", "etc/group", "etc/nsswitch.conf"].contains(name)
                || name.contains(".so")
        };
        let unexpected: Vec<&&str> = files.iter().filter(|name| !known(name)).collect();
        ensure!(
            unexpected.is_empty(),
            "unexpected files in the image: {unexpected:?}"
        );
        fixture.progress.passed(&format!(
            "the image has {} files, no shell and no secrets, and does not run as root",
            files.len()
        ));
        Ok(())
    }

    /// Builds `Dockerfile.source`, which compiles Arustio inside a container.
    pub(super) async fn build_from_source(&self, fixture: &Fixture) -> Result<()> {
        let started = Instant::now();
        let root = fixture
            .deploy
            .parent()
            .context("cannot find the repository root")?;
        let file = fixture.deploy.join("Dockerfile.source");
        let args = [
            "docker",
            "build",
            "-f",
            path(&file)?,
            "-t",
            "arustio/arustio:source",
            path(root)?,
        ];
        let project = fixture.project("images");
        project
            .run_with_timeout(&args, SOURCE_BUILD_TIMEOUT)
            .await?
            .expect_success()?;
        let took = started.elapsed().as_secs();
        fixture
            .progress
            .passed(&format!("Dockerfile.source built in {took} s"));
        Ok(())
    }
}

fn mib(bytes: u64) -> f64 {
    #[expect(
        clippy::cast_precision_loss,
        reason = "displayed with one decimal place"
    )]
    let bytes = bytes as f64;
    bytes / f64::from(1 << 20)
}

fn path(path: &Path) -> Result<&str> {
    path.to_str().context("the path is not valid UTF-8")
}

async fn inspect_image(fixture: &Fixture, format: &str) -> Result<String> {
    let output = docker(fixture, &["image", "inspect", "-f", format, IMAGE]).await?;
    Ok(output.trim().to_owned())
}

/// Runs `docker` with `args` and returns its stdout. Fails on a nonzero exit code.
pub(super) async fn docker(fixture: &Fixture, args: &[&str]) -> Result<String> {
    let args = [&["docker"], args].concat();
    let output = fixture
        .project("images")
        .run_with_timeout(&args, BUILD_TIMEOUT)
        .await?;
    Ok(output.expect_success()?.stdout)
}

async fn run_checked(command: &mut Command) -> Result<()> {
    let output = command.kill_on_drop(true).output().await;
    let output = output.with_context(|| format!("cannot start {command:?}"))?;
    if output.status.success() {
        return Ok(());
    }
    let stderr = String::from_utf8_lossy(&output.stderr).into_owned();
    bail!(
        "{command:?} exited with {}: {}",
        output.status,
        stderr.trim()
    )
}
