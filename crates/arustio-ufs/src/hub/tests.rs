//! Tests of the backend against a fake server.

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use arustio_types::{ObjectVersion, UfsKey};
use futures::TryStreamExt as _;
use tokio::time::Instant;

use super::client::{HubClient, Target, follow, parse_url};
use super::scope::AddressScope;
use crate::error::{KeyLocation, Result, UfsError};
use crate::registry::{Environment, OpenRequest, UfsRegistry};
use crate::testing::tls::{CA_PATH, tls_endpoint};
use crate::testing::web_server::FakeWebServer;
use crate::ufs::{ListPage, UfsDeleteOptions, UfsListOptions, UfsReadOptions, UnderFileSystem};

const TOKEN: &str = "hf_secret";
const MODEL: &str = "hf://org/model";
const FILES: [(&str, &[u8]); 5] = [
    ("a", b"0123456789"),
    ("dir/b", b"b"),
    ("dir/sub/c", b"c"),
    ("empty", b""),
    ("z", b"z"),
];

/// Starts a server that has `FILES` as `MODEL`, and under `/data/` as targets of redirects.
async fn server() -> FakeWebServer {
    let server = FakeWebServer::start().await.unwrap();
    server.commit("org/model", "main", &FILES);
    for (path, content) in FILES {
        server.put(&format!("/data/{path}"), content);
    }
    server
}

fn request(server: &FakeWebServer, uri: &str, variables: &[(&str, &str)]) -> OpenRequest {
    let variables = variables.iter().map(|&(k, v)| (k.to_owned(), v.to_owned()));
    let options = [("endpoint", server.endpoint())];
    OpenRequest::parse(uri, options, Environment::from_vars(variables)).unwrap()
}

fn with_token(server: &FakeWebServer) -> OpenRequest {
    let variables = [("HF_TOKEN", TOKEN), ("HF_ENDPOINT", server.endpoint())];
    request(server, MODEL, &variables)
}

fn open(request: &OpenRequest) -> Arc<dyn UnderFileSystem> {
    UfsRegistry::with_all(0).open(request).unwrap().ufs
}

async fn resolve(request: &OpenRequest) -> Result<Option<String>> {
    UfsRegistry::with_all(0).resolve_commit(request).await
}

async fn read_version(
    ufs: &dyn UnderFileSystem,
    key: &str,
    range: Option<Range<u64>>,
    required: Option<ObjectVersion>,
) -> Result<Vec<u8>> {
    let options = UfsReadOptions {
        range,
        required,
        ..UfsReadOptions::default()
    };
    let body = ufs.read(&UfsKey::new(key), options).await?.body;
    Ok(body.try_collect::<Vec<_>>().await?.concat())
}

async fn read(ufs: &dyn UnderFileSystem, key: &str, range: Option<Range<u64>>) -> Result<Vec<u8>> {
    read_version(ufs, key, range, None).await
}

/// Returns the objects of a listing, followed by its common prefixes.
async fn list(ufs: &dyn UnderFileSystem, options: UfsListOptions) -> Result<Vec<String>> {
    let pages: Vec<ListPage> = ufs.list(options).try_collect().await?;
    let objects = pages.iter().flat_map(|page| &page.entries);
    let prefixes = pages.iter().flat_map(|page| &page.common_prefixes);
    let keys = objects.map(|entry| &entry.key).chain(prefixes);
    Ok(keys.map(ToString::to_string).collect())
}

/// Makes `from` redirect every URL that contains `part`.
fn redirect(from: &FakeWebServer, part: &str, to: impl std::fmt::Display) {
    let response = format!("302\nlocation: {to}");
    from.state().overrides.insert(part.to_owned(), response);
}

#[track_caller]
fn assert_fails<T: std::fmt::Debug>(result: Result<T>, fragments: &[&str]) {
    let message = result.unwrap_err().to_string();
    let is_complete = fragments.iter().all(|part| message.contains(part));
    assert!(is_complete && !message.contains("secret"), "{message}");
}

