//! Builds a running server from its settings. This is the only module that chooses implementations.
//!
//! Startup locks the data directory, binds the ports and starts serving. The metadata node then
//! bootstraps or joins its cluster in the background; until it is done, clients get an error that
//! explains what the server is waiting for. The server is ready once the Raft group has a leader
//! and block node registration and the background jobs have started. See [`Server`] for shutdown.

use std::sync::atomic::Ordering;
use std::sync::{Arc, OnceLock};

use arustio_client::ClientConfig;
use arustio_transport::credentials::Credentials;
use arustio_types::SystemClock;
use arustio_types::token::CaFingerprint;
use arustio_ufs::registry::Environment;
use arustio_ufs::uri::UfsUri;
use tokio::net::TcpListener;
use tokio::sync::{Semaphore, watch};

use crate::auth::audit::Audit;
use crate::auth::authenticator::Authenticator;
use crate::auth::block_token::{TokenClock, TokenIssuer};
use crate::auth::oidc::Issuers;
use crate::auth::tls::ServerTls;
use crate::auth::token::{Token, local_addresses};
use crate::block::certificate::{NodeCertificate, Renewer};
use crate::block::frames::{self, Listeners};
use crate::block::node as block_node;
use crate::block::registration::{self, Registrar};
use crate::config::{CheckedServer, Role, ServerConfig};
use crate::console::service::ConsoleService;
use crate::data_dir::DataDir;
use crate::error::ServerError;
use crate::lifecycle::join;
use crate::lifecycle::server::{MetadataPart, Server};
use crate::lifecycle::tasks::{Tasks, blocking};
use crate::metadata::engines::Engine;
use crate::metadata::garbage_collection;
use crate::metadata::node::start::MetadataNodeStarter;
use crate::metadata::node::{is_leader, metadata_servers, wait_for_leader};
use crate::metadata::pin_resolver;
use crate::metadata::reader_refresh::ReaderRefresher;
use crate::metadata::recovery;
use crate::metadata::store_issuers::StoreIssuers;
use crate::metrics::Metrics;
use crate::net::http::{self, HttpState, Readiness};
use crate::net::listen::{Addresses, listen, local_address, ready_line};
use crate::net::services::admin::StateScanner;
use crate::net::services::admission::Admission;
use crate::net::services::forward::Forwarder;
use crate::net::services::store_access::StoreAccessHandler;
use crate::net::services::{
    self, Services, admin, block_token, cluster, metadata, node, raft, s3_keys, users,
};
use crate::s3::cluster::ClusterLink;
use crate::s3::service::{S3Dependencies, S3Service};
use crate::status::StatusSource;

/// What the server needs to access stores on behalf of users.
struct OwnStoreAccess {
    /// The credentials with which its own client connects to it.
    credentials: Credentials,
    /// The stores that it may access with its own identity.
    allowed: Vec<UfsUri>,
}

impl Server {
    /// Starts a server and waits until it accepts requests.
    ///
    /// This includes waiting for other servers where necessary: to bootstrap the cluster, to be
    /// added as a member, or to elect a leader.
    ///
    /// # Errors
    ///
    /// Fails if [`open`](Self::open) or [`ready`](Self::ready) fails.
    pub async fn start(checked: CheckedServer, engine: Engine) -> Result<Self, ServerError> {
        let mut server = Box::pin(Self::open(checked, engine)).await?;
        match Box::pin(server.ready()).await {
            Ok(()) => Ok(server),
            Err(error) => {
                Box::pin(server.stop()).await;
                Err(error)
            }
        }
    }

