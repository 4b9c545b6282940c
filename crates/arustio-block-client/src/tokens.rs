//! Holds the client's block token, and knows from it what the client may do on block nodes.
//!
//! The token is requested on first use. A use in the second half of its lifetime renews it in the
//! background, so an active client never waits and an idle one sends no requests. After a request has
//! failed, callers no longer wait: they read the store until a background request succeeds.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use arustio_client_core::error::{FsError, Result};
use arustio_client_core::runtime::tasks::ClientTasks;
use arustio_meta_client::{IssuedBlockToken, MetadataClient};
use arustio_types::MountId;
use arustio_types::access::Access;
use bytes::Bytes;
use parking_lot::Mutex;
use tokio::time::Instant;

/// The minimum time between requests for a token after a failure, or after a node has rejected one.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// How long a missing grant is cached, before another token is requested to check for it.
const MISSING_GRANT_TTL: Duration = Duration::from_secs(5);

/// A block token that this client has received.
#[derive(Debug)]
pub(crate) struct BlockToken {
    issued: IssuedBlockToken,
    /// When the token was requested, which also orders the tokens of one client.
    pub(crate) requested: Instant,
}

impl BlockToken {
    pub(crate) fn secret(&self) -> &Bytes {
        &self.issued.secret
    }

    fn allows(&self, mount: MountId, needed: Access) -> bool {
        self.issued.permissions.allows(mount, needed)
    }
}

/// Requests and renews the block token of one client.
#[derive(Debug)]
pub struct BlockTokens {
    metadata: Arc<dyn MetadataClient>,
    tasks: ClientTasks,
    state: Mutex<State>,
    /// Held during a request, so that concurrent callers share it. It is acquired before `state`.
    requesting: tokio::sync::Mutex<()>,
}

#[derive(Debug, Default)]
struct State {
    token: Option<Arc<BlockToken>>,
    /// When and why the last request failed, or `None` if it succeeded.
    failure: Option<(Instant, FsError)>,
    is_renewing: bool,
    /// The grants that were missing even from a newly requested token, with the time of that check.
    missing: HashMap<(MountId, Access), Instant>,
}

impl State {
    fn valid_token(&self) -> Option<Arc<BlockToken>> {
        let token = self.token.as_ref()?;
        (token.requested.elapsed() < token.issued.lifetime).then(|| Arc::clone(token))
    }
}

impl BlockTokens {
    /// Creates a holder that requests its tokens from `metadata`.
    pub fn new(metadata: Arc<dyn MetadataClient>, tasks: ClientTasks) -> Arc<Self> {
        Arc::new(Self {
            metadata,
            tasks,
            state: Mutex::default(),
            requesting: tokio::sync::Mutex::default(),
        })
    }

    /// Returns a valid token, or `None` if the metadata service provides none. Cancel safe.
    pub(crate) async fn current(self: &Arc<Self>) -> Option<Arc<BlockToken>> {
        {
            let mut state = self.state.lock();
            let token = state.valid_token();
            if token.is_some() || state.failure.is_some() {
                let is_fresh =
                    |token: &Arc<BlockToken>| token.requested.elapsed() < token.issued.lifetime / 2;
                if !token.as_ref().is_some_and(is_fresh) {
                    self.renew_in_background(&mut state);
                }
                return token;
            }
        }
        Box::pin(self.request_unless(|_| true)).await.ok()
    }

    /// Returns a newer token than the one that a node has `rejected`, or `None` if that one is too
    /// recent for another request to help.
    pub(crate) async fn replace(&self, rejected: &BlockToken) -> Option<Arc<BlockToken>> {
        let is_newer = |token: &BlockToken| token.requested > rejected.requested;
        {
            let state = self.state.lock();
            let is_failing = (state.failure.as_ref())
                .is_some_and(|(failed, _)| failed.elapsed() < RETRY_INTERVAL);
            if is_failing || rejected.requested.elapsed() < RETRY_INTERVAL {
                return state.valid_token().filter(|token| is_newer(token));
            }
        }
        Box::pin(self.request_unless(is_newer)).await.ok()
    }

