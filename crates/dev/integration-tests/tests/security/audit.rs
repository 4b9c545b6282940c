//! The audit log of running servers.

use std::fs;
use std::sync::Arc;

use arustio_client::{FileCopyOptions, FileSystem as _, MountControl as _, OpenOptions};
use arustio_meta::MetadataStore as _;
use arustio_meta_client::MetadataClient as _;
use arustio_proto::cluster::v1::{JoinRequest, JoinResponse};
use arustio_proto::convert;
use arustio_proto::meta::v1 as meta;
use arustio_proto::meta::v1::metadata_service_client::MetadataServiceClient;
use arustio_testkit::s3::Profile;
use arustio_testkit::size::test_size;
use arustio_testkit::test_cluster::{SECRET, TestCluster, TestServer, eventually, p};
use arustio_types::access::Access;
use arustio_types::meta::users::AccessChange;
use arustio_types::meta::{Command, RequestContext};
use arustio_types::{ByteSize, ErrorKind};
use serde_json::Value;
use tokio::net::{TcpListener, TcpSocket};

use crate::security::machine::{Machine, SERVER};
use crate::security::readers::{raw_client, user};
use crate::security::rpcs::hostile::{RawClient, anonymous};
use crate::security::users::{channel_to, present};

/// Returns the text and the records of a stopped server's audit log.
fn read_log(server: &TestServer) -> (String, Vec<Value>) {
    let text = fs::read_to_string(server.data_dir().join("audit.log")).unwrap();
    let records = text.lines().map(|line| line.parse().unwrap()).collect();
    (text, records)
}

/// Returns the user, action, target and outcome of a record.
fn summary(record: &Value) -> String {
    let fields = ["user", "action", "target", "outcome"];
    let fields = fields.map(|field| record[field].as_str().unwrap());
    fields.join(" | ")
}

#[tokio::test(flavor = "multi_thread")]
async fn mutations_admin_actions_credentials_and_denials_are_recorded_without_secrets() {
    let (mut cluster, root) = TestCluster::mounted().await;
    root.create_dir("/private").await.unwrap();
    let token = cluster.add_user("ann", false, &["ml"]).await;
    cluster.grant("ann", "/data", Access::Write).await;
    cluster.admin().snapshot().await.unwrap();
    let ann = cluster.connect_as(&token).await;
    ann.write("/data/a", "text").await.unwrap();
    ann.read("/data/a").await.unwrap();
    ann.rename("/data/a", "/data/b").await.unwrap();
    ann.create_dir("/data/b").await.unwrap_err();
    ann.create_dir("/outside").await.unwrap_err();
    ann.metadata("/private").await.unwrap_err();
    let admin = arustio_admin::Admin::new(&cluster.config_as(&token)).unwrap();
    admin.users().await.unwrap_err();
    ann.close().await.unwrap();
    cluster.admin().remove_user("ann").await.unwrap();
    present(&cluster, &token).await.unwrap_err();
    cluster.stop_all().await;

    let (text, records) = read_log(&cluster.servers[0]);
    let summaries: Vec<_> = records.iter().map(summary).collect();
    for expected in [
        "system | mount | /data | ok",
        "system | user.add | ann --group ml | ok",
        "system | grant | ann /data write | ok",
        "system | raft.snapshot |  | ok",
        "ann | write.commit | /data/a | ok",
        "ann | rename | /data/a -> /data/b | ok",
        "ann | mkdir | /data/b | failed",
        "ann | mkdir | /outside | denied",
        "ann | rpc | users.v1.UserService/ListUsers | denied",
        "system | user.remove | ann | ok",
        "anonymous | rpc | users.v1.UserService/WhoAmI | denied",
    ] {
        let count = summaries.iter().filter(|line| *line == expected).count();
        assert_eq!(count, 1, "{expected}: {summaries:#?}");
    }
    let has = |start: &str| summaries.iter().any(|line| line.starts_with(start));
    assert!(has("ann | stat | /private | denied"), "{summaries:#?}");
    assert!(!has("ann | open") && !has("ann | cache.read"));
    assert!(has("ann | credential."), "{summaries:#?}");
    assert!(!text.contains(SECRET) && !text.contains(&token[token.len() - 40..]));
}

