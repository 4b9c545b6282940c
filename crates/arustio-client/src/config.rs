//! Settings of a client, as data.
//!
//! Every bound has a reason in its doc. Components (metadata, blocks, clocks) never
//! hide in here; the builder takes them.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::Duration;

use arustio_types::ByteSize;
use arustio_ufs::uri::{Scheme, UfsUri};
use serde::{Deserialize, Serialize};

use crate::error::{FsError, Result};

/// After this S3 refuses a dated request, so that none can be later; the service takes no
/// longer wait than one for this.
const LONGEST_LATE: Duration = Duration::from_secs(15 * 60);

/// Settings of a client.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct ClientConfig {
    /// Metadata servers of one cluster, `host:port`; those that run find the others.
    pub addresses: Vec<String>,
    /// The file with the token of a server on this machine, where that is not found by itself: the server
    /// is another user's, or its port is forwarded. It is read for each connection.
    pub token_file: Option<PathBuf>,
    /// How long a connection may take before the server counts as not running.
    #[serde(with = "arustio_types::unit::duration")]
    pub connect_timeout: Duration,
    /// How long a request to the metadata service may take, repeats included.
    #[serde(with = "arustio_types::unit::duration")]
    pub request_timeout: Duration,
    /// Time without renewal after which the session, and with it every lease, is over.
    #[serde(with = "arustio_types::unit::duration")]
    pub session_ttl: Duration,
    /// Added to the deadline of an unanswered request before it is taken for dead (P5): a store,
    /// or a proxy before it, may go on with what it has received after its sender has hung up. At
    /// most 15 minutes.
    #[serde(with = "arustio_types::unit::duration")]
    pub late_request: Duration,
    /// How long an operation waits for what others owe on its keys (P2).
    #[serde(with = "arustio_types::unit::duration")]
    pub pending_wait: Duration,
    /// How long an operation waits for another client's unfinished write before it fails with an
    /// error for which [`FsError::is_busy`] is true. `None` uses `pending_wait`, as do waits for
    /// effects and for this client's own writes.
    #[serde(with = "optional_duration", skip_serializing_if = "Option::is_none")]
    pub busy_timeout: Option<Duration>,
    /// How long a write, mkdir, rename or delete keeps retrying after the store starts to fail
    /// with timeouts, connection errors or 5xx responses. `None` fails after three attempts.
    #[serde(with = "optional_duration", skip_serializing_if = "Option::is_none")]
    pub store_timeout: Option<Duration>,
    /// Blocks of a node on this host.
    pub local: LocalConfig,
    /// Reading.
    pub read: ReadConfig,
    /// Writing.
    pub write: WriteConfig,
    /// Looking at the under file system.
    pub sync: SyncConfig,
    /// Reaching it.
    pub ufs: UfsConfig,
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

/// Blocks of a node on this host: read by their descriptors, which the node passes, instead
/// of through a socket.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct LocalConfig {
    /// Ask for descriptors at all.
    pub enabled: bool,
    /// Descriptors of files that are kept; a process may have 1024 of all kinds unless its
    /// limit was raised. Blocks in memory are mapped and keep none.
    pub descriptors: usize,
    /// Bytes of the blocks that are kept by descriptor or mapped: their node keeps as much.
    pub bytes: ByteSize,
}

/// Which cached bytes are compared with their checksum by the client.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Verify {
    /// Those that came through a socket. A node on this host passes what it has verified.
    #[default]
    Sockets,
    /// All, so that no descriptors are asked for.
    Always,
}

/// Settings of readers.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct ReadConfig {
    /// Grid of small cold reads: what one of them costs at most (R6).
    pub min_fetch: ByteSize,
    /// A cold sequential read of an object up to this is one request (R6).
    pub whole_object: ByteSize,
    /// Bytes of one request of a large cold read.
    pub part: ByteSize,
    /// Requests of one large cold read in flight.
    pub parallel: usize,
    /// How far ahead of its reader one handle reads at most.
    pub prefetch_max: ByteSize,
    /// Bytes that all readers of a client buffer together.
    pub buffer: ByteSize,
    /// Bytes on their way to block nodes in the background; more are dropped, counted.
    pub fill_buffer: ByteSize,
    /// How long closing waits for blocks that are on their way to block nodes.
    #[serde(with = "arustio_types::unit::duration")]
    pub fill_linger: Duration,
    /// How long a block node may take before the under file system is asked instead.
    #[serde(with = "arustio_types::unit::duration")]
    pub node_timeout: Duration,
    /// How long a reader waits for the next byte that another client brings to a block node,
    /// before it asks the under file system itself; `0` never waits, so that of several
    /// readers of the same cold bytes each asks for itself.
    #[serde(with = "arustio_types::unit::duration")]
    pub fill_wait: Duration,
    /// Ask block nodes at all.
    pub cache: bool,
    /// Block nodes that each block is given to, 1 to 8: more survive the loss of one, and
    /// take as much more of the cache. Readers should agree on it.
    pub replicas: usize,
    /// Ask elsewhere, too, when a block node is later than it usually is; at most 2 of 100
    /// requests are made twice.
    pub hedge: bool,
    /// What is compared with its checksum.
    pub verify: Verify,
}

