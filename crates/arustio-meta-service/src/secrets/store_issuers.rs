//! Signs reads and issues store credentials, for each mount. Callers check the grants.
//!
//! The server uses a mount's credentials, and its own only for the stores in
//! `identity.allowed_stores`. It never issues its own credentials, and a mount's only with the
//! option `share_credentials`.
//!
//! All clients of one user share one cached credential for each mount.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use arustio_service::tasks::Tasks;
use arustio_types::meta::Rejection;
use arustio_types::meta::command::Principal;
use arustio_types::meta::credential::SecretOptions;
use arustio_types::meta::mount::MountEntry;
use arustio_types::meta::s3_keys::SYSTEM_USER;
use arustio_types::meta::store_access::{IssuedCredential, PresignedRead, WriteAccess};
use arustio_types::{Classify, ErrorKind, MountId, Source, SystemClock, Timestamp, WallClock as _};
use arustio_ufs::presign::{AccessIssuer, TemporaryCredential};
use arustio_ufs::registry::{Environment, OpenRequest, UfsRegistry};
use arustio_ufs::uri::{Scheme, UfsUri};
use parking_lot::Mutex;
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep, sleep_until};

/// The lifetime of a presigned URL. Half of it remains if this server's clock is five minutes
/// behind the store's.
const URL_LIFETIME: Duration = Duration::from_secs(10 * 60);
/// How often a writer requests the mount's own credential again.
const SHARED_RENEWAL_INTERVAL: Duration = Duration::from_secs(5 * 60);
/// The minimum time between two credentials for one user and mount, so that it cannot flood STS.
const MIN_STS_INTERVAL: Duration = Duration::from_secs(1);
/// How long a failure of STS is reported without calling it again.
const FAILURE_TTL: Duration = Duration::from_secs(2);
/// The delay before the one retry of a failed call to STS.
const STS_RETRY_DELAY: Duration = Duration::from_millis(200);
/// The delay after which a writer requests a credential again, if STS is failing and the writer was
/// given the previous credential.
const RENEWAL_DELAY_DURING_OUTAGE: Duration = Duration::from_secs(20);
/// How long an unused issuer or credential stays cached, at least.
const ISSUER_IDLE_TIMEOUT: Duration = Duration::from_secs(30 * 60);

/// A mount and its decrypted secrets.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct UnsealedMount {
    pub(crate) entry: MountEntry,
    pub(crate) secrets: SecretOptions,
}

/// The issuers of all mounts that are in use.
#[derive(Debug)]
pub(crate) struct StoreIssuers {
    /// The stores that this server may access with its own identity: `identity.allowed_stores`.
    allowed_stores: Vec<UfsUri>,
    environment: Environment,
    tasks: Tasks,
    /// Each issuer with the time of its last use.
    issuers: Mutex<HashMap<MountId, (Instant, Arc<MountIssuer>)>>,
}

/// Signs reads and issues credentials for one definition of one mount.
#[derive(Debug)]
pub(crate) struct MountIssuer {
    mount: UnsealedMount,
    store: Arc<dyn AccessIssuer>,
    tasks: Tasks,
    /// The credential of each user, with the time of its last use.
    credentials: Mutex<HashMap<String, (Instant, UserCredential)>>,
}

/// The credential of one user. It is locked during a call to STS.
type UserCredential = Arc<tokio::sync::Mutex<CredentialCache>>;

#[derive(Debug, Default)]
struct CredentialCache {
    current: Option<CachedCredential>,
    /// The last failure of STS and its time, unless a call has succeeded since.
    failure: Option<(Instant, Rejection)>,
}

#[derive(Debug)]
struct CachedCredential {
    secrets: SecretOptions,
    serial: u64,
    requested_at: Instant,
    /// When to replace it: after a third of its lifetime.
    renew_at: Instant,
    /// The time until which the credential is still issued if STS fails to replace it.
    usable_until: Instant,
}

