//! The client's one-call methods, its builder, and its errors for incorrect use.

use arustio_client::{
    AttributeChange, Builder, Bytes, CacheControl as _, Client, ErrorKind, FileSystem as _,
    ListOptions, LoadOptions, MountControl as _, RecoveryControl as _, Result,
};
use arustio_testkit::test_cluster::{TestCluster, p, with_timeout};
use futures::TryStreamExt as _;
use tokio::runtime::Runtime;

use crate::client::clients::{FileSystemExt as _, PausingClient, assert_fails, multipart_content};

#[tokio::test]
async fn written_files_are_read_back_through_any_path_type() {
    let (cluster, fs) = TestCluster::mounted().await;
    for contents in [multipart_content(), "short".to_owned(), String::new()] {
        fs.write("/data/f", &contents).await.unwrap();
        assert!(cluster.object("f").unwrap() == contents);
        assert!(fs.read(p("/data/f")).await.unwrap() == contents.as_bytes());
        let path = String::from("/data/f");
        assert!(fs.read_to_string(&path).await.unwrap() == contents);
        assert_eq!(fs.metadata(path).await.unwrap().size, contents.len() as u64);
    }
    fs.write("/data/f", [b'a', 0xff]).await.unwrap();
    let error = assert_fails(
        fs.read_to_string("/data/f").await,
        ErrorKind::InvalidArgument,
    );
    assert!(error.message().contains("at byte 1"), "{error}");
    assert_fails(fs.read("data/f").await, ErrorKind::InvalidPath);
    assert_fails(fs.read("/data").await, ErrorKind::IsADirectory);
    assert_fails(fs.write("/data/d/f", "x").await, ErrorKind::NotFound);
}

#[tokio::test]
async fn directories_are_created_listed_and_removed_as_in_tokio() {
    let (_cluster, fs) = TestCluster::mounted().await;
    assert_fails(fs.create_dir("/data/a/b").await, ErrorKind::NotFound);
    fs.create_dir_all("/data/a/b").await.unwrap();
    fs.create_dir_all("/data/a/b").await.unwrap();
    assert_fails(fs.create_dir("/data/a/b").await, ErrorKind::AlreadyExists);
    fs.write("/data/a/f", "x").await.unwrap();
    assert_fails(
        fs.create_dir_all("/data/a/f").await,
        ErrorKind::AlreadyExists,
    );
    assert!(!fs.exists("/data/a/f/below").await.unwrap());

    let mut entries = fs.read_dir("/data/a").await.unwrap();
    for expected in [Some(p("/data/a/b")), Some(p("/data/a/f")), None, None] {
        let entry = entries.next_entry().await.unwrap();
        assert_eq!(entry.map(|entry| entry.path), expected);
    }
    assert_fails(fs.read_dir("/data/a/f").await, ErrorKind::NotADirectory);
    assert_fails(fs.read_dir("/data/none").await, ErrorKind::NotFound);

    assert_fails(fs.remove_file("/data/a/b").await, ErrorKind::IsADirectory);
    assert_fails(fs.remove_dir("/data/a/f").await, ErrorKind::NotADirectory);
    assert_fails(
        fs.remove_dir_all("/data/a/f").await,
        ErrorKind::NotADirectory,
    );
    assert_fails(fs.remove_dir("/data/a").await, ErrorKind::NotEmpty);
    fs.remove_dir("/data/a/b").await.unwrap();
    assert_eq!(fs.names("/data/a").await, ["f"]);
    fs.remove_dir_all("/data/a").await.unwrap();
    assert_fails(fs.remove_dir_all("/data/a").await, ErrorKind::NotFound);
}

#[tokio::test]
async fn a_directory_outlives_the_removal_or_rename_of_its_last_file() {
    let (cluster, fs) = TestCluster::mounted().await;
    cluster.put("a/f", "x");
    cluster.put("b/f", "x");
    fs.remove_file("/data/a/f").await.unwrap();
    fs.rename("/data/b/f", "/data/f").await.unwrap();
    fs.sync_all("/data").await;
    assert_eq!(fs.names("/data").await, ["a", "b", "f"]);
}

