//! The accelerators benchmark: the utilization of one simulated accelerator, which sleeps for the
//! compute time of each batch while threads read the next ones.
//!
//! The workloads have the parameters of MLPerf Storage v1.0.1 for an A100, from
//! `storage-conf/workload/*_a100.yaml` in <https://github.com/mlcommons/storage>. RetinaNet was
//! added later, and has those for a B200, from `configs/dlio/workload/retinanet_b200.yaml`. They all
//! have far fewer files, each of the mean size, so the results are not MLPerf results.

use std::num::NonZeroU64;
use std::path::Path;
use std::time::Duration;

use anyhow::Result;
use arustio_testkit::s3::{DataSetLayout, SyntheticDataSet};
use serde::Serialize;
use serde_json::json;

use super::STORE_DELAY_MILLIS;
use super::job::JobResult;
use super::source::Source;
use crate::benchmarks::{RunOptions, Selection};
use crate::catalog::Benchmark;
use crate::fixture::synthetic::SyntheticFixture;
use crate::mounter::Host;
use crate::report::ReportLine;

const STORE_BYTES_PER_SECOND: u64 = 90_000_000;
/// The node's memory tier holds the largest data set.
const CACHE_SETTINGS: [(&str, &str); 2] = [
    ("ARUSTIO_BLOCK__MEMORY__CAPACITY", "8GiB"),
    ("ARUSTIO_BLOCK__DISK__CAPACITY", "0"),
];

#[derive(Debug, Clone, Copy, Serialize)]
struct Model {
    name: &'static str,
    files: u32,
    samples_per_file: u32,
    sample_bytes: u32,
    batch_samples: u32,
    compute_seconds: f64,
    read_threads: u32,
    /// The utilization that MLPerf Storage requires.
    required_utilization: f64,
}

const MODELS: [Model; 4] = [
    Model {
        name: "unet3d",
        files: 35,
        samples_per_file: 1,
        sample_bytes: 146_600_628,
        batch_samples: 7,
        compute_seconds: 0.636,
        read_threads: 4,
        required_utilization: 0.9,
    },
    Model {
        name: "resnet50",
        files: 8,
        samples_per_file: 1251,
        sample_bytes: 114_660,
        batch_samples: 400,
        compute_seconds: 0.435,
        read_threads: 8,
        required_utilization: 0.9,
    },
    Model {
        name: "cosmoflow",
        files: 800,
        samples_per_file: 1,
        sample_bytes: 2_828_486,
        batch_samples: 1,
        compute_seconds: 0.00551,
        read_threads: 4,
        required_utilization: 0.7,
    },
    Model {
        name: "retinanet",
        files: 6000,
        samples_per_file: 1,
        sample_bytes: 322_957,
        batch_samples: 24,
        compute_seconds: 0.04755,
        read_threads: 8,
        required_utilization: 0.85,
    },
];

/// Measures one epoch of each selected model on the store, on a cold cache and on a warm cache.
pub(crate) async fn measure(
    bin_dir: &Path,
    options: RunOptions,
    selection: &Selection,
) -> Result<Vec<ReportLine>> {
    selection.check(&MODELS.map(|model| model.name))?;
    let store_delay_millis = options.store_delay.unwrap_or(STORE_DELAY_MILLIS);
    let mut lines = Vec::new();
    for mut model in MODELS {
        if !selection.includes(model.name) {
            continue;
        }
        model.files = options.synthetic_files(model.files.into())?;
        let data_set = SyntheticDataSet {
            layout: DataSetLayout::Flat,
            objects: model.files,
            object_bytes: model.samples_per_file * model.sample_bytes,
        };
        let bandwidth = NonZeroU64::new(STORE_BYTES_PER_SECOND);
        let [mut direct, mut cold, mut warm]: [Vec<ReportLine>; 3] = Default::default();
        for _ in 0..options.rounds {
            let servers =
                SyntheticFixture::with_settings(bin_dir, data_set, &CACHE_SETTINGS, bandwidth)
                    .await?;
            servers.set_store_delay(store_delay_millis);
            let mount = || Source::mount(&servers.fixture, Host::Remote);
            direct.push(epoch(&servers, model, "direct", Source::store(&servers.fixture)).await?);
            cold.push(epoch(&servers, model, "cold", mount().await?).await?);
            warm.push(epoch(&servers, model, "warm", mount().await?).await?);
            servers.stop().await?;
        }
        lines.push(ReportLine::median_of(&direct)?);
        let baselines: Vec<_> = direct.iter().map(|line| line.rate).collect();
        for rounds in [cold, warm] {
            let pairs = rounds.iter().zip(&baselines);
            let ratios: Vec<_> = pairs.map(|(line, baseline)| line.rate / baseline).collect();
            let line =
                ReportLine::median_of(&rounds)?.with_baseline("direct", &baselines, &ratios)?;
            lines.push(line.with_threshold(0.95, 1.0));
        }
    }
    for line in &mut lines {
        line.params["store_delay_ms"] = store_delay_millis.into();
    }
    Ok(lines)
}

async fn epoch(
    servers: &SyntheticFixture,
    model: Model,
    phase: &'static str,
    source: Source,
) -> Result<ReportLine> {
    let keys = servers.fixture.path("keys");
    let shuffled = super::shuffled_keys(servers.data_set, model.files);
    std::fs::write(&keys, shuffled.join("\n"))?;
    let job = json!({"kind": "accelerator", "model": model, "keys": keys});
    let result = JobResult::measure(servers, source, job, Duration::ZERO).await?;
    let line = ReportLine::new(
        Benchmark::Accelerators,
        phase,
        json!(model),
        result.utilization,
        "utilization",
    );
    Ok(result.describe(line))
}
