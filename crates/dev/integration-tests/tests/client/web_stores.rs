//! Mounts of read-only stores: `hf://`, public buckets and the unsupported `https://`.

use std::time::Duration;

use arustio_client::{
    CacheControl as _, Client, ErrorKind, FileSystem as _, FsError, ListOptions, LoadEvent,
    LoadOptions, MountControl as _, MountRequest, OpenOptions, StatOptions,
};
use arustio_fake_s3::{Profile, S3Server};
use arustio_meta::store::MetadataStore as _;
use arustio_testkit::test_cluster::{TestCluster, p};
use arustio_types::access::Access;
use arustio_types::meta::credential::Credential;
use arustio_types::meta::mount::{MountCapabilities, MountSpec};
use arustio_types::meta::setting::{PathConf, SyncInterval};
use arustio_types::meta::users::{AccessChange, Grantee};
use arustio_types::meta::{Command, Outcome, RequestContext};
use arustio_ufs::testing::web_server::FakeWebServer;
use futures::TryStreamExt as _;
use futures::future::join_all;

fn request(server: &FakeWebServer, path: &str, uri: &str) -> MountRequest {
    MountRequest::new(p(path), uri).option("endpoint", server.endpoint())
}

async fn read(fs: &Client, path: &str) -> String {
    fs.read_to_string(path).await.unwrap()
}

#[tokio::test]
async fn hub_mount_is_read_only_and_stays_on_its_commit_until_it_is_updated() {
    let cluster = TestCluster::start().await;
    let hub = FakeWebServer::start().await;
    let fs = cluster.client().await;
    let hub = hub.unwrap();
    let first = hub.commit("org/model", "main", &[("f", b"first")]);
    let model = request(&hub, "/m", "hf://org/model");
    let spec = fs.mount(model.clone()).await.unwrap().entry.spec;
    assert!(spec.readonly);
    assert_eq!(spec.options["commit"], first);
    let error = fs.write("/m/new", "x").await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::ReadOnly, "{error}");

    hub.commit("org/model", "main", &[("f", b"second")]);
    assert!(fs.mount(model.clone()).await.unwrap().already_mounted);
    fs.update_mount(model.clone()).await.unwrap();
    assert_eq!(read(&cluster.client().await, "/m/f").await, "first");

    fs.update_mount(model.option("commit", "")).await.unwrap();
    assert_eq!(read(&fs, "/m/f").await, "second");
}

const HTTPS_URI: &str = "https://example.com/files.txt";

#[track_caller]
fn assert_names_https(error: &FsError) {
    assert_eq!(error.kind(), ErrorKind::Unsupported, "{error}");
    let message = error.to_string();
    assert!(message.contains("https:// is not supported"), "{message}");
}

#[tokio::test]
async fn new_mount_of_a_removed_store_type_fails_with_its_name() {
    let cluster = TestCluster::start().await;
    let fs = cluster.client().await;
    let site = MountRequest::new(p("/site"), HTTPS_URI).option("ca_bundle", "");
    assert_names_https(&fs.mount(site).await.unwrap_err());
    assert!(fs.mounts().await.unwrap().is_empty());
}

/// Adds `spec` to the mount table, bypassing the validation in the server's RPC handler.
async fn store_unchecked_mount(cluster: &TestCluster, spec: MountSpec) {
    let store = cluster.servers[0].metadata();
    let mut context = RequestContext::default();
    let open = Command::OpenSession {
        nonce: 1,
        ttl: Duration::from_secs(600),
    };
    let opened = store.propose(context.clone(), open).await.unwrap().outcome;
    let Outcome::SessionOpened { session } = opened else {
        panic!("{opened:?}");
    };
    context.id.session = session;
    context.id.sequence = 1;
    let proposed = store.propose(context, Command::Mount(spec)).await;
    let mounted = proposed.unwrap().outcome;
    assert!(matches!(mounted, Outcome::Mounted { .. }), "{mounted:?}");
}

#[tokio::test]
async fn stored_mount_of_a_removed_store_type_fails_with_its_name_and_can_be_unmounted() {
    let (cluster, fs) = TestCluster::mounted().await;
    let spec = MountSpec {
        path: p("/site"),
        uri: HTTPS_URI.to_owned(),
        options: [].into(),
        credential: Credential::Provider,
        readonly: true,
        bound_to: None,
        capabilities: MountCapabilities::default(),
    };
    store_unchecked_mount(&cluster, spec).await;
    let token = cluster.add_user("reader", false, &[]).await;
    // The RPC rejects a new grant on such a mount, so store one as an earlier version did.
    let grant = Command::ChangeAccess(AccessChange::Grant {
        grantee: Grantee::User("reader".to_owned()),
        path: p("/site"),
        access: Access::Read,
    });
    let store = cluster.servers[0].metadata();
    let granted = store.propose(RequestContext::default(), grant).await;
    assert_eq!(granted.unwrap().outcome, Outcome::Done);
    for client in [&fs, &cluster.connect_as(&token).await] {
        assert_names_https(&client.read_to_string("/site/f").await.unwrap_err());
        let listed = client.list(&p("/site"), ListOptions::new());
        assert_names_https(&listed.try_collect::<Vec<_>>().await.unwrap_err());
    }

    let root = fs.list(&p("/"), ListOptions::new());
    assert_eq!(root.try_collect::<Vec<_>>().await.unwrap().len(), 2);
    assert_eq!(fs.mounts().await.unwrap().len(), 2);
    cluster.revoke("reader", "/site").await;
    fs.unmount(&p("/site"), false).await.unwrap();
    assert_eq!(fs.mounts().await.unwrap().len(), 1);
}

