//! gRPC and HTTP tests against an in-process server that listens on free ports.

#![expect(clippy::unwrap_used, clippy::panic, reason = "test helpers may panic")]

use std::time::Duration;

use arustio_proto::admin::v1::GetGroupRequest;
use arustio_proto::admin::v1::admin_service_client::AdminServiceClient;
use arustio_proto::convert;
use arustio_proto::failure::Failure;
use arustio_proto::meta::v1 as meta;
use arustio_proto::meta::v1::metadata_service_client::MetadataServiceClient;
use arustio_proto::node::v1::HeartbeatRequest;
use arustio_proto::node::v1::node_service_client::NodeServiceClient;
use arustio_proto::raft::v1 as raft;
use arustio_proto::raft::v1::raft_service_client::RaftServiceClient;
use arustio_server::{Engine, Role, Server, ServerConfig, ServerError};
use arustio_transport::net::{self, Channel};
use arustio_types::meta::command::{AttributeChange, MkdirArgs};
use arustio_types::meta::credential::{Credential, SecretOptions};
use arustio_types::meta::mount::{MountCapabilities, MountSpec};
use arustio_types::meta::{Command, Consistency, Outcome, Query, QueryResponse, RequestContext};
use arustio_types::{Classify as _, ErrorKind, FsPath, SessionId, WriteId};
use bytes::Bytes;
use tonic::transport::Endpoint;

const SECRET: &str = "a-secret-that-must-not-leak";

fn small_config(dir: &tempfile::TempDir) -> ServerConfig {
    let mut config = ServerConfig::ephemeral(dir.path());
    config.block.memory.capacity = Some(arustio_types::ByteSize::mib(8));
    config.block.disk.capacity = Some(arustio_types::ByteSize::mib(64));
    config.block.disk.min_free = arustio_types::ByteSize::mib(1);
    config
}

async fn start(config: ServerConfig, engine: Engine) -> Result<Server, ServerError> {
    Server::start(config.validate().unwrap(), engine).await
}

async fn channel(server: &Server) -> Channel {
    let address = format!("http://{}", server.addresses().grpc);
    let endpoint = Endpoint::from_shared(address).unwrap();
    net::connect_channel(&endpoint).await.unwrap()
}

/// A minimal client of the metadata service.
struct Client {
    service: MetadataServiceClient<Channel>,
    session: SessionId,
    sequence: u64,
}

impl Client {
    async fn connect(server: &Server) -> Self {
        let service = MetadataServiceClient::new(channel(server).await);
        let mut client = Self {
            service,
            session: SessionId::default(),
            sequence: 0,
        };
        let open = Command::OpenSession {
            nonce: 7,
            ttl: Duration::from_secs(60),
        };
        match client.propose(&open).await {
            Outcome::SessionOpened { session } => client.session = session,
            other => panic!("failed to open a session: {other:?}"),
        }
        client
    }

    async fn propose(&mut self, command: &Command) -> Outcome {
        self.try_propose(command).await.unwrap()
    }

    async fn try_propose(&mut self, command: &Command) -> Result<Outcome, Failure> {
        let mut context = RequestContext::default();
        if self.session != SessionId::default() {
            self.sequence += 1;
            context.id.session = self.session;
            context.id.sequence = self.sequence;
            context.id.first_unacked = self.sequence;
        }
        context.deadline = Duration::from_secs(60);
        let request = meta::ProposeRequest {
            context: Some((&context).into()),
            command: convert::encode_command_with_secrets(command).into(),
            more: Vec::new(),
        };
        let response = self.service.propose(request).await;
        let response = response
            .map_err(|status| Failure::from(&status))?
            .into_inner();
        Ok(convert::decode_outcome(&response.outcome).unwrap())
    }

    async fn query(&mut self, query: &Query) -> QueryResponse {
        let request = meta::QueryRequest {
            consistency: Some((&Consistency::Linearizable).into()),
            query: Some(query.into()),
            ..meta::QueryRequest::default()
        };
        let response = self.service.query(request).await.unwrap().into_inner();
        response.result.unwrap().try_into().unwrap()
    }
}

fn path(text: &str) -> FsPath {
    FsPath::new(text).unwrap()
}

fn mkdir(text: &str) -> Command {
    Command::Mkdir(MkdirArgs {
        path: path(text),
        parents: true,
        exist_ok: false,
        write_id: WriteId::new(1),
        attributes: AttributeChange::default(),
        proofs: Vec::new(),
        guards: Vec::new(),
    })
}

