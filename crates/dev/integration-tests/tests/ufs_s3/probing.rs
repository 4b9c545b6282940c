//! Tests of how mounts adapt to the stores that the probe finds.

use std::collections::BTreeSet;

use arustio_client::{Client, FileSystem as _, ListOptions, MountControl as _};
use arustio_testkit::test_cluster::{BUCKET, SECRET, TestCluster, p};
use arustio_ufs::ListPage;
use arustio_ufs::key::just_before;
use arustio_ufs::probe::{ProbeScope, StoreProbe};

use super::*;

/// Keys whose byte order differs from their order by path component in several ways.
const KEYS: [&str; 15] = [
    "d-x", "d/", "d/.e/1", "d/0", "d/a-b-c", "d/a-b/1", "d/a.b", "d/a/", "d/a/1", "d/a/s.x",
    "d/a/s/1", "d/a0", "d/ab/1", "d/e/", "z",
];

fn store(profile: Profile) -> arustio_fake_s3::S3ServerBuilder {
    let server = S3Server::builder().profile(profile);
    server.credentials("test", SECRET).bucket(BUCKET)
}

async fn cluster_on(store: arustio_fake_s3::S3ServerBuilder) -> (TestCluster, Client) {
    let mut cluster = TestCluster::start().await;
    cluster.s3 = store.start().await.unwrap();
    let fs = cluster.client().await;
    (cluster, fs)
}

async fn start_with_keys(profile: Profile, page_size: usize, keys: &[&str]) -> S3Server {
    let server = S3Server::builder().profile(profile).page_size(page_size);
    let server = server.credentials("key", "hush-hush").bucket("bucket");
    let server = server.start().await.unwrap();
    for key in keys {
        server.backdoor().put("bucket", key, "");
    }
    server
}

fn open_sorting(server: &S3Server) -> Arc<dyn UnderFileSystem> {
    let measured = MountCapabilities {
        sorts_listings: true,
        ..MountCapabilities::default()
    };
    open_measured(server, "s3://bucket", measured)
}

async fn listed(
    ufs: &dyn UnderFileSystem,
    options: UfsListOptions,
) -> Result<Vec<UfsKey>, UfsError> {
    let mut keys = Vec::new();
    for page in ufs.list(options).try_collect::<Vec<ListPage>>().await? {
        let mut on_page = page.common_prefixes;
        on_page.extend(page.entries.into_iter().map(|entry| entry.key));
        on_page.sort();
        keys.extend(on_page);
    }
    Ok(keys)
}

fn expected_listing(options: &UfsListOptions) -> Vec<UfsKey> {
    let prefix = options.prefix.as_str();
    let group = |rest: &str| match rest.split_once('/') {
        Some((dir, _)) if options.delimiter => UfsKey::new(&format!("{prefix}{dir}/")),
        _ => UfsKey::new(&format!("{prefix}{rest}")),
    };
    let mut keys: BTreeSet<_> = KEYS
        .iter()
        .filter_map(|key| key.strip_prefix(prefix))
        .map(group)
        .collect();
    keys.retain(|key| Some(key) > options.start_after.as_ref());
    keys.into_iter()
        .take(options.limit.unwrap_or(usize::MAX))
        .collect()
}

#[tokio::test]
async fn sorted_listings_are_exact_from_every_start_in_both_orders() {
    let starts = KEYS.into_iter().chain(["d", "d/a"]);
    let starts = starts.flat_map(|key| [Some(UfsKey::new(key)), just_before(key)]);
    for profile in [Profile::SeaweedFs, Profile::Aws] {
        let server = start_with_keys(profile, 2, &KEYS).await;
        let ufs = open_sorting(&server);
        for start_after in starts.clone().chain([None]) {
            for (prefix, delimiter, limit) in [
                ("", false, None),
                ("d/", false, Some(1)),
                ("d/", true, None),
                ("d/a", false, None),
                ("d/a", true, Some(2)),
            ] {
                let options = UfsListOptions {
                    prefix: UfsKey::new(prefix),
                    start_after: start_after.clone(),
                    delimiter,
                    limit,
                };
                let found = listed(&*ufs, options.clone()).await.unwrap();
                assert_eq!(found, expected_listing(&options), "{profile:?} {options:?}");
            }
        }
    }
}

