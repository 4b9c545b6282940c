//! Signs reads and issues store credentials, for each mount (A11, A12). Callers check the grants.
//!
//! The server signs with a mount's credentials, and with its own only for the stores in
//! `recovery.stores` (ADR 0025). It never derives a writer's credential from its own.
//!
//! All writers of a mount share one cached credential. A mount's own credential is issued only if
//! its store is known not to have STS.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use arustio_service::tasks::Tasks;
use arustio_types::meta::Rejection;
use arustio_types::meta::credential::SecretOptions;
use arustio_types::meta::mount::MountEntry;
use arustio_types::meta::store_access::{IssuedCredential, PresignedRead, WriteAccess};
use arustio_types::{Classify, ErrorKind, MountId, Source, Timestamp};
use arustio_ufs::object::S3Issuer;
use arustio_ufs::presign::ReadPresigner;
use arustio_ufs::registry::{Environment, OpenRequest, UfsRegistry};
use arustio_ufs::uri::{Scheme, UfsUri};
use parking_lot::Mutex;
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep, sleep_until};

/// The lifetime of a presigned URL. Half of it remains if this server's clock is five minutes
/// behind the store's.
const URL_LIFETIME: Duration = Duration::from_secs(10 * 60);
/// How long the mount's own credential is issued before the store is checked for STS again.
const STS_RECHECK_INTERVAL: Duration = Duration::from_secs(5 * 60);
/// The minimum time between two `AssumeRole` calls for one mount, so that writers cannot flood STS.
const MIN_STS_INTERVAL: Duration = Duration::from_secs(1);
/// How long a failure of STS is reported without calling it again.
const FAILURE_TTL: Duration = Duration::from_secs(2);
/// The delay before the one retry of a failed `AssumeRole` call.
const STS_RETRY_DELAY: Duration = Duration::from_millis(200);
/// The delay after which a writer requests a credential again, if STS is failing and the writer was
/// given the previous credential.
const RENEWAL_DELAY_DURING_OUTAGE: Duration = Duration::from_secs(20);
/// How long an unused issuer stays cached, at least.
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
    /// The stores that this server may access with its own identity: `recovery.stores`.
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
    presigner: Arc<dyn ReadPresigner>,
    /// The source of temporary credentials. Only S3 has one.
    sts: Option<Arc<S3Issuer>>,
    tasks: Tasks,
    /// Locked during a call to STS.
    credential: Arc<tokio::sync::Mutex<CredentialCache>>,
}

#[derive(Debug, Default)]
struct CredentialCache {
    current: Option<CachedCredential>,
    /// The last failure of STS and its time, unless a call has succeeded since.
    failure: Option<(Instant, Rejection)>,
}

#[derive(Debug)]
struct CachedCredential {
    secrets: SecretOptions,
    access: WriteAccess,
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

