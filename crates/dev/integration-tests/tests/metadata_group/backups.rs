//! Tests of scheduled backups to a location, and of restoring from there.

use std::collections::BTreeSet;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;

use arustio_client::MountControl as _;
use arustio_fake_s3::{FaultAction, FaultRule, S3Operation};
use arustio_testkit::test_cluster::{BUCKET, SECRET, TestCluster, eventually, p};
use tokio::process::Command;

use crate::metadata_group::client::Client;

const LOCATION: &str = "s3://test-bucket/backups";
const LAST_SUCCESS: &str = "arustio_meta_backup_last_success_timestamp_seconds";
/// The key of a backup of a cluster that no test runs.
const FOREIGN: &str =
    "backups/arustio-00000000000000000000000000000abc-7-00000001-20200101T000000Z.backup";

fn store_options(cluster: &TestCluster) -> [(String, String); 3] {
    let endpoint = cluster.s3.endpoint();
    let options = [
        ("endpoint", endpoint.as_str()),
        ("access_key_id", "test"),
        ("secret_access_key", SECRET),
    ];
    options.map(|(key, value)| (key.to_owned(), value.to_owned()))
}

/// Returns `count` metadata servers that back up to [`LOCATION`] hourly, without starting them.
async fn cluster_with_backups(count: u64) -> TestCluster {
    let mut cluster = TestCluster::group(count, |_| ()).await;
    let options = store_options(&cluster);
    for server in &mut cluster.servers {
        server.config.backup.location = LOCATION.to_owned();
        server.config.backup.options = options.clone().into();
    }
    cluster
}

/// Waits until the leader has written or found a backup.
async fn wait_for_backup(cluster: &TestCluster) {
    eventually(async || {
        let leader = &cluster.servers[cluster.leader().await];
        let has_backup = leader.metric(LAST_SUCCESS).await > 0.0;
        has_backup.then_some(()).ok_or("there is no backup")
    })
    .await;
}

/// Returns a stopped server that has written one backup, and that backup's key.
async fn cluster_with_one_backup() -> (TestCluster, String) {
    let mut cluster = cluster_with_backups(1).await;
    cluster.start_all().await;
    wait_for_backup(&cluster).await;
    cluster.stop_all().await;
    let key = cluster.keys().remove(0);
    (cluster, key)
}

/// Waits until the health reports a backup problem that contains `text`, or none for `None`.
async fn wait_for_problem(cluster: &TestCluster, text: Option<&str>) {
    eventually(async || {
        let mut reasons = cluster.admin().health().await.unwrap().reasons;
        reasons.retain(|reason| reason.code.starts_with("backup_"));
        let is_expected = match text {
            Some(text) => reasons.iter().any(|reason| reason.message.contains(text)),
            None => reasons.is_empty(),
        };
        is_expected.then_some(()).ok_or(format!("{reasons:?}"))
    })
    .await;
}

/// Returns the key of a backup from 2020 with the cluster and the incarnation of `key`.
fn old_key(key: &str, sequence: u64) -> String {
    let owner = key.rsplitn(3, '-').last().unwrap();
    format!("{owner}-{sequence:08}-20200101T000000Z.backup")
}

fn with_other_incarnation(key: &str) -> String {
    let mut fields: Vec<_> = key.split('-').collect();
    fields[2] = "7";
    fields.join("-")
}

fn with_marker(key: &str) -> [String; 2] {
    [key.to_owned(), format!("{key}.verified")]
}

fn put_verified(cluster: &TestCluster, key: &str, bytes: &[u8]) {
    cluster.put(key, bytes.to_vec());
    cluster.put(&format!("{key}.verified"), "");
}

/// Replaces the backup `key` by an old one, so that the next backup is due. Returns the new key.
fn make_old(cluster: &TestCluster, key: &str) -> String {
    let bytes = cluster.bucket().get(BUCKET, key).unwrap();
    for key in with_marker(key) {
        assert!(cluster.bucket().delete(BUCKET, &key));
    }
    let old = old_key(key, 1);
    put_verified(cluster, &old, &bytes);
    old
}

