//! An upload that is corrupted in transit never becomes a file.

use arustio_client::Bytes;
use arustio_fake_s3::{FaultAction, FaultRule, S3Operation};
use arustio_testkit::test_cluster::TestCluster;

/// The requests that carry data, each with the length of a file and the number that it needs.
const UPLOADS: [(S3Operation, usize, u64); 2] = [
    (S3Operation::PutObject, 1000, 1),
    (S3Operation::UploadPart, 9 << 20, 2),
];

#[tokio::test]
async fn only_the_request_with_a_flipped_bit_is_resent() {
    let (cluster, _) = TestCluster::mounted().await;
    let fs = cluster
        .client_with(|config| config.read.cache = false)
        .await;
    for (operation, length, requests) in UPLOADS {
        let path = format!("/data/{length}");
        let bytes = Bytes::from(vec![7; length]);
        cluster.s3.stats().reset();
        cluster.fault(
            FaultRule::new(FaultAction::CorruptUpload)
                .on(operation)
                .times(1),
        );
        fs.write(path.as_str(), bytes.clone()).await.unwrap();
        assert!(fs.read(path.as_str()).await.unwrap() == bytes);
        assert_eq!(
            cluster.s3.stats().snapshot().requests(operation),
            requests + 1
        );
    }
}

#[tokio::test]
async fn a_link_that_always_corrupts_fails_the_write_and_stores_nothing() {
    let (cluster, fs) = TestCluster::mounted().await;
    for (operation, length, _) in UPLOADS {
        cluster.fault(FaultRule::new(FaultAction::CorruptUpload).on(operation));
        let written = fs.write("/data/f", Bytes::from(vec![7; length])).await;
        let error = written.unwrap_err();
        assert!(
            error.to_string().contains("corrupted in transit"),
            "{error}"
        );
        assert!(cluster.keys().is_empty());
    }
}
