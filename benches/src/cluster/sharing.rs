//! The scenarios in which many readers share data: `direct`, `model`, `clients` and `local`.

use std::process::Stdio;

use anyhow::{Result, ensure};
use arustio_chaos::host::{MB, SimulatedHost, number_after};
use futures::future::try_join_all;
use futures::{StreamExt as _, TryStreamExt as _, stream};
use serde_json::json;

use super::data::{KIB, MIB, total_bytes};
use super::fleet::{Fleet, Setup, Shape};
use super::reader::{Reader, read_files, read_from_store, start_reader};
use super::report::Target::AtMost;
use super::report::{Report, Traffic};

/// The number of processes in `clients` that read concurrently. The others stay connected.
const ACTIVE_CLIENTS: usize = 32;
/// The available memory below which `clients` stops, so that the kernel kills no process.
const MIN_AVAILABLE_KIB: u64 = 2 << 20;

/// Compares the cache with the store, first on an unlimited link and then on that of one node.
pub(super) async fn direct(setup: &Setup, report: &mut Report) -> Result<()> {
    const LINK_BYTES_PER_SECOND: u64 = 40 * MB;
    let shape = Shape {
        nodes: 4,
        clients: 16,
        ..Shape::default()
    };
    let fleet = Fleet::start(setup, shape).await?;
    let model = fleet.put("model", 1, 64 * MIB).await?;
    let url = fleet.store_url(&model[0]);
    let payload_bytes = shape.clients as f64 * total_bytes(&model);
    let mut record = |phase: &str, traffic: Traffic| {
        traffic.print(phase, payload_bytes);
        report.record(json!({"phase": phase}), payload_bytes, &traffic);
    };
    let read_directly = || {
        let hosts = fleet.clients.iter();
        try_join_all(hosts.map(|host| read_from_store(host, &url, &model[0])))
    };
    record("unlimited", fleet.measure(read_directly()).await?);
    fleet.store_host.limit_link(LINK_BYTES_PER_SECOND).await?;
    fleet.limit_node_links(LINK_BYTES_PER_SECOND).await?;
    record("direct", fleet.measure(read_directly()).await?);
    for phase in ["cold", "warm"] {
        let reads = fleet.clients.iter().map(|host| read_files(host, &model));
        record(phase, fleet.measure(try_join_all(reads)).await?);
    }
    Ok(())
}

pub(super) async fn model(setup: &Setup, report: &mut Report) -> Result<()> {
    let shape = Shape {
        nodes: 4,
        clients: 16,
        ..Shape::default()
    };
    let fleet = Fleet::start(setup, shape).await?;
    let model = fleet.put("model", 1, 64 * MIB).await?;
    fleet.limit_node_links(10 * MB).await?;
    for (phase, limit) in [("cold", 1.25), ("warm", 0.05)] {
        let reads = fleet.clients.iter().map(|host| read_files(host, &model));
        let traffic = fleet.measure(try_join_all(reads)).await?;
        traffic.print(phase, shape.clients as f64 * total_bytes(&model));
        let label = format!("{phase}, store bytes / model");
        report.check_bytes(&label, traffic.store_ratio(&model), AtMost(limit));
        // The warm phase must not depend on what the cold phase has cached.
        fleet.load("model").await?;
    }
    Ok(())
}

/// Starts `count` processes that each read some files, and read more when all are running.
pub(super) async fn clients(setup: &Setup, count: usize, report: &mut Report) -> Result<()> {
    let shape = Shape {
        nodes: 2,
        clients: 8,
        ..Shape::default()
    };
    let fleet = Fleet::start(setup, shape).await?;
    let first = &fleet.put("set/first", 8, KIB).await?;
    // This file does not fit in a pipe, so a process blocks until its output is consumed.
    let barrier = fleet.put("set/barrier", 1, 96 * KIB).await?;
    let rest = &[barrier, fleet.put("set/last", 8, KIB).await?].concat();
    let files = &[first.as_slice(), rest.as_slice()].concat();
    fleet.load("set").await?;
    let print_usage = async |processes: usize| {
        println!(
            "  {processes} processes: one node has {} connections and uses {} MiB; the metadata \
             server uses {} MiB; the machine has {} MiB available",
            fleet.nodes[0].block_connections().await?,
            fleet.nodes[0].server_memory_bytes()? >> 20,
            fleet.metadata.server_memory_bytes()? >> 20,
            available_kib()? >> 10,
        );
        anyhow::Ok(())
    };
    print_usage(0).await?;
    let memory = |host: &SimulatedHost| host.server_memory_bytes().map(|bytes| bytes as f64);
    let idle_node = memory(&fleet.nodes[0])?;
    let idle_metadata = memory(&fleet.metadata)?;
    let before = fleet.traffic().await?;
    let starts = stream::iter(fleet.clients.iter().cycle().take(count)).map(|host| async move {
        ensure!(
            available_kib()? > MIN_AVAILABLE_KIB,
            "there is not enough memory for {count} processes; use fewer with --clients"
        );
        let mut reader = start_reader(host, files, Stdio::piped())?;
        reader.consume(first).await?;
        anyhow::Ok(reader)
    });
    let mut readers: Vec<Reader> = starts
        .buffer_unordered(ACTIVE_CLIENTS)
        .try_collect()
        .await?;
    print_usage(count).await?;
    let params = json!({
        "clients": count,
        "node_bytes_per_client": (memory(&fleet.nodes[0])? - idle_node) / count as f64,
        "metadata_bytes_per_client": (memory(&fleet.metadata)? - idle_metadata) / count as f64,
    });
    // The last processes to start are the ones that a connection limit would have rejected.
    readers.reverse();
    let resumes = stream::iter(readers).map(|mut reader| async move {
        reader.consume(rest).await?;
        reader.finish().await
    });
    resumes
        .buffer_unordered(ACTIVE_CLIENTS)
        .try_collect::<()>()
        .await?;
    let traffic = fleet.traffic().await?.since(&before);
    traffic.print("all reads", count as f64 * total_bytes(files));
    report.record(params, count as f64 * total_bytes(files), &traffic);
    report.check_bytes("store bytes", traffic.store_bytes as f64, AtMost(0.0));
    Ok(())
}

pub(super) async fn local(setup: &Setup, report: &mut Report) -> Result<()> {
    const PROCESSES: usize = 8;
    let shape = Shape {
        nodes: 4,
        ..Shape::default()
    };
    let fleet = Fleet::start(setup, shape).await?;
    let warm = fleet.put("warm", 1, 96 * MIB).await?;
    let cold = fleet.put("cold", 1, 96 * MIB).await?;
    fleet.load("warm").await?;
    fleet.limit_node_links(40 * MB).await?;
    let host = &fleet.nodes[0];
    for (phase, model, store_limit) in [
        ("warm", &warm, 0.05),
        ("again", &warm, 0.05),
        ("cold", &cold, 1.25),
    ] {
        let reads = (0..PROCESSES).map(|_| read_files(host, model));
        let traffic = fleet.measure(try_join_all(reads)).await?;
        traffic.print(phase, PROCESSES as f64 * total_bytes(model));
        let received = traffic.links[&host.name].received as f64 / total_bytes(model);
        let label = format!("{phase}, bytes that the host received / model");
        report.check_bytes(&label, received, AtMost(1.1));
        let label = format!("{phase}, store bytes / model");
        report.check_bytes(&label, traffic.store_ratio(model), AtMost(store_limit));
    }
    Ok(())
}

fn available_kib() -> Result<u64> {
    number_after(
        &std::fs::read_to_string("/proc/meminfo")?,
        "MemAvailable:",
        0,
    )
}