fn mount(text: &str) -> Command {
    let secrets = [("secret_access_key".to_owned(), SECRET.to_owned())];
    Command::Mount(MountSpec {
        path: path(text),
        uri: "s3://bucket/prefix".to_owned(),
        options: [].into(),
        credential: Credential::Clear(SecretOptions::new(secrets.into())),
        readonly: true,
        capabilities: MountCapabilities::default(),
        bound_to: None,
    })
}

async fn get(server: &Server, path: &str) -> (u16, String) {
    let address = server.addresses().http.to_string();
    let response = arustio_server::http_client::http_get(&address, path)
        .await
        .unwrap();
    (response.status, response.text)
}

#[tokio::test]
async fn mkdir_and_stat_work_over_grpc() {
    let dir = tempfile::tempdir().unwrap();
    let server = start(small_config(&dir), Engine::Memory).await.unwrap();
    let mut client = Client::connect(&server).await;

    let outcome = client.propose(&mkdir("/a/b")).await;
    assert!(
        matches!(outcome, Outcome::DirectoryCreated { .. }),
        "{outcome:?}"
    );
    let QueryResponse::Status(status) = client
        .query(&Query::Stat {
            path: path("/a/b"),
            guards: Vec::new(),
            headers: false,
        })
        .await
    else {
        panic!("expected a file status");
    };
    assert!(status.is_dir());
    let again = client.propose(&mkdir("/a/b")).await;
    let Outcome::Rejected(rejection) = again else {
        panic!("{again:?}");
    };
    assert_eq!(rejection.kind, ErrorKind::AlreadyExists);

    let hello = meta::HelloRequest::current();
    let hello = client.service.hello(hello).await.unwrap().into_inner();
    assert!(hello.is_leader);
    assert_eq!(hello.command_format, convert::COMMAND_FORMAT);
    server.stop().await;
}

#[tokio::test]
async fn clients_and_peers_with_older_protocols_are_rejected_with_advice() {
    let dir = tempfile::tempdir().unwrap();
    let server = start(small_config(&dir), Engine::Memory).await.unwrap();
    let mut client = Client::connect(&server).await;
    let client_hello = meta::HelloRequest {
        command_format: 0,
        ..meta::HelloRequest::default()
    };
    let endpoint = Endpoint::from_shared(format!("http://{}", server.addresses().grpc)).unwrap();
    let member = server.tls().unwrap().member_credentials();
    let mut peer = RaftServiceClient::new(net::channel(&endpoint, &member));
    let peer_hello = raft::HelloRequest {
        protocol: 0,
        ..raft::HelloRequest::default()
    };
    for status in [
        client.service.hello(client_hello).await.unwrap_err(),
        peer.hello(peer_hello).await.unwrap_err(),
    ] {
        let failure = Failure::from(&status);
        assert_eq!(failure.kind, ErrorKind::Unsupported);
        assert!(
            failure.message.contains("install the same release"),
            "{failure}"
        );
    }
    server.stop().await;
}

#[tokio::test]
async fn batched_stat_queries_return_responses_in_order() {
    let dir = tempfile::tempdir().unwrap();
    let server = start(small_config(&dir), Engine::Memory).await.unwrap();
    let mut client = Client::connect(&server).await;
    client.propose(&mkdir("/a/b")).await;
    let stat = |name: &str| Query::Stat {
        path: path(name),
        guards: Vec::new(),
        headers: false,
    };
    let first = stat("/a");
    let batch = |more: &[Query]| meta::QueryRequest {
        query: Some((&first).into()),
        more: more.iter().map(Into::into).collect(),
        ..meta::QueryRequest::default()
    };
    let request = batch(&[stat("/a/b"), stat("/none"), stat("/")]);
    let batch_response = client.service.query(request).await.unwrap().into_inner();
    let all = batch_response.result.into_iter().chain(batch_response.more);
    let names = all.map(
        |response| match QueryResponse::try_from(response).unwrap() {
            QueryResponse::Status(status) => status.path.to_string(),
            QueryResponse::Absent(absent) => format!("no {}", absent.name),
            other => panic!("unexpected response: {other:?}"),
        },
    );
    assert_eq!(names.collect::<Vec<_>>(), ["/a", "/a/b", "no none", "/"]);

    for (count, query) in [(64, stat("/a")), (1, Query::Mounts)] {
        let more = vec![query; count];
        let error = client.service.query(batch(&more)).await.unwrap_err();
        let failure = Failure::from(&error);
        assert_eq!(failure.kind(), ErrorKind::InvalidArgument, "{failure:?}");
    }
    server.stop().await;
}