impl UnsealedMount {
    /// Checks that a server may list the mount's store and sign reads on behalf of readers, if it
    /// may use its own identity for `allowed_stores`.
    pub(crate) fn check_serves_readers(&self, allowed_stores: &[UfsUri]) -> Result<(), Rejection> {
        self.open_request(allowed_stores, &Environment::default())
            .map(drop)
    }

    /// Returns whether a loader needs a presigned URL to read the mount's store. Fails as
    /// [`check_serves_readers`](Self::check_serves_readers) does.
    pub(crate) fn needs_presigned_reads(
        &self,
        allowed_stores: &[UfsUri],
    ) -> Result<bool, Rejection> {
        let request = self.open_request(allowed_stores, &Environment::default())?;
        let needs_credentials = !self.secrets.is_empty() || request.needs_process_credentials();
        Ok(needs_credentials && request.uri.scheme() != Scheme::File)
    }

    /// Returns the kind of credential that the mount's writers use, if a server may use its own
    /// identity for `allowed_stores`.
    pub(crate) fn write_access(&self, allowed_stores: &[UfsUri]) -> WriteAccess {
        let request = self
            .open_request(allowed_stores, &Environment::default())
            .ok();
        let is_shared = request
            .as_ref()
            .is_some_and(|it| it.options.shares_credentials());
        let uses_identity = request
            .is_some_and(|it| it.needs_process_credentials() && it.uri.scheme() != Scheme::File);
        if self.secrets.is_empty() && (is_shared || !uses_identity) {
            WriteAccess::OwnCredentials
        } else if is_shared {
            WriteAccess::MountCredentials
        } else {
            WriteAccess::Temporary
        }
    }

    fn open_request(
        &self,
        allowed_stores: &[UfsUri],
        environment: &Environment,
    ) -> Result<OpenRequest, Rejection> {
        let spec = &self.entry.spec;
        let request = OpenRequest::from_mount(spec, &self.secrets, environment, |_| None);
        let mut request = request.map_err(rejection)?;
        let is_allowed = |store: &UfsUri| allows(store, &request);
        let needs_identity = request.needs_process_credentials();
        let uri = &spec.uri;
        let message = if request.uri.scheme() == Scheme::Mem {
            format!("{uri} exists only in one process, so a server cannot list it for readers")
        } else if needs_identity && !allowed_stores.iter().any(is_allowed) {
            let needed = if shares_container(&request) {
                "its whole container"
            } else {
                uri.as_str()
            };
            format!(
                "read access is not possible, because the mount has no credentials with which a \
                 server could access {uri} for readers; give the mount credentials, or add {needed} \
                 to identity.allowed_stores on all metadata servers so that they use their own \
                 identity"
            )
        } else {
            request.mount_credentials_only = !needs_identity;
            return Ok(request);
        };
        Err(Rejection::on(ErrorKind::Unsupported, &spec.path, message))
    }
}

impl StoreIssuers {
    /// Creates an empty cache. `environment` provides this server's own identity.
    pub(crate) fn new(allowed_stores: Vec<UfsUri>, environment: Environment, tasks: Tasks) -> Self {
        Self {
            allowed_stores,
            environment,
            tasks,
            issuers: Mutex::default(),
        }
    }

    /// Returns the credential with which `writer` accesses `mount`, and its kind. It is a new one
    /// if the cached one is due for renewal or has `rejected_serial`.
    pub(crate) async fn credential(
        &self,
        mount: UnsealedMount,
        writer: &Principal,
        rejected_serial: Option<u64>,
    ) -> Result<(IssuedCredential, WriteAccess), Rejection> {
        let user = writer.user_name();
        let user = user.as_deref().unwrap_or(SYSTEM_USER);
        let access = mount.write_access(&self.allowed_stores);
        let credential = match access {
            WriteAccess::Temporary => {
                self.issuer(mount)?
                    .credential(user, rejected_serial)
                    .await?
            }
            WriteAccess::MountCredentials => IssuedCredential {
                secrets: mount.secrets,
                serial: 0,
                renew_after: SHARED_RENEWAL_INTERVAL,
            },
            WriteAccess::OwnCredentials => {
                let message = "this server issues no credentials for the mount; give the mount a key, \
                               or list its store in identity.allowed_stores on all servers";
                let path = &mount.entry.spec.path;
                return Err(Rejection::on(ErrorKind::PermissionDenied, path, message));
            }
        };
        Ok((credential, access))
    }

