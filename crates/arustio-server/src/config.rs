//! Server settings.
//!
//! [`load`] reads the configuration file, then the environment, then the command-line flags; later
//! sources override earlier ones. Every key belongs to a section, so every configuration variable
//! contains a double underscore, as in `ARUSTIO_BLOCK__DISK__MIN_FREE`. An unknown key in any source
//! is rejected, and the error suggests the closest known key.
//!
//! A field with `#[serde(skip)]` is not a setting. It is a fixed value that tests change.
//!
//! [`ServerConfig::validate`] turns the settings into a [`CheckedServer`], from which a server can
//! be started.

pub(crate) mod args;
mod cluster;
mod console;
pub(crate) mod join;
mod load;
mod print;
mod s3;
mod source_address;
#[cfg(test)]
mod tests;

use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::time::Duration;

use arustio_auth::join_token::JoinRole;
use arustio_block::config::BlockConfig;
use arustio_meta_service::config::MetadataSettings;
use arustio_service::config::TlsSettings;
use arustio_service::error::ServerError;
use arustio_service::error::invalid_setting;
use arustio_service::net::dial::is_address;
use arustio_types::input::{DEFAULT_PORT, with_default_port};
use arustio_types::unit::duration;
use reqwest::Url;
use serde::{Deserialize, Serialize};

pub use args::Args;
pub use arustio_block_service::config::{FramesConfig, Passing};
pub use arustio_meta_service::config::{
    BackupConfig, GrpcConfig, IdentityConfig, IssuerConfig, MetadataConfig, NodesConfig,
    OidcConfig, RecoveryConfig, StateConfig,
};
pub use arustio_service::config::{AuditConfig, TlsConfig};
pub use cluster::{CheckedCluster, ClusterConfig};
pub use console::ConsoleConfig;
pub use join::JoinTokenText;
pub use load::{LoadedConfig, Sources, load};
pub use print::print;
pub use s3::S3Config;

/// Default listen address for gRPC.
pub const DEFAULT_GRPC: &str = "127.0.0.1:7411";
/// Default listen address for the HTTP endpoints (health, metrics and version).
pub const DEFAULT_HTTP: &str = "127.0.0.1:7413";

/// The default port for block data (the frame protocol, 7412) is the gRPC port plus this offset.
const FRAMES_PORT_OFFSET: u16 = 1;

/// All server settings. Each field is a section of `server.toml`.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct ServerConfig {
    /// Roles, data directory and gRPC address of this process.
    pub server: ProcessConfig,
    /// Cluster membership and the cluster key.
    pub cluster: ClusterConfig,
    /// Certificates from files.
    pub tls: TlsConfig,
    /// Log format and filter.
    pub log: LogConfig,
    /// The audit log.
    pub audit: AuditConfig,
    /// Users who authenticate with OpenID Connect.
    pub oidc: OidcConfig,
    /// The HTTP endpoints for health, metrics and version.
    pub http: HttpConfig,
    /// The web console on the HTTP port.
    pub console: ConsoleConfig,
    /// The gRPC port.
    pub grpc: GrpcConfig,
    /// The frame protocol, which transfers block data.
    pub frames: FramesConfig,
    /// Settings for the `metadata` role.
    pub metadata: MetadataConfig,
    /// Settings for the `block` role (the cache).
    pub block: BlockConfig,
    /// Settings for the `s3` role (the S3 endpoint).
    pub s3: S3Config,
    /// The stores for which the server may use its own cloud identity and file permissions.
    pub identity: IdentityConfig,
    /// Scheduled backups of the metadata.
    pub backup: BackupConfig,
    /// Recovery of operations that crashed clients left unfinished.
    #[serde(skip)]
    pub recovery: RecoveryConfig,
}

