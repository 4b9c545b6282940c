//! The trait for opening a store backend, and the parameters for opening one.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;

use arustio_types::input;
use arustio_types::meta::credential::SecretOptions;
use arustio_types::meta::mount::{MountCapabilities, MountSpec};
use arustio_types::meta::s3_keys::is_issued_key_id;
use futures::future::BoxFuture;

use crate::config::UfsOptions;
use crate::error::{ConfigError, Result};
use crate::layer::{StoreRetryConfig, UfsMetrics};
use crate::presign::{AccessIssuer, ReadSigner};
use crate::secrets::Secrets;
use crate::ufs::UnderFileSystem;
use crate::uri::{Scheme, UfsUri};

/// The mount option that holds the result of [`UfsProvider::resolve_commit`].
pub const COMMIT_OPTION: &str = MountSpec::COMMIT_OPTION;

/// A factory for the stores of one type.
///
/// # Contract
/// May be called from any thread. `open` validates options and builds clients. It sends no request
/// and never blocks on the network, so an unreachable endpoint is detected by the first request,
/// which has a deadline. The returned store is rooted at the URI's authority; the caller applies
/// the key prefix.
pub trait UfsProvider: Send + Sync + fmt::Debug {
    /// Opens the store described by `request`. Fails if its options are invalid.
    fn open(&self, request: &OpenRequest) -> Result<Arc<dyn UnderFileSystem>>;

    /// Returns the values of the options that determine where the store is, such as its endpoint.
    /// Each value is taken from the request, the environment or a default. Together with the URI,
    /// these values identify the same store for every client, regardless of the client's
    /// environment.
    fn location(&self, _request: &OpenRequest) -> Result<BTreeMap<String, String>, ConfigError> {
        Ok(BTreeMap::new())
    }

    /// Requests the store's region. Returns `None` if the store accepts the request's region, or
    /// has no regions. Retries transient errors.
    fn discover_region<'a>(&self, _: &'a OpenRequest) -> BoxFuture<'a, Result<Option<String>>> {
        Box::pin(std::future::ready(Ok(None)))
    }

    /// Requests the commit that a versioned store currently refers to, so that a mount can be pinned
    /// to it. Returns `None`, without a request, if this kind of store has no commits.
    /// Retries transient errors.
    fn resolve_commit<'a>(&self, _: &'a OpenRequest) -> BoxFuture<'a, Result<Option<String>>> {
        Box::pin(std::future::ready(Ok(None)))
    }

    /// Requests the properties of the store that all clients must know before they use it, and
    /// returns the mount's non-secret options with those properties. Retries transient errors.
    fn detect_options<'a>(
        &self,
        request: &'a OpenRequest,
    ) -> BoxFuture<'a, Result<BTreeMap<String, String>>> {
        Box::pin(std::future::ready(Ok(request.options.plain.clone())))
    }

    /// Requests whether the store keeps every new object from being deleted for some time. Retries
    /// transient errors.
    fn has_default_retention<'a>(&self, _: &'a OpenRequest) -> BoxFuture<'a, Result<bool>> {
        Box::pin(std::future::ready(Ok(false)))
    }

    /// Returns the issuer of URLs and temporary credentials for the store, or `None` if this kind of
    /// store has none. Sends no request, and fails if the options are invalid.
    fn issuer(&self, _request: &OpenRequest) -> Result<Option<Arc<dyn AccessIssuer>>> {
        Ok(None)
    }
}