    /// Starts a server without waiting for it to become ready.
    ///
    /// On return the server is listening. Until it is ready, it responds to clients with an error
    /// that explains what it is waiting for. A server that joins with a token first waits until its
    /// cluster has admitted it.
    ///
    /// # Errors
    ///
    /// Fails if the join token is rejected, the data directory is unusable or locked, a port
    /// cannot be bound, or the cluster key, access token or block cache cannot be set up.
    pub async fn open(mut checked: CheckedServer, engine: Engine) -> Result<Self, ServerError> {
        let dir = checked.data_dir.clone();
        let data = Arc::new(blocking(move || DataDir::open(&dir)).await?);
        let grpc = listen(checked.grpc, "gRPC", "--listen").await?;
        let http = listen(checked.http, "HTTP", "--http-listen").await?;
        let frames = block_node::listen(&checked, &data).await?;
        let s3 = match checked.s3 {
            Some(address) => Some(listen(address, "the S3 endpoint", "--s3-listen").await?),
            None => None,
        };
        let addresses = Addresses {
            grpc: local_address(&grpc)?,
            frames: frames
                .as_ref()
                .map(|listeners| local_address(&listeners.tcp))
                .transpose()?,
            http: local_address(&http)?,
            s3: s3.as_ref().map(local_address).transpose()?,
        };
        let endpoints = block_node::data_endpoints(&checked, addresses, frames.as_ref());
        let advertised = checked.advertised(addresses.grpc);
        // Health checks must succeed while the server waits to join or scans its cache.
        let (metrics, readiness) = (Metrics::new(), Arc::<Readiness>::default());
        let served_console = Arc::new(OnceLock::new());
        let http_state = HttpState {
            console: Arc::clone(&served_console),
            metrics: metrics.clone(),
            readiness: Arc::clone(&readiness),
        };
        let http_task = Tasks::default();
        http_task.spawn(
            "http",
            http::serve(http, http_state, http_task.stop_token()),
        );
        let stop_http_on_failure = http_task.stop_token().drop_guard();
        let joined = Box::pin(join::join_cluster(&mut checked, &data, &advertised)).await?;
        let settings = checked.settings.clone();
        let clock = Arc::new(SystemClock);
        let audit = Audit::open(&settings.audit, data.path(), clock, metrics.audit_dropped())?;
        let (audit, audit_writer) = audit.unzip();
        let audit = audit.unwrap_or_default();
        let servers = checked.cluster.metadata.clone();
        let mut outdated_rocksdb = None;
        let starter = if settings.has(Role::Metadata) {
            let probed = engine.clone();
            let probe = move || Ok::<_, ServerError>(probed.warn_if_outdated());
            outdated_rocksdb = blocking(probe).await?;
            let (data, metrics) = (Arc::clone(&data), metrics.clone());
            let (checked, address) = (checked.clone(), advertised.clone());
            let prepare =
                move || MetadataNodeStarter::prepare(&checked, data, address, engine, metrics);
            Some(blocking(prepare).await?)
        } else {
            None
        };
        let tls = match (&starter, &joined.block) {
            (Some(starter), _) => Some(Arc::clone(&starter.tls)),
            (None, Some(certificate)) => Some(certificate.tls()?),
            (None, None) => {
                let settings = settings.clone();
                blocking(move || ServerTls::from_files(&settings)).await?
            }
        };
        let s3_identity = joined.s3.as_ref().map(NodeCertificate::tls).transpose()?;
        for tls in tls.iter().chain(&s3_identity) {
            join::check_same_cluster(&checked.cluster.join, &data, tls.fingerprint())?;
        }
        join::remember_settings(&checked, &data).await?;
        let known_servers = (joined.block.as_ref().or(joined.s3.as_ref()))
            .map(|certificate| certificate.servers.clone());
        let token = write_local_token(&settings, addresses, &advertised, tls.as_deref())?;
        let console = match (&starter, settings.console.enabled) {
            (Some(starter), true) => {
                let ca = starter.tls.fingerprint();
                Some(ConsoleService::new(&settings, addresses, &advertised, ca).await?)
            }
            _ => None,
        };
        let blocks = if settings.has(Role::Block) {
            Some(block_node::open(&settings, &data, &metrics, endpoints).await?)
        } else {
            None
        };
        let token_clock = TokenClock::start()?;
        let metadata = starter.as_ref().map(|starter| MetadataPart {
            token_clock,
            deferred: Arc::clone(&starter.deferred),
            introduction: Arc::clone(&starter.introduction),
            failure: starter.failure.subscribe(),
        });
        if let Some(part) = &metadata {
            readiness
                .metadata
                .get_or_init(|| Arc::clone(&part.deferred));
        }
        let mut server = Self {
            ready_line: ready_line(
                addresses,
                data.path(),
                blocks.as_ref().map(|part| [part.memory, part.disk]),
                settings.server.insecure,
            ),
            addresses,
            settings,
            advertised,
            servers,
            learned_servers: watch::Sender::new(known_servers.unwrap_or_default()),
            readiness,
            metrics,
            token,
            tls,
            audit,
            audit_writer: Tasks::default(),
            startup: Tasks::default(),
            jobs: Tasks::default(),
            registration: Tasks::default(),
            serving: Tasks::default(),
            http: http_task,
            metadata,
            blocks,
            s3: None,
            console,
            data,
        };
        if let Some(writer) = audit_writer {
            let tasks = &server.audit_writer;
            tasks.spawn("audit", writer.run(tasks.stop_token()));
        }
        let own_stores = OwnStoreAccess {
            credentials: server.own_credentials()?,
            allowed: server.settings.recovery.parsed_stores()?,
        };
        if let Some(listener) = s3 {
            match Box::pin(server.start_s3(listener, s3_identity.as_ref())).await {
                Ok(s3) => server.s3 = Some(s3),
                Err(error) => {
                    Box::pin(server.stop()).await;
                    return Err(error);
                }
            }
        }
        let status = server.start_status(s3_identity.as_ref(), outdated_rocksdb);
        server.serve(grpc, frames, own_stores, status);
        if let Some(console) = server.console.clone() {
            served_console.get_or_init(|| Arc::clone(&console));
            let stop = server.jobs.stop_token();
            server.jobs.spawn("console", console.run(stop));
        }
        let renewed = [
            joined.block.zip(server.tls.clone()),
            joined.s3.zip(s3_identity),
        ];
        for (certificate, tls) in renewed.into_iter().flatten() {
            let renewer = Renewer {
                certificate,
                tls,
                data: Arc::clone(&server.data),
                configured_servers: server.servers.clone(),
                learned_servers: server.learned_servers.clone(),
            };
            server
                .jobs
                .spawn("renewal", renewer.run(server.jobs.stop_token()));
        }
        if let Some(starter) = starter {
            let stop = server.startup.stop_token();
            server.startup.spawn("metadata", starter.run(stop));
        }
        stop_http_on_failure.disarm();
        Ok(server)
    }

