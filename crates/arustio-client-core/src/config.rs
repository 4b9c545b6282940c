//! Client settings.
//!
//! The settings are plain data that can be deserialized from a configuration file. Missing keys
//! take their defaults and unknown keys are rejected. Durations are written like `30s` and sizes
//! like `8MiB`. Components such as the metadata client or the clock are passed to the builder
//! instead. A field with `#[serde(skip)]` is not a setting, nor part of the public API.

mod client_kind;
mod setters;

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::Duration;

use arustio_transport::credentials::{CredentialSettings, Credentials};
use arustio_types::input::{server_addresses, trim};
use arustio_types::redact::redact_url;
use arustio_types::{ByteSize, Classify as _};
use arustio_ufs::uri::{Scheme, UfsUri};
use serde::{Deserialize, Serialize};

use crate::error::{FsError, Result};
use crate::setters;
pub use client_kind::ClientKind;

/// The upper bound for the `late_request` setting, which is how long a store may still execute a
/// request after the client has disconnected. S3 rejects signed requests that are older than this,
/// and the metadata service does not accept a longer wait.
const MAX_LATE_REQUEST: Duration = Duration::from_secs(15 * 60);

/// The lower bound for the `buffer_memory` setting. It gives a stream a window of 1 MiB.
pub(crate) const MIN_BUFFER_MEMORY: ByteSize = ByteSize::mib(8);

/// The settings of a client. [`validate`](Self::validate) checks their constraints.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
#[non_exhaustive]
pub struct ClientConfig {
    /// The addresses (`host:port`) of the cluster's metadata servers. A subset is enough, because
    /// running servers point the client to the others. Default: `127.0.0.1:7411`.
    pub addresses: Vec<String>,
    /// An access token from `arustio admin user add`, or an OIDC token. The client sends it only
    /// over TLS, after it has verified the server. It takes precedence over `token_file`.
    ///
    /// Without a token or a token file, the client uses the local token of a server that the same
    /// user runs on this machine.
    pub token: Option<SecretToken>,
    /// A file that contains the token. It is read again when it changes.
    ///
    /// It may also be the local token file of a server that runs as another user or whose port is
    /// forwarded.
    pub token_file: Option<PathBuf>,
    /// The cluster's certificate authority, as the path of a PEM file or as a fingerprint,
    /// `sha256:HEX`. Only an OIDC token needs it, because an access token contains the fingerprint.
    /// If it is set, it takes precedence over that fingerprint.
    pub ca: Option<String>,
    /// How long connecting to a metadata server may take before the server is considered down. A
    /// server that accepts the connection but is busy is retried for `request_timeout`.
    /// Default: 2.5 s.
    #[serde(with = "arustio_types::unit::duration")]
    pub connect_timeout: Duration,
    /// The timeout for a request to the metadata service, including retries. A command that is
    /// queued behind thousands of others first waits for as long as those get responses.
    /// Default: 30 s.
    #[serde(with = "arustio_types::unit::duration")]
    pub request_timeout: Duration,
    /// How long the client's session, and with it all of its leases, stays valid without being
    /// renewed. At least 1 s. Default: 60 s.
    #[serde(with = "arustio_types::unit::duration")]
    pub session_ttl: Duration,
    /// How long a store, or a proxy in front of it, may keep executing a request after the client
    /// has disconnected. A request that got no response is considered expired this long after its
    /// deadline. At most 15 minutes. Default: 20 s.
    #[serde(with = "arustio_types::unit::duration")]
    pub late_request: Duration,
    /// How long an operation waits for earlier unfinished writes, renames or deletes of the same
    /// store keys, which must finish first. Default: 90 s.
    #[serde(with = "arustio_types::unit::duration")]
    pub pending_wait: Duration,
    /// How long an operation waits for another client's unfinished write before it fails as busy.
    /// If this is not set, `pending_wait` is used. A wait for another client's rename or delete uses
    /// the longer of the two, and one for this client's own work uses `pending_wait`.
    #[serde(with = "optional_duration", skip_serializing_if = "Option::is_none")]
    pub busy_timeout: Option<Duration>,
    /// How long an operation keeps retrying while the store throttles it, is unreachable, times out
    /// or returns 5xx. With 0, a request gets three attempts. Default: 60 s.
    #[serde(with = "arustio_types::unit::duration")]
    pub store_timeout: Duration,
    /// The memory for data in flight. Read-ahead can use a quarter of it, the uploads to one store
    /// half, and cached directories an eighth. If this is not set, it is 512 MiB, and a FUSE mount
    /// raises that to an eighth of the host's memory, up to 8 GiB. At most 25% of the process's
    /// cgroup memory limit is used. At least 8 MiB.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub buffer_memory: Option<ByteSize>,
    /// Settings for accessing a block node on the same host.
    pub local: LocalConfig,
    /// Settings for reads and the block cache.
    pub read: ReadConfig,
    /// Settings for writes.
    pub write: WriteConfig,
    /// This client's overrides of store endpoints and credentials.
    pub ufs: UfsConfig,
    /// The round-trip time of a store from which a recursive sync splits a long listing into
    /// concurrent ones.
    #[doc(hidden)]
    #[serde(skip)]
    pub high_latency: Duration,
}

