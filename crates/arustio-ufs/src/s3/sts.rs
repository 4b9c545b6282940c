//! Decodes the responses of a Security Token Service (STS).

use arustio_types::Timestamp;
use arustio_types::meta::credential::SecretOptions;
use serde::Deserialize;

use super::xml::{ErrorBody, parse_listing_time};
use crate::http::fault::{ErrorResponse, Fault, sanitize_message};
use crate::presign::{CREDENTIAL_LIFETIME, TemporaryCredential};

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct AssumeRoleResponse {
    assume_role_result: AssumeRoleResult,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct AssumeRoleResult {
    credentials: AssumedCredentials,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct AssumedCredentials {
    access_key_id: String,
    secret_access_key: String,
    session_token: String,
    expiration: String,
}

/// An error document of STS. Unlike one of S3, it wraps the `<Error>` element.
#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct StsErrorResponse {
    error: ErrorBody,
}

/// Parses a 4xx response of STS, or of a store that has none.
pub(super) fn parse_sts_error(status: u16, body: &[u8]) -> Fault {
    let text = String::from_utf8_lossy(body);
    let error = match quick_xml::de::from_str::<StsErrorResponse>(&text) {
        Ok(StsErrorResponse { error }) => error,
        Err(_) => ErrorBody::parse(body).unwrap_or_default(),
    };
    Fault::Rejected(ErrorResponse {
        status,
        code: sanitize_message(&error.code),
        message: sanitize_message(&error.message),
        ..ErrorResponse::default()
    })
}

/// Parses a successful response. `date` is the time of the response on the store's clock, so the
/// lifetime does not depend on this machine's clock.
pub(super) fn parse_credential(
    body: &[u8],
    date: Option<Timestamp>,
) -> Result<TemporaryCredential, Fault> {
    // The parser's errors can quote the document, which contains secrets.
    let parsed = quick_xml::de::from_str::<AssumeRoleResponse>(&String::from_utf8_lossy(body));
    let invalid = |_| Fault::InvalidResponse("the response has no credential".to_owned());
    let assumed = parsed.map_err(invalid)?.assume_role_result.credentials;
    let expiration = parse_listing_time(&assumed.expiration).ok();
    let granted = expiration.zip(date).map(|(end, date)| end.since(date));
    Ok(TemporaryCredential {
        secrets: session_secrets(
            assumed.access_key_id,
            assumed.secret_access_key,
            assumed.session_token,
        ),
        valid_for: granted.map_or(CREDENTIAL_LIFETIME, |time| time.min(CREDENTIAL_LIFETIME)),
    })
}

/// Returns the secret options that hold the keys of a session.
pub(super) fn session_secrets(id: String, key: String, token: String) -> SecretOptions {
    let secrets = [
        ("access_key_id".to_owned(), id),
        ("secret_access_key".to_owned(), key),
        ("session_token".to_owned(), token),
    ];
    SecretOptions::new(secrets.into())
}

/// Fuzzes the decoders of STS responses.
///
/// # Panics
/// Panics if a credential is valid for longer than was requested, or if an error's description
/// contains a control character.
#[cfg(any(test, feature = "testing"))]
pub fn fuzz_sts_response(body: &[u8]) {
    if let Ok(credential) = parse_credential(body, Some(Timestamp::default())) {
        assert!(credential.valid_for <= CREDENTIAL_LIFETIME);
    }
    let description = parse_sts_error(400, body).describe();
    assert!(!description.contains(char::is_control));
}

/// Returns whether a retry of the STS request that failed with `fault` would fail too.
pub(super) fn is_permanent(fault: &Fault) -> bool {
    // While MinIO is starting, it reports this as an invalid parameter.
    let is_starting = fault.describe().contains("Server not initialized");
    !is_starting
        && matches!(fault, Fault::Rejected(response)
            if !matches!(response.status, 429 | 500 | 502..) && !response.code.contains("Throttl"))
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn a_store_that_is_starting_does_not_deny_a_credential() {
        let is_denial = |message: &str| {
            let body = format!(
                "<ErrorResponse><Error><Code>InvalidParameterValue</Code>\
                 <Message>{message}</Message></Error></ErrorResponse>"
            );
            is_permanent(&parse_sts_error(400, body.as_bytes()))
        };
        assert!(!is_denial("Server not initialized, please try again"));
        assert!(is_denial("Invalid session policy"));
    }

    #[test]
    fn mutated_sts_responses_cause_no_panic() {
        let credential = "<AssumeRoleResponse><AssumeRoleResult><Credentials>\
            <AccessKeyId>a</AccessKeyId><SecretAccessKey>s</SecretAccessKey>\
            <SessionToken>t</SessionToken><Expiration>1970-01-01T00:10:00Z</Expiration>\
            </Credentials></AssumeRoleResult></AssumeRoleResponse>";
        let parsed = parse_credential(credential.as_bytes(), Some(Timestamp::default()));
        assert_eq!(parsed.unwrap().valid_for, Duration::from_secs(600));
        let error = "<R><Error><Code>Denied</Code><Message>text</Message></Error></R>";
        for seed in [credential.as_bytes(), error.as_bytes()] {
            for at in 0..seed.len() {
                fuzz_sts_response(&seed[..at]);
                for byte in *b"<>&/9\x1b\xff" {
                    fuzz_sts_response(&[&seed[..at], &[byte], &seed[at + 1..]].concat());
                }
            }
        }
    }

    #[test]
    fn a_store_without_sts_is_not_an_outage() {
        let found = [400, 501, 429, 503].map(|status| is_permanent(&parse_sts_error(status, b"")));
        assert_eq!(found, [true, true, false, false]);
    }
}
