//! Tests of the selection of an AWS identity, with stand-ins for the credential services.

use std::os::unix::fs::symlink;

use object_store::client::{HttpError, HttpRequest, HttpResponse, HttpService};
use parking_lot::Mutex;
use tokio::io::AsyncWriteExt as _;
use tokio::net::TcpListener;
use tokio::time::Instant;

use super::*;
use crate::provider::OpenRequest;
use crate::s3::S3Issuer;
use crate::s3::client::Bucket;

const OUTPUT: &str = r#"{"Version": 1, "AccessKeyId": "PROCESS", "SecretAccessKey": "hush",
    "Expiration": "2999-01-01T00:00:00+00:00"}"#;

/// Opens a store whose AWS configuration is `config`, with `DIR` replaced by the directory.
fn open(config: &str, sts: &str) -> (tempfile::TempDir, Bucket) {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().to_str().unwrap();
    std::fs::write(dir.path().join("output"), OUTPUT).unwrap();
    std::fs::write(dir.path().join("config"), config.replace("DIR", path)).unwrap();
    let vars = [
        ("AWS_CONFIG_FILE", format!("{path}/config")),
        ("AWS_ENDPOINT_URL_STS", sts.to_owned()),
        ("PATH", format!("{path}:/usr/bin:/bin")),
    ];
    let environment = Environment::from_vars(vars.map(|(name, value)| (name.into(), value)));
    let request = OpenRequest::parse("s3://bucket", [], environment).unwrap();
    (dir, Bucket::open(&request).unwrap())
}

#[tokio::test]
async fn credential_process_is_run_once() {
    let config = "[default]\ncredential_process = cat DIR/output && rm DIR/output";
    let (_dir, store) = open(config, "");
    for _ in 0..2 {
        let credentials = store.client.credentials().await.unwrap();
        assert_eq!(credentials.key_id, "PROCESS");
    }
}

#[tokio::test]
async fn a_role_is_assumed_with_the_credentials_of_its_source_profile() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let sts = format!("http://{}", listener.local_addr().unwrap());
    let server = tokio::spawn(async move {
        let (mut stream, _) = listener.accept().await.unwrap();
        let mut request = Vec::new();
        while !request.ends_with(b"ExternalId=x") {
            request.push(stream.read_u8().await.unwrap());
        }
        let response = "HTTP/1.1 200 OK\r\nconnection: close\r\n\r\n<R><AssumeRoleResult>\
            <Credentials><AccessKeyId>ROLE</AccessKeyId><SecretAccessKey>s</SecretAccessKey>\
            <SessionToken>t</SessionToken><Expiration>2999-01-01T00:00:00Z</Expiration>\
            </Credentials></AssumeRoleResult></R>";
        stream.write_all(response.as_bytes()).await.unwrap();
        String::from_utf8(request).unwrap()
    });
    let config = "[default]\nrole_arn = reader\nsource_profile = base\nexternal_id = x\n\
                  [profile base]\ncredential_process = cat DIR/output";
    let (_dir, store) = open(config, &sts);
    let credentials = store.client.credentials().await.unwrap();
    assert_eq!(credentials.key_id, "ROLE");
    let request = server.await.unwrap();
    assert!(request.contains("Credential=PROCESS/") && request.contains("RoleArn=reader"));
}

