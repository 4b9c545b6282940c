//! `AssumeRoleWithWebIdentity` of the AWS Security Token Service (STS), with which an S3 client
//! exchanges an OIDC token for a temporary key.
//!
//! The request is not signed, so s3s never sees it. Its connection stays anonymous and is closed
//! after the response.

use std::time::Duration;

use arustio_client::{ErrorKind, FsError, IssuedS3Key};
use bytes::Bytes;
use http::header::{CONNECTION, CONTENT_TYPE};
use http::request::Parts;
use http::{HeaderValue, Method, Response, StatusCode};
use s3s::dto::TimestampFormat;
use s3s::xml::{SerResult, Serializer};
use s3s::{S3Error, S3ErrorCode, S3Result, s3_error};
use tokio::time::timeout;

use crate::account::Accounts;
use crate::incoming::IncomingBody;
use crate::object::timestamp;
use crate::response::{Body, Content, Recorder};
use crate::screen::{Query, header, parse_query};

const ACTION: &str = "AssumeRoleWithWebIdentity";
const NAMESPACE: &str = "https://sts.amazonaws.com/doc/2011-06-15/";
/// The maximum size of the parameters. It fits the largest JWT that a metadata server accepts.
const MAX_FORM_BYTES: usize = 56 << 10;
/// How long the whole body may take to arrive.
const FORM_TIMEOUT: Duration = Duration::from_secs(30);
/// The lifetime of a key if the request specifies none, as at AWS.
const DEFAULT_LIFETIME_SECS: u64 = 3_600;
/// The SDKs require a session token, but the cluster finds a key by its ID.
const SESSION_TOKEN: &str = "arustio-temporary-key";

/// Returns whether a request is for STS. Its parameters are in a form or in the query.
pub(crate) fn is_request(request: &Parts) -> bool {
    if request.uri.path() != "/" {
        return false;
    }
    let query = request.uri.query().unwrap_or_default();
    let is_form = header(&request.headers, "content-type")
        .is_some_and(|value| value.starts_with("application/x-www-form-urlencoded"));
    (request.method == Method::POST && query.is_empty() && is_form)
        || query.split('&').any(|pair| pair.starts_with("Action="))
}

/// Processes an STS request, and returns its result or an error document.
pub(crate) async fn respond(
    accounts: &dyn Accounts,
    request: &Parts,
    mut recorder: Recorder,
) -> Response<Body> {
    recorder.record.operation = ACTION;
    recorder.record.is_mutation = false;
    let result = exchange(accounts, request, &recorder.exchange.body).await;
    let mut document = Vec::new();
    let mut status = StatusCode::OK;
    let written = match result {
        Ok(key) => {
            recorder.record.status = status.as_u16();
            recorder.record.user = Some(key.info.user.clone());
            recorder.record.key_id = Some(key.info.id.clone());
            write_key(&mut document, &key, &recorder.request_id)
        }
        Err(error) => {
            status = error.status_code().unwrap_or(StatusCode::BAD_REQUEST);
            recorder.fail(status.as_u16(), error.code().as_str(), error.message());
            write_error(&mut document, &error, status, &recorder.request_id)
        }
    };
    written.expect("text and a clamped time can be written to memory");
    let mut response = Response::new(Body {
        content: Content::Complete(Bytes::from(document)),
        recorder: Some(recorder),
    });
    *response.status_mut() = status;
    let headers = response.headers_mut();
    headers.insert(CONTENT_TYPE, HeaderValue::from_static("text/xml"));
    headers.insert(CONNECTION, HeaderValue::from_static("close"));
    response
}

