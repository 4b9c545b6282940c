//! Builds, signs and sends requests to an S3 bucket.
//!
//! `object_store` computes the signatures ([`AwsAuthorizer`]). The requests are built
//! here, because its own cannot express every key and precondition. The individual S3 operations
//! are in the sibling modules.
//!
//! A key with a `.` or `..` component cannot be sent, because HTTP clients normalize the path and
//! the request would target a different object. Requests for such keys are rejected here, but the
//! keys still appear in listings.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use arustio_types::{Encryption, UfsKey};
use http::header::HOST;
use http::{HeaderMap, HeaderName, HeaderValue, Method, Uri};
use object_store::PutPayload;
use object_store::aws::{AwsAuthorizer, AwsCredential};
use object_store::client::{HttpClient, HttpRequest, HttpRequestBody, HttpResponse};
use percent_encoding::utf8_percent_encode;
use serde::de::DeserializeOwned;

use super::credentials::CredentialChain;
use super::digests;
use super::metadata::WRITE_ID_HEADER;
use super::presign::{requires_checksum_mode, sign_for_trailer};
use super::settings::S3Settings;
use super::storage::CHECKSUM_MODE_HEADER;
use super::vendor::decompresses_gzip;
use super::xml::parse;
use crate::http::client::{AcceptGzip, read_body};
use crate::http::fault::Fault;
use crate::http::messages::{PATH_ENCODE_SET, QUERY_ENCODE_SET, invalid_key, with_timeout};
use crate::http::metadata::METADATA_PREFIX;
use crate::http::transfer::StreamedBody;
use crate::ufs::Payload;
use crate::write::is_metadata_full;

/// An HTTP header as a pair of name and value.
pub(super) type Header = (&'static str, String);

/// Sends signed requests to one bucket.
#[derive(Debug)]
pub(super) struct SigningClient {
    http: HttpClient,
    credential_chain: CredentialChain,
    bucket: String,
    bucket_url: String,
    region: String,
    anonymous: bool,
    request_payer: bool,
    decompresses_gzip: bool,
    /// Whether any response has shown server-side encryption.
    pub(super) has_seen_encryption: AtomicBool,
    /// Whether any response has shown a KMS key.
    pub(super) has_seen_kms: AtomicBool,
}

/// The description of an S3 request before it is built and signed.
#[derive(Debug, Clone, Default)]
pub(super) struct S3Request<'a> {
    pub(super) method: Method,
    pub(super) key: Option<&'a UfsKey>,
    pub(super) query: &'a [(&'a str, &'a str)],
    pub(super) headers: Vec<Header>,
    /// Headers to store with the object being written, such as its content type, user metadata,
    /// tags and encryption.
    pub(super) object_headers: HeaderMap,
    pub(super) body: Payload,
    /// Whether to exclude the body from the signature (`UNSIGNED-PAYLOAD`).
    pub(super) unsigned_body: bool,
}

impl SigningClient {
    /// Creates a client for the bucket described by `settings`.
    pub(super) fn new(
        http: HttpClient,
        credential_chain: CredentialChain,
        settings: &S3Settings,
    ) -> Self {
        Self {
            http,
            credential_chain,
            bucket: settings.bucket.clone(),
            bucket_url: settings.bucket_url(),
            region: settings.region.clone(),
            anonymous: settings.anonymous,
            request_payer: settings.request_payer,
            decompresses_gzip: decompresses_gzip(&settings.endpoint),
            has_seen_encryption: AtomicBool::new(false),
            has_seen_kms: AtomicBool::new(false),
        }
    }

    /// Signs and sends a request. Returns as soon as the response headers have arrived. If the
    /// store rejects credentials that can be renewed, the request is sent once more.
    pub(super) async fn send(&self, s3_request: S3Request<'_>) -> Result<HttpResponse, Fault> {
        let digest = (!s3_request.unsigned_body).then(|| digests::sha256(&s3_request.body));
        let digest = digest.as_ref().map(AsRef::as_ref);
        let mut may_renew = true;
        loop {
            let mut request = self.build(s3_request.clone())?;
            let used = self.sign(&mut request, digest).await?;
            let fault = match self.http.execute(request).await {
                Ok(response) => {
                    self.observe_encryption(response.headers());
                    return Ok(response);
                }
                Err(error) => Fault::from_error(&error),
            };
            match used.filter(|_| may_renew) {
                Some(used) if self.credential_chain.renew_after(&fault, &used).await? => {}
                _ => return Err(fault),
            }
            may_renew = false;
        }
    }

