//! The requests of lookups, as `docs/design/lookup.md` predicts them.

use std::fmt::Write as _;
use std::time::Duration;

use arustio_client::object_store::ArustioStore;
use arustio_client::{
    Client, DeleteTarget, ErrorKind, FileSystem as _, ListOptions, MountControl as _, MountRequest,
    Result, StatOptions,
};
use arustio_testkit::s3::S3Operation;
use arustio_testkit::size::test_size;
use arustio_testkit::test_cluster::{TestCluster, p};
use arustio_types::access::Access;
use arustio_types::meta::merge::MAX_LOOKUP_COMPONENTS;
use arustio_types::meta::setting::{PathConf, SyncInterval};
use futures::TryStreamExt as _;
use object_store::{GetOptions, ObjectStore as _};

use crate::client::clients::{FileSystemExt as _, PausingClient, assert_fails};
use crate::client::freshness::{cluster_with, reader, restart};

const DESIGN_PAGE: &str = include_str!("../../../../../docs/design/lookup.md");
const STATES: [&str; 4] = ["fresh", "expired", "unknown", "missing"];
const ROWS: [(Call, &str); 8] = [
    (Call::Stat, "Stat"),
    (Call::Open, "Open"),
    (Call::Read, "Read, or `GetObject`"),
    (Call::ReadAsReader, "Read as a read-only user"),
    (Call::List, "List"),
    (Call::Write, "Write, or `PutObject`"),
    (Call::Delete, "Delete"),
    (
        Call::BatchDelete,
        "Batch delete of one key, or `DeleteObject`",
    ),
];

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Call {
    Stat,
    Open,
    Read,
    ReadAsReader,
    List,
    Write,
    Delete,
    BatchDelete,
}

impl Call {
    async fn run(self, fs: &Client, path: &str) -> Result<()> {
        match self {
            Self::Stat => fs.stat(&p(path), StatOptions::new()).await.map(drop),
            Self::Open => fs.open(path).await.map(drop),
            Self::Read | Self::ReadAsReader => fs.read(path).await.map(drop),
            Self::List => fs
                .list(&p(path), ListOptions::new())
                .try_collect::<Vec<_>>()
                .await
                .map(drop),
            Self::Write => fs.write(path, "new").await,
            Self::Delete => fs.rm(path).await.map(drop),
            Self::BatchDelete => fs
                .delete_files(vec![DeleteTarget::file(p(path))], None)
                .await
                .remove(0)
                .map(drop),
        }
    }
}

/// Returns the store requests since the last call, as the design page writes them.
fn take_requests(cluster: &TestCluster) -> String {
    let stats = cluster.s3.stats().snapshot_and_reset();
    let mut others = stats.total().requests;
    let mut parts = Vec::new();
    for (operation, name) in [
        (S3Operation::GetObject, "GET"),
        (S3Operation::HeadObject, "HEAD"),
        (S3Operation::ListObjectsV2, "LIST"),
        (S3Operation::PutObject, "PUT"),
        (S3Operation::DeleteObject, "DELETE"),
    ] {
        others -= stats.requests(operation);
        match stats.requests(operation) {
            0 => {}
            1 => parts.push(name.to_owned()),
            count => parts.push(format!("{count} {name}")),
        }
    }
    parts.extend((others > 0).then(|| format!("{others} other")));
    if parts.is_empty() {
        "none".to_owned()
    } else {
        parts.join(", ")
    }
}

#[tokio::test]
async fn the_design_page_has_the_store_requests_of_each_call() {
    let mut cluster = TestCluster::bootstrapped(1).await;
    let fs = cluster.client().await;
    let token = cluster.add_user("rob", false, &[]).await;
    // Each row has its own mount, so that the leader sees too few lookups to list their neighbors.
    for (call, _) in ROWS {
        let mount = format!("/{call:?}");
        cluster
            .mount_unprobed(&fs, &mount, &format!("s3://test-bucket{mount}"))
            .await;
        cluster.grant("rob", &mount, Access::Read).await;
        let conf = PathConf {
            sync_interval: Some(SyncInterval::Every(Duration::from_secs(3_600))),
            ..PathConf::default()
        };
        fs.set_conf(&p(&mount), conf, Vec::new()).await.unwrap();
        for state in STATES {
            cluster.put(&format!("{call:?}/{state}/other"), "x");
            fs.metadata(format!("{mount}/{state}/other")).await.unwrap();
            if state != "missing" {
                let suffix = if call == Call::List { "/file" } else { "" };
                cluster.put(&format!("{call:?}/{state}/entry{suffix}"), "x");
            }
        }
        Call::List
            .run(&fs, &format!("{mount}/expired/entry"))
            .await
            .unwrap();
    }
    restart(&mut cluster).await;
    let reader = cluster.connect_as(&token).await;

    let mut table = String::new();
    for (call, label) in ROWS {
        Call::List
            .run(&fs, &format!("/{call:?}/fresh/entry"))
            .await
            .unwrap();
        let client = if call == Call::ReadAsReader {
            &reader
        } else {
            &fs
        };
        take_requests(&cluster);
        write!(table, "| {label} |").unwrap();
        for state in STATES {
            match call.run(client, &format!("/{call:?}/{state}/entry")).await {
                Err(error) if state == "missing" => assert_eq!(error.kind(), ErrorKind::NotFound),
                result => result.unwrap(),
            }
            write!(table, " {} |", take_requests(&cluster)).unwrap();
        }
        table.push('\n');
    }
    assert!(
        DESIGN_PAGE.contains(&table),
        "docs/design/lookup.md does not have this table:\n{table}"
    );
}

