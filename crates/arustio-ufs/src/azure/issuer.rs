//! Signs a SAS with an account key or a user delegation key, as described in "Create a service SAS"
//! and "Create a user delegation SAS" in the Azure Storage REST API reference.
//!
//! The signer of `object_store` cannot express every key, and reads the system clock. A SAS cannot
//! cover an ETag, so it also reads later versions of its blob until it expires.

use std::sync::Arc;
use std::time::Duration;

use arustio_types::meta::credential::SecretOptions;
use arustio_types::meta::store_access::PresignedRead;
use arustio_types::{ErrorKind, Source, Timestamp, UfsKey};
use async_trait::async_trait;
use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use bytes::Bytes;
use chrono::DateTime;
use http::Method;
use percent_encoding::utf8_percent_encode;
use ring::hmac;
use serde::Deserialize;
use tokio::sync::Mutex;

use super::client::{API_VERSION, BlobRequest, Container};
use crate::error::{Result, UfsError};
use crate::http::client::read_body;
use crate::http::fault::Fault;
use crate::http::messages::{QUERY_ENCODE_SET, READ_DEADLINE, invalid_key, with_timeout};
use crate::presign::{AccessIssuer, CREDENTIAL_LIFETIME, TemporaryCredential};

/// How long a user delegation key is reused, in milliseconds. Azure throttles requests for keys.
const KEY_REUSE_MILLIS: i64 = 60 * 60 * 1000;
/// How far a key is backdated, in milliseconds, in case the store's clock is behind.
const CLOCK_SKEW_MILLIS: i64 = 15 * 60 * 1000;

/// Creates shared access signatures for one mount.
#[derive(derive_more::Debug)]
#[debug("SasSigner({})", self.container.description.root)]
pub(super) struct SasSigner {
    container: Arc<Container>,
    /// Whether the SAS of a writer may cover the whole container, whatever the mount's prefix.
    shares_container: bool,
    /// The cached key and its expiry time in milliseconds. Locked while a key is requested.
    delegation: Mutex<Option<(i64, DelegationKey)>>,
}

/// The response to Get User Delegation Key.
#[derive(Clone, Deserialize)]
#[serde(rename_all = "PascalCase")]
struct DelegationKey {
    signed_oid: String,
    signed_tid: String,
    signed_start: String,
    signed_expiry: String,
    signed_service: String,
    signed_version: String,
    value: String,
}

impl SasSigner {
    pub(super) fn new(container: impl Into<Arc<Container>>, shares_container: bool) -> Self {
        Self {
            container: container.into(),
            shares_container,
            delegation: Mutex::default(),
        }
    }

    /// Returns the query string of a SAS for `key`. `kind` is `b` for a blob, `d` for a directory,
    /// and `c` for the container, whose key is empty.
    pub(super) async fn sign(
        &self,
        kind: &str,
        key: &UfsKey,
        permissions: &str,
        now: Timestamp,
        valid_for: Duration,
    ) -> Result<String> {
        let container = &self.container;
        let settings = &container.settings;
        let error = |fault| container.error(key, fault);
        // A line break would shift the fields of the string to sign.
        if key.as_str().contains('\n') {
            return Err(error(invalid_key("it cannot be used in a SAS")));
        }
        let mut token = format!("sv={API_VERSION}&sr={kind}&sp={permissions}");
        let millis = i64::try_from(valid_for.as_millis()).unwrap_or(i64::MAX);
        let expiry = now.millis().saturating_add(millis);
        let account_key = container.credentials.signing_key().await.map_err(error)?;
        let (secret, key_fields, mut query) = if let Some(secret) = account_key {
            (secret, String::new(), Vec::new())
        } else {
            let delegation = self.delegation_key(now.millis(), expiry).await?;
            let query = vec![
                ("skoid", delegation.signed_oid),
                ("sktid", delegation.signed_tid),
                ("skt", delegation.signed_start),
                ("ske", delegation.signed_expiry),
                ("sks", delegation.signed_service),
                ("skv", delegation.signed_version),
            ];
            let values: Vec<_> = query.iter().map(|(_, value)| value.as_str()).collect();
            // Two object IDs and a correlation ID follow, which are all empty.
            (delegation.value, values.join("\n") + "\n\n\n", query)
        };
        let expiry = format_time(expiry);
        let separator = if key.as_str().is_empty() { "" } else { "/" };
        let resource = format!(
            "/blob/{}/{}{separator}{}",
            settings.account,
            settings.container,
            key.as_str()
        );
        let string_to_sign = format!(
            "{permissions}\n\n{expiry}\n{resource}\n{key_fields}\n\n\n{API_VERSION}\n{kind}\n\n\n\n\n\n\n"
        );
        let malformed = |_| {
            error(Fault::NoCredentials(
                "the signing key is malformed".to_owned(),
            ))
        };
        let secret = BASE64_STANDARD.decode(secret).map_err(malformed)?;
        let secret = hmac::Key::new(hmac::HMAC_SHA256, &secret);
        let signature = BASE64_STANDARD.encode(hmac::sign(&secret, string_to_sign.as_bytes()));
        query.extend([("se", expiry), ("sig", signature)]);
        for (name, value) in &query {
            token.extend(["&", name, "="]);
            token.extend(utf8_percent_encode(value, QUERY_ENCODE_SET));
        }
        Ok(token)
    }

