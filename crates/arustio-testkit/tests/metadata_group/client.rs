//! A client of a group that knows nothing but the protocol, and follows the leader.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use arustio_client::net::{self, Channel};
use arustio_proto::convert;
use arustio_proto::failure::Failure;
use arustio_proto::meta::v1 as meta;
use arustio_proto::meta::v1::metadata_service_client::MetadataServiceClient;
use arustio_server::{Server, ServerConfig, http_client};
use arustio_testkit::test_cluster::{self, TestCluster, TestServer, p};
use arustio_types::meta::command::AttributeChange;
use arustio_types::meta::{Command, Consistency, Outcome, Query, QueryResponse, RequestContext};
use arustio_types::{ByteSize, SessionId, WriteId};
use tonic::transport::Endpoint;

/// Compacts early and keeps little, so that whoever was away needs a snapshot.
pub(crate) fn forgetful(config: &mut ServerConfig) {
    config.metadata.raft.compact_after = ByteSize::kib(4);
    config.metadata.raft.compact_keep = 4;
}

/// Waits for something.
pub(crate) async fn eventually<T, F: Future<Output = Option<T>>>(
    what: &str,
    look: impl Fn() -> F,
) -> T {
    let look = &look;
    test_cluster::eventually(|| async move { look().await.ok_or(what) }).await
}

/// Waits until a server has applied that a directory was made.
pub(crate) async fn sees(server: &TestServer, path: &str) {
    let address = server.address();
    eventually(&format!("{address} sees {path}"), async || {
        let answer = query(&address, stat(path), Consistency::Stale).await.ok()?;
        matches!(answer, QueryResponse::Status(_)).then_some(())
    })
    .await;
}

/// Speaks to whoever leads, and repeats under the same request id.
pub(crate) struct Client {
    addresses: Vec<String>,
    nonce: u128,
    session: SessionId,
    sequence: u64,
}

impl Client {
    pub(crate) fn of(cluster: &TestCluster) -> Self {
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
                other => panic!("no session: {other:?}"),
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
        eventually("an outcome", async || {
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
        let made = self.propose(&mkdir(path)).await;
        assert!(matches!(made, Outcome::DirectoryCreated { .. }), "{made:?}");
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
    let answer = service(address).await?.propose(request).await;
    let answer = answer.map_err(|status| Failure::from(&status))?;
    Ok(convert::decode_outcome(&answer.into_inner().outcome).unwrap())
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
    let answer = service(address).await?.query(request).await;
    let answer = answer.map_err(|status| Failure::from(&status))?;
    Ok(answer.into_inner().answer.unwrap().try_into().unwrap())
}

pub(crate) fn stat(path: &str) -> Query {
    Query::Stat {
        path: p(path),
        guards: Vec::new(),
    }
}

pub(crate) fn mkdir(path: &str) -> Command {
    Command::Mkdir {
        path: p(path),
        parents: true,
        exist_ok: false,
        write_id: WriteId::new(1),
        attributes: AttributeChange::default(),
        proofs: Vec::new(),
        guards: Vec::new(),
    }
}

/// What `/readyz` says.
pub(crate) async fn readyz(server: &Server) -> http_client::HttpTextResponse {
    let address = server.addresses().http.to_string();
    http_client::http_get(&address, "/readyz").await.unwrap()
}
