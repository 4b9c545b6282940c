//! Changes the namespace, through Arustio and directly in the store, and checks that both stay
//! consistent.

use anyhow::{Context as _, Result, ensure};
use object_store::ObjectStoreExt as _;
use object_store::path::Path as Key;

use super::compare;
use super::files::{TREE_DIR, path_str};
use super::fixture::{Fixture, MOUNT, PREFIX, close, eventually};
use super::table::StepCounters;
use super::tree::{FileDigest, MIN_FILES_PER_DIR, Tree};

/// Number of files that an external writer overwrites. It deletes and adds the same number.
const EXTERNAL_CHANGES: usize = MIN_FILES_PER_DIR / 3;

pub(crate) async fn run_steps(fixture: &mut Fixture) -> Result<()> {
    fixture
        .step(
            "modify the bucket directly, then sync",
            sync_external_changes,
        )
        .await?;
    fixture
        .step("rename a file and two directories", rename)
        .await?;
    fixture
        .step("remove a file and a directory", remove)
        .await?;
    fixture
        .step("copy between the mounts", copy_between_mounts)
        .await
}

/// Returns the uploaded tree's top-level directories that have at least `MIN_FILES_PER_DIR` files,
/// largest first, each with its files.
fn large_dirs(fixture: &Fixture) -> Vec<(String, Tree)> {
    let names = fixture
        .sources
        .dirs
        .iter()
        .filter_map(|dir| dir.file_name());
    let names = names.map(|name| format!("{TREE_DIR}/{}", name.to_string_lossy()));
    let subtrees = names.map(|name| (fixture.model.under(&name), name));
    let subtrees = subtrees.filter(|(subtree, _)| subtree.len() >= MIN_FILES_PER_DIR);
    let mut subtrees: Vec<_> = subtrees.map(|(subtree, name)| (name, subtree)).collect();
    subtrees.sort_by_key(|(_, subtree)| std::cmp::Reverse(subtree.len()));
    subtrees
}

/// Ranks the uploaded directories by file count, and returns the path and files of the one at
/// `rank` (0 is the largest). Directories that earlier test steps moved or deleted are not ranked.
pub(crate) fn nth_largest_dir(fixture: &Fixture, rank: usize) -> Result<(String, Tree)> {
    large_dirs(fixture)
        .into_iter()
        .nth(rank)
        .context("the tree has too few directories with enough files")
}

async fn sync_external_changes(fixture: &mut Fixture) -> Result<StepCounters> {
    let (dir, subtree) = nth_largest_dir(fixture, 0)?;
    let bucket = fixture.bucket()?;
    let fs = fixture.client().await?;
    let key = |path: &str| Key::from(format!("{PREFIX}/{path}"));
    // Cache the old metadata and data first. Readers must not see them after the sync.
    compare::verify_reads(&fs, &subtree).await?;
    let mut paths = subtree.iter().map(|(path, _)| path);
    for path in paths.by_ref().take(EXTERNAL_CHANGES) {
        let content = format!("an external writer wrote this to {path}");
        bucket.put(&key(path), content.clone().into()).await?;
        fixture.model.put(path, FileDigest::of(content.as_bytes()));
    }
    for path in paths.take(EXTERNAL_CHANGES) {
        bucket.delete(&key(path)).await?;
        fixture.model.remove(path);
    }
    for number in 0..EXTERNAL_CHANGES {
        let path = format!("{dir}/from/outside/{number}");
        bucket.put(&key(&path), path.clone().into()).await?;
        fixture.model.put(&path, FileDigest::of(path.as_bytes()));
    }
    let output = fixture
        .arustio(&["fs", "sync", "-r", &format!("{MOUNT}/{dir}")])
        .await?;
    // A directory that lost all its files counts as one removed entry.
    for (field, min_count) in [
        ("changed", EXTERNAL_CHANGES),
        ("removed", 1),
        ("added", EXTERNAL_CHANGES),
    ] {
        let count = output.number(field)?;
        ensure!(
            count >= min_count as u64,
            "`fs sync` reported only {count} {field}: {}",
            output.summary
        );
    }
    let mut counters = compare::verify_reads(&fs, &fixture.model.under(&dir))
        .await?
        .0;
    compare::verify_listing(&fs, &fixture.model).await?;
    counters.retries += output.retries;
    counters.operations += 3 * EXTERNAL_CHANGES as u64;
    close(fs, &mut counters).await?;
    Ok(counters)
}

