//! OpenID Connect, against a small issuer in this process. `crates/dev/devtools/oidc-check.mjs`
//! tests a real one.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU8, AtomicU32, Ordering};

use arustio_admin::NewUser;
use arustio_client::{Builder, ClientConfig, S3KeyControl as _, S3KeyOptions, S3KeyOwners};
use arustio_meta_client::MetadataClient as _;
use arustio_server::config::IssuerConfig;
use arustio_testkit::s3::Profile;
use arustio_testkit::test_cluster::{TestCluster, eventually};
use arustio_types::access::Access;
use arustio_types::{ErrorKind, SystemClock, WallClock as _};
use base64::Engine as _;
use base64::engine::general_purpose::{STANDARD, URL_SAFE_NO_PAD};
use futures::future::join_all;
use ring::signature::{Ed25519KeyPair, KeyPair as _};
use rustls::pki_types::PrivateKeyDer;
use serde_json::{Value, json};
use tempfile::TempDir;
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::{TcpListener, TcpStream};
use tokio::time::Instant;
use tokio_rustls::TlsAcceptor;

use crate::security::readers::raw_client;
use crate::security::users::{present, whoami};

/// The bearer token that the issuer requires, as Kubernetes does.
const ISSUER_TOKEN: &str = "service-account-token";

/// An HTTPS server with a discovery document and one key.
pub(crate) struct Issuer {
    url: String,
    files: TempDir,
    /// The seed and ID of the published key, or 0 if no key is published.
    key: AtomicU8,
    /// Whether requests get no response.
    hangs: AtomicBool,
    key_requests: AtomicU32,
}

fn key_pair(seed: u8) -> Ed25519KeyPair {
    Ed25519KeyPair::from_seed_unchecked(&[seed; 32]).unwrap()
}

impl Issuer {
    pub(crate) async fn start() -> Arc<Self> {
        let certified = rcgen::generate_simple_self_signed(["127.0.0.1".to_owned()]).unwrap();
        let files = tempfile::tempdir().unwrap();
        let der = STANDARD.encode(certified.cert.der());
        let pem = format!("-----BEGIN CERTIFICATE-----\n{der}\n-----END CERTIFICATE-----\n");
        std::fs::write(files.path().join("ca"), pem).unwrap();
        std::fs::write(files.path().join("token"), ISSUER_TOKEN).unwrap();
        let key = PrivateKeyDer::Pkcs8(certified.signing_key.serialize_der().into());
        #[allow(
            deprecated,
            reason = "rustls 0.23.48 deprecates ring, but aws-lc is slow to build"
        )]
        let provider = Arc::new(rustls::crypto::ring::default_provider());
        let tls = rustls::ServerConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()
            .unwrap()
            .with_no_client_auth()
            .with_single_cert(vec![certified.cert.der().clone()], key);
        let acceptor = TlsAcceptor::from(Arc::new(tls.unwrap()));
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let issuer = Arc::new(Self {
            url: format!("https://{}", listener.local_addr().unwrap()),
            files,
            key: AtomicU8::new(1),
            hangs: AtomicBool::new(false),
            key_requests: AtomicU32::new(0),
        });
        let serving = Arc::clone(&issuer);
        tokio::spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                tokio::spawn(Arc::clone(&serving).respond(acceptor.clone(), stream));
            }
        });
        issuer
    }

    async fn respond(self: Arc<Self>, tls: TlsAcceptor, stream: TcpStream) -> std::io::Result<()> {
        let mut stream = BufReader::new(tls.accept(stream).await?);
        let mut request = String::new();
        while stream.read_line(&mut request).await? > 2 {}
        if self.hangs.load(Ordering::SeqCst) {
            std::future::pending::<()>().await;
        }
        let (status, body) = if !request.contains(ISSUER_TOKEN) {
            (403, json!({}))
        } else if request.starts_with("GET /.well-known/openid-configuration ") {
            let keys = format!("{}/keys", self.url);
            (200, json!({"issuer": self.url, "jwks_uri": keys}))
        } else {
            self.key_requests.fetch_add(1, Ordering::SeqCst);
            let seed = self.key.load(Ordering::SeqCst);
            let public = URL_SAFE_NO_PAD.encode(key_pair(seed).public_key());
            let key = json!({"kty": "OKP", "crv": "Ed25519", "kid": seed.to_string(), "x": public});
            (
                200,
                json!({"keys": Vec::from_iter((seed != 0).then_some(key))}),
            )
        };
        let body = body.to_string();
        let head = format!("HTTP/1.1 {status} X\r\ncontent-length: {}", body.len());
        let response = format!("{head}\r\n\r\n{body}");
        stream.write_all(response.as_bytes()).await?;
        stream.shutdown().await
    }

    pub(crate) fn config(&self) -> IssuerConfig {
        IssuerConfig {
            issuer: self.url.clone(),
            ca_file: Some(self.files.path().join("ca")),
            token_file: Some(self.files.path().join("token")),
            ..IssuerConfig::default()
        }
    }

    /// Returns a token that is signed with the key `seed`, and valid except for `changes`.
    pub(crate) fn token(&self, seed: u8, changes: Value) -> String {
        self.token_with_algorithm("EdDSA", seed, changes)
    }

    fn token_with_algorithm(&self, algorithm: &str, seed: u8, changes: Value) -> String {
        let header = json!({"alg": algorithm, "kid": seed.to_string()});
        let mut claims = json!({
            "iss": self.url, "aud": "arustio", "sub": "ann", "groups": ["ml"],
            "exp": now_seconds() + 3_600,
        });
        for (name, value) in changes.as_object().unwrap() {
            claims[name] = value.clone();
        }
        let parts = [header, claims].map(|part| URL_SAFE_NO_PAD.encode(part.to_string()));
        let message = parts.join(".");
        let signature = URL_SAFE_NO_PAD.encode(key_pair(seed).sign(message.as_bytes()));
        format!("{message}.{signature}")
    }
}