    /// Returns the issuer of `mount`. Fails if the mount has no credentials that this server may
    /// use, or if its store has no signatures.
    pub(crate) fn issuer(&self, mount: UnsealedMount) -> Result<Arc<MountIssuer>, Rejection> {
        if let Some((used_at, issuer)) = self.issuers.lock().get_mut(&mount.entry.id)
            && issuer.mount == mount
        {
            *used_at = Instant::now();
            return Ok(Arc::clone(issuer));
        }
        let request = mount.open_request(&self.allowed_stores, &self.environment)?;
        // The seed is irrelevant, because this registry opens no store.
        let store = UfsRegistry::with_all(0).issuer(&request);
        let Some(store) = store.map_err(rejection)? else {
            let message = "this kind of store has no signatures or temporary credentials";
            let path = &mount.entry.spec.path;
            return Err(Rejection::on(ErrorKind::Unsupported, path, message));
        };
        let issuer = Arc::new(MountIssuer {
            store,
            mount,
            tasks: self.tasks.clone(),
            credentials: Mutex::default(),
        });
        let mut issuers = self.issuers.lock();
        issuers.retain(|_, (used_at, other)| {
            let is_outdated =
                other.mount.entry.id == issuer.mount.entry.id && other.mount != issuer.mount;
            used_at.elapsed() < ISSUER_IDLE_TIMEOUT && !is_outdated
        });
        // A concurrent request may have created it too, and both must share one credential.
        let cached = issuers.entry(issuer.mount.entry.id);
        Ok(Arc::clone(&cached.or_insert((Instant::now(), issuer)).1))
    }
}

impl MountIssuer {
    /// Returns a presigned URL for `source`. The caller must have resolved it from a file.
    pub(crate) async fn presign(
        &self,
        source: &Source,
        now: Timestamp,
    ) -> Result<PresignedRead, Rejection> {
        let signed = self.store.presign(source, now, URL_LIFETIME).await;
        signed.map_err(rejection)
    }

    /// Returns the cache entry of `user`. A new user evicts the idle ones.
    fn cache_of(&self, user: &str) -> UserCredential {
        let mut credentials = self.credentials.lock();
        let cache = credentials.remove(user).map(|(_, cache)| cache);
        let cache = cache.unwrap_or_else(|| {
            credentials.retain(|_, (used_at, _)| used_at.elapsed() < ISSUER_IDLE_TIMEOUT);
            Arc::default()
        });
        credentials.insert(user.to_owned(), (Instant::now(), Arc::clone(&cache)));
        cache
    }

    async fn credential(
        self: &Arc<Self>,
        user: &str,
        rejected_serial: Option<u64>,
    ) -> Result<IssuedCredential, Rejection> {
        let mut cache = self.cache_of(user).lock_owned().await;
        if cache.needs_renewal(rejected_serial, Instant::now()) {
            // A separate task, because a slow STS outlasts the timeout of the client's first attempt.
            let issuer = Arc::clone(self);
            let user = user.to_owned();
            let stop = self.tasks.stop_token();
            let (renewed_tx, renewed_rx) = oneshot::channel();
            self.tasks.spawn("issue credential", async move {
                if stop
                    .run_until_cancelled(issuer.renew(&user, &mut cache))
                    .await
                    .is_some()
                {
                    let _ = renewed_tx.send(cache);
                }
            });
            let stopping = |_| Rejection::new(ErrorKind::Unavailable, "the server is stopping");
            cache = renewed_rx.await.map_err(stopping)?;
        }
        cache.issue(Instant::now())
    }