    /// Waits until the server accepts requests. Cancel safe: if the future is dropped, call this
    /// again.
    ///
    /// # Errors
    ///
    /// Fails if the metadata node fails or cannot join its cluster, or if the block node cannot be
    /// registered with it.
    pub async fn ready(&mut self) -> Result<(), ServerError> {
        if let Some(metadata) = &self.metadata {
            tokio::select! {
                () = wait_for_leader(&metadata.deferred) => {}
                error = self.failed() => return Err(error),
            }
        }
        self.start_registration().await?;
        self.reserve_first_id().await?;
        if let Some(s3) = self.s3.as_ref().filter(|_| self.metadata.is_none()) {
            s3.wait_for_cluster().await?;
        }
        self.start_background_jobs()?;
        self.readiness.serving.store(true, Ordering::Release);
        Ok(())
    }

    /// Starts the S3 endpoint. `identity` is the certificate with which it has joined, if any.
    async fn start_s3(
        &self,
        listener: TcpListener,
        identity: Option<&Arc<ServerTls>>,
    ) -> Result<S3Service, ServerError> {
        let from_files = self
            .tls
            .as_ref()
            .filter(|_| self.settings.tls.cert_file.is_some());
        let (servers, credentials) = if self.metadata.is_some() {
            (vec![self.own_address()], self.own_credentials()?)
        } else if let Some(tls) = identity.or(from_files) {
            (self.servers.clone(), tls.block_node_credentials())
        } else {
            (self.servers.clone(), Credentials::local())
        };
        let learned_servers = self.learned_servers.subscribe();
        let dependencies = S3Dependencies {
            cluster: ClusterLink::new(&self.settings, servers, learned_servers, credentials)?,
            tls: self.tls.clone(),
            advertised: self.advertised.clone(),
            audit: self.audit.clone(),
            metrics: self.metrics.register_s3(),
            is_private: self.metadata.is_some()
                && self.token.is_some()
                && self.addresses.grpc.ip().is_loopback(),
        };
        S3Service::start(listener, &self.settings, dependencies).await
    }

