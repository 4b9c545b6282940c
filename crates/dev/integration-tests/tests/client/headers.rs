//! Edits and renames keep an object's headers, user metadata and tags.

use arustio_client::{
    Client, Committed, CreateOptions, ErrorKind, FileSystem as _, MountControl as _, Precondition,
    Result, StatOptions,
};
use arustio_testkit::s3::{FaultAction, FaultRule, ObjectAttributes, Profile, S3Operation};
use arustio_testkit::test_cluster::{BUCKET, TestCluster, p};

use crate::client::clients::{FileSystemExt as _, assert_fails, multipart_content};
use crate::client::freshness::allow_cached_metadata;

pub(super) fn attributes() -> ObjectAttributes {
    let pair = |key: &str, value: &str| (key.to_owned(), value.to_owned());
    ObjectAttributes {
        content_type: Some("application/x-custom".to_owned()),
        content_encoding: Some("identity".to_owned()),
        content_disposition: Some("inline".to_owned()),
        content_language: Some("en".to_owned()),
        cache_control: Some("no-store".to_owned()),
        metadata: [pair("origin", "lab")].into(),
        tags: [pair("keep", "7 years & more=+"), pair("empty", "")].into(),
        ..ObjectAttributes::default()
    }
}

/// Returns the headers, metadata and tags of an object, without the `arustio-write-id` metadata
/// entry.
pub(super) fn stored(cluster: &TestCluster, key: &str) -> ObjectAttributes {
    let mut attributes = cluster.bucket().attributes(BUCKET, key).unwrap();
    attributes.metadata.remove("arustio-write-id");
    attributes
}

/// Replaces the current version of a file the way the FUSE mount publishes an edit.
pub(super) async fn edit(fs: &Client, path: &str, bytes: &str) -> Result<Committed> {
    let status = fs.stat(&p(path), StatOptions::default()).await?;
    let options = CreateOptions::new()
        .precondition(Precondition::version_of(&status))
        .length(bytes.len() as u64);
    let mut writer = fs.create_with(&p(path), options).await?;
    writer.write(bytes.to_owned().into()).await?;
    writer.commit().await
}

#[tokio::test]
async fn edits_and_renames_keep_headers_metadata_and_tags() {
    // Between them, these stores copy with `CopyObject`, with a GET and a PUT, and in parts.
    for profile in [Profile::Aws, Profile::Minio, Profile::Gcs] {
        let (cluster, fs) = TestCluster::mounted_with(profile, |_| ()).await;
        for (name, bytes) in [("small", "x".to_owned()), ("large", multipart_content())] {
            let key = format!("{name}.html");
            let moved = format!("{name}.txt");
            let path = format!("/data/{key}");
            let bucket = cluster.bucket();
            bucket.put_with_attributes(BUCKET, &key, "old", attributes());
            for suffix in ["first", "second"] {
                edit(&fs, &path, &(bytes.clone() + suffix)).await.unwrap();
                assert_eq!(stored(&cluster, &key), attributes(), "{profile:?} {key}");
            }
            fs.mv(&path, &format!("/data/{moved}")).await.unwrap();
            assert_eq!(stored(&cluster, &moved), attributes(), "{profile:?} {key}");

            fs.overwrite(&format!("/data/{moved}"), &bytes)
                .await
                .unwrap();
            let plain = ObjectAttributes {
                content_type: Some("text/plain".to_owned()),
                ..ObjectAttributes::default()
            };
            assert_eq!(stored(&cluster, &moved), plain, "{profile:?} {key}");
        }
    }
}

#[tokio::test]
async fn another_append_to_a_small_file_costs_one_put_and_the_requests_for_its_attributes() {
    let (cluster, fs) = TestCluster::mounted().await;
    allow_cached_metadata(&fs).await;
    let requests = || {
        let counted = cluster
            .s3
            .stats()
            .snapshot_and_reset()
            .operations
            .into_iter();
        let counted = counted.map(|(operation, stats)| (operation, stats.requests));
        counted.filter(|(_, count)| *count > 0).collect::<Vec<_>>()
    };
    let bucket = cluster.bucket();
    bucket.put_with_attributes(BUCKET, "theirs.log", "1", attributes());
    edit(&fs, "/data/theirs.log", "12").await.unwrap();
    fs.write_new("/data/ours.log", "12").await.unwrap();
    for (path, has_tags) in [("/data/theirs.log", true), ("/data/ours.log", false)] {
        // This starts the file's sync interval, so that the `stat` of an edit is free.
        fs.sync(&p(path), Default::default()).await.unwrap();
        for bytes in ["123", "1234"] {
            requests();
            edit(&fs, path, bytes).await.unwrap();
            let sent = requests();
            assert!(sent.contains(&(S3Operation::PutObject, 1)), "{sent:?}");
            assert!(sent.contains(&(S3Operation::HeadObject, 1)), "{sent:?}");
            let total: u64 = sent.iter().map(|(_, count)| count).sum();
            assert_eq!(total, 2 + u64::from(has_tags), "{path}: {sent:?}");
        }
    }
    assert_eq!(stored(&cluster, "theirs.log"), attributes());
}

#[tokio::test]
async fn an_edit_keeps_an_external_change_of_the_tags_since_the_previous_edit() {
    let (cluster, fs) = TestCluster::mounted().await;
    let tagged = |value: &str| ObjectAttributes {
        tags: [("public".to_owned(), value.to_owned())].into(),
        ..attributes()
    };
    let bucket = cluster.bucket();
    bucket.put_with_attributes(BUCKET, "log", "1", tagged("true"));
    edit(&fs, "/data/log", "12").await.unwrap();
    // The ETag and the number of tags stay the same.
    bucket.put_with_attributes(BUCKET, "log", "12", tagged("false"));
    edit(&fs, "/data/log", "123").await.unwrap();
    assert_eq!(stored(&cluster, "log"), tagged("false"));
}

#[tokio::test]
async fn a_sync_detects_headers_that_changed_under_the_same_etag() {
    let (cluster, fs) = TestCluster::mounted().await;
    fs.write_new("/data/f", "same").await.unwrap();
    let bucket = cluster.bucket();
    bucket.put_with_attributes(BUCKET, "f", "same", attributes());
    fs.sync(&p("/data/f"), Default::default()).await.unwrap();
    edit(&fs, "/data/f", "same and more").await.unwrap();
    assert_eq!(stored(&cluster, "f"), attributes());
}

#[tokio::test]
async fn tagging_permissions_are_needed_only_for_objects_with_tags() {
    let (cluster, fs) = TestCluster::mounted_with(Profile::Minio, |_| ()).await;
    cluster.fault(FaultRule::new(FaultAction::Deny).on(S3Operation::GetObjectTagging));
    cluster.put("plain", "old");
    edit(&fs, "/data/plain", "new").await.unwrap();
    fs.mv("/data/plain", "/data/moved").await.unwrap();

    let bucket = cluster.bucket();
    bucket.put_with_attributes(BUCKET, "tagged", "old", attributes());
    let edited = edit(&fs, "/data/tagged", "new").await.map(drop);
    for result in [edited, fs.mv("/data/tagged", "/data/other").await] {
        let error = assert_fails(result, ErrorKind::PermissionDenied).to_string();
        assert!(error.contains("s3:GetObjectTagging"), "{error}");
    }
    assert_eq!(fs.read_to_string("/data/tagged").await.unwrap(), "old");
    assert_eq!(cluster.keys(), ["moved", "tagged"]);
    assert_eq!(fs.pending_ops().await, []);
}
