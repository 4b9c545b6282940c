//! Users with a read grant: presigned reads, and refreshes by the server.

use std::sync::Arc;
use std::time::Duration;

use arustio_client::{
    CacheControl as _, Client, ClientConfig, ErrorKind, FileSystem as _, ListOptions, LoadEvent,
    LoadOptions, MountControl as _, MountRequest, ObjectsMove, Principal, RenameOptions,
    StatOptions, SyncOptions, UsageOptions,
};
use arustio_client_core::runtime::entropy::Entropy;
use arustio_fake_s3::{FaultAction, FaultRule, Profile, S3Operation, S3Server};
use arustio_meta_client::{MetadataClient as _, RemoteMetadata};
use arustio_testkit::size::test_size;
use arustio_testkit::test_cluster::{BUCKET, SECRET, TestCluster, eventually, p, with_timeout};
use arustio_types::access::Access;
use arustio_types::meta::setting::{PathConf, SyncInterval};
use arustio_types::meta::store_access::{RefreshRequest, RefreshScope};
use arustio_types::meta::{Consistency, Query, QueryResponse};
use arustio_types::{MountId, ObjectVersion, Source, SystemClock, Timestamp, UfsKey, WallClock};
use arustio_ufs::presign::AccessIssuer as _;
use arustio_ufs::registry::{Environment, OpenRequest};
use arustio_ufs::s3::S3Issuer;
use futures::TryStreamExt as _;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};

/// Creates a user with one grant, and returns the user's token.
pub(crate) async fn user(cluster: &TestCluster, name: &str, path: &str, access: Access) -> String {
    let token = cluster.add_user(name, false, &[]).await;
    cluster.grant(name, path, access).await;
    token
}

/// Returns a metadata client that sends whatever the test wants.
pub(crate) fn raw_client(config: &ClientConfig) -> Arc<RemoteMetadata> {
    RemoteMetadata::new(config, Principal::default(), Arc::new(Entropy::from_os())).unwrap()
}

/// Returns the mount and the object of the file at `path`.
pub(crate) async fn object_of(fs: &Client, path: &str) -> (MountId, Source) {
    let status = fs.metadata(path).await.unwrap();
    (status.mount.unwrap(), status.source.unwrap())
}

/// Sends a request without a body to `url`, and returns the response's status code.
pub(crate) async fn http_status(method: &str, url: &str, version: &ObjectVersion) -> u16 {
    let (host, path) = url
        .strip_prefix("http://")
        .unwrap()
        .split_once('/')
        .unwrap();
    let checksum_mode = if path.contains("x-amz-checksum-mode") {
        "x-amz-checksum-mode: ENABLED\r\n"
    } else {
        ""
    };
    let request = format!(
        "{method} /{path} HTTP/1.1\r\nhost: {host}\r\nif-match: \"{}\"\r\ncontent-length: 0\r\n\
         {checksum_mode}connection: close\r\n\r\n",
        version.identity
    );
    let mut stream = TcpStream::connect(host).await.unwrap();
    stream.write_all(request.as_bytes()).await.unwrap();
    let mut status_line = [0; 12];
    with_timeout(stream.read_exact(&mut status_line))
        .await
        .unwrap();
    str::from_utf8(&status_line[9..]).unwrap().parse().unwrap()
}

/// Waits until the audit log has a line that contains all of `fragments`, and returns the log.
pub(crate) async fn audit_log_with(cluster: &TestCluster, fragments: &[&str]) -> String {
    let path = cluster.servers[0].data_dir().join("audit.log");
    eventually(async || {
        let log = std::fs::read_to_string(&path).unwrap();
        let matches = |line: &str| fragments.iter().all(|fragment| line.contains(fragment));
        if log.lines().any(matches) {
            Ok(log)
        } else {
            Err(log)
        }
    })
    .await
}

async fn reader(cluster: &TestCluster) -> Client {
    let token = user(cluster, "reader", "/data", Access::Read).await;
    cluster.connect_as(&token).await
}

