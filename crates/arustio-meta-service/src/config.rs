//! The settings of the metadata service. The documented structs are sections of `server.toml`.

mod backup;
mod oidc;

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::Duration;

use arustio_meta::config::MetaConfig;
use arustio_service::config::TlsSettings;
use arustio_service::error::{ServerError, invalid_setting};
use arustio_types::unit::duration;
use arustio_types::{ByteSize, NodeId};
use arustio_ufs::uri::UfsUri;
use serde::{Deserialize, Serialize};

pub use self::backup::BackupConfig;
pub use self::oidc::{IssuerConfig, OidcConfig};
pub(crate) use self::oidc::{is_loopback_url, issuer_url};

/// All settings of one metadata service, after they have been validated.
#[derive(Debug, Clone)]
pub struct MetadataSettings {
    /// The `[metadata]` section.
    pub metadata: MetadataConfig,
    /// The `[oidc]` section.
    pub oidc: OidcConfig,
    /// The `[identity]` section.
    pub identity: IdentityConfig,
    /// The `[backup]` section.
    pub backup: BackupConfig,
    /// Whether and how often unfinished operations are recovered.
    pub recovery: RecoveryConfig,
    /// This server's member ID, and the other members.
    pub members: MemberSettings,
    /// What the server's certificates depend on.
    pub tls: TlsSettings,
}

/// What a metadata server knows about its cluster before it has contacted another server.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct MemberSettings {
    /// This server's member ID, if `cluster.member` is set.
    pub member: Option<NodeId>,
    /// The addresses in `cluster.members`, by member ID.
    pub listed: BTreeMap<NodeId, String>,
    /// All addresses in `cluster.join` and `cluster.members`. A member without a leader searches
    /// them for the other members.
    pub peer_addresses: Vec<String>,
    /// The setting `cluster.key_file`.
    pub key_file: Option<PathBuf>,
    /// Whether `member` and `listed` were completed from the record of a join with a token.
    pub joined_with_token: bool,
}

impl MemberSettings {
    /// Returns whether `cluster.members` lists any metadata server other than this one.
    pub fn has_others(&self) -> bool {
        self.listed
            .keys()
            .any(|member_id| Some(*member_id) != self.member)
    }

    /// Returns this server's address in `cluster.members`, or `None` if it is not listed.
    pub fn own_address(&self) -> Option<&str> {
        self.listed.get(&self.member?).map(String::as_str)
    }

    /// Returns a warning if this server would bootstrap a cluster with an even number of members.
    pub fn warning(&self) -> Option<String> {
        let is_initial_member = self
            .member
            .is_some_and(|member| self.listed.contains_key(&member));
        let count = self.listed.len();
        (is_initial_member && count > 1 && count.is_multiple_of(2)).then(|| {
            format!(
                "cluster.members lists {count} metadata servers: an even number tolerates no \
                 more failures than {} servers would, but needs a larger quorum",
                count - 1
            )
        })
    }
}

/// The `[grpc]` section: the connection limit.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct GrpcConfig {
    /// Maximum number of open gRPC connections. Further connections are closed immediately.
    pub connections: usize,
    /// How long a connection may be idle before the server sends a keepalive ping.
    #[serde(skip)]
    pub keepalive_interval: Duration,
}

impl Default for GrpcConfig {
    fn default() -> Self {
        Self {
            connections: 10_000,
            keepalive_interval: Duration::from_secs(20),
        }
    }
}

impl GrpcConfig {
    /// Validates the settings. The error names the first invalid one.
    pub fn check(&self) -> Result<(), ServerError> {
        if self.connections == 0 {
            return Err(invalid_setting("grpc.connections", "must be at least 1"));
        }
        Ok(())
    }
}

/// The `[metadata]` section: settings for the `metadata` role.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct MetadataConfig {
    /// Elections, free disk space and snapshots.
    pub raft: MetaConfig,
    /// Heartbeat interval and failure detection for block nodes.
    pub nodes: NodesConfig,
    /// The cache of the database that stores the namespace.
    pub state: StateConfig,
}

