//! Bounded caches of resolved S3 keys, and of one client for each key.
//!
//! A cached key grants no access by itself: every request also reaches the metadata service with the
//! key's token, so a revocation takes effect immediately. Any peer can make the endpoint look up an
//! ID, so lookups are rate limited and unknown IDs are not cached. Only a request with a valid
//! signature can evict a client.

use std::num::NonZeroUsize;
use std::sync::Arc;
use std::time::Duration;

use arustio_client::config::SecretToken;
use arustio_client::{Builder, FsError, IssuedS3Key, ResolvedS3Key, Result};
use arustio_types::meta::s3_keys::is_s3_key_id;
use arustio_types::{ErrorKind, SystemClock, WallClock as _};
use async_trait::async_trait;
use futures::future::{BoxFuture, join};
use lru::LruCache;
use parking_lot::Mutex;
use s3s::auth::SecretKey;
use tokio::sync::{OnceCell, Semaphore};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;

use crate::account::{Account, Accounts};

/// Maximum number of cached keys. Each takes about 400 bytes.
const MAX_CACHED_KEYS: NonZeroUsize = NonZeroUsize::new(16_384).expect("the number is not 0");
/// The age at which a cached key is resolved again, so that a server that was removed from its
/// cluster notices.
const KEY_REFRESH_AGE: Duration = Duration::from_secs(60);
/// Maximum number of concurrent lookups of IDs that are not cached, and of token exchanges.
const MAX_LOOKUPS: usize = 16;
/// How long a lookup that found no key keeps its slot. This limits such lookups to 800 per second. A
/// new key waits about a second behind the 1,024 anonymous connections that a server allows.
const FAILED_LOOKUP_DELAY: Duration = Duration::from_millis(20);
/// How long a client may be unused before it is closed.
const CLIENT_IDLE_TIMEOUT: Duration = Duration::from_secs(300);
/// How often idle and evicted clients are closed.
const SWEEP_INTERVAL: Duration = Duration::from_secs(1);

/// Looks up an S3 key by its ID.
pub type KeyResolver =
    Box<dyn Fn(String) -> BoxFuture<'static, Result<Option<ResolvedS3Key>>> + Send + Sync>;
/// Returns a temporary key, with at most this lifetime, for the user of an OIDC token.
pub type TokenExchanger =
    Box<dyn Fn(SecretToken, Duration) -> BoxFuture<'static, Result<IssuedS3Key>> + Send + Sync>;
/// Returns the builder of a client that authenticates with a key's token.
pub type ClientFactory = Box<dyn Fn(&ResolvedS3Key) -> Builder + Send + Sync>;

/// The account of one key. It is empty while the client is connecting.
type AccountSlot = Arc<OnceCell<Arc<Account>>>;

/// The [`Accounts`] of a cluster. Its owner must call [`run`](Self::run).
#[derive(derive_more::Debug)]
#[debug("AccountCache {{ .. }}")]
pub struct AccountCache {
    resolve: KeyResolver,
    exchange: TokenExchanger,
    builder: ClientFactory,
    lookups: Arc<Semaphore>,
    /// Separate from `lookups`, because an exchange can wait for an issuer that is down.
    exchanges: Arc<Semaphore>,
    state: Mutex<State>,
}

struct State {
    /// The keys by ID, and when each was resolved.
    keys: LruCache<String, (Arc<ResolvedS3Key>, Instant)>,
    /// The accounts by key ID, and when each was last used.
    accounts: LruCache<String, (AccountSlot, Instant)>,
    /// Evicted accounts, which are closed when their last request has ended.
    evicted: Vec<AccountSlot>,
}

