//! Presigns a `GET` with AWS Signature Version 4, as described in "Authenticating Requests: Using
//! Query Parameters" in the Amazon S3 API reference.
//!
//! The signer of `object_store` cannot express every key, and reads the system clock. The signature
//! covers `If-Match`, so the URL cannot be used to read another version of the object.

use std::time::Duration;

use arustio_types::{ObjectVersion, Timestamp};
use chrono::DateTime;
use object_store::aws::AwsCredential;
use object_store::client::HttpRequest;
use percent_encoding::utf8_percent_encode;
use ring::{digest, hmac};

use super::settings::S3Settings;
use super::storage::CHECKSUM_MODE_HEADER;
use crate::http::messages::{QUERY_ENCODE_SET, quoted_etag};

const ALGORITHM: &str = "AWS4-HMAC-SHA256";

/// What a presigned `GET` reads.
#[derive(Debug, Clone, Copy)]
pub(super) struct PresignedObject<'a> {
    pub(super) url: &'a str,
    pub(super) version: &'a ObjectVersion,
    /// Whether the request must have the header that requests the object's checksum.
    pub(super) with_checksum: bool,
}

/// Returns whether the signature of the presigned `url` covers the header that requests a checksum.
pub(super) fn requires_checksum_mode(url: &str) -> bool {
    let query = url.split_once('?').map_or("", |(_, query)| query);
    (query.split('&'))
        .any(|it| it.starts_with("X-Amz-SignedHeaders=") && it.ends_with(CHECKSUM_MODE_HEADER))
}

/// Returns the URL of `object` with the query parameters that authorize a `GET` with its ETag
/// in `If-Match`, and with its version ID if it has one. Returns `None` if the URL, the version or
/// the time cannot be used in a request.
pub(super) fn presigned_get(
    settings: &S3Settings,
    credential: &AwsCredential,
    object: PresignedObject<'_>,
    now: Timestamp,
    valid_for: Duration,
) -> Option<String> {
    let version = object.version;
    let etag = quoted_etag(version);
    if !etag.bytes().all(|byte| byte.is_ascii_graphic()) {
        return None;
    }
    // The namespace cannot confirm the ETag of a noncurrent version. A wildcard or a list would let
    // the caller read a version without knowing its ETag.
    if version.version_id.is_some() && etag.contains(['*', ',']) {
        return None;
    }
    let url = reqwest::Url::parse(object.url).ok()?;
    let mut names = "host;if-match".to_owned();
    let mut headers = format!("host:{}\nif-match:{etag}\n", url.authority());
    if object.with_checksum {
        names.extend([";", CHECKSUM_MODE_HEADER]);
        headers.extend([CHECKSUM_MODE_HEADER, ":ENABLED\n"]);
    }
    let now = DateTime::from_timestamp_millis(now.millis())?;
    let time = now.format("%Y%m%dT%H%M%SZ").to_string();
    let day = now.format("%Y%m%d").to_string();
    let scope = format!("{day}/{}/s3/aws4_request", settings.region);
    // The canonical request needs the parameters in byte order.
    let parameters = [
        ("X-Amz-Algorithm", Some(ALGORITHM.to_owned())),
        (
            "X-Amz-Credential",
            Some(format!("{}/{scope}", credential.key_id)),
        ),
        ("X-Amz-Date", Some(time.clone())),
        ("X-Amz-Expires", Some(valid_for.as_secs().to_string())),
        ("X-Amz-Security-Token", credential.token.clone()),
        ("X-Amz-SignedHeaders", Some(names.clone())),
        ("versionId", version.version_id.clone()),
        (
            "x-amz-request-payer",
            settings.request_payer.then(|| "requester".to_owned()),
        ),
    ];
    let pairs = parameters.iter().filter_map(|(name, value)| {
        let value = utf8_percent_encode(value.as_ref()?, QUERY_ENCODE_SET);
        Some(format!("{name}={value}"))
    });
    let query = pairs.collect::<Vec<_>>().join("&");
    let path = url.path();
    let canonical_request = format!("GET\n{path}\n{query}\n{headers}\n{names}\nUNSIGNED-PAYLOAD");
    let signature = signature(credential, &time, &scope, &canonical_request);
    Some(format!("{url}?{query}&X-Amz-Signature={signature}"))
}

/// Changes the signature of `request` to one for a body with a trailer, which `object_store` cannot
/// produce. Its query must be in canonical form. Returns `None` if it is not signed.
pub(super) fn sign_for_trailer(
    request: &mut HttpRequest,
    credential: &AwsCredential,
) -> Option<()> {
    const PAYLOAD: &str = "STREAMING-UNSIGNED-PAYLOAD-TRAILER";
    request
        .headers_mut()
        .insert("x-amz-content-sha256", PAYLOAD.parse().ok()?);
    let url = reqwest::Url::parse(&request.uri().to_string()).ok()?;
    let header = |name: &str| match name {
        "host" => Some(url.authority()),
        _ => request.headers().get(name)?.to_str().ok(),
    };
    let (fields, _) = header("authorization")?.rsplit_once(", Signature=")?;
    let (scope, names) = fields.rsplit_once(", SignedHeaders=")?;
    let scope = scope.strip_prefix(&format!("{ALGORITHM} Credential={}/", credential.key_id))?;
    let lines = names
        .split(';')
        .map(|name| Some(format!("{name}:{}\n", header(name)?)));
    let canonical_request = format!(
        "{}\n{}\n{}\n{}\n{names}\n{PAYLOAD}",
        request.method(),
        request.uri().path(),
        request.uri().query().unwrap_or_default(),
        lines.collect::<Option<String>>()?
    );
    let signature = signature(credential, header("x-amz-date")?, scope, &canonical_request);
    let value = format!("{fields}, Signature={signature}").parse().ok()?;
    request.headers_mut().insert("authorization", value);
    Some(())
}

fn signature(
    credential: &AwsCredential,
    time: &str,
    scope: &str,
    canonical_request: &str,
) -> String {
    let request_hash = hex::encode(digest::digest(
        &digest::SHA256,
        canonical_request.as_bytes(),
    ));
    let string_to_sign = format!("{ALGORITHM}\n{time}\n{scope}\n{request_hash}");
    let mut key = format!("AWS4{}", credential.secret_key).into_bytes();
    for message in scope.split('/').chain([string_to_sign.as_str()]) {
        let tag = hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, &key), message.as_bytes());
        key = tag.as_ref().to_vec();
    }
    hex::encode(key)
}
