//! The data-path benchmark: what it costs one process to read or write whole files, one at a time.
//!
//! CPU time, serial round trips and bytes in flight determine the throughput of a large host, which
//! a small machine cannot measure directly.

use std::path::Path;
use std::time::Duration;

use anyhow::Result;
use arustio_testkit::s3::{DataSetLayout, SyntheticDataSet};
use serde_json::json;

use super::job::JobResult;
use super::source::{Interface, Source};
use super::{STORE_DELAY_MILLIS, shuffled_keys};
use crate::benchmarks::{RunOptions, Selection};
use crate::catalog::Benchmark;
use crate::fixture::synthetic::{DATA_SET_DIR, SyntheticFixture};
use crate::mounter::Host;
use crate::report::ReportLine;

/// The size of a file in each part: a photo, a sample of CosmoFlow, and a shard.
const FILE_BYTES: [(&str, u32); 3] = [
    ("small", 100 << 10),
    ("medium", 2_828_486),
    ("large", 128 << 20),
];
const DEFAULT_FILES: u64 = 100;
/// The default limit on the data of one run, which fits into the default memory tier.
const DEFAULT_MIB: u64 = 512;
/// Each interface reads 1% of the data set, which together is too little to start prefetching.
const OBJECTS_PER_FILE_READ: u32 = 100;

/// The runs on files of one size.
struct DataPath<'a> {
    bin_dir: &'a Path,
    data_set: SyntheticDataSet,
    files: u32,
    store_delay_millis: u64,
}

/// Measures each selected file size on the store and through each interface.
pub(crate) async fn measure(
    bin_dir: &Path,
    options: RunOptions,
    selection: &Selection,
) -> Result<Vec<ReportLine>> {
    selection.check(&FILE_BYTES.map(|(part, _)| part))?;
    let interfaces = selection.training.available_interfaces().await?;
    let max_bytes = options.size.unwrap_or(DEFAULT_MIB) << 20;
    let mut lines = Vec::new();
    for (part, object_bytes) in FILE_BYTES {
        if !selection.includes(part) {
            continue;
        }
        let max_files = u32::try_from(max_bytes / u64::from(object_bytes))?.max(1);
        let files = options.synthetic_files(DEFAULT_FILES)?.min(max_files);
        let data_path = DataPath {
            bin_dir,
            data_set: SyntheticDataSet {
                layout: DataSetLayout::Flat,
                objects: files.saturating_mul(OBJECTS_PER_FILE_READ),
                object_bytes,
            },
            files,
            store_delay_millis: options.store_delay.unwrap_or(STORE_DELAY_MILLIS),
        };
        let mut rounds = Vec::new();
        for _ in 0..options.rounds {
            rounds.push(data_path.round(&interfaces).await?);
        }
        for case in 0..rounds[0].len() {
            let results: Vec<_> = rounds.iter().map(|round| round[case].clone()).collect();
            lines.push(ReportLine::median_of(&results)?);
        }
    }
    Ok(lines)
}

impl DataPath<'_> {
    /// Runs each case once, on a new server that has the metadata of the data set.
    async fn round(&self, interfaces: &[Interface]) -> Result<Vec<ReportLine>> {
        let servers = SyntheticFixture::start(self.bin_dir, self.data_set).await?;
        let fixture = &servers.fixture;
        fixture
            .cli()
            .run(&["fs", "sync", "-r", DATA_SET_DIR])
            .await?;
        servers.set_store_delay(self.store_delay_millis);
        let direct = self.run(&servers, None, "direct", "read", Source::store(fixture));
        let mut lines = vec![direct.await?];
        for &interface in interfaces {
            let run = |case, job, source| self.run(&servers, Some(interface), case, job, source);
            let open = || Source::open(fixture, interface);
            let free = || fixture.cli().run(&["fs", "free", "/data"]);
            lines.push(run("cold", "read", open().await?).await?);
            lines.push(run("warm", "read", open().await?).await?);
            if interface == Interface::Fuse {
                let remote = Source::mount(fixture, Host::Remote).await?;
                lines.push(run("warm over TCP", "read", remote).await?);
                free().await?;
                lines.push(run("write", "write", open().await?).await?);
            }
            free().await?;
        }
        servers.stop().await?;
        Ok(lines)
    }

    async fn run(
        &self,
        servers: &SyntheticFixture,
        interface: Option<Interface>,
        case: &'static str,
        job_kind: &'static str,
        source: Source,
    ) -> Result<ReportLine> {
        let job = json!({"kind": job_kind, "keys": shuffled_keys(self.data_set, self.files)});
        let result = JobResult::measure(servers, source, job, Duration::ZERO).await?;
        let params = json!({
            "interface": interface,
            "size": self.data_set.object_bytes,
            "store_delay_ms": self.store_delay_millis,
        });
        let rate = result.mean_rate() * f64::from(self.data_set.object_bytes);
        let line = ReportLine::new(Benchmark::DataPath, case, params, rate, "B/s");
        Ok(result.describe(line))
    }
}