/// Restores `source` into `data`, and returns the output of a success or of a failure.
async fn restore(cluster: &TestCluster, data: &Path, source: &str) -> Result<String, String> {
    let mut command = Command::new(env!("CARGO_BIN_EXE_arustio-server-under-test"));
    command
        .env_remove("ARUSTIO_CONFIG")
        .env_remove("AWS_CA_BUNDLE");
    for (key, value) in store_options(cluster) {
        command.env(
            format!("ARUSTIO_BACKUP__OPTIONS__{}", key.to_uppercase()),
            value,
        );
    }
    command.arg("--data-dir").arg(data);
    command.args(["metadata", "restore", source]);
    let output = command.output().await.unwrap();
    if output.status.success() {
        Ok(String::from_utf8(output.stdout).unwrap())
    } else {
        assert!(!data.exists(), "a failed restore has created files");
        Err(String::from_utf8(output.stderr).unwrap())
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_new_leader_continues_the_schedule_of_the_backups_in_the_location() {
    let mut cluster = cluster_with_backups(3).await;
    cluster.start_all().await;
    wait_for_backup(&cluster).await;
    let leader = cluster.leader().await;
    cluster.servers[leader].stop().await;
    wait_for_backup(&cluster).await;
    cluster.stop_all().await;
    let keys = cluster.keys();
    let markers = keys.iter().filter(|key| key.ends_with(".verified"));
    assert_eq!(markers.count(), 1, "{keys:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_member_without_a_backup_location_is_reported() {
    let mut cluster = cluster_with_backups(3).await;
    cluster.servers[1].config.backup.location.clear();
    cluster.start_all().await;
    let expected = format!("not set on {},", cluster.servers[1].address());
    wait_for_problem(&cluster, Some(&expected)).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn backups_are_never_inside_a_mount() {
    let mut cluster = cluster_with_backups(1).await;
    cluster.servers[0].config.backup.location.clear();
    cluster.start_all().await;
    let fs = cluster.client().await;
    cluster
        .mount_unprobed(&fs, "/all", "s3://test-bucket")
        .await;
    fs.close().await.unwrap();
    cluster.stop_all().await;

    LOCATION.clone_into(&mut cluster.servers[0].config.backup.location);
    cluster.start_all().await;
    wait_for_problem(&cluster, Some("would expose the backups")).await;
    assert_eq!(cluster.keys(), [""; 0]);

    let fs = cluster.client().await;
    fs.unmount(&p("/all"), false).await.unwrap();
    wait_for_problem(&cluster, None).await;
    let error = cluster.mount(&fs, "/all", LOCATION).await.unwrap_err();
    assert!(error.message().contains("would expose"), "{error}");
    cluster
        .mount_unprobed(&fs, "/data", "s3://test-bucket/back")
        .await;
}

/// Asserts that `fault` is reported with `text`, changes no object, and is retried until it ends.
async fn assert_reported_and_retried(fault: FaultRule, text: &str) {
    let (mut cluster, key) = cluster_with_one_backup().await;
    let old = make_old(&cluster, &key);
    cluster.fault(fault);
    cluster.start_all().await;
    wait_for_problem(&cluster, Some(text)).await;
    // A retry may be in progress.
    eventually(async || {
        let keys = cluster.keys();
        (keys == with_marker(&old))
            .then_some(())
            .ok_or(format!("{keys:?}"))
    })
    .await;

    cluster.s3.faults().clear();
    wait_for_problem(&cluster, None).await;
    cluster.stop_all().await;
    let keys = cluster.keys();
    assert!(keys.len() == 4 && keys[0] == old, "{keys:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_backup_store_that_is_down_is_reported_and_retried() {
    let fault = FaultRule::new(FaultAction::Reset);
    assert_reported_and_retried(fault, LOCATION).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_full_backup_store_is_reported_and_loses_no_backup() {
    let fault = FaultRule::new(FaultAction::StorageFull).on(S3Operation::UploadPart);
    assert_reported_and_retried(fault, "no space left").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_backup_that_cannot_be_read_back_does_not_count() {
    let fault = FaultRule::new(FaultAction::Deny).on(S3Operation::GetObject);
    assert_reported_and_retried(fault, "failed verification").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_hanging_backup_store_blocks_neither_commands_nor_shutdown() {
    let mut cluster = cluster_with_backups(1).await;
    let hang = cluster.fault(FaultRule::new(FaultAction::Hang).on(S3Operation::UploadPart));
    cluster.start_all().await;
    cluster.wait_for_fault(hang).await;
    Client::for_cluster(&cluster).mkdir("/during").await;
    cluster.stop_all().await;
    assert_eq!(cluster.keys(), [""; 0]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_second_cluster_in_a_backup_location_changes_nothing() {
    let mut cluster = cluster_with_backups(1).await;
    put_verified(&cluster, FOREIGN, b"foreign");
    cluster.start_all().await;
    wait_for_problem(&cluster, Some("backups of another cluster")).await;
    cluster.stop_all().await;
    assert_eq!(cluster.keys(), with_marker(FOREIGN));
}

#[tokio::test(flavor = "multi_thread")]
async fn pruning_deletes_only_old_backups_of_the_same_cluster_and_incarnation() {
    let (mut cluster, key) = cluster_with_one_backup().await;
    let oldest = make_old(&cluster, &key);
    for sequence in 2..=30 {
        put_verified(&cluster, &old_key(&key, sequence), b"old");
    }
    // A crash before the verification has left this recent one, which must not delay the next.
    let unverified = key.replace("-00000001-", "-00000031-");
    cluster.put(&unverified, "unverified");
    for other in [
        FOREIGN.to_owned(),
        with_other_incarnation(&oldest),
        format!("{oldest}.gz"),
        oldest.replace("backups/", "backups/saved/"),
    ] {
        put_verified(&cluster, &other, b"other");
    }
    let expired = (1..=7).flat_map(|sequence| with_marker(&old_key(&key, sequence)));
    let expired: BTreeSet<_> = expired.chain([unverified.clone()]).collect();
    let before = BTreeSet::from_iter(cluster.keys());

    cluster.start_all().await;
    // Pruning deletes it last.
    eventually(async || {
        let is_pruned = !cluster.keys().contains(&unverified);
        is_pruned
            .then_some(())
            .ok_or("the failed attempt still exists")
    })
    .await;
    cluster.stop_all().await;
    let after = BTreeSet::from_iter(cluster.keys());
    assert_eq!(&before - &after, expired);
    assert_eq!((&after - &before).len(), 2);
}

#[tokio::test(flavor = "multi_thread")]
async fn restore_takes_the_newest_verified_backup_or_names_the_one_before_a_truncated_one() {
    let (cluster, key) = cluster_with_one_backup().await;
    let bytes = cluster.bucket().get(BUCKET, &key).unwrap();
    let dir = tempfile::tempdir().unwrap();
    let uri = format!("s3://{BUCKET}/{key}");
    // Its time is earlier, but the sequence number decides which backup is the newest.
    let newest = old_key(&key, 2);

    cluster.put(&newest, "not verified");
    let restored = restore(&cluster, &dir.path().join("first"), LOCATION).await;
    assert!(restored.unwrap().contains(&uri));

    put_verified(&cluster, &newest, &bytes[..bytes.len() - 1]);
    let data = dir.path().join("second");
    let error = restore(&cluster, &data, LOCATION).await.unwrap_err();
    assert!(error.contains("truncated"), "{error}");
    assert!(
        error.contains(&format!("previous backup is {uri}")),
        "{error}"
    );
    restore(&cluster, &data, &uri).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn restore_does_not_choose_between_incarnations() {
    let (cluster, key) = cluster_with_one_backup().await;
    let rehearsal = with_other_incarnation(&key);
    put_verified(
        &cluster,
        &rehearsal,
        &cluster.bucket().get(BUCKET, &key).unwrap(),
    );
    let dir = tempfile::tempdir().unwrap();
    let data = dir.path().join("data");
    let error = restore(&cluster, &data, LOCATION).await.unwrap_err();
    assert!(
        error.contains(&key) && error.contains(&rehearsal),
        "{error}"
    );
    let error = restore(&cluster, &data, "s3://test-bucket/empty")
        .await
        .unwrap_err();
    assert!(error.contains("no verified backup"), "{error}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_backup_in_a_directory_is_private_has_no_cluster_key_and_is_restored() {
    let dir = tempfile::tempdir().unwrap();
    let location = dir.path().join("backups").to_str().unwrap().to_owned();
    let mut cluster = TestCluster::group(1, |it| it.backup.location.clone_from(&location)).await;
    cluster.start_all().await;
    wait_for_backup(&cluster).await;
    cluster.stop_all().await;

    let mut paths = std::fs::read_dir(&location)
        .unwrap()
        .map(|entry| entry.unwrap().path());
    let file = paths
        .find(|path| path.extension().is_some_and(|it| it == "backup"))
        .unwrap();
    assert_eq!(file.metadata().unwrap().permissions().mode() & 0o777, 0o600);
    let key_file = cluster.servers[0].config.cluster.key_file.as_ref().unwrap();
    let hex = std::fs::read_to_string(key_file).unwrap().trim().to_owned();
    let byte_at = |offset: usize| u8::from_str_radix(&hex[offset..offset + 2], 16).unwrap();
    let raw: Vec<u8> = (0..hex.len()).step_by(2).map(byte_at).collect();
    let bytes = std::fs::read(&file).unwrap();
    for key in [hex.as_bytes(), raw.as_slice()] {
        assert!(!bytes.windows(key.len()).any(|window| window == key));
    }
    restore(&cluster, &dir.path().join("data"), &location)
        .await
        .unwrap();
}
