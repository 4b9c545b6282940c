//! A minimal client of a metadata group that uses the gRPC protocol directly, and related test
//! helpers.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use arustio_proto::convert;
use arustio_proto::failure::Failure;
use arustio_proto::meta::v1 as meta;
use arustio_proto::meta::v1::metadata_service_client::MetadataServiceClient;
use arustio_server::{Server, ServerConfig, http_client};
use arustio_testkit::test_cluster::{self, TestCluster, TestServer, p};
use arustio_transport::net::{self, Channel};
use arustio_types::meta::command::{AttributeChange, MkdirArgs};
use arustio_types::meta::{Command, Consistency, Outcome, Query, QueryResponse, RequestContext};
use arustio_types::{ByteSize, SessionId, WriteId};
use tonic::transport::Endpoint;

/// Configures early log compaction that retains few entries, so that a member that was down needs a
/// snapshot to catch up.
pub(crate) fn compact_aggressively(config: &mut ServerConfig) {
    config.metadata.raft.tuning.compact_after = ByteSize::kib(4);
    config.metadata.raft.tuning.compact_keep = 4;
}

/// Polls `check` until it returns `Some`, and returns the value. Panics with `description` on
/// timeout.
pub(crate) async fn eventually<T, F: Future<Output = Option<T>>>(
    description: &str,
    check: impl Fn() -> F,
) -> T {
    let check = &check;
    test_cluster::eventually(|| async move { check().await.ok_or(description) }).await
}

/// Waits until `server` has applied the command that created `path`.
pub(crate) async fn wait_until_visible(server: &TestServer, path: &str) {
    let address = server.address();
    eventually(&format!("{path} is visible on {address}"), async || {
        let response = query(&address, stat(path), Consistency::Stale).await.ok()?;
        matches!(response, QueryResponse::Status(_)).then_some(())
    })
    .await;
}

/// A client that tries each server until one accepts its command. Retries reuse the request ID.
pub(crate) struct Client {
    addresses: Vec<String>,
    nonce: u128,
    session: SessionId,
    sequence: u64,
}

impl Client {
    pub(crate) fn for_cluster(cluster: &TestCluster) -> Self {
        static NEXT: AtomicU64 = AtomicU64::new(1);
        Self {
            addresses: cluster.client_config().addresses,
            nonce: NEXT.fetch_add(1, Ordering::Relaxed).into(),
            session: SessionId::default(),
            sequence: 0,
        }
    }

    pub(crate) async fn propose(&mut self, command: &Command) -> Outcome {
        if self.session == SessionId::default() {
            let open = Command::OpenSession {
                nonce: self.nonce,
                ttl: Duration::from_secs(300),
            };
            match self.send(&open).await {
                Outcome::SessionOpened { session } => self.session = session,
                other => panic!("failed to open a session: {other:?}"),
            }
        }
        self.sequence += 1;
        self.send(command).await
    }

    async fn send(&self, command: &Command) -> Outcome {
        let mut context = RequestContext::default();
        context.id.session = self.session;
        context.id.sequence = self.sequence;
        context.id.first_unacked = self.sequence;
        context.deadline = Duration::from_secs(2);
        eventually("a server accepts the command", async || {
            for address in &self.addresses {
                if let Ok(outcome) = propose(address, &context, command).await {
                    return Some(outcome);
                }
            }
            None
        })
        .await
    }

    pub(crate) async fn mkdir(&mut self, path: &str) {
        let outcome = self.propose(&mkdir(path)).await;
        assert!(
            matches!(outcome, Outcome::DirectoryCreated { .. }),
            "{outcome:?}"
        );
    }
}

pub(crate) async fn service(address: &str) -> Result<MetadataServiceClient<Channel>, Failure> {
    let unreachable = |error: tonic::transport::Error| {
        Failure::new(arustio_types::ErrorKind::Unavailable, error.to_string())
    };
    let endpoint = Endpoint::from_shared(format!("http://{address}")).unwrap();
    let channel = net::connect_channel(&endpoint).await.map_err(unreachable)?;
    Ok(MetadataServiceClient::new(channel))
}

pub(crate) async fn propose(
    address: &str,
    context: &RequestContext,
    command: &Command,
) -> Result<Outcome, Failure> {
    let request = meta::ProposeRequest {
        context: Some(context.into()),
        command: convert::encode_command_with_secrets(command).into(),
        more: Vec::new(),
    };
    let response = service(address).await?.propose(request).await;
    let response = response.map_err(|status| Failure::from(&status))?;
    Ok(convert::decode_outcome(&response.into_inner().outcome).unwrap())
}

pub(crate) async fn query(
    address: &str,
    query: Query,
    consistency: Consistency,
) -> Result<QueryResponse, Failure> {
    let request = meta::QueryRequest {
        consistency: Some((&consistency).into()),
        query: Some((&query).into()),
        ..meta::QueryRequest::default()
    };
    let response = service(address).await?.query(request).await;
    let response = response.map_err(|status| Failure::from(&status))?;
    Ok(response.into_inner().result.unwrap().try_into().unwrap())
}

pub(crate) fn stat(path: &str) -> Query {
    Query::Stat {
        path: p(path),
        guards: Vec::new(),
        headers: false,
    }
}

pub(crate) fn mkdir(path: &str) -> Command {
    Command::Mkdir(MkdirArgs {
        path: p(path),
        parents: true,
        exist_ok: false,
        write_id: WriteId::new(1),
        attributes: AttributeChange::default(),
        proofs: Vec::new(),
        guards: Vec::new(),
    })
}

/// Returns the server's response to `GET /readyz`.
pub(crate) async fn readyz(server: &Server) -> http_client::HttpTextResponse {
    let address = server.addresses().http.to_string();
    http_client::http_get(&address, "/readyz").await.unwrap()
}