#[tokio::test]
async fn a_sorted_listing_costs_one_request_per_directory_and_survives_errors() {
    let keys: Vec<_> = (0..300).map(|dir| format!("{dir:03}/f")).collect();
    let keys: Vec<_> = keys.iter().map(String::as_str).collect();
    let server = start_with_keys(Profile::SeaweedFs, 1000, &keys).await;
    let busy = FaultRule::new(FaultAction::SlowDown).skip(20).times(5);
    server.faults().add(busy);
    let found = listed(&*open_sorting(&server), UfsListOptions::all("")).await;
    assert!(found.unwrap().iter().map(UfsKey::as_str).eq(keys));
    assert_eq!(server.stats().snapshot().total().requests, 1 + 300 + 5);
}

#[tokio::test]
async fn a_key_that_belongs_on_an_earlier_page_is_an_error() {
    let server = start_with_keys(Profile::SeaweedFs, 2, &["a/1", "a/2", "a.b"]).await;
    let found = listed(&*open(&server, "s3://bucket"), UfsListOptions::all("")).await;
    assert!(found.unwrap_err().to_string().contains("byte order"));
}

#[tokio::test]
async fn a_read_only_probe_trusts_the_order_only_if_a_key_confirms_it() {
    for (keys, reveals_order) in [
        (&KEYS[..], true),
        (&["dir/file"], true),
        (&["file.csv"], true),
        (&["file"], false),
        (&[], false),
    ] {
        for profile in [Profile::Minio, Profile::SeaweedFs] {
            let server = start_with_keys(profile, 1000, keys).await;
            let registry = UfsRegistry::with_all(7);
            let request = open_request(&server.endpoint(), "s3://bucket", "hush-hush");
            let mut probe = StoreProbe::new(&registry, &request, 1, DEADLINE).unwrap();
            probe.run(ProbeScope::ReadOnly).await.unwrap();
            assert_eq!(probe.report.to_mount().warning, "");
            let is_trusted = !probe.report.to_mount().sorts_listings;
            assert_eq!(
                is_trusted,
                reveals_order && profile == Profile::Minio,
                "{profile:?} {keys:?}"
            );
            assert_eq!(
                server.stats().snapshot().requests(S3Operation::PutObject),
                0
            );
        }
    }
}

#[tokio::test]
async fn a_mount_of_a_store_that_lists_by_directory_has_every_file() {
    let (cluster, fs) = cluster_on(store(Profile::SeaweedFs).page_size(2)).await;
    for (path, readonly) in [("/writable", false), ("/readonly", true)] {
        let request = cluster.mount_request(path, "s3://test-bucket");
        fs.mount(request.readonly(readonly)).await.unwrap();
    }
    for key in ["train/1", "train/2", "train/3", "train.csv", "train-v2/1"] {
        cluster.put(key, "x");
    }
    for path in ["/writable", "/readonly"] {
        let entries = fs.list(&p(path), ListOptions::new().recursive(true));
        assert_eq!(entries.try_collect::<Vec<_>>().await.unwrap().len(), 7);
    }
}

#[tokio::test]
async fn a_store_that_rejects_quoted_etags_can_replace_an_object() {
    let server = start(Profile::Ceph).await;
    let report = run_probe(&server, "s3://bucket").await.unwrap();
    assert_eq!(report.capabilities.replace_if, Support::Atomic);
    for (measured, puts) in [(report.to_mount(), 1), (MountCapabilities::default(), 2)] {
        let ufs = open_measured(&server, "s3://bucket", measured);
        server.backdoor().put("bucket", "k", "old");
        let old = ufs.head(&UfsKey::new("k")).await.unwrap().unwrap();
        let mode = WriteMode::ReplaceIf(old.version);
        server.stats().reset();
        put(&*ufs, "k", mode.clone()).await.unwrap();
        assert_eq!(
            server.stats().snapshot().requests(S3Operation::PutObject),
            puts
        );
        let error = put(&*ufs, "k", mode).await.unwrap_err();
        assert_eq!(error.kind(), ErrorKind::Conflict);
    }
}

