//! The leader failover benchmark: repeatedly kills the Raft leader under load.
//!
//! Each writer creates new directories sequentially and records every acknowledgment. A round kills
//! the leader and measures the time until a write that started after the process exited is
//! acknowledged. At the end, exactly the acknowledged directories must exist. No writer may see an
//! error, which shows that no create was applied twice: the second attempt would have been
//! rejected.

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use arustio_client::{Builder, Client, FileSystem as _, FsPath, ListOptions, MkdirOptions};
use arustio_testkit::cluster::LocalCluster;
use futures::TryStreamExt as _;
use futures::future::try_join_all;
use rustix::process::Signal;
use serde_json::json;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use crate::catalog::Benchmark;
use crate::metadata_group::MetadataGroup;
use crate::report::{ReportLine, median};

/// The number of times that the leader is killed.
const KILLS: usize = 20;
/// The number of concurrent writers.
const WRITERS: usize = 8;
/// How long the writers run undisturbed between the restart of a killed server and the next kill.
const KILL_INTERVAL: Duration = Duration::from_millis(500);
/// How long to wait for a successful write before treating the service as down.
const FAILOVER_TIMEOUT: Duration = Duration::from_secs(60);
/// The time from killing the leader to the next successful write, in seconds: `(maximum allowed,
/// target)`.
const FAILOVER_SECONDS: (f64, f64) = (3.0, 1.5);

/// The state that all writers share.
struct WriterState {
    fs: Client,
    root: FsPath,
    stopping: AtomicBool,
    /// The time at which the most recently started successful write was sent.
    acknowledged: watch::Sender<Instant>,
}

/// Kills the leader repeatedly and reports the longest failover time.
pub(crate) async fn measure(bin_dir: &Path) -> Result<Vec<ReportLine>> {
    let mut group = MetadataGroup::start(bin_dir).await?;
    let fs = Builder::isolated().config(group.config()).connect().await?;
    let root = FsPath::new("/load")?;
    fs.mkdir(&root, MkdirOptions::default()).await?;
    let load = WriterState {
        fs,
        root,
        stopping: AtomicBool::new(false),
        acknowledged: watch::channel(Instant::now()).0,
    };
    let writers = try_join_all((0..WRITERS).map(|writer| write(&load, writer)));
    let kills = async {
        let failover_times = kill_leaders(&mut group, &load).await;
        load.stopping.store(true, Ordering::Release);
        failover_times
    };
    let (names, failover_times) = tokio::join!(writers, kills);
    let names = names?;
    let failover_times = failover_times?;
    let names: BTreeSet<String> = names.into_iter().flatten().collect();
    verify(&load, &names).await?;
    group.stop().await?;
    line(&failover_times, names.len())
}

async fn kill_leaders(group: &mut MetadataGroup, load: &WriterState) -> Result<Vec<f64>> {
    let mut failover_times = Vec::new();
    for _ in 0..KILLS {
        sleep(KILL_INTERVAL).await;
        let leader = group.leader().await?;
        let failover_time = kill(&mut group.cluster, &leader, load).await;
        failover_times.push(failover_time?.as_secs_f64());
        group.cluster.start(&leader).await?;
    }
    Ok(failover_times)
}

/// Kills the server `leader` and returns the failover time. The failover is complete when a write
/// that was sent after the leader exited succeeds.
async fn kill(cluster: &mut LocalCluster, leader: &str, load: &WriterState) -> Result<Duration> {
    let killed = Instant::now();
    cluster.signal(leader, Signal::KILL).await?;
    let exited = Instant::now();
    let mut acknowledged = load.acknowledged.subscribe();
    let next = acknowledged.wait_for(|started| *started > exited);
    timeout(FAILOVER_TIMEOUT, next)
        .await
        .context("no write succeeded after the leader was killed")??;
    Ok(killed.elapsed())
}

/// Creates directories until `load.stopping` is set, and returns the names of those whose creation
/// was acknowledged. `writer` is this writer's index.
async fn write(load: &WriterState, writer: usize) -> Result<Vec<String>> {
    let mut names = Vec::new();
    while !load.stopping.load(Ordering::Acquire) {
        let name = format!("{writer}-{}", names.len());
        let path = load.root.join(&name)?;
        let started = Instant::now();
        let result = load.fs.mkdir(&path, MkdirOptions::default()).await;
        result.with_context(|| format!("a writer failed to create {path}"))?;
        names.push(name);
        load.acknowledged.send_if_modified(|last| {
            let later = started > *last;
            *last = started.max(*last);
            later
        });
    }
    Ok(names)
}

/// Checks that the listing contains every acknowledged directory exactly once, and no others.
async fn verify(load: &WriterState, acknowledged: &BTreeSet<String>) -> Result<()> {
    let listed = load.fs.list(&load.root, ListOptions::default());
    let listed: Vec<_> = listed.try_collect().await?;
    let found = listed
        .iter()
        .filter_map(|status| status.path.name())
        .map(str::to_owned);
    let found: BTreeSet<String> = found.collect();
    let lost = acknowledged.difference(&found).count();
    let unexpected = found.difference(acknowledged).count();
    ensure!(
        lost == 0 && unexpected == 0 && found.len() == listed.len(),
        "{lost} acknowledged directories are missing, and {unexpected} unacknowledged ones exist"
    );
    Ok(())
}

fn line(failover_times: &[f64], acknowledged: usize) -> Result<Vec<ReportLine>> {
    let slowest = failover_times.iter().copied().fold(0.0, f64::max);
    let params = json!({
        "servers": 3,
        "kills": failover_times.len(),
        "writers": WRITERS,
        "acknowledged": acknowledged,
        "lost": 0,
        "median_s": median(failover_times)?,
    });
    let (allowed, goal) = FAILOVER_SECONDS;
    Ok(vec![
        ReportLine::new(
            Benchmark::Failover,
            "slowest failover",
            params,
            slowest,
            "s",
        )
        .with_baseline("budget", &[allowed], &[allowed / slowest])?
        .with_threshold(1.0, allowed / goal),
    ])
}