    fn serve(
        &self,
        grpc: TcpListener,
        frames: Option<Listeners>,
        own_stores: OwnStoreAccess,
        status: Arc<StatusSource>,
    ) {
        let services = self.services(own_stores, status);
        let stop = self.serving.stop_token();
        let config = self.settings.grpc.clone();
        let task = services::serve(grpc, config, services, self.tls.clone(), stop);
        self.serving.spawn("grpc", task);
        if let Some(tls) = &self.tls {
            let task = Arc::clone(tls).watch_files(self.serving.stop_token());
            self.serving.spawn("certificates", task);
        }
        if let Some((frames, blocks)) = frames.zip(self.blocks.as_ref()) {
            let deferred = self
                .metadata
                .as_ref()
                .map(|part| Arc::clone(&part.deferred));
            let config = self.settings.frames.clone();
            // An insecure metadata server has certificates too, but only for other members.
            let tls = self.tls.clone().filter(|_| self.token.is_some());
            let (token, audit) = (self.token.clone(), self.audit.clone());
            let endpoint = blocks.endpoint(deferred, token, tls, audit, config, &self.metrics);
            let endpoint = Arc::new(endpoint);
            let stop = self.serving.stop_token();
            self.serving
                .spawn("frames", frames::serve(frames, endpoint, stop));
        }
        if let Some(token) = &self.token {
            let task = Arc::clone(token).maintain_files(self.serving.stop_token());
            self.serving.spawn("token", task);
        }
    }

    fn services(&self, own_stores: OwnStoreAccess, status: Arc<StatusSource>) -> Option<Services> {
        let part = self.metadata.as_ref()?;
        let settings = &self.settings.metadata;
        let (deferred, metrics) = (&part.deferred, &self.metrics);
        let forwarder = Arc::new(Forwarder::new(
            Arc::clone(deferred),
            self.token.is_some(),
            self.tls.as_ref()?.member_credentials(),
            metrics.clone(),
            self.serving.stop_token(),
        ));
        let keys = Arc::clone(self.tls.as_ref()?.keys()?);
        let issuer = TokenIssuer::new(keys, part.token_clock, settings.nodes.token_lifetime);
        let issuer = Arc::new(issuer);
        let tls = self.tls.as_ref()?;
        let authenticator = Authenticator::new(
            Arc::clone(deferred),
            self.token.clone(),
            Arc::clone(tls),
            Issuers::start(&self.settings.oidc, &self.serving),
            Arc::new(SystemClock),
        );
        let reports = Arc::default();
        Some(Services {
            admission: Arc::new(Admission {
                authenticator,
                audit: self.audit.clone(),
                metrics: metrics.clone(),
            }),
            users: users::UserHandler {
                console: self.console.clone(),
                node: Arc::clone(deferred),
                forwarder: Arc::clone(&forwarder),
                tls: Arc::clone(tls),
                clock: Arc::new(SystemClock),
                audit: self.audit.clone(),
                metrics: metrics.clone(),
            },
            s3_keys: s3_keys::S3KeyHandler {
                node: Arc::clone(deferred),
                forwarder: Arc::clone(&forwarder),
                tls: Arc::clone(tls),
                clock: Arc::new(SystemClock),
                public_url: self.settings.s3.public_url.clone(),
                listener_port: self.addresses.s3.map(|address| address.port()),
                is_plaintext: self.settings.server.insecure && self.settings.s3.cert_file.is_none(),
                audit: self.audit.clone(),
                metrics: metrics.clone(),
            },
            block_tokens: block_token::BlockTokenHandler {
                node: Arc::clone(deferred),
                issuer: Arc::clone(&issuer),
                forwarder: Arc::clone(&forwarder),
                audit: self.audit.clone(),
                metrics: metrics.clone(),
                stop: self.serving.stop_token(),
            },
            metadata: metadata::MetadataHandler {
                audit: self.audit.clone(),
                node: Arc::clone(deferred),
                forwarder: Arc::clone(&forwarder),
                metrics: metrics.clone(),
                stop: self.serving.stop_token(),
            },
            store_access: StoreAccessHandler {
                node: Arc::clone(deferred),
                forwarder: Arc::clone(&forwarder),
                issuers: Arc::new(StoreIssuers::new(
                    own_stores.allowed.clone(),
                    process_environment(),
                    self.serving.clone(),
                )),
                refresher: ReaderRefresher::start(
                    self.own_address(),
                    own_stores.credentials,
                    own_stores.allowed,
                    self.jobs.clone(),
                ),
                audit: self.audit.clone(),
                metrics: metrics.clone(),
                stop: self.serving.stop_token(),
            },
            node: node::NodeHandler {
                metadata_node: Arc::clone(deferred),
                forwarder: Arc::clone(&forwarder),
                heartbeat_interval: settings.nodes.heartbeat,
                reports: Arc::clone(&reports),
                token_issuer: issuer,
                audit: self.audit.clone(),
                metrics: metrics.clone(),
            },
            admin: admin::AdminHandler {
                status,
                reports,
                audit: self.audit.clone(),
                node: Arc::clone(deferred),
                forwarder: Arc::clone(&forwarder),
                metrics: metrics.clone(),
                scanner: StateScanner::new(settings.raft.snapshot_rate, self.serving.clone()),
            },
            cluster: cluster::ClusterHandler {
                node: Arc::clone(deferred),
                forwarder: Arc::clone(&forwarder),
                handshake: Arc::clone(&part.introduction),
                tls: self.tls.clone()?,
                insecure: self.settings.server.insecure,
                audit: self.audit.clone(),
                metrics: metrics.clone(),
                stop: self.serving.stop_token(),
                exclusive: Semaphore::new(1),
                candidates: Default::default(),
            },
            raft: raft::RaftHandler {
                tls: self.tls.clone()?,
                handshake: Arc::clone(&part.introduction),
                node: Arc::clone(deferred),
                snapshot_receiver: Arc::default(),
                metrics: metrics.clone(),
                stop: self.serving.stop_token(),
            },
        })
    }

