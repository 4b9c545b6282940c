//! The `bench read` and `bench write` workloads.

use std::hint::black_box;
use std::sync::Arc;
use std::time::{Duration, Instant};

use arustio_client::{
    CacheControl as _, Client, ClientConfig, CreateOptions, DeleteOptions, FileReader,
    FileSystem as _, FsError, OpenOptions, ReadStats, StatOptions,
};
use arustio_types::meta::mount::WriteType;
use arustio_types::{ByteSize, ErrorKind, FsPath, SystemClock};
use bytes::Bytes;
use futures::TryStreamExt;
use futures::future::try_join_all;
use rand::rngs::SmallRng;
use rand::{Rng, RngCore, SeedableRng};
use serde_json::{Value, json};

use super::rate::Schedule;
use super::{Measurement, micros_since};
use crate::connect::Connection;

/// The parameters of `bench read`.
#[derive(Debug)]
pub(super) struct ReadPlan {
    pub(super) path: FsPath,
    pub(super) request: u64,
    pub(super) streams: usize,
    pub(super) order: Order,
    pub(super) total: Option<u64>,
    /// A fixed request rate per second, independent of responses. With `None`, each stream waits
    /// for a response before it sends its next request.
    pub(super) rate: Option<u64>,
    /// Whether to read through the block cache.
    pub(super) cache: bool,
    /// Whether to fill the cache with data read from the store.
    pub(super) fill: bool,
    /// Whether to evict the file from the cache before each pass (one timed read through the file).
    pub(super) cold: bool,
    /// Whether to read blocks cached on this host through file descriptors that the block node
    /// shares, instead of a socket. `None` uses the `local.enabled` setting.
    pub(super) local: Option<bool>,
}

/// The access pattern of a reader.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Order {
    /// Reads the whole file as a stream.
    Stream,
    /// Reads the whole file sequentially, one `read_at` request at a time.
    Offsets,
    /// Reads at random offsets, one request at a time.
    Random,
}

impl Order {
    fn name(self) -> &'static str {
        match self {
            Self::Stream => "stream",
            Self::Offsets => "offsets",
            Self::Random => "random",
        }
    }
}

impl ReadPlan {
    fn apply_to(&self, config: &mut ClientConfig) {
        config.read.cache = self.cache;
        config.local.enabled = self.local.unwrap_or(config.local.enabled);
        if !self.fill {
            config.read.fill_buffer = ByteSize(0);
            config.read.fill_wait = Duration::ZERO;
        }
    }

    /// Splits the benchmark into passes (timed rounds of reads) and returns the number of bytes to
    /// read in each. `None` means the whole file, which has `size` bytes. With a warm cache there
    /// is one pass. With a cold cache there are as many as needed so that no pass reads more than
    /// `size` bytes.
    fn passes(&self, size: u64) -> Vec<Option<u64>> {
        if !self.cold {
            return vec![self.total];
        }
        let mut left = self.total.unwrap_or(size);
        let mut passes = Vec::new();
        while left > 0 {
            passes.push(Some(left.min(size)));
            left -= left.min(size);
        }
        passes
    }

    fn params(&self, config: &ClientConfig, totals: &PassTotals) -> Value {
        json!({
            "path": self.path.as_str(),
            "request": self.request,
            "streams": self.streams,
            "random": self.order == Order::Random,
            "order": self.order.name(),
            "cache": self.cache,
            "fill": self.cache && self.fill,
            "cold": self.cold,
            "transport": "framed",
            "local": self.local.unwrap_or(config.local.enabled),
            "cache_bytes": totals.sum(|stats| stats.cache_bytes),
            "ufs_bytes": totals.sum(|stats| stats.ufs_bytes),
            "ufs_requests": totals.sum(|stats| stats.ufs_requests),
            "paced": totals.paced,
        })
    }
}

/// The combined results of all passes (timed rounds of reads) of `bench read`.
#[derive(Default)]
struct PassTotals {
    bytes: u64,
    elapsed: Duration,
    latencies: Vec<u32>,
    stats: Vec<ReadStats>,
    /// The JSON report of each round of reads that ran at a fixed request rate.
    paced: Vec<Value>,
}

impl PassTotals {
    fn sum(&self, field: fn(&ReadStats) -> u64) -> u64 {
        self.stats.iter().map(field).sum()
    }
}

