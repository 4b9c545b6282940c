//! The metadata size benchmark: one `fs sync -r` of a large synthetic bucket, on a server with
//! default settings, while another client creates directories.

use std::path::Path;
use std::sync::OnceLock;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use arustio_client::Client;
use arustio_testkit::s3::{DataSetLayout, S3Operation, SyntheticDataSet};
use serde_json::json;
use tokio::time::{Instant, interval, sleep_until};

use super::{RunOptions, Selection};
use crate::catalog::Benchmark;
use crate::engine;
use crate::fixture::synthetic::{DATA_SET_DIR, SyntheticFixture};
use crate::report::{ReportLine, quantile};

/// The default number of files, before it is multiplied by the `--scale` option.
const FILES: u64 = 1_000_000;
/// The share of the files over which the initial and the final rate are measured.
const RATE_WINDOW: f64 = 0.1;
const PROGRESS_INTERVAL: Duration = Duration::from_millis(10);
const MKDIR_INTERVAL: Duration = Duration::from_millis(100);

/// The bytes of listings that the store had sent at one time. All keys have about the same length,
/// so they are proportional to the files that were synced.
#[derive(Debug, Clone, Copy)]
struct Progress {
    seconds: f64,
    listed_bytes: u64,
}

/// Measures a sync of short names and one of hashed names, unless `selection` has other layouts.
pub(crate) async fn measure(
    bin_dir: &Path,
    options: RunOptions,
    selection: &Selection,
) -> Result<Vec<ReportLine>> {
    let mut lines = Vec::new();
    for &layout in selection.layouts_or(&[DataSetLayout::Classes, DataSetLayout::Hashed]) {
        let data_set = SyntheticDataSet {
            layout,
            objects: options.synthetic_files(FILES * options.scale)?,
            object_bytes: 100 << 10,
        };
        let mut servers = SyntheticFixture::start(bin_dir, data_set).await?;
        servers.set_store_delay(options.store_delay.unwrap_or(0));
        let measured = measure_sync(&mut servers).await;
        let stopped = servers.stop().await;
        lines.extend(measured?);
        stopped?;
    }
    Ok(lines)
}

async fn measure_sync(servers: &mut SyntheticFixture) -> Result<Vec<ReportLine>> {
    let other_client = servers.connect().await?;
    other_client.create_dir("/other").await?;
    let end = OnceLock::new();
    let timed_sync = async {
        let progress = sync(servers).await;
        end.get_or_init(Instant::now);
        progress
    };
    let (progress, latencies) = tokio::try_join!(timed_sync, time_mkdirs(&other_client, &end))?;
    other_client.close().await?;
    let memory = servers.fixture.server_peak_memory()? as f64;
    servers.fixture.stop_server().await?;
    let state_dir = servers.fixture.state_dir();
    engine::compact(&state_dir).await?;

    let data_set = servers.data_set;
    let files = f64::from(data_set.objects);
    let disk = engine::disk_bytes(&state_dir)? as f64 / files;
    let windows = window_seconds(&progress).context("the sync listed nothing")?;
    let [initial_rate, final_rate] = windows.map(|seconds| files * RATE_WINDOW / seconds);
    let line = |workload, value, unit| {
        let params = json!({"files": data_set.objects, "layout": data_set.layout});
        ReportLine::new(Benchmark::MetadataSize, workload, params, value, unit)
    };
    let mut rate = line("sync, final rate", final_rate, "entries/s")
        .with_baseline(
            "initial rate",
            &[initial_rate],
            &[final_rate / initial_rate],
        )?
        .with_threshold(0.5, 1.0);
    rate.params["seconds"] = json!(progress.last().map(|last| last.seconds.round()));
    let mut mkdir = line("concurrent mkdir, p99", quantile(&latencies, 0.99)?, "s");
    mkdir.params["max_ms"] = json!((quantile(&latencies, 1.0)? * 1e3).round());
    Ok(vec![
        rate,
        mkdir.with_budget(1.0)?,
        line("peak server memory", memory, "B").with_budget(f64::from(1 << 30))?,
        line("disk", disk, "B/file").with_budget(160.0)?,
    ])
}

/// Runs `fs sync -r`, and returns its progress over time.
async fn sync(servers: &SyntheticFixture) -> Result<Vec<Progress>> {
    let stats = servers.store.stats();
    stats.reset();
    let started = Instant::now();
    let sample = || Progress {
        seconds: started.elapsed().as_secs_f64(),
        listed_bytes: stats.snapshot().of(S3Operation::ListObjectsV2).bytes_out,
    };
    let command = servers.fixture.measure(&["fs", "sync", "-r", DATA_SET_DIR]);
    let mut command = std::pin::pin!(command);
    let mut ticks = interval(PROGRESS_INTERVAL);
    let mut progress = vec![sample()];
    let summary = loop {
        tokio::select! {
            summary = &mut command => break summary?,
            _ = ticks.tick() => progress.push(sample()),
        }
    };
    progress.push(sample());
    let files = u64::from(servers.data_set.objects);
    ensure!(
        summary["added"].as_u64() >= Some(files),
        "the sync added fewer than {files} files: {summary}"
    );
    Ok(progress)
}

/// Creates directories at a fixed rate until `end`, and returns their latencies in seconds. Each
/// counts from its scheduled start, or a stall of any length would be only one slow sample.
async fn time_mkdirs(client: &Client, end: &OnceLock<Instant>) -> Result<Vec<f64>> {
    let mut latencies = Vec::new();
    let mut scheduled = Instant::now();
    while end.get().is_none_or(|end| scheduled < *end) {
        sleep_until(scheduled).await;
        let created = client.create_dir(format!("/other/{}", latencies.len()));
        created
            .await
            .context("another client failed during the sync")?;
        latencies.push(scheduled.elapsed().as_secs_f64());
        scheduled += MKDIR_INTERVAL;
    }
    Ok(latencies)
}

/// Returns the seconds that the first and the last [`RATE_WINDOW`] of the files took.
fn window_seconds(progress: &[Progress]) -> Option<[f64; 2]> {
    let end = progress.last()?;
    let share = |sample: &Progress| sample.listed_bytes as f64 / end.listed_bytes as f64;
    let first = progress.iter().find(|it| share(it) >= RATE_WINDOW)?;
    let last = progress.iter().rfind(|it| share(it) <= 1.0 - RATE_WINDOW)?;
    Some([first.seconds, end.seconds - last.seconds])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_stall_after_the_last_listing_counts_toward_the_final_rate() {
        let progress = (0..=30_u32).map(|second| Progress {
            seconds: second.into(),
            listed_bytes: second.min(20).into(),
        });
        assert_eq!(
            window_seconds(&progress.collect::<Vec<_>>()),
            Some([2.0, 12.0])
        );
    }
}