    fn renew_in_background(self: &Arc<Self>, state: &mut State) {
        let is_backing_off =
            (state.failure.as_ref()).is_some_and(|(failed, _)| failed.elapsed() < RETRY_INTERVAL);
        if is_backing_off || std::mem::replace(&mut state.is_renewing, true) {
            return;
        }
        let this = Arc::clone(self);
        self.tasks.background(async move {
            // A failure is recorded in the state.
            let _ = this.request_unless(|_| false).await;
            this.state.lock().is_renewing = false;
        });
    }

    /// Requests a token, unless the current one is `sufficient` or a concurrent caller has
    /// requested it since this call started.
    async fn request_unless(
        &self,
        sufficient: impl Fn(&BlockToken) -> bool,
    ) -> Result<Arc<BlockToken>> {
        let called = Instant::now();
        let _requesting = self.requesting.lock().await;
        {
            let state = self.state.lock();
            let token = state.valid_token();
            if let Some(token) = token.filter(|t| t.requested > called || sufficient(t)) {
                return Ok(token);
            }
            if let Some((_, error)) = state.failure.as_ref().filter(|(at, _)| *at > called) {
                return Err(error.clone());
            }
        }
        let requested = Instant::now();
        let result = self.metadata.block_token().await;
        let mut state = self.state.lock();
        match result {
            Ok(issued) => {
                let token = Arc::new(BlockToken { issued, requested });
                (state.token, state.failure) = (Some(Arc::clone(&token)), None);
                Ok(token)
            }
            Err(error) => {
                tracing::debug!(%error, "failed to get a block token");
                state.failure = Some((Instant::now(), error.clone()));
                Err(error)
            }
        }
    }
}

/// What a client may do on block nodes. The nodes enforce it; the client only avoids requests that
/// they would deny.
#[derive(Debug, Clone)]
pub enum CacheAccess {
    /// The client has no user: it uses a server's local token, or the cluster is insecure.
    Unrestricted,
    /// The client may do what its block token allows.
    Granted(Arc<BlockTokens>),
}

impl CacheAccess {
    /// Returns whether the client has a valid token with at least `needed` on `mount`. If the token
    /// lacks it, requests a new one, because the grant may be newer than the token.
    pub(crate) async fn allows(&self, mount: MountId, needed: Access) -> bool {
        let Self::Granted(tokens) = self else {
            return true;
        };
        let Some(token) = tokens.current().await else {
            return false;
        };
        if token.allows(mount, needed) {
            return true;
        }
        {
            let mut state = tokens.state.lock();
            (state.missing).retain(|_, checked| checked.elapsed() < MISSING_GRANT_TTL);
            if state.failure.is_some() || state.missing.contains_key(&(mount, needed)) {
                return false;
            }
        }
        let is_allowed = Box::pin(self.check(mount, needed)).await.unwrap_or(false);
        if !is_allowed {
            let mut state = tokens.state.lock();
            state.missing.insert((mount, needed), Instant::now());
        }
        is_allowed
    }

    /// Returns whether the client has at least `needed` on `mount`. A result of `false` is based on
    /// a new token. Fails if the metadata service provides none.
    pub(crate) async fn check(&self, mount: MountId, needed: Access) -> Result<bool> {
        let Self::Granted(tokens) = self else {
            return Ok(true);
        };
        let is_allowed = |token: &BlockToken| token.allows(mount, needed);
        Ok(is_allowed(&*tokens.request_unless(is_allowed).await?))
    }

    /// Returns whether the current token allows filling the cache of `mount`. Sends no request.
    pub(crate) fn may_fill(&self, mount: MountId) -> bool {
        let Self::Granted(tokens) = self else {
            return true;
        };
        let token = tokens.state.lock().valid_token();
        token.is_some_and(|token| token.allows(mount, Access::Write))
    }
}
