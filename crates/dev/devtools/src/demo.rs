//! The demo: several readers of the same data, with and without Arustio's shared cache.
//!
//! [`run`] starts an S3 server with the latency and bandwidth of a cloud store, and
//! `arustio-server`. Concurrent readers then read a large file and a directory of small files three
//! times: directly, with a cold cache and with a warm one. Every pass has new clients, so only the
//! server's cache carries over. The result is one table.
//!
//! The run fails if a byte is wrong, or if the store has sent more than it should. Times are only
//! reported.

mod data;
mod readers;
mod table;

use std::num::NonZeroU64;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use arustio_client::ClientConfig;
use arustio_testkit::cluster::ServerProcess;
use arustio_testkit::processes::{
    self, ACCESS_KEY, ArustioCommand, BuiltinS3Endpoints, Process, SECRET_KEY, StoreLink,
};
use arustio_types::ByteSize;
use tokio::task::JoinSet;

use self::data::DataSet;
use self::table::{Route, Row, Traffic};

/// Options for the demo.
#[derive(Debug, Clone)]
pub struct DemoOptions {
    /// The directory that contains `arustio`, `arustio-server` and `fake-s3`.
    pub bin_dir: PathBuf,
    /// Whether to use an eighth of the data.
    pub small: bool,
    /// Whether to leave the servers running after a successful run.
    pub keep: bool,
    /// Whether to report that the binaries are not optimized.
    pub unoptimized: bool,
}

const BUCKET: &str = "demo-bucket";
const MOUNT: &str = "/data";
const READERS: u64 = 4;
/// The latency of every response. AWS's "Best practices design patterns: optimizing Amazon S3
/// performance" gives "tens of milliseconds" as the median for small requests.
const STORE_LATENCY: Duration = Duration::from_millis(30);
/// The bandwidth of each connection to the store. The same paper advises one connection for every
/// 85 to 90 MB/s.
const CONNECTION_BYTES_PER_SECOND: u64 = 90_000_000;
/// The cache holds all data on any machine, and a stall of a few seconds does not make the server
/// send readers to the store.
const SERVER_SETTINGS: &[(&str, &str)] = &[
    ("ARUSTIO_BLOCK__MEMORY__CAPACITY", "1GiB"),
    ("ARUSTIO_BLOCK__FILL__LEASE", "60s"),
    ("ARUSTIO_METADATA__NODES__EXPIRY", "60s"),
];

/// Runs the demo and prints its results.
///
/// Cancel safe: dropping the future kills the processes that it started and deletes its temporary
/// directory.
pub async fn run(options: DemoOptions) -> Result<()> {
    let fixture = Fixture::start(&options).await?;
    let result = compare(&fixture, if options.small { 8 } else { 1 }).await;
    if options.unoptimized && result.is_ok() {
        println!("This build is not optimized; for real speeds, run `cargo xtask demo --release`.");
    }
    if options.keep && result.is_ok() {
        fixture.leave_running();
        return Ok(());
    }
    let stopped = fixture.stop().await;
    result.and(stopped)
}

/// Measures each route with the data sets divided by `divisor`, prints the table and checks it.
async fn compare(fixture: &Fixture, divisor: u64) -> Result<()> {
    let large_file = DataSet {
        dir: "large",
        files: 1,
        file_size: ByteSize::mib(512 / divisor),
    };
    let small_files = DataSet {
        dir: "small",
        files: 200 / divisor,
        file_size: ByteSize(64 << 10),
    };
    let store = processes::bucket(&fixture.store.endpoint, BUCKET)?;
    for data_set in [large_file, small_files] {
        eprintln!("uploading {} to the store", data_set.label());
        data_set.upload(&store).await?;
    }
    fixture.mount().await?;
    let mut rows = Vec::new();
    for data_set in [large_file, small_files] {
        for route in [Route::Direct, Route::Cold, Route::Warm] {
            let step = format!("reading {}: {}", data_set.label(), route.label());
            eprintln!("{step}");
            rows.push(fixture.measure(data_set, route).await.context(step)?);
        }
    }
    print_report(&rows);
    rows.iter().try_for_each(|row| row.check(READERS))
}

fn print_report(rows: &[Row]) {
    let config = ClientConfig::default().read;
    println!(
        "
{READERS} readers each read and verify all of the data, concurrently.
The store is a simulated S3 with {latency} ms of latency and {rate} MB/s per connection,
after AWS's guidance for Amazon S3. Its total bandwidth is not limited.

{table}

Each reader reads {parallel} ranges of {part} at a time, or like a data loader, one small file.
The store, the cache and the readers share this machine's CPUs. Warm reads come from
its memory; from another host, they would be limited by the network.",
        latency = STORE_LATENCY.as_millis(),
        rate = CONNECTION_BYTES_PER_SECOND / 1_000_000,
        table = table::render(rows),
        parallel = readers::CONCURRENT_RANGES,
        part = config.part.human(),
    );
}