setters!(ClientConfig {
    addresses: Vec<String>,
    token_file: impl Into<Option<PathBuf>>,
    connect_timeout: Duration,
    request_timeout: Duration,
    session_ttl: Duration,
    late_request: Duration,
    pending_wait: Duration,
    busy_timeout: impl Into<Option<Duration>>,
    store_timeout: Duration,
    buffer_memory: impl Into<Option<ByteSize>>,
    local: LocalConfig,
    read: ReadConfig,
    write: WriteConfig,
    ufs: UfsConfig,
});

impl ClientConfig {
    /// Returns the default settings with the values of the environment variables `ARUSTIO_SERVER`
    /// (addresses separated by commas), `ARUSTIO_TOKEN`, `ARUSTIO_TOKEN_FILE` and `ARUSTIO_CA`.
    pub fn from_env() -> Self {
        let mut config = Self::default();
        if let Some(addresses) = env_var("ARUSTIO_SERVER") {
            let addresses = addresses.split(',').map(str::trim);
            config.addresses = addresses.map(str::to_owned).collect();
        }
        config.with_credentials_from(env_var)
    }

    /// Sets [`token`](#structfield.token).
    #[must_use]
    pub fn token(mut self, token: impl Into<SecretToken>) -> Self {
        self.token = Some(token.into());
        self
    }

    /// Sets [`ca`](#structfield.ca).
    #[must_use]
    pub fn ca(mut self, ca: impl Into<String>) -> Self {
        self.ca = Some(ca.into());
        self
    }

    /// Resolves the settings `token`, `token_file` and `ca`, and reads the files that they name.
    /// Not part of the public API.
    #[doc(hidden)]
    pub fn credentials(&self) -> Result<Credentials> {
        let credentials = Credentials::new(CredentialSettings {
            token: self.token.as_ref().map(SecretToken::reveal),
            token_file: self.token_file.as_deref(),
            ca: self.ca.as_deref(),
            addresses: &server_addresses(&self.addresses),
        });
        credentials.map_err(|error| FsError::new(error.kind(), error.to_string()))
    }

    /// Resolves the credentials like [`credentials`](Self::credentials), with defaults from the
    /// environment of this process. Not part of the public API.
    #[doc(hidden)]
    pub fn credentials_with_env(&self) -> Result<Credentials> {
        self.clone().with_credentials_from(env_var).credentials()
    }