/// Returns the number of requests to `hub` whose URL contains `part`.
fn count_requests(hub: &FakeWebServer, part: &str) -> usize {
    let state = hub.state();
    state
        .requests
        .iter()
        .filter(|(url, _)| url.contains(part))
        .count()
}

async fn list_tree(fs: &Client) -> Vec<String> {
    let entries = fs.list(&p("/m"), ListOptions::new().recursive(true));
    let paths = entries.map_ok(|entry| entry.path.to_string());
    paths.try_collect().await.unwrap()
}

/// Loads `/m`, and returns how often the load waited for a rate limit.
async fn load_model(fs: &Client) -> usize {
    let mut events = fs.load(vec![p("/m")], LoadOptions::new());
    let mut waits = 0;
    while let Some(event) = events.try_next().await.unwrap() {
        match event {
            LoadEvent::File(file) => assert!(file.error.is_none(), "{file:?}"),
            LoadEvent::RateLimited(_) => waits += 1,
            _ => {}
        }
    }
    waits
}

#[tokio::test]
async fn hub_commit_is_listed_once_for_all_clients() {
    let (cluster, admin) = TestCluster::mounted().await;
    let hub = FakeWebServer::start().await.unwrap();
    let large = vec![7; 20 << 20];
    hub.commit(
        "org/model",
        "main",
        &[("a/f", b"a"), ("b/f", b"b"), ("large", &large)],
    );
    admin
        .mount(request(&hub, "/m", "hf://org/model"))
        .await
        .unwrap();
    assert_eq!(count_requests(&hub, "/tree/"), 2, "a page has two files");
    hub.state().requests.clear();

    let token = cluster.add_user("reader", false, &[]).await;
    cluster.grant("reader", "/m", Access::Read).await;
    for (fs, dir) in [
        (cluster.client().await, "a"),
        (cluster.connect_as(&token).await, "b"),
    ] {
        let path = p(&format!("/m/{dir}/f"));
        let stat = StatOptions::new;
        for options in [stat().resolve_link(true), stat().resolve_headers(true)] {
            assert_eq!(fs.stat(&path, options).await.unwrap().size, 1);
        }
        assert_eq!(read(&fs, path.as_str()).await, dir);
        assert!(!fs.exists(format!("/m/{dir}/missing")).await.unwrap());
        assert_eq!(list_tree(&fs).await.len(), 5);
        // In another store, a cache hit in a partly cached file would revalidate the file.
        let options = OpenOptions::new().revalidate(true);
        let file = fs.open_with(&p("/m/large"), options).await.unwrap();
        assert_eq!(file.read_at(1 << 20, 1).await.unwrap()[..], [7]);
    }
    admin.copy("/m/a/f", "/data/copy").await.unwrap();
    assert_eq!(count_requests(&hub, "/api/"), 0);
}

#[tokio::test]
async fn cached_hub_commit_needs_no_requests_even_after_a_restart() {
    let mut cluster = TestCluster::start().await;
    // Only a wiped server has an engine that survives a restart.
    cluster.stop_all().await;
    cluster.servers[0].wipe();
    cluster.start_all().await;
    let hub = FakeWebServer::start().await.unwrap();
    hub.commit("org/model", "main", &[("dir/f", b"content")]);
    let fs = cluster.client().await;
    fs.mount(request(&hub, "/m", "hf://org/model"))
        .await
        .unwrap();
    let mut conf = PathConf::default();
    conf.set("sync.interval", "0").unwrap();
    fs.set_conf(&p("/"), conf, Vec::new()).await.unwrap();
    fs.close().await.unwrap();
    cluster.stop_all().await;
    cluster.start_all().await;
    hub.state().requests.clear();
    load_model(&cluster.client().await).await;

    hub.state().throttled_requests = usize::MAX;
    let fs = cluster.client().await;
    assert_eq!(read(&fs, "/m/dir/f").await, "content");
    assert!(!fs.exists("/m/dir/missing").await.unwrap());
    assert_eq!(list_tree(&fs).await, ["/m/dir", "/m/dir/f"]);
    assert_eq!(count_requests(&hub, ""), 1, "only the load's download");
    let conf = fs.conf(&p("/m/dir")).await.unwrap();
    assert_eq!(conf.effective.sync_interval, Some(SyncInterval::Never));

    // A mount inside the commit is not immutable.
    fs.mount(MountRequest::new(p("/m/inner"), "mem://inner"))
        .await
        .unwrap();
    let conf = fs.conf(&p("/m/inner")).await.unwrap();
    assert_eq!(
        conf.effective.sync_interval,
        Some(SyncInterval::Every(Duration::ZERO))
    );
}