#[tokio::test]
async fn a_web_identity_is_exchanged_for_a_limited_session_of_the_writer() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let sts = format!("http://{}", listener.local_addr().unwrap());
    let server = tokio::spawn(async move {
        let (mut stream, _) = listener.accept().await.unwrap();
        let mut head = String::new();
        while !head.ends_with("\r\n\r\n") {
            head.push(stream.read_u8().await.unwrap().into());
        }
        let length = head
            .lines()
            .find_map(|it| it.strip_prefix("content-length: "));
        let mut form = vec![0; length.unwrap().parse().unwrap()];
        stream.read_exact(&mut form).await.unwrap();
        let response = "HTTP/1.1 200 OK\r\nconnection: close\r\n\r\n<R>\
            <AssumeRoleWithWebIdentityResult><Credentials><AccessKeyId>WRITER</AccessKeyId>\
            <Expiration>2999-01-01T00:00:00Z</Expiration></Credentials>\
            </AssumeRoleWithWebIdentityResult></R>";
        stream.write_all(response.as_bytes()).await.unwrap();
        String::from_utf8(form).unwrap()
    });
    let token = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&token, "jwt").unwrap();
    let vars = [
        ("AWS_ROLE_ARN", "server"),
        (
            "AWS_WEB_IDENTITY_TOKEN_FILE",
            token.path().to_str().unwrap(),
        ),
        ("AWS_ENDPOINT_URL_STS", &sts),
    ];
    let environment = Environment::from_vars(vars.map(|(name, value)| (name.into(), value.into())));
    // The mount cannot redirect the token.
    let options = [("sts_endpoint", "http://127.0.0.1:1")];
    let mut request = OpenRequest::parse("s3://bucket/team", options, environment).unwrap();
    let allowed = S3Issuer::open(&request).unwrap();
    request.mount_credentials_only = true;
    let not_allowed = S3Issuer::open(&request).unwrap();
    not_allowed.assume_role("ann", false).await.unwrap_err();

    let issued = allowed.assume_role("ann", false).await.unwrap();
    assert_eq!(issued.secrets.reveal()["access_key_id"], "WRITER");
    assert_eq!(issued.valid_for, CREDENTIAL_LIFETIME);
    let form = server.await.unwrap();
    for field in [
        "Token=jwt&",
        "SessionName=ann&",
        "Seconds=900&",
        "bucket%2Fteam%2F*",
    ] {
        assert!(form.contains(field), "{form}");
    }
}

#[tokio::test]
async fn a_missing_profile_does_not_select_the_identity_of_the_machine() {
    // A token file without a role is not a web identity.
    let vars = [
        ("AWS_PROFILE", "typo"),
        ("AWS_WEB_IDENTITY_TOKEN_FILE", "/f"),
    ];
    let environment = Environment::from_vars(vars.map(|(name, value)| (name.into(), value.into())));
    let request = OpenRequest::parse("s3://bucket", [], environment).unwrap();
    let store = Bucket::open(&request).unwrap();
    let fault = store.client.credentials().await.unwrap_err();
    assert!(
        fault.describe().contains("typo: it does not exist"),
        "{fault:?}"
    );
}

#[tokio::test]
async fn a_broken_profile_is_reported_without_its_output() {
    for (settings, expected) in [
        ("credential_process = echo hush", "did not print"),
        ("credential_process = cat DIR/output; false", "failed"),
        (
            "credential_process = sed s/2999/1999/ DIR/output",
            "expired",
        ),
        ("role_arn = a\nsource_profile = default", "cycle"),
        ("role_arn = a\nsource_profile = other", "does not exist"),
        ("sso_session = company", "aws sso login"),
        ("login_session = user", "aws sso login"),
        ("credential_process = echo '\"hush\"'", "did not print"),
        (
            "aws_access_key_id = AR0123456789ABCDEF01\naws_secret_access_key = hush",
            "arustio s3 credentials",
        ),
        ("aws_access_key_id = half", "no credentials"),
    ] {
        let (dir, store) = open(&format!("[default]\n{settings}"), "");
        symlink("/bin/false", dir.path().join("aws")).unwrap();
        let message = store.client.credentials().await.unwrap_err().describe();
        assert!(
            message.contains(expected) && !message.contains("hush"),
            "{message}"
        );
    }
}

/// Imitates all credential services, and records the requests. The key ID that it returns is
/// the host of the request. The hosts `silent`, `busy`, `denied` and `garbled` fail.
#[derive(Debug, Clone, Default)]
struct Services(Arc<Mutex<Vec<String>>>);

