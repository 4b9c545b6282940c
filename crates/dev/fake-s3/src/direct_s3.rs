//! An S3 client that accesses a bucket directly, bypassing Arustio, with the unmodified
//! `object_store` crate.
//!
//! All test stores use plain HTTP, so this client trusts no certificates. It needs an explicit TLS
//! configuration, because `object_store` would otherwise use the process-wide crypto provider. This
//! module installs none, so that tests notice if the library under test relies on one.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result};
use object_store::ClientOptions;
use object_store::aws::{AmazonS3, AmazonS3Builder};
use object_store::client::{HttpClient, HttpConnector};
use rustls::{ClientConfig, RootCertStore};

/// Returns an S3 client for a bucket at an `http://` endpoint.
pub fn bucket(
    endpoint: &str,
    bucket: &str,
    access_key: &str,
    secret_key: &str,
) -> Result<AmazonS3> {
    AmazonS3Builder::new()
        .with_endpoint(endpoint)
        .with_allow_http(true)
        .with_bucket_name(bucket)
        .with_access_key_id(access_key)
        .with_secret_access_key(secret_key)
        .with_region("us-east-1")
        .with_http_connector(connector()?)
        .build()
        .context("cannot create the S3 client")
}

/// Returns a connector to `http://` endpoints.
fn connector() -> Result<impl HttpConnector> {
    client().map(Connector)
}

/// Builds an HTTP client with the same timeouts as the default client of `object_store`.
fn client() -> Result<HttpClient> {
    #[allow(
        deprecated,
        reason = "rustls 0.23.48 deprecates ring, but aws-lc is slow to build"
    )]
    let provider = Arc::new(rustls::crypto::ring::default_provider());
    let tls_config = ClientConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()?
        .with_root_certificates(RootCertStore::empty())
        .with_no_client_auth();
    let client = reqwest::Client::builder()
        .tls_backend_preconfigured(tls_config)
        .http1_only()
        .connect_timeout(Duration::from_secs(5))
        .timeout(Duration::from_secs(30))
        .build()?;
    Ok(HttpClient::new(client))
}

#[derive(Debug)]
struct Connector(HttpClient);

impl HttpConnector for Connector {
    fn connect(&self, _options: &ClientOptions) -> object_store::Result<HttpClient> {
        Ok(self.0.clone())
    }
}
