//! Tests the files in `deploy/` against a real Docker daemon, the way a user would run them.
//!
//! [`run`] builds the image from local binaries, starts the Compose files, and checks what a user
//! would see: the three quick start commands run verbatim, data written through Arustio and read
//! from the bucket (and the reverse), a client outside the containers, a client without a
//! token, a second `up`, wrong passwords, and ports that are in use. Every step is an assertion. The
//! first failure ends the run and is reported with the container logs.
//!
//! If a Docker daemon is running, the test uses it with unique project names. Otherwise it starts a
//! private daemon in new network, PID and mount namespaces (module `daemon`). That daemon touches
//! no port or firewall rule of the host, and everything exits with the test process, even if that
//! is killed. Images that cannot be pulled are built locally under the same names (module
//! `images`).

mod bad_input;
mod compose;
mod daemon;
mod images;
mod multi_node;
mod quick_start;
mod sidecar;

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result, bail};
use arustio_testkit::wait::retry_for;
use compose::Project;
use daemon::Daemon;
use images::Images;
use tokio::time::Instant;

/// Options for the container test.
#[derive(Debug, Clone)]
pub struct ContainerTestOptions {
    /// The directory that contains `arustio`, `arustio-server` and `arustio-csi`.
    pub bin_dir: PathBuf,
    /// The directory that contains the Compose files.
    pub deploy: PathBuf,
    /// Whether to only build the image, using the running Docker daemon.
    pub image_only: bool,
    /// Whether to also build from source inside a container.
    pub source: bool,
    /// The working directory of the run. Set only in the child process that runs in the private
    /// namespaces and starts the Docker daemon.
    pub inside: Option<PathBuf>,
}

/// The outcome of the container test, unless it returned an error.
#[derive(Debug)]
pub enum ContainerTestOutcome {
    /// All checks passed.
    Passed,
    /// The child process failed with this exit code and has already printed the reason.
    Failed(u8),
    /// Docker cannot run on this machine. Contains the reason, in one line.
    Skipped(String),
}

/// Runs the container test.
///
/// If it is dropped or interrupted by a signal, it removes what it started: the containers, volumes
/// and networks of its projects, and its private Docker daemon if it has one.
pub async fn run(options: ContainerTestOptions) -> Result<ContainerTestOutcome> {
    if let Some(dir) = options.inside.clone() {
        return run_isolated(&options, &dir).await;
    }
    if let Some(reason) = daemon::missing_tools() {
        return Ok(ContainerTestOutcome::Skipped(reason));
    }
    if daemon::is_reachable(None).await {
        let dir = create_temp_dir()?;
        let images = Images::prepare(dir.path(), true).await?;
        return run_and_clean_up(&options, &images, dir.path(), None).await;
    }
    if options.image_only || options.source {
        bail!("--image and --source need a running Docker daemon; start one and try again");
    }
    if let Some(reason) = daemon::missing_start_requirement() {
        return Ok(ContainerTestOutcome::Skipped(reason));
    }
    let dir = create_temp_dir()?;
    Images::prepare(dir.path(), false).await?;
    let code = daemon::rerun_in_namespaces(dir.path()).await?;
    // The child process has already deleted the directory, unless it was killed.
    drop(dir);
    Ok(match code {
        0 => ContainerTestOutcome::Passed,
        code => ContainerTestOutcome::Failed(code),
    })
}

fn create_temp_dir() -> Result<tempfile::TempDir> {
    let mut name = tempfile::Builder::new();
    let dir = name.prefix("arustio-containers-").tempdir();
    dir.context("cannot create a temporary directory")
}

/// Runs the test inside the private namespaces: starts a Docker daemon, runs the checks, and stops
/// the daemon.
async fn run_isolated(options: &ContainerTestOptions, dir: &Path) -> Result<ContainerTestOutcome> {
    let daemon = Daemon::start(dir).await?;
    let images = Images::prepared(dir);
    let result = run_and_clean_up(options, &images, dir, Some(&daemon)).await;
    daemon.stop().await?;
    // Delete the directory here, because the parent process that created it may have exited.
    std::fs::remove_dir_all(dir).context("cannot remove the Docker daemon's directory")?;
    result
}

async fn run_and_clean_up(
    options: &ContainerTestOptions,
    images: &Images,
    dir: &Path,
    daemon: Option<&Daemon>,
) -> Result<ContainerTestOutcome> {
    let fixture = Fixture::new(options, dir, daemon);
    let result = tokio::select! {
        result = run_checks(&fixture, options, images) => result,
        result = daemon::fail_on_shutdown(daemon.is_some()) => result,
    };
    let cleaned = if options.image_only {
        Ok(())
    } else {
        fixture.clean_up().await
    };
    result?;
    cleaned?;
    Ok(ContainerTestOutcome::Passed)
}

