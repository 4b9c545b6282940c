//! How long a client's operations wait and retry.

use std::sync::Arc;
use std::time::Duration;

use arustio_client_core::config::ClientConfig;
use arustio_client_core::runtime::entropy::Entropy;
use arustio_client_core::runtime::store_retry::StoreRetry;

/// A callback that receives a one-line description of what an operation is waiting for, so that the
/// application can show it to the user.
pub type WaitNotifier = Arc<dyn Fn(&str) + Send + Sync>;

/// How long a client's operations wait and retry, and how they report a wait.
#[derive(derive_more::Debug)]
pub(crate) struct WaitPolicy {
    /// How long a command waits for an intent or effect on the same keys.
    pub(super) pending_wait: Duration,
    /// How long a command waits for another client's unfinished write to the same path.
    pub(super) busy_timeout: Duration,
    /// How long an operation retries while the store fails.
    store_timeout: Duration,
    /// The source of the jitter in delays.
    pub(super) entropy: Arc<Entropy>,
    #[debug(skip)]
    notice: WaitNotifier,
}

impl WaitPolicy {
    /// Creates the policy that `config` specifies. Waits are reported to `notice`.
    pub(crate) fn new(config: &ClientConfig, entropy: Arc<Entropy>, notice: WaitNotifier) -> Self {
        Self {
            pending_wait: config.pending_wait,
            busy_timeout: config.busy_timeout.unwrap_or(config.pending_wait),
            store_timeout: config.store_timeout,
            entropy,
            notice,
        }
    }

    /// Returns the state with which a new operation retries failed store requests, for up to
    /// `store_timeout`.
    pub(crate) fn store_retry(&self) -> StoreRetry {
        StoreRetry::new(self.store_timeout, Arc::clone(&self.entropy))
    }

    /// Reports to the application what an operation is waiting for, or has done unexpectedly.
    pub(super) fn notify(&self, message: &str) {
        (self.notice)(message);
    }
}
