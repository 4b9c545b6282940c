//! Acquires, awaits and releases the session's file locks.
//!
//! The client proposes a lock only after a query has found it available, so failed attempts and
//! waiting do not write to the Raft log.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use arustio_client_core::error::{FsError, Result};
use arustio_types::meta::lock::{LockKey, LockMode, LockQuery, LockRequest, LockState};
use arustio_types::meta::{Command, Consistency, Outcome, Query, QueryResponse};
use arustio_types::{ErrorKind, FsPath, SessionId};
use tokio::time::{Instant, sleep_until};

use super::Sessions;
use crate::lease::{LeaseState, LockGrant, LockLease};
use crate::unexpected;

/// The minimum time between two polls, for a leader that does not delay its response.
const MIN_POLL_INTERVAL: Duration = Duration::from_millis(100);
/// How long a request for an available lock yields to earlier waiters. Without a limit, a shared
/// request behind an exclusive one could deadlock a program that works on a local disk.
const MAX_YIELD_TIME: Duration = Duration::from_secs(2);

/// Tracks the lock commands that got no response. If one were applied after its successor, it could
/// release a lock that the client relies on.
#[derive(Debug, Default)]
pub(super) struct InDoubtCommands {
    total: AtomicU64,
    /// How many of them can no longer be applied.
    fenced: AtomicU64,
}

/// Counts a command as in doubt when it is dropped, unless it was cleared.
struct InDoubtGuard<'a>(Option<&'a InDoubtCommands>);

impl Drop for InDoubtGuard<'_> {
    fn drop(&mut self) {
        if let Some(commands) = self.0 {
            commands.total.fetch_add(1, Ordering::SeqCst);
        }
    }
}

impl Sessions {
    /// Acquires or upgrades a lock. Returns `None` if another session holds a conflicting one.
    pub async fn lock(
        &self,
        key: LockKey,
        path: FsPath,
        mode: LockMode,
    ) -> Result<Option<LockGrant>> {
        let started = Instant::now();
        loop {
            let next_poll = Instant::now() + MIN_POLL_INTERVAL;
            let query = LockQuery {
                key,
                session: self.open().await?,
                wanted: Some(mode),
                wait: false,
            };
            let state = self.poll_lock(query).await?;
            if state.blocks(mode) {
                return Ok(None);
            }
            if !state.is_reserved || started.elapsed() >= MAX_YIELD_TIME {
                break;
            }
            sleep_until(next_poll).await;
        }
        let host = rustix::system::uname()
            .nodename()
            .to_string_lossy()
            .into_owned();
        let command = Command::Lock(LockRequest {
            key,
            mode,
            path,
            host,
        });
        match self.propose_in_order(command).await? {
            (Outcome::Locked(id), session) => {
                let sessions = Arc::downgrade(&self.0);
                let lease = LockLease::new(move || match sessions.upgrade() {
                    Some(sessions) => Self(sessions).lease_state(session),
                    None => LeaseState::Lost,
                });
                Ok(Some(LockGrant { lease, id }))
            }
            (Outcome::Rejected(rejection), _) if rejection.kind == ErrorKind::Conflict => Ok(None),
            (Outcome::Rejected(rejection), _) => Err(FsError::from_rejection(rejection)),
            (other, _) => Err(unexpected("locking a file", &other)),
        }
    }

    /// Lowers the session's lock to `keep`.
    pub async fn unlock(&self, key: LockKey, keep: Option<LockMode>) -> Result<()> {
        if self.current().is_none() {
            return Ok(());
        }
        match self
            .propose_in_order(Command::Unlock { key, keep })
            .await?
            .0
        {
            Outcome::Done => Ok(()),
            Outcome::Rejected(rejection) => Err(FsError::from_rejection(rejection)),
            other => Err(unexpected("unlocking a file", &other)),
        }
    }

    /// Waits in the file's queue until no other session holds a lock that conflicts with `mode`.
    pub async fn wait_for_lock(&self, key: LockKey, mode: LockMode) -> Result<()> {
        loop {
            let next_poll = Instant::now() + MIN_POLL_INTERVAL;
            let query = LockQuery {
                key,
                session: self.open().await?,
                wanted: Some(mode),
                wait: true,
            };
            if !self.poll_lock(query).await?.blocks(mode) {
                return Ok(());
            }
            sleep_until(next_poll).await;
        }
    }

    /// Returns the state of a file's locks.
    pub async fn test_lock(&self, key: LockKey) -> Result<LockState> {
        let query = LockQuery {
            key,
            session: self.open().await?,
            wanted: None,
            wait: false,
        };
        self.poll_lock(query).await
    }

    /// Sends `query`, and advances the cluster's clock if the holder's lease may have expired.
    ///
    /// Only log entries advance that clock, so it lags by at most the time since this session's last
    /// renewal. A holder that still renews has more of its lease left than that.
    async fn poll_lock(&self, query: LockQuery) -> Result<LockState> {
        let state = self.query_lock(query).await?;
        let lease_until = self.0.current.lock().as_ref().map(|it| it.lease_until);
        let max_lag = lease_until.map(|until| Instant::now() + self.lease_duration() - until);
        if state.held.is_none() || max_lag < Some(state.expires_in) {
            return Ok(state);
        }
        // A failure only delays the expiry.
        let _ = self.renew(query.session).await;
        self.query_lock(query).await
    }

    async fn query_lock(&self, query: LockQuery) -> Result<LockState> {
        let metadata = &self.0.config.metadata;
        match metadata
            .query(Query::Lock(query), Consistency::Linearizable)
            .await?
        {
            QueryResponse::Lock(state) => Ok(state),
            QueryResponse::Rejected(rejection) => Err(FsError::from_rejection(rejection)),
            other => Err(unexpected("querying a lock", &other)),
        }
    }

    /// Proposes a lock command once no earlier one that is in doubt can be applied. These commands are
    /// idempotent, so an unknown outcome is reported as `Unavailable`.
    async fn propose_in_order(&self, command: Command) -> Result<(Outcome, SessionId)> {
        let retryable = |error: FsError| match error.kind() {
            ErrorKind::Unknown => FsError::new(
                ErrorKind::Unavailable,
                "the metadata service did not confirm the change of the lock; try again",
            ),
            _ => error,
        };
        let in_doubt = &self.0.lock_commands;
        let total = in_doubt.total.load(Ordering::SeqCst);
        if in_doubt.fenced.load(Ordering::SeqCst) < total {
            self.fence().await.map_err(retryable)?;
            in_doubt.fenced.fetch_max(total, Ordering::SeqCst);
        }
        let mut guard = InDoubtGuard(Some(in_doubt));
        let reply = self.propose(command).await.map_err(retryable)?;
        guard.0.take();
        Ok(reply)
    }
}