#[tokio::test]
async fn copy_and_rename_replace_the_destination() {
    let (cluster, fs) = TestCluster::mounted().await;
    for name in ["source", "copy", "renamed"] {
        fs.write(format!("/data/{name}"), name).await.unwrap();
    }
    let private = AttributeChange {
        mode: Some(0o600),
        ..AttributeChange::default()
    };
    fs.set_attributes(&p("/data/source"), private)
        .await
        .unwrap();
    assert_eq!(fs.copy("/data/source", "/data/copy").await.unwrap(), 6);
    fs.rename("/data/copy", "/data/renamed").await.unwrap();
    assert_eq!(cluster.keys(), ["renamed", "source"]);
    assert_eq!(cluster.object("renamed").unwrap(), "source");
    assert_eq!(fs.metadata("/data/renamed").await.unwrap().mode, 0o600);
    assert_fails(fs.copy("/data", "/data/x").await, ErrorKind::IsADirectory);
}

#[tokio::test]
async fn links_are_copied_and_removed_without_being_followed() {
    let (cluster, fs) = TestCluster::mounted().await;
    fs.write_new("/data/d/f", "x").await.unwrap();
    fs.symlink("d", "/data/link").await.unwrap();
    assert_fails(
        fs.symlink("e", "/data/link").await,
        ErrorKind::AlreadyExists,
    );
    // A listing does not show that an object is a link.
    let (_server, fresh) = cluster.fresh_namespace().await;
    fresh.names("/data").await;
    assert_eq!(fresh.read_link("/data/link").await.unwrap(), "d");
    fs.copy("/data/link", "/data/copy").await.unwrap();
    assert_eq!(fs.read_link("/data/copy").await.unwrap(), "d");
    fs.remove_file("/data/link").await.unwrap();
    fs.remove_dir_all("/data/copy").await.unwrap();
    assert_eq!(fs.names("/data").await, ["d"]);
    assert_eq!(fs.names("/data/d").await, ["f"]);
}

/// Runs `remove` on `/data/x` repeatedly, and calls `replace` before a later metadata request each
/// time. The replacement must survive, and `remove` must fail with `expected`.
async fn check_removal_race(
    create: impl AsyncFn(&Client) -> Result<()>,
    remove: impl AsyncFn(&Client) -> Result<()>,
    replace: impl AsyncFn(&Client) -> Result<()>,
    expected: ErrorKind,
) {
    let (cluster, fs) = TestCluster::mounted().await;
    for rpcs in 0.. {
        create(&fs).await.unwrap();
        let client = PausingClient::connect(&cluster).await;
        client.pause_after(rpcs);
        let mut removal = Box::pin(remove(&client.fs));
        tokio::select! {
            removed = &mut removal => {
                removed.unwrap();
                assert!(rpcs > 1, "no replacement happened after the check of the kind");
                return;
            }
            () = client.paused() => {}
        }
        fs.rm("/data/x").await.unwrap();
        replace(&fs).await.unwrap();
        client.resume();
        assert_fails(removal.await, expected);
        assert_eq!(fs.rm("/data/x").await.unwrap(), 1, "after {rpcs} requests");
    }
}

#[tokio::test]
async fn remove_file_spares_a_directory_that_concurrently_replaces_the_file() {
    let race = check_removal_race(
        async |fs| fs.write("/data/x", "x").await,
        async |fs| fs.remove_file("/data/x").await,
        async |fs| fs.create_dir("/data/x").await,
        ErrorKind::IsADirectory,
    );
    Box::pin(race).await;
}

#[tokio::test]
async fn remove_dir_spares_a_file_that_concurrently_replaces_the_directory() {
    let race = check_removal_race(
        async |fs| fs.create_dir("/data/x").await,
        async |fs| fs.remove_dir("/data/x").await,
        async |fs| fs.write("/data/x", "x").await,
        ErrorKind::NotADirectory,
    );
    Box::pin(race).await;
}

#[tokio::test]
async fn config_keeps_the_addresses_that_were_set_before_it() {
    let cluster = TestCluster::start().await;
    let mut config = cluster.client_config();
    let addresses = std::mem::replace(&mut config.addresses, vec!["wrong".to_owned()]);
    let builder = Builder::isolated().addresses(addresses).config(config);
    builder.connect().await.unwrap();
}

#[tokio::test]
async fn a_wrong_address_fails_with_advice() {
    let error = arustio_client::connect("http://localhost").await;
    let error = assert_fails(error, ErrorKind::InvalidArgument);
    assert!(error.message().contains("use host:port"), "{error}");
    // Port 1 is reserved, so no test server listens on it.
    let error = arustio_client::connect("127.0.0.1:1").await;
    let error = assert_fails(error, ErrorKind::Unavailable);
    for part in ["127.0.0.1:1", "Check the address", "arustio-server"] {
        assert!(error.message().contains(part), "{error}");
    }
}

