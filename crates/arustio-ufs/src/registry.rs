//! Opens stores by URI.
//!
//! A [`UfsProvider`] handles the URIs of one type of store. The application builds a
//! [`UfsRegistry`] of providers and passes it around; there is no global registry. Every opened
//! store is wrapped in this crate's layers, so callers do not need their own retry loops.

use std::collections::BTreeMap;
use std::sync::Arc;

use arustio_types::{SystemClock, WallClock};

use crate::error::{ConfigError, Result};
use crate::layer::{LimitConfig, ManagedUfs, RetryPolicy, Rooted, UfsMetrics};
use crate::local::LocalProvider;
use crate::memory::MemoryProvider;
use crate::presign::AccessIssuer;
use crate::ufs::UnderFileSystem;
use crate::uri::{Scheme, UfsUri};

pub use crate::provider::{COMMIT_OPTION, Environment, OpenRequest, UfsProvider};

/// An open store, wrapped with retries and a concurrency limit, and its metrics.
#[derive(Debug, Clone)]
pub struct OpenedUfs {
    /// The store, with keys relative to the path of its URI.
    pub ufs: Arc<dyn UnderFileSystem>,
    /// The same store without the key prefix of its URI, such as the whole bucket.
    pub unprefixed: Arc<dyn UnderFileSystem>,
    /// The store's request and byte counters. Every retry is counted.
    pub metrics: Arc<UfsMetrics>,
}

/// A map from URI schemes to the providers that open their stores.
#[derive(Debug)]
pub struct UfsRegistry {
    providers: BTreeMap<Scheme, Arc<dyn UfsProvider>>,
    seed: u64,
}

impl UfsRegistry {
    /// Creates a registry without providers. `seed` is a random value for the backoff jitter.
    pub fn new(seed: u64) -> Self {
        Self {
            providers: BTreeMap::new(),
            seed,
        }
    }

    /// Creates a registry with every store provider in this build. `seed` is a random value for the
    /// backoff jitter and for making the object versions of in-memory stores unique.
    pub fn with_all(seed: u64) -> Self {
        let clock: Arc<dyn WallClock> = Arc::new(SystemClock);
        let memory = Arc::new(MemoryProvider::new(seed, Arc::clone(&clock)));
        let local = Arc::new(LocalProvider::new(clock));
        let registry = Self::new(seed)
            .with(Scheme::Mem, memory)
            .with(Scheme::File, local);
        #[cfg(feature = "gcs")]
        let registry = registry.with(Scheme::Gcs, Arc::new(crate::gcs::GcsProvider));
        #[cfg(feature = "azure")]
        let registry = registry.with(Scheme::Azure, Arc::new(crate::azure::AzureProvider));
        #[cfg(feature = "hf")]
        let registry = registry.with(Scheme::HuggingFace, Arc::new(crate::hub::HubProvider));
        #[cfg(feature = "s3")]
        let registry = registry.with(Scheme::S3, Arc::new(crate::s3::S3Provider));
        registry
    }

    /// Registers `provider` for `scheme`, replacing any previous one.
    #[must_use]
    pub fn with(mut self, scheme: Scheme, provider: Arc<dyn UfsProvider>) -> Self {
        self.providers.insert(scheme, provider);
        self
    }

    /// Fails if `uri` is invalid or no provider handles its scheme. Call this before parsing
    /// options, which would otherwise all be reported as unknown.
    pub fn check_scheme(&self, uri: &str) -> Result<(), ConfigError> {
        self.provider(UfsUri::parse(uri)?.scheme()).map(|_| ())
    }

    fn provider(&self, scheme: Scheme) -> Result<&Arc<dyn UfsProvider>, ConfigError> {
        self.providers.get(&scheme).ok_or_else(|| {
            let known = self.providers.keys();
            let known: Vec<_> = known.map(|known| format!("{}://", known.name())).collect();
            ConfigError::NotInBuild {
                scheme: scheme.name(),
                known: known.join(", "),
            }
        })
    }

    /// Returns the resolved options that determine the store's location; see
    /// [`UfsProvider::location`].
    pub fn location(&self, request: &OpenRequest) -> Result<BTreeMap<String, String>, ConfigError> {
        self.provider(request.uri.scheme())?.location(request)
    }

    /// Returns the commit to pin a mount to; see [`UfsProvider::resolve_commit`].
    pub async fn resolve_commit(&self, request: &OpenRequest) -> Result<Option<String>> {
        let provider = self.provider(request.uri.scheme())?;
        provider.resolve_commit(request).await
    }

    /// Returns the region to record for a mount; see [`UfsProvider::discover_region`].
    pub async fn discover_region(&self, request: &OpenRequest) -> Result<Option<String>> {
        let provider = self.provider(request.uri.scheme())?;
        provider.discover_region(request).await
    }

    /// Returns the options to record for a mount; see [`UfsProvider::detect_options`].
    pub async fn detect_options(&self, request: &OpenRequest) -> Result<BTreeMap<String, String>> {
        let provider = self.provider(request.uri.scheme())?;
        provider.detect_options(request).await
    }

    /// Calls [`UfsProvider::has_default_retention`].
    pub(crate) async fn has_default_retention(&self, request: &OpenRequest) -> Result<bool> {
        let provider = self.provider(request.uri.scheme())?;
        provider.has_default_retention(request).await
    }

    /// Returns the issuer of URLs and credentials for a store; see [`UfsProvider::issuer`].
    pub fn issuer(&self, request: &OpenRequest) -> Result<Option<Arc<dyn AccessIssuer>>> {
        self.provider(request.uri.scheme())?.issuer(request)
    }

    /// Opens a store and wraps it with retries, a concurrency limit and metrics.
    ///
    /// Fails if the scheme is unsupported, the provider cannot open the store, or the store needs
    /// this process's own credentials and `request` forbids using them.
    pub fn open(&self, request: &OpenRequest) -> Result<OpenedUfs> {
        let scheme = request.uri.scheme();
        let provider = self.provider(scheme)?;
        if request.mount_credentials_only && request.needs_process_credentials() {
            let uri = request.uri.to_string();
            return Err(ConfigError::OwnCredentialsNotAllowed { uri }.into());
        }
        let store = provider.open(request)?;
        let secrets = request.secrets.clone();
        let is_mounted = request.measured.is_some();
        let retry = RetryPolicy::new(request.retry.clone(), is_mounted, self.seed, secrets);
        let managed = ManagedUfs::new(store, LimitConfig::default(), retry);
        let metrics = Arc::clone(&request.metrics);
        let managed = managed.with_metrics(
            Arc::clone(&metrics),
            matches!(scheme, Scheme::S3 | Scheme::Gcs | Scheme::Azure),
        );
        let prefix = match scheme {
            Scheme::File | Scheme::HuggingFace => String::new(),
            Scheme::S3 | Scheme::Gcs | Scheme::Azure | Scheme::Mem => request.uri.key_prefix(),
        };
        let unprefixed: Arc<dyn UnderFileSystem> = Arc::new(managed);
        let ufs = Rooted::wrap(Arc::clone(&unprefixed), &prefix);
        Ok(OpenedUfs {
            ufs,
            unprefixed,
            metrics,
        })
    }
}
