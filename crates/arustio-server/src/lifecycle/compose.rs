//! Builds a running server from its settings. This is the only module that chooses implementations.
//!
//! Startup locks the data directory, binds the ports and starts serving. The metadata node then
//! bootstraps or joins its cluster in the background; until it is done, clients get an error that
//! explains what the server is waiting for. The server is ready once the Raft group has a leader
//! and block node registration and the background jobs have started. See [`Server`] for shutdown.

use std::path::Path;
use std::sync::atomic::Ordering;
use std::sync::{Arc, OnceLock};

use arustio_block_service::{
    BlockService, BlockServiceSettings, HeartbeatTarget, Listeners, PeerAuthentication,
};
use arustio_client::ClientConfig;
use arustio_meta_service::{
    Engine, HandlerDependencies, LoginCallback, MetadataService, OwnClient, S3EndpointSettings,
    serve_grpc,
};
use arustio_service::auth::audit::Audit;
use arustio_service::auth::node_certificate::{NodeCertificate, Renewer};
use arustio_service::auth::tls::ServerTls;
use arustio_service::auth::token::{Token, local_addresses};
use arustio_service::data_dir::DataDir;
use arustio_service::error::ServerError;
use arustio_service::metrics::Metrics;
use arustio_service::net::listen::{listen, local_address};
use arustio_service::status::StatusSource;
use arustio_service::tasks::{Tasks, blocking};
use arustio_transport::credentials::Credentials;
use arustio_types::SystemClock;
use arustio_types::token::CaFingerprint;
use arustio_ufs::registry::Environment;
use tokio::net::TcpListener;
use tokio::sync::watch;

