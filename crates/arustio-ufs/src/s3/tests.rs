//! Tests which certificates the client of a bucket trusts.

use std::process::Command;

use arustio_types::UfsKey;

use super::client::Bucket;
use crate::registry::{Environment, OpenRequest};
use crate::testing::tls::{CA_PATH, CA_PEM, SERVER_PEM, tls_endpoint};
use crate::testing::web_server::FakeWebServer;

type Pairs<'a> = &'a [(&'a str, &'a str)];

const MOUNT_KEYS: Pairs = &[("access_key_id", "key"), ("secret_access_key", "secret")];
const OWN_KEYS: Pairs = &[("AWS_ACCESS_KEY_ID", "own"), ("AWS_SECRET_ACCESS_KEY", "s")];

/// Sends a `HEAD` request over TLS to the empty store `server`. Returns the error message.
async fn head_error(
    server: &FakeWebServer,
    options: Pairs<'_>,
    variables: Pairs<'_>,
) -> Option<String> {
    let endpoint = tls_endpoint(server.endpoint()).await;
    let options = options.iter().copied().chain([("endpoint", &*endpoint)]);
    let variables = variables.iter().map(|&(k, v)| (k.to_owned(), v.to_owned()));
    let request = OpenRequest::parse("s3://b", options, Environment::from_vars(variables));
    let head = async { Bucket::open(&request?)?.head(&UfsKey::new("a")).await };
    head.await.err().map(|error| error.to_string())
}

#[tokio::test]
async fn a_private_ca_is_trusted_through_the_environment_the_profile_or_the_mount() {
    let server = FakeWebServer::start().await.unwrap();
    let config = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&config, format!("[default]\nca_bundle = {CA_PATH}")).unwrap();
    let profile = ("AWS_CONFIG_FILE", config.path().to_str().unwrap());
    for variable in [("AWS_CA_BUNDLE", CA_PATH), profile] {
        let variables = [OWN_KEYS, &[variable]].concat();
        assert_eq!(head_error(&server, &[], &variables).await, None);
    }
    for access in [MOUNT_KEYS, &[("anonymous", "true")]] {
        let options = [access, &[("ca_bundle", CA_PEM)]].concat();
        assert_eq!(head_error(&server, &options, &[]).await, None);
    }
    let missing = [("AWS_CA_BUNDLE", "/missing"), profile];
    let message = head_error(&server, MOUNT_KEYS, &missing).await.unwrap();
    assert!(message.contains("correct AWS_CA_BUNDLE"), "{message}");
}

#[tokio::test]
async fn the_ca_of_a_mount_is_not_a_path_and_never_receives_the_clients_credentials() {
    let server = FakeWebServer::start().await.unwrap();
    let bundle = ("ca_bundle", CA_PEM);
    let huge = CA_PEM.repeat(100);
    let cases: [(Pairs, &str); 5] = [
        (&[bundle], "set AWS_CA_BUNDLE on each client"),
        (&[bundle, ("session_token", "t")], "no credentials"),
        (&[("ca_bundle", CA_PATH)], "ca_bundle=@FILE"),
        (&[("ca_bundle", SERVER_PEM)], "private key"),
        (&[("ca_bundle", &huge)], "exceeds 32 KiB"),
    ];
    for (options, expected) in cases {
        let message = head_error(&server, options, OWN_KEYS).await.unwrap();
        assert!(message.contains(expected), "{message}");
    }
    assert_eq!(server.state().requests, []);
}

/// Checks that a TLS connection to a store succeeds only if its certificate is trusted. Trust
/// is configured by an environment variable, so the test reruns itself in a child process with
/// `SSL_CERT_FILE` set.
#[tokio::test]
async fn a_store_behind_tls_needs_a_certificate_that_is_trusted() {
    let server = FakeWebServer::start().await.unwrap();
    let error = head_error(&server, MOUNT_KEYS, &[]).await;
    if std::env::var_os("SSL_CERT_FILE").is_some_and(|file| file == CA_PATH) {
        assert_eq!(error, None);
        return;
    }
    let message = error.unwrap();
    assert!(message.contains("invalid peer certificate"), "{message}");
    let (_, module) = module_path!().split_once("::").unwrap();
    let name = format!("{module}::a_store_behind_tls_needs_a_certificate_that_is_trusted");
    let trusting = Command::new(std::env::current_exe().unwrap())
        .args(["--exact", &name])
        .env("SSL_CERT_FILE", CA_PATH)
        .output()
        .unwrap();
    let stdout = String::from_utf8_lossy(&trusting.stdout);
    assert!(stdout.contains("1 passed"), "{stdout}");
}
