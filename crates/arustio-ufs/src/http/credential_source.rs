//! Runs the credential providers of `reqsign` with this crate's HTTP client and environment.
//!
//! Callers select one provider. The library's default chains continue after an error, so an outage
//! of one source would select the identity of the next.

use arustio_types::user_file;
use std::collections::HashMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http::{Request, Response};
use object_store::client::HttpClient;
use parking_lot::Mutex;
use reqsign_core::crypto::CryptoProvider;
use reqsign_core::time::Timestamp;
use reqsign_core::{Context, Env, Error, FileRead, HttpSend, ProvideCredentialDyn};
use ring::rand::SystemRandom;
use ring::signature::{RSA_PKCS1_SHA256, RsaKeyPair};
use ring::{digest, hmac};
use rustls::pki_types::PrivateKeyDer;
use rustls::pki_types::pem::PemObject as _;

use super::client::read_body;
use super::credential_cache::MAX_LIFETIME;
use super::fault::{Fault, sanitize_message};
use super::messages::METADATA_SERVICE_TIMEOUT;
use crate::provider::Environment;

/// What a provider may use: the network, the environment and local files.
#[derive(Debug, Clone)]
pub(crate) struct SourceContext {
    pub(crate) http: HttpClient,
    pub(crate) environment: Environment,
}

/// Why a provider returned no credentials.
#[derive(Debug)]
enum SourceError {
    /// The service did not respond.
    NoResponse(String),
    /// The service is throttling requests or has failed.
    Transient(String),
    /// The configuration is wrong, or the service rejected the request.
    Permanent(String),
}

impl SourceContext {
    /// Calls `provider`. Errors start with `name`, and a permanent one ends with `advice`.
    pub(crate) async fn fetch<C: Send + Sync + Unpin + 'static>(
        &self,
        provider: &dyn ProvideCredentialDyn<Credential = C>,
        name: &str,
        advice: &str,
    ) -> Result<C, Fault> {
        let fetched = self.call(provider).await;
        fetched.map_err(|error| error.into_fault(name, advice))
    }

    /// Calls the `provider` of a metadata service, which exists only on some machines. Fails with
    /// [`Fault::Unreachable`] if the service does not respond promptly.
    pub(crate) async fn fetch_from_metadata_service<C: Send + Sync + Unpin + 'static>(
        &self,
        provider: &dyn ProvideCredentialDyn<Credential = C>,
        name: &str,
        advice: &str,
    ) -> Result<C, Fault> {
        let cause = match tokio::time::timeout(METADATA_SERVICE_TIMEOUT, self.call(provider)).await
        {
            Err(_) => Fault::TimedOut(METADATA_SERVICE_TIMEOUT).describe(),
            Ok(Err(SourceError::NoResponse(cause))) => cause,
            Ok(fetched) => return fetched.map_err(|error| error.into_fault(name, advice)),
        };
        Err(Fault::Unreachable(failure_message(name, &cause, advice)))
    }

    async fn call<C: Send + Sync + Unpin + 'static>(
        &self,
        provider: &dyn ProvideCredentialDyn<Credential = C>,
    ) -> Result<C, SourceError> {
        let adapter = Adapter {
            context: self.clone(),
            http_error: Arc::default(),
        };
        let context = Context::new()
            .with_env(adapter.clone())
            .with_file_read(adapter.clone())
            .with_http_send(adapter.clone())
            .with_crypto(adapter.clone());
        let error = match provider.provide_credential_dyn(&context).await {
            Ok(Some(credentials)) => return Ok(credentials),
            Ok(None) => Error::config_invalid("it has none"),
            Err(error) => error,
        };
        // The error's source and the rest of its context can quote secrets.
        let mut cause = sanitize_message(&error.to_string());
        let files = error
            .context()
            .iter()
            .filter_map(|line| line.strip_prefix("file:"));
        cause.extend(files);
        let http_error = adapter.http_error.lock().take();
        match http_error {
            Some(SourceError::Permanent(status)) => cause = format!("{cause}: {status}"),
            Some(error) => return Err(error),
            None => {}
        }
        Err(if error.is_retryable() {
            SourceError::Transient(cause)
        } else {
            SourceError::Permanent(cause)
        })
    }
}

impl SourceError {
    fn into_fault(self, name: &str, advice: &str) -> Fault {
        match self {
            Self::NoResponse(cause) | Self::Transient(cause) => {
                Fault::CredentialsUnavailable(format!("{name}: {cause}"))
            }
            Self::Permanent(cause) => Fault::NoCredentials(failure_message(name, &cause, advice)),
        }
    }
}

/// Returns the message for a permanent failure of the source `name`.
pub(crate) fn failure_message(name: &str, cause: &str, advice: &str) -> String {
    format!("no credentials from {name} ({cause}); {advice}")
}

/// Returns the time that is left until `expiry`.
pub(crate) fn lifetime(expiry: Option<Timestamp>) -> Duration {
    expiry.map_or(MAX_LIFETIME, |expiry| {
        let seconds = expiry.as_second() - Timestamp::now().as_second();
        Duration::from_secs(seconds.try_into().unwrap_or(0))
    })
}

