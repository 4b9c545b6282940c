//! The `bench mix` workload: weighted reads, writes and stats on small files in a scratch
//! directory.
//!
//! Each worker has one operation in flight and picks the next one at random, by weight. Reads and
//! stats use files created before timing starts. Each worker creates and then overwrites its own
//! separate files, so that a read never hits a version that was just replaced.

use std::time::{Duration, Instant};

use arustio_client::{
    Client, CreateOptions, FileSystem as _, FsError, OpenOptions, Precondition, StatOptions,
};
use arustio_types::meta::mount::WriteType;
use arustio_types::{ErrorKind, FsPath};
use bytes::Bytes;
use futures::future::try_join_all;
use futures::{StreamExt, TryStreamExt, stream};
use rand::distr::Distribution as _;
use rand::distr::weighted::WeightedIndex;
use rand::rngs::SmallRng;
use rand::{Rng, RngCore, SeedableRng};
use serde_json::json;

use super::{BaselineKind, Measurement, micros_since, scratch};
use crate::connect::Connection;

/// The parameters of `bench mix`.
#[derive(Debug)]
pub(super) struct Plan {
    pub(super) directory: FsPath,
    /// The relative weights of reads, writes and stats, in that order.
    pub(super) weights: [u32; 3],
    pub(super) bytes: u64,
    pub(super) files: usize,
    pub(super) streams: usize,
    pub(super) duration: Duration,
    pub(super) write_type: WriteType,
    pub(super) keep: bool,
}

/// The workload name for each kind of operation, in the order of `Plan::weights`.
const KINDS: [&str; 3] = ["mix read", "mix write", "mix stat"];
/// The number of files created concurrently during setup.
const SETUP_CONCURRENCY: usize = 32;
/// The maximum file size in bytes. Each file is written from a single buffer.
const MAX_FILE_BYTES: u64 = 64 << 20;

/// Runs `bench mix` and returns one measurement per operation with a nonzero weight, followed by
/// the total.
pub(super) async fn run(connection: &Connection, plan: Plan) -> Result<Vec<Measurement>, FsError> {
    let reject = |message: &str| Err(FsError::new(ErrorKind::InvalidArgument, message));
    if plan.bytes > MAX_FILE_BYTES {
        return reject(
            "--size must be at most 64MiB, because each file is written from a single buffer",
        );
    }
    let Ok(weights) = WeightedIndex::new(plan.weights) else {
        return reject("at least one of --read, --write and --stat must be greater than 0");
    };
    let fs = connection.fs();
    scratch::within(fs, &plan.directory, plan.keep, async |scratch| {
        measure(fs, &plan, scratch, &weights).await
    })
    .await
}

async fn measure(
    fs: &Client,
    plan: &Plan,
    scratch: &FsPath,
    weights: &WeightedIndex<u32>,
) -> Result<Vec<Measurement>, FsError> {
    let mut content = vec![0; usize::try_from(plan.bytes).unwrap_or(usize::MAX)];
    SmallRng::seed_from_u64(1).fill_bytes(&mut content);
    let content = Bytes::from(content);
    let files = (0..plan.files)
        .map(|number| scratch.join(&format!("file-{number:06}")))
        .collect::<Result<Vec<_>, _>>()?;
    stream::iter(&files)
        .map(|path| write(fs, path, &content, plan.write_type))
        .buffer_unordered(SETUP_CONCURRENCY)
        .try_collect::<()>()
        .await?;
    let started = Instant::now();
    let end = started + plan.duration;
    let loops = (0..plan.streams).map(|number| {
        let worker = Worker {
            fs,
            plan,
            content: content.clone(),
            files: &files,
            written: 0,
            number,
            rng: SmallRng::seed_from_u64(number as u64),
        };
        worker.work(scratch, weights, end)
    });
    let done = try_join_all(loops).await?;
    let elapsed = started.elapsed();
    let kinds = KINDS.into_iter().enumerate();
    let kinds = kinds.filter(|(kind, _)| plan.weights[*kind] > 0);
    let measure_kind = |(kind, workload): (usize, _)| {
        let latencies = done.iter().flat_map(|one: &Latencies| one[kind].iter());
        plan.measurement(workload, latencies.copied().collect(), elapsed)
    };
    let mut measurements: Vec<Measurement> = kinds.map(measure_kind).collect();
    let all_latencies = done.iter().flatten().flatten().copied().collect();
    measurements.push(Measurement {
        baseline_kind: Some(BaselineKind::PingPong {
            streams: plan.streams,
        }),
        ..plan.measurement("mix", all_latencies, elapsed)
    });
    Ok(measurements)
}

impl Plan {
    fn measurement(
        &self,
        workload: &'static str,
        latencies: Vec<u32>,
        elapsed: Duration,
    ) -> Measurement {
        Measurement {
            workload,
            params: json!({
                "size": self.bytes,
                "files": self.files,
                "streams": self.streams,
                "weights": self.weights,
                "write_type": self.write_type.name(),
            }),
            amount: latencies.len() as u64,
            unit: "op/s",
            elapsed,
            cpu: None,
            latencies,
            baseline_kind: None,
        }
    }
}

/// The latencies of reads, writes and stats, in microseconds.
type Latencies = [Vec<u32>; 3];

/// One benchmark worker and the files that it operates on.
struct Worker<'a> {
    fs: &'a Client,
    plan: &'a Plan,
    content: Bytes,
    files: &'a [FsPath],
    written: usize,
    number: usize,
    rng: SmallRng,
}

impl Worker<'_> {
    async fn work(
        mut self,
        scratch: &FsPath,
        weights: &WeightedIndex<u32>,
        end: Instant,
    ) -> Result<Latencies, FsError> {
        let mut latencies = Latencies::default();
        loop {
            let started = Instant::now();
            if started >= end {
                return Ok(latencies);
            }
            let kind = weights.sample(&mut self.rng);
            match kind {
                0 => self.read().await?,
                1 => self.write(scratch).await?,
                _ => self.stat().await?,
            }
            latencies[kind].push(micros_since(started));
        }
    }

    fn random_file(&mut self) -> &FsPath {
        &self.files[self.rng.random_range(0..self.files.len())]
    }

    async fn read(&mut self) -> Result<(), FsError> {
        let fs = self.fs;
        let reader = fs
            .open_with(self.random_file(), OpenOptions::default())
            .await?;
        let mut chunks = reader.stream(0..u64::MAX);
        while chunks.try_next().await?.is_some() {}
        Ok(())
    }

    async fn stat(&mut self) -> Result<(), FsError> {
        let fs = self.fs;
        fs.stat(self.random_file(), StatOptions::default())
            .await
            .map(drop)
    }

    async fn write(&mut self, scratch: &FsPath) -> Result<(), FsError> {
        let file_index = self.written % self.files.len();
        self.written += 1;
        let path = scratch.join(&format!("written-{}-{file_index:06}", self.number))?;
        write(self.fs, &path, &self.content, self.plan.write_type).await
    }
}

async fn write(
    fs: &Client,
    path: &FsPath,
    content: &Bytes,
    write_type: WriteType,
) -> Result<(), FsError> {
    let options = CreateOptions::new()
        .precondition(Precondition::Any)
        .write_type(write_type);
    let mut writer = fs.create_with(path, options).await?;
    writer.write(content.clone()).await?;
    writer.commit().await.map(drop)
}