    /// Starts the task that registers this process's block node and sends its heartbeats.
    ///
    /// If this process is the Raft leader, the node is first registered with a single local
    /// command, so it is in the cluster view on return.
    async fn start_registration(&self) -> Result<(), ServerError> {
        let Some(blocks) = &self.blocks else {
            return Ok(());
        };
        let deferred = self
            .metadata
            .as_ref()
            .map(|part| Arc::clone(&part.deferred));
        let metadata_node = deferred.as_ref().and_then(|deferred| deferred.get());
        if let Some(metadata_node) = metadata_node.filter(|metadata_node| is_leader(metadata_node))
        {
            let node = block_node::register(metadata_node, blocks, &self.advertised).await?;
            *blocks.identity.node.lock() = node;
            metadata_node.liveness.set_local_node(node);
        }
        let (servers, own_address) = (self.servers.clone(), self.own_address());
        // Only a node with a certificate can authenticate to servers that are not in its settings.
        let learned = self.tls.is_some().then(|| self.learned_servers.subscribe());
        let registrar = Registrar {
            learned_servers: self.learned_servers.clone(),
            identity: blocks.identity.clone(),
            address: self.advertised.clone(),
            data: blocks.endpoints.clone(),
            servers: Box::new(move || {
                match deferred.as_ref().and_then(|deferred| deferred.get()) {
                    Some(metadata_node) => metadata_servers(metadata_node, &own_address),
                    None => {
                        let learned = learned.as_ref().map(|learned| learned.borrow().clone());
                        let others = learned
                            .into_iter()
                            .flatten()
                            .filter(|other| !servers.contains(other));
                        servers.iter().cloned().chain(others).collect()
                    }
                }
            }),
            credentials: match &self.tls {
                Some(tls) => tls.block_node_credentials(),
                None => Credentials::local(),
            },
            heartbeat: self.settings.metadata.nodes.heartbeat,
            store: Arc::clone(&blocks.store),
            policy: Arc::clone(&blocks.policy),
            rejection: blocks.rejection.clone(),
        };
        let stop = self.registration.stop_token();
        self.registration
            .spawn("announce", registration::run_heartbeats(registrar, stop));
        let policy = Arc::clone(&blocks.policy).run(self.registration.stop_token());
        self.registration.spawn("cache policy", policy);
        Ok(())
    }