/// Runs `bench read`: reads one file with several readers, each using its own handle.
pub(super) async fn read(connection: &Connection, plan: ReadPlan) -> Result<Measurement, FsError> {
    let stat = connection.fs().stat(&plan.path, StatOptions::default());
    let status = stat.await?;
    if status.size < plan.request.max(1) {
        let message =
            "the file is smaller than one request; use a larger file or a smaller --request";
        return Err(FsError::on(ErrorKind::InvalidArgument, &plan.path, message));
    }
    let mut totals = PassTotals::default();
    for total in plan.passes(status.size) {
        // Use a new client for each pass: closing it ensures that no cache fills are still in
        // flight.
        let fs = connection
            .connect_with(|config| plan.apply_to(config))
            .await?;
        let done = pass(&fs, &plan, total, &mut totals).await;
        fs.close().await?;
        done?;
    }
    let params = plan.params(connection.config(), &totals);
    Ok(Measurement {
        workload: "read",
        params,
        amount: totals.bytes,
        unit: "B/s",
        elapsed: totals.elapsed,
        cpu: None,
        latencies: totals.latencies,
    })
}

async fn pass(
    fs: &Client,
    plan: &ReadPlan,
    total: Option<u64>,
    totals: &mut PassTotals,
) -> Result<(), FsError> {
    if plan.cold {
        fs.free(&plan.path).await?;
    }
    let mut readers = Vec::new();
    for _ in 0..plan.streams {
        readers.push(fs.open_with(&plan.path, OpenOptions::default()).await?);
    }
    let started = Instant::now();
    match plan.rate {
        Some(rate) => open_loop(&readers, plan, rate, total, totals).await?,
        None => closed_loop(&readers, plan, total, totals).await?,
    }
    totals.elapsed += started.elapsed();
    totals
        .stats
        .extend(readers.iter().map(|reader| reader.stats()));
    Ok(())
}

type Readers = [Box<dyn FileReader>];
type BytesAndLatencies = (u64, Vec<u32>);

/// Runs one round of reads in a closed loop, in which each stream sends its next request when the
/// previous one completes, and adds the results to `totals`.
async fn closed_loop(
    readers: &Readers,
    plan: &ReadPlan,
    total: Option<u64>,
    totals: &mut PassTotals,
) -> Result<(), FsError> {
    let work = readers.iter().zip(0..).map(|(reader, seed)| async move {
        match plan.order {
            Order::Stream => sequential(&**reader, total).await,
            Order::Offsets => offsets(&**reader, plan, total).await,
            Order::Random => random(&**reader, plan, total, seed).await,
        }
    });
    for (bytes, latencies) in try_join_all(work).await? {
        totals.bytes += bytes;
        totals.latencies.extend(latencies);
    }
    Ok(())
}

/// Runs one round of random reads in an open loop, in which `rate` reads start per second, each on
/// the next free stream, and adds the results to `totals`.
async fn open_loop(
    readers: &Readers,
    plan: &ReadPlan,
    rate: u64,
    total: Option<u64>,
    totals: &mut PassTotals,
) -> Result<(), FsError> {
    let size = readers.first().map_or(0, |reader| reader.status().size);
    let requests = total.unwrap_or(size) / plan.request;
    let schedule = Schedule::start(rate, requests, &SystemClock);
    let work = readers.iter().zip(0..).map(|(reader, seed)| {
        let schedule = &schedule;
        async move {
            let mut random_reader = RandomReader::new(&**reader, plan.request, seed);
            let mut done = (0, Vec::new());
            while let Some(scheduled) = schedule.next().await {
                done.0 += random_reader.read().await?;
                done.1.push((scheduled.at, scheduled.micros()));
            }
            Ok::<_, FsError>(done)
        }
    });
    let mut all = Vec::new();
    for (bytes, times) in try_join_all(work).await? {
        totals.bytes += bytes;
        all.extend(times);
    }
    totals
        .latencies
        .extend(all.iter().map(|(_, latency)| latency));
    totals.paced.push(schedule.report(&all));
    Ok(())
}

/// Streams `total` bytes of the file (by default its size), wrapping around at the end.
async fn sequential(
    reader: &dyn FileReader,
    total: Option<u64>,
) -> Result<BytesAndLatencies, FsError> {
    let size = reader.status().size;
    let mut left = total.unwrap_or(size);
    let mut bytes = 0;
    while left > 0 {
        let mut stream = reader.stream(0..left.min(size));
        while let Some(chunk) = stream.try_next().await? {
            bytes += chunk.len() as u64;
        }
        left -= left.min(size);
    }
    Ok((bytes, Vec::new()))
}

/// The page size in bytes. The benchmark touches one byte per page, so that memory-mapped data is
/// actually faulted in.
const PAGE_SIZE: usize = 4096;