/// Implements the library's traits for one call of a provider.
#[derive(Debug, Clone)]
struct Adapter {
    context: SourceContext,
    /// How the last request failed, which many providers do not report.
    http_error: Arc<Mutex<Option<SourceError>>>,
}

#[derive(serde::Deserialize)]
struct TokenLifetime {
    expires_in: u64,
}

impl HttpSend for Adapter {
    async fn http_send(&self, request: Request<Bytes>) -> Result<Response<Bytes>, Error> {
        let exchange = async {
            let response = self.context.http.execute(request.map(Into::into)).await;
            let (parts, body) = response
                .map_err(|error| Fault::from_error(&error))?
                .into_parts();
            Ok(Response::from_parts(parts, read_body(body).await?.into()))
        };
        let response: Result<Response<Bytes>, Fault> = exchange.await;
        *self.http_error.lock() = match &response {
            Ok(response) => status_error(response),
            Err(fault @ Fault::Rejected(_)) => Some(SourceError::Transient(fault.describe())),
            Err(fault) => Some(SourceError::NoResponse(fault.describe())),
        };
        let response = response.map_err(|fault| Error::unexpected(fault.describe()))?;
        // The library panics if a token's expiry overflows its timestamps. It would also read that
        // field from a JSON list.
        let token = serde_json::from_slice::<TokenLifetime>(response.body());
        let is_list = response.body().trim_ascii_start().starts_with(b"[");
        if is_list || token.is_ok_and(|token| token.expires_in > u64::from(u32::MAX)) {
            let cause = "the response is malformed".to_owned();
            *self.http_error.lock() = Some(SourceError::Permanent(cause));
            return Err(Error::unexpected("the token is invalid"));
        }
        Ok(response)
    }
}

/// Classifies an unsuccessful response, and quotes the message of an OAuth or Google API error.
fn status_error(response: &Response<Bytes>) -> Option<SourceError> {
    let status = Some(response.status()).filter(|status| !status.is_success())?;
    let body: serde_json::Value = serde_json::from_slice(response.body()).unwrap_or_default();
    let message = body["error_description"].as_str();
    let message = message.or(body["error"]["message"].as_str());
    let cause = sanitize_message(&format!("{status} {}", message.unwrap_or_default()));
    Some(match status.as_u16() {
        408 | 429 | 500.. => SourceError::Transient(cause),
        _ => SourceError::Permanent(cause),
    })
}

impl FileRead for Adapter {
    async fn file_read(&self, path: &str) -> Result<Vec<u8>, Error> {
        let path = path.to_owned();
        let text = tokio::task::spawn_blocking(|| user_file::read(path)).await;
        let text = text.map_err(|error| Error::unexpected(error.to_string()))?;
        let text = text.map_err(|error| Error::config_invalid(error.to_string()))?;
        Ok(text.into_bytes())
    }
}

impl Env for Adapter {
    fn var(&self, name: &str) -> Option<String> {
        self.context.environment.get(name).map(str::to_owned)
    }

    fn vars(&self) -> HashMap<String, String> {
        let names = self.context.environment.names();
        names
            .filter_map(|name| Some((name.to_owned(), self.var(name)?)))
            .collect()
    }

    fn home_dir(&self) -> Option<PathBuf> {
        self.var("HOME").map(PathBuf::from)
    }
}

impl CryptoProvider for Adapter {
    fn sha1(&self, input: &[u8]) -> Result<[u8; 20], Error> {
        to_array(digest::digest(&digest::SHA1_FOR_LEGACY_USE_ONLY, input))
    }

    fn sha256(&self, input: &[u8]) -> Result<[u8; 32], Error> {
        to_array(digest::digest(&digest::SHA256, input))
    }

    fn hmac_sha1(&self, key: &[u8], input: &[u8]) -> Result<[u8; 20], Error> {
        let key = hmac::Key::new(hmac::HMAC_SHA1_FOR_LEGACY_USE_ONLY, key);
        to_array(hmac::sign(&key, input))
    }

    fn hmac_sha256(&self, key: &[u8], input: &[u8]) -> Result<[u8; 32], Error> {
        to_array(hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, key), input))
    }

    fn rsa_pkcs1v15_sha256_sign(&self, pem: &[u8], message: &[u8]) -> Result<Vec<u8>, Error> {
        let invalid = || Error::credential_invalid("the private key cannot sign");
        let der = PrivateKeyDer::from_pem_slice(pem).map_err(|_| invalid())?;
        let der = der.secret_der();
        let key = RsaKeyPair::from_pkcs8(der).or_else(|_| RsaKeyPair::from_der(der));
        let key = key.map_err(|_| invalid())?;
        let mut signature = vec![0; key.public().modulus_len()];
        key.sign(
            &RSA_PKCS1_SHA256,
            &SystemRandom::new(),
            message,
            &mut signature,
        )
        .map_err(|_| invalid())?;
        Ok(signature)
    }
}

fn to_array<const N: usize>(hash: impl AsRef<[u8]>) -> Result<[u8; N], Error> {
    let array = hash.as_ref().try_into();
    array.map_err(|_| Error::unexpected("a hash has the wrong length"))
}