async fn exchange(
    accounts: &dyn Accounts,
    request: &Parts,
    body: &IncomingBody,
) -> S3Result<IssuedS3Key> {
    let form = timeout(FORM_TIMEOUT, read_form(request, body)).await;
    let form = form.map_err(|_| s3_error!(RequestTimeout, "the body did not arrive in time"))??;
    if form.get("Action").is_none_or(|action| action != ACTION) {
        let message = format!("the only STS action that Arustio implements is {ACTION}");
        return Err(sts_error("InvalidAction", &message));
    }
    // A caller that sends a policy must not get a key that allows more.
    if (form.iter()).any(|(name, value)| name.starts_with("Policy") && !value.is_empty()) {
        return Err(invalid(
            "a key has all grants of its user; remove the session policy",
        ));
    }
    let seconds = form.get("DurationSeconds");
    let seconds = seconds.map_or(Ok(DEFAULT_LIFETIME_SECS), |text| text.parse());
    let seconds = seconds.map_err(|_| invalid("DurationSeconds must be a positive integer"))?;
    let token = form.get("WebIdentityToken");
    let token = token.ok_or_else(|| invalid("the parameter WebIdentityToken is missing"))?;
    // The SDKs send a token file with its trailing newline.
    let token = token.trim().to_owned().into();
    // A form with many parameters takes far more memory than its text, and the exchange can wait.
    drop(form);
    let key = accounts.exchange_token(token, Duration::from_secs(seconds));
    key.await.map_err(|error| exchange_error(&error))
}

/// Returns the parameters of the query and the body.
async fn read_form(request: &Parts, body: &IncomingBody) -> S3Result<Query> {
    let mut text = format!("{}&", request.uri.query().unwrap_or_default()).into_bytes();
    while text.len() <= MAX_FORM_BYTES {
        let Some(bytes) = body.next().await? else {
            let text = str::from_utf8(&text).map_err(|_| invalid("the body is not valid UTF-8"))?;
            return parse_query(text);
        };
        text.extend_from_slice(&bytes);
    }
    Err(invalid(&format!(
        "the parameters are larger than {MAX_FORM_BYTES} bytes"
    )))
}

fn exchange_error(error: &FsError) -> S3Error {
    match error.kind() {
        ErrorKind::InvalidArgument => sts_error("InvalidIdentityToken", &error.to_string()),
        ErrorKind::NotFound => s3_error!(AccessDenied, "{error}"),
        ErrorKind::NoSpace => s3_error!(ServiceUnavailable, "{error}"),
        _ => {
            // The caller may be any peer, so it does not get the details.
            tracing::debug!(%error, "cannot exchange an OIDC token");
            s3_error!(
                ServiceUnavailable,
                "the cluster or the token's issuer is unreachable; retry later"
            )
        }
    }
}

fn invalid(message: &str) -> S3Error {
    sts_error("ValidationError", message)
}

fn sts_error(code: &'static str, message: &str) -> S3Error {
    let mut error = S3Error::with_message(S3ErrorCode::Custom(code.into()), message.to_owned());
    error.set_status_code(StatusCode::BAD_REQUEST);
    error
}

fn write_key(document: &mut Vec<u8>, key: &IssuedS3Key, request_id: &str) -> SerResult {
    let user = key.info.user.as_str();
    let expires = timestamp(key.info.expires.unwrap_or_default());
    Serializer::new(document).element_with_ns(&format!("{ACTION}Response"), NAMESPACE, |xml| {
        xml.element(&format!("{ACTION}Result"), |xml| {
            xml.content("SubjectFromWebIdentityToken", user)?;
            xml.element("AssumedRoleUser", |xml| {
                // The SDKs parse an account ID from this.
                let arn = format!("arn:aws:sts::000000000000:assumed-role/arustio/{user}");
                xml.content("Arn", &arn)?;
                xml.content("AssumedRoleId", user)
            })?;
            xml.element("Credentials", |xml| {
                xml.content("AccessKeyId", &key.info.id)?;
                xml.content("SecretAccessKey", key.secret.reveal())?;
                xml.content("SessionToken", SESSION_TOKEN)?;
                xml.timestamp("Expiration", &expires, TimestampFormat::DateTime)
            })
        })?;
        xml.element("ResponseMetadata", |xml| {
            xml.content("RequestId", request_id)
        })
    })
}

fn write_error(
    document: &mut Vec<u8>,
    error: &S3Error,
    status: StatusCode,
    request_id: &str,
) -> SerResult {
    let fault = if status.is_server_error() {
        "Receiver"
    } else {
        "Sender"
    };
    // Messages can quote the request, and XML cannot represent control characters.
    let message = error.message().unwrap_or_default();
    let message = message.replace(char::is_control, "?");
    Serializer::new(document).element_with_ns("ErrorResponse", NAMESPACE, |xml| {
        xml.element("Error", |xml| {
            xml.content("Type", fault)?;
            xml.content("Code", error.code().as_str())?;
            xml.content("Message", &message)
        })?;
        xml.content("RequestId", request_id)
    })
}
