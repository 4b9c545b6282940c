//! The `s3` role: joining, the cache of accounts, connection limits, shutdown, audit records and
//! metrics.

use std::time::Duration;

use arustio_admin::JoinRoles;
use arustio_client::{MountControl as _, MountRequest};
use arustio_fake_s3::S3Server;
use arustio_server::Role;
use arustio_testkit::size::test_size;
use arustio_testkit::test_cluster::{HANG_TIMEOUT, TestServer, eventually, p, with_timeout};
use arustio_types::access::Access;
use arustio_types::cluster::NodeChange;
use futures::future::join_all;
use serde_json::Value;
use tokio::net::TcpStream;

use crate::s3_endpoint::fixture::{Fixture, create_key, s3_address};
use crate::s3_endpoint::http::{Connection, Key, Request};
use crate::security::machine::{CLI, CLIENT_CONFIG, Machine, SERVER, finish};

const LOOKUPS: &str = "arustio_s3_key_lookups_total";
const CONNECTIONS: &str = "arustio_s3_connections";

/// Returns a server that joins the cluster in `roles`, without starting it.
pub(crate) async fn joining(fixture: &Fixture, token: JoinRoles, roles: &[Role]) -> TestServer {
    let admin = fixture.cluster.admin();
    let issued = admin.create_join_token(token, 5 * HANG_TIMEOUT);
    let issued = issued.await.unwrap();
    TestServer::new(|config| {
        config.server.role = roles.to_vec();
        config.cluster.join = vec![issued.address];
        config.cluster.token = Some(issued.token.into());
    })
}

fn request(server: &TestServer, key: &Key, method: &str, path: &str) -> Request {
    Request::new(s3_address(server), method, path).key(key)
}

