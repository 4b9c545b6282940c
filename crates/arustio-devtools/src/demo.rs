//! The demo: Arustio's main use case, with real processes and real data.
//!
//! [`run`] starts an S3 server and `arustio-server`, and mounts a bucket and a local directory. It
//! then writes and lists files, reads them with a cold and a warm cache, and verifies their
//! checksums. Each step is one row of a table. A second table compares the reads with reading the
//! same data directly from the store.
//!
//! All steps use the CLI, except the reads of the large file. Those use the library and checksum
//! the data as it arrives, because writing a local copy takes several times as long as a warm read.
//!
//! The first step that fails ends the run with an error. Times and request counts are only
//! reported, never checked.

mod comparison;
pub(crate) mod data;
mod direct;
mod table;

use std::fmt::Display;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use arustio_testkit::cluster::ServerProcess;
use arustio_testkit::processes::{
    self, ACCESS_KEY, ArustioCommand, Process, ProcessHost, RunningS3, S3Choice, SECRET_KEY,
    StoreLink,
};
use futures::TryStreamExt as _;
use object_store::ObjectStoreExt;
use object_store::path::Path as ObjectPath;
use serde_json::{Value, json};

use self::comparison::{Comparison, Download};
use self::table::{Row, Table};

/// Options for the demo.
#[derive(Debug, Clone)]
pub struct DemoOptions {
    /// The directory that contains `arustio`, `arustio-server` and `fake-s3`.
    pub bin_dir: PathBuf,
    /// Whether to use a 64 MiB file and 300 small files instead of 1 GiB and 3,000.
    pub small: bool,
    /// The S3 server to use.
    pub s3: S3Choice,
    /// Whether to leave the servers running after a successful run.
    pub keep: bool,
}

const BUCKET: &str = "demo-bucket";
/// The latency that the built-in S3 server adds to every response, which is typical of a cloud
/// object store.
const STORE_LATENCY: Duration = Duration::from_millis(30);
/// The number of small files that are downloaded concurrently, both directly and through Arustio.
const CONCURRENT_FILES: usize = 16;

/// The demo's running servers, CLI and temporary directory.
struct Fixture {
    dir: tempfile::TempDir,
    cli: ArustioCommand,
    store: RunningS3,
    s3: Process,
    server: Process,
}

/// The checksums of the generated data.
struct Checksums {
    /// CRC-32C, which is fast enough to compute during a timed read.
    big: u32,
    /// SHA-256.
    tree: String,
}

/// How a download reaches the data.
#[derive(Clone, Copy)]
enum Route {
    Direct,
    /// Through Arustio. The string describes the state of the cache.
    Arustio(&'static str),
}

/// Runs the demo and prints its results.
///
/// Cancel safe: dropping the future kills the processes that it started and deletes its temporary
/// directory.
pub async fn run(options: DemoOptions) -> Result<()> {
    let fixture = Fixture::start(&options).await?;
    let mut table = Table::default();
    let result = run_steps(&fixture, &options, &mut table).await;
    println!("{table}");
    let result = result.map(|comparison| println!("\n{comparison}"));
    if options.keep && result.is_ok() {
        return fixture.leave_running();
    }
    fixture.stop().await?;
    result
}

impl Fixture {
    async fn start(options: &DemoOptions) -> Result<Self> {
        let dir = tempfile::Builder::new()
            .prefix("arustio-demo-")
            .tempdir()
            .context("cannot create a temporary directory")?;
        let s3_data = dir.path().join("s3");
        let (s3, store) = start_store(options, &s3_data).await?;
        let endpoint = &store.endpoint;
        let server =
            ServerProcess::start(&options.bin_dir, &dir.path().join("server"), &[]).await?;
        let address = server.grpc;
        eprintln!(
            "started an S3 server at {endpoint} and an Arustio server (metadata and \
                   cache) at {address}"
        );
        let cli = ArustioCommand::new(&options.bin_dir, &address, dir.path());
        Ok(Self {
            dir,
            cli,
            store,
            s3,
            server: server.process,
        })
    }

    fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    fn leave_running(self) -> Result<()> {
        let Self {
            dir,
            cli,
            store,
            s3,
            server,
        } = self;
        let endpoint = store.endpoint;
        let pids = [s3.detach(), server.detach()];
        println!("The servers are still running. To connect:");
        println!("  export ARUSTIO_SERVER={}", cli.server());
        println!("  {} fs list", cli.program().display());
        println!("The S3 endpoint is {endpoint} (access key {ACCESS_KEY}, bucket {BUCKET}).");
        println!("To stop the servers and delete their data:");
        println!(
            "  kill {} {} && rm -r {}",
            pids[0],
            pids[1],
            dir.keep().display()
        );
        Ok(())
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

async fn start_store(options: &DemoOptions, data: &Path) -> Result<(Process, RunningS3)> {
    match options.s3 {
        S3Choice::Builtin => {
            let link = StoreLink {
                delay: STORE_LATENCY,
                bytes_per_second: None,
            };
            let (s3, endpoints) =
                processes::start_builtin_s3(&options.bin_dir, BUCKET, link).await?;
            Ok((s3, endpoints.into()))
        }
        S3Choice::Minio => {
            let host = ProcessHost::loopback();
            processes::start_s3_in(&host, options.s3, &options.bin_dir, data, BUCKET).await
        }
    }
}

/// Generates the test data, runs the demo's steps in order, and returns the comparison of reads.
async fn run_steps(
    fixture: &Fixture,
    options: &DemoOptions,
    table: &mut Table,
) -> Result<Comparison> {
    let (big_bytes, files) = if options.small {
        (64 << 20, 300)
    } else {
        (1 << 30, 3_000)
    };
    eprintln!(
        "generating test data: one large file ({}) and {files} small files",
        format_bytes(big_bytes)
    );
    let big = fixture.path("big.bin");
    let tree = fixture.path("tree");
    let checksums = Checksums {
        big: data::write_big(&big, big_bytes, 42)?,
        tree: data::write_tree(&tree, files, 43)?,
    };

    mount(fixture, table).await?;
    write(fixture, table, &big, &tree).await?;
    read_external_object(fixture, table).await?;
    let direct = download(fixture, table, Route::Direct, &checksums).await?;
    let cold = download(fixture, table, Route::Arustio("cold cache"), &checksums).await?;
    let warm = download(fixture, table, Route::Arustio("warm cache"), &checksums).await?;
    copy_to_local_mount(fixture, table, &checksums.tree).await?;
    rename_and_remove(fixture, table).await?;

    let store = match options.s3 {
        S3Choice::Builtin => format!("a store with {} ms of latency", STORE_LATENCY.as_millis()),
        S3Choice::Minio => "MinIO, with no added latency".to_owned(),
    };
    let title = format!(
        "Downloading {files} small files ({CONCURRENT_FILES} at a time) and streaming one file of \
         {} from {store}:",
        format_bytes(big_bytes)
    );
    Ok(Comparison {
        title,
        direct,
        cold,
        warm,
    })
}

async fn mount(fixture: &Fixture, table: &mut Table) -> Result<()> {
    let endpoint = format!("endpoint={}", fixture.store.endpoint);
    let uri = format!("s3a://{BUCKET}");
    let access = format!("access_key_id={ACCESS_KEY}");
    let secret = format!("secret_access_key={SECRET_KEY}");
    let options = ["-o", &access, "-o", &secret, "-o", &endpoint];
    let command = [&["fs", "mount"], &options[..], &["/data", &uri]].concat();
    step(fixture, table, "mount S3 bucket at /data", &command).await?;
    let local = fixture.path("local-ufs");
    std::fs::create_dir_all(&local)?;
    let uri = format!("file://{}", local.display());
    let command = ["fs", "mount", "/local", &uri];
    step(fixture, table, "mount local directory at /local", &command).await?;
    // Write to the bucket without caching, so that the first read is a cache miss.
    let command = ["fs", "set-conf", "/data", "write.type=THROUGH"];
    fixture.cli.run(&command).await.map(drop)
}

async fn write(fixture: &Fixture, table: &mut Table, big: &Path, tree: &Path) -> Result<()> {
    let big = path_str(big);
    let tree = path_str(tree);
    let command = ["fs", "copy-from-local", big, "/data/big.bin"];
    step(fixture, table, "write large file to S3", &command).await?;
    let command = ["fs", "copy-from-local", "-r", tree, "/data/tree"];
    step(fixture, table, "write small files to S3", &command).await?;
    let command = ["fs", "ls", "-R", "/data"];
    step(fixture, table, "list all files", &command)
        .await
        .map(drop)
}

/// Writes an object directly to the bucket, and checks that Arustio can read it after a sync.
async fn read_external_object(fixture: &Fixture, table: &mut Table) -> Result<()> {
    let store = processes::bucket(&fixture.store.endpoint, BUCKET)?;
    let key = ObjectPath::from("from-outside/hello.txt");
    let content = b"written to the bucket by another client\n".to_vec();
    store.put(&key, content.clone().into()).await?;
    // A cached listing can be up to a minute old, so refresh it explicitly.
    let command = ["fs", "sync", "/data"];
    step(fixture, table, "refresh metadata from S3", &command).await?;
    let started = Instant::now();
    let output = fixture
        .cli
        .output(&["fs", "cat", "/data/from-outside/hello.txt"])
        .await?;
    ensure!(
        output == content,
        "the object that was written directly to S3 has different \
                               contents when read through Arustio"
    );
    let row = Row::timed("read file added directly to S3", started.elapsed());
    table.add(row.bytes(content.len() as u64));
    Ok(())
}

/// Streams the large file, downloads the small files to the local disk, and verifies all of them.
async fn download(
    fixture: &Fixture,
    table: &mut Table,
    route: Route,
    checksums: &Checksums,
) -> Result<Download> {
    let tree = fixture.path("tree-copy");
    let name = match route {
        Route::Direct => "direct",
        Route::Arustio(cache) => cache,
    };
    let big_label = format!("read large file ({name})");
    let tree_label = format!("read small files ({name})");
    let before = fixture.store.requests().await?;
    let started = Instant::now();
    let read = checksum_large_file(fixture, route).await;
    let large_file = started.elapsed();
    let (checksum, summary) = read.with_context(|| format!("step {big_label:?} failed"))?;
    table.add(Row::timed(&big_label, large_file).summary(&summary));
    let small_files = match route {
        Route::Direct => {
            let store = processes::bucket(&fixture.store.endpoint, BUCKET)?;
            let read_tree = direct::download_tree(&store, "tree", &tree, CONCURRENT_FILES);
            direct_step(table, &tree_label, read_tree).await?
        }
        Route::Arustio(_) => {
            let threads = format!("--threads={CONCURRENT_FILES}");
            let read_tree = [
                "fs",
                "copy-to-local",
                "-r",
                &threads,
                "/data/tree",
                path_str(&tree),
            ];
            step(fixture, table, &tree_label, &read_tree).await?
        }
    };
    let after = fixture.store.requests().await?;
    verify_checksum(checksum, checksums.big, &big_label)?;
    verify_checksum(&data::tree_checksum(&tree)?, &checksums.tree, &tree_label)?;
    std::fs::remove_dir_all(&tree)?;
    let requests = before
        .zip(after)
        .map(|(before, after)| after.since(&before).total());
    Ok(Download {
        small_files,
        large_file,
        requests,
    })
}

/// Connects, reads every byte of the large file, and returns its CRC-32C and a summary in the
/// CLI's format.
async fn checksum_large_file(fixture: &Fixture, route: Route) -> Result<(u32, Value)> {
    if let Route::Direct = route {
        let store = processes::bucket(&fixture.store.endpoint, BUCKET)?;
        return Ok((direct::checksum_file(&store, "big.bin").await?, Value::Null));
    }
    let client = arustio_client::connect(fixture.cli.server()).await?;
    let reader = client.open("/data/big.bin").await?;
    let mut chunks = reader.stream(0..u64::MAX);
    let mut checksum = 0;
    while let Some(chunk) = chunks.try_next().await? {
        checksum = crc32c::crc32c_append(checksum, &chunk);
    }
    let stats = reader.stats();
    let summary = json!({
        "bytes": reader.status().size,
        "ufs_requests": stats.ufs_requests,
        "cache_bytes": stats.cache_bytes,
    });
    // This waits for the cache fills, so they count toward the time of a cold read.
    client.close().await?;
    Ok((checksum, summary))
}

async fn copy_to_local_mount(
    fixture: &Fixture,
    table: &mut Table,
    tree_checksum: &str,
) -> Result<()> {
    let command = ["fs", "cp", "-r", "/data/tree", "/local/tree"];
    step(fixture, table, "copy small files, S3 to /local", &command).await?;
    let checksum = data::tree_checksum(&fixture.path("local-ufs").join("tree"))?;
    verify_checksum(
        checksum.as_str(),
        tree_checksum,
        "small files copied to /local",
    )
}

async fn rename_and_remove(fixture: &Fixture, table: &mut Table) -> Result<()> {
    let command = ["fs", "mv", "/data/big.bin", "/data/moved.bin"];
    step(fixture, table, "rename large file", &command).await?;
    let command = ["fs", "rm", "-r", "/data/tree"];
    step(fixture, table, "delete small files", &command).await?;
    let listing = fixture.cli.output(&["fs", "ls", "-R", "/data"]).await?;
    let listing = String::from_utf8_lossy(&listing).into_owned();
    ensure!(
        listing.contains("moved.bin") && !listing.contains("tree"),
        "unexpected listing after the rename and delete:\n{listing}"
    );
    Ok(())
}

/// Runs one CLI command and adds a row with its duration to the table. Returns the duration.
async fn step(
    fixture: &Fixture,
    table: &mut Table,
    label: &str,
    command: &[&str],
) -> Result<Duration> {
    let started = Instant::now();
    let result = fixture.cli.run(command).await;
    let elapsed = started.elapsed();
    let summary = result.with_context(|| format!("step {label:?} failed"))?;
    table.add(Row::timed(label, elapsed).summary(summary.as_ref().unwrap_or(&Value::Null)));
    Ok(elapsed)
}

/// Runs a step that bypasses Arustio and adds a row with its duration to the table. Returns the
/// duration.
async fn direct_step(
    table: &mut Table,
    label: &str,
    work: impl Future<Output = Result<()>>,
) -> Result<Duration> {
    let started = Instant::now();
    work.await
        .with_context(|| format!("step {label:?} failed"))?;
    let elapsed = started.elapsed();
    table.add(Row::timed(label, elapsed));
    Ok(elapsed)
}

fn verify_checksum<T: PartialEq + Display + Copy>(
    actual: T,
    expected: T,
    what: &str,
) -> Result<()> {
    if actual != expected {
        bail!("{what}: checksum is {actual}, expected {expected}");
    }
    Ok(())
}

fn path_str(path: &Path) -> &str {
    path.to_str().unwrap_or("<not UTF-8>")
}

fn format_bytes(bytes: u64) -> String {
    arustio_types::ByteSize(bytes).human()
}
