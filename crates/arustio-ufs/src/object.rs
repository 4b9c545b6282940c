//! Object stores over HTTP, and the only place that names the crate `object_store`.
//!
//! For S3 that crate finds credentials and signs. The requests are put together by `s3_requests`, since
//! its own cannot state every key (it fails a whole page for one such as `a//b`) and every condition.
//! All go through one HTTP client, which reports refusals as one typed value (`http`).
//!
//! Its own retries are off: [`ManagedUfs`](crate::layer::ManagedUfs) is what repeats.

mod fault;
mod http;
mod proxy;
mod s3;
mod s3_answers;
mod s3_conditions;
mod s3_copy;
mod s3_delete;
mod s3_digests;
mod s3_headers;
mod s3_keys;
mod s3_list;
mod s3_requests;
mod s3_rights;
mod s3_settings;
mod s3_upload;
mod s3_write;
mod transfer;
mod trust;

pub use s3::{S3Provider, S3Ufs};
