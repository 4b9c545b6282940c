//! Counts the store requests of each operation and compares them with the table in
//! `docs/reference/performance.md`.
//!
//! Stores charge per request, and commands wait for each one, so adding a request must be a
//! deliberate decision.

use std::fmt::Write as _;
use std::time::{Duration, Instant};

use arustio_client::types::meta::setting::{PathConf, SyncInterval};
use arustio_client::{Client, FileSystem as _, MountControl as _, StatOptions, UsageOptions};
use arustio_testkit::test_cluster::{TestCluster, p};

use crate::client::clients::FileSystemExt as _;

const MIB: usize = 1 << 20;
/// How long a rename collects the deletes of one batch.
const DELETE_BATCH_DELAY_SECONDS: u64 = 5;
/// A small batch checks each key with its own request.
const MAX_REQUESTS_PER_SPLIT: u64 = 40;
const PERFORMANCE_DOC: &str = include_str!("../../../../../docs/reference/performance.md");
const TABLE_HEADER: &str = "| Operation | Store requests |\n|---|---|\n";

/// The measured request counts, as a Markdown table.
struct Table<'a> {
    cluster: &'a TestCluster,
    rows: String,
}

impl Table<'_> {
    /// Appends a row for `operation` with the store requests made since the previous row.
    fn add_row(&mut self, operation: &str) {
        let requests = self.cluster.s3.stats().snapshot_and_reset();
        let requests = requests
            .operations
            .iter()
            .filter(|(_, stats)| stats.requests > 0);
        let requests =
            requests.map(|(operation, stats)| format!("{} {}", stats.requests, operation.name()));
        let mut requests = requests.collect::<Vec<_>>().join(", ");
        if requests.is_empty() {
            requests.push_str("none");
        }
        writeln!(self.rows, "| {operation} | {requests} |").unwrap();
    }

    /// Appends the row of a rename that took `elapsed`. A slow one splits its batches of deletes, so
    /// it may exceed the documented total by the requests of one batch for each delay.
    fn add_rename_row(&mut self, operation: &str, elapsed: Duration) {
        let splits = elapsed.as_secs() / DELETE_BATCH_DELAY_SECONDS;
        if splits == 0 {
            return self.add_row(operation);
        }
        let row = PERFORMANCE_DOC.lines().find(|it| it.contains(operation));
        let row = row.unwrap();
        let documented: u64 = row.split(' ').filter_map(|it| it.parse::<u64>().ok()).sum();
        let stats = self.cluster.s3.stats().snapshot_and_reset();
        let total: u64 = stats.operations.values().map(|it| it.requests).sum();
        let allowed = documented..=documented + splits * MAX_REQUESTS_PER_SPLIT;
        assert!(allowed.contains(&total), "{total} requests in {elapsed:?}");
        writeln!(self.rows, "{row}").unwrap();
    }
}

async fn stat(fs: &Client, path: &str) {
    fs.stat(&p(path), StatOptions::default()).await.unwrap();
}

#[tokio::test]
async fn only_a_recursive_delete_removes_a_new_directory_that_hides_a_file() {
    let (cluster, fs) = TestCluster::mounted().await;
    let hourly_sync = PathConf {
        sync_interval: Some(SyncInterval::Every(Duration::from_secs(3600))),
        ..PathConf::default()
    };
    fs.set_conf(&p("/data"), hourly_sync, vec![]).await.unwrap();
    for name in ["single", "tree"] {
        fs.write_new(&format!("/data/{name}"), "x").await.unwrap();
        cluster.put(&format!("{name}/child"), "x");
    }
    fs.rm("/data/single").await.unwrap();
    fs.rm_r("/data/tree").await.unwrap();
    assert_eq!(cluster.keys(), ["single/child", "tree"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn store_requests_per_operation_match_the_documentation() {
    let (cluster, fs) = TestCluster::mounted().await;
    cluster.put("seen/small", vec![1; MIB]);
    cluster.put("seen/large", vec![1; 20 * MIB]);
    for number in 0..1_000 {
        cluster.put(&format!("many/{number:04}"), "x");
        cluster.put(&format!("tree/{:03}/{number:04}", number % 500), "x");
    }
    cluster.s3.stats().reset();
    let mut table = Table {
        cluster: &cluster,
        rows: TABLE_HEADER.to_owned(),
    };

    stat(&fs, "/data/seen/small").await;
    table.add_row("Stat a file, metadata not cached");
    stat(&fs, "/data/seen/small").await;
    table.add_row("Stat it again");
    fs.read_to_string("/data/seen/small").await.unwrap();
    table.add_row("Open and read an uncached 1 MiB file");
    fs.read_to_string("/data/seen/small").await.unwrap();
    table.add_row("Open and read it again");
    stat(&fs, "/data/seen/large").await;
    cluster.s3.stats().reset();
    fs.read_to_string("/data/seen/large").await.unwrap();
    table.add_row("Open and read an uncached 20 MiB file");
    assert_eq!(fs.names("/data/many").await.len(), 1_000);
    table.add_row("List 1,000 entries, metadata not cached");
    fs.names("/data/many").await;
    table.add_row("List them again");
    let usage = fs.usage(&p("/data/tree"), UsageOptions::default()).await;
    assert_eq!(usage.unwrap().files, 1_000);
    table.add_row("Count 1,000 files in 500 directories, metadata not cached");

    fs.create_dir_all("/data/new").await.unwrap();
    table.add_row("Create a directory");
    fs.write_new("/data/new/file", "one").await.unwrap();
    table.add_row("Create a file of up to 8 MiB");
    fs.write_new("/data/new/large", &"x".repeat(20 * MIB))
        .await
        .unwrap();
    table.add_row("Create a 20 MiB file");
    fs.overwrite("/data/new/file", "two").await.unwrap();
    table.add_row("Overwrite a file");
    fs.mv("/data/new/file", "/data/new/moved").await.unwrap();
    table.add_row("Rename a file");
    let started = Instant::now();
    fs.mv("/data/many", "/data/more").await.unwrap();
    table.add_rename_row("Rename a directory with 1,000 files", started.elapsed());
    fs.rm("/data/new/moved").await.unwrap();
    table.add_row("Delete a file");
    fs.rm_r("/data/more").await.unwrap();
    table.add_row("Delete a directory with 1,000 files");

    let rows = table.rows;
    assert!(
        PERFORMANCE_DOC.contains(&rows),
        "docs/reference/performance.md does not have this table:\n{rows}"
    );
}
