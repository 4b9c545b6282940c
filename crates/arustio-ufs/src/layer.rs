//! Middleware that wraps a store backend.
//!
//! [`UfsRegistry`](crate::registry::UfsRegistry) stacks two layers. The outer one, [`Rooted`],
//! prepends a prefix to every key. The inner one, [`ManagedUfs`], retries requests, limits their
//! concurrency and counts the requests actually sent. Each layer forwards every trait method, which
//! `clippy::missing_trait_methods` enforces.

mod limit;
mod managed;
mod metrics;
mod retry;
mod rooted;

pub use limit::LimitConfig;
pub use managed::ManagedUfs;
pub use metrics::{Operation, UfsMetrics};
pub(crate) use retry::RetryPolicy;
pub use retry::{StoreRetryConfig, share_retry_timeout, with_retry_timeout};
pub use rooted::Rooted;

#[cfg(test)]
mod tests;