    /// Takes the token and the CA from the environment variables that `variable` returns, unless
    /// they are already set.
    #[doc(hidden)]
    pub fn with_credentials_from(mut self, variable: fn(&str) -> Option<String>) -> Self {
        if self.token.is_none() && self.token_file.is_none() {
            self.token = variable("ARUSTIO_TOKEN").map(SecretToken);
            self.token_file = variable("ARUSTIO_TOKEN_FILE").map(PathBuf::from);
        }
        self.ca = self.ca.or_else(|| variable("ARUSTIO_CA"));
        self
    }
}

/// Returns the value of an environment variable of this process, unless it is missing or empty.
#[doc(hidden)]
pub fn env_var(name: &str) -> Option<String> {
    let value = std::env::var_os(name)?;
    Some(trim(&value.to_string_lossy()).to_owned()).filter(|value| !value.is_empty())
}

/// The text of a token. It is redacted when it is formatted or serialized.
#[derive(Clone, PartialEq, Eq, Deserialize, derive_more::Debug, derive_more::From)]
#[serde(transparent)]
#[debug("<redacted>")]
#[from(String, &str)]
pub struct SecretToken(String);

impl SecretToken {
    /// Returns the text, which is a secret.
    pub fn reveal(&self) -> &str {
        &self.0
    }
}

impl Serialize for SecretToken {
    fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str("<redacted>")
    }
}

/// Serializes an optional duration in the same format as a required one, such as `10s`.
mod optional_duration {
    use std::time::Duration;

    use arustio_types::unit::{duration, format_duration};
    use serde::{Deserializer, Serialize as _, Serializer};

    pub(super) fn serialize<S: Serializer>(
        value: &Option<Duration>,
        serializer: S,
    ) -> Result<S::Ok, S::Error> {
        value.map(format_duration).serialize(serializer)
    }

    pub(super) fn deserialize<'de, D: Deserializer<'de>>(
        deserializer: D,
    ) -> Result<Option<Duration>, D::Error> {
        duration::deserialize(deserializer).map(Some)
    }
}

/// Settings for reading from a block node on the same host. Such a node shares the file descriptors
/// of its blocks, so that their data does not go through a socket.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
#[non_exhaustive]
pub struct LocalConfig {
    /// Whether to request file descriptors from a block node on this host, and to have that node
    /// keep a copy of what the client reads from other hosts. Default: `true`.
    pub enabled: bool,
    /// The maximum number of block file descriptors to keep open. Default: 256.
    ///
    /// A process may have 1024 open descriptors in total unless its limit was raised. Blocks in the
    /// node's memory tier are memory-mapped and do not keep a descriptor open.
    #[doc(hidden)]
    #[serde(skip)]
    pub descriptors: usize,
    /// The maximum total size of the blocks that the client keeps open or memory-mapped. The node
    /// cannot free their space while the client holds them. Default: 1 GiB.
    pub bytes: ByteSize,
}

setters!(LocalConfig {
    enabled: bool,
    bytes: ByteSize,
});

/// Selects which cached data the client verifies against its checksum.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
#[non_exhaustive]
pub enum Verify {
    /// Verifies data that was received over a socket. A node on this host verifies a block itself
    /// before it shares the descriptor. This is the default.
    #[default]
    Sockets,
    /// Verifies all cached data. This disables reads through shared file descriptors.
    Always,
}