/// Settings of writers.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct WriteConfig {
    /// Largest single PUT, and the size of a part beyond it.
    pub part: ByteSize,
    /// Parts of one writer in flight.
    pub parallel: usize,
    /// Bytes that one writer buffers (W5).
    pub buffer: ByteSize,
    /// Bytes of parts that all writers together have on their way to one store; `buffer` at least.
    pub in_flight: ByteSize,
}

/// Settings of looking at the under file system.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct SyncConfig {
    /// How often one command may ask for the same proof before it gives up (L3).
    pub max_rounds: usize,
    /// Listings that a recursive look has under way at a time.
    pub parallel: usize,
    /// A store that answers sooner than this is asked for a tree with one listing.
    #[serde(with = "arustio_types::unit::duration")]
    pub distant: Duration,
}

/// How this client reaches the stores of mounts.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct UfsConfig {
    /// Endpoints of mounts, and where this client reaches them instead: a mount holds the
    /// address that most of its clients use, and some see the store under another one. Whole
    /// URLs are compared, without a slash at their end; what the mount holds stays as it is.
    pub endpoint_map: BTreeMap<String, String>,
    /// Who asks a store, `s3://BUCKET`, where that is not whoever runs this client: variables as
    /// the AWS tools have them, such as `AWS_PROFILE`. A mount cannot say it, since whoever
    /// opened it would show his own credentials and files to the store of a stranger.
    pub environment: BTreeMap<String, BTreeMap<String, String>>,
}

/// Variables that a store may have for itself. Secrets belong into the files that they name.
const OF_A_STORE: [&str; 8] = [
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
    /// Where this client reaches an endpoint, if not under its own address.
    pub(crate) fn reached_at(&self, endpoint: &str) -> Option<&str> {
        let endpoint = endpoint.trim_end_matches('/');
        let mut pairs = self.endpoint_map.iter();
        let found = pairs.find(|(from, _)| from.trim_end_matches('/') == endpoint);
        found.map(|(_, to)| to.trim_end_matches('/'))
    }

    /// Variables of one store alone.
    pub(crate) fn environment_of(&self, store: &UfsUri) -> Option<&BTreeMap<String, String>> {
        let same = |name: &str| {
            let named = UfsUri::parse(name);
            named.is_ok_and(|named| {
                (named.scheme(), named.authority()) == (store.scheme(), store.authority())
            })
        };
        let mut stores = self.environment.iter();
        stores.find(|(name, _)| same(name)).map(|(_, own)| own)
    }

    fn check(&self) -> Result<()> {
        for (store, own) in &self.environment {
            check_environment(store, own)
                .map_err(|why| invalid(format!("ufs.environment.{store:?}: {why}")))?;
        }
        let mut urls = self.endpoint_map.iter().flat_map(|(from, to)| [from, to]);
        let Some(odd) = urls.find(|url| !is_http_url(url)) else {
            return Ok(());
        };
        Err(invalid(format!(
            "ufs.endpoint_map: {odd:?} is not an endpoint: expected http://HOST:PORT or https://HOST"
        )))
    }
}

fn invalid(message: impl Into<String>) -> FsError {
    FsError::new(arustio_types::ErrorKind::InvalidArgument, message)
}

fn check_environment(store: &str, own: &BTreeMap<String, String>) -> Result<(), String> {
    let uri = UfsUri::parse(store).map_err(|error| error.to_string())?;
    if uri.scheme() != Scheme::S3 || !uri.path().is_empty() {
        return Err("expected a bucket, s3://BUCKET".to_owned());
    }
    if let Some(odd) = own.keys().find(|name| !OF_A_STORE.contains(&name.as_str())) {
        let known = OF_A_STORE.join(", ");
        return Err(format!(
            "{odd} cannot be set for one store; these can: {known}"
        ));
    }
    let role = own.contains_key("AWS_ROLE_ARN");
    if role && !own.contains_key("AWS_WEB_IDENTITY_TOKEN_FILE") {
        return Err(
            "a role is assumed with AWS_WEB_IDENTITY_TOKEN_FILE; without one mount with \
                    the temporary keys of the role: access_key_id, secret_access_key and \
                    session_token"
                .to_owned(),
        );
    }
    Ok(())
}