#[tokio::test(flavor = "multi_thread")]
async fn every_command_of_a_forwarded_batch_is_recorded_with_the_original_peer() {
    let mut cluster = TestCluster::bootstrapped(3).await;
    let token = cluster.add_user("ann", false, &[]).await;
    let follower = cluster.follower().await;
    // This proxy gives the client an address that no server uses.
    let target = cluster.servers[follower].address().parse().unwrap();
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    tokio::spawn(async move {
        let (mut inbound, _) = listener.accept().await?;
        let socket = TcpSocket::new_v4()?;
        socket.bind(([127, 0, 0, 42], 0).into())?;
        let mut outbound = socket.connect(target).await?;
        tokio::io::copy_bidirectional(&mut inbound, &mut outbound).await
    });
    let channel = channel_to(&address, &cluster.config_as(&token));
    let request = |command: Command| meta::ProposeRequest {
        context: Some((&RequestContext::default()).into()),
        command: convert::encode_command_with_secrets(&command).into(),
        more: Vec::new(),
    };
    let name = "ann".to_owned();
    let path = p("/data");
    let force = false;
    let batch = meta::ProposeRequest {
        more: vec![request(Command::Unmount { path, force })],
        ..request(Command::ChangeAccess(AccessChange::RemoveUser { name }))
    };
    let response = eventually(async || {
        let mut service = MetadataServiceClient::new(channel.clone());
        service.propose(batch.clone()).await
    });
    assert_eq!(response.await.into_inner().more.len(), 1);
    cluster.stop_all().await;

    assert!(!read_log(&cluster.servers[follower]).0.contains("unmount"));
    let records = cluster.servers.iter().flat_map(|server| read_log(server).1);
    let records: Vec<_> = records.filter(|record| record["user"] == "ann").collect();
    let mut summaries: Vec<_> = records.iter().map(summary).collect();
    summaries.sort();
    let expected = [
        "ann | unmount | /data | denied",
        "ann | user.remove | ann | denied",
    ];
    assert_eq!(summaries, expected);
    for record in records {
        assert!(record["peer"].as_str().unwrap().starts_with("127.0.0.42:"));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn failed_requests_of_an_anonymous_peer_do_not_displace_other_records() {
    let configure = |config: &mut arustio_server::ServerConfig| {
        config.audit.file_size = ByteSize::kib(256);
        config.audit.rotated_files = 1;
    };
    let mut cluster = TestCluster::start_with(Profile::Aws, configure).await;
    cluster.add_user("ann", false, &[]).await;
    // A request without a role fails before its token is checked. These records would fill the file.
    for _ in 0..20 {
        // One anonymous connection cannot send that many requests.
        let peer = RawClient::new(&cluster.servers[0].address(), &anonymous(&cluster));
        for _ in 0..100 {
            let response =
                peer.send::<JoinResponse>("cluster.v1.ClusterService/Join", JoinRequest::default());
            assert_eq!(response.await.unwrap_err().kind, ErrorKind::InvalidArgument);
        }
    }
    cluster.stop_all().await;
    let summaries: Vec<_> = (read_log(&cluster.servers[0]).1.iter())
        .filter(|record| record["action"] != "audit.dropped")
        .map(summary)
        .collect();
    for expected in [
        "system | user.add | ann | ok",
        "anonymous | cluster.join | block | denied",
    ] {
        assert!(summaries.iter().any(|line| line == expected), "{expected}");
    }
}

#[tokio::test]
async fn a_mount_with_audit_opens_records_cached_reads_without_raft_writes() {
    let files: usize = test_size(24, 64);
    let (mut cluster, root) = TestCluster::mounted().await;
    let paths: Vec<_> = (0..files).map(|number| format!("/data/{number}")).collect();
    for path in &paths {
        root.write(path, "text").await.unwrap();
    }
    let token = user(&cluster, "ann", "/data", Access::Read).await;
    // This client caches the mount without the option, so it reports nothing, like a modified one.
    let silent = user(&cluster, "eve", "/data", Access::Read).await;
    let silent = cluster.connect_as(&silent).await;
    silent.read("/data/3").await.unwrap();
    let request = cluster.mount_request("/data", "s3://test-bucket");
    let invalid = root.update_mount(request.clone().option("audit_opens", "maybe"));
    assert_eq!(
        invalid.await.unwrap_err().kind(),
        ErrorKind::InvalidArgument
    );
    root.update_mount(request.option("audit_opens", "YES"))
        .await
        .unwrap();

    let server = &cluster.servers[0];
    let requests = async |method: &str| {
        let name = format!("arustio_server_requests_total{{method=\"{method}\",kind=\"ok\"}}");
        server.metric_or_zero(&name).await
    };
    let applied = || server.metadata().status().applied.get();
    // On this runtime's single thread, concurrent opens always share a request.
    let builder = arustio_client::Builder::isolated().runtime(tokio::runtime::Handle::current());
    let builder = builder.config(cluster.config_as(&token));
    let ann = builder.connect().await.unwrap();
    let version = Arc::new(ann.metadata("/data/1").await.unwrap());
    let before = applied();
    for contents in ann.read_many(&paths).await {
        assert_eq!(contents.unwrap(), b"text");
    }
    assert!(requests("record_opens").await < files as f64);
    for _ in 0..files {
        ann.read("/data/0").await.unwrap();
    }
    // Sessions and usage totals write a few entries at any time.
    assert!(applied() - before < files as u64 / 2);
    let options = OpenOptions::new().version(Arc::clone(&version));
    ann.open_with(&version.path, options).await.unwrap();
    let copier = cluster.client().await;
    let options = FileCopyOptions::default();
    copier
        .copy_with(&p("/data/2"), &p("/data/copy"), options)
        .await
        .unwrap();
    let raw = raw_client(&cluster.config_as(&token));
    raw.record_open(version.mount.unwrap(), &p("/other"))
        .await
        .unwrap_err();

    let mut cache_reads = Vec::new();
    for path in &paths[3..5] {
        let content = root.metadata(path).await.unwrap().content_id().unwrap();
        cache_reads.push(format!("eve | cache.read | {content} | ok"));
    }
    // The block node learns of the option with a heartbeat.
    eventually(async || {
        silent.read("/data/3").await.unwrap();
        let log = fs::read_to_string(server.data_dir().join("audit.log")).unwrap();
        let is_recorded = |line: &str| line.contains("\"eve\"") && line.contains("cache.read");
        log.lines()
            .any(is_recorded)
            .then_some(())
            .ok_or("no record")
    })
    .await;
    silent.read_many(&paths[3..5]).await;
    ann.close().await.unwrap();
    cluster.stop_all().await;

    let (_, records) = read_log(&cluster.servers[0]);
    let count = |line: &str| records.iter().filter(|it| summary(it) == line).count();
    // A report that is retried after a timeout is recorded again.
    for (line, expected) in [
        ("ann | open | /data/0 | ok", files + 1),
        ("ann | open | /data/1 | ok", 2),
        ("ann | open | /data/23 | ok", 1),
        ("ann | open | /other | denied", 1),
        ("system | open | /data/2 | ok", 1),
    ] {
        let allowed = expected..expected + files / 2;
        assert!(allowed.contains(&count(line)), "{line}: {}", count(line));
    }
    for line in cache_reads {
        assert_eq!(count(&line), 1, "{line}");
    }
}

#[tokio::test]
async fn the_audit_log_can_also_go_to_standard_output() {
    let mut machine = Machine::new();
    let flags = format!("--init --advertise {}", machine.host);
    let mut command = machine.command(SERVER, &flags);
    command.env("ARUSTIO_AUDIT__STDOUT", "true");
    machine.spawn(command).await;
    machine.cli("fs mkdir /new").await;
    let line = eventually(async || {
        let printed = machine.read("stdout");
        let line = printed.lines().find(|line| line.contains("mkdir"));
        line.map(str::to_owned).ok_or("no record")
    })
    .await;
    assert_eq!(
        summary(&line.parse().unwrap()),
        "system | mkdir | /new | ok"
    );
    let log = fs::read_to_string(machine.data("audit.log")).unwrap();
    assert!(log.contains(&line));
}