#[tokio::test]
async fn models_and_data_sets_list_and_read_files_and_reject_changes() {
    let server = server().await;
    server.commit("datasets/org/set", "refs%2Fpr%2F1", &FILES);
    for uri in [MODEL, "hf://datasets/org/set@refs/pr/1"] {
        let ufs = &*open(&request(&server, uri, &[]));
        let all = list(ufs, UfsListOptions::all("")).await.unwrap();
        assert_eq!(all, FILES.map(|(path, _)| path));
        let level = list(ufs, UfsListOptions::level("dir/")).await.unwrap();
        assert_eq!(level, ["dir/b", "dir/sub/"]);
        let resumed = UfsListOptions {
            start_after: Some(UfsKey::new("dir/")),
            limit: Some(1),
            ..UfsListOptions::level("")
        };
        assert_eq!(list(ufs, resumed).await.unwrap(), ["empty"]);

        for (path, content) in FILES {
            let entry = ufs.head(&UfsKey::new(path)).await.unwrap().unwrap();
            assert_eq!(entry.size, content.len() as u64);
            let whole = read_version(ufs, path, None, Some(entry.version)).await;
            assert_eq!(whole.unwrap(), content);
        }
        assert_eq!(read(ufs, "a", Some(2..5)).await.unwrap(), b"234");
        assert_eq!(read(ufs, "a", Some(8..99)).await.unwrap(), b"89");
        for range in [10..11, 3..3] {
            assert_fails(read(ufs, "a", Some(range)).await, &["object of 10 bytes"]);
        }
        let stale = read_version(ufs, "a", None, Some(ObjectVersion::new("old"))).await;
        assert!(matches!(stale, Err(UfsError::Stale { .. })), "{stale:?}");
        assert_eq!(ufs.head(&UfsKey::new("missing")).await.unwrap(), None);
        assert_fails(read(ufs, "missing", None).await, &["no such object"]);

        let options = UfsDeleteOptions::new(None, Duration::from_secs(60));
        let deleted = ufs.delete(&UfsKey::new("a"), options).await;
        assert_fails(deleted, &["writing is not supported"]);
    }
}

#[tokio::test]
async fn missing_repository_and_revision_are_explained() {
    let server = server().await;
    for (uri, cause) in [
        ("hf://org/other", "does not exist or is private"),
        ("hf://org/model@v9", "the revision does not exist"),
        ("hf://gpt2", "expected hf://OWNER/REPO"),
        ("hf://org/model/dir", "expected hf://OWNER/REPO"),
        ("hf://org/..", "expected hf://OWNER/REPO"),
        ("hf://org/model@%2e%2e", "expected hf://OWNER/REPO"),
    ] {
        assert_fails(resolve(&request(&server, uri, &[])).await, &[uri, cause]);
    }
}

#[tokio::test]
async fn gated_repository_needs_a_token() {
    let server = server().await;
    server.state().gate_token = Some(TOKEN.to_owned());
    let anonymous = request(&server, MODEL, &[("HF_ENDPOINT", server.endpoint())]);
    let fragments = [MODEL, "is gated", "set HF_TOKEN"];
    assert_fails(resolve(&anonymous).await, &fragments);
    assert_fails(read(&*open(&anonymous), "z", None).await, &fragments);
    assert!(resolve(&with_token(&server)).await.unwrap().is_some());
    let ufs = open(&with_token(&server));
    assert_eq!(read(&*ufs, "z", None).await.unwrap(), b"z");
    assert!(!format!("{ufs:?}").contains(TOKEN));
}

#[tokio::test]
async fn token_is_not_sent_to_an_endpoint_that_only_the_mount_names_or_for_other_users() {
    let server = server().await;
    let mut for_others = with_token(&server);
    for_others.mount_credentials_only = true;
    for request in [request(&server, MODEL, &[("HF_TOKEN", TOKEN)]), for_others] {
        assert_eq!(read(&*open(&request), "z", None).await.unwrap(), b"z");
    }
    let requests = server.state().requests.clone();
    assert!(requests.iter().all(|(_, token)| token.is_none()));
}

#[tokio::test]
async fn token_does_not_follow_a_redirect_to_another_host_or_back() {
    let hub = server().await;
    let cdn = FakeWebServer::start().await.unwrap();
    redirect(&hub, "/resolve/", "/moved");
    redirect(&hub, "/moved", format!("{}/x?sig=secret", cdn.endpoint()));
    redirect(&cdn, "/x", format!("{}/data/a", hub.endpoint()));
    let ufs = open(&with_token(&hub));
    assert_eq!(read(&*ufs, "a", Some(2..5)).await.unwrap(), b"234");
    assert_eq!(cdn.state().requests, [("/x?sig=secret".to_owned(), None)]);
    let requests = hub.state().requests.clone();
    let expected = [
        ("/moved".to_owned(), Some(format!("Bearer {TOKEN}"))),
        ("/data/a".to_owned(), None),
    ];
    assert!(requests.ends_with(&expected), "{requests:?}");

    redirect(&cdn, "/x", "/x?sig=secret");
    redirect(&hub, "/data/a", "/moved");
    assert_fails(read(&*ufs, "a", None).await, &["redirects in a loop"]);
    drop(cdn);
    assert_fails(read(&*ufs, "a", None).await, &[]);
}

