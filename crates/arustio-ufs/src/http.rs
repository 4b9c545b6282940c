//! Backends for HTTP object stores. This is the only module that uses the `object_store` crate.
//!
//! For S3, `reqsign` fetches credentials and `object_store` signs. The requests are built by
//! `s3_requests`, because `object_store` cannot express every precondition or every key (a key such
//! as `a//b` fails a whole listing page). All requests go through one HTTP client, which converts
//! error responses to a typed value (`http`).
//!
//! Retries in `object_store` are disabled, because [`ManagedUfs`](crate::layer::ManagedUfs) does
//! the retrying.

#[cfg(feature = "azure")]
mod azure;
#[cfg(feature = "s3")]
mod ca_bundle;
#[cfg(any(feature = "azure", feature = "s3"))]
mod checksum;
#[cfg(any(feature = "gcs", feature = "s3"))]
mod credential_cache;
#[cfg(any(feature = "gcs", feature = "s3"))]
mod credential_source;
mod fault;
#[cfg(feature = "gcs")]
mod gcs;
mod http;
mod messages;
mod proxy;
mod request_metrics;
mod resolver;
mod retry_after;
#[cfg(feature = "s3")]
mod s3;
#[cfg(feature = "s3")]
mod s3_copy;
#[cfg(feature = "s3")]
mod s3_credentials;
#[cfg(feature = "s3")]
mod s3_delete;
#[cfg(feature = "s3")]
mod s3_dialect;
#[cfg(feature = "s3")]
mod s3_digests;
#[cfg(feature = "s3")]
mod s3_features;
#[cfg(feature = "s3")]
mod s3_headers;
#[cfg(feature = "s3")]
mod s3_identity;
#[cfg(feature = "s3")]
mod s3_issuer;
#[cfg(feature = "s3")]
mod s3_list;
#[cfg(any(feature = "azure", feature = "s3"))]
mod s3_metadata;
#[cfg(feature = "s3")]
mod s3_part_copy;
#[cfg(feature = "s3")]
mod s3_permissions;
#[cfg(feature = "s3")]
mod s3_policy;
#[cfg(feature = "s3")]
mod s3_presign;
#[cfg(feature = "s3")]
mod s3_region;
#[cfg(feature = "s3")]
mod s3_requests;
#[cfg(feature = "s3")]
mod s3_resume;
#[cfg(feature = "s3")]
mod s3_retention;
#[cfg(feature = "s3")]
mod s3_settings;
#[cfg(feature = "s3")]
mod s3_storage;
#[cfg(feature = "s3")]
mod s3_sts;
#[cfg(feature = "s3")]
mod s3_trailer;
#[cfg(feature = "s3")]
mod s3_upload;
#[cfg(feature = "s3")]
mod s3_vendor;
#[cfg(feature = "s3")]
mod s3_versions;
#[cfg(feature = "s3")]
mod s3_write;
#[cfg(feature = "s3")]
mod s3_xml;
mod tls_verifier;
mod transfer;
#[cfg(feature = "hf")]
mod web;

#[cfg(feature = "azure")]
pub use azure::AzureProvider;
#[cfg(feature = "gcs")]
pub use gcs::GcsProvider;
#[cfg(feature = "s3")]
pub use s3::{S3Provider, S3Ufs};
#[cfg(feature = "s3")]
pub use s3_issuer::S3Issuer;
#[cfg(all(feature = "s3", any(test, feature = "testing")))]
pub use s3_sts::fuzz_sts_response;
#[cfg(feature = "hf")]
pub use web::HubProvider;
