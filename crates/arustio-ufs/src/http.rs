//! The HTTP client of the network backends, and the parts of their protocols that they share.
//!
//! `reqsign` and `object_store` fetch credentials and sign. The backends build their own requests,
//! because `object_store` cannot express every precondition or every key (a key such as `a//b` fails
//! a whole listing page). Its retries are disabled, because
//! [`ManagedUfs`](crate::layer::ManagedUfs) does the retrying.

#[cfg(any(feature = "azure", feature = "s3"))]
pub(crate) mod checksum;
pub(crate) mod client;
#[cfg(any(feature = "gcs", feature = "s3"))]
pub(crate) mod credential_cache;
#[cfg(any(feature = "gcs", feature = "s3"))]
pub(crate) mod credential_source;
pub(crate) mod fault;
pub(crate) mod messages;
#[cfg(any(feature = "azure", feature = "s3"))]
pub(crate) mod metadata;
pub(crate) mod proxy;
pub(crate) mod read;
mod request_metrics;
mod resolver;
pub(crate) mod retry_after;
mod tls_verifier;
pub(crate) mod transfer;