#[tokio::test]
async fn unknown_parents_cost_requests_only_for_a_missing_path_or_a_write() {
    let keys = ["a", "b", "c", "d", "e"].map(|top| format!("{top}/dir/file"));
    let (cluster, fs) = cluster_with(&keys).await;
    for (call, path, exists, requests) in [
        (Call::Stat, "a/dir/file", true, "HEAD, LIST"),
        (Call::Stat, "a/dir/file", true, "none"),
        (Call::Open, "b/dir/file", true, "HEAD"),
        (Call::Read, "c/dir/file", true, "GET"),
        (Call::Read, "d/none/file", false, "GET, 2 HEAD, 2 LIST"),
        (Call::Stat, "d/none/other", false, "none"),
        (Call::Read, "d/none/other", false, "HEAD"),
        (Call::Write, "e/dir/new", true, "3 HEAD, 3 LIST, PUT"),
    ] {
        assert_eq!(
            call.run(&fs, &format!("/data/{path}")).await.is_ok(),
            exists
        );
        assert_eq!(take_requests(&cluster), requests, "{call:?} {path}");
    }
}

#[tokio::test]
async fn the_cold_read_of_an_unlisted_file_makes_three_metadata_requests() {
    let (cluster, _) = cluster_with(&[]).await;
    let client = PausingClient::connect(&cluster).await;
    for suffix in [".bin", "/in/unknown/directories"] {
        let mut counts = Vec::new();
        for number in 0..5 {
            cluster.put(&format!("{number}{suffix}"), "x");
            let before = client.requests();
            client
                .fs
                .read(format!("/data/{number}{suffix}"))
                .await
                .unwrap();
            counts.push(client.requests() - before);
        }
        // The client also opens and renews its session.
        assert_eq!(counts.iter().min(), Some(&3), "{suffix}: {counts:?}");
    }
}

#[tokio::test]
async fn a_lookup_by_key_reports_what_is_in_the_way_to_writers_and_readers() {
    let (cluster, writer) = cluster_with(&[]).await;
    for (user, fs) in [("writer", &writer), ("reader", &reader(&cluster).await)] {
        let deep = format!("{}file", "d/".repeat(MAX_LOOKUP_COMPONENTS));
        for key in ["a/file", "b/dir/file", &deep] {
            cluster.put(&format!("{user}/{key}"), "x");
        }
        assert_fails(
            fs.read(format!("/data/{user}/a/file/below")).await,
            ErrorKind::NotADirectory,
        );
        assert_fails(
            fs.read(format!("/data/{user}/b/dir")).await,
            ErrorKind::IsADirectory,
        );
        let file = fs.open(format!("/data/{user}/{deep}")).await.unwrap();
        assert_eq!(file.status().freshness.unwrap().read_only, user == "reader");
        assert_eq!(file.read_at(0, 1).await.unwrap(), "x");
    }
}

#[tokio::test]
async fn a_cold_epoch_costs_at_most_half_as_much_again_as_in_the_store() {
    const FILES: u64 = 100;
    let ways = ["reader", "object_store", "read", "open", "read_many"];
    for way in ways.into_iter().take(test_size(2, ways.len())) {
        let keys: Vec<_> = (0..FILES)
            .map(|n| format!("set/{}/{}", n % 5, n * 37 % FILES))
            .collect();
        let (cluster, mut fs) = cluster_with(&keys).await;
        if way == "reader" {
            fs = reader(&cluster).await;
        }
        let store = ArustioStore::new(fs.clone(), "/data").unwrap();
        for key in &keys {
            let path = format!("/data/{key}");
            let data: Vec<u8> = match way {
                "open" => fs
                    .open(path)
                    .await
                    .unwrap()
                    .read_at(0, 1)
                    .await
                    .unwrap()
                    .into(),
                "read_many" => fs.read_many([path]).await.remove(0).unwrap(),
                "object_store" => {
                    let object = store
                        .get_opts(&key.as_str().into(), GetOptions::default())
                        .await;
                    object.unwrap().bytes().await.unwrap().into()
                }
                _ => fs.read(path).await.unwrap(),
            };
            assert_eq!(data, b"x");
        }
        let stats = cluster.s3.stats().snapshot();
        let lists = stats.requests(S3Operation::ListObjectsV2);
        let price = (stats.total().requests - lists) as f64 + 12.5 * lists as f64;
        assert!(price <= 1.5 * FILES as f64, "{way}: {price}");
    }
}

#[tokio::test]
async fn a_read_finds_an_object_that_is_newer_than_a_fresh_listing() {
    let (cluster, writer) = cluster_with(&[]).await;
    for (user, fs) in [("writer", &writer), ("reader", &reader(&cluster).await)] {
        for (suffix, data) in [
            (".txt", "x"),
            (".done", ""),
            ("/dir/file", "x"),
            ("2/dir/_SUCCESS", ""),
        ] {
            fs.names("/data").await;
            cluster.put(&format!("{user}{suffix}"), data);
            let path = format!("/data/{user}{suffix}");
            assert_eq!(fs.read_to_string(path).await.unwrap(), data);
        }
    }
}

#[tokio::test]
async fn a_read_finds_a_local_file_that_is_newer_than_a_fresh_listing() {
    let (_cluster, fs) = cluster_with(&[]).await;
    let store = tempfile::tempdir().unwrap();
    let uri = format!("file://{}", store.path().display());
    fs.mount(MountRequest::new(p("/local"), uri)).await.unwrap();
    for name in ["file", "new/dir/file"] {
        fs.names("/local").await;
        let file = store.path().join(name);
        std::fs::create_dir_all(file.parent().unwrap()).unwrap();
        std::fs::write(file, "x").unwrap();
        let text = fs.read_to_string(format!("/local/{name}")).await;
        assert_eq!(text.unwrap(), "x");
    }
}
