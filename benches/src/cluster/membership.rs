//! The scenarios in which the set of nodes changes: `dead-node` and `membership`.

use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use arustio_chaos::host::MB;
use arustio_testkit::wait::{HANG_TIMEOUT, retry_for};
use serde_json::json;
use tokio::time::sleep;

use super::data::{DataFile, KIB, MIB, MOUNT, total_bytes};
use super::fleet::{Fleet, Setup, Shape};
use super::reader::{read_shards, start_reader};
use super::report::Report;
use super::report::Target::AtMost;

/// A repair counts as complete when the store has sent nothing for this long.
const REPAIR_IDLE_TIME: Duration = Duration::from_secs(5);

/// Measures the longest stall of two connected readers, of small and of large files, after a fault.
pub(super) async fn dead_node(setup: &Setup, report: &mut Report) -> Result<()> {
    let shape = Shape {
        nodes: 3,
        clients: 2,
        ..Shape::default()
    };
    for fault in ["killed", "disconnected"] {
        let mut fleet = Fleet::start(setup, shape).await?;
        let small = fleet.put("set/small", 128, 128 * KIB).await?;
        let large = fleet.put("set/large", 3, 48 * MIB).await?;
        fleet.load("set").await?;
        let mut small_reader = start_reader(&fleet.clients[0], &small, Stdio::piped())?;
        let mut large_reader = start_reader(&fleet.clients[1], &large, Stdio::piped())?;
        let (small_first, small_rest) = small.split_at(32);
        let (large_first, large_rest) = large.split_at(1);
        small_reader.consume(small_first).await?;
        large_reader.consume(large_first).await?;
        let before = fleet.traffic().await?;
        if fault == "killed" {
            fleet.nodes[0].kill_server().await?;
        } else {
            fleet.nodes[0].disconnect().await?;
        }
        let (small_stall, large_stall) = tokio::try_join!(
            small_reader.consume(small_rest),
            large_reader.consume(large_rest)
        )?;
        let traffic = fleet.traffic().await?.since(&before);
        tokio::try_join!(small_reader.finish(), large_reader.finish())?;
        let payload_bytes = total_bytes(small_rest) + total_bytes(large_rest);
        traffic.print(fault, payload_bytes);
        let stall_seconds = small_stall.max(large_stall).as_secs_f64();
        let params = json!({"fault": fault, "stall_seconds": stall_seconds});
        report.record(params, payload_bytes, &traffic);
        ensure!(traffic.store_bytes > 0, "the fault affected no read");
        for (name, stall) in [("small", small_stall), ("large", large_stall)] {
            let label = format!("{fault}, {name} files, longest stall in seconds");
            report.check_time(&label, stall.as_secs_f64(), AtMost(3.0));
        }
    }
    Ok(())
}

/// Grows a cluster from two nodes to four, drains and removes one, and kills another.
pub(super) async fn changes(setup: &Setup, report: &mut Report) -> Result<()> {
    let shape = Shape {
        nodes: 2,
        clients: 2,
        ..Shape::default()
    };
    let mut fleet = Fleet::start(setup, shape).await?;
    let pinned = put_mixed(&fleet, "pinned").await?;
    let all = [pinned.clone(), put_mixed(&fleet, "loaded").await?].concat();
    fleet
        .metadata
        .cli(&format!("fs pin {MOUNT}/pinned"))
        .await?;
    fleet.load("loaded").await?;

    let before = fleet.traffic().await?;
    fleet.add_nodes(2).await?;
    fleet.limit_node_links(40 * MB).await?;
    read_shards(&fleet.clients, 4, &all).await?;
    let traffic = fleet.traffic().await?.since(&before);
    traffic.print("add two nodes and read", total_bytes(&all));
    report.check_bytes(
        "refetched after growing",
        traffic.store_ratio(&all),
        AtMost(0.02),
    );

    let before = fleet.traffic().await?;
    let id = fleet.node_id(&fleet.nodes[0]).await?;
    fleet
        .metadata
        .cli(&format!("admin node drain --wait {id}"))
        .await?;
    let drain = fleet.traffic().await?.since(&before);
    drain.print("drain", drain.links[&fleet.nodes[0].name].sent as f64);
    fleet
        .metadata
        .cli(&format!("admin node remove {id}"))
        .await?;
    fleet.nodes[0].disconnect().await?;
    read_shards(&fleet.clients, 4, &all).await?;
    let traffic = fleet.traffic().await?.since(&before);
    traffic.print("drain, remove and read", total_bytes(&all));
    report.check_bytes(
        "refetched after draining",
        traffic.store_ratio(&all),
        AtMost(0.02),
    );

    // This original node's blocks have no older copy on another node, so the repair needs the store.
    fleet.nodes[1].kill_server().await?;
    measure_repair(&fleet, &pinned, report).await
}

/// Waits, without reading, until the cluster has restored the `pinned` data of a lost node.
async fn measure_repair(fleet: &Fleet, pinned: &[DataFile], report: &mut Report) -> Result<()> {
    let before = fleet.traffic().await?;
    let started = retry_for(HANG_TIMEOUT, async || {
        let traffic = fleet.traffic().await?.since(&before);
        (traffic.store_bytes > 0)
            .then_some(traffic)
            .context("the pin repair did not start")
    });
    let mut repair = started.await?;
    report.check_time(
        "seconds until pin repair starts",
        repair.time.as_secs_f64(),
        AtMost(60.0),
    );
    loop {
        sleep(REPAIR_IDLE_TIME).await;
        let traffic = fleet.traffic().await?.since(&before);
        if traffic.store_bytes == repair.store_bytes {
            break;
        }
        repair = traffic;
    }
    repair.print("repair", repair.store_bytes as f64);
    let traffic = fleet
        .measure(read_shards(&fleet.clients, 4, pinned))
        .await?;
    let label = "pinned data missing after the repair";
    report.check_bytes(label, traffic.store_ratio(pinned), AtMost(0.02));
    Ok(())
}

/// Writes 100 MiB under `dir`, half of it in small files.
async fn put_mixed(fleet: &Fleet, dir: &str) -> Result<Vec<DataFile>> {
    let small = fleet.put(&format!("{dir}/small"), 200, 256 * KIB).await?;
    let large = fleet.put(&format!("{dir}/large"), 1, 50 * MIB).await?;
    Ok([small, large].concat())
}
