//! The `ObjectStore` implementation: the integration suite of the `object_store` crate, and the
//! cases in which a namespace differs from a flat key space.
//!
//! Five functions of the suite do not apply. `multipart`, `multipart_with_opts`,
//! `multipart_put_part_out_of_order` and `list_paginated` test the optional traits `MultipartStore`
//! and `PaginatedListStore`, and `response_extensions` tests that crate's HTTP client.

use std::time::Duration;

use arustio_client::object_store::ArustioStore;
use arustio_client::{Client, CreateOptions, FileSystem as _, MountControl as _, MountRequest};
use arustio_testkit::s3::Profile;
use arustio_testkit::size::test_size;
use arustio_testkit::test_cluster::{TestCluster, p, with_timeout};
use futures::TryStreamExt as _;
use object_store::path::Path;
use object_store::{
    Error, GetOptions, ObjectStore, ObjectStoreExt as _, PutMode, UpdateVersion, integration,
};

use crate::client::clients::FileSystemExt as _;

async fn start() -> (TestCluster, Client, ArustioStore) {
    start_as(Profile::Aws).await
}

async fn start_as(profile: Profile) -> (TestCluster, Client, ArustioStore) {
    let (cluster, fs) = TestCluster::mounted_with(profile, |_| ()).await;
    let store = ArustioStore::new(fs.clone(), "/data").unwrap();
    (cluster, fs, store)
}

async fn put(
    store: &ArustioStore,
    key: &str,
    text: &'static str,
) -> object_store::Result<UpdateVersion> {
    store.put(&key.into(), text.into()).await.map(Into::into)
}

async fn get(store: &ArustioStore, key: &str) -> bytes::Bytes {
    store.get(&key.into()).await.unwrap().bytes().await.unwrap()
}

async fn keys(store: &ArustioStore) -> Vec<String> {
    let keys = store.list(None).map_ok(|meta| meta.location.to_string());
    keys.try_collect().await.unwrap()
}

async fn prefixes(store: &ArustioStore) -> Vec<String> {
    let listed = store.list_with_delimiter(None).await.unwrap();
    listed.common_prefixes.iter().map(Path::to_string).collect()
}

async fn run_integration_suite(store: &ArustioStore) {
    integration::put_get_delete_list(store).await;
    // This one requires an empty store.
    integration::stream_get(store).await;
    integration::put_get_attributes(store).await;
    integration::get_opts(store).await;
    integration::put_opts(store, true).await;
    integration::list_uses_directories_correctly(store).await;
    integration::list_with_delimiter(store).await;
    integration::list_with_offset_exclusivity(store).await;
    integration::rename_and_copy(store).await;
    integration::copy_if_not_exists(store).await;
    integration::copy_rename_nonexistent_object(store).await;
    let missing = integration::get_nonexistent_object(store, None).await;
    assert!(matches!(missing, Err(Error::NotFound { .. })));
}