async fn wait_for_metric(server: &TestServer, name: &str, expected: f64) {
    eventually(async || match server.metric_or_zero(name).await {
        value if value == expected => Ok(()),
        value => Err(format!("{name} is {value}, not {expected}")),
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_standalone_server_joins_without_the_cluster_key_and_can_be_removed() {
    let fixture = Fixture::start().await;
    let key = fixture.user_key("ann", &[("/", Access::Write)]).await;
    let admin = fixture.cluster.admin();
    let mut server = joining(&fixture, JoinRoles::S3, &[Role::S3]).await;
    server.start().await;
    let put = request(&server, &key, "PUT", "/bucket/a").body("joined");
    put.send().await.success();
    assert_eq!(fixture.get("/bucket/a").await.text(), "joined");
    assert!(!server.data_dir().join("cluster.key").exists());
    let nodes = admin.nodes().await.unwrap().nodes;
    assert_eq!((nodes[1].state(), nodes[1].is_alive), ("s3", false));

    server.stop().await;
    server.config.cluster.token = None;
    server.start().await;
    let read = request(&server, &key, "GET", "/bucket/a").send().await;
    assert_eq!(read.text(), "joined");

    admin
        .change_node(nodes[1].id(), NodeChange::Remove)
        .await
        .unwrap();
    let rejected = request(&server, &fixture.key, "GET", "/bucket/a")
        .send()
        .await;
    assert_eq!(rejected.status, 503, "{rejected:?}");
    let error = with_timeout(server.server().failed()).await.to_string();
    assert!(error.contains("was removed"), "{error}");
    server.stop().await;
    server.open().await.unwrap();
    let error = server.ready().await.unwrap_err().to_string();
    assert!(error.contains("was removed"), "{error}");
}

#[tokio::test(flavor = "multi_thread")]
async fn servers_that_advertise_the_same_address_share_one_entry() {
    let fixture = Fixture::start().await;
    let admin = fixture.cluster.admin();
    let replica = async || {
        let mut server = joining(&fixture, JoinRoles::S3, &[Role::S3]).await;
        server.config.server.advertise = Some("localhost:1".to_owned());
        server.start().await;
        // A restart needs no token.
        server.stop().await;
        server.config.cluster.token = None;
        server.start().await;
        server
    };
    let (first, second) = tokio::join!(Box::pin(replica()), Box::pin(replica()));
    let nodes = admin.nodes().await.unwrap().nodes;
    assert_eq!(nodes.len(), 2);
    let removed = admin.change_node(nodes[1].id(), NodeChange::Remove);
    removed.await.unwrap();
    let replacement = Box::pin(replica()).await;
    for (server, status) in [(&first, 503), (&second, 503), (&replacement, 200)] {
        let response = request(server, &fixture.key, "GET", "/").send().await;
        assert_eq!(response.status, status);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_role_runs_next_to_a_joined_block_node_or_metadata_server_and_without_a_token() {
    let fixture = Fixture::start().await;
    fixture.put("/bucket/a", "shared").await.success();
    let all_roles = [Role::Metadata, Role::Block, Role::S3];
    let mut member = joining(&fixture, JoinRoles::Metadata, &all_roles).await;
    let mut cache = joining(&fixture, JoinRoles::BlockAndS3, &all_roles[1..]).await;
    member.start().await;
    cache.start().await;
    for server in [&member, &cache, &fixture.second_endpoint().await] {
        let read = request(server, &fixture.key, "GET", "/bucket/a")
            .send()
            .await;
        assert_eq!(read.text(), "shared");
    }
    eventually(async || {
        let nodes = fixture.cluster.admin().nodes().await.unwrap().nodes;
        let states: Vec<_> = nodes.iter().map(|node| node.state()).collect();
        (states == ["serves"; 3])
            .then_some(())
            .ok_or(format!("{states:?}"))
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn only_the_servers_own_user_reaches_its_files_unless_they_are_listed() {
    let private = tempfile::tempdir().unwrap();
    let listed = tempfile::tempdir().unwrap();
    let uri = |dir: &tempfile::TempDir| format!("file://{}", dir.path().display());
    let fixture =
        Fixture::without_mounts(|config| config.identity.allowed_stores = vec![uri(&listed)]).await;
    for (path, dir) in [("/private", &private), ("/listed", &listed)] {
        let mounted = fixture.fs.mount(MountRequest::new(p(path), uri(dir)));
        mounted.await.unwrap();
    }
    let grants = [("/private", Access::Write), ("/listed", Access::Write)];
    let key = fixture.user_key("ann", &grants).await;
    let put = |path| fixture.request("PUT", path).key(&key).body("x").send();
    put("/listed/a").await.success();
    put("/private/a").await.assert_error(400, "InvalidArgument");
    assert!(!private.path().join("a").exists());
    fixture.put("/private/b", "x").await.success();
    let elsewhere = fixture.second_endpoint().await;
    let put = request(&elsewhere, &fixture.key, "PUT", "/private/c").body("x");
    put.send().await.assert_error(400, "InvalidArgument");
}

#[tokio::test(flavor = "multi_thread")]
async fn an_administrators_key_needs_no_cloud_identity_at_a_standalone_server() {
    let identity = [
        ("AWS_ACCESS_KEY_ID", "key"),
        ("AWS_SECRET_ACCESS_KEY", "secret"),
    ];
    let store = S3Server::builder().credentials("key", "secret");
    let store = store.bucket("store").sts(Duration::from_secs(900));
    let store = store.start().await.unwrap();
    let mut leader = Machine::new();
    let mut init = leader.command(SERVER, &format!("--init --advertise {}", leader.host));
    let allowed = r#"["s3://store/results", "s3://store/models"]"#;
    init.envs(identity)
        .env("ARUSTIO_IDENTITY__ALLOWED_STORES", allowed);
    leader.spawn(init).await;
    for (name, flag) in [("results", ""), ("models", " --read-only"), ("other", "")] {
        store.backdoor().put("store", &format!("{name}/a"), name);
        let endpoint = store.endpoint();
        let mount = format!("fs mount /{name} s3://store/{name} -o endpoint={endpoint}{flag}");
        let mut mount = leader.command(CLI, &mount);
        mount.env("ARUSTIO_CONFIG", CLIENT_CONFIG);
        finish(mount.envs(identity)).await.unwrap();
    }
    let token = leader.cli("admin join-token --role s3").await;
    let mut server = TestServer::new(|config| {
        config.server.role = vec![Role::S3];
        config.cluster.join = vec![leader.address()];
        config.cluster.token = Some(token.trim().to_owned().into());
    });
    server.start().await;
    let key: Value = leader.cli("--json s3 credentials").await.parse().unwrap();
    let key = Key {
        id: key["access_key_id"].as_str().unwrap().to_owned(),
        secret: key["secret_access_key"].as_str().unwrap().to_owned(),
    };
    for name in ["results", "models"] {
        let get = request(&server, &key, "GET", &format!("/{name}/a"));
        assert_eq!(get.send().await.success().text(), name);
    }
    let put = |path| request(&server, &key, "PUT", path).body("x").send();
    put("/results/b").await.success();
    assert_eq!(store.backdoor().get("store", "results/b").unwrap(), "x");
    put("/other/b").await.assert_error(403, "AccessDenied");
}

#[tokio::test(flavor = "multi_thread")]
async fn an_insecure_server_still_verifies_signatures() {
    let fixture = Fixture::start_with(|config| config.server.insecure = true).await;
    fixture.put("/bucket/a", "x").await.success();
    let mut presigned = fixture.request("GET", "/bucket").query("list-type", "2");
    presigned.presigned_seconds = Some(3_600);
    assert_eq!(presigned.send().await.elements("Key"), ["a"]);
    let anonymous = Request::new(fixture.address(), "GET", "/bucket/a");
    anonymous.send().await.assert_error(403, "AccessDenied");
}

#[tokio::test(flavor = "multi_thread")]
async fn unknown_keys_evict_no_known_key_and_malformed_ones_are_not_looked_up() {
    let fixture = Fixture::start_with(|config| config.s3.active_keys = 1).await;
    let server = &fixture.cluster.servers[0];
    fixture.get("/").await.success();
    let ids = (b'A'..=b'T').map(|letter| char::from(letter).to_string());
    for id in ids.flat_map(|letter| [letter.repeat(20), letter]) {
        let secret = "wrong".to_owned();
        let response = request(server, &Key { id, secret }, "GET", "/")
            .send()
            .await;
        response.assert_error(403, "InvalidAccessKeyId");
    }
    assert_eq!(server.metric(LOOKUPS).await, 21.0);
    let connects = "arustio_server_requests_total{method=\"hello\",kind=\"ok\"}";
    let before = server.metric(connects).await;
    fixture.get("/").await.success();
    assert_eq!(server.metric(connects).await, before);
}

#[tokio::test(flavor = "multi_thread")]
async fn an_evicted_client_finishes_its_requests_and_is_then_closed() {
    let fixture = Fixture::start_with(|config| config.s3.active_keys = 1).await;
    let server = &fixture.cluster.servers[0];
    let closed = "arustio_server_requests_total{method=\"report_usage\",kind=\"ok\"}";
    let body = vec![7; 32 << 20];
    fixture.cluster.put("bucket/large", body.clone());
    let mut download = fixture.request("GET", "/bucket/large").start().await;
    download.response_head().await.success();
    // Each of these keys evicts the previous one. A client reports its usage when it is closed.
    for path in ["/bucket/a", "/bucket/b", "/bucket/c"] {
        let key = create_key(&fixture.fs).await;
        request(server, &key, "PUT", path).send().await.success();
    }
    eventually(async || {
        let count = server.metric_or_zero(closed).await;
        (count >= 2.0).then_some(()).ok_or("no client was closed")
    })
    .await;
    let mut received = Vec::new();
    download.read_exact(body.len(), &mut received).await;
    assert!(received == body);
}

#[tokio::test(flavor = "multi_thread")]
async fn many_slow_clients_do_not_lock_out_others() {
    let clients = test_size(200, 1_000);
    let fixture = Fixture::start_with(|config| config.s3.connections = clients + 100).await;
    let server = &fixture.cluster.servers[0];
    let mut slow = Vec::new();
    for number in 0..clients {
        let put = fixture.request("PUT", &format!("/bucket/{}", number % 2));
        let put = put.header("expect", "100-continue").body(vec![0; 1_000]);
        let mut upload = put.start().await;
        assert_eq!(upload.response().await.status, 100);
        upload.write(&[0; 999]).await;
        slow.push(upload);
    }
    // These fill the port several times over, and never finish their headers.
    let mut anonymous = Vec::new();
    for _ in 0..400 {
        let mut connection = Connection::open(fixture.address()).await;
        connection.write(b"GET / HTTP/1.1\r\nhost: ").await;
        anonymous.push(connection);
    }
    fixture.put("/bucket/0", "fast").await.success();
    assert_eq!(fixture.get("/bucket/0").await.text(), "fast");
    assert!(anonymous[0].read_until_closed().await.is_empty());
    slow[0].write(&[0]).await;
    slow[0].response().await.success();
    drop((slow, anonymous));
    wait_for_metric(server, CONNECTIONS, 0.0).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn idle_connections_and_incomplete_headers_time_out() {
    let fixture =
        Fixture::start_with(|config| config.s3.idle_timeout = Duration::from_secs(3)).await;
    let mut idle = Connection::open(fixture.address()).await;
    idle.send(&fixture.request("GET", "/")).await.success();
    let mut incomplete = Connection::open(fixture.address()).await;
    incomplete.write(b"GET / HTTP/1.1\r\n").await;
    join_all([idle.read_until_closed(), incomplete.read_until_closed()]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_stopping_server_finishes_the_requests_in_flight() {
    let mut fixture =
        Fixture::start_with(|config| config.server.shutdown_grace = 10 * HANG_TIMEOUT).await;
    let address = fixture.address();
    let mut idle = Connection::open(fixture.address()).await;
    idle.send(&fixture.request("GET", "/")).await.success();
    let put = fixture.request("PUT", "/bucket/a").body("late");
    let mut upload = put.header("expect", "100-continue").start().await;
    assert_eq!(upload.response().await.status, 100);
    tokio::join!(fixture.cluster.servers[0].stop(), async {
        idle.read_until_closed().await;
        eventually(async || {
            TcpStream::connect(address)
                .await
                .err()
                .ok_or("the port is open")
        })
        .await;
        upload.write(b"late").await;
        upload.response().await.success();
    });
    assert_eq!(fixture.cluster.object("bucket/a").unwrap(), "late");
}

#[tokio::test(flavor = "multi_thread")]
async fn requests_appear_in_the_audit_log_and_the_metrics() {
    let mut fixture = Fixture::start().await;
    let reader = fixture.user_key("ann", &[("/", Access::Read)]).await;
    fixture.put("/bucket/a", "12345").await.success();
    let server = &mut fixture.cluster.servers[0];
    request(server, &reader, "GET", "/bucket/a")
        .send()
        .await
        .success();
    request(server, &reader, "GET", "/bucket/missing")
        .send()
        .await;
    request(server, &reader, "PUT", "/bucket/b").send().await;
    Request::new(s3_address(server), "GET", "/bucket/a")
        .send()
        .await;
    for (name, expected) in [
        (
            "arustio_s3_requests_total{operation=\"PutObject\",status=\"200\"}",
            1.0,
        ),
        (
            "arustio_s3_requests_total{operation=\"PutObject\",status=\"403\"}",
            1.0,
        ),
        (
            "arustio_s3_requests_total{operation=\"GetObject\",status=\"200\"}",
            1.0,
        ),
        ("arustio_s3_body_bytes_total{direction=\"in\"}", 5.0),
    ] {
        wait_for_metric(server, name, expected).await;
    }
    server.stop().await;
    let log = std::fs::read_to_string(server.data_dir().join("audit.log")).unwrap();
    assert!(!log.contains(&reader.secret));
    let summary = |line| {
        let record: Value = serde_json::from_str(line).unwrap();
        let fields = ["user", "auth", "action", "target", "outcome", "error"];
        fields
            .map(|field| record[field].as_str().unwrap_or("-"))
            .join(" ")
    };
    let records: Vec<_> = log.lines().map(summary).collect();
    for expected in [
        "system s3_key s3.PutObject /bucket/a ok -",
        "ann s3_key s3.GetObject /bucket/a ok -",
        "ann s3_key s3.GetObject /bucket/missing failed NoSuchKey",
        "ann s3_key s3.PutObject /bucket/b denied AccessDenied",
        "anonymous none s3.",
    ] {
        let is_recorded = records.iter().any(|record| record.starts_with(expected));
        assert!(is_recorded, "{expected}: {records:#?}");
    }
}
