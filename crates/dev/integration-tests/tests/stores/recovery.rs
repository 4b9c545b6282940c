//! Recovery on Azure and GCS: a server completes or undoes the work of clients that have died.

use std::time::Duration;

use arustio_client::{CreateOptions, FileSystem as _, StatOptions};
use arustio_testkit::test_cluster::{eventually, p};
use arustio_types::meta::Command;

use crate::clients::{FileSystemExt as _, KillableClient};
use crate::emulators::Emulator;
use crate::fixture::{EMULATORS, Fixture, large_content, start_writing};

/// Every request must finish within the session's TTL, also when other tests compete for the CPUs.
const SESSION_TTL: Duration = Duration::from_secs(20);

async fn wait_for_object(store: &Fixture, key: &str) {
    eventually(async || match store.emulator.object_names() {
        names if names.iter().any(|name| name == key) => Ok(()),
        names => Err(format!("{key} is not among {names:?}")),
    })
    .await;
}

async fn die_during_an_upload(store: &Fixture) {
    let client = KillableClient::with_session(&store.cluster, SESSION_TTL).await;
    let options = CreateOptions::new();
    let fs = client.fs.clone();
    let writing = async move { start_writing(&fs, "/data/lost", options, large_content(1)).await };
    // Dropping the writer would abort the upload.
    std::mem::forget(client.start(writing).await.unwrap());
    // Azure has a record of the upload to clean up. A resumable upload to GCS is not listed.
    if store.emulator.uri().starts_with("az:") {
        assert_ne!(store.emulator.object_names(), [""; 0]);
    }
    client.kill().await;
}

async fn die_after_the_store_has_committed(store: &Fixture) {
    let client = KillableClient::with_session(&store.cluster, SESSION_TTL).await;
    let options = CreateOptions::new().mode(0o600).keep_claim();
    let fs = client.fs.clone();
    let writing = async move { start_writing(&fs, "/data/kept", options, large_content(2)).await };
    let writer = client.start(writing).await.unwrap();
    client.disconnect();
    drop(client.start(writer.commit()));
    wait_for_object(store, "kept").await;
    client.kill().await;
}

async fn die_during_a_directory_rename(store: &Fixture) {
    store.put("from/large", large_content(3)).await;
    store.put("from/sub/small", "small").await;
    store.fs.sync_all("/data/from").await;
    let is_rename = |command: &Command| matches!(command, Command::Rename(_));
    let client = KillableClient::disconnecting_after(&store.cluster, SESSION_TTL, is_rename).await;
    let fs = client.fs.clone();
    drop(client.start(async move { fs.mv("/data/from", "/data/to").await }));
    eventually(async || store.fs.metadata("/data/to").await).await;
    client.kill().await;
}

async fn recover_dead_clients(emulator: Emulator) {
    let uri = emulator.uri();
    let store = Fixture::start(emulator, |config| {
        config.recovery.enabled = true;
        config.recovery.interval = Duration::from_millis(100);
    })
    .await;
    let fs = &store.fs;
    die_during_an_upload(&store).await;
    die_after_the_store_has_committed(&store).await;
    die_during_a_directory_rename(&store).await;
    // Listing the pending operations does not execute them, so only the server can.
    fs.wait_until_no_pending_ops().await;

    let names = store.emulator.object_names();
    assert_eq!(names, ["kept", "to/large", "to/sub/small"], "{uri}");
    assert_eq!(fs.names("/data").await, ["kept", "to"], "{uri}");
    // A sync would find the object too, but not the mode that its writer requested.
    let kept = fs.stat(&p("/data/kept"), StatOptions::default()).await;
    assert_eq!(kept.unwrap().mode, 0o600, "{uri}");
    assert!(fs.read("/data/kept").await.unwrap() == large_content(2));
    assert!(store.object("to/large").await == large_content(3), "{uri}");
    assert_eq!(fs.read("/data/to/sub/small").await.unwrap(), b"small");

    let writer = start_writing(fs, "/data/lost", CreateOptions::new(), large_content(4)).await;
    writer.commit().await.unwrap();
    assert!(store.object("lost").await == large_content(4), "{uri}");
}

/// The stores are tested concurrently, because each waits for sessions to expire.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_server_recovers_the_uploads_and_renames_of_dead_clients() {
    let emulators = EMULATORS.map(|start| start());
    futures::future::join_all(emulators.map(recover_dead_clients)).await;
}