    async fn renew(&self, user: &str, cache: &mut CredentialCache) {
        if let Some(current) = &cache.current {
            sleep_until(current.requested_at + MIN_STS_INTERVAL).await;
        }
        let requested_at = Instant::now();
        let spec = &self.mount.entry.spec;
        let issue = || {
            self.store
                .issue_credential(user, spec.readonly, SystemClock.now())
        };
        let mut issued = issue().await;
        if matches!(&issued, Err(error) if error.is_transient()) {
            sleep(STS_RETRY_DELAY).await;
            issued = issue().await;
        }
        let previous = cache.current.as_ref();
        match issued {
            Ok(TemporaryCredential { secrets, valid_for }) => {
                cache.current = Some(CachedCredential {
                    secrets,
                    serial: previous.map_or(0, |previous| previous.serial + 1),
                    requested_at,
                    renew_at: requested_at + valid_for / 3,
                    usable_until: requested_at + valid_for.mul_f64(0.9),
                });
                cache.failure = None;
            }
            Err(error) => {
                // Other kinds would appear to be about the writer's own token or file.
                let kind = match error.kind() {
                    _ if error.is_transient() => ErrorKind::Unavailable,
                    ErrorKind::Unsupported => ErrorKind::Unsupported,
                    _ => ErrorKind::PermissionDenied,
                };
                let failure = Rejection::new(kind, error.to_string());
                let path = &spec.path;
                let message = &failure.message;
                tracing::warn!(%path, user, "failed to get a credential for a writer: {message}");
                cache.failure = Some((Instant::now(), failure));
            }
        }
    }
}

impl CredentialCache {
    fn needs_renewal(&self, rejected_serial: Option<u64>, now: Instant) -> bool {
        let failed_recently = matches!(self.failure, Some((at, _)) if now < at + FAILURE_TTL);
        let is_due = |current: &CachedCredential| {
            now >= current.renew_at || rejected_serial == Some(current.serial)
        };
        !failed_recently && self.current.as_ref().is_none_or(is_due)
    }

    fn issue(&self, now: Instant) -> Result<IssuedCredential, Rejection> {
        match (&self.current, &self.failure) {
            (Some(current), failure) if failure.is_none() || now < current.usable_until => {
                Ok(IssuedCredential {
                    secrets: current.secrets.clone(),
                    serial: current.serial,
                    renew_after: match failure {
                        None => current.renew_at.saturating_duration_since(now),
                        Some(_) => RENEWAL_DELAY_DURING_OUTAGE,
                    },
                })
            }
            (_, Some((_, failure))) => Err(failure.clone()),
            (_, None) => Err(Rejection::new(
                ErrorKind::Internal,
                "no credential was requested; please report this bug",
            )),
        }
    }
}

/// Returns whether the allowed `store` covers everything that users can access through `request`.
fn allows(store: &UfsUri, request: &OpenRequest) -> bool {
    store.covers(&request.uri) && (store.key_prefix().is_empty() || !shares_container(request))
}

fn shares_container(request: &OpenRequest) -> bool {
    request.options.flag("share_container") == Ok(Some(true))
}

fn rejection(error: impl Classify) -> Rejection {
    Rejection::new(error.kind(), error.to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_mount_cannot_share_more_of_a_container_than_the_operator_allows() {
        let is_allowed = |store, shares| {
            let options = [("share_container", shares)];
            let request = OpenRequest::parse("az://c@acme/team", options, Environment::default());
            allows(&UfsUri::parse(store).unwrap(), &request.unwrap())
        };
        assert!(is_allowed("az://c@acme/team", "false"));
        assert!(!is_allowed("az://c@acme/team", "true"));
        assert!(is_allowed("az://c@acme", "true"));
    }
}
