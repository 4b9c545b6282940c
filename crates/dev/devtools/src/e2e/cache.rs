//! Frees and loads the cache, and replaces a block node while clients are reading.

use anyhow::{Context as _, Result, ensure};
use arustio_admin::BlockNode;
use rustix::process::Signal;

use super::compare;
use super::fixture::{Fixture, MOUNT, close, eventually};
use super::load::Load;
use super::namespace::nth_largest_dir;
use super::table::StepCounters;
use super::tree::Tree;

/// Number of client operations that must succeed before and after each change to the cluster.
const OPERATIONS_PER_PHASE: u64 = 40;
const REPLACE_STEP: &str = "drain and replace a block node under load";

pub(crate) async fn run_steps(fixture: &mut Fixture) -> Result<()> {
    fixture
        .step("free and load the cache, check its usage", load_and_free)
        .await?;
    fixture.step(REPLACE_STEP, replace_block_node).await
}

async fn load_and_free(fixture: &mut Fixture) -> Result<StepCounters> {
    let (dir, subtree) = nth_largest_dir(fixture, 1)?;
    let path = format!("{MOUNT}/{dir}");
    let mut counters = fixture.arustio(&["fs", "free", &path]).await?.counters();
    ensure!(
        cached_bytes(fixture, &path).await? == 0,
        "data under {path} is still cached after `fs free`"
    );
    let load = ["fs", "load", "--wait", "--verify", "--replicas", "2", &path];
    let output = fixture.arustio(&load).await?;
    ensure!(
        output.number("ufs_bytes")? >= subtree.bytes(),
        "`fs load` read too few bytes from the store: {}",
        output.summary
    );
    counters += output.counters();
    let cached_after_load = cached_bytes(fixture, &path).await?;
    ensure!(
        cached_after_load == subtree.bytes(),
        "only {cached_after_load} of {} bytes are cached after `fs load`",
        subtree.bytes()
    );
    counters += read_warm(fixture, &subtree).await?;
    Ok(counters)
}

/// Returns the number of bytes under `path` that block nodes have cached.
async fn cached_bytes(fixture: &Fixture, path: &str) -> Result<u64> {
    fixture
        .arustio(&["fs", "du", "-s", path])
        .await?
        .number("cached_bytes")
}

/// Reads cached files and checks that no request reaches the store.
async fn read_warm(fixture: &Fixture, subtree: &Tree) -> Result<StepCounters> {
    let fs = fixture.client().await?;
    let (mut counters, stats) = compare::verify_reads(&fs, subtree).await?;
    ensure!(
        stats.ufs_requests == 0,
        "reading cached data caused {} store requests",
        stats.ufs_requests
    );
    close(fs, &mut counters).await?;
    Ok(counters)
}

/// Replaces a block node under load, as described in docs/operations/cluster.md.
async fn replace_block_node(fixture: &mut Fixture) -> Result<StepCounters> {
    let old = "block-1";
    let mut load = Load::start(fixture, "replaced").await?;
    load.wait_for_operations(OPERATIONS_PER_PHASE).await?;
    let new = fixture.cluster.add_block().await?;
    let id = find_block_node(fixture, old).await?.id().to_string();
    wait_for_state(fixture, &new, "serves").await?;
    fixture
        .arustio_as_admin(&["admin", "node", "drain", &id])
        .await?;
    wait_for_state(fixture, old, "draining").await?;
    load.wait_for_operations(OPERATIONS_PER_PHASE).await?;
    let (dir, subtree) = nth_largest_dir(fixture, 1)?;
    let path = format!("{MOUNT}/{dir}");
    let args = ["fs", "load", "--wait", "--replicas", "2", &path];
    let mut counters = fixture.arustio(&args).await?.counters();
    fixture.cluster.signal(old, Signal::TERM).await?;
    load.wait_for_operations(OPERATIONS_PER_PHASE).await?;
    fixture
        .arustio_as_admin(&["admin", "node", "remove", &id])
        .await?;
    wait_for_state(fixture, old, "removed").await?;
    load.wait_for_operations(OPERATIONS_PER_PHASE).await?;
    counters += read_warm(fixture, &subtree).await?;
    fixture.wait_until_healthy().await?;
    counters += load.stop(fixture).await?;
    Ok(counters)
}

async fn wait_for_state(fixture: &Fixture, name: &str, expected: &str) -> Result<()> {
    eventually(
        "the block node has not reached the expected state",
        async || {
            let state = find_block_node(fixture, name).await?.state();
            ensure!(state == expected, "{name} is {state}, not {expected}");
            Ok(())
        },
    )
    .await
}

/// Returns the metadata service's entry for the block node `name`.
async fn find_block_node(fixture: &Fixture, name: &str) -> Result<BlockNode> {
    let address = fixture.cluster.plan().find(name)?.grpc.to_string();
    let nodes = fixture.admin()?.nodes().await?.nodes.into_iter();
    let mut nodes = nodes.filter(|node| node.entry.node.address == address);
    nodes
        .next()
        .with_context(|| format!("{name} has not registered"))
}
