//! Runs a binary that was built against the client library outside the workspace.

use anyhow::{Context as _, Result, ensure};
use tokio::process::Command;

use super::fixture::Fixture;
use super::table::StepCounters;

pub(crate) async fn run_steps(fixture: &mut Fixture) -> Result<()> {
    if fixture.options.outside.is_some() {
        fixture.step("run an external client program", run).await
    } else {
        eprintln!("  skipping the external client program: --outside was not given");
        Ok(())
    }
}

async fn run(fixture: &mut Fixture) -> Result<StepCounters> {
    let program = fixture
        .options
        .outside
        .as_ref()
        .context("--outside was not given")?;
    let dir = fixture.path("stranger");
    std::fs::create_dir_all(&dir)?;
    let servers = fixture.cluster.plan().metadata().join(",");
    let mut command = Command::new(program);
    // The program creates a mount, which only an administrator can do.
    command.env("ARUSTIO_TOKEN", &fixture.admin_token);
    let output = command.arg(servers).arg(&dir).kill_on_drop(true).output();
    let output = output
        .await
        .with_context(|| program.display().to_string())?;
    let stderr = String::from_utf8_lossy(&output.stderr);
    ensure!(
        output.status.success(),
        "the program exited with {}: {}",
        output.status,
        stderr.trim()
    );
    Ok(StepCounters::operations(1))
}