#[async_trait::async_trait]
impl HttpService for Services {
    async fn call(&self, request: HttpRequest) -> Result<HttpResponse, HttpError> {
        self.0.lock().push(format!("{:?}", request.headers()));
        let host = request.uri().host().unwrap();
        let expiry = "2999-01-01T00:00:00Z";
        let body = match request.uri().path() {
            _ if host == "garbled" => "a\nb".to_owned(),
            "/latest/api/token" | "/latest/meta-data/iam/security-credentials/" => "x".to_owned(),
            "/" => format!(
                "<R><AssumeRoleWithWebIdentityResult><Credentials><AccessKeyId>{host}</AccessKeyId>\
                 <Expiration>{expiry}</Expiration></Credentials></AssumeRoleWithWebIdentityResult></R>"
            ),
            "/federation/credentials" => format!(
                r#"{{"roleCredentials": {{"accessKeyId": "{host}", "secretAccessKey": "s",
                "sessionToken": "t", "expiration": 32000000000000}}}}"#
            ),
            _ => format!(
                r#"{{"Code": "Success", "AccessKeyId": "{host}", "SecretAccessKey": "s",
                "Token": "t", "Expiration": "{expiry}"}}"#
            ),
        };
        let (status, body) = match host {
            "silent" => std::future::pending().await,
            "busy" => (429, String::new()),
            "denied" => (403, String::new()),
            _ => (200, body),
        };
        Ok(http::Response::builder()
            .status(status)
            .body(body.into())
            .unwrap())
    }
}

/// Returns the key ID that a process gets with `variables`, which lack their prefix `AWS_`, and the
/// headers of its requests.
async fn key_id(variables: &str) -> (Result<String, Fault>, Vec<String>) {
    let home = tempfile::tempdir().unwrap();
    let path = home.path().to_str().unwrap();
    let config = "[profile keys]\naws_access_key_id = PROFILE\naws_secret_access_key = s\n\
                  [profile web]\nrole_arn = r\nweb_identity_token_file = DIR/token\n\
                  [profile sso]\nsso_session = abc\nsso_account_id = 1\nsso_role_name = r\n\
                  [sso-session abc]\nsso_region = eu-west-1\nsso_start_url = https://start\n";
    std::fs::create_dir_all(home.path().join(".aws/sso/cache")).unwrap();
    for (name, text) in [
        (".aws/config", config),
        ("token", "from-file\n"),
        // The name is the SHA-1 of the session's name.
        (
            ".aws/sso/cache/a9993e364706816aba3e25717850c26c9cd0d89d.json",
            r#"{"accessToken": "t", "expiresAt": "2999-01-01T00:00:00Z"}"#,
        ),
    ] {
        std::fs::write(home.path().join(name), text.replace("DIR", path)).unwrap();
    }
    let pairs = variables.split(' ').filter_map(|pair| pair.split_once('='));
    let pairs = pairs.map(|(name, value)| (format!("AWS_{name}"), value.replace("DIR", path)));
    let environment = Environment::from_vars(pairs.chain([("HOME".into(), path.into())]));
    let services = Services::default();
    let cache = AwsIdentity::cache(&environment, HttpClient::new(services.clone()), "us-west-2");
    let id = cache.get().await.map(|keys| keys.key_id.clone());
    (id, services.0.lock().clone())
}

const WEB: &str = "ROLE_ARN=r WEB_IDENTITY_TOKEN_FILE=DIR/token";
const CONTAINER: &str = "CONTAINER_CREDENTIALS_FULL_URI=http://container/keys";

