//! Mounts of read-only stores: `hf://`, `https://` and public buckets.

use std::time::Duration;

use arustio_client::{Client, ErrorKind, MountControl as _, MountRequest};
use arustio_fake_s3::{Profile, S3Server};
use arustio_testkit::test_cluster::{TestCluster, p};
use arustio_types::access::Access;
use arustio_ufs::testing::web_server::FakeWebServer;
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

#[tokio::test]
async fn four_clients_that_load_a_model_concurrently_download_it_once() {
    const TIMEOUT: Duration = Duration::from_secs(60);
    let cluster = TestCluster::start_with(Profile::Aws, |it| it.block.fill.lease = TIMEOUT).await;
    let hub = FakeWebServer::start().await.unwrap();
    let weights: Vec<u8> = (0..3_000_000_u32).flat_map(u32::to_le_bytes).collect();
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
    web.put("/files.txt", "dir/f");
    web.put("/dir/f", "/site");
    let s3 = S3Server::builder().bucket("open").public_reads();
    let s3 = s3.start().await.unwrap();
    s3.backdoor().put("open", "dir/f", "/bucket");
    let bucket = MountRequest::new(p("/bucket"), "s3://open").readonly(true);
    let bucket = bucket.option("endpoint", s3.endpoint());
    let token = cluster.add_user("reader", false, &[]).await;
    for request in [
        request(&web, "/hub", "hf://datasets/org/set"),
        request(&web, "/site", "https://example.com/files.txt"),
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