    /// Signs and sends a request whose body is `body`, which the signature does not cover.
    pub(super) async fn send_streamed(
        &self,
        s3_request: S3Request<'_>,
        body: StreamedBody,
    ) -> Result<HttpResponse, Fault> {
        let mut request = self.build(s3_request)?;
        let used = self.sign(&mut request, None).await?;
        if request.headers().contains_key("x-amz-trailer") {
            let signed = used
                .as_ref()
                .and_then(|used| sign_for_trailer(&mut request, used));
            signed.ok_or_else(|| Fault::NoCredentials("failed to sign the request".to_owned()))?;
        }
        request.extensions_mut().insert(body);
        let fault = match self.http.execute(request).await {
            Ok(response) => return Ok(response),
            Err(error) => Fault::from_error(&error),
        };
        match used {
            // Only the caller can produce the body again.
            Some(used) if self.credential_chain.renew_after(&fault, &used).await? => {
                Err(Fault::CredentialsUnavailable(fault.describe()))
            }
            _ => Err(fault),
        }
    }

    /// Sends a request with the path and query of the presigned URL `url`.
    ///
    /// The request goes to this client's endpoint, which `ufs.endpoint_map` may have replaced. The
    /// signature covers the host, so the `Host` header names the one in `url`.
    pub(super) async fn send_presigned(
        &self,
        s3_request: S3Request<'_>,
        url: &str,
    ) -> Result<HttpResponse, Fault> {
        let invalid = || Fault::NoCredentials("the presigned URL is malformed".to_owned());
        let mut request = self.build(s3_request)?;
        let signed = url.parse::<Uri>().map_err(|_| invalid())?.into_parts();
        let host = signed.authority.ok_or_else(invalid)?;
        let host = HeaderValue::from_str(host.as_str()).map_err(|_| invalid())?;
        request.headers_mut().insert(HOST, host);
        if requires_checksum_mode(url) {
            let mode = HeaderValue::from_static("ENABLED");
            request.headers_mut().insert(CHECKSUM_MODE_HEADER, mode);
        } else {
            request.headers_mut().remove(CHECKSUM_MODE_HEADER);
        }
        let mut target = request.uri().clone().into_parts();
        target.path_and_query = signed.path_and_query;
        *request.uri_mut() = Uri::from_parts(target).map_err(|_| invalid())?;
        let sent = self.http.execute(request).await;
        sent.map_err(|error| Fault::from_error(&error))
    }

    /// Sends a request, and returns its parsed response and the response headers within `deadline`.
    pub(super) async fn fetch<T: DeserializeOwned>(
        &self,
        request: S3Request<'_>,
        deadline: Duration,
    ) -> Result<(T, HeaderMap), Fault> {
        let fetch = async {
            let (response, body) = self.send(request).await?.into_parts();
            Ok((parse(&read_body(body).await?)?, response.headers))
        };
        with_timeout(deadline, fetch).await
    }

    /// Signs and sends a request, and returns the whole response body.
    pub(super) async fn request(&self, request: S3Request<'_>) -> Result<Vec<u8>, Fault> {
        let response = self.send(request).await?;
        read_body(response.into_body()).await
    }

    /// Returns the `x-amz-copy-source` header value for `key`. The value has no leading slash,
    /// because some stores reject one.
    pub(super) fn copy_source(&self, key: &UfsKey) -> String {
        format!(
            "{}/{}",
            self.bucket,
            utf8_percent_encode(key.as_str(), PATH_ENCODE_SET)
        )
    }

