//! The S3 endpoint's connections to its cluster: one as the server, and one for each S3 key.

use std::sync::Arc;
use std::time::Duration;

use arustio_client::config::SecretToken;
use arustio_client::{
    Builder, Client, ClientConfig, ClientKind, FsError, IssuedS3Key, ResolvedS3Key,
    S3KeyControl as _,
};
use arustio_client_core::runtime::cancellation::CanceledChanges;
use arustio_client_core::runtime::memory_budget::MemoryBudget;
use arustio_client_core::runtime::shared_buffers::SharedBuffers;
use arustio_proto::cluster::v1 as wire;
use arustio_proto::cluster::v1::cluster_service_client::ClusterServiceClient;
use arustio_proto::failure::Failure;
use arustio_service::error::ServerError;
use arustio_service::net::dial::connect;
use arustio_transport::credentials::Credentials;
use arustio_types::ErrorKind;
use arustio_types::meta::s3_keys::SYSTEM_USER;
use arustio_ufs::uri::UfsUri;
use tokio::runtime::Handle;
use tokio::sync::{OnceCell, watch};
use tokio::time::timeout;

use crate::config::ServerConfig;

/// A well-formed key ID that is looked up to check the server's access.
const PROBE_KEY_ID: &str = "AAAAAAAAAAAAAAAAAAAA";
/// How long a request waits for another writer of its key. S3 clients abandon a request after as
/// little as 30 s, and would then not learn which keys of a `DeleteObjects` were busy.
const BUSY_TIMEOUT: Duration = Duration::from_secs(20);
/// Timeout for one request for a certificate.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);

/// How an S3 endpoint reaches its cluster.
#[derive(Debug)]
pub(crate) struct ClusterLink {
    configured_servers: Vec<String>,
    learned_servers: watch::Receiver<Vec<String>>,
    /// How the server authenticates on its own behalf.
    credentials: Credentials,
    /// The client that uses `credentials`. It has no session, so it need not be closed.
    own_client: OnceCell<Client>,
    config: ClientConfig,
    buffers: SharedBuffers,
    /// Shared by the clients of all keys, so that the endpoint orders requests as one client would.
    canceled: CanceledChanges,
    /// The stores that users may access with the server's credentials and file permissions.
    allowed_stores: Vec<UfsUri>,
    insecure: bool,
    /// Set once if an operator has removed this server.
    pub(super) rejection: watch::Sender<Option<Arc<ServerError>>>,
}

impl ClusterLink {
    /// Creates the link without connecting.
    pub(crate) fn new(
        settings: &ServerConfig,
        configured_servers: Vec<String>,
        learned_servers: watch::Receiver<Vec<String>>,
        credentials: Credentials,
    ) -> Result<Self, ServerError> {
        let mut config = settings.s3.client.clone().unwrap_or_default();
        config.busy_timeout.get_or_insert(BUSY_TIMEOUT);
        // There is a client for each key, and they share the process's descriptors.
        config.local.descriptors = 64;
        // Closing the clients must fit into the grace period of a shutdown.
        config.read.fill_linger = Duration::from_secs(1);
        Ok(Self {
            configured_servers,
            learned_servers,
            credentials,
            own_client: OnceCell::new(),
            buffers: SharedBuffers::new(MemoryBudget::for_host(&config), &config.read),
            canceled: CanceledChanges::default(),
            config,
            allowed_stores: settings.identity.parsed_stores()?,
            insecure: settings.server.insecure,
            rejection: watch::Sender::default(),
        })
    }

    /// Returns the S3 key with this ID, or `None` if there is no valid one. If the cluster rejects
    /// this server, the error is `Unavailable`, so that S3 clients retry at another endpoint.
    pub(super) async fn resolve(&self, id: &str) -> Result<Option<ResolvedS3Key>, FsError> {
        self.try_resolve(id).await.map_err(|error| {
            if error.kind() == ErrorKind::PermissionDenied {
                let error =
                    ServerError::S3(Box::new(Failure::new(error.kind(), error.to_string())));
                self.rejection.send_replace(Some(Arc::new(error)));
            }
            tracing::debug!("cannot look up an S3 key: {error}");
            // The sender is not authenticated yet, so it gets no details.
            let message = "the endpoint cannot reach its cluster; retry later";
            FsError::new(ErrorKind::Unavailable, message)
        })
    }

    /// Returns a temporary S3 key for the user of an OIDC token.
    pub(super) async fn exchange_token(
        &self,
        token: SecretToken,
        lifetime: Duration,
    ) -> Result<IssuedS3Key, FsError> {
        let client = self.own_client().await?;
        client.create_temporary_s3_key(token, lifetime).await
    }

    /// Checks that the metadata service is reachable and lets this server resolve keys.
    pub(super) async fn probe(&self) -> Result<(), Failure> {
        let resolved = self.try_resolve(PROBE_KEY_ID).await;
        let failure = |error: FsError| Failure::new(error.kind(), error.to_string());
        resolved.map(drop).map_err(failure)
    }

    /// Returns the builder of a client that acts as the user of `key`. With `is_private`, a key of
    /// the system principal may use the server's credentials and files for every store.
    pub(super) fn builder_for(&self, key: &ResolvedS3Key, is_private: bool) -> Builder {
        let builder = Builder::new()
            .kind(ClientKind::S3)
            .with_delegation_token()
            .without_directory_cache()
            .config(self.config.clone().token(key.token.reveal()))
            .addresses(self.servers())
            .runtime(Handle::current())
            .canceled_changes(self.canceled.clone())
            .shared_buffers(self.buffers.clone());
        let builder = if self.insecure {
            builder.credentials(Credentials::none())
        } else {
            builder
        };
        if is_private && key.user == SYSTEM_USER {
            builder
        } else {
            builder.allow_own_credentials_for(self.allowed_stores.clone())
        }
    }

    /// Requests the certificate for S3 clients from any metadata server.
    pub(super) async fn request_certificate(
        &self,
        request: wire::IssueS3CertificateRequest,
    ) -> Result<wire::BlockCredentials, Failure> {
        let mut result = Err(Failure::new(ErrorKind::Unavailable, "no server is known"));
        for server in self.servers() {
            let call = async {
                let mut client =
                    ClusterServiceClient::new(connect(&server, &self.credentials).await?);
                Ok(client
                    .issue_s3_certificate(request.clone())
                    .await?
                    .into_inner())
            };
            let timed_out = |_| Err(Failure::new(ErrorKind::Timeout, "the request timed out"));
            result = timeout(REQUEST_TIMEOUT, call)
                .await
                .unwrap_or_else(timed_out);
            if result.is_ok() {
                break;
            }
        }
        result
    }

    async fn try_resolve(&self, id: &str) -> Result<Option<ResolvedS3Key>, FsError> {
        self.own_client().await?.resolve_s3_key(id).await
    }

    async fn own_client(&self) -> Result<&Client, FsError> {
        let client = self.own_client.get_or_try_init(|| {
            let builder = Builder::isolated().config(self.config.clone());
            let builder = builder
                .kind(ClientKind::Server)
                .without_directory_cache()
                .runtime(Handle::current());
            let builder = builder.credentials(self.credentials.clone());
            builder.addresses(self.servers()).connect()
        });
        client.await
    }

    fn servers(&self) -> Vec<String> {
        let configured = &self.configured_servers;
        let learned = self.learned_servers.borrow();
        let others = learned.iter().filter(|other| !configured.contains(other));
        configured.iter().chain(others).cloned().collect()
    }
}
