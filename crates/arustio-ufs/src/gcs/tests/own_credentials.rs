//! Tests of application default credentials, with scripted responses in place of Google's hosts.

use std::collections::VecDeque;
use std::path::Path;

use object_store::client::{
    HttpClient, HttpError, HttpRequest, HttpResponse, HttpResponseBody, HttpService,
};
use serde_json::Value;

use super::*;
use crate::gcs::credentials::{Credentials, GOOGLE_ENDPOINT};
use crate::http::fault::{ErrorResponse, Fault};

const FIRST: (u16, &str) = (200, r#"{"access_token":"first","expires_in":3600}"#);
const SECOND: (u16, &str) = (200, r#"{"access_token":"second","expires_in":3600}"#);
const IMPERSONATED: (u16, &str) = (
    200,
    r#"{"accessToken":"robot","expireTime":"2999-01-01T00:00:00Z"}"#,
);
const DOWNSCOPED: (u16, &str) = (
    200,
    r#"{"access_token":"limited","token_type":"Bearer","expires_in":600,
        "issued_token_type":"urn:ietf:params:oauth:token-type:access_token"}"#,
);
const IMPERSONATION_URL: &str =
    "https://iam.example/accounts/robot@p.gserviceaccount.com:generateAccessToken";

#[derive(Debug)]
struct Script(Mutex<VecDeque<(u16, &'static str)>>, RequestLog);

#[async_trait]
impl HttpService for Script {
    async fn call(&self, request: HttpRequest) -> Result<HttpResponse, HttpError> {
        let body = request.body().as_bytes().cloned().unwrap_or_default();
        let url = request.uri();
        let mut headers = request.headers().clone();
        headers.values_mut().for_each(|it| it.set_sensitive(false));
        let body = String::from_utf8_lossy(&body);
        self.1.lock().push(format!("{url} {headers:?} {body}"));
        let (status, body) = self.0.lock().pop_front().unwrap();
        if status == 0 {
            return std::future::pending().await;
        }
        let response = http::Response::builder().status(status);
        Ok(response
            .body(HttpResponseBody::from(body.to_owned()))
            .unwrap())
    }
}

/// Returns the credentials of a user whose home directory is `home`, and who has logged in with
/// `file` unless that is null.
fn credentials(
    home: &Path,
    file: &Value,
    responses: &[(u16, &'static str)],
) -> (Credentials, RequestLog) {
    if !file.is_null() {
        let directory = home.join(".config/gcloud");
        std::fs::create_dir_all(&directory).unwrap();
        let path = directory.join("application_default_credentials.json");
        std::fs::write(path, file.to_string()).unwrap();
    }
    let mut request = request(&[]);
    request.environment = Environment::from_vars([("HOME".into(), home.display().to_string())]);
    let log = RequestLog::default();
    let script = Script(Mutex::new(responses.to_vec().into()), Arc::clone(&log));
    let http = HttpClient::new(script);
    (Credentials::new(&request, GOOGLE_ENDPOINT, http), log)
}

fn external_account(source: &Value) -> Value {
    json!({
        "type": "external_account",
        "audience": "//iam/pool",
        "subject_token_type": "jwt",
        "token_url": "https://sts.example/token",
        "credential_source": source,
    })
}

#[track_caller]
fn assert_sent(log: &RequestLog, index: usize, fragments: &[&str]) {
    let sent = &log.lock()[index];
    assert!(fragments.iter().all(|text| sent.contains(text)), "{sent}");
}

#[tokio::test]
async fn the_metadata_server_is_used_without_a_file() {
    let home = tempfile::tempdir().unwrap();
    let (credentials, log) = credentials(home.path(), &Value::Null, &[(503, ""), FIRST]);
    let fault = credentials.authorization().await.unwrap_err();
    assert!(
        matches!(fault, Fault::CredentialsUnavailable(_)),
        "{fault:?}"
    );
    for _ in 0..2 {
        assert_eq!(credentials.authorization().await.unwrap(), "Bearer first");
    }
    let url = "http://metadata.google.internal/computeMetadata/v1/instance/service-accounts/";
    assert_sent(&log, 1, &[url, r#""metadata-flavor": "Google""#]);
}

#[tokio::test]
async fn a_rotated_subject_token_is_exchanged_before_the_access_token_expires() {
    let home = tempfile::tempdir().unwrap();
    let token = home.path().join("token");
    let mut file = external_account(&json!({ "file": token }));
    file["audience"] = "//iam.googleapis.com/locations/global/workforcePools/a/providers/b".into();
    file["workforce_pool_user_project"] = "p".into();
    let (credentials, log) = credentials(home.path(), &file, &[FIRST, SECOND]);
    std::fs::write(&token, "old\n").unwrap();
    assert_eq!(credentials.authorization().await.unwrap(), "Bearer first");
    std::fs::write(&token, "new&").unwrap();
    assert_eq!(credentials.authorization().await.unwrap(), "Bearer first");
    tokio::time::pause();
    tokio::time::advance(Duration::from_secs(3500)).await;
    assert_eq!(credentials.authorization().await.unwrap(), "Bearer second");
    assert!(log.lock()[0].contains("&subject_token=old&"));
    let sent = [
        "https://sts.example/token ",
        "audience=%2F%2Fiam.googleapis.com%2Flocations",
        "token=new%26",
        "&options=%7B%22userProject",
    ];
    assert_sent(&log, 1, &sent);
    assert_eq!(log.lock()[1].matches("options=").count(), 1);
    let fault = credentials
        .sign_read("a", "7", None, DEADLINE)
        .await
        .unwrap_err();
    assert!(fault.describe().contains("cannot sign URLs"), "{fault:?}");
}

#[tokio::test]
async fn a_subject_token_from_a_url_impersonates_an_account_that_signs_urls() {
    let home = tempfile::tempdir().unwrap();
    let mut file = external_account(&json!({
        "url": "http://issuer.example/token",
        "headers": { "Metadata": "True" },
        "format": { "type": "json", "subject_token_field_name": "value" },
    }));
    file["service_account_impersonation_url"] = IMPERSONATION_URL.into();
    let subject = r#"{"value":"oidc"}"#;
    let signed = r#"{"signedBlob":"q80="}"#;
    let responses = [(200, subject), FIRST, IMPERSONATED, (200, signed)];
    let (credentials, log) = credentials(home.path(), &file, &responses);
    assert_eq!(credentials.authorization().await.unwrap(), "Bearer robot");
    let url = credentials
        .sign_read("a", "7", None, DEADLINE)
        .await
        .unwrap();
    assert!(url.contains("X-Goog-Signature=abcd"), "{url}");
    assert_sent(
        &log,
        0,
        &["http://issuer.example/token ", r#""metadata": "True""#],
    );
    assert_sent(&log, 1, &["subject_token=oidc"]);
    assert_sent(
        &log,
        2,
        &[IMPERSONATION_URL, "Bearer first", "cloud-platform"],
    );
    assert_sent(&log, 3, &["/robot@p.gserviceaccount.com:signBlob"]);
}

#[tokio::test]
async fn a_user_or_a_key_impersonates_a_service_account() {
    let home = tempfile::tempdir().unwrap();
    let user = json!({
        "type": "authorized_user",
        "client_id": "id",
        "client_secret": "secret",
        "refresh_token": "refresh",
    });
    let key = serde_json::from_str(&key_with_urls("")).unwrap();
    for (source, responses, bearer) in [
        (user, &[FIRST, IMPERSONATED][..], "Bearer first"),
        (key, &[IMPERSONATED], "Bearer ey"),
    ] {
        let file = json!({
            "type": "impersonated_service_account",
            "service_account_impersonation_url": IMPERSONATION_URL,
            "delegates": ["projects/-/serviceAccounts/7"],
            "source_credentials": source,
        });
        let (credentials, log) = credentials(home.path(), &file, responses);
        assert_eq!(credentials.authorization().await.unwrap(), "Bearer robot");
        assert_sent(
            &log,
            responses.len() - 1,
            &[bearer, r#"["projects/-/serviceAccounts/7"]"#],
        );
    }
}

#[tokio::test]
async fn unusable_files_and_rejected_tokens_name_the_cause() {
    let home = tempfile::tempdir().unwrap();
    let rejected = (400, r#"{"error_description":"wrong audience"}"#);
    let url = "http://issuer.example/?key=hunter2";
    for (source, expected) in [
        (
            json!({ "executable": { "command": "true" } }),
            "`executable` is not supported",
        ),
        (
            json!({ "environment_id": "aws1", "url": url }),
            "`environment_id` is not supported",
        ),
        (
            json!({ "file": "/nonexistent/token" }),
            "/nonexistent/token",
        ),
        (
            json!({ "url": url }),
            "token exchange failed: 400 Bad Request wrong audience",
        ),
        (json!("hunter2"), "failed to parse"),
    ] {
        let file = external_account(&source);
        let (credentials, _) = credentials(home.path(), &file, &[(200, "hunter2"), rejected]);
        let message = credentials.authorization().await.unwrap_err().describe();
        assert!(message.contains(expected), "{message}");
        assert!(!message.contains("hunter2"), "{message}");
    }
}

#[tokio::test]
async fn a_mount_cannot_supply_an_external_account() {
    let (third_host, requests) = server(&[FIRST]).await;
    let file = external_account(&json!({ "url": third_host })).to_string();
    let error = head(&request(&[("service_account_key", &file)])).await;
    let message = error.unwrap_err().to_string();
    assert!(
        message.contains("service_account_key is not valid"),
        "{message}"
    );
    assert!(requests.lock().is_empty());
}

#[tokio::test(start_paused = true)]
async fn a_silent_metadata_server_means_that_there_are_no_credentials() {
    let home = tempfile::tempdir().unwrap();
    let (credentials, _) = credentials(home.path(), &Value::Null, &[(0, "")]);
    let signed = credentials.sign_read("a", "7", None, DEADLINE);
    let signed = tokio::time::timeout(Duration::from_secs(10), signed).await;
    assert!(matches!(signed, Ok(Err(Fault::NoCredentials(_)))));
}

#[tokio::test(start_paused = true)]
async fn a_token_that_the_store_rejects_is_replaced_once() {
    let home = tempfile::tempdir().unwrap();
    let (credentials, _) = credentials(home.path(), &Value::Null, &[FIRST, SECOND]);
    let rejected = Fault::Rejected(ErrorResponse {
        status: 401,
        ..ErrorResponse::default()
    });
    let first = credentials.authorization().await.unwrap();
    let fault = credentials.renew_after(rejected.clone(), &first).await;
    assert!(matches!(fault, Fault::CredentialsUnavailable(_)));
    let second = credentials.authorization().await.unwrap();
    assert_eq!(second, "Bearer second");
    assert_eq!(
        credentials.renew_after(rejected.clone(), &second).await,
        rejected
    );
}

#[tokio::test]
async fn a_token_with_a_huge_lifetime_causes_no_panic() {
    let home = tempfile::tempdir().unwrap();
    let token = r#"{"access_token":"t","expires_in":9999999999999999}"#;
    for body in [token, r#"["t",9999999999999999]"#] {
        let (credentials, _) = credentials(home.path(), &Value::Null, &[(200, body)]);
        let message = credentials.authorization().await.unwrap_err().describe();
        assert!(message.contains("malformed"), "{message}");
    }
}

#[tokio::test]
async fn a_writer_gets_and_sends_a_downscoped_token() {
    let mut key: Value = serde_json::from_str(&key_with_urls("http://third.example")).unwrap();
    key["type"] = "service_account".into();
    for (file, source, readonly, role) in [
        (
            Value::Null,
            "http://metadata.google.internal/",
            false,
            "objectUser",
        ),
        (
            key,
            "https://oauth2.googleapis.com/token ",
            true,
            "objectViewer",
        ),
    ] {
        let home = tempfile::tempdir().unwrap();
        let responses = [FIRST, DOWNSCOPED, SECOND, (503, "")];
        let (credentials, log) = credentials(home.path(), &file, &responses);
        let issued = credentials.downscope("data/", readonly).await.unwrap();
        assert!((1..=600).contains(&issued.valid_for.as_secs()));
        assert_sent(&log, 0, &[source]);
        let resource = "buckets%2Fbucket%2Fobjects%2Fdata%2F";
        assert_sent(
            &log,
            1,
            &[
                "https://sts.googleapis.com/",
                "token=first&",
                role,
                resource,
            ],
        );
        let outage = credentials.downscope("data/", readonly).await.unwrap_err();
        assert!(
            matches!(outage, Fault::CredentialsUnavailable(_)),
            "{outage:?}"
        );

        let (endpoint, requests) = server(&[(200, OBJECT)]).await;
        let mut writer = request(&[("endpoint", &endpoint)]);
        writer.options.secret = issued.secrets;
        head(&writer).await.unwrap();
        assert_sent(&requests, 0, &["authorization: Bearer limited\r"]);
    }
}