/// The paths and state that all checks share.
struct Fixture {
    /// The repository's `deploy/` directory.
    deploy: PathBuf,
    /// The directory of the binaries that run on the host.
    bin_dir: PathBuf,
    /// The temporary directory for all files that the test creates.
    dir: PathBuf,
    /// The `DOCKER_HOST` of the private daemon; `None` when using the system's daemon.
    host: Option<String>,
    progress: Progress,
}

impl Fixture {
    fn new(options: &ContainerTestOptions, dir: &Path, daemon: Option<&Daemon>) -> Self {
        Self {
            deploy: options.deploy.clone(),
            bin_dir: options.bin_dir.clone(),
            dir: dir.to_owned(),
            host: daemon.map(Daemon::host),
            progress: Progress::new(),
        }
    }

    /// Returns the quick start Compose project, under a unique project name.
    fn quick_start(&self) -> Project {
        self.project("quick")
    }

    /// Returns the quick start project plus the sidecar that provides a FUSE mount to another
    /// container.
    fn with_sidecar(&self) -> Project {
        self.quick_start()
            .with("COMPOSE_FILE", "docker-compose.yml:sidecar.yml")
    }

    /// Returns the `cluster.yml` project: three metadata servers and three block nodes.
    fn multi_node(&self) -> Project {
        let project = self.project("several");
        project
            .with("COMPOSE_FILE", "cluster.yml")
            .with("ARUSTIO_SERVICE", "meta1")
    }

    fn project(&self, name: &str) -> Project {
        let name = format!("arustio-proof-{name}-{}", std::process::id());
        // `mount.sh` logs in the CLI under test, and must not touch the caller's own login.
        let project = Project::new(&self.deploy, &name)
            .with(
                "ARUSTIO_CLI",
                &self.bin_dir.join("arustio").to_string_lossy(),
            )
            .with("XDG_CONFIG_HOME", &self.config_home().to_string_lossy());
        match &self.host {
            Some(host) => project.with("DOCKER_HOST", host),
            None => project,
        }
    }

    /// Returns the `XDG_CONFIG_HOME` of the user who runs `mount.sh` and the CLI on the host.
    fn config_home(&self) -> PathBuf {
        self.dir.join("config")
    }

    /// Removes whatever exists of the quick start and multi-node projects.
    async fn clean_up(&self) -> Result<()> {
        let multi_node = multi_node::with_credentials(self.multi_node());
        for project in [self.with_sidecar(), multi_node] {
            project.remove().await?;
        }
        Ok(())
    }
}

async fn run_checks(
    fixture: &Fixture,
    options: &ContainerTestOptions,
    images: &Images,
) -> Result<()> {
    images.build(fixture).await?;
    if options.image_only {
        return Ok(());
    }
    images.check_image(fixture).await?;
    quick_start::run_checks(fixture).await?;
    bad_input::run_checks(fixture).await?;
    multi_node::run_checks(fixture).await?;
    if options.source {
        images.build_from_source(fixture).await?;
    }
    fixture.progress.finish();
    Ok(())
}

/// Prints each passed check with the elapsed time.
struct Progress {
    started: Instant,
}

impl Progress {
    fn new() -> Self {
        Self {
            started: Instant::now(),
        }
    }

    fn passed(&self, description: &str) {
        println!(
            "ok {:6.1} s  {description}",
            self.started.elapsed().as_secs_f64()
        );
    }

    fn finish(&self) {
        println!("all checks passed");
    }
}

/// The time allowed from `up` until the servers accept requests, on an otherwise idle machine.
const READY_TARGET: Duration = Duration::from_secs(10);
/// Timeout for the servers to accept requests, regardless of machine load.
const READY_TIMEOUT: Duration = Duration::from_secs(60);

/// Checks the startup time against `READY_TARGET` and returns it as text for the progress output. A
/// slow start is an error only if the machine is not overloaded.
fn check_startup_time(ready: Duration) -> Result<String> {
    let text = std::fs::read_to_string("/proc/loadavg").unwrap_or_default();
    let load: f64 = text
        .split(' ')
        .next()
        .and_then(|load| load.parse().ok())
        .unwrap_or(0.0);
    let cores = std::thread::available_parallelism().map_or(1, usize::from);
    let busy = u32::try_from(cores).is_ok_and(|cores| load > 2.0 * f64::from(cores));
    let took = format!("ready after {:.1} s, limit 10 s", ready.as_secs_f64());
    match ready <= READY_TARGET {
        true => Ok(took),
        false if busy => Ok(format!("{took}, NOT ENFORCED: the load average is {load}")),
        false => bail!("{took}"),
    }
}

/// Polls `condition` until it returns `true`, and returns how long that took. Fails after
/// `timeout`.
async fn eventually(
    description: &str,
    timeout: Duration,
    condition: impl AsyncFn() -> Result<bool>,
) -> Result<Duration> {
    let started = Instant::now();
    // An error of `condition` ends the wait.
    let check = async || match condition().await {
        Ok(false) => bail!("waiting until {description}"),
        result => Ok(result),
    };
    retry_for(timeout, check).await??;
    Ok(started.elapsed())
}
