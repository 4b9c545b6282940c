//! The store credentials of writers who are not administrators, and tests against MinIO, which
//! enforces policies.

use std::sync::Arc;
use std::time::Duration;

use arustio_client::{
    Builder, CacheControl as _, Client, ErrorKind, LoadOptions, MountControl as _, MountRequest,
};
use arustio_fake_s3::{FaultAction, FaultRule, S3Operation, S3Server};
use arustio_meta_client::MetadataClient as _;
use arustio_testkit::processes::{self, ACCESS_KEY, S3Choice, SECRET_KEY};
use arustio_testkit::test_cluster::{BUCKET, HANG_TIMEOUT, SECRET, TestCluster, eventually, p};
use arustio_types::access::Access;
use arustio_types::meta::credential::SecretOptions;
use arustio_types::meta::store_access::WriteAccess;
use arustio_types::meta::{Consistency, Query, QueryResponse};
use arustio_types::{Classify as _, MountId, UfsKey, WriteId};
use arustio_ufs::registry::{Environment, OpenRequest, UfsRegistry};
use arustio_ufs::{UfsListOptions, UfsWriteOptions, UnderFileSystem, WriteMode};
use bytes::Bytes;
use futures::{StreamExt as _, TryStreamExt as _};

use crate::security::readers::{audit_log_with, http_status, object_of, raw_client, user};

const PART_BYTES: usize = 8 << 20;

/// Starts a cluster whose store has STS, and mounts the bucket at `/data`.
async fn cluster_with_sts(lifetime: Duration) -> (TestCluster, Client) {
    let mut cluster = TestCluster::start().await;
    let s3 = S3Server::builder()
        .credentials("test", SECRET)
        .bucket(BUCKET);
    cluster.s3 = s3.sts(lifetime).start().await.unwrap();
    let admin = cluster.client().await;
    cluster
        .mount(&admin, "/data", "s3://test-bucket")
        .await
        .unwrap();
    assert_eq!(assumed_roles(&cluster), 1, "mounting tests STS");
    cluster.s3.stats().reset();
    (cluster, admin)
}

async fn mount_id(fs: &Client, path: &str) -> MountId {
    fs.metadata(path).await.unwrap().mount.unwrap()
}

fn has_mount_secret(secrets: &SecretOptions) -> bool {
    secrets.reveal().values().any(|value| value == SECRET)
}

fn assumed_roles(cluster: &TestCluster) -> u64 {
    cluster
        .s3
        .stats()
        .snapshot()
        .requests(S3Operation::AssumeRole)
}