use crate::addresses::{Addresses, ready_line};
use crate::config::{CheckedServer, Role, ServerConfig};
use crate::console::service::ConsoleService;
use crate::lifecycle::join;
use crate::lifecycle::server::Server;
use crate::net::http;
use crate::net::http::{HttpState, Readiness};
use crate::s3::cluster::ClusterLink;
use crate::s3::metrics::S3Metrics;
use crate::s3::service::{S3Dependencies, S3Service};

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
        let data = Arc::new(blocking(move || open_data_dir(&dir)).await?);
        join::check_no_cluster_exists(&checked, &data).await?;
        let grpc = listen(checked.grpc, "gRPC", "--listen")?;
        let http = listen(checked.http, "HTTP", "--http-listen")?;
        let frames = checked
            .frames
            .map(|address| Listeners::bind(address, &checked.settings.frames, &data))
            .transpose()?;
        let s3 = match checked.s3 {
            Some(address) => Some(listen(address, "the S3 endpoint", "--s3-listen")?),
            None => None,
        };
        let addresses = Addresses {
            grpc: local_address(&grpc)?,
            frames: frames.as_ref().map(Listeners::address).transpose()?,
            http: local_address(&http)?,
            s3: s3.as_ref().map(local_address).transpose()?,
        };
        let endpoints = frames
            .as_ref()
            .zip(addresses.frames)
            .map(|(listeners, address)| listeners.endpoints(checked.advertised_frames(address)));
        let advertised = checked.advertised(addresses.grpc);
        // Health checks must succeed while the server waits to join or scans its cache.
        let metrics = Metrics::new();
        let readiness = Arc::<Readiness>::default();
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
        let prepared = if settings.has(Role::Metadata) {
            let settings = checked.metadata_settings();
            let data = Arc::clone(&data);
            let address = advertised.clone();
            let metrics = metrics.clone();
            let prepare =
                move || MetadataService::prepare(settings, data, address, engine, metrics);
            Some(blocking(prepare).await?)
        } else {
            None
        };
        let (metadata, starter) = prepared.unzip();
        let tls = match (&metadata, &joined.block) {
            (Some(metadata), _) => Some(Arc::clone(metadata.tls())),
            (None, Some(certificate)) => Some(certificate.tls()?),
            (None, None) => {
                let settings = settings.tls_settings();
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
        let console = match (&metadata, settings.console.enabled) {
            (Some(metadata), true) => {
                let ca = metadata.tls().fingerprint();
                Some(ConsoleService::new(&settings, addresses, &advertised, ca).await?)
            }
            _ => None,
        };
        let blocks = match endpoints {
            Some(endpoints) => {
                let settings = BlockServiceSettings {
                    cache: settings.block.clone(),
                    frames: settings.frames.clone(),
                    address: advertised.clone(),
                    endpoints,
                };
                Some(Arc::new(
                    BlockService::open(settings, &data, &metrics).await?,
                ))
            }
            None => None,
        };
        if let Some(metadata) = &metadata {
            readiness.metadata.get_or_init(|| Arc::clone(metadata));
        }
        let mut server = Self {
            ready_line: ready_line(
                addresses,
                data.path(),
                blocks.as_ref().map(|blocks| blocks.capacities()),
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
        let own_client = server.own_client()?;
        if let Some(listener) = s3 {
            match Box::pin(server.start_s3(listener, s3_identity.as_ref())).await {
                Ok(s3) => server.s3 = Some(s3),
                Err(error) => {
                    Box::pin(server.stop()).await;
                    return Err(error);
                }
            }
        }
        let status = server.start_status(s3_identity.as_ref());
        server.serve(grpc, frames, own_client, status);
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
                () = metadata.wait_for_leader() => {}
                error = self.failed() => return Err(error),
            }
        }
        Box::pin(self.start_loader()).await?;
        self.start_registration().await?;
        if let Some(metadata) = &self.metadata
            && self.settings.cluster.init
            && self.blocks.is_none()
        {
            metadata.reserve_first_id().await?;
        }
        if let Some(s3) = self.s3.as_ref().filter(|_| self.metadata.is_none()) {
            s3.wait_for_cluster().await?;
        }
        if let Some(metadata) = &self.metadata {
            metadata.start_jobs(self.own_client()?, &self.jobs);
            let cache_client = OwnClient {
                address: self.own_address(),
                credentials: self.node_credentials(self.own_credentials()?)?,
            };
            metadata.start_cache_jobs(cache_client, &self.jobs);
            metadata.start_backups(process_environment(), &self.jobs);
        }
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
            metrics: self.metrics.register(S3Metrics::register),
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
        own_client: OwnClient,
        status: Arc<StatusSource>,
    ) {
        let services = self
            .metadata
            .as_ref()
            .map(|metadata| metadata.handlers(self.handler_dependencies(own_client, status)));
        let stop = self.serving.stop_token();
        let config = self.settings.grpc.clone();
        let task = serve_grpc(grpc, config, services, self.tls.clone(), stop);
        self.serving.spawn("grpc", task);
        if let Some(tls) = &self.tls {
            let task = Arc::clone(tls).watch_files(self.serving.stop_token());
            self.serving.spawn("certificates", task);
        }
        if let Some((frames, blocks)) = frames.zip(self.blocks.as_ref()) {
            let authentication = PeerAuthentication {
                token: self.token.clone(),
                // An insecure metadata server has certificates too, but only for other members.
                tls: self.tls.clone().filter(|_| self.token.is_some()),
                audit: self.audit.clone(),
            };
            let metadata = self.metadata.clone();
            let cluster = Box::new(move || {
                let store = metadata.as_ref().and_then(|metadata| metadata.store());
                let identity = store.map(|store| store.identity());
                identity.map_or_else(Default::default, |own| (own.cluster, own.incarnation))
            });
            blocks.serve(frames, authentication, cluster, &self.serving);
        }
        if let Some(token) = &self.token {
            let task = Arc::clone(token).maintain_files(self.serving.stop_token());
            self.serving.spawn("token", task);
        }
    }

    fn handler_dependencies(
        &self,
        own_client: OwnClient,
        status: Arc<StatusSource>,
    ) -> HandlerDependencies {
        let console = self.console.clone().map(|console| {
            LoginCallback::new(move |caller, token, is_admin| {
                console.create_login(caller, token, is_admin)
            })
        });
        HandlerDependencies {
            token: self.token.clone(),
            audit: self.audit.clone(),
            status,
            console,
            s3: S3EndpointSettings {
                public_url: self.settings.s3.public_url.clone(),
                listener_port: self.addresses.s3.map(|address| address.port()),
                is_plaintext: self.settings.server.insecure && self.settings.s3.cert_file.is_none(),
            },
            own_client,
            environment: process_environment(),
            serving: self.serving.clone(),
            jobs: self.jobs.clone(),
        }
    }

    /// Starts the task that registers this process's block node and sends its heartbeats.
    ///
    /// If this process is the Raft leader, the node is first registered with a single local
    /// command, so it is in the cluster view on return.
    async fn start_registration(&self) -> Result<(), ServerError> {
        let Some(blocks) = &self.blocks else {
            return Ok(());
        };
        let id = match &self.metadata {
            Some(metadata) => metadata.register_local_node(blocks.registration()).await?,
            None => None,
        };
        let metadata = self.metadata.clone();
        let own_address = self.own_address();
        let configured = self.servers.clone();
        // Only a node with a certificate can authenticate to servers that are not in its settings.
        let learned = self.tls.is_some().then(|| self.learned_servers.subscribe());
        let servers = move || {
            let members = metadata
                .as_ref()
                .and_then(|metadata| metadata.servers(&own_address));
            members.unwrap_or_else(|| {
                let learned = learned.iter().flat_map(|learned| learned.borrow().clone());
                let others = learned.filter(|other| !configured.contains(other));
                configured.iter().cloned().chain(others).collect()
            })
        };
        let target = HeartbeatTarget {
            servers: Box::new(servers),
            credentials: match &self.tls {
                Some(tls) => tls.block_node_credentials(),
                None => Credentials::local(),
            },
            learned_servers: self.learned_servers.clone(),
            interval: self.settings.metadata.nodes.heartbeat,
        };
        blocks.start_heartbeats(id, target, &self.registration);
        Ok(())
    }

    fn own_client(&self) -> Result<OwnClient, ServerError> {
        Ok(OwnClient {
            address: self.own_address(),
            credentials: self.own_credentials()?,
        })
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

/// Opens and locks the data directory, after migrating it if it has an earlier format. Blocks.
pub(crate) fn open_data_dir(path: &Path) -> Result<DataDir, ServerError> {
    #[cfg(feature = "rocksdb")]
    arustio_meta::migration::data_dir(path).map_err(ServerError::component(format!(
        "cannot migrate the data directory {}",
        path.display()
    )))?;
    DataDir::open(path)
}

/// Returns this process's environment variables, which define its identity at stores.
pub(crate) fn process_environment() -> Environment {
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
