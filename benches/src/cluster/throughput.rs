//! The scenario that compares the throughput of clusters of several sizes: `scaling`.

use std::collections::BTreeMap;

use anyhow::Result;
use arustio_chaos::host::MB;
use serde_json::json;

use super::data::{KIB, MAX_FILE_BYTES, MIB, total_bytes};
use super::fleet::{Fleet, Setup, Shape};
use super::reader::read_shards;
use super::report::Report;
use super::report::Target::{AtLeast, AtMost};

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
                let params = json!({"action": action, "files": name, "nodes": nodes});
                report.record(params, total_bytes(&files), &traffic);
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
