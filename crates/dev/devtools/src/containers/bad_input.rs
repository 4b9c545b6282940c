//! Checks the error messages that users see for common setup problems.

use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context, Result, ensure};

use super::compose::{MOUNT_SCRIPT, Project};
use super::quick_start::EXPECTED_WARNINGS;
use super::{Fixture, eventually};

const QUICK_START: &str = "docker-compose.yml";
const LOG_TIMEOUT: Duration = Duration::from_secs(30);

/// Checks the error messages for common setup problems. The quick start Compose project must be
/// running, with its bucket mounted.
pub(super) async fn run_checks(fixture: &Fixture) -> Result<()> {
    let project = fixture.quick_start();
    wrong_credentials(fixture, &project).await?;
    store_starts_late(fixture, &project).await?;
    project.check_logs_clean(&EXPECTED_WARNINGS).await?;
    project.remove().await?;
    containers_not_running(fixture, &project).await?;
    port_in_use(fixture, &project).await?;
    volume_not_writable(fixture, &project).await?;
    unresolvable_host(fixture, &project).await
}

async fn unmount(project: &Project) -> Result<()> {
    let args = [
        "docker-compose",
        "exec",
        "-T",
        "arustio",
        "arustio",
        "fs",
        "unmount",
        "/data",
    ];
    project.run(&args).await?.expect_success()?;
    Ok(())
}

/// Checks that `mount.sh` reports wrong credentials, both with and without an existing mount.
async fn wrong_credentials(fixture: &Fixture, project: &Project) -> Result<()> {
    check_error_names_credential(project).await?;
    let mounted = project.mount().await?.expect_success()?;
    mounted.expect_text("is mounted")?.expect_one_line()?;
    unmount(project).await?;
    check_error_names_credential(project).await?;
    fixture
        .progress
        .passed("mount.sh names a wrong credential in one line, with or without an existing mount");
    Ok(())
}

async fn check_error_names_credential(project: &Project) -> Result<()> {
    for (variable, wrong) in [
        ("MINIO_ROOT_PASSWORD", "not-the-password"),
        ("MINIO_ROOT_USER", "no-such-user"),
    ] {
        let project = project.clone().with(variable, wrong);
        let output = project.mount().await?.expect_failure()?;
        let output = output.expect_one_line()?.expect_text(variable)?;
        ensure!(
            !output.combined.contains("not-the-password"),
            "mount.sh printed the password"
        );
    }
    Ok(())
}

/// Checks that `mount.sh` waits for a MinIO that starts late, and times out if it never starts.
async fn store_starts_late(fixture: &Fixture, project: &Project) -> Result<()> {
    project
        .run(&["docker-compose", "stop", "minio"])
        .await?
        .expect_success()?;
    let short_wait = project.clone().with("ARUSTIO_WAIT", "3");
    let timed_out = short_wait.mount().await?.expect_failure()?;
    timed_out
        .expect_text("waiting for MinIO")?
        .expect_text("gave up after 3 s")?;
    let start = async {
        let start = ["docker-compose", "start", "minio"];
        project.run(&start).await?.expect_success().map(drop)
    };
    let mounted = project.run_with_trigger(&[MOUNT_SCRIPT], "waiting for MinIO", start);
    mounted
        .await?
        .expect_success()?
        .expect_text("mounted s3://arustio on /data")?;
    fixture
        .progress
        .passed("mount.sh reports that it is waiting for MinIO, then mounts or times out");
    Ok(())
}

async fn containers_not_running(fixture: &Fixture, project: &Project) -> Result<()> {
    let output = project.mount().await?.expect_failure()?.expect_one_line()?;
    output.expect_text("up -d")?;
    fixture
        .progress
        .passed("without running containers, mount.sh explains in one line how to start them");
    Ok(())
}

