//! [`S3KeyControl`]: the keys with which users sign requests to the S3 endpoint.

use std::time::Duration;

use arustio_client_core::config::SecretToken;
use arustio_client_core::error::Result;
use arustio_types::Timestamp;
use async_trait::async_trait;

/// Creates, lists and revokes S3 keys.
///
/// A key belongs to a user, or to `system` if the holder of a server's local token created
/// it. Users manage their own keys, and administrators those of all users.
///
/// # Contract
///
/// *Concurrency.* Any task may call any method concurrently.
///
/// *Durability and visibility.* When a change returns, it is committed and in effect on every server.
///
/// *Errors.* `Unavailable` means that nothing was changed, and `Unknown` that the response was lost.
/// `PermissionDenied` means that the caller may not manage the keys of that user.
///
/// *Cancellation.* If a future is dropped, its change may or may not be applied.
#[async_trait]
pub trait S3KeyControl: Send + Sync {
    /// Returns a key with its secret. With the default options, this is the caller's default key,
    /// which is created on first use. No key outlives the caller's token, if that expires.
    ///
    /// # Errors
    /// Returns `NoSpace` if the user has 32 keys, `NotFound` if there is no such user, and
    /// `InvalidArgument` for an OIDC user.
    async fn create_s3_key(&self, options: S3KeyOptions) -> Result<IssuedS3Key>;

    /// Returns a temporary key for the user of the OIDC `token`, which other holders of that identity
    /// may share. It expires within `lifetime`, which is clamped to between 15 minutes and an hour.
    ///
    /// # Errors
    /// Returns `InvalidArgument` if the token is not valid, `NotFound` if its user has no grant, and
    /// `PermissionDenied` unless the caller is an S3 endpoint or has a server's local token.
    async fn create_temporary_s3_key(
        &self,
        token: SecretToken,
        lifetime: Duration,
    ) -> Result<IssuedS3Key>;

    /// Returns the keys of `owners`, sorted by ID. Some may have expired.
    async fn list_s3_keys(&self, owners: S3KeyOwners) -> Result<Vec<S3KeyInfo>>;

    /// Deletes a key. Requests that are signed with it fail from then on.
    ///
    /// # Errors
    /// Returns `NotFound` if the caller can manage no key with this ID.
    async fn revoke_s3_key(&self, id: &str) -> Result<()>;

    /// Returns what an S3 endpoint needs to serve requests that are signed with the key `id`, or
    /// `None` if there is no such key or it has expired.
    ///
    /// # Errors
    /// Returns `PermissionDenied` unless the caller is an S3 endpoint or has a server's local token.
    async fn resolve_s3_key(&self, id: &str) -> Result<Option<ResolvedS3Key>>;

    /// Returns where S3 clients reach the cluster. It does not check that an endpoint runs there.
    async fn s3_endpoint(&self) -> Result<S3EndpointInfo>;
}

/// The options of [`S3KeyControl::create_s3_key`].
#[derive(Debug, Clone, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct S3KeyOptions {
    /// The key's user, if it is not the caller. Such a key is always new.
    pub user: Option<String>,
    /// How long the key is valid at most. Such a key is always new.
    pub lifetime: Option<Duration>,
    /// Whether to create another key instead of returning the default key.
    pub always_new: bool,
}

impl S3KeyOptions {
    /// Returns the options that select the caller's default key.
    pub fn new() -> Self {
        Self::default()
    }

    /// Sets [`user`](#structfield.user).
    #[must_use]
    pub fn user(mut self, user: impl Into<String>) -> Self {
        self.user = Some(user.into());
        self
    }

    /// Sets [`lifetime`](#structfield.lifetime).
    #[must_use]
    pub fn lifetime(mut self, lifetime: impl Into<Option<Duration>>) -> Self {
        self.lifetime = lifetime.into();
        self
    }

    /// Sets [`always_new`](#structfield.always_new).
    #[must_use]
    pub fn always_new(self, always_new: bool) -> Self {
        Self { always_new, ..self }
    }
}

/// The users whose keys [`S3KeyControl::list_s3_keys`] returns.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum S3KeyOwners {
    /// The caller.
    Caller,
    /// The user with this name.
    User(String),
    /// All users, and `system`.
    All,
}

/// An S3 key without its secret.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct S3KeyInfo {
    /// The access key ID.
    pub id: String,
    /// The name of the key's user, or `system`.
    pub user: String,
    /// When the key was created.
    pub created: Timestamp,
    /// When the key expires, or `None` if it never does.
    pub expires: Option<Timestamp>,
    /// Whether it is a default key, whose secret its user can retrieve again.
    pub is_default: bool,
}

/// An S3 key with its secret, which `Debug` omits.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct IssuedS3Key {
    /// The key's ID, user and expiry.
    pub info: S3KeyInfo,
    /// The secret access key.
    pub secret: SecretToken,
}

/// An S3 key as an endpoint uses it. `Debug` omits the secrets.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ResolvedS3Key {
    /// The name of the key's user, or `system`.
    pub user: String,
    /// The secret access key, with which the endpoint verifies signatures.
    pub secret: SecretToken,
    /// The delegation token, for [`ClientConfig::token`](arustio_client_core::config::ClientConfig::token). It allows the
    /// user's file operations, and filling the cache wherever the user may read. Like any token, it
    /// cannot be used with a server that runs with `--insecure`.
    pub token: SecretToken,
    /// When the endpoint must stop accepting new requests. The token can last longer.
    pub expires: Option<Timestamp>,
}

/// Where S3 clients reach a cluster.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct S3EndpointInfo {
    /// The server's setting `s3.public_url`. Without it, the URL has the host through which this
    /// client reached the server, and uses `http` if that is a loopback address.
    pub url: String,
    /// The certificate of the cluster's CA, in PEM format.
    pub ca_pem: String,
}