/// The `[server]` section: roles, data directory and gRPC address of this process.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct ProcessConfig {
    /// The roles that this process runs: any of `metadata`, `block` and `s3`.
    pub role: Vec<Role>,
    /// Directory for persistent state (metadata and the disk cache). Defaults to
    /// `$XDG_DATA_HOME/arustio`, or to `$HOME/.local/share/arustio` if `XDG_DATA_HOME` is not set.
    pub data_dir: Option<PathBuf>,
    /// Listen address for gRPC, as `host:port`. With `cluster.init` or `cluster.join`, the default
    /// is the advertised port on all addresses.
    pub listen: String,
    /// The gRPC address that clients and other servers connect to, as `host:port`, or as `host` with
    /// the port of `listen`. It is the server's name in every listing. Defaults to this server's
    /// address in `cluster.members`, or else to the listen address. A block-only node that listens on
    /// all interfaces uses the local address of its route to the metadata servers.
    pub advertise: Option<String>,
    /// Disables TLS and authentication for clients. Secrets and data are sent unencrypted, and
    /// anyone who can reach a port has full access.
    pub insecure: bool,
    /// How long to wait for in-flight requests when the server shuts down.
    #[serde(with = "duration")]
    pub shutdown_grace: Duration,
}

impl Default for ProcessConfig {
    fn default() -> Self {
        Self {
            role: vec![Role::Metadata, Role::Block, Role::S3],
            data_dir: None,
            listen: DEFAULT_GRPC.to_owned(),
            advertise: None,
            insecure: false,
            shutdown_grace: Duration::from_secs(5),
        }
    }
}

/// A role that a server process can run.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, clap::ValueEnum)]
#[serde(rename_all = "kebab-case")]
pub enum Role {
    /// Stores the namespace metadata.
    Metadata,
    /// Caches blocks of file data.
    Block,
    /// Serves the namespace through the S3 API.
    S3,
}

/// The `[log]` section: log format and filter.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct LogConfig {
    /// Log format: `text` or `json`.
    pub format: LogFormat,
    /// Log filter, such as `info` or `warn,arustio_meta=debug`. The `ARUSTIO_LOG` environment
    /// variable overrides it.
    pub filter: String,
    /// File operations of the S3 endpoint and of recovery that take this long are logged with a
    /// breakdown of their time. `0s` disables that.
    #[serde(with = "duration")]
    pub slow_threshold: Duration,
}

impl Default for LogConfig {
    fn default() -> Self {
        Self {
            format: LogFormat::Text,
            filter: "info".to_owned(),
            slow_threshold: arustio_client_core::telemetry::slow_log::DEFAULT_THRESHOLD,
        }
    }
}

/// The output format of the log.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize, clap::ValueEnum)]
#[serde(rename_all = "kebab-case")]
pub enum LogFormat {
    /// Human-readable text.
    #[default]
    Text,
    /// One JSON object per line.
    Json,
}

/// The `[http]` section: the endpoints for health, metrics and version.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct HttpConfig {
    /// Listen address for `/healthz`, `/readyz`, `/metrics`, `/version` and the web console, as
    /// `host:port`. With `cluster.init` or `cluster.join`, the default port is the gRPC port plus
    /// two.
    pub listen: String,
}

impl Default for HttpConfig {
    fn default() -> Self {
        Self {
            listen: DEFAULT_HTTP.to_owned(),
        }
    }
}

/// Validated server settings, with the listen addresses resolved and the data directory chosen.
#[derive(Debug, Clone)]
pub struct CheckedServer {
    pub(crate) settings: ServerConfig,
    pub(crate) data_dir: PathBuf,
    pub(crate) grpc: SocketAddr,
    pub(crate) http: SocketAddr,
    /// Listen address for block data (the frame protocol), or `None` if this process has no block
    /// node.
    pub(crate) frames: Option<SocketAddr>,
    /// Listen address of the S3 endpoint, or `None` if this process does not have that role.
    pub(crate) s3: Option<SocketAddr>,
    pub(crate) cluster: CheckedCluster,
    /// The IP address that a block-only node advertises if it listens on all interfaces and no
    /// address is configured.
    detected_ip: Option<IpAddr>,
    /// The settings to store in the data directory for later starts, as TOML.
    pub(crate) remembered: Option<String>,
}

impl ServerConfig {
    /// Returns settings that use `data_dir` and free loopback ports, for tests and for applications
    /// that embed a server.
    pub fn ephemeral(data_dir: impl Into<PathBuf>) -> Self {
        let mut config = Self::default();
        config.server.data_dir = Some(data_dir.into());
        config.server.listen = "127.0.0.1:0".to_owned();
        config.http.listen = "127.0.0.1:0".to_owned();
        config.s3.listen = Some("127.0.0.1:0".to_owned());
        config
    }

    /// Returns whether this process runs `role`.
    pub fn has(&self, role: Role) -> bool {
        self.server.role.contains(&role)
    }

