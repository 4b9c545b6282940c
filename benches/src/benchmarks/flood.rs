//! The flood benchmark: one user floods a port, and another user keeps working.
//!
//! Each part gets a new group of three servers that run all roles, and floods the leader. The part
//! fails if the other user or a health check gets an error, or if there is an election. In the part
//! `clients`, the load is 2,000 ordinary clients, which must not get an error either.

mod http2;
mod load;

use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use arustio_admin::{Admin, NewUser};
use arustio_client::{Builder, Client, ClientConfig};
use arustio_testkit::cluster::{ClusterShape, LocalCluster, add_user};
use arustio_testkit::processes::{self, ArustioCommand, StoreLink};
use load::{LARGE_FILE, SMALL_FILE, Target};
use serde_json::json;
use tokio::task::{JoinHandle, spawn_blocking};
use tokio::time::{Instant, sleep};

use super::{RunOptions, Selection};
use crate::catalog::Benchmark;
use crate::fixture::{BUCKET, mount_command, peak_memory_of, tools_dir};
use crate::report::{ReportLine, quantile};

/// A flood lasts this many times `--seconds`, which is a minute by default.
const DURATION_FACTOR: f64 = 30.0;
const MAX_P99_MILLIS: f64 = 250.0;
const MAX_MEMORY_MIB: f64 = 1024.0;
const STAT_INTERVAL: Duration = Duration::from_millis(20);
/// The other user also writes and reads a file after this many stats.
const STATS_PER_WRITE: usize = 50;

/// Runs the selected floods.
pub(crate) async fn measure(
    bin_dir: &Path,
    options: RunOptions,
    selection: &Selection,
) -> Result<Vec<ReportLine>> {
    selection.check(&load::PARTS)?;
    processes::raise_open_file_limit()?;
    let duration = Duration::from_secs_f64(options.seconds * DURATION_FACTOR);
    let mut lines = Vec::new();
    for part in load::PARTS {
        if selection.includes(part) {
            lines.extend(measure_part(bin_dir, part, duration).await.context(part)?);
        }
    }
    Ok(lines)
}

async fn measure_part(
    bin_dir: &Path,
    part: &'static str,
    duration: Duration,
) -> Result<[ReportLine; 2]> {
    let temp_dir = tempfile::tempdir()?;
    let (_store, store) =
        processes::start_builtin_s3(&tools_dir()?, BUCKET, StoreLink::default()).await?;
    let cluster = start_cluster(bin_dir, temp_dir.path()).await?;
    let servers = cluster.plan().metadata();
    let cli = ArustioCommand::new(bin_dir, &servers.join(","), temp_dir.path());
    let mount = mount_command(&store.endpoint) + " -o share_credentials=true";
    cli.run(&Vec::from_iter(mount.split(' '))).await?;
    let config = ClientConfig::new().addresses(servers);
    let admin = Admin::new(&config)?;
    let add_writer = async |name: &str| {
        let token = add_user(&admin, NewUser::new(name)).await?;
        cli.run(&["admin", "grant", name, "/data", "write"]).await?;
        anyhow::Ok(token)
    };
    let other = config.clone().token(add_writer("other").await?.as_str());
    let other = Builder::new().config(other).connect().await?;
    other.write(SMALL_FILE, [1; 4096]).await?;
    other.write(LARGE_FILE, vec![1; 64 << 20]).await?;
    other.read(LARGE_FILE).await?;

    let before = admin.group().await?;
    let leader = before.leader.context("there is no leader")?;
    let leader = cluster.plan().find_member(leader.get())?;
    let token = add_writer("flooder").await?;
    let target = Target {
        config: config.clone().token(token.as_str()),
        token,
        grpc: leader.grpc,
        frames: leader.frames.context("no frame port")?,
        s3: leader.s3.context("no S3 port")?,
    };
    let other_s3 = load::presign(&other, target.s3, SMALL_FILE).await?;
    let probes = [(target.s3, other_s3), (leader.http, "/healthz".to_owned())];
    let check_other_ports = async || {
        for (address, path) in &probes {
            load::get(*address, path).await?;
        }
        admin.group().await?;
        anyhow::Ok(())
    };
    // The flood has its own runtime, so that it does not delay the other user's tasks.
    let flood = spawn_blocking(move || {
        let mut runtime = tokio::runtime::Builder::new_current_thread();
        let runtime = runtime.enable_all().build()?;
        runtime.block_on(load::run(part, target, duration))
    });
    let latencies = work_during(&flood, &other, check_other_ports).await;
    let requests = flood.await??;
    let latencies = latencies.context("the other user got an error")?;
    ensure!(requests > 0, "the flood sent no request");
    ensure!(
        admin.group().await?.term == before.term,
        "the leader changed"
    );

    let process = leader.process.context("the leader is not running")?;
    let memory = peak_memory_of(u32::try_from(process.pid)?)? >> 20;
    let params = json!({"flood": part, "requests": requests, "stats": latencies.len()});
    let line = |workload, value, unit| {
        ReportLine::new(Benchmark::Flood, workload, params.clone(), value, unit)
    };
    Ok([
        line("p99 stat", quantile(&latencies, 0.99)?, "ms").with_budget(MAX_P99_MILLIS)?,
        line("peak memory", memory as f64, "MiB").with_budget(MAX_MEMORY_MIB)?,
    ])
}

/// Starts three servers with all roles.
async fn start_cluster(bin_dir: &Path, dir: &Path) -> Result<LocalCluster> {
    let shape = ClusterShape {
        metadata: 3,
        block: 0,
        namespaces: false,
    };
    let program = bin_dir.join("arustio-server");
    let cluster = LocalCluster::planned(&dir.join("cluster"), &program, shape)?;
    for node in &cluster.plan().nodes {
        let config = std::fs::read_to_string(&node.config)?;
        let config = config.replace(r#"["metadata"]"#, r#"["metadata", "block", "s3"]"#);
        std::fs::write(&node.config, config)?;
    }
    Ok(cluster.start_planned().await?.stop_on_drop())
}

/// Uses the cluster until `flood` has ended, and returns the latency of each stat in milliseconds.
async fn work_during<T>(
    flood: &JoinHandle<T>,
    client: &Client,
    check_other_ports: impl AsyncFn() -> Result<()>,
) -> Result<Vec<f64>> {
    let mut latencies = Vec::new();
    while !flood.is_finished() {
        let started = Instant::now();
        client.metadata(SMALL_FILE).await?;
        latencies.push(started.elapsed().as_secs_f64() * 1e3);
        if latencies.len().is_multiple_of(STATS_PER_WRITE) {
            client.write("/data/other", "data").await?;
            client.read("/data/other").await?;
            check_other_ports().await?;
        }
        sleep(STAT_INTERVAL).await;
    }
    Ok(latencies)
}
