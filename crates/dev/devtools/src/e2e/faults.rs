//! Kills and restarts servers while clients are working, and checks that no client operation fails.

use anyhow::{Context as _, Result};
use rustix::process::Signal;

use super::fixture::{Fixture, eventually};
use super::load::Load;
use super::logs::{KILL_STEP, RESTART_STEP};
use super::table::StepCounters;

/// Number of client operations that must succeed before, during and after each fault.
const OPERATIONS_PER_PHASE: u64 = 60;

pub(crate) async fn run_steps(fixture: &mut Fixture) -> Result<()> {
    fixture.step(KILL_STEP, kill_leader).await?;
    fixture.step(RESTART_STEP, rolling_restart).await
}

async fn kill_leader(fixture: &mut Fixture) -> Result<StepCounters> {
    let mut load = Load::start(fixture, "killed").await?;
    load.wait_for_operations(OPERATIONS_PER_PHASE).await?;
    let leader = leader_name(fixture).await?;
    fixture.cluster.signal(&leader, Signal::KILL).await?;
    load.wait_for_operations(OPERATIONS_PER_PHASE).await?;
    fixture.cluster.start(&leader).await?;
    load.wait_for_operations(OPERATIONS_PER_PHASE).await?;
    fixture.wait_until_healthy().await?;
    load.stop(fixture).await
}

async fn rolling_restart(fixture: &mut Fixture) -> Result<StepCounters> {
    let mut load = Load::start(fixture, "restarted").await?;
    let nodes = fixture.cluster.plan().nodes.iter();
    let running = nodes.filter(|node| node.is_running());
    let names: Vec<String> = running.map(|node| node.name.clone()).collect();
    for name in &names {
        let restarted = restart_one(fixture, &mut load, name).await;
        restarted.with_context(|| format!("restarting {name}"))?;
    }
    load.stop(fixture).await
}

/// Restarts one node and waits until the cluster is healthy again, so that only one node is down at
/// a time.
async fn restart_one(fixture: &mut Fixture, load: &mut Load, name: &str) -> Result<()> {
    fixture.cluster.signal(name, Signal::TERM).await?;
    load.wait_for_operations(OPERATIONS_PER_PHASE).await?;
    fixture.cluster.start(name).await?;
    fixture.wait_until_healthy().await?;
    load.wait_for_operations(OPERATIONS_PER_PHASE).await
}

/// Waits for a leader and returns its node name.
async fn leader_name(fixture: &Fixture) -> Result<String> {
    let admin = fixture.admin()?;
    let has_leader = async || {
        let group = admin.group().await?;
        group.leader.context("there is no leader").map(drop)
    };
    eventually("no leader", has_leader).await?;
    let leader = admin.group().await?.leader.context("there is no leader")?;
    Ok(fixture
        .cluster
        .plan()
        .find_member(leader.get())?
        .name
        .clone())
}