#[tokio::test(flavor = "multi_thread")]
async fn an_expired_credential_disturbs_neither_an_upload_nor_an_open_file() {
    let (cluster, admin) = cluster_with_sts(Duration::from_secs(900)).await;
    cluster.put("old", "0123456789");
    let token = user(&cluster, "writer", "/data", Access::Write).await;
    let raw = raw_client(&cluster.config_as(&token));
    let mount = mount_id(&admin, "/data").await;
    let opened = raw
        .query(Query::OpenMount { mount }, Consistency::Linearizable)
        .await;
    assert!(matches!(opened, Ok(QueryResponse::OpenedMount { secrets, .. }) if secrets.is_empty()));
    assert!(!has_mount_secret(
        &raw.issue_credential(mount, None).await.unwrap().secrets
    ));

    let fs = cluster.connect_as(&token).await;
    let old = fs.open("/data/old").await.unwrap();
    let mut writer = fs.create("/data/large").await.unwrap();
    let part = Bytes::from(vec![7; PART_BYTES]);
    writer.write(part.clone()).await.unwrap();
    writer.write(Bytes::from_static(b"x")).await.unwrap();
    let uploaded = || cluster.s3.stats().snapshot().of(S3Operation::UploadPart).ok;
    eventually(async || (uploaded() > 0).then_some(()).ok_or("no part was uploaded")).await;
    assert_eq!(
        assumed_roles(&cluster),
        1,
        "the server caches the credential"
    );

    cluster.s3.expire_temporary_credentials();
    writer.write(part).await.unwrap();
    writer.commit().await.unwrap();
    let size = cluster.bucket().stat(BUCKET, "large").unwrap().len;
    assert_eq!(size, 2 * PART_BYTES as u64 + 1);
    cluster.s3.expire_temporary_credentials();
    assert_eq!(old.read_at(2, 2).await.unwrap(), "23");
    let log = audit_log_with(&cluster, &["credential.temporary", "writer", "/data"]).await;
    assert!(!log.contains("ASIA") && !log.contains(SECRET), "{log}");

    cluster.revoke("writer", "/data").await;
    let denied = raw.issue_credential(mount, None).await.unwrap_err();
    assert_eq!(denied.kind(), ErrorKind::PermissionDenied);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_credential_is_renewed_before_the_store_rejects_it() {
    let (cluster, _admin) = cluster_with_sts(Duration::from_secs(3)).await;
    let token = user(&cluster, "writer", "/data", Access::Write).await;
    let fs = cluster.connect_as(&token).await;
    fs.write("/data/f", "x").await.unwrap();
    let before = assumed_roles(&cluster);
    let is_renewed = async || {
        (assumed_roles(&cluster) > before)
            .then_some(())
            .ok_or("not yet")
    };
    eventually(is_renewed).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_failure_of_sts_never_yields_the_secret_of_the_mount() {
    use FaultAction::{Deny, InternalError, Reset, SlowDown};
    let (cluster, admin) = cluster_with_sts(Duration::from_secs(900)).await;
    let token = cluster.add_user("writer", false, &[]).await;
    let raw = raw_client(&cluster.config_as(&token));
    let mut mount = None;
    for (number, action) in [InternalError, SlowDown, Reset, Deny]
        .into_iter()
        .enumerate()
    {
        let path = format!("/m{number}");
        let uri = format!("s3://bucket{number}");
        cluster.bucket().put(&format!("bucket{number}"), "f", "");
        cluster.mount(&admin, &path, &uri).await.unwrap();
        cluster.grant("writer", &path, Access::Write).await;
        let id = *mount.insert(mount_id(&admin, &path).await);
        let rule = cluster.fault(FaultRule::new(action).on(S3Operation::AssumeRole));
        let error = raw.issue_credential(id, None).await.unwrap_err();
        assert!(error.to_string().contains("STS"), "{error}");
        assert!(cluster.admin().write_access(&p(&path)).await.is_err());
        cluster.s3.faults().remove(rule);
    }
    let issued = eventually(async || raw.issue_credential(mount.unwrap(), None).await).await;
    assert!(!has_mount_secret(&issued.secrets));
    let access = cluster.admin().write_access(&p("/data")).await;
    assert_eq!(access.unwrap(), WriteAccess::Temporary);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_writer_reads_cached_files_while_sts_is_down() {
    let (cluster, admin) = cluster_with_sts(Duration::from_secs(900)).await;
    let outage = FaultRule::new(FaultAction::InternalError).on(S3Operation::AssumeRole);
    let outage = cluster.fault(outage);
    cluster.put("cached", "data");
    admin.metadata("/data/cached").await.unwrap();
    let token = user(&cluster, "writer", "/data", Access::Write).await;
    let fs = cluster.connect_as(&token).await;
    // The block node may reject the first fills while it starts.
    eventually(async || {
        let events = admin.load(vec![p("/data/cached")], LoadOptions::default());
        events.count().await;
        let read = fs.read("/data/cached").await;
        read.map(|bytes| assert_eq!(bytes, b"data"))
    })
    .await;

    // The store itself works, so a write with any other credentials would succeed.
    let error = fs.write("/data/new", "x").await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Unavailable, "{error}");
    assert!(error.to_string().contains("STS"), "{error}");
    assert_eq!(cluster.object("new"), None);

    cluster.s3.faults().remove(outage);
    eventually(async || fs.write("/data/new", "y").await).await;
    assert_eq!(cluster.object("new").as_deref(), Some("y"));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_write_outlasts_an_outage_of_sts_in_which_its_credential_expires() {
    let (cluster, admin) = cluster_with_sts(Duration::from_secs(2)).await;
    let token = user(&cluster, "writer", "/data", Access::Write).await;
    let mut config = cluster.config_as(&token);
    config.store_timeout = HANG_TIMEOUT;
    let raw = raw_client(&config);
    let fs = Builder::isolated().config(config).connect().await.unwrap();
    let mut writer = fs.create("/data/large").await.unwrap();
    writer.write(vec![7; PART_BYTES + 1].into()).await.unwrap();
    let uploaded = || cluster.s3.stats().snapshot().of(S3Operation::UploadPart).ok;
    eventually(async || (uploaded() > 0).then_some(()).ok_or("no part was uploaded")).await;

    let outage = FaultRule::new(FaultAction::InternalError).on(S3Operation::AssumeRole);
    let outage = cluster.fault(outage);
    let mount = mount_id(&admin, "/data").await;
    eventually(async || {
        raw.issue_credential(mount, None)
            .await
            .err()
            .ok_or("still issued")
    })
    .await;
    // The store still accepts the credential that the client has.
    fs.write("/data/small", "x").await.unwrap();

    cluster.s3.expire_temporary_credentials();
    cluster.s3.stats().reset();
    let end_outage = async {
        let rejected = || cluster.s3.stats().snapshot().requests(S3Operation::Other);
        eventually(async || (rejected() >= 3).then_some(()).ok_or("not retried")).await;
        cluster.s3.faults().remove(outage);
    };
    tokio::join!(async { writer.commit().await.unwrap() }, end_outage);
    let size = cluster.bucket().stat(BUCKET, "large").unwrap().len;
    assert_eq!(size, PART_BYTES as u64 + 1);
    assert_eq!(uploaded(), 1, "the first part is not sent again");
}

#[tokio::test(flavor = "multi_thread")]
async fn each_user_has_one_session_with_its_name() {
    let (cluster, admin) = cluster_with_sts(Duration::from_secs(900)).await;
    let mount = mount_id(&admin, "/data").await;
    for name in ["ann", "bob"] {
        let token = user(&cluster, name, "/data", Access::Write).await;
        let raw = raw_client(&cluster.config_as(&token));
        let requests = (0..20).map(|_| raw.issue_credential(mount, None));
        for issued in futures::future::try_join_all(requests).await.unwrap() {
            assert_eq!(
                issued.secrets.reveal()["session_token"],
                format!("token-{name}")
            );
        }
    }
    assert_eq!(assumed_roles(&cluster), 2);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_writer_gets_the_credential_of_the_mount_only_with_share_credentials() {
    let (cluster, admin) = TestCluster::mounted().await;
    let token = user(&cluster, "writer", "/data", Access::Write).await;
    let raw = raw_client(&cluster.config_as(&token));
    let mount = mount_id(&admin, "/data").await;
    let request = || cluster.mount_request("/data", "s3://test-bucket");
    // Ceph RGW and Garage respond like this.
    cluster.fault(FaultRule::new(FaultAction::BadRequest).on(S3Operation::AssumeRole));
    let spec = admin.update_mount(request()).await.unwrap().entry.spec;
    assert!(
        spec.capabilities.warning.contains("share_credentials=true"),
        "{spec:?}"
    );
    let error = raw.issue_credential(mount, None).await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::PermissionDenied, "{error}");
    assert!(
        error.to_string().contains("share_credentials=true"),
        "{error}"
    );

    let sharing = |value| admin.update_mount(request().option("share_credentials", value));
    sharing("maybe").await.unwrap_err();
    assert_eq!(
        sharing("true")
            .await
            .unwrap()
            .entry
            .spec
            .capabilities
            .warning,
        ""
    );
    assert!(has_mount_secret(
        &raw.issue_credential(mount, None).await.unwrap().secrets
    ));
    let access = cluster.admin().write_access(&p("/data")).await;
    assert_eq!(access.unwrap(), WriteAccess::MountCredentials);
    audit_log_with(&cluster, &["credential.mount", "writer", "/data"]).await;
    let as_writer = arustio_admin::Admin::new(&cluster.config_as(&token)).unwrap();
    let denied = as_writer.write_access(&p("/data")).await.unwrap_err();
    assert_eq!(denied.kind(), ErrorKind::PermissionDenied);

    sharing("false").await.unwrap();
    raw.issue_credential(mount, None).await.unwrap_err();
}

/// Opens the whole bucket with `secrets`, as a writer could without Arustio.
fn open_bucket(endpoint: &str, secrets: SecretOptions) -> Arc<dyn UnderFileSystem> {
    let options = [("endpoint", endpoint)];
    let request = OpenRequest::parse("s3://test-bucket", options, Environment::default());
    let mut request = request.unwrap();
    request.options.secret = secrets;
    UfsRegistry::with_all(1).open(&request).unwrap().ufs
}

/// Returns whether the store allows `HEAD`, `LIST` and `PUT` under `prefix`.
async fn allowed_requests(bucket: &dyn UnderFileSystem, prefix: &str) -> [bool; 3] {
    let key = UfsKey::new(&format!("{prefix}direct"));
    let options =
        UfsWriteOptions::new(WriteMode::Replace, WriteId::new(1), Duration::from_secs(60));
    let results = [
        bucket.head(&key).await.map(drop),
        bucket
            .list(UfsListOptions::all(prefix))
            .try_next()
            .await
            .map(drop),
        bucket.write(&key, "x".into(), options).await.map(drop),
    ];
    results.map(|result| {
        let denied = result.map_err(|error| assert_eq!(error.kind(), ErrorKind::PermissionDenied));
        denied.is_ok()
    })
}

#[tokio::test(flavor = "multi_thread")]
#[cfg_attr(lacks = "minio", ignore = "needs MinIO")]
async fn minio_confines_readers_to_one_object_and_writers_to_their_prefix() {
    let data = tempfile::tempdir().unwrap();
    let minio = processes::start_s3(S3Choice::Minio, data.path(), data.path(), BUCKET);
    let (_minio, endpoint) = minio.await.unwrap();
    let cluster = TestCluster::start().await;
    let admin = cluster.client().await;
    let token = cluster.add_user("writer", false, &[]).await;
    let raw = raw_client(&cluster.config_as(&token));
    let mount = async |path: &str, prefix: &str, readonly| {
        let request = MountRequest::new(p(path), format!("s3://{BUCKET}/{prefix}"))
            .readonly(readonly)
            .option("endpoint", endpoint.as_str())
            .option("access_key_id", ACCESS_KEY)
            .option("secret_access_key", SECRET_KEY);
        // MinIO accepts connections before it is ready.
        eventually(async || admin.mount(request.clone()).await).await;
        cluster.grant("writer", path, Access::Write).await;
        let issued = raw
            .issue_credential(mount_id(&admin, path).await, None)
            .await;
        issued.map(|issued| open_bucket(&endpoint, issued.secrets))
    };

    let bucket = mount("/data", "prefix", false).await.unwrap();
    assert_eq!(allowed_requests(&*bucket, "prefix/").await, [true; 3]);
    for outside in ["prefix2/", "prefix", ""] {
        assert_eq!(
            allowed_requests(&*bucket, outside).await,
            [false; 3],
            "{outside}"
        );
    }
    let uploads = bucket.list_uploads(&UfsKey::new("")).next().await;
    assert_eq!(
        uploads.unwrap().unwrap_err().kind(),
        ErrorKind::PermissionDenied
    );
    let bucket = mount("/readonly", "prefix2", true).await.unwrap();
    assert_eq!(
        allowed_requests(&*bucket, "prefix2/").await,
        [true, true, false]
    );
    let bucket = mount("/dollar", "a$b", false).await.unwrap();
    assert_eq!(allowed_requests(&*bucket, "a$b/").await, [true; 3]);
    assert_eq!(allowed_requests(&*bucket, "ab/").await, [false; 3]);
    // MinIO's policies cannot express these prefixes, so no credential is issued.
    for (path, prefix) in [
        ("/star", "pre*"),
        ("/mark", "prefi?"),
        ("/var", "${aws:username}"),
    ] {
        let error = mount(path, prefix, false).await.unwrap_err();
        assert_eq!(error.kind(), ErrorKind::Unsupported, "{error}");
    }

    // Multipart uploads, aborts, copies and batch deletes all work with the limited credential.
    let fs = cluster.connect_as(&token).await;
    let large = vec![7; PART_BYTES + 1];
    fs.create_dir("/data/dir").await.unwrap();
    fs.write("/data/dir/large", &large).await.unwrap();
    fs.write("/data/dir/a b+c", "small").await.unwrap();
    fs.write("/data/dir/other", "small").await.unwrap();
    let mut aborted = fs.create("/data/aborted").await.unwrap();
    aborted
        .write(vec![7; 2 * PART_BYTES + 1].into())
        .await
        .unwrap();
    aborted.abort().await.unwrap();
    fs.rename("/data/dir", "/data/moved").await.unwrap();

    let reader_token = user(&cluster, "reader", "/data", Access::Read).await;
    let reader = cluster.connect_as(&reader_token).await;
    let file = reader.open("/data/moved/a b+c").await.unwrap();
    admin.free(&p("/data")).await.unwrap();
    assert_eq!(reader.read("/data/direct").await.unwrap(), b"x");
    assert_eq!(file.read_at(1, 4).await.unwrap(), "mall");
    let (id, source) = object_of(&reader, "/data/moved/a b+c").await;
    let raw_reader = raw_client(&cluster.config_as(&reader_token));
    let url = raw_reader.sign_read(id, source.clone()).await.unwrap().url;
    let other_key = url.replace("a%20b%2Bc?", "other?");
    assert_eq!(http_status("GET", &url, &source.version).await, 200);
    assert_eq!(http_status("GET", &other_key, &source.version).await, 403);
    for method in ["PUT", "DELETE"] {
        assert_eq!(http_status(method, &url, &source.version).await, 403);
    }
    fs.remove_dir_all("/data/moved").await.unwrap();
    assert!(!admin.exists("/data/moved").await.unwrap());
}
