//! Runs the conformance suite and the [story](crate::story) on real S3 servers. The table in
//! `docs/guides/stores.md` reports the results, and explains the checks that a server is known to
//! fail.

use arustio_testkit::s3::S3Server;

use crate::emulators::BUCKET;
use crate::s3_servers::RealServer;
use crate::story::MountedStore;

/// The prefix under which the tests write.
const PREFIX: &str = "team";
/// MinIO ignores `If-Match` if the object is missing.
const MINIO_FAILURE: &str = "missing_objects_cannot_be_replaced";

async fn test_server(server: &RealServer, known_failures: &[&str]) {
    let store = MountedStore::new(&format!("s3://{BUCKET}/{PREFIX}"), &server.options()).await;
    store.test(known_failures).await;
}

/// Tests a server on which writers need the mount's own key.
async fn test_without_sts(server: &RealServer, known_failures: &[&str]) {
    let options = [server.options(), vec!["share_credentials=true".to_owned()]].concat();
    let store = MountedStore::new(&format!("s3://{BUCKET}/{PREFIX}"), &options).await;
    store.test(known_failures).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[cfg_attr(lacks = "fuse", ignore = "needs FUSE")]
async fn seaweedfs_works() {
    let known_failures = [
        // `ListMultipartUploads` has no times.
        "uploads_report_their_age",
        // `ListParts` includes replaced parts, and succeeds for a missing upload.
        "resumed_uploads_complete_the_selected_parts",
        "aborted_uploads_cannot_be_resumed",
        // A truncated part is stored, but under an ETag that no completion selects.
        "failed_part_bodies_store_nothing",
    ];
    let server = RealServer::seaweedfs().await;
    // Its STS rejects the policy that limits a writer to the mount.
    test_without_sts(&server, &known_failures).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[cfg_attr(lacks = "fuse", ignore = "needs FUSE")]
async fn minio_with_kms_works() {
    // These are 32 zero bytes in Base64.
    let key = format!("test:{}=", "A".repeat(43));
    let env = [
        ("MINIO_KMS_SECRET_KEY", key.as_str()),
        ("MINIO_KMS_AUTO_ENCRYPTION", "on"),
    ];
    let server = RealServer::minio(&env, &[]).await;
    let written = server.request("PUT", "/control").send().await;
    assert_eq!(
        written.header("x-amz-server-side-encryption"),
        Some("aws:kms")
    );
    test_server(&server, &[MINIO_FAILURE]).await;
}

/// The tests that `cargo xtask test stores` runs only with `--all`.
mod full {
    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    #[cfg_attr(lacks = "fuse", ignore = "needs FUSE")]
    async fn ceph_works() {
        // A completion must include every part that was uploaded.
        let known_failures = ["resumed_uploads_complete_the_selected_parts"];
        test_without_sts(&RealServer::ceph().await, &known_failures).await;
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    #[cfg_attr(lacks = "fuse", ignore = "needs FUSE")]
    async fn garage_works() {
        // A part cannot be empty, and a write to a key aborts its uploads.
        let known_failures = [
            "uploads_may_be_empty",
            "resumed_uploads_complete_the_selected_parts",
        ];
        test_without_sts(&RealServer::garage().await, &known_failures).await;
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    #[cfg_attr(lacks = "fuse", ignore = "needs FUSE")]
    async fn minio_with_versioning_works() {
        let server = RealServer::minio(&[], &[]).await;
        let body = "<VersioningConfiguration><Status>Enabled</Status></VersioningConfiguration>";
        let enable = server.request("PUT", "").query("versioning", "");
        enable.body(body).send().await.success();
        test_server(&server, &[MINIO_FAILURE]).await;
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    #[cfg_attr(lacks = "fuse", ignore = "needs FUSE")]
    async fn minio_with_object_lock_works() {
        let server = RealServer::minio(&[], &[("x-amz-bucket-object-lock-enabled", "true")]).await;
        let body = "<ObjectLockConfiguration><ObjectLockEnabled>Enabled</ObjectLockEnabled><Rule>\
                    <DefaultRetention><Mode>COMPLIANCE</Mode><Days>1</Days></DefaultRetention>\
                    </Rule></ObjectLockConfiguration>";
        let retain = server.request("PUT", "").query("object-lock", "");
        retain.body(body).send().await.success();
        let mut store =
            MountedStore::new(&format!("s3://{BUCKET}/{PREFIX}"), &server.options()).await;
        let versions = server.request("GET", "").query("versions", "");
        let versions = versions.query("prefix", PREFIX).send().await.success();
        assert!(versions.elements("Key").is_empty(), "{versions:?}");
        store.retains_markers = true;
        store.test(&["markers_are_directories"]).await;
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    #[cfg_attr(lacks = "fuse", ignore = "needs FUSE")]
    async fn minio_with_the_policy_from_the_guide_works() {
        let guide = include_str!("../../../../../docs/guides/stores.md");
        let section = guide.split_once("### A minimal IAM policy").unwrap().1;
        let policy = section
            .split("```")
            .nth(1)
            .unwrap()
            .trim_start_matches("json");
        let policy = policy.replace("BUCKET", BUCKET).replace("PREFIX", PREFIX);
        let mut server = RealServer::minio(&[], &[]).await;
        server.limit_key(&policy).await;
        let cluster = arustio_testkit::test_cluster::TestCluster::start().await;
        let mut whole_bucket = cluster.mount_request("/all", &format!("s3://{BUCKET}"));
        for option in server.options() {
            let (key, value) = option.split_once('=').unwrap();
            whole_bucket = whole_bucket.option(key, value);
        }
        let fs = cluster.client().await;
        let error = arustio_client::MountControl::mount(&fs, whole_bucket)
            .await
            .unwrap_err();
        assert!(error.to_string().contains("mount a prefix"), "{error}");
        let known_failures = [
            MINIO_FAILURE,
            // The policy lacks `s3:ListBucketMultipartUploads`.
            "orphaned_uploads_can_be_listed_and_aborted",
            "uploads_report_their_age",
        ];
        test_server(&server, &known_failures).await;
    }

    /// Tests the store in `ARUSTIO_TEST_STORE`. The default is the fake server, which shows that a
    /// store can pass every check.
    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    #[cfg_attr(lacks = "fuse", ignore = "needs FUSE")]
    async fn configured_store_works() {
        let fake = S3Server::builder().bucket(BUCKET).start().await.unwrap();
        let (uri, options) = match std::env::var("ARUSTIO_TEST_STORE") {
            Ok(uri) => (
                uri,
                std::env::var("ARUSTIO_TEST_STORE_OPTIONS").unwrap_or_default(),
            ),
            Err(_) => (
                format!("s3://{BUCKET}"),
                format!(
                    "endpoint={} access_key_id=test secret_access_key=test-secret",
                    fake.endpoint()
                ),
            ),
        };
        let options = Vec::from_iter(options.split_whitespace().map(str::to_owned));
        MountedStore::new(&uri, &options).await.test(&[]).await;
    }
}