async fn port_in_use(fixture: &Fixture, project: &Project) -> Result<()> {
    let listener = tokio::net::TcpListener::bind("127.0.0.1:7411").await;
    let listener = listener.context("this test needs port 7411 to be free")?;
    let output = project
        .run(&["docker-compose", "up", "-d"])
        .await?
        .expect_failure()?;
    output
        .expect_text("127.0.0.1:7411")?
        .expect_text("in use")?;
    drop(listener);
    project.up().await?;
    project.mount().await?.expect_success()?;
    project.remove().await?;
    fixture
        .progress
        .passed("up names a port that is in use; up and mount.sh work once it is free");
    Ok(())
}

/// Writes `text` to the Compose override file `name`, and returns the project with that file
/// applied on top of `base_file`.
pub(super) fn with_override(
    fixture: &Fixture,
    project: &Project,
    base_file: &str,
    name: &str,
    text: &str,
) -> Result<Project> {
    let file: PathBuf = fixture.dir.join(name);
    std::fs::write(&file, text)?;
    let files = format!("{base_file}:{}", file.display());
    Ok(project.clone().with("COMPOSE_FILE", &files))
}

/// Starts only `service`, waits for a log line that contains all `fragments`, and removes the
/// project.
pub(super) async fn expect_log_line(
    project: &Project,
    service: &str,
    fragments: &[&str],
) -> Result<()> {
    project
        .run(&["docker-compose", "up", "-d", service])
        .await?
        .expect_success()?;
    let logged = eventually("the log reports the problem", LOG_TIMEOUT, async || {
        let logs = project.logs().await?;
        Ok(logs
            .lines()
            .any(|line| fragments.iter().all(|fragment| line.contains(fragment))))
    });
    let logged = logged.await;
    let logs = project.logs().await.unwrap_or_default();
    logged.with_context(|| format!("expected {fragments:?} in:\n{logs}"))?;
    project.remove().await?;
    Ok(())
}

async fn volume_not_writable(fixture: &Fixture, project: &Project) -> Result<()> {
    let file = "services:\n  arustio:\n    volumes: [\"arustio-data:/var/lib/arustio:ro\"]\n";
    let readonly = with_override(fixture, project, QUICK_START, "readonly.yml", file)?;
    expect_log_line(
        &readonly,
        "arustio",
        &["error[", "/var/lib/arustio", "Read-only file system"],
    )
    .await?;
    let dir = fixture.dir.join("of-root");
    std::fs::create_dir_all(&dir)?;
    let file = format!(
        "services:\n  arustio:\n    volumes: [\"{}:/var/lib/arustio\"]\n",
        dir.display()
    );
    let root_owned = with_override(fixture, project, QUICK_START, "foreign.yml", &file)?;
    expect_log_line(
        &root_owned,
        "arustio",
        &["error[", "/var/lib/arustio", "Permission denied"],
    )
    .await?;
    fixture
        .progress
        .passed("with an unwritable volume, the server logs the directory and the reason");
    Ok(())
}

async fn unresolvable_host(fixture: &Fixture, project: &Project) -> Result<()> {
    // Any valid join token will do, because the node never reaches a cluster.
    let server = fixture.bin_dir.join("arustio-server");
    let server = server.to_string_lossy();
    let key = fixture.dir.join("unused.key");
    let key = key.to_string_lossy();
    project
        .run(&[&server, "--make-key", &key])
        .await?
        .expect_success()?;
    let token = project
        .run(&[&server, "join-token", "--key-file", &key])
        .await?;
    let file = format!(
        "services:\n  arustio:\n    command: [--role, block, --join, nowhere.invalid, --advertise, \
         127.0.0.1]\n    environment: {{ARUSTIO_JOIN_TOKEN: {}}}\n",
        token.expect_success()?.stdout.trim()
    );
    let block = with_override(fixture, project, QUICK_START, "nowhere.yml", &file)?;
    expect_log_line(&block, "arustio", &["waiting", "nowhere.invalid:7411"]).await?;
    fixture
        .progress
        .passed("a block node waits for an unresolvable address and logs it");
    Ok(())
}