#[tokio::test]
async fn the_cluster_view_includes_the_block_node_of_this_process() {
    let dir = tempfile::tempdir().unwrap();
    let server = start(small_config(&dir), Engine::Memory).await.unwrap();
    let mut client = Client::connect(&server).await;
    let QueryResponse::ClusterView(view) = client.query(&Query::ClusterView).await else {
        panic!("expected a cluster view");
    };
    assert_eq!(view.nodes.len(), 1);
    assert_eq!(view.nodes[0].address, server.addresses().grpc.to_string());
    let data = &view.nodes[0].data;
    let frames = server.addresses().frames.unwrap().to_string();
    assert_eq!(data.frames, Some(frames));
    let socket = data.socket.as_deref().unwrap();
    assert!(std::path::Path::new(socket).exists());
    server.stop().await;
}

#[tokio::test]
async fn a_standalone_block_node_joins_and_leaves_the_cluster_view() {
    let one = tempfile::tempdir().unwrap();
    let two = tempfile::tempdir().unwrap();
    let mut config = small_config(&one);
    config.server.role = vec![Role::Metadata];
    let metadata = start(config, Engine::Memory).await.unwrap();
    let mut config = small_config(&two);
    config.server.role = vec![Role::Block];
    config.cluster.metadata = vec![metadata.addresses().grpc.to_string()];
    let blocks = start(config, Engine::Memory).await.unwrap();

    let mut client = Client::connect(&metadata).await;
    let mut wait_for_view = async |node_count: usize| {
        for _ in 0..6000 {
            if let QueryResponse::ClusterView(view) = client.query(&Query::ClusterView).await
                && view.nodes.len() == node_count
            {
                return view;
            }
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        panic!("the view never had {node_count} nodes");
    };
    let view = wait_for_view(1).await;
    assert_eq!(view.nodes[0].address, blocks.addresses().grpc.to_string());
    let frames = blocks.addresses().frames.map(|frames| frames.to_string());
    assert_eq!(view.nodes[0].data.frames, frames);
    assert!(
        metadata.addresses().frames.is_none(),
        "a metadata-only server should not serve block data"
    );
    blocks.stop().await;
    let after = wait_for_view(0).await;
    assert!(after.epoch > view.epoch);
    metadata.stop().await;
}

#[tokio::test]
async fn a_secret_is_returned_by_open_mount_but_never_listed() {
    let dir = tempfile::tempdir().unwrap();
    let server = start(small_config(&dir), Engine::Memory).await.unwrap();
    let mut client = Client::connect(&server).await;
    let outcome = client.propose(&mount("/data")).await;
    let Outcome::Mounted { entry, .. } = outcome else {
        panic!("{outcome:?}");
    };
    let response = client.query(&Query::OpenMount { mount: entry.id }).await;
    let QueryResponse::OpenedMount { secrets, .. } = response else {
        panic!("{response:?}");
    };
    assert_eq!(secrets.reveal()["secret_access_key"], SECRET);
    let QueryResponse::Mounts(mounts) = client.query(&Query::Mounts).await else {
        panic!("expected a list of mounts");
    };
    assert_eq!(mounts[0].spec.credential, Credential::Sealed(Vec::new()));
    server.stop().await;
}

#[tokio::test]
async fn a_mount_that_selects_an_identity_or_redirects_requests_is_rejected() {
    let dir = tempfile::tempdir().unwrap();
    let server = start(small_config(&dir), Engine::Memory).await.unwrap();
    let mut client = Client::connect(&server).await;
    let Command::Mount(valid) = mount("/data") else {
        panic!("expected a mount command");
    };
    let file = |path: &str| ("web_identity_token_file".to_owned(), path.to_owned());
    let option = |name: &str, value: &str| (name.to_owned(), value.to_owned());
    for forbidden in [
        file("/etc/shadow"),
        option("role_arn", "arn:aws:iam::1:role/r"),
        option("profile", "production"),
        option("", "http://evil.example"),
        option("region", "evil.example/"),
        option("endpoint", "http://169.254.169.254"),
    ] {
        let mut spec = valid.clone();
        spec.options.insert(forbidden.0.clone(), forbidden.1);
        let Err(error) = client.try_propose(&Command::Mount(spec)).await else {
            panic!("option {} was accepted", forbidden.0);
        };
        assert_eq!(
            error.kind,
            ErrorKind::InvalidArgument,
            "{}: {error}",
            forbidden.0
        );
    }
    let sealed = MountSpec {
        credential: Credential::Sealed(vec![1; 40]),
        ..valid.clone()
    };
    let unbound_local = MountSpec {
        uri: "file:///etc".to_owned(),
        credential: Credential::Provider,
        ..valid.clone()
    };
    for spec in [sealed, unbound_local] {
        client.try_propose(&Command::Mount(spec)).await.unwrap_err();
    }
    client.try_propose(&Command::Mount(valid)).await.unwrap();
    server.stop().await;
}

/// Uses a plain gRPC channel, like a third-party client that has no access token.
#[tokio::test]
async fn every_service_rejects_requests_without_a_valid_token() {
    let dir = tempfile::tempdir().unwrap();
    let server = start(small_config(&dir), Engine::Memory).await.unwrap();
    let address = format!("http://{}", server.addresses().grpc);
    let anonymous = Endpoint::from_shared(address).unwrap();
    let anonymous = anonymous.connect().await.unwrap();
    let hello = meta::HelloRequest::current();
    let mut metadata = MetadataServiceClient::new(anonymous.clone());
    let mut errors = vec![metadata.hello(hello).await.unwrap_err()];
    for authorization in ["Bearer", "Bearer 00", "Basic eDp5"] {
        let mut hello = tonic::Request::new(meta::HelloRequest::current());
        hello
            .metadata_mut()
            .insert("authorization", authorization.parse().unwrap());
        errors.push(metadata.hello(hello).await.unwrap_err());
    }
    let mut nodes = NodeServiceClient::new(anonymous.clone());
    let heartbeat = HeartbeatRequest::default();
    errors.push(nodes.heartbeat(heartbeat).await.unwrap_err());
    let mut admin = AdminServiceClient::new(anonymous);
    let request = GetGroupRequest::default();
    errors.push(admin.get_group(request).await.unwrap_err());
    for status in errors {
        assert_eq!(status.code(), tonic::Code::Unauthenticated, "{status:?}");
    }
    server.stop().await;
}

#[tokio::test]
async fn invalid_proposals_fail_with_a_specific_error_kind() {
    let dir = tempfile::tempdir().unwrap();
    let server = start(small_config(&dir), Engine::Memory).await.unwrap();
    let mut client = MetadataServiceClient::new(channel(&server).await);
    let request = meta::ProposeRequest {
        context: Some((&RequestContext::default()).into()),
        command: Bytes::from_static(b"\xff\xff\xff"),
        more: Vec::new(),
    };
    let failure = Failure::from(&client.propose(request).await.unwrap_err());
    assert!(failure.from_service);
    assert_eq!(failure.kind, ErrorKind::InvalidArgument);
    let context = RequestContext {
        cluster: arustio_types::ClusterId::new(1),
        ..RequestContext::default()
    };
    let request = meta::ProposeRequest {
        context: Some((&context).into()),
        command: convert::encode_command(&mkdir("/a")).unwrap().into(),
        more: Vec::new(),
    };
    let failure = Failure::from(&client.propose(request).await.unwrap_err());
    assert_eq!(failure.kind, ErrorKind::Stale);
    server.stop().await;
}

#[tokio::test]
async fn a_rejected_command_does_not_block_the_rest_of_its_batch() {
    let dir = tempfile::tempdir().unwrap();
    let server = start(small_config(&dir), Engine::Memory).await.unwrap();
    let mut client = Client::connect(&server).await;
    let proposal = |sequence: u64, command: Bytes| {
        let mut context = RequestContext::default();
        context.id.session = client.session;
        context.id.sequence = sequence;
        meta::ProposeRequest {
            context: Some((&context).into()),
            command,
            more: Vec::new(),
        }
    };
    let good = |path: &str| Bytes::from(convert::encode_command(&mkdir(path)).unwrap());
    let malformed = Bytes::from_static(b"\xff\xff\xff");
    for [first, second] in [[good("/a"), malformed.clone()], [malformed, good("/b")]] {
        let expected = [&first, &second].map(|command| command.starts_with(b"\xff"));
        let request = meta::ProposeRequest {
            more: vec![proposal(2, second), proposal(3, good("/c"))],
            ..proposal(1, first)
        };
        let response = client.service.propose(request).await.unwrap().into_inner();
        let rejected = [response.rejected, response.more[0].rejected];
        assert_eq!(rejected, expected);
        assert!(!response.more[1].rejected);
    }
    server.stop().await;
}

#[tokio::test]
async fn health_metrics_and_version_are_served() {
    let dir = tempfile::tempdir().unwrap();
    let server = start(small_config(&dir), Engine::Memory).await.unwrap();
    Client::connect(&server).await;
    assert_eq!(get(&server, "/healthz").await.0, 200);
    assert_eq!(get(&server, "/readyz").await.0, 200);
    assert!(
        get(&server, "/version")
            .await
            .1
            .contains(env!("CARGO_PKG_VERSION"))
    );
    let (status, text) = get(&server, "/metrics").await;
    assert_eq!(status, 200);
    for name in [
        "arustio_server_requests_total{method=\"propose\",kind=\"ok\"}",
        "arustio_block_hits_total{tier=\"memory\"} 0",
        "arustio_block_fills_granted_total 0",
        "arustio_block_capacity_bytes{tier=\"disk\"} 67108864",
        "arustio_meta_leading 1",
    ] {
        assert!(text.contains(name), "{name} is missing in {text}");
    }
    server.stop().await;
}

#[tokio::test]
async fn node_and_traffic_metrics_are_exported_before_any_block_request() {
    let dir = tempfile::tempdir().unwrap();
    let server = start(small_config(&dir), Engine::Memory).await.unwrap();
    let mut client = Client::connect(&server).await;
    client.query(&Query::ClusterView).await;
    let (_, text) = get(&server, "/metrics").await;
    for line in [
        "arustio_server_nodes{state=\"registered\"} 1",
        "arustio_server_nodes{state=\"live\"} 1",
        "arustio_server_nodes{state=\"draining\"} 0",
        "arustio_server_block_bytes_total{wire=\"passed\",direction=\"out\"} 0",
        "arustio_server_block_connections{wire=\"tcp\"} 0",
    ] {
        assert!(text.contains(line), "{line} is missing in {text}");
    }
    server.stop().await;
}

#[tokio::test]
async fn a_second_server_on_the_same_data_dir_is_rejected() {
    let dir = tempfile::tempdir().unwrap();
    let server = start(small_config(&dir), Engine::Memory).await.unwrap();
    let error = start(small_config(&dir), Engine::Memory).await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Conflict);
    let pid = std::process::id().to_string();
    assert!(error.to_string().contains(&pid), "{error}");
    server.stop().await;
    start(small_config(&dir), Engine::Memory)
        .await
        .unwrap()
        .stop()
        .await;
}

