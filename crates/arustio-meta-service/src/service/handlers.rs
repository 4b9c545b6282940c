//! Creates the gRPC handlers of a metadata service.

use std::sync::Arc;

use arustio_service::auth::audit::Audit;
use arustio_service::auth::block_token::TokenIssuer;
use arustio_service::auth::token::Token;
use arustio_service::status::StatusSource;
use arustio_service::tasks::Tasks;
use arustio_types::SystemClock;
use arustio_ufs::registry::Environment;
use tokio::sync::Semaphore;

use super::MetadataService;
use crate::identity::admission::Admission;
use crate::identity::authenticator::Authenticator;
use crate::identity::oidc::Issuers;
use crate::jobs::{handover, monitor};
use crate::own_client::OwnClient;
use crate::reader_refresh::ReaderRefresher;
use crate::rpc::forward::Forwarder;
use crate::rpc::users::LoginCallback;
use crate::rpc::{
    Services, admin, block_token, cluster, metadata, node, raft, s3_keys, store_access, users,
};
use crate::secrets::store_issuers::StoreIssuers;
use crate::statuses::Statuses;

/// What the gRPC handlers use of their server.
#[derive(Debug)]
pub struct HandlerDependencies {
    /// The server's local token, or `None` with `--insecure`.
    pub token: Option<Arc<Token>>,
    /// The audit log.
    pub audit: Audit,
    /// The server's status, which is part of the cluster's health.
    pub status: Arc<StatusSource>,
    /// The web console, or `None` if it is disabled.
    pub console: Option<LoginCallback>,
    /// How S3 clients reach the S3 endpoint.
    pub s3: S3EndpointSettings,
    /// How the client that refreshes metadata for readers reaches this server.
    pub own_client: OwnClient,
    /// The environment variables that define the server's own identity at stores.
    pub environment: Environment,
    /// The owner of the tasks that serve requests.
    pub serving: Tasks,
    /// The owner of the tasks that send requests to this server, and so must stop before `serving`.
    pub jobs: Tasks,
}

/// What a metadata server reports about the S3 endpoint.
#[derive(Debug, Default)]
pub struct S3EndpointSettings {
    /// The setting `s3.public_url`.
    pub public_url: Option<String>,
    /// The port of this server's S3 endpoint, if it has one.
    pub listener_port: Option<u16>,
    /// Whether that endpoint offers no TLS.
    pub is_plaintext: bool,
}

impl MetadataService {
    /// Creates the handlers to pass to [`serve_grpc`](crate::serve_grpc). Until the node has
    /// started, they respond with an error that explains what it is waiting for. Also starts
    /// the jobs that read the statuses which these handlers receive.
    pub fn handlers(&self, dependencies: HandlerDependencies) -> Services {
        let settings = &self.settings.metadata;
        let deferred = &self.node;
        let metrics = &self.metrics;
        let tls = &self.tls;
        let audit = dependencies.audit;
        let serving = dependencies.serving;
        let reports = Arc::default();
        let statuses = Statuses {
            own: dependencies.status,
            reports: Arc::clone(&reports),
        };
        let jobs = dependencies.jobs;
        let job = monitor::run(Arc::clone(deferred), statuses.clone(), jobs.stop_token());
        jobs.spawn("monitor", job);
        let job = handover::run(Arc::clone(deferred), statuses.clone(), jobs.stop_token());
        jobs.spawn("handover", job);
        let allowed_stores = self.allowed_stores.clone();
        let refresher =
            ReaderRefresher::start(dependencies.own_client, allowed_stores.clone(), jobs);
        let forwarder = Arc::new(Forwarder::new(
            Arc::clone(deferred),
            dependencies.token.is_some(),
            tls.member_credentials(),
            audit.clone(),
            metrics.clone(),
            serving.stop_token(),
        ));
        let keys = Arc::clone(&self.keys);
        let issuer = TokenIssuer::new(keys, self.token_clock, settings.nodes.token_lifetime);
        let issuer = Arc::new(issuer);
        let oidc_issuers = Issuers::start(&self.settings.oidc, &serving);
        let authenticator = Authenticator::new(
            Arc::clone(deferred),
            dependencies.token,
            Arc::clone(tls),
            oidc_issuers.clone(),
            Arc::new(SystemClock),
        );
        Services {
            admission: Arc::new(Admission {
                authenticator,
                audit: audit.clone(),
                metrics: metrics.clone(),
            }),
            forwarder,
            users: users::UserHandler {
                console: dependencies.console,
                node: Arc::clone(deferred),
                tls: Arc::clone(tls),
                clock: Arc::new(SystemClock),
                audit: audit.clone(),
            },
            s3_keys: s3_keys::S3KeyHandler {
                oidc_issuers,
                node: Arc::clone(deferred),
                tls: Arc::clone(tls),
                clock: Arc::new(SystemClock),
                public_url: dependencies.s3.public_url,
                listener_port: dependencies.s3.listener_port,
                is_plaintext: dependencies.s3.is_plaintext,
                audit: audit.clone(),
            },
            block_tokens: block_token::BlockTokenHandler {
                node: Arc::clone(deferred),
                issuer: Arc::clone(&issuer),
                audit: audit.clone(),
                stop: serving.stop_token(),
            },
            metadata: metadata::MetadataHandler {
                audit: audit.clone(),
                node: Arc::clone(deferred),
                stop: serving.stop_token(),
            },
            store_access: store_access::StoreAccessHandler {
                token_issuer: Arc::clone(&issuer),
                node: Arc::clone(deferred),
                issuers: Arc::new(StoreIssuers::new(
                    allowed_stores,
                    dependencies.environment,
                    serving.clone(),
                )),
                refresher: Arc::clone(&refresher),
                audit: audit.clone(),
                stop: serving.stop_token(),
            },
            node: node::NodeHandler {
                metadata_node: Arc::clone(deferred),
                heartbeat_interval: settings.nodes.heartbeat,
                reports,
                token_issuer: issuer,
                refresher,
                audit: audit.clone(),
            },
            admin: admin::AdminHandler {
                statuses,
                audit: audit.clone(),
                node: Arc::clone(deferred),
                scanner: admin::StateScanner::new(settings.raft.snapshot_rate, serving.clone()),
            },
            cluster: cluster::ClusterHandler {
                node: Arc::clone(deferred),
                handshake: Arc::clone(&self.handshake),
                tls: Arc::clone(tls),
                insecure: self.settings.tls.insecure,
                audit: audit.clone(),
                stop: serving.stop_token(),
                exclusive: Semaphore::new(1),
                candidates: Default::default(),
            },
            raft: raft::RaftHandler {
                tls: Arc::clone(tls),
                handshake: Arc::clone(&self.handshake),
                node: Arc::clone(deferred),
                snapshot_receiver: Arc::default(),
                stop: serving.stop_token(),
            },
        }
    }
}