/// Settings for reads and for the client's use of the block cache.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
#[non_exhaustive]
pub struct ReadConfig {
    /// The size and alignment of the range that a small random read fetches from the store on a
    /// cache miss. Must be a power of two. Default: 256 KiB.
    #[doc(hidden)]
    #[serde(skip)]
    pub min_fetch: ByteSize,
    /// The largest object that an uncached sequential read fetches from the store with a single
    /// request. Default: 16 MiB.
    #[doc(hidden)]
    #[serde(skip)]
    pub whole_object: ByteSize,
    /// The size of each store request of a large uncached read. At least 64 KiB. Default: 8 MiB.
    pub part: ByteSize,
    /// The upper bound for the part of `buffer_memory` that holds data in flight to block nodes. A
    /// node rejects the data that exceeds its `frames.transfer_buffer`. Default: 128 MiB.
    #[doc(hidden)]
    #[serde(skip)]
    pub fill_buffer: ByteSize,
    /// How long closing the client waits without progress for data that is still being sent to the
    /// cache. A block that other readers may be waiting for gets up to 12 times as long.
    /// Default: 5 s.
    #[doc(hidden)]
    #[serde(skip)]
    pub fill_linger: Duration,
    /// How long a block node may send nothing, not even a response to a ping, before the client
    /// uses another node or the store. Requests to a busy node can take longer. Default: 2 s.
    #[serde(with = "arustio_types::unit::duration")]
    pub node_timeout: Duration,
    /// How long a reader waits for the next byte of a range that another client is fetching into
    /// the cache, before it reads from the store itself. With `0` it never waits, so concurrent
    /// readers of the same uncached range each send their own request. Default: 60 s.
    #[serde(with = "arustio_types::unit::duration")]
    pub fill_wait: Duration,
    /// Whether to use the block cache. If `false`, reads go directly to the store. Default: `true`.
    pub cache: bool,
    /// Which cached data the client verifies against its checksum. Default: `sockets`.
    pub verify: Verify,
}

/// Settings for writes.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
#[non_exhaustive]
pub struct WriteConfig {
    /// The largest file that is uploaded with a single `PUT`, and the part size for multipart
    /// uploads of larger files. At least 5 MiB. Default: 8 MiB.
    pub part: ByteSize,
}

/// Per-client overrides of the endpoints and credentials that are used to access stores.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
#[non_exhaustive]
pub struct UfsConfig {
    /// Maps a mount's endpoint URL to the URL that this client uses instead. Default: empty.
    ///
    /// A mount records the address that most clients use, but some clients reach the store under
    /// another one. Whole URLs are compared, ignoring trailing slashes. The mount itself is not
    /// changed.
    pub endpoint_map: BTreeMap<String, String>,
    /// AWS environment variables, such as `AWS_PROFILE`, that select the credentials for one
    /// bucket. The key is `s3://BUCKET`, and the variables override the client's environment.
    /// Other types of store are not supported. Default: empty.
    ///
    /// These cannot be mount options, because a mount could then make every client that opens it
    /// send its own credentials and files to an untrusted store.
    pub environment: BTreeMap<String, BTreeMap<String, String>>,
}

/// The environment variables that `ufs.environment` may set for a bucket. None of them holds a
/// secret. Secrets belong in files, whose paths these variables can specify.
const PER_STORE_VARIABLES: [&str; 9] = [
    "AWS_CA_BUNDLE",
    "AWS_CONFIG_FILE",
    "AWS_CONTAINER_CREDENTIALS_FULL_URI",
    "AWS_ENDPOINT_URL_STS",
    "AWS_PROFILE",
    "AWS_ROLE_ARN",
    "AWS_ROLE_SESSION_NAME",
    "AWS_SHARED_CREDENTIALS_FILE",
    "AWS_WEB_IDENTITY_TOKEN_FILE",
];

impl UfsConfig {
    /// Returns the replacement for `endpoint` from `endpoint_map`, or `None` if it is not mapped.
    #[doc(hidden)]
    pub fn mapped_endpoint(&self, endpoint: &str) -> Option<&str> {
        let endpoint = endpoint.trim_end_matches('/');
        let mut pairs = self.endpoint_map.iter();
        let response = pairs.find(|(from, _)| from.trim_end_matches('/') == endpoint);
        response.map(|(_, to)| to.trim_end_matches('/'))
    }

    /// Returns the environment variables that are configured for the bucket of `store`, if any.
    #[doc(hidden)]
    pub fn environment_of(&self, store: &UfsUri) -> Option<&BTreeMap<String, String>> {
        let is_same_bucket = |name: &str| {
            let parsed = UfsUri::parse(name);
            parsed.is_ok_and(|parsed| {
                (parsed.scheme(), parsed.authority()) == (store.scheme(), store.authority())
            })
        };
        let mut stores = self.environment.iter();
        stores
            .find(|(name, _)| is_same_bucket(name))
            .map(|(_, variables)| variables)
    }