/// The URI, options and credentials needed to open a store.
#[derive(Debug, Clone)]
pub struct OpenRequest {
    /// The store's URI.
    pub uri: UfsUri,
    /// The validated mount options.
    pub options: UfsOptions,
    /// The capabilities recorded in the mount, or `None` if there is no mount yet.
    pub measured: Option<MountCapabilities>,
    /// The environment variables that the credential chain uses if the options contain no
    /// credentials.
    pub environment: Environment,
    /// The mount's refreshable secrets. If `None`, the secrets in `options` are used for as long as
    /// the store is open.
    pub secrets: Option<Secrets>,
    /// If set, only the mount's credentials may be used, never this process's own credentials or
    /// local files. A service that acts for other clients sets this.
    pub mount_credentials_only: bool,
    /// If set, reads of a given version use presigned URLs from this callback. Stores that need no
    /// signature ignore it.
    pub read_signer: Option<ReadSigner>,
    /// The counters in which the store records its requests. Several stores can share them.
    pub metrics: Arc<UfsMetrics>,
    /// How long failed requests are retried.
    pub retry: StoreRetryConfig,
}

impl OpenRequest {
    /// Parses and validates a URI and options entered by a user.
    pub fn parse<'a>(
        uri: &str,
        options: impl IntoIterator<Item = (&'a str, &'a str)>,
        environment: Environment,
    ) -> Result<Self, ConfigError> {
        let mut uri = UfsUri::parse(uri)?;
        let options = UfsOptions::parse(uri.scheme(), options)?;
        add_account(&mut uri, &options);
        Ok(Self {
            uri,
            options,
            measured: None,
            environment,
            secrets: None,
            mount_credentials_only: false,
            read_signer: None,
            metrics: Arc::default(),
            retry: StoreRetryConfig::default(),
        })
    }

    /// Builds a request from a mount's definition, and fails if it is invalid. The definition is
    /// untrusted input, so it is validated by the server that records the mount and by every client
    /// that opens it.
    ///
    /// `overrides` returns the environment variables that this client has configured for the store,
    /// if any.
    pub fn from_mount(
        spec: &MountSpec,
        secrets: &SecretOptions,
        environment: &Environment,
        overrides: impl Fn(&UfsUri) -> Option<BTreeMap<String, String>>,
    ) -> Result<Self, ConfigError> {
        if spec.uri.len() > MAX_URI_BYTES {
            return Err(ConfigError::InvalidUri {
                uri: arustio_types::redact::redact_url(&spec.uri)
                    .chars()
                    .take(64)
                    .chain("...".chars())
                    .collect(),
                reason: "it is longer than 4096 bytes",
            });
        }
        let mut uri = UfsUri::parse_stored(&spec.uri)?;
        let options = UfsOptions::from_mount(uri.scheme(), &spec.options, secrets)?;
        add_account(&mut uri, &options);
        let needs_host =
            matches!(uri.scheme(), Scheme::File | Scheme::Mem) && !options.is_shared_directory();
        if needs_host && spec.bound_to.is_none() {
            return Err(ConfigError::InvalidUri {
                uri: spec.uri.clone(),
                reason: "the mount is not bound to a host; mount it again",
            });
        }
        let overrides = overrides(&uri);
        #[cfg(any(feature = "s3", feature = "gcs"))]
        if matches!(uri.scheme(), Scheme::S3 | Scheme::Gcs) {
            crate::config::endpoint::validate_endpoint_options(&options)?;
        }
        Ok(Self {
            uri,
            options,
            measured: Some(spec.capabilities.clone()),
            environment: match overrides {
                Some(overrides) => environment.with_overrides(&overrides),
                None => environment.clone(),
            },
            secrets: None,
            mount_credentials_only: false,
            read_signer: None,
            metrics: Arc::default(),
            retry: StoreRetryConfig::default(),
        })
    }

    /// Sets the option `key`, which [`UfsProvider::location`] has returned, unless it is set.
    pub fn pin_option(&mut self, key: String, value: String) {
        self.options.plain.entry(key).or_insert(value);
        add_account(&mut self.uri, &self.options);
    }

    /// Returns whether accessing the store would use this process's own credentials or file
    /// permissions.
    pub fn needs_process_credentials(&self) -> bool {
        let secret = &self.options.secret;
        let has_secrets =
            !secret.is_empty() || self.secrets.as_ref().is_some_and(Secrets::is_on_demand);
        let is_anonymous = self.options.flag("anonymous") == Ok(Some(true));
        match self.uri.scheme() {
            Scheme::File => true,
            Scheme::S3 | Scheme::Gcs | Scheme::Azure => {
                !has_secrets && !is_anonymous && self.read_signer.is_none()
            }
            Scheme::HuggingFace | Scheme::Mem => false,
        }
    }
}

