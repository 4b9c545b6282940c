//! A mounted directory that one container serves and another one uses, as `sidecar.yml` says.

use anyhow::{Context, Result, ensure};
use object_store::ObjectStoreExt as _;

use super::compose::{self, Project};
use super::{READY_AT_LAST, Stage, eventually};
use crate::processes::{ACCESS_KEY, SECRET_KEY};

const TEXT: &str = "from the bucket to a container";

/// The acts, in order, beside the quick start, which runs.
pub(super) async fn play(stage: &Stage) -> Result<()> {
    let shared = stage.folder.join("shared");
    std::fs::create_dir(&shared)?;
    let folder = shared.to_str().context("the folder's name")?;
    let project = stage.with_sidecar().with("ARUSTIO_SHARED", folder);
    let played = acts(stage, &project).await;
    project.explained(played).await?;
    let remove = [
        "docker-compose",
        "rm",
        "--stop",
        "--force",
        "reader",
        "mount",
    ];
    project.run(&remove).await?.ok()?;
    let left = std::fs::read_dir(shared.join("data")).context("a dead mount is left")?;
    ensure!(left.count() == 0, "the directory is still mounted");
    stage
        .steps
        .ok("a sidecar that is stopped leaves no mount behind");
    Ok(())
}

async fn acts(stage: &Stage, project: &Project) -> Result<()> {
    let bucket = compose::bucket(ACCESS_KEY, SECRET_KEY)?;
    bucket.put(&"sidecar.txt".into(), TEXT.into()).await?;
    let sync = "docker-compose exec -T arustio arustio fs sync /data";
    project.shell(sync).await?.ok()?;
    project.up().await?;
    let read = || project.shell("docker-compose exec -T reader cat /mnt/data/sidecar.txt");
    read().await?.ok()?.says(TEXT)?;
    let write = "docker-compose exec -T -u 0 reader cp /mnt/data/sidecar.txt /mnt/data/back.txt";
    project.shell(write).await?.ok()?;
    let back = bucket.get(&"back.txt".into()).await?.bytes().await?;
    ensure!(back == TEXT, "the bucket holds other bytes");
    stage
        .steps
        .ok("sidecar.yml: a container without rights or network reads and writes the bucket");

    let restart = "docker-compose kill mount; docker-compose start mount";
    project.shell(restart).await?.ok()?;
    eventually(
        "the reader sees the next mount",
        READY_AT_LAST,
        async || Ok(read().await?.out == TEXT),
    )
    .await?;
    stage
        .steps
        .ok("after kill -9 and a start of the sidecar the same container reads on");
    Ok(())
}