    fn check(&self) -> Result<()> {
        for (store, variables) in &self.environment {
            check_environment(store, variables).map_err(|reason| {
                invalid(format!("ufs.environment.{:?}: {reason}", redact_url(store)))
            })?;
        }
        let mut urls = self.endpoint_map.iter().flat_map(|(from, to)| [from, to]);
        let Some(invalid_url) = urls.find(|url| !is_http_url(url)) else {
            return Ok(());
        };
        let invalid_url = redact_url(invalid_url);
        Err(invalid(format!(
            "ufs.endpoint_map: {invalid_url:?} is not a valid endpoint; expected \
             http://HOST:PORT or https://HOST"
        )))
    }
}

fn invalid(message: impl Into<String>) -> FsError {
    FsError::new(arustio_types::ErrorKind::InvalidArgument, message)
}

fn check_environment(store: &str, variables: &BTreeMap<String, String>) -> Result<(), String> {
    let uri = UfsUri::parse(store).map_err(|error| error.to_string())?;
    if uri.scheme() != Scheme::S3 || !uri.path().is_empty() {
        return Err("expected a bucket in the form s3://BUCKET".to_owned());
    }
    if let Some(unsupported) = variables
        .keys()
        .find(|name| !PER_STORE_VARIABLES.contains(&name.as_str()))
    {
        let allowed = PER_STORE_VARIABLES.join(", ");
        return Err(format!(
            "{unsupported} cannot be set per store; the supported variables are: {allowed}"
        ));
    }
    let role = variables.contains_key("AWS_ROLE_ARN");
    if role && !variables.contains_key("AWS_WEB_IDENTITY_TOKEN_FILE") {
        return Err(
            "AWS_ROLE_ARN requires AWS_WEB_IDENTITY_TOKEN_FILE; without a token file, mount the \
             store with the role's temporary keys: access_key_id, secret_access_key and \
             session_token"
                .to_owned(),
        );
    }
    Ok(())
}

/// Returns whether `url` is an `http://` or `https://` URL with a host and no spaces.
fn is_http_url(url: &str) -> bool {
    let rest = url
        .strip_prefix("http://")
        .or_else(|| url.strip_prefix("https://"));
    rest.is_some_and(|rest| !rest.is_empty() && !rest.starts_with('/') && !rest.contains(' '))
}

impl Default for ClientConfig {
    fn default() -> Self {
        Self {
            addresses: vec!["127.0.0.1:7411".to_owned()],
            token: None,
            token_file: None,
            ca: None,
            connect_timeout: Duration::from_millis(2500),
            request_timeout: Duration::from_secs(30),
            session_ttl: Duration::from_secs(60),
            late_request: Duration::from_secs(20),
            pending_wait: Duration::from_secs(90),
            busy_timeout: None,
            store_timeout: Duration::from_secs(60),
            buffer_memory: None,
            local: LocalConfig::default(),
            read: ReadConfig::default(),
            write: WriteConfig::default(),
            ufs: UfsConfig::default(),
            high_latency: Duration::from_millis(10),
        }
    }
}

impl Default for LocalConfig {
    fn default() -> Self {
        Self {
            enabled: true,
            descriptors: 256,
            bytes: ByteSize::gib(1),
        }
    }
}

impl Default for ReadConfig {
    fn default() -> Self {
        Self {
            min_fetch: ByteSize::kib(256),
            whole_object: ByteSize::mib(16),
            part: ByteSize::mib(8),
            fill_buffer: ByteSize::mib(128),
            fill_linger: Duration::from_secs(5),
            node_timeout: Duration::from_secs(2),
            fill_wait: Duration::from_secs(60),
            cache: true,
            verify: Verify::default(),
        }
    }
}

