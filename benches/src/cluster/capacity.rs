//! The scenarios that measure what the cache retains: `epochs` and `cold-epoch`.
//!
//! A hit ratio is the share of the bytes read that the store did not send.

use std::time::Duration;

use anyhow::Result;
use arustio_chaos::host::MB;
use rand::SeedableRng as _;
use rand::rngs::SmallRng;
use rand::seq::SliceRandom as _;
use serde_json::json;

use super::data::{DataFile, KIB, MIB, total_bytes};
use super::fleet::{Fleet, Setup, Shape};
use super::reader::{read_files, read_shards};
use super::report::Report;
use super::report::Target::AtLeast;

const FILE_BYTES: usize = 256 * KIB;
/// The size of the disk tier in `epochs`, as a number of files without their headers.
const CACHE_FILES: usize = 256;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Order {
    Fixed,
    Shuffled,
}

pub(super) async fn epochs(setup: &Setup, data_percent: &[u16], report: &mut Report) -> Result<()> {
    let shape = Shape {
        memory_mib: 4,
        disk_mib: CACHE_FILES * FILE_BYTES / MIB,
        store_delay: Duration::ZERO,
        ..Shape::default()
    };
    for &percent in data_percent {
        let count = CACHE_FILES * usize::from(percent) / 100;
        let ratio = count as f64 / CACHE_FILES as f64;
        for (order, name) in [(Order::Fixed, "fixed"), (Order::Shuffled, "shuffled")] {
            let fleet = Fleet::start(setup, shape).await?;
            let old = fleet.put("old", count, FILE_BYTES).await?;
            let label = format!("{ratio} times the cache, {name}");
            let hits = run_epochs(&fleet, &label, old, order, 6, report).await?;
            let second = format!("{label}, hit ratio in epoch 2");
            report.check_bytes(&second, hits[1], AtLeast(0.75 / ratio));
            let lowest = hits[3..].iter().copied().fold(1.0, f64::min);
            let label = format!("{label}, lowest hit ratio from epoch 4");
            report.check_bytes(&label, lowest, AtLeast(0.8 / ratio));

            // Each of the full caches is used for one of the two ways to switch data sets.
            let new = fleet.put("new", CACHE_FILES * 3 / 4, FILE_BYTES).await?;
            let (label, epochs) = if order == Order::Fixed {
                fleet.load("new").await?;
                ("then a new data set, loaded", 1)
            } else {
                ("then a new data set", 10)
            };
            let hits = run_epochs(&fleet, label, new, order, epochs, report).await?;
            let label = format!("{label}, hit ratio in epoch {epochs}");
            report.check_bytes(&label, hits[epochs - 1], AtLeast(0.8));
        }
    }
    Ok(())
}

/// Reads more than the memory tier holds, from a store that is faster than the node's link.
pub(super) async fn cold_epoch(setup: &Setup, report: &mut Report) -> Result<()> {
    let shape = Shape {
        clients: 4,
        store_delay: Duration::ZERO,
        ..Shape::default()
    };
    for (name, count, size_bytes) in [("small", 1024, FILE_BYTES), ("large", 4, 128 * MIB)] {
        let fleet = Fleet::start(setup, shape).await?;
        let files = fleet.put(name, count, size_bytes).await?;
        let epoch = || fleet.measure(read_shards(&fleet.clients, shape.clients, &files));
        fleet.limit_node_links(40 * MB).await?;
        epoch()
            .await?
            .print(&format!("{name} files, cold"), total_bytes(&files));
        // The second epoch only determines what is cached.
        fleet.limit_node_links(1000 * MB).await?;
        let cached = 1.0 - epoch().await?.store_ratio(&files);
        report.check_bytes(&format!("{name} files, cached"), cached, AtLeast(0.98));
    }
    Ok(())
}

/// Reads `files` once in each epoch, and returns the hit ratio of each.
async fn run_epochs(
    fleet: &Fleet,
    label: &str,
    mut files: Vec<DataFile>,
    order: Order,
    epochs: usize,
    report: &mut Report,
) -> Result<Vec<f64>> {
    let mut rng = SmallRng::seed_from_u64(1);
    let mut hits = Vec::new();
    let before = fleet.traffic().await?;
    for _ in 0..epochs {
        if order == Order::Shuffled {
            files.shuffle(&mut rng);
        }
        let traffic = fleet.measure(read_files(&fleet.clients[0], &files)).await?;
        hits.push(1.0 - traffic.store_ratio(&files));
    }
    let traffic = fleet.traffic().await?.since(&before);
    traffic.print(label, epochs as f64 * total_bytes(&files));
    println!("      hit ratio per epoch: {hits:.2?}");
    let optimum = (CACHE_FILES as f64 / files.len() as f64).min(1.0);
    let params = json!({"case": label, "hit_ratios": hits, "optimum": optimum});
    report.record(params, epochs as f64 * total_bytes(&files), &traffic);
    Ok(hits)
}