fn now_seconds() -> i64 {
    SystemClock.now().millis() / 1_000
}

/// Starts a cluster with a mount at `/data`, and returns it with the settings of an OIDC client.
async fn start_cluster(issuers: Vec<IssuerConfig>) -> (TestCluster, ClientConfig) {
    let (cluster, root) =
        TestCluster::mounted_with(Profile::Aws, |config| config.oidc.issuers = issuers).await;
    let config = cluster.client_config().ca(root.whoami().await.unwrap().ca);
    (cluster, config)
}

#[tokio::test(flavor = "multi_thread")]
async fn an_oidc_user_gets_only_the_grants_of_its_oidc_names() {
    let issuer = Issuer::start().await;
    let (cluster, config) = start_cluster(vec![issuer.config()]).await;
    cluster.add_user("ann", true, &[]).await;
    cluster.grant("group:ml", "/data", Access::Write).await;
    let config = config.token(issuer.token(1, json!({})));
    let builder = Builder::isolated().config(config.clone());
    let client = builder.connect().await.unwrap();
    let identity = client.whoami().await.unwrap();
    assert_eq!(
        (identity.user.as_str(), identity.admin),
        ("oidc:ann", false)
    );
    assert_eq!(identity.groups, ["oidc:ml"]);
    assert!(identity.grants.is_empty());
    client.write("/data/a", "text").await.unwrap_err();
    cluster.grant("group:oidc:ml", "/data", Access::Write).await;
    client.write("/data/a", "text").await.unwrap();
    // The store can distinguish it from the stored user with the same name.
    let mount = client.metadata("/data").await.unwrap().mount.unwrap();
    let issued = raw_client(&config).issue_credential(mount, None).await;
    assert!(issued.unwrap().secrets.reveal()["session_token"].starts_with("token-oidc.ann"));

    let admin = arustio_admin::Admin::new(&config).unwrap();
    let denial = admin.users().await.unwrap_err();
    assert_eq!(denial.kind(), ErrorKind::PermissionDenied);
    let record = NewUser::new("oidc:ann").admin(true);
    assert!(cluster.admin().add_user(&record).await.unwrap().is_none());
    admin.users().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_blocked_oidc_user_is_rejected_despite_the_grant_of_its_group() {
    let issuer = Issuer::start().await;
    let (cluster, config) = start_cluster(vec![issuer.config()]).await;
    cluster.grant("group:oidc:ml", "/data", Access::Write).await;
    let connect = async |name: &str| {
        let config = config.clone().token(issuer.token(1, json!({"sub": name})));
        Builder::isolated().config(config).connect().await.unwrap()
    };
    let ann = connect("ann").await;
    ann.write("/data/a", "text").await.unwrap();
    let admin = cluster.admin();
    admin.set_blocked("oidc:ann", true).await.unwrap();
    let removal = admin.remove_user("oidc:ann").await.unwrap_err();
    assert_eq!(removal.kind(), ErrorKind::Conflict);
    let users = admin.users().await.unwrap();
    assert!(users.iter().any(|it| it.name == "oidc:ann" && it.blocked));
    for error in [
        ann.whoami().await.unwrap_err(),
        ann.metadata("/data/a").await.unwrap_err(),
        ann.write("/data/b", "text").await.unwrap_err(),
    ] {
        assert_eq!(error.kind(), ErrorKind::Unauthenticated, "{error}");
    }
    connect("bob").await.metadata("/data/a").await.unwrap();
    admin.set_blocked("oidc:ann", false).await.unwrap();
    ann.write("/data/b", "text").await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_jwt_with_500_groups_gets_the_grant_of_its_last_group() {
    let issuer = Issuer::start().await;
    let (cluster, config) = start_cluster(vec![issuer.config()]).await;
    let groups: Vec<_> = (0..500).map(|index| format!("{index:064}")).collect();
    let kept = format!("oidc:{}", groups[499]);
    cluster
        .grant(&format!("group:{kept}"), "/data", Access::Write)
        .await;
    let config = config.token(issuer.token(1, json!({"groups": groups})));
    let client = Builder::isolated().config(config).connect().await.unwrap();
    client.write("/data/a", "text").await.unwrap();
    assert_eq!(client.whoami().await.unwrap().groups, [kept]);
}

/// Sends a request for a view to the console at `address`, and returns the whole response. Each
/// line of `headers` ends with CRLF.
async fn console_request(address: &str, method: &str, view: &str, headers: &str) -> String {
    let request = format!(
        "{method} /console/api/{view} HTTP/1.1\r\nhost: {address}\r\nconnection: close\r\n{headers}\r\n"
    );
    let mut stream = TcpStream::connect(address).await.unwrap();
    stream.write_all(request.as_bytes()).await.unwrap();
    let mut response = String::new();
    stream.read_to_string(&mut response).await.unwrap();
    response
}

#[tokio::test(flavor = "multi_thread")]
async fn an_oidc_user_logs_in_to_the_console_with_the_grants_of_its_oidc_names() {
    let issuer = Issuer::start().await;
    let (cluster, config) = start_cluster(vec![issuer.config()]).await;
    cluster.add_user("ann", true, &[]).await;
    let config = config.token(issuer.token(1, json!({})));
    let admin = arustio_admin::Admin::new(&config).unwrap();
    let url = admin.console_login().await.unwrap().url;
    let url = url.strip_prefix("http://").unwrap();
    let (address, secret) = url.split_once("/console/#login=").unwrap();
    let headers = format!("x-arustio-key: {secret}\r\n");
    let response = console_request(address, "POST", "login", &headers).await;
    let (head, body) = response.split_once("\r\n\r\n").unwrap();
    let session: Value = body.parse().unwrap();
    assert_eq!(session["user"], "oidc:ann");
    assert_eq!(session["admin"], false);

    let (_, cookie) = head.split_once("set-cookie: ").unwrap();
    let (cookie, _) = cookie.split_once(';').unwrap();
    let key = session["key"].as_str().unwrap();
    let headers = format!("cookie: {cookie}\r\nx-arustio-key: {key}\r\n");
    // A slow machine can cause a timeout, so the request is retried.
    let expect = async |view: &str, text: &str| {
        eventually(async || {
            let response = console_request(address, "GET", view, &headers).await;
            response.contains(text).then_some(()).ok_or(response)
        })
        .await;
    };
    expect("cluster", "HTTP/1.1 403").await;
    expect("mounts", r#""total":0"#).await;
    cluster.grant("group:oidc:ml", "/data", Access::Read).await;
    expect("mounts", r#""path":"/data""#).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_oidc_user_gets_no_s3_key_of_a_stored_user_with_its_name() {
    let issuer = Issuer::start().await;
    let (cluster, config) = start_cluster(vec![issuer.config()]).await;
    let stored = cluster.add_user("ann", false, &[]).await;
    cluster.grant("ann", "/data", Access::Read).await;
    let stored = cluster.connect_as(&stored).await;
    let key = stored.create_s3_key(S3KeyOptions::new()).await.unwrap();
    let builder = Builder::isolated().config(config.token(issuer.token(1, json!({}))));
    let client = builder.connect().await.unwrap();
    let error = client.create_s3_key(S3KeyOptions::new()).await.unwrap_err();
    assert!(error.to_string().contains("an OIDC user cannot"), "{error}");
    assert_eq!(client.list_s3_keys(S3KeyOwners::Caller).await.unwrap(), []);
    let error = client.revoke_s3_key(&key.info.id).await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::NotFound);
}

#[tokio::test(flavor = "multi_thread")]
async fn each_kind_of_bad_jwt_gets_its_own_error() {
    let issuer = Issuer::start().await;
    let (_cluster, config) = start_cluster(vec![issuer.config()]).await;
    let skewed = issuer.token(
        1,
        json!({"exp": now_seconds() - 60, "nbf": now_seconds() + 290}),
    );
    whoami(config.clone().token(skewed.as_str())).await.unwrap();
    let unsigned = issuer.token_with_algorithm("none", 1, json!({}));
    for (token, expected) in [
        (
            format!("{}.", unsigned.rsplit_once('.').unwrap().0),
            "\"none\"",
        ),
        (
            issuer.token_with_algorithm("HS256", 1, json!({})),
            "\"HS256\"",
        ),
        (issuer.token(1, json!({"aud": "other"})), "wrong audience"),
        (issuer.token(1, json!({"iss": "https://x"})), "not trusted"),
        (
            issuer.token(1, json!({"exp": now_seconds() - 301})),
            "expired",
        ),
        (issuer.token(2, json!({})), "does not publish"),
        (skewed[..skewed.len() - 2].to_owned(), "truncated"),
    ] {
        let error = whoami(config.clone().token(token)).await.unwrap_err();
        assert_eq!(error.kind(), ErrorKind::Unauthenticated, "{error}");
        assert!(error.to_string().contains(expected), "{error}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_new_key_is_fetched_on_demand_at_a_limited_rate() {
    let started = Instant::now();
    let issuer = Issuer::start().await;
    // As in Kubernetes, the issuer's name is not the address of its keys.
    let claims = json!({"iss": "https://kubernetes.default.svc"});
    let (cluster, _) = start_cluster(vec![IssuerConfig {
        issuer: claims["iss"].as_str().unwrap().to_owned(),
        jwks_url: Some(format!("{}/keys", issuer.url)),
        ..issuer.config()
    }])
    .await;
    let tokens: Vec<_> = (0..50)
        .map(|key| issuer.token(key, claims.clone()))
        .collect();
    eventually(|| present(&cluster, &tokens[1])).await;
    issuer.key.store(2, Ordering::SeqCst);
    eventually(|| present(&cluster, &tokens[2])).await;
    present(&cluster, &tokens[1]).await.unwrap_err();
    for token in &tokens[3..] {
        present(&cluster, token).await.unwrap_err();
    }
    let fetches = u64::from(issuer.key_requests.load(Ordering::SeqCst));
    assert!(fetches <= 1 + started.elapsed().as_secs() / 3, "{fetches}");
}

#[tokio::test(flavor = "multi_thread")]
async fn an_empty_key_set_revokes_the_cached_keys() {
    let issuer = Issuer::start().await;
    let (cluster, _) = start_cluster(vec![issuer.config()]).await;
    let [token, unknown_key] = [1, 2].map(|key| issuer.token(key, json!({})));
    eventually(|| present(&cluster, &token)).await;
    issuer.key.store(0, Ordering::SeqCst);
    let failure = eventually(async || {
        // An unknown key triggers a fetch.
        present(&cluster, &unknown_key).await.unwrap_err();
        present(&cluster, &token).await.err().ok_or("accepted")
    });
    assert_eq!(failure.await.kind, ErrorKind::Unauthenticated);
    issuer.key.store(1, Ordering::SeqCst);
    eventually(|| present(&cluster, &token)).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_issuer_that_is_down_affects_only_tokens_with_unknown_keys() {
    let issuer = Issuer::start().await;
    let untrusted = Issuer::start().await;
    let (cluster, _) = start_cluster(vec![
        IssuerConfig {
            prefix: "a:".to_owned(),
            ..issuer.config()
        },
        IssuerConfig {
            prefix: "b:".to_owned(),
            ca_file: issuer.config().ca_file,
            ..untrusted.config()
        },
    ])
    .await;
    let fails_with = async |token: String, expected: &str| {
        eventually(async || {
            let failure = present(&cluster, &token).await.unwrap_err();
            let matches =
                failure.kind == ErrorKind::Unavailable && failure.message.contains(expected);
            matches.then_some(()).ok_or(failure)
        })
        .await;
    };
    fails_with(untrusted.token(1, json!({})), "certificate").await;
    let token = issuer.token(1, json!({}));
    eventually(|| present(&cluster, &token)).await;
    issuer.hangs.store(true, Ordering::SeqCst);
    fails_with(issuer.token(2, json!({})), "cannot fetch the keys").await;
    // The fetch is still in progress, or has failed.
    let tokens = [
        issuer.token(1, json!({"sub": "new"})),
        cluster.add_user("bob", false, &[]).await,
    ];
    let names = join_all(tokens.iter().map(|token| present(&cluster, token))).await;
    assert_eq!(names, [Ok("oidc:a:new".to_owned()), Ok("bob".to_owned())]);
}
