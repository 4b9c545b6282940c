//! Authenticates the JWTs of the configured OpenID Connect issuers, and caches their keys.
//!
//! Each issuer has a task that fetches its keys: periodically, and when a token names an unknown
//! key. Only a request with such a token waits for that task. If a fetch fails, the previous keys
//! stay in use. Any well-formed key set replaces them, even an empty one.

mod fetch;

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use arustio_auth::oidc::{ClaimRules, IssuerKeys, JwtError, OidcIdentity, UnverifiedJwt};
use arustio_proto::failure::Failure;
use arustio_service::error::failure;
use arustio_service::tasks::{Tasks, Ticker};
use arustio_types::{ErrorKind, Timestamp};
use parking_lot::Mutex;
use ring::digest::{SHA256, digest};
use tokio::sync::{Notify, watch};
use tokio::time::{Instant, timeout};

use crate::config::{IssuerConfig, OidcConfig};

/// How often keys are fetched, which bounds how long a key stays valid after its issuer removed it.
const REFRESH_INTERVAL: Duration = Duration::from_secs(300);
/// The delay before a failed fetch is retried, unless a request needs it earlier.
const RETRY_INTERVAL: Duration = Duration::from_secs(30);
/// The minimum time between fetches. Any peer can trigger one by naming an unknown key.
const MIN_FETCH_INTERVAL: Duration = Duration::from_secs(3);
/// How long a request waits for a fetch. It is shorter than a client's timeout for one attempt.
const FETCH_WAIT: Duration = Duration::from_secs(1);
/// Maximum number of verified tokens that are cached for one issuer. The cache saves a signature
/// verification per request, and is cleared when it is full.
const MAX_CACHED_TOKENS: usize = 4_096;

/// The configured issuers.
#[derive(Debug, Clone, Default)]
pub(crate) struct Issuers(Vec<Arc<Issuer>>);

#[derive(Debug)]
struct Issuer {
    rules: ClaimRules,
    state: watch::Sender<KeyState>,
    /// Notified when a request needs newer keys.
    refresh: Notify,
}

#[derive(Debug, Clone, Default)]
struct KeyState {
    cache: Option<Arc<KeyCache>>,
    /// When the last fetch ended.
    fetched_at: Option<Instant>,
    /// Why the last fetch failed, if it did.
    error: Option<String>,
}

/// An issuer's keys, and the tokens that they have verified, by SHA-256.
#[derive(Debug)]
struct KeyCache {
    keys: IssuerKeys,
    verified: Mutex<HashMap<Vec<u8>, OidcIdentity>>,
}

impl Issuers {
    /// Starts fetching the keys of each issuer in `tasks`.
    pub(crate) fn start(config: &OidcConfig, tasks: &Tasks) -> Self {
        let start = |config: &IssuerConfig| {
            let issuer = Arc::new(Issuer {
                rules: ClaimRules {
                    issuer: config.issuer.clone(),
                    audience: config.audience.clone(),
                    user_claim: config.user_claim.clone(),
                    groups_claim: config.groups_claim.clone(),
                    prefix: config.prefix.clone(),
                },
                state: watch::Sender::default(),
                refresh: Notify::new(),
            });
            let refresh = Arc::clone(&issuer).refresh_keys(config.clone());
            let stop = tasks.stop_token();
            tasks.spawn("oidc", async move {
                stop.run_until_cancelled(Box::pin(refresh)).await;
            });
            issuer
        };
        Self(config.issuers.iter().map(start).collect())
    }

    /// Verifies a JWT. Fails with `Unavailable` if its key is unknown and its issuer is down, and
    /// otherwise with `Unauthenticated`.
    pub(crate) async fn verify(&self, text: &str, now: Timestamp) -> Result<OidcIdentity, Failure> {
        let hash = digest(&SHA256, text.as_bytes());
        let hash = hash.as_ref();
        if let Some(identity) = self.0.iter().find_map(|issuer| issuer.cached(hash)) {
            identity.check_expiry(now).map_err(failure)?;
            return Ok(identity);
        }
        let token = UnverifiedJwt::parse(text).map_err(failure)?;
        let mut issuers = self.0.iter();
        match issuers.find(|issuer| issuer.rules.issuer == token.issuer()) {
            Some(issuer) => issuer.verify(&token, hash, now).await,
            None => Err(failure(token.untrusted_issuer())),
        }
    }
}

impl Issuer {
    fn cached(&self, hash: &[u8]) -> Option<OidcIdentity> {
        let cache = self.state.borrow().cache.clone()?;
        cache.verified.lock().get(hash).cloned()
    }

    async fn verify(
        &self,
        token: &UnverifiedJwt<'_>,
        hash: &[u8],
        now: Timestamp,
    ) -> Result<OidcIdentity, Failure> {
        let mut updates = self.state.subscribe();
        loop {
            let state = updates.borrow_and_update().clone();
            let verified = state.cache.as_ref().map(|cache| {
                let identity = token.verify(&cache.keys, &self.rules, now)?;
                let mut verified = cache.verified.lock();
                if verified.len() >= MAX_CACHED_TOKENS {
                    verified.clear();
                }
                verified.insert(hash.to_vec(), identity.clone());
                Ok(identity)
            });
            let age = state.fetched_at.map(|at| at.elapsed());
            let is_recent = age.is_some_and(|age| age < MIN_FETCH_INTERVAL);
            match verified {
                Some(Err(JwtError::UnknownKey(_))) if !is_recent || state.error.is_some() => {}
                Some(result) => return result.map_err(failure),
                None => {}
            }
            if is_recent {
                return Err(self.unavailable(state.error));
            }
            self.refresh.notify_waiters();
            if timeout(FETCH_WAIT, updates.changed()).await.is_err() {
                return Err(self.unavailable(state.error));
            }
        }
    }

    fn unavailable(&self, error: Option<String>) -> Failure {
        let message = format!(
            "cannot verify the JWT, because the server cannot fetch the keys of the OIDC issuer \
             {}: {}. Retry when the issuer is reachable",
            self.rules.issuer,
            error.as_deref().unwrap_or("it has not responded yet")
        );
        Failure::new(ErrorKind::Unavailable, message)
    }

    async fn refresh_keys(self: Arc<Self>, config: IssuerConfig) {
        let mut ticker = Ticker::every(REFRESH_INTERVAL).starting_now();
        let mut requested = self.refresh.notified();
        while ticker.tick_or(requested).await.is_some() {
            let fetched = fetch::fetch_keys(&config).await;
            let mut state = self.state.borrow().clone();
            match fetched {
                Ok(keys) => {
                    let previous = state.cache.as_ref();
                    if keys.is_empty() && previous.is_none_or(|cache| !cache.keys.is_empty()) {
                        tracing::warn!(
                            issuer = config.issuer,
                            "an OIDC issuer publishes no usable key, so its tokens are rejected"
                        );
                    }
                    let verified = Mutex::default();
                    state.cache = Some(Arc::new(KeyCache { keys, verified }));
                    state.error = None;
                }
                Err(error) => {
                    let issuer = &config.issuer;
                    ticker.fail_and_warn(format!(
                        "cannot fetch the keys of the OIDC issuer {issuer}: {error}"
                    ));
                    ticker.set_delay(RETRY_INTERVAL);
                    state.error = Some(error);
                }
            }
            // Create the future before publishing the state, so that it receives the notification
            // of any request that has seen this fetch.
            requested = self.refresh.notified();
            state.fetched_at = Some(Instant::now());
            self.state.send_replace(state);
        }
    }
}