#[test]
fn redirects_to_unsafe_urls_are_rejected() {
    let at = KeyLocation::new(&MODEL.into(), &UfsKey::default());
    let from = parse_url("https://example.com/a").unwrap();
    assert!(follow(&at, &from, "https://cdn.example.com/a?b").is_ok());
    for target in [
        "",
        "http://example.com/?secret",
        "https://169.254.169.254/",
        "https://0xa9fea9fe/",
        "https://user:secret@example.com/",
        "file:///etc/passwd",
    ] {
        assert_fails(follow(&at, &from, target), &["redirects to a URL"]);
    }
}

#[tokio::test]
async fn redirect_from_a_public_or_private_server_cannot_resolve_to_loopback() {
    let server = server().await;
    let at = KeyLocation::new(&MODEL.into(), &UfsKey::default());
    let url = parse_url(&server.endpoint().replace("127.0.0.1", "localhost")).unwrap();
    let client = HubClient::new(at.clone(), &url, None, &Environment::default()).unwrap();
    let send = |max_scope| {
        let target = Target {
            url: url.clone(),
            max_scope,
            is_home: false,
        };
        client.send_to(&at, target, None)
    };
    send(AddressScope::Loopback).await.unwrap();
    for scope in [AddressScope::Public, AddressScope::Private] {
        assert_fails(send(scope).await, &[MODEL, "more private"]);
    }
    assert_eq!(server.state().requests.len(), 1);
}

/// The proxy is configured by environment variables, so the test reruns itself in a child process.
#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn public_server_behind_a_proxy_can_redirect_only_to_public_hosts() {
    const PORT_VARIABLE: &str = "TEST_INTERNAL_PORT";
    if std::env::var_os(PORT_VARIABLE).is_some() {
        let resolve_at = async |host: &str| {
            let options = [("endpoint", host)];
            let request = OpenRequest::parse(MODEL, options, Environment::default());
            resolve(&request.unwrap()).await
        };
        assert!(resolve_at("http://to-cdn.invalid").await.unwrap().is_some());
        assert!(resolve_at("http://10.0.0.1").await.unwrap().is_some());
        for host in ["to-private", "to-loopback", "to-name"] {
            let result = resolve_at(&format!("http://{host}.invalid")).await;
            assert_fails(result, &[MODEL, "more private"]);
        }
        return;
    }
    let proxy = server().await;
    let internal = server().await;
    let (_, port) = internal.endpoint().rsplit_once(':').unwrap();
    let revision = format!(r#"{{"sha":"{}"}}"#, "0".repeat(40));
    proxy.put("http://cdn.invalid/", revision.clone());
    proxy.put("http://10.0.0.2/", revision);
    redirect(&proxy, "to-cdn", "http://cdn.invalid/");
    redirect(&proxy, "10.0.0.1", "http://10.0.0.2/");
    redirect(&proxy, "to-private", "http://10.0.0.2/");
    redirect(&proxy, "to-loopback", internal.endpoint());
    redirect(&proxy, "to-name", format!("http://localhost:{port}/"));
    let (_, module) = module_path!().split_once("::").unwrap();
    let name = format!("{module}::public_server_behind_a_proxy_can_redirect_only_to_public_hosts");
    for no_proxy in ["", "localhost,127.0.0.1"] {
        let child = tokio::process::Command::new(std::env::current_exe().unwrap())
            .args(["--exact", &name])
            .env(PORT_VARIABLE, port)
            .env(
                "HTTP_PROXY",
                proxy.endpoint().replace("127.0.0.1", "localhost"),
            )
            .envs([("NO_PROXY", no_proxy), ("no_proxy", no_proxy)])
            .output();
        let stdout = String::from_utf8(child.await.unwrap().stdout).unwrap();
        assert!(stdout.contains("1 passed"), "{stdout}");
    }
    assert_eq!(internal.state().requests, []);
}