/// Adds the option `account` to an Azure URI, so that comparing URIs also compares accounts.
fn add_account(uri: &mut UfsUri, options: &UfsOptions) {
    uri.add_azure_account(options.get("account").unwrap_or_default());
}

/// Maximum length of a store URI, in bytes. It equals the maximum length of a path in the
/// namespace.
const MAX_URI_BYTES: usize = 4096;

/// The environment variables that can each select the client's AWS identity.
const IDENTITY_VARIABLES: [&str; 9] = [
    "AWS_DEFAULT_PROFILE",
    "AWS_ACCESS_KEY_ID",
    "AWS_SECRET_ACCESS_KEY",
    "AWS_SESSION_TOKEN",
    "AWS_PROFILE",
    "AWS_ROLE_ARN",
    "AWS_WEB_IDENTITY_TOKEN_FILE",
    "AWS_CONTAINER_CREDENTIALS_FULL_URI",
    "AWS_CONTAINER_CREDENTIALS_RELATIVE_URI",
];

/// The environment variables with which `arustio s3 credentials` selects a cluster's S3 endpoint.
pub(crate) const ENDPOINT_VARIABLES: [&str; 5] = [
    "AWS_ACCESS_KEY_ID",
    "AWS_SECRET_ACCESS_KEY",
    "AWS_ENDPOINT_URL",
    "AWS_REGION",
    "AWS_DEFAULT_REGION",
];

/// A snapshot of environment variables, captured by the application and passed to this crate. The
/// `Debug` output omits the values.
#[derive(Clone, Default, derive_more::Debug)]
#[debug("Environment({} variables)", self.0.len())]
pub struct Environment(Arc<BTreeMap<String, String>>);

impl Environment {
    /// Creates a snapshot from name/value pairs, usually `std::env::vars()`. It omits the key, the
    /// endpoint and the region that `arustio s3 credentials` has set, which are not for a store.
    pub fn from_vars(vars: impl IntoIterator<Item = (String, String)>) -> Self {
        let mut variables = BTreeMap::from_iter(vars);
        let key_id = variables.get("AWS_ACCESS_KEY_ID");
        if key_id.is_some_and(|id| is_issued_key_id(input::trim(id))) {
            variables.retain(|name, _| !ENDPOINT_VARIABLES.contains(&name.as_str()));
        }
        Self(Arc::new(variables))
    }

    /// Returns a copy with one store's `overrides` applied. If they set any AWS identity variable,
    /// all inherited identity variables are removed first.
    #[must_use]
    pub fn with_overrides(&self, overrides: &BTreeMap<String, String>) -> Self {
        let mut variables = (*self.0).clone();
        if overrides
            .keys()
            .any(|name| IDENTITY_VARIABLES.contains(&name.as_str()))
        {
            variables.retain(|name, _| !IDENTITY_VARIABLES.contains(&name.as_str()));
        }
        variables.extend(overrides.clone());
        Self(Arc::new(variables))
    }

    /// Returns the names of all variables.
    #[cfg(any(feature = "gcs", feature = "s3"))]
    pub(crate) fn names(&self) -> impl Iterator<Item = &str> {
        self.0.keys().map(String::as_str)
    }

    /// Returns whether the variable `name` is true.
    #[cfg(feature = "s3")]
    pub(crate) fn is_true(&self, name: &str) -> bool {
        self.get(name).map(input::parse_bool) == Some(Ok(true))
    }

    /// Returns the trimmed value of the variable `name`, or `None` if it is unset or empty.
    pub fn get(&self, name: &str) -> Option<&str> {
        let value = self.0.get(name).map(|value| input::trim(value));
        value.filter(|value| !value.is_empty())
    }
}