#[cfg(feature = "rocksdb")]
#[tokio::test]
async fn metadata_survives_a_restart_and_no_file_contains_a_secret() {
    let dir = tempfile::tempdir().unwrap();
    let server = start(small_config(&dir), Engine::Rocks).await.unwrap();
    let mut client = Client::connect(&server).await;
    client.propose(&mkdir("/kept")).await;
    let Outcome::Mounted { entry, .. } = client.propose(&mount("/data")).await else {
        panic!("expected the mount to succeed");
    };
    server.stop().await;
    assert_no_file_has(dir.path(), SECRET.as_bytes());

    let server = start(small_config(&dir), Engine::Rocks).await.unwrap();
    let mut client = Client::connect(&server).await;
    let stat_response = client
        .query(&Query::Stat {
            guards: Vec::new(),
            path: path("/kept"),
            headers: false,
        })
        .await;
    assert!(
        matches!(stat_response, QueryResponse::Status(_)),
        "{stat_response:?}"
    );
    let response = client.query(&Query::OpenMount { mount: entry.id }).await;
    let QueryResponse::OpenedMount { secrets, .. } = response else {
        panic!("{response:?}");
    };
    assert_eq!(secrets.reveal()["secret_access_key"], SECRET);
    let QueryResponse::ClusterView(view) = client.query(&Query::ClusterView).await else {
        panic!("expected a cluster view");
    };
    assert_eq!(view.nodes.len(), 1, "the node should keep its ID");
    assert_eq!(view.nodes[0].address, server.addresses().grpc.to_string());
    server.stop().await;
}

#[cfg(feature = "rocksdb")]
fn assert_no_file_has(dir: &std::path::Path, secret: &[u8]) {
    for entry in std::fs::read_dir(dir).unwrap() {
        let path = entry.unwrap().path();
        if path.is_dir() {
            assert_no_file_has(&path, secret);
            continue;
        }
        let bytes = std::fs::read(&path).unwrap();
        // Without optimization, `contains` skips a page much faster than `windows`.
        let found = (0..bytes.len()).step_by(4096).any(|start| {
            let page = &bytes[start..bytes.len().min(start + 4096 + secret.len())];
            page.contains(&secret[0]) && page.windows(secret.len()).any(|part| part == secret)
        });
        assert!(!found, "{} contains the secret", path.display());
    }
}