impl Default for WriteConfig {
    fn default() -> Self {
        Self {
            part: ByteSize::mib(8),
        }
    }
}

impl ClientConfig {
    /// Checks that every setting is in range and consistent with the others.
    ///
    /// # Errors
    /// Returns `InvalidArgument` with a message that names the first invalid setting.
    pub fn validate(&self) -> Result<()> {
        let reject = |message: &str| Err(invalid(message));
        if self.addresses.iter().any(|address| address.contains('@')) {
            return reject("a server address must be host:port, without a user name or password");
        }
        if self.session_ttl < Duration::from_secs(1) {
            return reject("session_ttl must be at least 1s");
        }
        if self.late_request > MAX_LATE_REQUEST {
            return reject("late_request must be at most 15m, because S3 rejects older requests");
        }
        if self.read.part.get() < 1 << 16 || self.write.part.get() < 5 << 20 {
            return reject("read.part must be at least 64KiB and write.part at least 5MiB");
        }
        if self.buffer_memory.is_some_and(|it| it < MIN_BUFFER_MEMORY) {
            return reject("buffer_memory must be at least 8MiB");
        }
        self.ufs.check()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn mapped(from: &str, to: &str) -> ClientConfig {
        let mut config = ClientConfig::default();
        let map = &mut config.ufs.endpoint_map;
        map.insert(from.to_owned(), to.to_owned());
        config
    }

    #[test]
    fn endpoint_map_matches_whole_urls_and_ignores_trailing_slashes() {
        let config = mapped("http://minio:9000/", "http://localhost:9000/");
        let mapped_to = |endpoint| config.ufs.mapped_endpoint(endpoint);
        assert_eq!(
            mapped_to("http://minio:9000"),
            Some("http://localhost:9000")
        );
        assert_eq!(
            mapped_to("http://minio:9000/"),
            Some("http://localhost:9000")
        );
        assert_eq!(mapped_to("http://minio:90001"), None);
        assert_eq!(mapped_to("http://minio"), None);
        assert_eq!(mapped_to("https://minio:9000"), None);
    }

    #[test]
    fn per_store_environment_matches_by_bucket_and_is_validated() {
        let config_with = |store: &str, names: &[&str]| {
            let mut config = ClientConfig::default();
            let variables = names
                .iter()
                .map(|name| ((*name).to_owned(), "x".to_owned()));
            let stores = &mut config.ufs.environment;
            stores.insert(store.to_owned(), variables.collect());
            config
        };
        let config = config_with("s3a://b", &["AWS_PROFILE"]);
        let variables = |uri| config.ufs.environment_of(&UfsUri::parse(uri).unwrap());
        assert!(variables("s3://b/p").is_some() && variables("s3://c").is_none());
        let error_message = |store: &str, names: &[&str]| {
            let error = config_with(store, names).validate().unwrap_err();
            error.to_string()
        };
        assert!(
            error_message("s3://b", &["AWS_SECRET_ACCESS_KEY"])
                .contains("the supported variables are")
        );
        assert!(error_message("s3://b", &["AWS_ROLE_ARN"]).contains("temporary keys"));
        assert!(error_message("s3://b/p", &["AWS_PROFILE"]).contains("s3://BUCKET"));
        assert!(config.validate().is_ok());
    }

    #[test]
    fn invalid_endpoint_is_rejected_with_the_setting_name() {
        let good = mapped("http://minio:9000", "https://s3.example");
        assert!(good.validate().is_ok());
        for (from, to) in [
            ("minio:9000", "http://localhost:9000"),
            ("http://minio:9000", "localhost:9000"),
            ("http://minio:9000", "http://"),
            ("http://minio:9000", "http://a b"),
        ] {
            let error = mapped(from, to).validate().unwrap_err().to_string();
            assert!(error.contains("ufs.endpoint_map"), "{error}");
        }
    }
}