impl AccountCache {
    /// Creates empty caches that hold up to `max_clients` clients, and at least one.
    pub fn new(
        max_clients: usize,
        resolve: KeyResolver,
        exchange: TokenExchanger,
        builder: ClientFactory,
    ) -> Self {
        let max_clients = NonZeroUsize::new(max_clients).unwrap_or(NonZeroUsize::MIN);
        // `LruCache::new` would allocate its whole table immediately.
        let mut keys = LruCache::unbounded();
        let mut accounts = LruCache::unbounded();
        keys.resize(MAX_CACHED_KEYS);
        accounts.resize(max_clients);
        let evicted = Vec::new();
        Self {
            resolve,
            exchange,
            builder,
            lookups: Arc::new(Semaphore::new(MAX_LOOKUPS)),
            exchanges: Arc::new(Semaphore::new(MAX_LOOKUPS)),
            state: Mutex::new(State {
                keys,
                accounts,
                evicted,
            }),
        }
    }

    /// Closes idle and evicted clients until `stop` is canceled, and then closes all clients.
    pub async fn run(self: Arc<Self>, stop: CancellationToken) {
        let mut closing = JoinSet::new();
        let mut is_running = true;
        while is_running {
            is_running = stop
                .run_until_cancelled(sleep(SWEEP_INTERVAL))
                .await
                .is_some();
            while closing.try_join_next().is_some() {}
            let slots = if is_running {
                self.take_unused()
            } else {
                self.take_all()
            };
            for account in slots.iter().filter_map(|slot| slot.get()) {
                let client = account.client.clone();
                closing.spawn(async move { client.close().await });
            }
        }
        closing.join_all().await;
    }

    /// Removes the idle and evicted accounts that no request uses.
    fn take_unused(&self) -> Vec<AccountSlot> {
        let state = &mut *self.state.lock();
        let is_idle = |used: &Instant| used.elapsed() >= CLIENT_IDLE_TIMEOUT;
        while state
            .accounts
            .peek_lru()
            .is_some_and(|(_, (_, used))| is_idle(used))
        {
            state
                .evicted
                .extend(state.accounts.pop_lru().map(|(_, (slot, _))| slot));
        }
        let is_unused = |slot: &mut AccountSlot| {
            Arc::strong_count(slot) == 1
                && slot
                    .get()
                    .is_none_or(|account| Arc::strong_count(account) == 1)
        };
        state.evicted.extract_if(.., is_unused).collect()
    }

    fn take_all(&self) -> Vec<AccountSlot> {
        let state = &mut *self.state.lock();
        let cached = std::iter::from_fn(|| state.accounts.pop_lru());
        cached
            .map(|(_, (slot, _))| slot)
            .chain(state.evicted.drain(..))
            .collect()
    }

    async fn key(&self, id: &str) -> Result<Option<Arc<ResolvedS3Key>>> {
        if !is_s3_key_id(id) {
            return Ok(None);
        }
        let cached = self.state.lock().keys.get_mut(id).map(|(key, resolved)| {
            // Only one request refreshes the key. The others keep using it.
            let is_due = resolved.elapsed() >= KEY_REFRESH_AGE;
            if is_due {
                *resolved = Instant::now();
            }
            (Arc::clone(key), is_due)
        });
        match cached {
            Some((key, false)) => Ok(Some(key)),
            Some((_, true)) => Ok(self.store(id, (self.resolve)(id.to_owned()).await?)),
            None => self.look_up(id).await,
        }
    }

    /// Resolves an ID that is not cached, within the rate limit.
    async fn look_up(&self, id: &str) -> Result<Option<Arc<ResolvedS3Key>>> {
        let permit = Arc::clone(&self.lookups).acquire_owned().await;
        if let Some((key, _)) = self.state.lock().keys.get(id) {
            return Ok(Some(Arc::clone(key)));
        }
        let lookup = (self.resolve)(id.to_owned());
        // The lookup is a task, so that a peer cannot free the slot by disconnecting. It ends with
        // the timeout of its request at the latest.
        let task = tokio::spawn(async move {
            let resolved = lookup.await;
            if !matches!(resolved, Ok(Some(_))) {
                sleep(FAILED_LOOKUP_DELAY).await;
            }
            (resolved, permit)
        });
        let failed = |_| FsError::new(ErrorKind::Internal, "the lookup of the S3 key was aborted");
        let (resolved, _permit) = task.await.map_err(failed)?;
        Ok(self.store(id, resolved?))
    }

