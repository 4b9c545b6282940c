//! Backs up the metadata of the running cluster and restores it into an empty cluster.

use std::path::Path;

use anyhow::{Context as _, Result, ensure};
use arustio_testkit::cluster::{ClusterShape, LocalCluster};
use tokio::process::Command;

use super::compare;
use super::files::path_str;
use super::fixture::{Fixture, MOUNT, close, connect};
use super::logs::RESTORE_STEP;
use super::table::StepCounters;

/// Number of block nodes in the restored cluster, which starts with one metadata server.
const BLOCK_NODES: usize = 1;
/// When the restored cluster is verified, all files are listed, but only every `SAMPLE_INTERVAL`-th
/// file is read from the object store.
const SAMPLE_INTERVAL: usize = 5;

pub(crate) async fn run_steps(fixture: &mut Fixture) -> Result<()> {
    fixture
        .step("back up and verify the metadata", back_up)
        .await?;
    fixture.step(RESTORE_STEP, restore).await
}

async fn back_up(fixture: &mut Fixture) -> Result<StepCounters> {
    let file = fixture.path("metadata.backup");
    let backup = fixture
        .arustio_as_admin(&["admin", "metadata", "backup", path_str(&file)])
        .await?;
    let verified = fixture
        .arustio_as_admin(&["admin", "metadata", "verify"])
        .await?;
    Ok(StepCounters {
        operations: backup.number("records")?,
        bytes: backup.number("bytes")?,
        retries: backup.retries + verified.retries,
    })
}

/// Restores the backup as described in docs/operations/recovery.md, while the original cluster
/// keeps running.
async fn restore(fixture: &mut Fixture) -> Result<StepCounters> {
    let program = fixture.options.bin_dir.join("arustio-server");
    let dir = fixture.path("restored");
    let shape = ClusterShape {
        metadata: 1,
        block: BLOCK_NODES,
        namespaces: fixture.options.namespaces,
    };
    let planned = LocalCluster::planned(&dir, &program, shape)?.stop_on_drop();
    // With the same key, the restored cluster has the same CA, and the users' tokens stay valid.
    std::fs::copy(fixture.cluster.plan().key_path(), planned.plan().key_path())?;
    let data = planned.plan().find("meta-1")?.data.clone();
    restore_data_dir(&program, &data, &fixture.path("metadata.backup")).await?;
    let mut cluster = planned.start_planned().await?;
    let cli = fixture.cli_for(&cluster, &fixture.admin_token);
    // Backups contain no secrets, so set the mount's credentials again.
    let options = fixture.store_options();
    let mut args = vec!["fs", "update-mount"];
    args.extend(options.iter().map(String::as_str));
    args.push(MOUNT);
    let mut counters = fixture.arustio_with(&cli, &args).await?.counters();
    let fs = connect(&cluster, &fixture.writer_token).await?;
    compare::verify_listing(&fs, &fixture.model).await?;
    let sample = fixture.model.sample(SAMPLE_INTERVAL, 0);
    counters += compare::verify_reads(&fs, &sample).await?.0;
    close(fs, &mut counters).await?;
    fixture.check_logs_of(RESTORE_STEP, &cluster)?;
    cluster.down().await?;
    Ok(counters)
}

async fn restore_data_dir(program: &Path, data: &Path, backup: &Path) -> Result<()> {
    let mut command = Command::new(program);
    command.arg("--data-dir").arg(data);
    command.args(["metadata", "restore"]).arg(backup);
    command.env_remove("ARUSTIO_CONFIG").kill_on_drop(true);
    let output = command.output().await.context("cannot start the server")?;
    let stderr = String::from_utf8_lossy(&output.stderr);
    ensure!(
        output.status.success(),
        "the restore failed: {}",
        stderr.trim()
    );
    Ok(())
}