#[tokio::test]
async fn a_bucket_with_default_retention_gets_no_objects() {
    let server = start(Profile::Minio).await;
    assert!(server.backdoor().report_default_retention("bucket"));
    let report = run_probe(&server, "s3://bucket").await.unwrap();
    assert!(report.to_mount().warning.contains("retains"));
    // The retention, one listing, STS, and an upload with one part that is aborted.
    assert_eq!(server.stats().snapshot().total().requests, 6);
    assert!(server.backdoor().list("bucket", "").is_empty());
    assert!(server.backdoor().uploads("bucket").is_empty());
}

#[tokio::test]
async fn the_probe_writes_no_key_more_than_twice() {
    let server = start(Profile::NoPreconditions).await;
    let count_writes = |index: u128| {
        let rule = FaultRule::new(FaultAction::Delay(Duration::ZERO))
            .on(S3Operation::PutObject)
            .on(S3Operation::CopyObject)
            .on(S3Operation::CompleteMultipartUpload);
        server
            .faults()
            .add(rule.key_glob(&format!(".arustio-probe-*1??{index:02x}")))
    };
    // The keys of the precondition tests differ in their last byte.
    let rules: Vec<_> = (0..256).map(count_writes).collect();
    run_probe(&server, "s3://bucket").await.unwrap();
    let writes = rules.into_iter().map(|rule| server.faults().hits(rule));
    assert_eq!(writes.max(), Some(2));
}

#[tokio::test]
async fn a_client_that_may_access_only_a_prefix_finds_its_directory() {
    let (cluster, fs) = TestCluster::mounted().await;
    cluster.put("team/file", "x");
    let deny = FaultRule::new(FaultAction::Deny).on(S3Operation::HeadObject);
    cluster.fault(deny.key_glob("team"));
    assert!(fs.metadata("/data/team").await.unwrap().is_dir());
    assert_eq!(fs.read("/data/team/file").await.unwrap(), b"x");
}

#[tokio::test]
async fn a_check_reports_each_test_without_secrets_even_if_one_fails() {
    let (cluster, fs) = cluster_on(store(Profile::Ceph)).await;
    let check = || fs.check_mount(cluster.mount_request("/data", "s3://test-bucket"));
    let passed = check().await.unwrap();
    assert!(passed.failure.is_none(), "{passed:?}");
    cluster.fault(
        FaultRule::new(FaultAction::BadRequest)
            .on(S3Operation::PutObject)
            .key_glob("*&*"),
    );
    let failed = check().await.unwrap();
    assert!(failed.failure.is_some());
    let text = failed.checks.join("\n");
    for fragment in [
        "\nconditional replace: rejected if true",
        "unquoted ETags, conditional replace: applied if true, rejected if false",
        "special characters: no",
        "read a range: yes",
    ] {
        assert!(text.contains(fragment), "{text}");
    }
    assert!(!format!("{failed:?}").contains(SECRET));
    assert!(cluster.keys().is_empty() && cluster.bucket().uploads(BUCKET).is_empty());
}

#[tokio::test]
async fn a_store_that_clients_cannot_adapt_to_is_not_mounted() {
    for (action, reason) in [
        (FaultAction::ReverseListing, "files would be missing"),
        (FaultAction::RejectIfMatch, "conditional_put=false"),
    ] {
        let (cluster, fs) = cluster_on(store(Profile::Minio)).await;
        cluster.fault(FaultRule::new(action));
        let error = cluster
            .mount(&fs, "/data", "s3://test-bucket")
            .await
            .unwrap_err();
        assert_eq!(error.kind(), ErrorKind::Unsupported, "{error}");
        assert!(error.to_string().contains(reason), "{error}");
        assert!(cluster.keys().is_empty() && fs.mounts().await.unwrap().is_empty());
    }
}

