//! The scenarios that compare throughputs: `scaling` and `reads`.

use std::collections::BTreeMap;
use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

use anyhow::Result;

use super::data::{DataFile, KIB, MAX_FILE_BYTES, MIB, MOUNT, total_bytes};
use super::fleet::{Fleet, Setup, Shape};
use super::host::{MB, read_shards};
use super::report::Target::{AtLeast, AtMost};
use super::report::{Report, Traffic};

/// The number of measurements of which `reads` reports the median.
const ROUNDS: usize = 7;

/// A workload of `reads`.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Read {
    Cached,
    Local,
    Small,
    Cold,
}

/// A cluster of `reads`, and its files.
struct Subject {
    fleet: Fleet,
    large: Vec<DataFile>,
    small: Vec<DataFile>,
}

/// Loads and reads data on clusters of each size. The data grows with the cluster.
pub(super) async fn scaling(setup: &Setup, sizes: &[u8], report: &mut Report) -> Result<()> {
    let mut single_node_rates = BTreeMap::new();
    for nodes in sizes.iter().copied().map(usize::from) {
        let shape = Shape {
            nodes,
            clients: 9,
            ..Shape::default()
        };
        // The node with the most blocks determines the time, so a larger cluster needs more blocks
        // per node for a similar balance.
        let large_bytes = MAX_FILE_BYTES.min((8 + 2 * nodes) * nodes * MIB);
        for (name, count, size_bytes) in
            [("small", 384 * nodes, 128 * KIB), ("large", 8, large_bytes)]
        {
            let fleet = Fleet::start(setup, shape).await?;
            let files = fleet.put(name, count, size_bytes).await?;
            fleet.limit_node_links(10 * MB).await?;
            // The caller of `fs load` has the same link as a node. The other hosts read.
            fleet.clients[0].limit_link(10 * MB).await?;
            let load = fleet.measure(fleet.load(name)).await?;
            let read = fleet
                .measure(read_shards(&fleet.clients[1..], 64, &files))
                .await?;
            for (action, traffic, store_limit) in [("load", load, 1.05), ("read", read, 0.02)] {
                let label = format!("{action} {name} files, {nodes}-node cluster");
                traffic.print(&label, total_bytes(&files));
                let store_label = format!("{label}, store bytes / data");
                report.check_bytes(
                    &store_label,
                    traffic.store_ratio(&files),
                    AtMost(store_limit),
                );
                let rate = total_bytes(&files) / traffic.time.as_secs_f64();
                if nodes == 1 {
                    single_node_rates.insert((action, name), rate);
                } else if let Some(single) = single_node_rates.get(&(action, name)) {
                    let target = AtLeast(0.75 * nodes as f64);
                    report.check_time(&format!("{label}, speedup"), rate / single, target);
                }
            }
        }
    }
    Ok(())
}

/// Measures one reader without link limits, alternately with the binaries in `baseline`.
pub(super) async fn reads(
    setup: &Setup,
    baseline: Option<&Path>,
    report: &mut Report,
) -> Result<()> {
    let subject = Subject::start(setup).await?;
    let baseline = match baseline {
        Some(bin_dir) => Some(Subject::start(&setup.with_binaries(bin_dir)?).await?),
        None => None,
    };
    for (read, label, store_limit) in [
        (Read::Cached, "cached, over TLS", 0.02),
        (Read::Local, "cached, on the node's host", 0.02),
        (Read::Small, "cached small files", 0.02),
        (Read::Cold, "cold", 1.05),
    ] {
        let files = subject.files(read);
        let mut rounds = Vec::new();
        let mut ratios = Vec::new();
        for _ in 0..ROUNDS {
            let traffic = subject.measure(read).await?;
            if let Some(baseline) = &baseline {
                ratios.push(
                    baseline
                        .measure(read)
                        .await?
                        .time
                        .div_duration_f64(traffic.time),
                );
            }
            rounds.push(traffic);
        }
        rounds.sort_by_key(|traffic| traffic.time);
        rounds[ROUNDS / 2].print(label, total_bytes(&files));
        let store: f64 = rounds.iter().map(|it| it.store_ratio(&files)).sum();
        let store_label = format!("{label}, store bytes / data");
        report.check_bytes(&store_label, store / ROUNDS as f64, AtMost(store_limit));
        ratios.sort_by(f64::total_cmp);
        if let Some(median) = ratios.get(ROUNDS / 2) {
            let label = format!("{label}, throughput / baseline, median of {ratios:.2?}");
            report.check_time(&label, *median, AtLeast(0.9));
        }
    }
    Ok(())
}

impl Subject {
    async fn start(setup: &Setup) -> Result<Self> {
        let shape = Shape {
            memory_mib: 512,
            store_delay: Duration::ZERO,
            ..Shape::default()
        };
        let fleet = Fleet::start(setup, shape).await?;
        let large = fleet.put("set/large", 1, MAX_FILE_BYTES).await?;
        let small = fleet.put("set/small", 500, 100 * KIB).await?;
        fleet.load("set").await?;
        Ok(Self {
            fleet,
            large,
            small,
        })
    }

    fn files(&self, read: Read) -> Vec<DataFile> {
        match read {
            Read::Cached | Read::Local => [self.large.as_slice(); 3].concat(),
            Read::Small => self.small.clone(),
            Read::Cold => self.large.clone(),
        }
    }

    async fn measure(&self, read: Read) -> Result<Traffic> {
        let fleet = &self.fleet;
        if read == Read::Cold {
            fleet
                .metadata
                .cli(&format!("fs free {MOUNT}/set/large"))
                .await?;
        }
        let hosts = if read == Read::Local {
            &fleet.nodes
        } else {
            &fleet.clients
        };
        let files = self.files(read);
        // Verifying the output would be slower than reading it.
        let work = async { hosts[0].start_reader(&files, Stdio::null())?.finish().await };
        fleet.measure(work).await
    }
}
