//! Configures, starts and stops the S3 server.

use std::fmt;
use std::io;
use std::net::SocketAddr;
use std::num::NonZeroU64;
use std::sync::Arc;
use std::time::Duration;

use s3s::path::check_bucket_name;
use s3s::service::{S3Service, S3ServiceBuilder as ServiceBuilder};
use tokio::net::TcpListener;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use super::access::{AcceptedKeys, AccessCheck, KeyLookup, RequestRequirements};
use super::backdoor::Backdoor;
use super::connection;
use super::control::{self, Control};
use super::copy_rate::CopyRate;
use super::faults::Faults;
use super::frontend::Frontend;
use super::profile::Profile;
use super::service::Service;
use super::stats::Stats;
use super::store::Store;
use super::sts::{Sts, TEMPORARY_KEY_PREFIX};

/// An error that prevented the S3 server from starting.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// The server could not bind to an address.
    #[error("cannot listen on {address}: {source}; choose another address, or port 0")]
    Listen {
        /// The requested address.
        address: SocketAddr,
        /// The underlying I/O error.
        source: io::Error,
    },
    /// A bucket name is invalid.
    #[error(
        "invalid bucket name {name:?}: use 3 to 63 lowercase letters, digits, dots and hyphens"
    )]
    BucketName {
        /// The invalid name.
        name: String,
    },
}

/// Configures and starts an [`S3Server`].
///
/// ```no_run
/// # async fn example() -> Result<(), Box<dyn std::error::Error>> {
/// use arustio_fake_s3::{Profile, S3Server};
///
/// let server = S3Server::builder()
///     .profile(Profile::Minio)
///     .bucket("data")
///     .start()
///     .await?;
/// server.backdoor().put("data", "hello", "world");
/// assert!(server.endpoint().starts_with("http://127.0.0.1:"));
/// server.stop().await;
/// # Ok(())
/// # }
/// ```
#[derive(Clone)]
pub struct S3ServerBuilder {
    profile: Profile,
    access_key: String,
    secret_key: String,
    buckets: Vec<String>,
    listen: SocketAddr,
    control_listen: Option<SocketAddr>,
    min_part_bytes: u64,
    page_size: usize,
    requirements: RequestRequirements,
    sts_lifetime: Duration,
    bytes_per_second: Option<NonZeroU64>,
}

impl fmt::Debug for S3ServerBuilder {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("S3ServerBuilder")
            .field("profile", &self.profile)
            .field("buckets", &self.buckets)
            .field("listen", &self.listen)
            .finish_non_exhaustive()
    }
}

impl S3ServerBuilder {
    /// Sets the store to emulate. The default is [`Profile::Aws`].
    #[must_use]
    pub fn profile(mut self, profile: Profile) -> Self {
        self.profile = profile;
        self
    }

    /// Sets the key pair that the server accepts. The default is `test` and `test-secret`.
    #[must_use]
    pub fn credentials(
        mut self,
        access_key: impl Into<String>,
        secret_key: impl Into<String>,
    ) -> Self {
        self.access_key = access_key.into();
        self.secret_key = secret_key.into();
        self
    }

    /// Adds a bucket that exists at startup. Can be called repeatedly.
    #[must_use]
    pub fn bucket(mut self, name: impl Into<String>) -> Self {
        self.buckets.push(name.into());
        self
    }

    /// Sets the listen address. The default is a free port on 127.0.0.1.
    #[must_use]
    pub fn listen(mut self, address: SocketAddr) -> Self {
        self.listen = address;
        self
    }

    /// Serves the request counters on `address`: `GET /stats` and `POST /reset`.
    #[must_use]
    pub fn stats_listen(mut self, address: SocketAddr) -> Self {
        self.control_listen = Some(address);
        self
    }

    /// Sets the minimum size of every part of a multipart upload except the last. The default is 5
    /// MiB, as in S3.
    #[must_use]
    pub fn min_part_bytes(mut self, bytes: u64) -> Self {
        self.min_part_bytes = bytes;
        self
    }

    /// Sets the maximum number of entries on one page of a listing. The default is 1,000, as in S3.
    #[must_use]
    pub fn page_size(mut self, entries: usize) -> Self {
        self.page_size = entries;
        self
    }