#[tokio::test]
async fn rename_does_not_replace_an_empty_directory() {
    let (_cluster, fs) = TestCluster::mounted().await;
    fs.create_dir_all("/data/from/child").await.unwrap();
    fs.create_dir("/data/to").await.unwrap();
    let rejected = fs.rename("/data/from", "/data/to").await;
    assert_fails(rejected, ErrorKind::AlreadyExists);
    fs.remove_dir("/data/to").await.unwrap();
    fs.rename("/data/from", "/data/to").await.unwrap();
    assert_eq!(fs.names("/data/to").await, ["child"]);
}

#[tokio::test]
async fn errors_name_the_remedy_in_the_library() {
    let (_cluster, fs) = TestCluster::mounted().await;
    fs.create_dir_all("/data/d/e").await.unwrap();
    for (result, remedy) in [
        (fs.remove_dir("/data/d").await, "`remove_dir_all`"),
        (fs.create_dir("/data/d").await, "`create_dir_all`"),
        (fs.write("/data/missing/f", "x").await, "`create_dir_all`"),
    ] {
        let error = result.unwrap_err();
        assert!(error.message().contains(remedy), "{error}");
    }
}

#[tokio::test]
async fn every_kind_of_call_after_close_fails_with_advice() {
    let (cluster, fs) = TestCluster::mounted().await;
    fs.write("/data/f", "x").await.unwrap();
    let reader = fs.open("/data/f").await.unwrap();
    let mut writer = fs.create("/data/g").await.unwrap();
    let uncommitted = fs.create("/data/h").await.unwrap();
    fs.clone().close().await.unwrap();

    let error = assert_fails(fs.read("/data/f").await, ErrorKind::Closed);
    assert!(error.message().contains("connect a new one"), "{error}");
    let data = p("/data");
    let mut listing = fs.list(&data, ListOptions::new());
    let mut load = fs.load(vec![data.clone()], LoadOptions::new());
    let results = [
        fs.write("/data/f", "y").await,
        fs.exists("/data/f").await.map(drop),
        fs.remove_file("/data/f").await,
        listing.try_next().await.map(drop),
        fs.mounts().await.map(drop),
        fs.free(&data).await.map(drop),
        load.try_next().await.map(drop),
        fs.pending().await.map(drop),
        reader.read_at(0, 1).await.map(drop),
        reader.stream(0..1).try_next().await.map(drop),
        writer.write(Bytes::from("late")).await,
        uncommitted.commit().await.map(drop),
    ];
    for (index, result) in results.into_iter().enumerate() {
        let kind = result.map_err(|error| error.kind());
        assert_eq!(kind, Err(ErrorKind::Closed), "call {index}");
    }
    fs.close().await.unwrap();
    assert_eq!(cluster.keys(), ["f"]);
}

#[test]
fn calls_fail_with_advice_after_a_borrowed_runtime_is_dropped() {
    let runtime = Runtime::new().unwrap();
    let (cluster, _) = runtime.block_on(TestCluster::mounted());
    let short_lived = Runtime::new().unwrap();
    let (fs, reader, writer) = short_lived.block_on(async {
        let builder = Builder::isolated().config(cluster.client_config());
        let builder = builder.runtime(short_lived.handle().clone());
        let fs = builder.connect().await.unwrap();
        fs.write("/data/f", "x").await.unwrap();
        let reader = fs.open("/data/f").await.unwrap();
        let writer = fs.create("/data/g").await.unwrap();
        (fs, reader, writer)
    });
    drop(short_lived);

    runtime.block_on(async {
        let calls = async {
            let results = [
                fs.read("/data/f").await.map(drop),
                fs.write("/data/f", "y").await,
                reader.read_at(0, 1).await.map(drop),
                writer.commit().await.map(drop),
            ];
            fs.close().await.unwrap();
            results
        };
        for result in with_timeout(Box::pin(calls)).await {
            let error = assert_fails(result, ErrorKind::Closed);
            assert!(error.message().contains("runtime alive"), "{error}");
        }
    });
    assert_eq!(cluster.keys(), ["f"]);
}