    fn open_request(
        &self,
        allowed_stores: &[UfsUri],
        environment: &Environment,
    ) -> Result<OpenRequest, Rejection> {
        let spec = &self.entry.spec;
        let request = OpenRequest::from_mount(spec, &self.secrets, environment, |_| None);
        let mut request = request.map_err(rejection)?;
        let is_allowed = |store: &UfsUri| store.covers(&request.uri);
        let needs_identity = request.needs_process_credentials();
        let uri = &spec.uri;
        let message = if request.uri.scheme() == Scheme::Mem {
            format!("{uri} exists only in one process, so a server cannot list it for readers")
        } else if needs_identity && !allowed_stores.iter().any(is_allowed) {
            format!(
                "read access is not possible, because the mount has no credentials with which a \
                 server could access {uri} for readers; give the mount credentials, or add {uri} \
                 to recovery.stores on all metadata servers so that they use their own identity"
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
        let sts = (request.uri.scheme() == Scheme::S3).then(|| S3Issuer::open(&request));
        let sts = sts.transpose().map_err(rejection)?.map(Arc::new);
        let presigner = match &sts {
            Some(s3) => Some(Arc::clone(s3) as Arc<dyn ReadPresigner>),
            // The seed is irrelevant, because this registry opens no store.
            None => UfsRegistry::with_all(0)
                .presigner(&request)
                .map_err(rejection)?,
        };
        let Some(presigner) = presigner else {
            let message = "this kind of store has no signatures or temporary credentials";
            let path = &mount.entry.spec.path;
            return Err(Rejection::on(ErrorKind::Unsupported, path, message));
        };
        let issuer = Arc::new(MountIssuer {
            presigner,
            sts,
            mount,
            tasks: self.tasks.clone(),
            credential: Arc::default(),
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
        let signed = self.presigner.presign(source, now, URL_LIFETIME).await;
        signed.map_err(rejection)
    }

    /// Returns the credential for the mount's writers, and its kind. It is a new one if the cached
    /// one is due for renewal or has `rejected_serial`.
    pub(crate) async fn credential(
        self: &Arc<Self>,
        rejected_serial: Option<u64>,
    ) -> Result<(IssuedCredential, WriteAccess), Rejection> {
        let path = &self.mount.entry.spec.path;
        if self.mount.secrets.is_empty() {
            let message = "the mount has no credentials of its own; retry the command";
            return Err(Rejection::on(ErrorKind::Conflict, path, message));
        }
        let mut cache = Arc::clone(&self.credential).lock_owned().await;
        if cache.needs_renewal(rejected_serial, Instant::now()) {
            // A separate task, because a slow STS outlasts the timeout of the client's first attempt.
            let issuer = Arc::clone(self);
            let stop = self.tasks.stop_token();
            let (renewed_tx, renewed_rx) = oneshot::channel();
            self.tasks.spawn("assume role", async move {
                if stop
                    .run_until_cancelled(issuer.renew(&mut cache))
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

    async fn renew(&self, cache: &mut CredentialCache) {
        if let Some(current) = &cache.current {
            sleep_until(current.requested_at + MIN_STS_INTERVAL).await;
        }
        let requested_at = Instant::now();
        let spec = &self.mount.entry.spec;
        let assume_role = || async {
            match &self.sts {
                Some(sts) => sts.assume_role(spec.readonly).await,
                None => Ok(None),
            }
        };
        let mut assumed = assume_role().await;
        if matches!(&assumed, Err(error) if error.kind() == ErrorKind::Unavailable) {
            sleep(STS_RETRY_DELAY).await;
            assumed = assume_role().await;
        }
        let previous = cache.current.as_ref();
        let had_sts = previous.is_some_and(|previous| previous.access == WriteAccess::Temporary);
        let renewed = match assumed {
            Ok(Some(assumed)) => Ok((assumed.secrets, WriteAccess::Temporary, assumed.valid_for)),
            Ok(None) if had_sts => Err(Rejection::new(
                ErrorKind::Unavailable,
                "the store has stopped supporting STS; if that is intended, set the mount option \
                 sts=false to give writers the mount's own credentials",
            )),
            Ok(None) => {
                let secrets = self.mount.secrets.clone();
                Ok((
                    secrets,
                    WriteAccess::MountCredentials,
                    3 * STS_RECHECK_INTERVAL,
                ))
            }
            Err(error) => Err(rejection(error)),
        };
        match renewed {
            Ok((secrets, access, valid_for)) => {
                cache.current = Some(CachedCredential {
                    secrets,
                    access,
                    serial: previous.map_or(0, |previous| previous.serial + 1),
                    requested_at,
                    renew_at: requested_at + valid_for / 3,
                    usable_until: requested_at + valid_for.mul_f64(0.9),
                });
                cache.failure = None;
            }
            Err(failure) => {
                let path = &spec.path;
                let message = &failure.message;
                tracing::warn!(%path, "failed to get a credential for writers: {message}");
                cache.failure = Some((Instant::now(), failure));
            }
        }
    }
}

impl CredentialCache {
    fn needs_renewal(&self, rejected_serial: Option<u64>, now: Instant) -> bool {
        let failed_recently = matches!(self.failure, Some((at, _)) if now < at + FAILURE_TTL);
        let is_due = |current: &CachedCredential| {
            let is_rejected = rejected_serial == Some(current.serial);
            now >= current.renew_at || (is_rejected && current.access == WriteAccess::Temporary)
        };
        !failed_recently && self.current.as_ref().is_none_or(is_due)
    }

    fn issue(&self, now: Instant) -> Result<(IssuedCredential, WriteAccess), Rejection> {
        match (&self.current, &self.failure) {
            (Some(current), failure) if failure.is_none() || now < current.usable_until => {
                let issued = IssuedCredential {
                    secrets: current.secrets.clone(),
                    serial: current.serial,
                    renew_after: match failure {
                        None => current.renew_at.saturating_duration_since(now),
                        Some(_) => RENEWAL_DELAY_DURING_OUTAGE,
                    },
                };
                Ok((issued, current.access))
            }
            (_, Some((_, failure))) => Err(failure.clone()),
            (_, None) => Err(Rejection::new(
                ErrorKind::Internal,
                "no credential was requested; please report this bug",
            )),
        }
    }
}

fn rejection(error: impl Classify) -> Rejection {
    Rejection::new(error.kind(), error.to_string())
}