/// Connects a reader that does not use the block cache.
async fn uncached_reader(cluster: &TestCluster) -> Client {
    let token = user(cluster, "reader", "/data", Access::Read).await;
    let configure = |config: &mut ClientConfig| {
        *config = cluster.config_as(&token);
        config.read.cache = false;
    };
    cluster.client_with(configure).await
}

async fn requests(cluster: &TestCluster, method: &str) -> f64 {
    let name = format!("arustio_server_requests_total{{method=\"{method}\",kind=\"ok\"}}");
    cluster.servers[0].metric_or_zero(&name).await
}

async fn list_tree(fs: &Client, path: &str) -> Vec<String> {
    let entries = fs.list(&p(path), ListOptions::default().recursive(true));
    let paths = entries.map_ok(|entry| entry.path.to_string());
    paths.try_collect().await.unwrap()
}

async fn set_interval(admin: &Client, interval: SyncInterval) {
    let conf = PathConf {
        sync_interval: Some(interval),
        ..PathConf::default()
    };
    admin.set_conf(&p("/data"), conf, Vec::new()).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_reader_finds_and_reads_objects_that_were_put_into_the_bucket() {
    let cluster = TestCluster::start().await;
    let admin = cluster.client().await;
    cluster
        .mount_unprobed(&admin, "/data", "s3://test-bucket/team")
        .await;
    let names = ["a/b/one", "a/two", "odd %2F+&?#\u{e9}", "usage/x/y"];
    for name in names {
        cluster.put(&format!("team/{name}"), name);
    }
    cluster.put("team/new/file", "");
    let fs = reader(&cluster).await;

    assert_eq!(fs.read_to_string("/data/a/b/one").await.unwrap(), "a/b/one");
    assert!(!fs.exists("/data/a/missing").await.unwrap());
    let usage = fs.usage(&p("/data/usage"), UsageOptions::default()).await;
    assert_eq!(usage.unwrap().bytes, 9);
    let paths = names.map(|name| format!("/data/{name}"));
    for (contents, name) in fs.read_many(&paths).await.into_iter().zip(names) {
        assert_eq!(contents.unwrap(), name.as_bytes());
    }
    let listed = list_tree(&fs, "/data").await;
    assert!(listed.contains(&"/data/new/file".to_owned()), "{listed:?}");
    assert_eq!(listed, list_tree(&admin, "/data").await);

    let findings = async || {
        fs.sync_report(&p("/data/a"))
            .try_collect::<Vec<_>>()
            .await
            .unwrap()
    };
    assert_eq!(findings().await, []);
    cluster.put("team/a//unusable", "");
    assert!(findings().await[0].reason.starts_with("1 of the keys"));

    for denied in [
        fs.write("/data/mine", "x").await,
        fs.remove_dir_all("/data/a").await,
        fs.rename("/data/a/two", "/data/moved").await,
    ] {
        assert_eq!(denied.unwrap_err().kind(), ErrorKind::PermissionDenied);
    }
    let log = audit_log_with(&cluster, &["load.order", "reader", "/data/a/b/one"]).await;
    assert!(!log.contains("X-Amz") && !log.contains(SECRET), "{log}");

    // A new grant applies to a client that has already opened the mount.
    cluster.grant("reader", "/data", Access::Write).await;
    fs.write("/data/mine", "x").await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_reader_sees_external_changes_as_a_writer_would() {
    let (cluster, admin) = TestCluster::mounted().await;
    set_interval(&admin, SyncInterval::Never).await;
    cluster.put("f", "first");
    let link_mode = [("mode".to_owned(), "41471".to_owned())];
    cluster
        .bucket()
        .put_with_metadata(BUCKET, "link", "f", link_mode.into());
    let fs = uncached_reader(&cluster).await;
    assert_eq!(list_tree(&fs, "/data").await, ["/data/f", "/data/link"]);
    assert_eq!(fs.read_link("/data/link").await.unwrap(), "f");

    // A handle never returns another version, but a new one finds it.
    let old = fs.open("/data/f").await.unwrap();
    assert_eq!(old.read_at(3, 2).await.unwrap(), "st");
    cluster.put("f", "second");
    assert_eq!(
        old.read_at(0, 5).await.unwrap_err().kind(),
        ErrorKind::Stale
    );
    assert_eq!(fs.read_to_string("/data/f").await.unwrap(), "second");

    cluster.put("g", "");
    assert_eq!(list_tree(&fs, "/data").await.len(), 2);
    let summary = fs.sync(&p("/data"), SyncOptions::default()).await.unwrap();
    assert_eq!(summary.added, 1);

    set_interval(&admin, SyncInterval::Every(Duration::ZERO)).await;
    cluster.bucket().delete(BUCKET, "g");
    assert!(!fs.exists("/data/g").await.unwrap());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_reader_follows_a_rename_and_keeps_its_version() {
    let (cluster, admin) = TestCluster::mounted().await;
    cluster.bucket().enable_versioning(BUCKET);
    cluster.put("a/f", "0123456789");
    let fs = uncached_reader(&cluster).await;
    let file = fs.open("/data/a/f").await.unwrap();
    assert_eq!(file.read_at(8, 1).await.unwrap(), "8");
    admin.rename("/data/a", "/data/b").await.unwrap();
    assert_eq!(file.read_at(5, 1).await.unwrap(), "5");
    cluster.put("b/f", "replaced");
    assert_eq!(file.read_at(2, 1).await.unwrap(), "2");
    assert_eq!(fs.read_to_string("/data/b/f").await.unwrap(), "replaced");
}

#[tokio::test(flavor = "multi_thread")]
async fn an_earlier_version_is_signed_only_with_its_id_and_etag_in_the_same_mount() {
    let (cluster, admin) = TestCluster::mounted().await;
    cluster.bucket().enable_versioning(BUCKET);
    cluster.put("dir/f", "old");
    let (mount, old) = object_of(&admin, "/data/dir/f").await;
    admin.remove_dir_all("/data/dir").await.unwrap();
    let token = user(&cluster, "reader", "/data", Access::Read).await;
    let raw = raw_client(&cluster.config_as(&token));
    let url = raw.sign_read(mount, old.clone()).await.unwrap().url;
    assert_eq!(http_status("GET", &url, &old.version).await, 200);

    let id = old.version.version_id.as_deref();
    let etag = old.version.identity.as_str();
    for (etag, id) in [
        (etag, None),
        (etag, Some("null")),
        (etag, Some("00000000-0000-0000-0000-000000000000")),
        (etag, Some("urn:uuid:00000000-0000-0000-0000-000000000000")),
        (etag, Some("1798586969123456")),
        ("*", id),
        ("a\",\"b", id),
    ] {
        let mut stated = old.clone();
        stated.version = ObjectVersion::new(etag);
        stated.version.version_id = id.map(str::to_owned);
        raw.sign_read(mount, stated).await.unwrap_err();
    }
    // The store's response would reveal the ETag of the version `null`.
    admin.write("/data/live", "new").await.unwrap();
    let (_, mut live) = object_of(&admin, "/data/live").await;
    live.version.version_id = Some("null".to_owned());
    raw.sign_read(mount, live).await.unwrap_err();

    let store = tempfile::tempdir().unwrap();
    let nested = MountRequest::new(p("/data/dir"), format!("file://{}", store.path().display()));
    admin.mount(nested).await.unwrap();
    let hidden = raw.sign_read(mount, old).await;
    assert_eq!(hidden.unwrap_err().kind(), ErrorKind::Stale);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_recursive_listing_by_a_reader_takes_few_store_requests() {
    let (cluster, _admin) = TestCluster::mounted().await;
    for number in 0..40 {
        cluster.put(&format!("{number}/sub/f"), "");
    }
    let fs = reader(&cluster).await;
    // The top directory is fresh, and its subdirectories are not.
    fs.sync(&p("/data"), SyncOptions::default()).await.unwrap();
    cluster.s3.stats().reset();
    assert_eq!(list_tree(&fs, "/data").await.len(), 120);
    let lists = cluster
        .s3
        .stats()
        .snapshot()
        .requests(S3Operation::ListObjectsV2);
    assert!(lists <= 10, "{lists} requests");
}

#[tokio::test(flavor = "multi_thread")]
async fn the_server_signs_and_refreshes_only_files_that_the_caller_may_read() {
    let (cluster, admin) = TestCluster::mounted().await;
    cluster.put("f", "visible");
    let hidden_etag = cluster
        .bucket()
        .put(BUCKET, "nested/f", "hidden by the mount");
    let other = S3Server::builder()
        .credentials("test", SECRET)
        .bucket("other");
    let other = other.start().await.unwrap();
    other.backdoor().put("other", "f", "hidden by the mount");
    other.backdoor().put("other", "unseen", "");
    cluster.bucket().delete(BUCKET, "nested/f");
    let nested = MountRequest::new(p("/data/nested"), "s3://other")
        .option("endpoint", other.endpoint())
        .option("access_key_id", "test")
        .option("secret_access_key", SECRET);
    admin.mount(nested).await.unwrap();
    cluster.put("nested/f", "hidden by the mount");
    let (mount, visible) = object_of(&admin, "/data/f").await;
    let (nested_mount, nested_file) = object_of(&admin, "/data/nested/f").await;
    let token = user(&cluster, "reader", "/data", Access::Read).await;
    let raw = raw_client(&cluster.config_as(&token));

    let opened = raw
        .query(Query::OpenMount { mount }, Consistency::Linearizable)
        .await;
    assert!(matches!(opened, Ok(QueryResponse::OpenedMount { secrets, .. }) if secrets.is_empty()));
    let credential = raw.issue_credential(mount, None).await;
    assert_eq!(credential.unwrap_err().kind(), ErrorKind::PermissionDenied);

    raw.sign_read(mount, visible.clone()).await.unwrap();
    let source = |key, etag: &str| Source {
        key: UfsKey::new(key),
        version: ObjectVersion::new(etag.trim_matches('"')),
    };
    let visible_etag = visible.version.identity.as_str();
    for stated in [
        source("nested/f", &hidden_etag),
        source("f", &hidden_etag),
        source("", visible_etag),
        source("nested/../f", visible_etag),
    ] {
        let signed = raw.sign_read(mount, stated.clone()).await;
        assert_eq!(signed.unwrap_err().kind(), ErrorKind::Stale, "{stated:?}");
    }
    let signed = raw.sign_read(nested_mount, nested_file.clone()).await;
    assert_eq!(signed.unwrap_err().kind(), ErrorKind::PermissionDenied);

    let refresh = |mount, path, scope| {
        let path = p(path);
        raw.refresh(RefreshRequest {
            hint: Default::default(),
            id: 1,
            mount,
            path,
            scope,
        })
    };
    other.stats().reset();
    let tree = RefreshScope::Tree(Duration::ZERO);
    assert!(refresh(mount, "/data", tree).await.unwrap().exists);
    for path in ["/data/nested", "/data/nested/f", "/data/nested/unseen"] {
        for scope in [
            RefreshScope::Entry,
            RefreshScope::Link(9),
            RefreshScope::Headers,
            tree,
        ] {
            assert!(!refresh(mount, path, scope).await.unwrap().exists);
            let denied = refresh(nested_mount, path, scope).await.unwrap_err();
            assert_eq!(denied.kind(), ErrorKind::PermissionDenied);
        }
    }
    assert_eq!(other.stats().snapshot().total().requests, 0);

    cluster.grant("reader", "/data/nested", Access::Read).await;
    raw.sign_read(nested_mount, nested_file).await.unwrap();
    let unseen = refresh(nested_mount, "/data/nested/unseen", RefreshScope::Entry);
    assert!(unseen.await.unwrap().exists);
    cluster.revoke("reader", "/data").await;
    let signed = raw.sign_read(mount, visible).await;
    assert_eq!(signed.unwrap_err().kind(), ErrorKind::PermissionDenied);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_url_reads_one_version_of_one_object_until_it_expires() {
    let (cluster, admin) = TestCluster::mounted().await;
    cluster.put("f", "same");
    cluster.put("g", "same");
    let (_, source) = object_of(&admin, "/data/f").await;
    let endpoint = cluster.s3.endpoint();
    let options = [
        ("endpoint", endpoint.as_str()),
        ("access_key_id", "test"),
        ("secret_access_key", SECRET),
    ];
    let request = OpenRequest::parse("s3://test-bucket", options, Environment::default());
    let issuer = S3Issuer::open(&request.unwrap()).unwrap();
    let url_signed_before = async |minutes: i64| {
        let now = Timestamp::from_millis(SystemClock.now().millis() - minutes * 60_000);
        let signed = issuer.presign(&source, now, Duration::from_secs(600)).await;
        assert!(!format!("{signed:?}").contains("X-Amz"));
        signed.unwrap().url
    };
    let url = url_signed_before(5).await;
    let version = &source.version;
    assert_eq!(http_status("GET", &url, version).await, 200);
    assert_eq!(
        http_status("GET", &url_signed_before(11).await, version).await,
        403
    );
    assert_eq!(
        http_status("GET", &url.replace("/f?", "/g?"), version).await,
        403
    );
    assert_eq!(http_status("PUT", &url, version).await, 403);
    let newer = cluster.bucket().put(BUCKET, "f", "newer");
    let newer = ObjectVersion::new(newer.trim_matches('"'));
    assert_eq!(http_status("GET", &url, version).await, 412);
    assert_eq!(http_status("GET", &url, &newer).await, 403);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_rejected_url_is_renewed_even_after_the_file_was_renamed() {
    let (cluster, admin) = TestCluster::mounted().await;
    cluster.put("file", "0123456789");
    cluster.put("dir/file", "0123456789");
    let fs = uncached_reader(&cluster).await;
    let mut handles = Vec::new();
    for path in ["/data/file", "/data/dir/file"] {
        let handle = fs.open(path).await.unwrap();
        assert_eq!(handle.read_at(8, 2).await.unwrap(), "89");
        assert_eq!(handle.read_at(6, 1).await.unwrap(), "6");
        handles.push(handle);
    }
    assert_eq!(
        requests(&cluster, "sign_reads").await,
        2.0,
        "URLs are cached"
    );

    // The objects keep their old keys for as long as the copies hang.
    for operation in [S3Operation::CopyObject, S3Operation::UploadPartCopy] {
        cluster.fault(FaultRule::new(FaultAction::Hang).on(operation));
    }
    for (from, to) in [
        ("/data/file", "/data/moved"),
        ("/data/dir", "/data/moved-dir"),
    ] {
        let options = RenameOptions::default().objects(ObjectsMove::ByClient);
        admin.rename_with(&p(from), &p(to), options).await.unwrap();
    }
    let deny = FaultRule::new(FaultAction::Deny).on(S3Operation::GetObject);
    for handle in &handles {
        let rule = cluster.fault(deny.clone().times(1));
        assert_eq!(handle.read_at(2, 2).await.unwrap(), "23");
        assert_eq!(cluster.s3.faults().hits(rule), 1);
    }
    assert_eq!(requests(&cluster, "sign_reads").await, 4.0);
    assert_eq!(fs.read("/data/moved-dir/file").await.unwrap().len(), 10);

    cluster.fault(deny);
    let error = handles[0].read_at(0, 1).await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::PermissionDenied);
    assert!(!format!("{error} {error:?}").contains("X-Amz"), "{error:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_readers_load_and_read_many_fill_the_cache_through_the_loader() {
    let (cluster, admin) = TestCluster::mounted().await;
    let files = test_size(16, 64);
    let paths: Vec<_> = (0..files).map(|number| format!("/data/{number}")).collect();
    (0..files).for_each(|number| cluster.put(&number.to_string(), "data"));
    let token = user(&cluster, "job", "/data", Access::Read).await;
    let fs = cluster.connect_as(&token).await;
    let loaded = fs.load(vec![p("/data/7")], LoadOptions::default().verify(true));
    for event in loaded.try_collect::<Vec<_>>().await.unwrap() {
        assert!(
            !matches!(&event, LoadEvent::File(file) if file.error.is_some()),
            "{event:?}"
        );
    }
    let cached = admin.open("/data/7").await.unwrap();
    cached.read_at(0, 4).await.unwrap();
    assert_eq!(cached.stats().cache_bytes, 4);

    let url_requests = requests(&cluster, "sign_reads").await;
    assert!(fs.read_many(&paths).await.iter().all(Result::is_ok));
    assert_eq!(requests(&cluster, "sign_reads").await, url_requests);
    let file = [admin.metadata(&paths[files - 1]).await.unwrap()];
    eventually(async || {
        let cached = admin.cached_bytes(&file).await.unwrap();
        (cached == [Some(4)]).then_some(()).ok_or("not cached")
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn presigned_reads_follow_the_endpoint_map() {
    let (cluster, _admin) = TestCluster::mounted().await;
    cluster.put("f", "through the proxy");
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let mapped = format!("http://{}", listener.local_addr().unwrap());
    let store = cluster.s3.address();
    let proxy = tokio::spawn(async move {
        let (mut client, _) = listener.accept().await.unwrap();
        let mut request = Vec::new();
        while !request.ends_with(b"\r\n\r\n") {
            request.push(client.read_u8().await.unwrap());
        }
        let mut store = TcpStream::connect(store).await.unwrap();
        store.write_all(&request).await.unwrap();
        tokio::spawn(async move { tokio::io::copy_bidirectional(&mut client, &mut store).await });
        String::from_utf8(request).unwrap()
    });
    let token = user(&cluster, "reader", "/data", Access::Read).await;
    let map = |config: &mut ClientConfig| {
        *config = cluster.config_as(&token);
        config.read.cache = false;
        config
            .ufs
            .endpoint_map
            .insert(cluster.s3.endpoint(), mapped);
    };
    let fs = cluster.client_with(map).await;
    assert_eq!(
        fs.read_to_string("/data/f").await.unwrap(),
        "through the proxy"
    );
    // The first connection to the proxy is the reader's, not the server's.
    let request = with_timeout(proxy).await.unwrap();
    assert!(
        request.starts_with("GET /test-bucket/f?X-Amz-"),
        "{request}"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn one_reader_cannot_take_all_refreshes() {
    let (cluster, admin) = TestCluster::mounted().await;
    cluster.put("fast/f", "");
    let slow = S3Server::builder()
        .credentials("test", SECRET)
        .bucket("slow");
    let slow = slow.start().await.unwrap();
    for number in 0..40 {
        slow.backdoor().put("slow", &format!("{number}/f"), "");
    }
    let request = MountRequest::new(p("/slow"), "s3://slow")
        .option("endpoint", slow.endpoint())
        .option("access_key_id", "test")
        .option("secret_access_key", SECRET);
    let mount = admin.mount(request).await.unwrap().entry.id;
    admin
        .sync(&p("/slow"), SyncOptions::default())
        .await
        .unwrap();
    let other = reader(&cluster).await;
    let hang = FaultRule::new(FaultAction::Hang).on(S3Operation::ListObjectsV2);
    let rule = slow.faults().add(hang);
    let token = user(&cluster, "greedy", "/slow", Access::Read).await;
    let raw = raw_client(&cluster.config_as(&token));
    let scope = RefreshScope::Directory(Duration::ZERO);
    let listings = (0..40).map(|id| {
        let path = p(&format!("/slow/{id}"));
        raw.refresh(RefreshRequest {
            hint: Default::default(),
            id,
            mount,
            path,
            scope,
        })
    });
    // A listing that hangs may time out before the check has finished.
    let greedy = async {
        futures::future::join_all(listings).await;
        std::future::pending::<()>().await;
    };
    let check = async {
        eventually(async || (slow.faults().hits(rule) >= 8).then_some(()).ok_or("")).await;
        assert_eq!(list_tree(&other, "/data/fast").await, ["/data/fast/f"]);
    };
    tokio::select! {
        biased;
        () = with_timeout(check) => {}
        () = greedy => {}
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_mount_without_credentials_has_readers_only_if_it_is_public_or_allowed() {
    let allowed = tempfile::tempdir().unwrap();
    let other = tempfile::tempdir().unwrap();
    let uri = |dir: &tempfile::TempDir| format!("file://{}", dir.path().display());
    let stores = vec![uri(&allowed)];
    let cluster = TestCluster::start_with(Profile::Aws, |config| {
        config.identity.allowed_stores = stores
    });
    let cluster = cluster.await;
    let admin = cluster.client().await;
    let public = S3Server::builder().bucket("open").public_reads();
    let public = public.start().await.unwrap();
    public.backdoor().put("open", "f", "data");
    std::fs::write(allowed.path().join("f"), "data").unwrap();
    let public_mount = MountRequest::new(p("/public"), "s3://open").readonly(true);
    for request in [
        MountRequest::new(p("/allowed"), uri(&allowed)),
        MountRequest::new(p("/other"), uri(&other)),
        public_mount
            .option("endpoint", public.endpoint())
            .option("anonymous", "true"),
    ] {
        admin.mount(request).await.unwrap();
    }
    let token = cluster.add_user("reader", false, &[]).await;
    let fs = cluster.connect_as(&token).await;
    for path in ["/allowed", "/public"] {
        cluster.grant("reader", path, Access::Read).await;
        assert_eq!(fs.read(format!("{path}/f")).await.unwrap(), b"data");
    }
    assert_eq!(requests(&cluster, "sign_reads").await, 0.0);

    let grantee = "reader".parse().unwrap();
    let path = p("/other");
    let error = cluster
        .admin()
        .grant(&grantee, &path, Access::Read)
        .await
        .unwrap_err();
    assert!(
        error.to_string().contains("identity.allowed_stores"),
        "{error}"
    );
    assert!(!fs.exists("/other").await.unwrap());
    // A writer uses its own identity, and cannot make the server use the server's.
    cluster.grant("reader", "/other", Access::Write).await;
    let mount = fs.metadata("/other").await.unwrap().mount.unwrap();
    let scope = RefreshScope::Tree(Duration::ZERO);
    let raw = raw_client(&cluster.config_as(&token));
    let error = raw
        .refresh(RefreshRequest {
            hint: Default::default(),
            id: 1,
            mount,
            path,
            scope,
        })
        .await
        .unwrap_err();
    assert!(
        error.to_string().contains("identity.allowed_stores"),
        "{error}"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn a_server_fetches_headers_for_a_reader_with_one_head() {
    let (cluster, admin) = TestCluster::mounted().await;
    let fs = reader(&cluster).await;
    let put = |key: &str, color: &str| {
        let metadata = [("color".to_owned(), color.to_owned())].into();
        let bucket = cluster.bucket();
        bucket.put_with_metadata(BUCKET, key, "x".repeat(5000), metadata);
    };
    let color = async |path| {
        cluster.s3.stats().reset();
        let options = StatOptions::new().resolve_headers(true);
        let status = fs.stat(&p(path), options).await.unwrap();
        let heads = cluster.s3.stats().snapshot();
        assert_eq!(heads.requests(S3Operation::HeadObject), 1, "{path}");
        status.headers.unwrap().metadata["color"].clone()
    };
    put("fresh", "red");
    put("expired", "green");
    list_tree(&fs, "/data").await;
    set_interval(&admin, SyncInterval::Never).await;
    assert_eq!(color("/data/fresh").await, "red");
    set_interval(&admin, SyncInterval::Every(Duration::ZERO)).await;
    assert_eq!(color("/data/expired").await, "green");
    put("expired", "blue");
    assert_eq!(color("/data/expired").await, "blue");
}
