//! Verifies files against the model, byte for byte: through clients, in the bucket, and in a local
//! directory.

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;

use anyhow::{Context as _, Result, ensure};
use arustio_client::{Client, FileSystem as _, FsPath, ListOptions, OpenOptions, ReadStats};
use futures::{StreamExt as _, TryStreamExt as _, future, stream};
use object_store::path::Path as Key;
use object_store::{ObjectMeta, ObjectStore, ObjectStoreExt as _};

use super::fixture::{Fixture, MOUNT, PREFIX, close};
use super::table::StepCounters;
use super::tree::{FileDigest, FileHasher, Tree};

/// Number of files that one client reads concurrently.
const READ_CONCURRENCY: usize = 16;
/// The final check reads only every `SAMPLE_INTERVAL`-th file through a client, because earlier
/// steps have already read all files.
const SAMPLE_INTERVAL: usize = 3;

/// Checks that the namespace and the bucket contain exactly the files that the test expects.
/// Compares every byte in the bucket, and a sample of the files through a client.
pub(crate) async fn verify_all(fixture: &mut Fixture) -> Result<StepCounters> {
    let fs = fixture.client().await?;
    verify_listing(&fs, &fixture.model).await?;
    let mut counters = StepCounters::default();
    counters += verify_reads(&fs, &fixture.model.sample(SAMPLE_INTERVAL, 0))
        .await?
        .0;
    close(fs, &mut counters).await?;
    counters += verify_bucket(fixture, "").await?;
    Ok(counters)
}

/// Checks that the paths and sizes listed under the mount match the model.
pub(crate) async fn verify_listing(fs: &Client, model: &Tree) -> Result<()> {
    let found = list(fs, model).await?.0;
    model.check(&found, "the listing of the mount")
}

/// Lists the mount recursively and returns its files and directories. A file gets its expected
/// digest from `model` if the sizes match, and a placeholder digest otherwise.
async fn list(fs: &Client, model: &Tree) -> Result<(Tree, BTreeSet<String>)> {
    let options = ListOptions::new().recursive(true);
    let mount = FsPath::new(MOUNT)?;
    let mut files = Tree::default();
    let mut directories = BTreeSet::new();
    let mut entries = fs.list(&mount, options);
    while let Some(entry) = entries.try_next().await? {
        let path = entry.path.relative_to(&mount).unwrap_or_default();
        if entry.is_dir() {
            directories.insert(path.to_owned());
            continue;
        }
        // A listing provides only the size, not the contents.
        let known = model.get(path).filter(|digest| digest.size == entry.size);
        files.put(
            path,
            known.unwrap_or_else(|| FileDigest::of(b"another size")),
        );
    }
    Ok((files, directories))
}

/// Reads every file of `tree` through `fs` and checks its digest.
pub(crate) async fn verify_reads(fs: &Client, tree: &Tree) -> Result<(StepCounters, ReadStats)> {
    let files: Vec<(String, FileDigest)> = tree
        .iter()
        .map(|(path, digest)| (path.to_owned(), digest))
        .collect();
    let reads = files
        .into_iter()
        .map(|(path, digest)| verify_file(fs.clone(), path, digest));
    let mut reads = stream::iter(reads).buffer_unordered(READ_CONCURRENCY);
    let mut counters = StepCounters::default();
    let mut total = ReadStats::default();
    while let Some((bytes, stats)) = reads.try_next().await? {
        counters.operations += 1;
        counters.bytes += bytes;
        total.cache_bytes += stats.cache_bytes;
        total.ufs_bytes += stats.ufs_bytes;
        total.ufs_requests += stats.ufs_requests;
        total.corrupt_blocks += stats.corrupt_blocks;
    }
    ensure!(
        total.corrupt_blocks == 0,
        "{} blocks did not match their checksums",
        total.corrupt_blocks
    );
    Ok((counters, total))
}

/// Reads a file and checks it against `expected`. Returns its size and the read statistics.
pub(crate) async fn verify_file(
    fs: Client,
    path: String,
    expected: FileDigest,
) -> Result<(u64, ReadStats)> {
    let full_path = FsPath::new(&format!("{MOUNT}/{path}"))?;
    let reader = fs.open_with(&full_path, OpenOptions::default()).await?;
    let mut hasher = FileHasher::default();
    let mut chunks = reader.stream(0..u64::MAX);
    while let Some(chunk) = chunks.try_next().await? {
        hasher.update(&chunk);
    }
    ensure!(
        hasher.finish() == expected,
        "{full_path} has unexpected contents"
    );
    Ok((expected.size, reader.stats()))
}

/// Checks that the bucket contains exactly the expected files under `dir`, byte for byte. An empty
/// `dir` checks the whole mount.
pub(crate) async fn verify_bucket(fixture: &Fixture, dir: &str) -> Result<StepCounters> {
    let (prefix, model) = match dir {
        "" => (PREFIX.to_owned(), fixture.model.clone()),
        _ => (format!("{PREFIX}/{dir}"), fixture.model.under(dir)),
    };
    let mut counters = StepCounters::default();
    let fs = fixture.client().await?;
    let (_, directories) = list(&fs, &fixture.model).await?;
    close(fs, &mut counters).await?;
    let store = Arc::new(fixture.bucket()?);
    let objects = store.list(Some(&Key::from(prefix.as_str())));
    let objects = objects.try_filter(|meta| future::ready(!is_dir_marker(meta, &directories)));
    let get = |meta: ObjectMeta| {
        let store = Arc::clone(&store);
        async move {
            let bytes = store.get(&meta.location).await?.bytes().await?;
            Ok::<_, object_store::Error>((meta.location, FileDigest::of(&bytes)))
        }
    };
    let mut objects = objects
        .map_ok(get)
        .try_buffer_unordered(READ_CONCURRENCY)
        .boxed();
    let mut found = Tree::default();
    while let Some((key, digest)) = objects.try_next().await.context("cannot read the bucket")? {
        found.put(path_of(&key), digest);
    }
    model.check(&found, "the bucket")?;
    counters += counters_for(&found);
    Ok(counters)
}

/// Returns the path, relative to the mount, that corresponds to an object key.
fn path_of(key: &Key) -> &str {
    let path = key.as_ref().strip_prefix(PREFIX).unwrap_or_default();
    path.trim_start_matches('/')
}

/// Returns whether the object is a directory marker: an empty object that represents one of
/// `directories`. A marker's key ends in a slash, but `object_store` strips that.
fn is_dir_marker(meta: &ObjectMeta, directories: &BTreeSet<String>) -> bool {
    let path = path_of(&meta.location);
    meta.size == 0 && (path.is_empty() || directories.contains(path))
}

/// Checks that the local directory `root` contains exactly the files in `expected`.
pub(crate) async fn verify_local_dir(root: &Path, expected: &Tree) -> Result<StepCounters> {
    let owned = root.to_owned();
    let found = tokio::task::spawn_blocking(move || Tree::from_dir(&owned)).await??;
    expected.check(&found, &root.display().to_string())?;
    Ok(counters_for(&found))
}

fn counters_for(tree: &Tree) -> StepCounters {
    StepCounters {
        operations: tree.len() as u64,
        bytes: tree.bytes(),
        retries: 0,
    }
}