/// Trust is configured by an environment variable, so the test reruns itself in a child process.
#[tokio::test]
async fn hub_behind_tls_needs_a_trusted_certificate_and_cannot_redirect_to_http() {
    let cdn = server().await;
    let hub = server().await;
    let endpoint = tls_endpoint(hub.endpoint()).await;
    let request = OpenRequest::parse(MODEL, [("endpoint", &*endpoint)], Environment::default());
    let ufs = &*open(&request.unwrap());
    if std::env::var_os("SSL_CERT_FILE").is_some_and(|file| file == CA_PATH) {
        redirect(
            &hub,
            "/resolve/",
            tls_endpoint(cdn.endpoint()).await + "/data/z",
        );
        assert_eq!(read(ufs, "z", None).await.unwrap(), b"z");
        redirect(&hub, "/resolve/", format!("{}/data/a", cdn.endpoint()));
        assert_fails(read(ufs, "a", None).await, &[MODEL, "unencrypted"]);
        assert_eq!(cdn.state().requests.len(), 1);
        return;
    }
    let untrusted = read(ufs, "a", None).await;
    assert_fails(untrusted, &["invalid peer certificate", "SSL_CERT_FILE"]);
    let (_, module) = module_path!().split_once("::").unwrap();
    let name =
        format!("{module}::hub_behind_tls_needs_a_trusted_certificate_and_cannot_redirect_to_http");
    let child = tokio::process::Command::new(std::env::current_exe().unwrap())
        .args(["--exact", &name])
        .env("SSL_CERT_FILE", CA_PATH)
        .output();
    let stdout = String::from_utf8(child.await.unwrap().stdout).unwrap();
    assert!(stdout.contains("1 passed"), "{stdout}");
}

#[tokio::test]
async fn concurrent_reads_share_a_redirect_until_it_is_rejected() {
    let hub = server().await;
    let cdn = server().await;
    let downloads = || {
        let requests = hub.state().requests.clone();
        requests
            .iter()
            .filter(|(url, _)| url.contains("/resolve/"))
            .count()
    };
    let ufs = &*open(&with_token(&hub));
    for (signature, expected) in [("old", 1), ("new", 2)] {
        redirect(
            &hub,
            "/resolve/",
            format!("{}/data/a?{signature}", cdn.endpoint()),
        );
        let reads = (0..10).map(|at| read(ufs, "a", Some(at..at + 1)));
        let parts = futures::future::try_join_all(reads).await.unwrap();
        assert_eq!(parts.concat(), b"0123456789");
        assert_eq!(downloads(), expected);
        cdn.state()
            .overrides
            .insert(signature.to_owned(), "403".to_owned());
    }
    assert!(
        cdn.state()
            .requests
            .iter()
            .all(|(_, token)| token.is_none())
    );
    assert!(!format!("{ufs:?}").contains("?new"));
}

#[tokio::test]
async fn short_retry_after_is_waited_for_and_a_long_one_stops_all_requests() {
    let server = server().await;
    server.state().throttled_requests = 1;
    server.state().retry_after_seconds = Some(1);
    let start = Instant::now();
    assert!(resolve(&with_token(&server)).await.unwrap().is_some());
    assert!(start.elapsed() >= Duration::from_secs(1));
    for status in [429, 503] {
        let response = format!("{status}\nretry-after: 86400");
        server.state().overrides.insert("/".to_owned(), response);
        server.state().requests.clear();
        let ufs = open(&request(&server, MODEL, &[]));
        for key in ["a", "z"] {
            assert_fails(
                read(&*ufs, key, None).await,
                &[MODEL, "rate limit", "retry in"],
            );
        }
        assert_eq!(server.state().requests.len(), 1);
    }
}

#[tokio::test]
async fn throttled_requests_are_retried_and_then_reported() {
    let server = server().await;
    server.state().throttled_requests = 2;
    assert!(resolve(&with_token(&server)).await.unwrap().is_some());
    let ufs = open(&request(&server, MODEL, &[]));
    server.state().throttled_requests = 2;
    assert_eq!(read(&*ufs, "z", None).await.unwrap(), b"z");
    server.state().throttled_requests = 100;
    assert_fails(read(&*ufs, "z", None).await, &[MODEL, "busy", "429"]);
}

#[tokio::test]
async fn server_that_ignores_ranges_never_yields_the_wrong_bytes() {
    let server = server().await;
    server.state().ignores_ranges = true;
    let ufs = open(&request(&server, MODEL, &[]));
    assert_eq!(read(&*ufs, "a", Some(0..10)).await.unwrap(), b"0123456789");
    let part = read(&*ufs, "a", Some(2..5)).await;
    assert_fails(part, &[MODEL, "enable Range requests"]);
}

#[tokio::test]
async fn rejected_requests_and_unusable_responses_are_explained() {
    let server = server().await;
    for (response, expected) in [
        ("404", "check the URI and the endpoint"),
        ("200", "unexpected size"),
        (
            "206\ncontent-range: bytes 0-0/1\ncontent-encoding: gzip",
            "disable Content-Encoding",
        ),
    ] {
        server
            .state()
            .overrides
            .insert("/z".to_owned(), response.to_owned());
        let ufs = open(&request(&server, MODEL, &[]));
        assert_fails(read(&*ufs, "z", None).await, &[MODEL, expected]);
    }
}