    fn store(&self, id: &str, resolved: Option<ResolvedS3Key>) -> Option<Arc<ResolvedS3Key>> {
        let Some(key) = resolved.map(Arc::new) else {
            self.invalidate(id);
            return None;
        };
        let entry = (Arc::clone(&key), Instant::now());
        self.state.lock().keys.put(id.to_owned(), entry);
        Some(key)
    }

    fn slot(&self, id: &str) -> AccountSlot {
        let state = &mut *self.state.lock();
        if let Some((slot, used)) = state.accounts.get_mut(id) {
            *used = Instant::now();
            return Arc::clone(slot);
        }
        let slot = AccountSlot::default();
        let evicted = state
            .accounts
            .push(id.to_owned(), (Arc::clone(&slot), Instant::now()));
        state.evicted.extend(evicted.map(|(_, (slot, _))| slot));
        slot
    }
}

#[async_trait]
impl Accounts for AccountCache {
    async fn secret(&self, access_key_id: &str) -> Result<Option<SecretKey>> {
        let key = self.key(access_key_id).await?;
        // The cluster still accepts the token of an expired temporary key, for running downloads.
        let key = key.filter(|key| key.expires.is_none_or(|at| SystemClock.now() < at));
        Ok(key.map(|key| SecretKey::from(key.secret.reveal())))
    }

    async fn account(&self, access_key_id: &str) -> Result<Arc<Account>> {
        let slot = self.slot(access_key_id);
        let account = slot.get_or_try_init(|| async {
            let revoked = || FsError::new(ErrorKind::Unauthenticated, "the S3 key was revoked");
            let key = self.key(access_key_id).await?.ok_or_else(revoked)?;
            // Boxed to keep the future small for requests whose client is connected.
            let client = Box::pin((self.builder)(&key).connect()).await?;
            let user = key.user.clone();
            Ok(Arc::new(Account { user, client }))
        });
        account.await.map(Arc::clone)
    }

    async fn exchange_token(&self, token: SecretToken, lifetime: Duration) -> Result<IssuedS3Key> {
        let permit = Arc::clone(&self.exchanges).acquire_owned().await;
        // Successful exchanges are rate limited too, because no user's limits apply to them.
        let exchange = join((self.exchange)(token, lifetime), sleep(FAILED_LOOKUP_DELAY));
        // As in `look_up`, the task keeps the slot if the peer disconnects.
        let task = tokio::spawn(async move {
            let _permit = permit;
            exchange.await.0
        });
        let failed = |_| FsError::new(ErrorKind::Internal, "the token exchange was aborted");
        task.await.map_err(failed)?
    }

    fn invalidate(&self, access_key_id: &str) {
        let state = &mut *self.state.lock();
        state.keys.pop(access_key_id);
        let removed = state.accounts.pop(access_key_id);
        state.evicted.extend(removed.map(|(slot, _)| slot));
    }
}

#[cfg(test)]
mod tests {
    use std::future::{pending, ready};

    use arustio_types::Timestamp;
    use futures::FutureExt as _;

    use super::*;

    #[tokio::test]
    async fn a_resolved_key_has_no_secret_after_its_expiry() {
        for (millis, is_valid) in [(1, false), (i64::MAX, true)] {
            let key = ResolvedS3Key {
                user: "oidc:ann".to_owned(),
                secret: "secret".into(),
                token: "token".into(),
                expires: Some(Timestamp::from_millis(millis)),
            };
            let cache = AccountCache::new(
                1,
                Box::new(move |_| ready(Ok(Some(key.clone()))).boxed()),
                Box::new(|_, _| pending().boxed()),
                Box::new(|_| Builder::isolated()),
            );
            let secret = cache.secret(&"A".repeat(20)).await.unwrap();
            assert_eq!(secret.is_some(), is_valid);
        }
    }
}