    /// Returns the settings that this server's certificates depend on.
    pub fn tls_settings(&self) -> TlsSettings {
        let roles = self.server.role.iter().map(|role| match role {
            Role::Metadata => JoinRole::Metadata,
            Role::Block => JoinRole::Block,
            Role::S3 => JoinRole::S3,
        });
        TlsSettings {
            files: self.tls.clone(),
            roles: roles.collect(),
            insecure: self.server.insecure,
        }
    }

    /// Returns the gRPC address to advertise, from `server.advertise` or `cluster.members`. Returns
    /// `None` if neither specifies one. `port` is the port of the gRPC listener.
    fn configured_address(&self, cluster: &CheckedCluster, port: u16) -> Option<String> {
        let advertised = self.server.advertise.as_deref();
        let advertised = advertised.map(|address| with_default_port(address, port));
        advertised.or_else(|| cluster.members.own_address().map(str::to_owned))
    }

    /// Validates the settings and resolves the listen addresses.
    ///
    /// # Errors
    ///
    /// Returns [`ServerError::Setting`] if a setting is invalid or conflicts with another one.
    pub fn validate(self) -> Result<CheckedServer, ServerError> {
        if self.server.role.is_empty() {
            return Err(invalid_setting(
                "server.role",
                "must include at least one of metadata, block and s3",
            ));
        }
        let cluster = self.cluster.check(self.has(Role::Metadata))?;
        self.tls.check(self.server.insecure)?;
        let uses_tokens = self.cluster.init || !cluster.join.servers.is_empty();
        if uses_tokens && self.server.insecure {
            let reason = "a server that was started with --init or --join always uses TLS; remove \
                          --insecure, or use cluster.members and another data directory";
            return Err(invalid_setting("server.insecure", reason));
        }
        if let Some(address) = &self.server.advertise
            && !is_address(&with_default_port(address, 1))
        {
            let reason = format!("{address:?} is not a valid address: expected HOST or HOST:PORT");
            return Err(invalid_setting("server.advertise", reason));
        }
        self.grpc.check()?;
        self.frames.check()?;
        self.s3.public_host()?;
        self.console.check()?;
        self.audit.check()?;
        self.oidc.check()?;
        self.metadata.nodes.check()?;
        self.identity.parsed_stores()?;
        self.backup.check()?;
        let data_dir = self.data_dir()?;
        if std::path::absolute(&data_dir).is_ok_and(|dir| self.backup.is_in_directory(&dir)) {
            let reason =
                "it must be outside the data directory, which a restore or a new join erases";
            return Err(invalid_setting("backup.location", reason));
        }
        let grpc = resolve_listen_address(
            "server.listen",
            &with_default_port(&self.server.listen, DEFAULT_PORT),
        )?;
        let http_port = grpc.port().saturating_add(join::HTTP_PORT_OFFSET);
        let http = resolve_listen_address(
            "http.listen",
            &with_default_port(&self.http.listen, http_port),
        )?;
        let needs_address =
            grpc.ip().is_unspecified() && self.configured_address(&cluster, grpc.port()).is_none();
        let detected_ip = if needs_address && !self.has(Role::Metadata) {
            Some(source_address::detect(grpc.ip(), &cluster.metadata)?)
        } else {
            None
        };
        if needs_address
            && self.has(Role::Metadata)
            && (cluster.members.has_others() || uses_tokens)
        {
            let reason = "the other metadata servers need an address at which they can reach \
                          this server; pass --advertise HOST:PORT";
            return Err(invalid_setting("server.advertise", reason));
        }
        let frames = if self.has(Role::Block) {
            Some(self.frames_address(grpc)?)
        } else {
            None
        };
        let s3 = self
            .has(Role::S3)
            .then(|| self.check_s3(grpc))
            .transpose()?;
        Ok(CheckedServer {
            settings: self,
            data_dir,
            grpc,
            http,
            frames,
            s3,
            cluster,
            detected_ip,
            remembered: None,
        })
    }

    /// Returns the data directory. Fails if none is set and there is no default.
    pub(crate) fn data_dir(&self) -> Result<PathBuf, ServerError> {
        let reason = "there is no default because neither XDG_DATA_HOME nor HOME is set; pass \
                      --data-dir";
        let data_dir = self.server.data_dir.clone();
        data_dir.ok_or_else(|| invalid_setting("server.data_dir", reason))
    }

