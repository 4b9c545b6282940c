//! Tests `sidecar.yml`: one container serves a FUSE mount and another one uses it.

use anyhow::{Context, Result, ensure};
use arustio_testkit::processes::{ACCESS_KEY, SECRET_KEY};
use object_store::ObjectStoreExt as _;

use super::compose::{self, Project};
use super::{Fixture, READY_TIMEOUT, eventually};

const TEXT: &str = "from the bucket to a container";

/// Tests the sidecar container, which provides a FUSE mount to another container. The quick start
/// Compose project must be running.
pub(super) async fn run_checks(fixture: &Fixture) -> Result<()> {
    let shared = fixture.dir.join("shared");
    std::fs::create_dir(&shared)?;
    let dir = shared.to_str().context("the path is not valid UTF-8")?;
    let project = fixture.with_sidecar().with("ARUSTIO_SHARED", dir);
    let result = run_steps(fixture, &project).await;
    project.attach_logs_on_error(result).await?;
    let remove = [
        "docker-compose",
        "rm",
        "--stop",
        "--force",
        "reader",
        "mount",
    ];
    project.run(&remove).await?.expect_success()?;
    let entries =
        std::fs::read_dir(shared.join("data")).context("a stale mount was left behind")?;
    ensure!(entries.count() == 0, "the directory is still mounted");
    fixture
        .progress
        .passed("a stopped sidecar leaves no mount behind");
    Ok(())
}

async fn run_steps(fixture: &Fixture, project: &Project) -> Result<()> {
    let bucket = compose::bucket(ACCESS_KEY, SECRET_KEY)?;
    bucket.put(&"sidecar.txt".into(), TEXT.into()).await?;
    let sync = "docker-compose exec -T arustio arustio fs sync /data";
    project.shell(sync).await?.expect_success()?;
    project.up().await?;
    let read = || project.shell("docker-compose exec -T reader cat /mnt/data/sidecar.txt");
    read().await?.expect_success()?.expect_text(TEXT)?;
    let write = "docker-compose exec -T -u 0 reader cp /mnt/data/sidecar.txt /mnt/data/back.txt";
    project.shell(write).await?.expect_success()?;
    let copied = bucket.get(&"back.txt".into()).await?.bytes().await?;
    ensure!(
        copied == TEXT,
        "the object in the bucket differs from the file that was written"
    );
    fixture.progress.passed(
        "sidecar.yml: an unprivileged container without a network reads and writes the bucket",
    );

    let restart = "docker-compose kill mount; docker-compose start mount";
    project.shell(restart).await?.expect_success()?;
    eventually("the reader sees the new mount", READY_TIMEOUT, async || {
        Ok(read().await?.stdout == TEXT)
    })
    .await?;
    fixture
        .progress
        .passed("the same reader container still works after the sidecar is killed and restarted");
    Ok(())
}