#[tokio::test]
async fn a_failing_store_does_not_count_as_a_different_one() {
    let (cluster, fs) = TestCluster::mounted().await;
    let second = store(Profile::Aws).start().await.unwrap();
    let request = || {
        cluster
            .mount_request("/second", "s3://test-bucket")
            .option("endpoint", second.endpoint())
    };
    let rule = cluster.fault(FaultRule::new(FaultAction::SlowDown));
    let error = fs.mount(request()).await.unwrap_err();
    assert!(error.to_string().contains("repair or unmount"), "{error}");
    assert_eq!(cluster.s3.faults().hits(rule), 3);
    fs.mount(request().readonly(true)).await.unwrap();
    fs.update_mount(request()).await.unwrap_err();
    cluster.s3.faults().clear();
    fs.update_mount(request()).await.unwrap();
}

#[tokio::test]
async fn a_batch_delete_spares_the_data_that_replaces_a_marker() {
    let server = start_with_keys(Profile::SeaweedFs, 1000, &["a/", "b/"]).await;
    let report = run_probe(&server, "s3://bucket").await.unwrap();
    let ufs = open_measured(&server, "s3://bucket", report.to_mount());
    let delay = FaultRule::new(FaultAction::Delay(Duration::from_millis(300)));
    let rule = server.faults().add(delay.on(S3Operation::DeleteObjects));
    let requests = ["a/", "b/"].map(|key| DeleteRequest {
        key: UfsKey::new(key),
        required: Some(ObjectVersion::new("any")),
        check: arustio_ufs::VersionCheck::Listing,
    });
    let replace = async {
        eventually(async || {
            (server.faults().hits(rule) > 0)
                .then_some(())
                .ok_or("no delete")
        })
        .await;
        // In SeaweedFS, this key also addresses the file `a`.
        server.backdoor().put("bucket", "a/", "data");
    };
    tokio::join!(ufs.delete_batch(&requests, DEADLINE), replace)
        .0
        .unwrap();
    assert_eq!(server.backdoor().get("bucket", "a/").unwrap(), "data");
    assert!(server.backdoor().get("bucket", "b/").is_none());
}

#[tokio::test]
async fn a_crc_replaces_md5_only_if_the_store_verifies_it_for_objects_and_parts() {
    for ignored in [
        None,
        Some(S3Operation::PutObject),
        Some(S3Operation::UploadPart),
    ] {
        let server = start(Profile::Aws).await;
        if let Some(operation) = ignored {
            assert!(server.backdoor().ignore_checksums("bucket", operation));
        }
        let found = run_probe(&server, "s3://bucket/below").await.unwrap();
        assert_eq!(found.capabilities.verifies_crc32c, ignored.is_none());
        assert!(server.backdoor().list("bucket", "").is_empty());

        let ufs = open_measured(&server, "s3://bucket", found.to_mount());
        let data = Bytes::from(vec![7; 300_000]);
        server.faults().add(
            FaultRule::new(FaultAction::CorruptUpload)
                .on(S3Operation::PutObject)
                .times(1),
        );
        let key = UfsKey::new("k");
        let options = UfsWriteOptions::new(WriteMode::Replace, WriteId::new(1), DEADLINE);
        let written = ufs.write(&key, data.clone().into(), options).await.unwrap();
        assert!(server.backdoor().get("bucket", "k") == Some(data));
        let has_crc = written.headers.unwrap().storage.checksum.is_some();
        assert_eq!(has_crc, ignored.is_none());
    }
}

#[tokio::test]
async fn a_part_is_resent_with_its_md5_if_the_store_has_stopped_verifying_crcs() {
    let server = start(Profile::Aws).await;
    let found = run_probe(&server, "s3://bucket").await.unwrap();
    let ufs = open_measured(&server, "s3://bucket", found.to_mount());
    assert!(
        server
            .backdoor()
            .ignore_checksums("bucket", S3Operation::UploadPart)
    );
    let corrupt = FaultRule::new(FaultAction::CorruptUpload).on(S3Operation::UploadPart);
    server.faults().add(corrupt.times(1));
    let upload = begin_upload(&*ufs, "k").await;
    upload.put_part(1, "part".into(), DEADLINE).await.unwrap();
    let options = CompleteOptions::new(WriteMode::Replace, DEADLINE);
    upload.complete(options).await.unwrap();
    assert_eq!(server.backdoor().get("bucket", "k").unwrap(), "part");
    assert!(!ufs.capabilities().verifies_crc32c);
}