    /// Accepts only requests that are signed for `region`. By default any region is accepted.
    #[must_use]
    pub fn region(mut self, region: impl Into<String>) -> Self {
        self.requirements.region = Some(region.into());
        self
    }

    /// Rejects uploads without a `Content-MD5` header, like a bucket with Object Lock.
    #[must_use]
    pub fn require_content_md5(mut self) -> Self {
        self.requirements.content_md5 = true;
        self
    }

    /// Rejects requests whose signature does not cover the body, as a bucket policy can require.
    #[must_use]
    pub fn require_signed_bodies(mut self) -> Self {
        self.requirements.signed_bodies = true;
        self
    }

    /// Accepts `GET` and `HEAD` requests without a signature, as a public bucket does.
    #[must_use]
    pub fn public_reads(mut self) -> Self {
        self.requirements.public_reads = true;
        self
    }

    /// Responds with 429 to more than one change of a key per second, which is the documented limit
    /// of [R2](https://developers.cloudflare.com/r2/platform/limits/) and
    /// [Google Cloud Storage](https://cloud.google.com/storage/quotas). Their profiles do not imply
    /// it, because it makes tests slow.
    #[must_use]
    pub fn limit_writes_per_key(mut self) -> Self {
        self.requirements.limits_writes_per_key = true;
        self
    }

    /// Sets the lifetime that STS `AssumeRole` states, by default 15 minutes. Policies are not enforced,
    /// and keys stay valid until [`S3Server::expire_temporary_credentials`] is called.
    #[must_use]
    pub fn sts(mut self, lifetime: Duration) -> Self {
        self.sts_lifetime = lifetime;
        self
    }

    /// Limits each connection to this many bytes per second in each direction. The default is
    /// unlimited.
    #[must_use]
    pub fn connection_bandwidth(mut self, bytes_per_second: NonZeroU64) -> Self {
        self.bytes_per_second = Some(bytes_per_second);
        self
    }

    /// Starts the server on the current tokio runtime.
    ///
    /// # Errors
    ///
    /// Fails if an address cannot be bound or a bucket name is invalid.
    pub async fn start(self) -> Result<S3Server, StartError> {
        if let Some(name) = self.buckets.iter().find(|name| !check_bucket_name(name)) {
            return Err(StartError::BucketName { name: name.clone() });
        }
        let (listener, address) = bind(self.listen).await?;
        let control = match self.control_listen {
            Some(address) => Some(bind(address).await?),
            None => None,
        };
        let store = Arc::new(Store::new(
            self.profile,
            self.min_part_bytes,
            self.page_size,
        ));
        for name in &self.buckets {
            store.create_bucket(name);
        }
        let faults = Faults::default();
        let stats = Stats::new();
        let accepted_keys = AcceptedKeys::new(&self.access_key, &self.secret_key);
        let frontend = Frontend {
            faults: faults.clone(),
            service: service(
                &store,
                &faults,
                self.requirements,
                self.sts_lifetime,
                accepted_keys.clone(),
            ),
            stats: stats.clone(),
            tasks: TaskTracker::new(),
            stopping: CancellationToken::new(),
            bytes_per_second: self.bytes_per_second,
        };
        let server = S3Server {
            address,
            control_address: control.as_ref().map(|(_, address)| *address),
            store,
            stats,
            faults,
            accepted_keys,
            tasks: frontend.tasks.clone(),
            stopping: frontend.stopping.clone(),
        };
        server.run(listener, frontend, control.map(|(listener, _)| listener));
        Ok(server)
    }
}

fn service(
    store: &Arc<Store>,
    faults: &Faults,
    requirements: RequestRequirements,
    sts_lifetime: Duration,
    accepted_keys: AcceptedKeys,
) -> S3Service {
    let mut builder = ServiceBuilder::new(Service {
        store: Arc::clone(store),
    });
    // S3 ignores the parameter `x-id`, and does not guess a missing `Content-Length`.
    let mut config = s3s::config::S3Config::default();
    config.operation_id_routing = false;
    config.normalize_content_length = false;
    let config = s3s::config::StaticConfigProvider::new(Arc::new(config));
    builder.set_config(Arc::new(config));
    builder.set_route(Sts {
        keys: accepted_keys.clone(),
        faults: faults.clone(),
        lifetime: sts_lifetime,
    });
    builder.set_auth(KeyLookup(accepted_keys));
    builder.set_access(AccessCheck {
        faults: faults.clone(),
        requirements,
        profile: store.profile(),
        recent_writes: Default::default(),
    });
    builder.build()
}