/// Reads `total` bytes with consecutive `read_at` requests, wrapping around at the end of the file.
async fn offsets(
    reader: &dyn FileReader,
    plan: &ReadPlan,
    total: Option<u64>,
) -> Result<BytesAndLatencies, FsError> {
    let size = reader.status().size;
    let wanted = total.unwrap_or(size);
    let length = usize::try_from(plan.request).unwrap_or(usize::MAX);
    let mut done = (0, Vec::new());
    let mut offset = 0;
    while done.0 < wanted {
        let started = Instant::now();
        let chunk = reader.read_at(offset, length).await?;
        black_box(
            chunk
                .iter()
                .step_by(PAGE_SIZE)
                .fold(0, |all, byte| all ^ byte),
        );
        done.1.push(micros_since(started));
        done.0 += chunk.len() as u64;
        offset += chunk.len() as u64;
        if offset >= size {
            offset = 0;
        }
    }
    Ok(done)
}

/// Reads at seeded random offsets that are aligned to the request size.
struct RandomReader<'a> {
    reader: &'a dyn FileReader,
    request: u64,
    slots: u64,
    rng: SmallRng,
}

impl<'a> RandomReader<'a> {
    fn new(reader: &'a dyn FileReader, request: u64, seed: u64) -> Self {
        Self {
            reader,
            request,
            slots: reader.status().size / request,
            rng: SmallRng::seed_from_u64(seed),
        }
    }

    /// Reads once at a random offset and returns the number of bytes read.
    async fn read(&mut self) -> Result<u64, FsError> {
        let offset = self.rng.random_range(0..self.slots) * self.request;
        let length = usize::try_from(self.request).unwrap_or(usize::MAX);
        let chunk = self.reader.read_at(offset, length).await?;
        Ok(chunk.len() as u64)
    }
}

/// Reads this stream's share of `total` bytes at random offsets, one request at a time.
async fn random(
    reader: &dyn FileReader,
    plan: &ReadPlan,
    total: Option<u64>,
    seed: u64,
) -> Result<BytesAndLatencies, FsError> {
    let wanted = total.unwrap_or(reader.status().size) / plan.streams as u64;
    let mut random_reader = RandomReader::new(reader, plan.request, seed);
    let mut done = (0, Vec::new());
    while done.0 < wanted {
        let started = Instant::now();
        done.0 += random_reader.read().await?;
        done.1.push(micros_since(started));
    }
    Ok(done)
}

/// The parameters of `bench write`.
#[derive(Debug)]
pub(super) struct WritePlan {
    pub(super) directory: FsPath,
    pub(super) bytes: u64,
    pub(super) streams: usize,
    pub(super) write_type: WriteType,
    pub(super) keep: bool,
}

const WRITE_BUFFER_BYTES: usize = 1 << 20;

/// Runs `bench write`: writes and commits one file per stream, then deletes the files unless `keep`
/// is set.
pub(super) async fn write(
    connection: &Connection,
    plan: WritePlan,
) -> Result<Measurement, FsError> {
    let fs = connection.fs();
    let run_id: u32 = rand::random();
    let mut content = vec![0; WRITE_BUFFER_BYTES];
    SmallRng::seed_from_u64(1).fill_bytes(&mut content);
    let content = Arc::new(Bytes::from(content));
    let paths = (0..plan.streams)
        .map(|n| plan.directory.join(&format!("bench-{run_id:08x}-{n}")))
        .collect::<Result<Vec<_>, _>>()?;
    let started = Instant::now();
    let work = paths
        .iter()
        .map(|path| write_one(fs, path, &plan, Bytes::clone(&content)));
    let requests: u64 = try_join_all(work).await?.into_iter().sum();
    let elapsed = started.elapsed();
    if !plan.keep {
        for path in &paths {
            fs.delete(path, DeleteOptions::default()).await?;
        }
    }
    let params = json!({
        "size": plan.bytes,
        "streams": plan.streams,
        "write_type": plan.write_type.name(),
        "ufs_requests": requests,
    });
    Ok(Measurement {
        workload: "write",
        params,
        amount: plan.bytes * plan.streams as u64,
        unit: "B/s",
        elapsed,
        cpu: None,
        latencies: Vec::new(),
    })
}

async fn write_one(
    fs: &Client,
    path: &FsPath,
    plan: &WritePlan,
    content: Bytes,
) -> Result<u64, FsError> {
    let options = CreateOptions::new().write_type(plan.write_type);
    let mut writer = fs.create_with(path, options).await?;
    let mut left = plan.bytes;
    while left > 0 {
        let part = left.min(WRITE_BUFFER_BYTES as u64);
        let end = usize::try_from(part).unwrap_or(WRITE_BUFFER_BYTES);
        writer.write(content.slice(..end)).await?;
        left -= part;
    }
    let committed = writer.commit().await?;
    Ok(committed.stats.ufs_requests)
}