    fn observe_encryption(&self, response: &HeaderMap) {
        if let Some(algorithm) = response.get(Encryption::HEADERS[0]) {
            self.has_seen_encryption.store(true, Ordering::Relaxed);
            self.has_seen_kms
                .fetch_or(algorithm != "AES256", Ordering::Relaxed);
        }
    }

    fn build(&self, s3_request: S3Request<'_>) -> Result<HttpRequest, Fault> {
        let payload: PutPayload = s3_request.body.chunks().iter().cloned().collect();
        let mut request = HttpRequest::new(HttpRequestBody::from(payload));
        let reads_object = matches!(s3_request.method, Method::GET | Method::HEAD)
            && s3_request.key.is_some()
            && matches!(s3_request.query, [] | [("versionId", _)]);
        if self.decompresses_gzip && reads_object {
            request.extensions_mut().insert(AcceptGzip);
        }
        *request.method_mut() = s3_request.method;
        let metadata = s3_request
            .object_headers
            .iter()
            .filter_map(|(name, value)| {
                Some(name.as_str().strip_prefix(METADATA_PREFIX)?.len() + value.len())
            });
        // The user's metadata matters more. Without the ID, a lost response has an unknown outcome.
        let omits_write_id = is_metadata_full(Vec::from_iter(metadata).into_iter());
        *request.headers_mut() = s3_request.object_headers;
        let url = self.url(s3_request.key, s3_request.query)?;
        let url = url
            .parse()
            .map_err(|_| invalid_key("it is too long for a request"))?;
        *request.uri_mut() = url;
        for (name, value) in s3_request.headers {
            if omits_write_id && name == WRITE_ID_HEADER {
                continue;
            }
            let value = HeaderValue::try_from(value);
            let value = value.map_err(|_| invalid_key("it is not valid in an HTTP header"))?;
            request
                .headers_mut()
                .insert(HeaderName::from_static(name), value);
        }
        Ok(request)
    }

    /// Returns the current credentials, after checking that they can be used in a header.
    pub(super) async fn credentials(&self) -> Result<Arc<AwsCredential>, Fault> {
        let credential = self.credential_chain.credentials().await?;
        // The signer panics if a key ID or token is not a valid header value.
        let is_printable = |text: &String| {
            text.bytes()
                .all(|byte| byte.is_ascii_graphic() || byte == b' ')
        };
        if !credential
            .token
            .iter()
            .chain([&credential.key_id])
            .all(is_printable)
        {
            return Err(Fault::NoCredentials(
                "the access key ID or the session token contains a line break or another character \
                 that is not printable ASCII".to_owned(),
            ));
        }
        Ok(credential)
    }

    /// Signs `request` unless the mount is anonymous, and returns the credentials that it used.
    async fn sign(
        &self,
        request: &mut HttpRequest,
        body: Option<&[u8]>,
    ) -> Result<Option<Arc<AwsCredential>>, Fault> {
        if self.anonymous {
            return Ok(None);
        }
        let credential = self.credentials().await?;
        let authorizer = AwsAuthorizer::new(&credential, "s3", &self.region)
            .with_sign_payload(body.is_some())
            .with_request_payer(self.request_payer);
        let signed = authorizer.try_authorize(request, body);
        signed.map_err(|error| {
            Fault::InvalidResponse(format!("failed to sign the request: {error}"))
        })?;
        Ok(Some(credential))
    }

    pub(super) fn url(
        &self,
        key: Option<&UfsKey>,
        query: &[(&str, &str)],
    ) -> Result<String, Fault> {
        let mut url = self.bucket_url.clone();
        if let Some(key) = key {
            if key
                .as_str()
                .split('/')
                .any(|part| part == "." || part == "..")
            {
                return Err(invalid_key(
                    "a '.' or '..' component cannot be sent over HTTP",
                ));
            }
            url.push('/');
            url.extend(utf8_percent_encode(key.as_str(), PATH_ENCODE_SET));
        }
        for (index, (name, value)) in query.iter().enumerate() {
            url.push(if index == 0 { '?' } else { '&' });
            url.push_str(name);
            url.push('=');
            url.extend(utf8_percent_encode(value, QUERY_ENCODE_SET));
        }
        Ok(url)
    }
}
