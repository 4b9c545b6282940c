//! Tests the main use case: mount a bucket, upload a tree of real files, and read it from several
//! clients with a cold and a warm cache.

use std::path::Path;

use anyhow::{Result, ensure};
use rand::rngs::SmallRng;
use rand::{Rng as _, SeedableRng as _};

use super::compare;
use super::fixture::{BUCKET, Fixture, MOUNT, PREFIX, WRITER, close};
use super::logs::MOUNT_STEP;
use super::table::StepCounters;
use super::tree::{FileDigest, Tree};

/// The directory under the mount that holds the uploaded tree.
pub(crate) const TREE_DIR: &str = "tree";
/// The name of a multi-block file that is uploaded along with the small files.
pub(crate) const BIG_FILE: &str = "big.bin";
const BIG_BYTES: u64 = 64 << 20;
/// Number of files that the CLI copies concurrently.
const COPY_THREADS: &str = "32";
/// Number of library clients that read from the warm cache while the CLI reads the whole tree. Each
/// client reads only every `WARM_SAMPLE_INTERVAL`-th file, because reading all files would take
/// minutes and add no coverage.
const WARM_READERS: usize = 2;
const WARM_SAMPLE_INTERVAL: usize = 3;

pub(crate) async fn run_steps(fixture: &mut Fixture) -> Result<()> {
    fixture.step(MOUNT_STEP, mount).await?;
    fixture.step("upload the tree", copy).await?;
    fixture
        .step("compare with the bucket", async |fixture: &mut Fixture| {
            compare::verify_bucket(fixture, "").await
        })
        .await?;
    fixture
        .step("concurrent reads, cold cache", read_cold)
        .await?;
    fixture
        .step("concurrent reads, warm cache", read_warm)
        .await
}

async fn mount(fixture: &mut Fixture) -> Result<StepCounters> {
    let options = fixture.store_options();
    let uri = format!("s3://{BUCKET}/{PREFIX}");
    let mut args = vec!["fs", "mount"];
    args.extend(options.iter().map(String::as_str));
    args.extend([MOUNT, &uri]);
    let mut counters = fixture.arustio_as_admin(&args).await?.counters();
    let local = fixture.path("local");
    std::fs::create_dir_all(&local)?;
    let uri = format!("file://{}", local.display());
    counters += fixture
        .arustio_as_admin(&["fs", "mount", "/local", &uri])
        .await?
        .counters();
    for path in [MOUNT, "/local"] {
        let grant = ["admin", "grant", WRITER, path, "write"];
        counters += fixture.arustio_as_admin(&grant).await?.counters();
    }
    // Write to the bucket without caching, so that the first read is a cache miss.
    let tree = format!("{MOUNT}/{TREE_DIR}");
    counters += fixture.arustio(&["fs", "mkdir", &tree]).await?.counters();
    let conf = ["fs", "set-conf", &tree, "write.type=THROUGH"];
    counters += fixture.arustio(&conf).await?.counters();
    Ok(counters)
}

async fn copy(fixture: &mut Fixture) -> Result<StepCounters> {
    let big = fixture.path(BIG_FILE);
    let mut contents = vec![0; usize::try_from(BIG_BYTES)?];
    SmallRng::seed_from_u64(1).fill_bytes(&mut contents);
    std::fs::write(&big, contents)?;
    let target = format!("{MOUNT}/{TREE_DIR}");
    let mut args = vec!["fs", "copy-from-local", "-r", "--threads", COPY_THREADS];
    args.extend(fixture.sources.dirs.iter().filter_map(|dir| dir.to_str()));
    args.extend([path_str(&big), &target]);
    let output = fixture.arustio(&args).await?;
    let copied = fixture
        .sources
        .tree
        .clone()
        .with_prefix_replaced("", &format!("{TREE_DIR}/"));
    fixture.model.extend(copied);
    fixture
        .model
        .put(format!("{TREE_DIR}/{BIG_FILE}"), FileDigest::of_file(&big)?);
    std::fs::remove_file(&big)?;
    let files = output.number("files")?;
    ensure!(
        files == fixture.model.len() as u64,
        "unexpected number of files copied: {files}"
    );
    Ok(output.counters())
}

/// Reads the tree with an empty cache, and checks that each file is fetched from the store once,
/// regardless of the number of readers.
async fn read_cold(fixture: &mut Fixture) -> Result<StepCounters> {
    let before = fixture.store.requests().await?;
    let counters = read_concurrently(fixture, vec![fixture.model.clone()]).await?;
    if let Some(requests) = fixture.requests_since(before).await? {
        let files = fixture.model.len() as u64;
        let reads = requests.of("GetObject");
        // Allow extra requests for the ranges of large files, and for readers that timed out
        // waiting for a fill.
        let max_reads = files + files / 10 + 100;
        ensure!(
            reads <= max_reads,
            "{reads} store reads for {files} files, expected at most {max_reads}: {requests}"
        );
    }
    Ok(counters)
}

async fn read_warm(fixture: &mut Fixture) -> Result<StepCounters> {
    let parts = (0..WARM_READERS).map(|first| fixture.model.sample(WARM_SAMPLE_INTERVAL, first));
    let parts = parts.collect();
    read_concurrently(fixture, parts).await
}

/// Downloads the whole tree with the CLI. At the same time, each set of files in `parts` is read
/// and verified by its own library client.
async fn read_concurrently(fixture: &Fixture, parts: Vec<Tree>) -> Result<StepCounters> {
    let mut clients = tokio::task::JoinSet::new();
    for part in parts {
        let fs = fixture.client().await?;
        clients.spawn(async move {
            let (mut counters, _) = compare::verify_reads(&fs, &part).await?;
            close(fs, &mut counters).await?;
            anyhow::Ok(counters)
        });
    }
    let mut counters = download(fixture).await?;
    while let Some(result) = clients.join_next().await {
        counters += result??;
    }
    Ok(counters)
}

/// Copies the tree to a local directory with the CLI and verifies the copy.
async fn download(fixture: &Fixture) -> Result<StepCounters> {
    let target = fixture.path("copy");
    let tree = format!("{MOUNT}/{TREE_DIR}");
    let args = [
        "fs",
        "copy-to-local",
        "-r",
        "--threads",
        COPY_THREADS,
        &tree,
        path_str(&target),
    ];
    let mut counters = fixture.arustio(&args).await?.counters();
    let expected = fixture
        .model
        .under(TREE_DIR)
        .with_prefix_replaced(&format!("{TREE_DIR}/"), "");
    counters.bytes = compare::verify_local_dir(&target, &expected).await?.bytes;
    std::fs::remove_dir_all(&target)?;
    Ok(counters)
}

pub(crate) fn path_str(path: &Path) -> &str {
    path.to_str().unwrap_or("<not UTF-8>")
}
