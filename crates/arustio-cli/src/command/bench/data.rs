//! The `bench read` and `bench write` workloads.

use std::hint::black_box;
use std::time::{Duration, Instant};

use arustio_client::{
    CacheControl as _, Client, ClientConfig, CreateOptions, DeleteOptions, FileReader,
    FileSystem as _, FsError, OpenOptions, ReadStats, StatOptions,
};
use arustio_types::{ByteSize, ErrorKind, FsPath, SystemClock};
use bytes::Bytes;
use futures::TryStreamExt;
use futures::future::try_join_all;
use rand::rngs::SmallRng;
use rand::{Rng, RngExt, SeedableRng};
use serde_json::{Value, json};

use super::rate::Schedule;
use super::{Measurement, micros_since};
use crate::args::{BenchRead, BenchWrite};
use crate::connect::Connection;

impl BenchRead {
    fn is_local(&self, config: &ClientConfig) -> bool {
        self.local || (config.local.enabled && !self.no_local)
    }

    fn apply_to(&self, config: &mut ClientConfig) {
        config.read.cache = !self.no_cache;
        config.local.enabled = self.is_local(config);
        if self.no_fill {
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
            return vec![self.total.map(ByteSize::get)];
        }
        let mut left = self.total.map_or(size, ByteSize::get);
        let mut passes = Vec::new();
        while left > 0 {
            passes.push(Some(left.min(size)));
            left -= left.min(size);
        }
        passes
    }

    fn params(&self, config: &ClientConfig, totals: &PassTotals) -> Value {
        let order = match (self.random, self.read_at) {
            (true, _) => "random",
            (false, true) => "offsets",
            (false, false) => "stream",
        };
        json!({
            "path": self.path.as_str(),
            "request": self.request.get(),
            "streams": self.streams,
            "random": self.random,
            "order": order,
            "cache": !self.no_cache,
            "fill": !self.no_cache && !self.no_fill,
            "cold": self.cold,
            "transport": "framed",
            "local": self.is_local(config),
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
pub(super) async fn read(connection: &Connection, args: BenchRead) -> Result<Measurement, FsError> {
    let stat = connection.fs().stat(&args.path, StatOptions::default());
    let status = stat.await?;
    if status.size < args.request.get().max(1) {
        let message =
            "the file is smaller than one request; use a larger file or a smaller --request";
        return Err(FsError::on(ErrorKind::InvalidArgument, &args.path, message));
    }
    let mut totals = PassTotals::default();
    for total in args.passes(status.size) {
        // Use a new client for each pass: closing it ensures that no cache fills are still in
        // flight.
        let fs = connection
            .connect_with(|config| args.apply_to(config))
            .await?;
        let done = pass(&fs, &args, total, &mut totals).await;
        fs.close().await?;
        done?;
    }
    let params = args.params(connection.config(), &totals);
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
    args: &BenchRead,
    total: Option<u64>,
    totals: &mut PassTotals,
) -> Result<(), FsError> {
    if args.cold {
        fs.free(&args.path).await?;
    }
    let mut readers = Vec::new();
    for _ in 0..args.streams {
        readers.push(fs.open_with(&args.path, OpenOptions::default()).await?);
    }
    let started = Instant::now();
    match args.rate {
        Some(rate) => open_loop(&readers, args, rate, total, totals).await?,
        None => closed_loop(&readers, args, total, totals).await?,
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
    args: &BenchRead,
    total: Option<u64>,
    totals: &mut PassTotals,
) -> Result<(), FsError> {
    let work = readers.iter().zip(0..).map(|(reader, seed)| async move {
        match (args.random, args.read_at) {
            (false, false) => sequential(&**reader, total).await,
            (false, true) => offsets(&**reader, args, total).await,
            (true, _) => random(&**reader, args, total, seed).await,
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
    args: &BenchRead,
    rate: u64,
    total: Option<u64>,
    totals: &mut PassTotals,
) -> Result<(), FsError> {
    let size = readers.first().map_or(0, |reader| reader.status().size);
    let requests = total.unwrap_or(size) / args.request.get();
    let schedule = Schedule::start(rate, requests, &SystemClock);
    let work = readers.iter().zip(0..).map(|(reader, seed)| {
        let schedule = &schedule;
        async move {
            let mut random_reader = RandomReader::new(&**reader, args.request.get(), seed);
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
    args: &BenchRead,
    total: Option<u64>,
) -> Result<BytesAndLatencies, FsError> {
    let size = reader.status().size;
    let wanted = total.unwrap_or(size);
    let length = usize::try_from(args.request.get()).unwrap_or(usize::MAX);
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
    args: &BenchRead,
    total: Option<u64>,
    seed: u64,
) -> Result<BytesAndLatencies, FsError> {
    let wanted = total.unwrap_or(reader.status().size) / args.streams as u64;
    let mut random_reader = RandomReader::new(reader, args.request.get(), seed);
    let mut done = (0, Vec::new());
    while done.0 < wanted {
        let started = Instant::now();
        done.0 += random_reader.read().await?;
        done.1.push(micros_since(started));
    }
    Ok(done)
}

const WRITE_BUFFER_BYTES: usize = 1 << 20;

/// Runs `bench write`: writes and commits one file per stream, then deletes the files unless `keep`
/// is set.
pub(super) async fn write(
    connection: &Connection,
    args: BenchWrite,
) -> Result<Measurement, FsError> {
    let fs = connection.fs();
    let run_id: u32 = rand::random();
    let mut content = vec![0; WRITE_BUFFER_BYTES];
    SmallRng::seed_from_u64(1).fill_bytes(&mut content);
    let content = Bytes::from(content);
    let paths = (0..args.streams)
        .map(|n| args.path.join(&format!("bench-{run_id:08x}-{n}")))
        .collect::<Result<Vec<_>, _>>()?;
    let started = Instant::now();
    let work = paths
        .iter()
        .map(|path| write_one(fs, path, &args, Bytes::clone(&content)));
    let requests: u64 = try_join_all(work).await?.into_iter().sum();
    let elapsed = started.elapsed();
    if !args.keep {
        for path in &paths {
            fs.delete(path, DeleteOptions::default()).await?;
        }
    }
    let params = json!({
        "size": args.size.get(),
        "streams": args.streams,
        "write_type": args.write_type.name(),
        "ufs_requests": requests,
    });
    Ok(Measurement {
        workload: "write",
        params,
        amount: args.size.get() * args.streams as u64,
        unit: "B/s",
        elapsed,
        cpu: None,
        latencies: Vec::new(),
    })
}

async fn write_one(
    fs: &Client,
    path: &FsPath,
    args: &BenchWrite,
    content: Bytes,
) -> Result<u64, FsError> {
    let options = CreateOptions::new().write_type(args.write_type);
    let mut writer = fs.create_with(path, options).await?;
    let mut left = args.size.get();
    while left > 0 {
        let part = left.min(WRITE_BUFFER_BYTES as u64);
        let end = usize::try_from(part).unwrap_or(WRITE_BUFFER_BYTES);
        writer.write(content.slice(..end)).await?;
        left -= part;
    }
    let committed = writer.commit().await?;
    Ok(committed.stats.ufs_requests)
}