    /// Resolves the HTTP address for a health check.
    pub(crate) fn health_address(&self) -> Result<SocketAddr, ServerError> {
        resolve_listen_address("http.listen", &self.http.listen)
    }

    /// Returns the listen address for block data (the frame protocol). The default is derived from
    /// the `grpc` address.
    fn frames_address(&self, grpc: SocketAddr) -> Result<SocketAddr, ServerError> {
        let setting = "frames.listen";
        if let Some(listen) = &self.frames.listen {
            let port = grpc.port().saturating_add(FRAMES_PORT_OFFSET);
            return resolve_listen_address(setting, &with_default_port(listen, port));
        }
        let port = match grpc.port() {
            0 => Some(0),
            port => port.checked_add(FRAMES_PORT_OFFSET),
        };
        let reason = "the default is the gRPC port plus one, which is out of range; pass \
                    --frames-listen HOST:PORT";
        let port = port.ok_or_else(|| invalid_setting(setting, reason))?;
        Ok(SocketAddr::new(grpc.ip(), port))
    }
}

/// Returns the host of a URL that has only a scheme, a host and optionally a port.
fn origin_host(setting: &'static str, text: &str) -> Result<String, ServerError> {
    let is_origin = |url: &Url| {
        matches!(url.scheme(), "http" | "https")
            && url.as_str() == format!("{}/", url.origin().ascii_serialization())
    };
    let url = Url::parse(text).ok().filter(is_origin);
    let host = url.as_ref().and_then(Url::host_str).ok_or_else(|| {
        let reason = "expected https://HOST or https://HOST:PORT, without a path";
        invalid_setting(setting, reason)
    })?;
    Ok(host.trim_matches(['[', ']']).to_owned())
}

/// Resolves a listen address.
fn resolve_listen_address(setting: &'static str, text: &str) -> Result<SocketAddr, ServerError> {
    use std::net::ToSocketAddrs as _;
    let resolved = text.to_socket_addrs().ok().and_then(|mut all| all.next());
    let Some(address) = resolved else {
        let reason = format!("{text:?} is not a valid listen address: expected HOST:PORT");
        return Err(invalid_setting(setting, reason));
    };
    Ok(address)
}

impl CheckedServer {
    /// Returns the settings of the `metadata` role.
    pub(crate) fn metadata_settings(&self) -> MetadataSettings {
        MetadataSettings {
            metadata: self.settings.metadata.clone(),
            oidc: self.settings.oidc.clone(),
            identity: self.settings.identity.clone(),
            backup: self.settings.backup.clone(),
            recovery: self.settings.recovery.clone(),
            members: self.cluster.members.clone(),
            tls: self.settings.tls_settings(),
        }
    }

    /// Returns the gRPC address to advertise, given the address that the server is bound to.
    pub(crate) fn advertised(&self, listening: SocketAddr) -> String {
        let address = self
            .settings
            .configured_address(&self.cluster, listening.port());
        address.unwrap_or_else(|| self.with_detected_ip(listening).to_string())
    }

    /// Returns `listening` with a wildcard IP address replaced by the local address of the route to
    /// the metadata servers, if one was detected.
    fn with_detected_ip(&self, listening: SocketAddr) -> SocketAddr {
        let detected = self.detected_ip.filter(|_| listening.ip().is_unspecified());
        detected.map_or(listening, |ip| SocketAddr::new(ip, listening.port()))
    }

    /// Returns the frame protocol address to advertise, given the address that its listener is
    /// bound to. Uses the host of the advertised gRPC address unless the `frames` settings specify
    /// another.
    pub(crate) fn advertised_frames(&self, listening: SocketAddr) -> String {
        let frames = &self.settings.frames;
        if let Some(advertised) = &frames.advertise {
            return advertised.clone();
        }
        let use_grpc_host = frames.listen.is_none() || listening.ip().is_unspecified();
        let address = self
            .settings
            .configured_address(&self.cluster, self.grpc.port());
        let host = address
            .as_deref()
            .and_then(|address| address.rsplit_once(':'));
        match host {
            Some((host, _)) if use_grpc_host => format!("{host}:{}", listening.port()),
            _ => self.with_detected_ip(listening).to_string(),
        }
    }
}