async fn rename(fixture: &mut Fixture) -> Result<StepCounters> {
    let (first, files) = nth_largest_dir(fixture, 1)?;
    let (second, _) = nth_largest_dir(fixture, 2)?;
    let mut counters = StepCounters::default();
    let file = files
        .iter()
        .next()
        .context("the directory has no files")?
        .0
        .to_owned();
    let moved = format!("{file}.renamed");
    counters += mv(fixture, &file, &moved).await?;
    let digest = fixture
        .model
        .remove(&file)
        .context("the file is not in the model")?;
    fixture.model.put(&moved, digest);
    for (from, to) in [(first, "moved/one"), (second, "moved/two")] {
        let parent = format!("{MOUNT}/moved");
        counters += fixture
            .arustio(&["fs", "mkdir", "-p", &parent])
            .await?
            .counters();
        counters += mv(fixture, &from, to).await?;
        let files = fixture.model.take(&from).with_prefix_replaced(&from, to);
        counters.operations += files.len() as u64;
        fixture.model.extend(files);
    }
    counters += wait_and_verify(fixture, "moved").await?;
    Ok(counters)
}

async fn mv(fixture: &Fixture, from: &str, to: &str) -> Result<StepCounters> {
    let from = format!("{MOUNT}/{from}");
    let to = format!("{MOUNT}/{to}");
    Ok(fixture
        .arustio(&["fs", "mv", "--wait", &from, &to])
        .await?
        .counters())
}

async fn remove(fixture: &mut Fixture) -> Result<StepCounters> {
    let (dir, _) = nth_largest_dir(fixture, 1)?;
    let (other, files) = nth_largest_dir(fixture, 2)?;
    let file = files
        .iter()
        .next()
        .context("the directory has no files")?
        .0
        .to_owned();
    let name = format!("{MOUNT}/{dir}");
    let mut counters = fixture
        .arustio(&["fs", "rm", "-r", &name])
        .await?
        .counters();
    counters.operations += fixture.model.take(&dir).len() as u64;
    let name = format!("{MOUNT}/{file}");
    counters += fixture.arustio(&["fs", "rm", &name]).await?.counters();
    fixture.model.remove(&file);
    let stat = fixture.arustio(&["fs", "stat", &name]).await;
    ensure!(stat.is_err(), "{name} still exists");
    counters += wait_and_verify(fixture, &other).await?;
    Ok(counters)
}

/// Waits until all intents and effects have finished, and then verifies the listing of the whole
/// mount. Also verifies the contents of the files under `dir`, both through a client and directly
/// in the bucket.
async fn wait_and_verify(fixture: &Fixture, dir: &str) -> Result<StepCounters> {
    eventually("operations are still pending", async || {
        let output = fixture.arustio(&["fs", "pending"]).await?;
        ensure!(output.summary.is_null(), "{}", output.summary);
        Ok(())
    })
    .await?;
    let fs = fixture.client().await?;
    compare::verify_listing(&fs, &fixture.model).await?;
    let subtree = fixture.model.under(dir);
    let mut counters = compare::verify_reads(&fs, &subtree).await?.0;
    close(fs, &mut counters).await?;
    counters += compare::verify_bucket(fixture, dir).await?;
    Ok(counters)
}

/// Copies a directory from the bucket to the local mount, and checks that a file written there
/// externally is visible after a sync.
async fn copy_between_mounts(fixture: &mut Fixture) -> Result<StepCounters> {
    let (dir, subtree) = nth_largest_dir(fixture, 1)?;
    let from = format!("{MOUNT}/{dir}");
    let mut counters = fixture
        .arustio(&["fs", "cp", "-r", &from, "/local/copy"])
        .await?
        .counters();
    let local = fixture.path("local");
    let expected = subtree.with_prefix_replaced(&format!("{dir}/"), "");
    counters += compare::verify_local_dir(&local.join("copy"), &expected).await?;
    std::fs::write(local.join("copy").join("from-outside"), "hello")?;
    counters += fixture
        .arustio(&["fs", "sync", "/local/copy"])
        .await?
        .counters();
    let downloaded = fixture.path("from-outside");
    let args = [
        "fs",
        "copy-to-local",
        "/local/copy/from-outside",
        path_str(&downloaded),
    ];
    counters += fixture.arustio(&args).await?.counters();
    let read = std::fs::read(&downloaded)?;
    ensure!(
        read == b"hello",
        "the externally written file has unexpected contents"
    );
    counters += fixture
        .arustio(&["fs", "rm", "-r", "/local/copy"])
        .await?
        .counters();
    // No file may remain, but a directory that was synced may.
    let copy = local.join("copy");
    if copy.exists() {
        compare::verify_local_dir(&copy, &Tree::default()).await?;
    }
    Ok(counters)
}