async fn bind(address: SocketAddr) -> Result<(TcpListener, SocketAddr), StartError> {
    let bound = async {
        let listener = TcpListener::bind(address).await?;
        // Use the same congestion control in all benchmarks, regardless of the machine's default.
        let _ = rustix::net::sockopt::set_tcp_congestion(&listener, "cubic");
        let local = listener.local_addr()?;
        Ok((listener, local))
    };
    bound
        .await
        .map_err(|source| StartError::Listen { address, source })
}

/// A running in-memory S3 server. Dropping it stops the server without waiting for its tasks.
#[derive(Debug)]
pub struct S3Server {
    address: SocketAddr,
    control_address: Option<SocketAddr>,
    store: Arc<Store>,
    stats: Stats,
    faults: Faults,
    accepted_keys: AcceptedKeys,
    tasks: TaskTracker,
    stopping: CancellationToken,
}

impl S3Server {
    /// Returns a builder with the default settings.
    #[must_use]
    pub fn builder() -> S3ServerBuilder {
        S3ServerBuilder {
            profile: Profile::default(),
            access_key: "test".to_owned(),
            secret_key: "test-secret".to_owned(),
            buckets: Vec::new(),
            listen: SocketAddr::from(([127, 0, 0, 1], 0)),
            control_listen: None,
            min_part_bytes: 5 << 20,
            page_size: 1000,
            requirements: RequestRequirements::default(),
            sts_lifetime: Duration::from_secs(900),
            bytes_per_second: None,
        }
    }

    fn run(&self, listener: TcpListener, frontend: Frontend, control: Option<TcpListener>) {
        let control_state = Control {
            stats: self.stats.clone(),
            tasks: self.tasks.clone(),
            stopping: self.stopping.clone(),
        };
        drop(self.tasks.spawn(connection::accept(listener, frontend)));
        if let Some(listener) = control {
            drop(self.tasks.spawn(control::serve(listener, control_state)));
        }
    }

    /// Returns the handle that sets the speed of server-side copies, and counts their bytes.
    #[must_use]
    pub fn copy_rate(&self) -> CopyRate {
        self.store.copy_rate.clone()
    }

    /// Returns the server's URL, without a trailing slash.
    #[must_use]
    pub fn endpoint(&self) -> String {
        format!("http://{}", self.address)
    }

    /// Returns the socket address that the server listens on.
    #[must_use]
    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// Returns the URL that serves the request counters, if one was configured.
    #[must_use]
    pub fn stats_endpoint(&self) -> Option<String> {
        self.control_address
            .map(|address| format!("http://{address}"))
    }

    /// Returns the server's request counters.
    #[must_use]
    pub fn stats(&self) -> &Stats {
        &self.stats
    }

    /// Returns the server's fault injection rules, which are initially empty.
    #[must_use]
    pub fn faults(&self) -> &Faults {
        &self.faults
    }

    /// Makes the server accept another key pair, in addition to the existing ones.
    pub fn add_credentials(&self, access_key: &str, secret_key: &str) {
        self.accepted_keys.add(access_key, secret_key);
    }

    /// Replaces all accepted key pairs with this one.
    pub fn rotate_credentials(&self, access_key: &str, secret_key: &str) {
        self.accepted_keys.replace_all(access_key, secret_key);
    }

    /// Rejects all temporary credentials that `AssumeRole` has issued so far.
    pub fn expire_temporary_credentials(&self) {
        self.accepted_keys.remove_with_prefix(TEMPORARY_KEY_PREFIX);
    }

    /// Returns a handle for accessing the objects directly, without HTTP.
    #[must_use]
    pub fn backdoor(&self) -> Backdoor {
        Backdoor::new(Arc::clone(&self.store))
    }

    /// Stops accepting connections, gives in-flight responses one second to finish, and waits for
    /// all tasks to exit.
    pub async fn stop(self) {
        self.stopping.cancel();
        self.tasks.close();
        self.tasks.wait().await;
    }
}

impl Drop for S3Server {
    fn drop(&mut self) {
        self.stopping.cancel();
    }
}