#[tokio::test]
async fn the_first_configured_source_is_the_only_one_that_is_called() {
    let issued = "ACCESS_KEY_ID=AR0123456789ABCDEF01 SECRET_ACCESS_KEY=s";
    for (variables, expected, request_count) in [
        (["", ""], "169.254.169.254", 3),
        (
            ["EC2_METADATA_SERVICE_ENDPOINT=http://imds/", ""],
            "imds",
            3,
        ),
        (
            [CONTAINER, "CONTAINER_AUTHORIZATION_TOKEN=t"],
            "container",
            1,
        ),
        (
            [CONTAINER, "CONTAINER_CREDENTIALS_RELATIVE_URI=/k"],
            "169.254.170.2",
            1,
        ),
        ([CONTAINER, "PROFILE=keys"], "PROFILE", 0),
        (
            [CONTAINER, "PROFILE=sso"],
            "portal.sso.eu-west-1.amazonaws.com",
            1,
        ),
        ([CONTAINER, "PROFILE=web"], "sts.us-west-2.amazonaws.com", 1),
        ([WEB, "PROFILE=keys"], "sts.us-west-2.amazonaws.com", 1),
        (
            [WEB, "REGION=cn-north-1"],
            "sts.cn-north-1.amazonaws.com.cn",
            1,
        ),
        (
            [WEB, "USE_FIPS_ENDPOINT=true"],
            "sts-fips.us-west-2.amazonaws.com",
            1,
        ),
        ([WEB, "ENDPOINT_URL_STS=http://minio:9000"], "minio", 1),
        ([WEB, "ACCESS_KEY_ID=ENV SECRET_ACCESS_KEY=s"], "ENV", 0),
        ([issued, "PROFILE=keys"], "PROFILE", 0),
    ] {
        let (id, requests) = key_id(&variables.join(" ")).await;
        assert_eq!(id.as_deref(), Ok(expected), "{variables:?}");
        assert_eq!(requests.len(), request_count, "{variables:?}");
    }
}

#[tokio::test]
async fn the_container_token_comes_from_its_file_or_its_variable() {
    for (file, expected) in [("", "from-variable"), ("DIR/token", "from-file")] {
        let token = "CONTAINER_AUTHORIZATION_TOKEN";
        let variables = format!("{CONTAINER} {token}=from-variable {token}_FILE={file}");
        let (_, requests) = key_id(&variables).await;
        assert!(requests[0].contains(expected), "{requests:?}");
    }
}

#[tokio::test]
async fn a_source_that_fails_does_not_select_the_identity_of_the_machine() {
    for (variables, expected, request_count) in [
        ("EC2_METADATA_DISABLED=true", "no credentials found", 0),
        (
            "EC2_METADATA_SERVICE_ENDPOINT=http://garbled",
            "metadata service",
            1,
        ),
        ("ACCESS_KEY_ID=half", "secret is not set", 0),
        ("WEB_IDENTITY_TOKEN_FILE=DIR/token", "AWS_ROLE_ARN", 0),
        ("ROLE_ARN=r WEB_IDENTITY_TOKEN_FILE=/missing", "/missing", 0),
        (
            "PROFILE=web ENDPOINT_URL_STS=http://denied",
            "trust policy",
            1,
        ),
        ("PROFILE=web ENDPOINT_URL_STS=http://busy", "429", 1),
        ("CONTAINER_CREDENTIALS_FULL_URI=http://denied/k", "403", 1),
        ("CONTAINER_CREDENTIALS_FULL_URI=http://busy/k", "429", 1),
    ] {
        let (id, requests) = key_id(variables).await;
        let fault = id.unwrap_err();
        assert!(fault.describe().contains(expected), "{fault:?}");
        let is_transient = matches!(fault, Fault::CredentialsUnavailable(_));
        assert_eq!(is_transient, variables.contains("busy"), "{fault:?}");
        assert_eq!(requests.len(), request_count, "{variables}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_silent_metadata_service_means_that_there_are_no_credentials() {
    let started = Instant::now();
    let (id, requests) = key_id("EC2_METADATA_SERVICE_ENDPOINT=http://silent").await;
    assert!(matches!(id, Err(Fault::NoCredentials(what)) if what.contains("hop limit")));
    assert!(started.elapsed() < Duration::from_secs(10));
    assert_eq!(requests.len(), 1);
}