#[tokio::test]
async fn new_hub_commit_replaces_all_files_and_is_never_mixed_with_the_old_one() {
    let cluster = TestCluster::start().await;
    let hub = FakeWebServer::start().await.unwrap();
    hub.commit(
        "org/model",
        "main",
        &[("dir/f", b"old"), ("removed/f", b"x")],
    );
    let admin = cluster.client().await;
    let model = request(&hub, "/m", "hf://org/model");
    admin.mount(model.clone()).await.unwrap();
    // This client caches the mount with the old commit.
    let fs = cluster.client().await;
    let opened = fs.open("/m/dir/f").await.unwrap();

    hub.commit("org/model", "main", &[("added", b"x"), ("dir/f", b"new")]);
    admin
        .update_mount(model.option("commit", ""))
        .await
        .unwrap();
    assert_eq!(read(&fs, "/m/dir/f").await, "new");
    assert_eq!(opened.read_at(0, 3).await.unwrap(), "old");
    assert!(!fs.exists("/m/removed/f").await.unwrap());
    assert_eq!(list_tree(&fs).await, ["/m/added", "/m/dir", "/m/dir/f"]);
}

#[tokio::test]
async fn load_waits_for_a_rate_limit_that_outlasts_the_retries_of_a_read() {
    let cluster = TestCluster::start().await;
    let hub = FakeWebServer::start().await.unwrap();
    hub.commit("org/model", "main", &[("f", b"content")]);
    let fs = cluster.client().await;
    fs.mount(request(&hub, "/m", "hf://org/model"))
        .await
        .unwrap();
    // The loader sends one request, and then so does the caller, which may have its own limit.
    hub.state().throttled_requests = 2;
    hub.state().retry_after_seconds = Some(10);
    assert_eq!(load_model(&fs).await, 1);
    assert_eq!(read(&fs, "/m/f").await, "content");
    assert_eq!(count_requests(&hub, "/resolve/"), 3);
}

#[tokio::test]
async fn four_clients_that_load_a_model_concurrently_download_it_once() {
    const TIMEOUT: Duration = Duration::from_secs(60);
    let cluster = TestCluster::start_with(Profile::Aws, |it| it.block.fill.lease = TIMEOUT).await;
    let hub = FakeWebServer::start().await.unwrap();
    let weights = (0..250).collect::<Vec<u8>>().repeat(48_000);
    let files: [(&str, &[u8]); 2] = [("config.json", b"{}"), ("model.safetensors", &weights)];
    hub.commit("org/model", "main", &files);
    let connect = |_| cluster.client_with(|config| config.read.fill_wait = TIMEOUT);
    let clients = join_all((0..4).map(connect)).await;
    let model = request(&hub, "/m", "hf://org/model");
    clients[0].mount(model).await.unwrap();
    join_all(clients.iter().map(async |fs| {
        for (name, content) in files {
            assert!(fs.read(format!("/m/{name}")).await.unwrap() == content);
        }
    }))
    .await;
    assert_eq!(hub.state().bytes_sent, weights.len() + 2);
}

#[tokio::test]
async fn user_with_a_read_grant_reads_public_stores_without_credentials() {
    let cluster = TestCluster::start().await;
    let web = FakeWebServer::start().await;
    let admin = cluster.client().await;
    let web = web.unwrap();
    web.commit("datasets/org/set", "main", &[("dir/f", b"/hub")]);
    let s3 = S3Server::builder().bucket("open").public_reads();
    let s3 = s3.start().await.unwrap();
    s3.backdoor().put("open", "dir/f", "/bucket");
    let bucket = MountRequest::new(p("/bucket"), "s3://open").readonly(true);
    let bucket = bucket.option("endpoint", s3.endpoint());
    let token = cluster.add_user("reader", false, &[]).await;
    for request in [
        request(&web, "/hub", "hf://datasets/org/set"),
        bucket.option("anonymous", "true"),
    ] {
        let spec = admin.mount(request).await.unwrap().entry.spec;
        let path = spec.path.as_str();
        assert!(spec.readonly);
        cluster.grant("reader", path, Access::Read).await;
        let reader = cluster.connect_as(&token).await;
        assert_eq!(read(&reader, &format!("{path}/dir/f")).await, path);
    }
}