/// Something that a store can be asked at.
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
            token_file: None,
            connect_timeout: Duration::from_millis(2500),
            request_timeout: Duration::from_secs(30),
            session_ttl: Duration::from_secs(60),
            late_request: Duration::from_secs(20),
            pending_wait: Duration::from_secs(90),
            busy_timeout: None,
            store_timeout: None,
            local: LocalConfig::default(),
            read: ReadConfig::default(),
            write: WriteConfig::default(),
            sync: SyncConfig::default(),
            ufs: UfsConfig::default(),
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
            parallel: 8,
            prefetch_max: ByteSize::mib(64),
            buffer: ByteSize::mib(128),
            fill_buffer: ByteSize::mib(32),
            fill_linger: Duration::from_secs(5),
            node_timeout: Duration::from_secs(2),
            fill_wait: Duration::from_secs(5),
            cache: true,
            replicas: 1,
            hedge: true,
            verify: Verify::default(),
        }
    }
}

impl Default for WriteConfig {
    fn default() -> Self {
        Self {
            part: ByteSize::mib(8),
            parallel: 8,
            buffer: ByteSize::mib(64),
            in_flight: ByteSize::mib(96),
        }
    }
}

impl Default for SyncConfig {
    fn default() -> Self {
        Self {
            max_rounds: 8,
            distant: Duration::from_millis(10),
            parallel: 8,
        }
    }
}

/// Most descriptors that are kept; a process has to be allowed to have them.
const MOST_DESCRIPTORS: usize = 4096;

/// Most nodes that a block is given to: each costs as much as the first.
const MOST_REPLICAS: usize = 8;

impl ClientConfig {
    /// Checks every value against the others.
    pub fn validate(&self) -> Result<()> {
        let refuse = |message: &str| Err(invalid(message));
        if self.session_ttl < Duration::from_secs(1) {
            return refuse("session_ttl must be at least 1s");
        }
        if self.late_request > LONGEST_LATE {
            return refuse("late_request must be at most 15m: S3 refuses what is dated earlier");
        }
        if !self.read.min_fetch.get().is_power_of_two() {
            return refuse("read.min_fetch must be a power of two");
        }
        if self.read.part.get() < 1 << 16 || self.write.part.get() < 5 << 20 {
            return refuse("read.part must be at least 64KiB and write.part at least 5MiB");
        }
        if self.read.parallel == 0 || self.write.parallel == 0 || self.sync.parallel == 0 {
            return refuse("read.parallel, write.parallel and sync.parallel must be at least 1");
        }
        if !(1..=MOST_REPLICAS).contains(&self.read.replicas) {
            return refuse("read.replicas must be from 1 to 8");
        }
        if self.local.descriptors > MOST_DESCRIPTORS {
            return refuse("local.descriptors must be at most 4096");
        }
        if self.write.buffer < self.write.part {
            return refuse("write.buffer must hold at least one write.part");
        }
        if self.read.buffer < self.read.whole_object || self.read.buffer < self.read.part {
            return refuse("read.buffer must hold read.whole_object and read.part");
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
    fn an_endpoint_is_mapped_whole_and_a_slash_at_its_end_counts_for_nothing() {
        let config = mapped("http://minio:9000/", "http://localhost:9000/");
        let reached = |endpoint| config.ufs.reached_at(endpoint);
        assert_eq!(reached("http://minio:9000"), Some("http://localhost:9000"));
        assert_eq!(reached("http://minio:9000/"), Some("http://localhost:9000"));
        assert_eq!(reached("http://minio:90001"), None);
        assert_eq!(reached("http://minio"), None);
        assert_eq!(reached("https://minio:9000"), None);
    }

    #[test]
    fn a_store_has_variables_of_its_own_where_they_make_sense() {
        let with = |store: &str, names: &[&str]| {
            let mut config = ClientConfig::default();
            let own = names
                .iter()
                .map(|name| ((*name).to_owned(), "x".to_owned()));
            let stores = &mut config.ufs.environment;
            stores.insert(store.to_owned(), own.collect());
            config
        };
        let config = with("s3a://b", &["AWS_PROFILE"]);
        let own = |uri| config.ufs.environment_of(&UfsUri::parse(uri).unwrap());
        assert!(own("s3://b/p").is_some() && own("s3://c").is_none());
        let refusal = |store: &str, names: &[&str]| {
            let refused = with(store, names).validate().unwrap_err();
            refused.to_string()
        };
        assert!(refusal("s3://b", &["AWS_SECRET_ACCESS_KEY"]).contains("these can"));
        assert!(refusal("s3://b", &["AWS_ROLE_ARN"]).contains("temporary keys"));
        assert!(refusal("s3://b/p", &["AWS_PROFILE"]).contains("s3://BUCKET"));
        assert!(config.validate().is_ok());
    }

    #[test]
    fn what_is_no_endpoint_is_refused_with_its_name() {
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