/// The `[metadata.nodes]` section: failure detection and access tokens for block nodes.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct NodesConfig {
    /// Interval between the heartbeats of a block node.
    #[serde(with = "duration")]
    pub heartbeat: Duration,
    /// How long a block node may go without a heartbeat before it is considered down and left out
    /// of the cluster view. Must be at least twice `heartbeat`.
    #[serde(with = "duration")]
    pub expiry: Duration,
    /// How long block nodes accept a client's block token. A revoked grant gives access to cached
    /// blocks for at most this long. Must be between 1s and 4m.
    #[serde(with = "duration")]
    pub token_lifetime: Duration,
}

impl Default for NodesConfig {
    fn default() -> Self {
        Self {
            heartbeat: Duration::from_secs(2),
            expiry: Duration::from_secs(10),
            token_lifetime: Duration::from_secs(180),
        }
    }
}

impl NodesConfig {
    /// Validates the settings. The error names the first invalid one.
    pub fn check(&self) -> Result<(), ServerError> {
        if self.heartbeat.is_zero() || self.expiry < self.heartbeat * 2 {
            let reason =
                "must be at least twice metadata.nodes.heartbeat, which must be greater than 0";
            return Err(invalid_setting("metadata.nodes.expiry", reason));
        }
        // A request on a block node can take another minute, and revocation must take at most five.
        if !(Duration::from_secs(1)..=Duration::from_secs(240)).contains(&self.token_lifetime) {
            let reason = "must be between 1s and 4m";
            return Err(invalid_setting("metadata.nodes.token_lifetime", reason));
        }
        Ok(())
    }
}

/// The `[metadata.state]` section: the cache of the database that stores the namespace.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct StateConfig {
    /// Size of the RocksDB block cache, which holds metadata that was read from disk.
    pub block_cache: ByteSize,
}

impl Default for StateConfig {
    fn default() -> Self {
        Self {
            block_cache: ByteSize::mib(256),
        }
    }
}

/// The recovery of operations that crashed clients left unfinished. Only tests change it.
#[derive(Debug, Clone, PartialEq)]
pub struct RecoveryConfig {
    /// Whether the server completes operations that crashed clients left unfinished. If disabled,
    /// the next client that encounters such an operation completes it.
    pub enabled: bool,
    /// Interval between checks for unfinished operations.
    pub interval: Duration,
}

impl Default for RecoveryConfig {
    fn default() -> Self {
        Self {
            enabled: true,
            interval: Duration::from_secs(1),
        }
    }
}

/// The `[identity]` section: where the server may use its own cloud identity and file permissions.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct IdentityConfig {
    /// Stores and local directories that the server may access with its own cloud identity and file
    /// permissions, such as `s3://BUCKET/PREFIX` or `file:///srv/data`. For their mounts without
    /// credentials, it signs URLs for readers, issues temporary credentials to writers, recovers
    /// operations and serves S3 requests. For all other stores, it uses only the mount's
    /// credentials. Set the same list on every server.
    pub allowed_stores: Vec<String>,
}

impl IdentityConfig {
    /// Parses `identity.allowed_stores`. Fails if an entry is not a valid store URI.
    pub fn parsed_stores(&self) -> Result<Vec<UfsUri>, ServerError> {
        let parsed = self.allowed_stores.iter().map(|store| {
            let invalid = |reason| invalid_setting("identity.allowed_stores", reason);
            let uri = UfsUri::parse(store).map_err(|error| invalid(error.to_string()))?;
            if uri.lacks_account() {
                let advice = "write it as az://CONTAINER@ACCOUNT";
                return Err(invalid(format!("{uri} has no storage account; {advice}")));
            }
            Ok(uri)
        });
        parsed.collect()
    }
}