    /// Returns a key that is valid from `now` until at least `expiry`, both in milliseconds.
    async fn delegation_key(&self, now: i64, expiry: i64) -> Result<DelegationKey> {
        let mut cached = self.delegation.lock().await;
        if let Some((_, key)) = cached.as_ref().filter(|(until, _)| *until >= expiry) {
            return Ok(key.clone());
        }
        let root = UfsKey::default();
        let until = expiry.saturating_add(KEY_REUSE_MILLIS);
        let document = format!(
            "<?xml version=\"1.0\" encoding=\"utf-8\"?>\
             <KeyInfo><Start>{}</Start><Expiry>{}</Expiry></KeyInfo>",
            format_time(now.saturating_sub(CLOCK_SKEW_MILLIS)),
            format_time(until),
        );
        let mut request = BlobRequest::put(&root, Bytes::from(document).into());
        (request.method, request.is_for_account) = (Method::POST, true);
        request.query = vec![
            ("restype", "service".into()),
            ("comp", "userdelegationkey".into()),
        ];
        let response = self.container.send(request, READ_DEADLINE).await?;
        let body = with_timeout(READ_DEADLINE, read_body(response.into_body())).await;
        let key = body.and_then(|body| {
            let text = String::from_utf8_lossy(&body);
            // The parser's error could quote the key.
            quick_xml::de::from_str::<DelegationKey>(text.trim_start_matches('\u{feff}'))
                .map_err(|_| Fault::InvalidResponse("the delegation key is malformed".to_owned()))
        });
        let key = key.map_err(|fault| self.container.error(&root, fault))?;
        *cached = Some((until, key.clone()));
        Ok(key)
    }
}

#[async_trait]
impl AccessIssuer for SasSigner {
    async fn presign(
        &self,
        source: &Source,
        now: Timestamp,
        valid_for: Duration,
    ) -> Result<PresignedRead> {
        let container = &self.container;
        let key = UfsKey::new(&format!("{}{}", container.prefix, source.key));
        let error = |fault| container.error(&key, fault);
        if source.version.version_id.is_some() {
            let at = container.location(&key);
            return Err(UfsError::Stale { at });
        }
        if source.key.as_str().is_empty() {
            return Err(error(invalid_key("it cannot be used in a SAS")));
        }
        let url = container.url(&key).map_err(error)?;
        let token = self.sign("b", &key, "r", now, valid_for).await?;
        let url = format!("{url}?{token}");
        Ok(PresignedRead { url, valid_for })
    }

    /// Ignores `_user`, because a SAS has no field for a name.
    async fn issue_credential(
        &self,
        _user: &str,
        readonly: bool,
        now: Timestamp,
    ) -> Result<TemporaryCredential> {
        let container = &self.container;
        let directory = UfsKey::new(container.prefix.trim_end_matches('/'));
        let permissions = if readonly { "rl" } else { "rcwdl" };
        let valid_for = CREDENTIAL_LIFETIME;
        let token = if container.prefix.is_empty() || self.shares_container {
            self.sign("c", &UfsKey::default(), permissions, now, valid_for)
                .await?
        } else if container.is_hierarchical {
            let token = self
                .sign("d", &directory, permissions, now, valid_for)
                .await?;
            format!("{token}&sdd={}", directory.as_str().split('/').count())
        } else {
            return Err(UfsError::NotAuthorized {
                at: container.location(&directory),
                kind: ErrorKind::Unsupported,
                what: "a SAS for writers cannot be limited to a prefix without a hierarchical \
                       namespace; mount a whole container, or set the mount option \
                       share_container=true to give writers access to all of it"
                    .to_owned(),
            });
        };
        let secrets = SecretOptions::new([("sas_token".to_owned(), token)].into());
        Ok(TemporaryCredential { secrets, valid_for })
    }
}

/// Formats milliseconds since the Unix epoch. A time that is out of range becomes the epoch.
fn format_time(millis: i64) -> String {
    let time = DateTime::from_timestamp_millis(millis).unwrap_or_default();
    time.format("%Y-%m-%dT%H:%M:%SZ").to_string()
}