    /// Reserves the ID of a server that has created a cluster, so that no block node gets it.
    async fn reserve_first_id(&self) -> Result<(), ServerError> {
        if let Some(store) = self.metadata().filter(|_| self.settings.cluster.init)
            && store.membership().members.len() == 1
            && self.blocks.is_none()
        {
            let id = store.identity().member;
            registration::reserve_node_id(&store, self.data.instance()?, id).await?;
        }
        Ok(())
    }

    fn start_background_jobs(&self) -> Result<(), ServerError> {
        let Some(metadata) = &self.metadata else {
            return Ok(());
        };
        let (deferred, stop) = (Arc::clone(&metadata.deferred), self.jobs.stop_token());
        let job = admin::monitor(deferred, self.metrics.clone(), stop);
        self.jobs.spawn("monitor", job);
        let job = pin_resolver::run(Arc::clone(&metadata.deferred), self.jobs.stop_token());
        self.jobs.spawn("pins", job);
        if !self.settings.recovery.enabled {
            return Ok(());
        }
        let deferred = Arc::clone(&metadata.deferred);
        let job = recovery::recover(
            self.own_address(),
            self.own_credentials()?,
            self.settings.recovery.parsed_stores()?,
            self.settings.recovery.interval,
            move || deferred.get().is_some_and(is_leader),
            self.jobs.stop_token(),
        );
        self.jobs.spawn("recovery", job);
        let (deferred, interval) = (
            Arc::clone(&metadata.deferred),
            self.settings.recovery.interval,
        );
        let job = garbage_collection::collect(deferred, interval, self.jobs.stop_token());
        self.jobs.spawn("garbage", job);
        Ok(())
    }

    /// Returns the gRPC address at which this server's own clients reach it.
    fn own_address(&self) -> String {
        local_addresses(self.addresses.grpc).swap_remove(0)
    }

    /// Returns the credentials of this server's own clients. They do not depend on the token files,
    /// which another server with the same loopback address in another container may overwrite.
    fn own_credentials(&self) -> Result<Credentials, ServerError> {
        let Some(token) = &self.token else {
            return Ok(Credentials::none());
        };
        let credentials = ClientConfig::new().token(token.reveal()).credentials();
        credentials.map_err(ServerError::start("use the local token"))
    }
}

/// Returns this process's environment variables, which define its identity at stores.
fn process_environment() -> Environment {
    let variables = std::env::vars_os()
        .filter_map(|(name, value)| Some((name.into_string().ok()?, value.into_string().ok()?)));
    Environment::from_vars(variables)
}

/// Generates the local token and writes its files. Returns `None` if the server is insecure.
fn write_local_token(
    settings: &ServerConfig,
    addresses: Addresses,
    advertised: &str,
    tls: Option<&ServerTls>,
) -> Result<Option<Arc<Token>>, ServerError> {
    let listening = [addresses.grpc].into_iter().chain(addresses.frames);
    let mut names: Vec<String> = listening.flat_map(local_addresses).collect();
    let is_local_only = addresses.grpc.ip().is_loopback();
    if !is_local_only && !names.iter().any(|name| name == advertised) {
        names.push(advertised.to_owned());
    }
    if settings.server.insecure {
        Token::remove_stale_files(&names);
        return Ok(None);
    }
    let frames_are_local = addresses
        .frames
        .is_none_or(|frames| frames.ip().is_loopback());
    if tls.is_none() && !frames_are_local {
        let reason = "a block node that other machines can reach needs a certificate; start it \
                      with --join and a join token, or set tls.cert_file";
        return Err(ServerError::Setting {
            setting: "server.listen".to_owned(),
            reason: reason.to_owned(),
        });
    }
    let ca = tls.map_or(CaFingerprint([0; 32]), ServerTls::fingerprint);
    Ok(Some(Arc::new(Token::write(&names, ca)?)))
}