/// The demo's running servers, CLI and temporary directory.
struct Fixture {
    dir: tempfile::TempDir,
    cli: ArustioCommand,
    store: BuiltinS3Endpoints,
    s3: Process,
    server: Process,
}

impl Fixture {
    async fn start(options: &DemoOptions) -> Result<Self> {
        let dir = tempfile::Builder::new()
            .prefix("arustio-demo-")
            .tempdir()
            .context("cannot create a temporary directory")?;
        let link = StoreLink {
            delay: STORE_LATENCY,
            bytes_per_second: NonZeroU64::new(CONNECTION_BYTES_PER_SECOND),
        };
        let (s3, store) = processes::start_builtin_s3(&options.bin_dir, BUCKET, link).await?;
        let data = dir.path().join("server");
        let server = ServerProcess::start(&options.bin_dir, &data, SERVER_SETTINGS).await?;
        eprintln!(
            "started an S3 server at {} and an Arustio server at {}",
            store.endpoint, server.grpc
        );
        Ok(Self {
            cli: ArustioCommand::new(&options.bin_dir, &server.grpc, dir.path()),
            dir,
            store,
            s3,
            server: server.process,
        })
    }

    async fn mount(&self) -> Result<()> {
        let endpoint = format!("endpoint={}", self.store.endpoint);
        let uri = format!("s3://{BUCKET}");
        let access = format!("access_key_id={ACCESS_KEY}");
        let secret = format!("secret_access_key={SECRET_KEY}");
        let options = ["-o", &access, "-o", &secret, "-o", &endpoint];
        let command = [&["fs", "mount", MOUNT, &uri], &options[..]].concat();
        self.cli.output(&command).await.map(drop)
    }

    /// Runs all readers on `data_set`. The time includes connecting and listing.
    async fn measure(&self, data_set: DataSet, route: Route) -> Result<Row> {
        let before = self.traffic().await?;
        let started = Instant::now();
        let mut tasks = JoinSet::new();
        for _ in 0..READERS {
            if route == Route::Direct {
                let store = processes::bucket(&self.store.endpoint, BUCKET)?;
                tasks.spawn(readers::read_directly(store, data_set));
            } else {
                let address = self.cli.server().to_owned();
                tasks.spawn(readers::read_through_arustio(address, MOUNT, data_set));
            }
        }
        while let Some(verified) = tasks.join_next().await {
            let verified = verified??;
            let size = data_set.bytes();
            ensure!(verified == size, "a reader got {verified} of {size} bytes");
        }
        let elapsed = started.elapsed();
        let after = self.traffic().await?;
        Ok(Row {
            data_set,
            route,
            elapsed,
            traffic: Traffic {
                requests: after.requests - before.requests,
                object_bytes: after.object_bytes - before.object_bytes,
            },
        })
    }

    /// Returns what the store has served since it started.
    async fn traffic(&self) -> Result<Traffic> {
        let stats = processes::stats(&self.store.stats).await?;
        let operations = stats["operations"].as_object();
        let mut traffic = Traffic::default();
        for (name, counters) in operations.context("the store reports no operations")? {
            let counter = |key| counters[key].as_u64().context(key);
            traffic.requests += counter("requests")?;
            if name == "GetObject" {
                traffic.object_bytes += counter("bytes_out")?;
            }
        }
        Ok(traffic)
    }

    fn leave_running(self) {
        let endpoint = self.store.endpoint;
        println!("\nThe servers are still running. To connect:");
        println!("  export ARUSTIO_SERVER={}", self.cli.server());
        println!("  {} fs ls {MOUNT}", self.cli.program().display());
        println!("The S3 endpoint is {endpoint} (access key {ACCESS_KEY}, bucket {BUCKET}).");
        println!("To stop the servers and delete their data:");
        println!(
            "  kill {} {} && rm -r {}",
            self.s3.detach(),
            self.server.detach(),
            self.dir.keep().display()
        );
    }

    async fn stop(self) -> Result<()> {
        self.server
            .stop()
            .await
            .context("arustio-server did not stop cleanly")?;
        self.s3.stop().await.context("the S3 server did not stop")?;
        self.dir
            .close()
            .context("cannot remove the temporary directory")
    }
}
