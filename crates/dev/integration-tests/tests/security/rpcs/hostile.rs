//! A gRPC client that bypasses the library, and credentials for the callers that are not users.

use std::sync::Arc;

use arustio_admin::JoinRoles;
use arustio_auth::ca::LeafKey;
use arustio_proto::cluster::v1::join_request::Role;
use arustio_proto::cluster::v1::join_response::Credentials as Granted;
use arustio_proto::cluster::v1::{JoinRequest, JoinResponse};
use arustio_proto::convert;
use arustio_proto::failure::Failure;
use arustio_proto::forwarding::FORWARDED_CALLER;
use arustio_proto::meta::v1 as meta;
use arustio_proto::node::v1::{HeartbeatRequest, HeartbeatResponse};
use arustio_server::ServerTls;
use arustio_testkit::test_cluster::{HANG_TIMEOUT, TestCluster, eventually, with_timeout};
use arustio_transport::credentials::Credentials;
use arustio_transport::net::{self, Channel};
use arustio_transport::tls::Trust;
use arustio_types::meta::{Command, Outcome, Rejection, RequestContext};
use arustio_types::token::METADATA_NAME;
use arustio_types::{RequestId, SessionId};
use prost::Message;
use tonic::Request;
use tonic::client::Grpc;
use tonic::transport::Endpoint;
use tonic_prost::ProstCodec;

/// A connection on which a test can send any request.
#[derive(Debug, Clone)]
pub(crate) struct RawClient {
    channel: Channel,
    /// Whether each request claims to be one that a member forwards for the system.
    pub(crate) claims_forwarding: bool,
}

impl RawClient {
    pub(crate) fn new(address: &str, credentials: &Credentials) -> Self {
        let endpoint = Endpoint::from_shared(format!("http://{address}")).unwrap();
        Self {
            channel: net::channel(&endpoint, credentials),
            claims_forwarding: false,
        }
    }

    /// Sends one message to `rpc`, which may use streams, and returns the first response. The type
    /// `()` is an empty request, or a response whose fields are ignored.
    pub(crate) async fn send<R: Message + Default + 'static>(
        &self,
        rpc: &str,
        message: impl Message + 'static,
    ) -> Result<R, Failure> {
        let mut request = Request::new(futures::stream::iter([message]));
        if self.claims_forwarding {
            let system =
                r#"{"authority":"System","user":"","groups":[],"peer":"[::1]:1","verified":true}"#;
            let headers = request.metadata_mut();
            headers.insert(FORWARDED_CALLER, system.parse().unwrap());
        }
        let path = format!("/arustio.{rpc}").parse().unwrap();
        let mut grpc = Grpc::new(self.channel.clone());
        with_timeout(Box::pin(async {
            grpc.ready().await.unwrap();
            let response = grpc.streaming(request, path, ProstCodec::<_, R>::default());
            let mut responses = response.await?.into_inner();
            let first = responses.message().await?.unwrap();
            // A server runs a limited number of streams, so let this one end.
            while let Ok(Some(_)) = responses.message().await {}
            Ok(first)
        }))
        .await
    }

    /// Proposes `command` and states the identity of the system. A rejection becomes an error.
    pub(crate) async fn propose(
        &self,
        session: SessionId,
        sequence: u64,
        command: &Command,
    ) -> Result<Outcome, Failure> {
        let request = proposal(session, sequence, command);
        let response: meta::ProposeResponse = self
            .send("meta.v1.MetadataService/Propose", request)
            .await?;
        match convert::decode_outcome(&response.outcome).unwrap() {
            Outcome::Rejected(rejection) => Err(rejected(rejection)),
            outcome => Ok(outcome),
        }
    }

    /// Opens a session that outlasts the test.
    pub(crate) async fn open_session(&self) -> Result<SessionId, Failure> {
        let nonce = rand::random();
        let ttl = 5 * HANG_TIMEOUT;
        let command = Command::OpenSession { nonce, ttl };
        match self.propose(SessionId::default(), 0, &command).await? {
            Outcome::SessionOpened { session } => Ok(session),
            other => panic!("{other:?}"),
        }
    }

    /// Proposes a `RegisterNode` command, and returns the node's ID.
    pub(crate) async fn register(&self, command: &Command) -> u64 {
        match eventually(|| self.propose(SessionId::default(), 0, command)).await {
            Outcome::NodeRegistered(id) => id.get(),
            other => panic!("{other:?}"),
        }
    }
}

/// Returns a request for `command` that states the identity of the system.
pub(crate) fn proposal(
    session: SessionId,
    sequence: u64,
    command: &Command,
) -> meta::ProposeRequest {
    let context = RequestContext {
        id: RequestId {
            session,
            sequence,
            first_unacked: 0,
        },
        deadline: HANG_TIMEOUT,
        ..RequestContext::default()
    };
    meta::ProposeRequest {
        context: Some((&context).into()),
        command: convert::encode_command_with_secrets(command).into(),
        more: Vec::new(),
    }
}

pub(crate) fn rejected(rejection: Rejection) -> Failure {
    Failure::new(rejection.kind, rejection.message)
}

/// Sends a heartbeat for a node that has registered with the address `node:7411`.
pub(crate) async fn heartbeat(
    client: &RawClient,
    node: u64,
    instance: u128,
) -> Result<HeartbeatResponse, Failure> {
    let request = HeartbeatRequest {
        node,
        instance: Some(instance.into()),
        address: "node:7411".to_owned(),
        ..HeartbeatRequest::default()
    };
    client.send("node.v1.NodeService/Heartbeat", request).await
}

/// Returns credentials that use TLS and present nothing.
pub(crate) fn anonymous(cluster: &TestCluster) -> Credentials {
    let trust = Trust::from_fingerprint(cluster.servers[0].server().tls().unwrap().fingerprint());
    Credentials::from_trust(METADATA_NAME, move || trust.clone())
}

/// Returns a valid request to certify `key` for the block node with the data directory `instance`.
pub(crate) async fn join_request(
    cluster: &TestCluster,
    instance: u128,
    key: &LeafKey,
) -> JoinRequest {
    let admin = cluster.admin();
    let issued = admin.create_join_token(JoinRoles::Block, 5 * HANG_TIMEOUT);
    JoinRequest {
        token: issued.await.unwrap().token,
        instance: Some(instance.into()),
        role: Some(Role::BlockPublicKey(key.public_key().into())),
        has_certificate_files: false,
    }
}

/// Joins as a block node, without running one, and returns its certificate.
pub(crate) async fn join_as_block_node(cluster: &TestCluster, instance: u128) -> Arc<ServerTls> {
    let key = LeafKey::generate().unwrap();
    let request = join_request(cluster, instance, &key).await;
    let client = RawClient::new(&cluster.servers[0].address(), &anonymous(cluster));
    let response: JoinResponse =
        eventually(|| client.send("cluster.v1.ClusterService/Join", request.clone())).await;
    let Some(Granted::Block(issued)) = response.credentials else {
        panic!("a block node must get only a certificate");
    };
    let chain = vec![issued.certificate.to_vec().into()];
    let ca = issued.ca_certificate.to_vec().into();
    ServerTls::for_block_node(key.private_key(), chain, ca).unwrap()
}