/// Runs the remaining tests of that suite, which upload many large parts.
async fn run_multipart_suite(store: &ArustioStore) {
    integration::multipart_race_condition(store, true).await;
    integration::multipart_out_of_order(store).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn integration_suite_passes_on_an_s3_mount() {
    let (_cluster, _fs, store) = start().await;
    Box::pin(run_integration_suite(&store)).await;
    // Amazon S3 would reject the loser of the race between two uploads.
    let (_cluster, _fs, store) = start_as(Profile::Minio).await;
    Box::pin(run_multipart_suite(&store)).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn integration_suite_passes_under_a_missing_directory_of_a_local_mount() {
    let cluster = TestCluster::start().await;
    let fs = cluster.client().await;
    let dir = tempfile::tempdir().unwrap();
    let uri = format!("file://{}", dir.path().display());
    fs.mount(MountRequest::new(p("/local"), uri)).await.unwrap();
    let store = ArustioStore::new(fs, "/local/tables").unwrap();
    Box::pin(run_integration_suite(&store)).await;
    if test_size(false, true) {
        Box::pin(run_multipart_suite(&store)).await;
    }
}

#[tokio::test]
async fn directory_without_files_is_not_a_prefix_and_yields_to_an_object() {
    let (cluster, fs, store) = start().await;
    fs.create_dir_all("/data/marked/below").await.unwrap();
    cluster.put("external/", "");
    put(&store, "emptied/deep/f", "x").await.unwrap();
    put(&store, "used/deep/f", "x").await.unwrap();
    store.delete(&"emptied/deep/f".into()).await.unwrap();
    assert_eq!(prefixes(&store).await, ["used"]);

    put(&store, "marked", "put").await.unwrap();
    store
        .copy(&"marked".into(), &"emptied".into())
        .await
        .unwrap();
    store
        .rename(&"used/deep/f".into(), &"external".into())
        .await
        .unwrap();
    assert_eq!(cluster.keys(), ["emptied", "external", "marked"]);
    assert!(prefixes(&store).await.is_empty());
}

#[tokio::test]
async fn key_cannot_be_both_an_object_and_a_prefix() {
    let (_cluster, _fs, store) = start().await;
    put(&store, "dir/f", "x").await.unwrap();
    for key in ["dir", "dir/f/below"] {
        let written = put(&store, key, "y").await;
        assert!(
            matches!(written, Err(Error::NotSupported { .. })),
            "{written:?}"
        );
        let key = Path::from(key);
        let read = store.get(&key).await;
        assert!(matches!(read, Err(Error::NotFound { .. })), "{read:?}");
        let renamed = store.rename(&key, &"other".into()).await;
        assert!(
            matches!(renamed, Err(Error::NotFound { .. })),
            "{renamed:?}"
        );
        store.delete(&key).await.unwrap();
    }
    put(&store, "", "y").await.unwrap_err();
    assert_eq!(keys(&store).await, ["dir/f"]);
}

#[tokio::test]
async fn delete_removes_an_object_that_was_recently_missing() {
    let (cluster, _fs, store) = start().await;
    store.delete(&"f".into()).await.unwrap();
    cluster.put("f", "external");
    store.delete(&"f".into()).await.unwrap();
    assert!(cluster.keys().is_empty());
}

#[tokio::test]
async fn rename_keeps_the_e_tag_and_can_require_a_free_target() {
    let (_cluster, _fs, store) = start().await;
    let version = put(&store, "a", "1").await.unwrap();
    put(&store, "taken", "2").await.unwrap();
    for target in ["taken", "a"] {
        let renamed = store
            .rename_if_not_exists(&"a".into(), &target.into())
            .await;
        assert!(
            matches!(renamed, Err(Error::AlreadyExists { .. })),
            "{renamed:?}"
        );
    }
    let moved = Path::from("new/b");
    store
        .rename_if_not_exists(&"a".into(), &moved)
        .await
        .unwrap();
    assert_eq!(store.head(&moved).await.unwrap().e_tag, version.e_tag);
    let update = PutMode::Update(version).into();
    store.put_opts(&moved, "3".into(), update).await.unwrap();
    assert_eq!(keys(&store).await, ["new/b", "taken"]);
    assert_eq!(get(&store, "taken").await, "2");
}

#[tokio::test]
async fn conditions_and_metadata_apply_to_the_version_in_the_store() {
    let (cluster, _fs, store) = start().await;
    let mut e_tags = Vec::new();
    for key in ["read", "matched", "updated"] {
        cluster.put(key, "old");
        e_tags.push(store.head(&key.into()).await.unwrap().e_tag);
        cluster.put(key, "external");
    }
    let result = store.get(&"read".into()).await.unwrap();
    assert_eq!((result.meta.size, result.range.clone()), (8, 0..8));
    assert_ne!(result.meta.e_tag, e_tags[0]);
    assert_eq!(result.bytes().await.unwrap(), "external");

    let if_match = GetOptions::new().with_if_match(e_tags[1].clone());
    let matched = store.get_opts(&"matched".into(), if_match).await;
    assert!(
        matches!(matched, Err(Error::Precondition { .. })),
        "{matched:?}"
    );

    let update = PutMode::Update(UpdateVersion {
        e_tag: e_tags[2].clone(),
        version: None,
    });
    let updated = store
        .put_opts(&"updated".into(), "lost".into(), update.into())
        .await;
    assert!(
        matches!(updated, Err(Error::Precondition { .. })),
        "{updated:?}"
    );
    assert_eq!(cluster.object("updated").unwrap(), "external");
}

#[tokio::test]
async fn dropping_the_future_of_a_part_frees_its_data_and_fails_the_upload() {
    let (cluster, _) = TestCluster::mounted().await;
    let fs = cluster.client_on_current_runtime().await;
    let store = ArustioStore::new(fs, "/data").unwrap();
    let mut upload = store.put_multipart(&"f".into()).await.unwrap();
    let data = bytes::Bytes::from(vec![1; 1024]);
    // This runtime has one thread, so the upload's task cannot run before the next await.
    let first = upload.put_part("first".into());
    let second = upload.put_part(data.clone().into());
    let third = upload.put_part("third".into());
    assert!(!data.is_unique());
    drop(second);
    assert!(data.is_unique());

    with_timeout(third).await.unwrap_err();
    first.await.unwrap();
    let error = upload.complete().await.unwrap_err();
    assert!(error.to_string().contains("await every future"), "{error}");
    assert!(cluster.keys().is_empty(), "{:?}", cluster.keys());
}

#[tokio::test]
async fn failed_and_dropped_uploads_leave_nothing_behind() {
    let (cluster, _) = TestCluster::mounted().await;
    let fs = cluster
        .client_with(|config| config.pending_wait = Duration::from_millis(50))
        .await;
    let store = ArustioStore::new(fs.clone(), "/data").unwrap();
    let mut first = store.put_multipart(&"f".into()).await.unwrap();
    let mut second = store.put_multipart(&"f".into()).await.unwrap();
    first.put_part(vec![1; 9 << 20].into()).await.unwrap();
    second.put_part("second".into()).await.unwrap();
    let options = CreateOptions::new().keep_claim();
    let claim = fs.create_with(&p("/data/f"), options).await.unwrap();
    with_timeout(second.complete()).await.unwrap_err();
    second.put_part("late".into()).await.unwrap_err();
    drop(first);
    drop(claim);
    fs.wait_until_no_pending_ops().await;
    assert!(cluster.keys().is_empty(), "{:?}", cluster.keys());
}

#[tokio::test]
async fn an_open_upload_blocks_no_other_write_and_the_last_one_wins() {
    let (cluster, _fs, store) = start_as(Profile::Minio).await;
    let mut first = store.put_multipart(&"k".into()).await.unwrap();
    let mut second = store.put_multipart(&"k".into()).await.unwrap();
    first.put_part(vec![1; 9 << 20].into()).await.unwrap();
    second.put_part("second".into()).await.unwrap();
    put(&store, "k", "put").await.unwrap();
    second.complete().await.unwrap();
    assert_eq!(cluster.object("k").unwrap(), "second");
    first.complete().await.unwrap();
    assert_eq!(cluster.object("k").unwrap().len(), 9 << 20);
    assert_eq!(cluster.keys(), ["k"]);
}

#[tokio::test]
async fn listing_fails_if_its_mount_is_removed() {
    let (cluster, fs, store) = start().await;
    for dir in 0..40 {
        cluster.put(&format!("{dir:02}/f"), "x");
    }
    fs.sync_all("/data").await;
    let mut listing = store.list(None);
    listing.try_next().await.unwrap().unwrap();
    fs.unmount(&p("/data"), false).await.unwrap();
    assert!(listing.try_collect::<Vec<_>>().await.is_err());
}

#[tokio::test]
async fn get_ranges_accepts_an_empty_range() {
    let (_cluster, _fs, store) = start().await;
    put(&store, "k", "abcde").await.unwrap();
    let ranges = store.get_ranges(&"k".into(), &[0..3, 1..1]).await;
    assert_eq!(ranges.unwrap(), ["abc", ""]);
}

#[tokio::test]
async fn listings_are_in_key_order_and_paging_with_an_offset_skips_nothing() {
    let (cluster, _fs, store) = start().await;
    let sorted = [
        "a-b", "a-c/d", "a.txt", "a/b", "a/b0/c", "a0", "b/a!/x", "b/a/x",
    ];
    sorted.iter().for_each(|key| cluster.put(key, "x"));
    cluster.put("a/", "");
    let mut paged: Vec<String> = Vec::new();
    loop {
        let offset = Path::from(paged.last().map_or("", String::as_str));
        let next = store.list_with_offset(None, &offset).try_next().await;
        let Some(object) = next.unwrap() else { break };
        paged.push(object.location.to_string());
    }
    assert_eq!(paged, sorted);
    assert_eq!(keys(&store).await, sorted);
    assert_eq!(prefixes(&store).await, ["a-c", "a", "b"]);
}

#[tokio::test]
async fn listing_many_directories_takes_few_store_requests() {
    // One request per directory would exceed every bound.
    let files = test_size(128, 256);
    let (cluster, fs, store) = start().await;
    let key_of = |shape: &str, n: usize| match shape {
        "wide" | "wide-offset" => format!("{shape}/{n:03}/f"),
        _ => format!(
            "{shape}/{}/{}/{}/{}/f",
            n / 64,
            n / 16 % 4,
            n / 4 % 4,
            n % 4
        ),
    };
    let shapes = [
        ("wide", 5),
        ("deep", 5),
        ("wide-offset", 100),
        ("deep-offset", 100),
    ];
    for (shape, _) in shapes {
        (0..files).for_each(|n| cluster.put(&key_of(shape, n), "x"));
    }
    for (shape, max_requests) in shapes {
        let before = fs.traffic().ufs_total().requests;
        let prefix = Path::from(shape);
        let listing = if shape.ends_with("offset") {
            store.list_with_offset(Some(&prefix), &prefix)
        } else {
            store.list(Some(&prefix))
        };
        assert_eq!(listing.try_collect::<Vec<_>>().await.unwrap().len(), files);
        let requests = fs.traffic().ufs_total().requests - before;
        assert!(requests <= max_requests, "{shape}: {requests}");
    }
}

#[tokio::test]
async fn attributes_are_stored_by_puts_uploads_and_copies() {
    use object_store::{Attribute, Attributes};

    let (cluster, _fs, store) = start().await;
    let attributes = Attributes::from_iter([
        (Attribute::ContentType, "text/csv"),
        (Attribute::CacheControl, "no-cache"),
        (Attribute::Metadata("rows".into()), "7"),
    ]);
    let [put, uploaded, copied] = ["put", "uploaded", "copied"].map(Path::from);
    let written = store.put_opts(&put, "x".into(), attributes.clone().into());
    written.await.unwrap();
    let upload = store.put_multipart_opts(&uploaded, attributes.clone().into());
    upload.await.unwrap().complete().await.unwrap();
    store.copy(&put, &copied).await.unwrap();

    // A namespace that has never seen the objects gets the attributes from the store.
    let (_server, fresh) = cluster.fresh_namespace().await;
    for store in [store.clone(), ArustioStore::new(fresh, "/data").unwrap()] {
        for key in [&put, &uploaded, &copied] {
            assert_eq!(store.get(key).await.unwrap().attributes, attributes);
        }
    }
    let class = Attributes::from_iter([(Attribute::StorageClass, "GLACIER")]);
    let rejected = store.put_opts(&put, "x".into(), class.into()).await;
    assert!(matches!(rejected, Err(Error::NotSupported { .. })));
}
