//! Renames, edits and uploads under the rules that only Amazon S3 has.

use arustio_client::{CreateOptions, ErrorKind, FileSystem as _, Precondition};
use arustio_testkit::s3::{FaultAction, FaultRule, ObjectAttributes, S3Operation};
use arustio_testkit::test_cluster::{BUCKET, TestCluster, eventually, p};

use crate::client::clients::{FileSystemExt as _, assert_fails, multipart_content};
use crate::client::headers::{edit, stored};
use crate::client::large_moves::{PART_BYTES, assert_large, put_large};

#[tokio::test]
async fn an_object_whose_metadata_is_full_can_be_renamed_and_edited() {
    let (cluster, fs) = TestCluster::mounted().await;
    let attributes = ObjectAttributes {
        metadata: [("notes".to_owned(), "x".repeat(2_040))].into(),
        ..ObjectAttributes::default()
    };
    cluster
        .bucket()
        .put_with_attributes(BUCKET, "a", "data", attributes.clone());
    let lost = FaultRule::new(FaultAction::ApplyThenReset).on(S3Operation::CopyObject);
    fs.mv("/data/a", "/data/b").await.unwrap();
    edit(&fs, "/data/b", "edited").await.unwrap();
    // Only the bytes and the metadata can show whose copy the destination is.
    let rule = cluster.fault(lost.times(1));
    fs.mv("/data/b", "/data/c").await.unwrap();
    assert_eq!(cluster.s3.faults().hits(rule), 1);
    assert_eq!(cluster.keys(), ["c"]);
    assert_eq!(stored(&cluster, "c"), attributes);
}

#[tokio::test]
async fn a_rename_keeps_the_annotations_and_the_standard_class() {
    let (cluster, fs) = TestCluster::mounted().await;
    let annotation = |name: &str| (name.to_owned(), format!("about {name}").into());
    let attributes = ObjectAttributes {
        annotations: ["a", "b & c", "d"].map(annotation).into(),
        ..ObjectAttributes::default()
    };
    cluster
        .bucket()
        .set_default_class(BUCKET, "INTELLIGENT_TIERING");
    for size in [1, PART_BYTES as usize + 1] {
        cluster
            .bucket()
            .put_with_attributes(BUCKET, "old", vec![0; size], attributes.clone());
        fs.mv("/data/old", &format!("/data/{size}")).await.unwrap();
        assert_eq!(stored(&cluster, &size.to_string()), attributes);
    }
    cluster.fault(FaultRule::new(FaultAction::Deny).on(S3Operation::ListObjectAnnotations));
    put_large(&cluster, "denied", 2 * PART_BYTES);
    fs.mv("/data/denied", "/data/moved").await.unwrap();
    assert_large(&cluster, "moved", 2 * PART_BYTES);
}

#[tokio::test]
async fn an_overtaken_upload_fails_after_one_completion() {
    let (cluster, fs) = TestCluster::mounted().await;
    cluster.put("f", "old");
    let options = CreateOptions::new().precondition(Precondition::Any);
    let mut writer = fs.create_with(&p("/data/f"), options).await.unwrap();
    writer.write(multipart_content().into()).await.unwrap();
    eventually(async || cluster.bucket().uploads(BUCKET).pop().ok_or("no upload")).await;
    // The ETag stays, so the condition of the completion holds.
    cluster.put("f", "old");
    let counted = FaultRule::new(FaultAction::Delay(std::time::Duration::ZERO));
    let completions = cluster.fault(counted.on(S3Operation::CompleteMultipartUpload));
    assert_fails(writer.commit().await, ErrorKind::Conflict);
    assert_eq!(cluster.s3.faults().hits(completions), 1);
    assert_eq!(cluster.bucket().uploads(BUCKET), []);
    assert_eq!(fs.read_to_string("/data/f").await.unwrap(), "old");
}
