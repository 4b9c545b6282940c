//! S3 keys and their delegation tokens. The client with the local token acts as the endpoint.

use std::fs;
use std::path::Path;
use std::time::Duration;

use arustio_admin::NewUser;
use arustio_client::{
    CacheControl as _, Client, IssuedS3Key, ResolvedS3Key, S3KeyControl as _, S3KeyOptions,
    S3KeyOwners,
};
use arustio_meta::engine::{EngineKind, KvEngine as _, RocksConfig, RocksEngine};
use arustio_meta::inspect;
use arustio_proto::failure::Failure;
use arustio_proto::users::v1 as wire;
use arustio_server::Engine;
use arustio_testkit::test_cluster::{HANG_TIMEOUT, TestCluster, TestServer, eventually, p};
use arustio_types::ErrorKind;
use arustio_types::access::Access;
use arustio_types::token::BearerToken;
use futures::future::try_join_all;
use serde_json::Value;

use crate::security::rpcs::hostile::RawClient;
use crate::security::search::find;
use crate::security::users::present;

const HOUR: Duration = Duration::from_secs(3_600);
const WHO_AM_I: &str = "users.v1.UserService/WhoAmI";
const CREATE: &str = "users.v1.S3KeyService/CreateS3Key";

/// Adds a user, and returns its client.
async fn user(cluster: &TestCluster, name: &str) -> Client {
    let token = cluster.add_user(name, false, &[]).await;
    cluster.connect_as(&token).await
}

/// Mounts the bucket, adds a user who can read it, and returns that user's client.
async fn reader_of_new_mount(cluster: &TestCluster, name: &str) -> Client {
    let root = cluster.client().await;
    cluster
        .mount_unprobed(&root, "/data", "s3://test-bucket/data")
        .await;
    let client = user(cluster, name).await;
    cluster.grant(name, "/data", Access::Read).await;
    client
}

async fn default_key(client: &Client) -> IssuedS3Key {
    client.create_s3_key(S3KeyOptions::new()).await.unwrap()
}

async fn resolve(endpoint: &Client, key: &IssuedS3Key) -> Option<ResolvedS3Key> {
    endpoint.resolve_s3_key(&key.info.id).await.unwrap()
}

fn raw_client(cluster: &TestCluster, server: &TestServer, token: &str) -> RawClient {
    let credentials = cluster.config_as(token).credentials().unwrap();
    RawClient::new(&server.address(), &credentials)
}

/// Sends an empty request until the cluster is available, and returns the kind of its error.
async fn error_kind(client: &RawClient, rpc: &str) -> Option<ErrorKind> {
    eventually(async || match client.send::<()>(rpc, ()).await {
        Err(failure) if failure.kind == ErrorKind::Unavailable => Err(failure),
        result => Ok(result.err().map(|failure| failure.kind)),
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_reader_gets_fill_rights_only_through_the_endpoint() {
    let (cluster, endpoint) = TestCluster::mounted().await;
    cluster.put("file", "contents");
    let reader = user(&cluster, "reader").await;
    cluster.grant("reader", "/data", Access::Read).await;
    let key = default_key(&reader).await;
    let free = async |client: &Client| client.free(&p("/data/file")).await;
    assert_eq!(
        free(&reader).await.unwrap_err().kind(),
        ErrorKind::PermissionDenied
    );
    let error = reader.resolve_s3_key(&key.info.id).await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::PermissionDenied);

    let resolved = resolve(&endpoint, &key).await.unwrap();
    assert_eq!((&*resolved.user, &resolved.secret), ("reader", &key.secret));
    let mut forged: BearerToken = resolved.token.reveal().parse().unwrap();
    forged.body.truncate(key.info.id.len());
    forged.body.extend(&key.secret.reveal().as_bytes()[..32]);
    for guess in [key.secret.reveal(), &forged.reveal()] {
        let failure = present(&cluster, guess).await.unwrap_err();
        assert_eq!(failure.kind, ErrorKind::Unauthenticated);
    }

    let delegate = cluster.connect_as(resolved.token.reveal()).await;
    assert_eq!(free(&delegate).await.unwrap().unreachable, 0);
    let file = reader.open("/data/file").await.unwrap();
    assert_eq!(file.read_at(0, 8).await.unwrap(), "contents");
    let error = delegate.write("/data/new", "text").await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::PermissionDenied);

    // The key follows the grants of its user.
    cluster.revoke("reader", "/data").await;
    let error = delegate.metadata("/data/file").await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::NotFound);
    cluster.grant("reader", "/data", Access::Write).await;
    let delegate = cluster.connect_as(resolved.token.reveal()).await;
    delegate.write("/data/new", "text").await.unwrap();
    assert_eq!(cluster.object("new").unwrap(), "text");
}

#[tokio::test(flavor = "multi_thread")]
async fn the_s3_keys_of_administrators_administer_nothing_on_any_server() {
    let cluster = TestCluster::bootstrapped(3).await;
    let endpoint = cluster.client().await;
    cluster
        .mount_unprobed(&endpoint, "/data", "s3://test-bucket/data")
        .await;
    let admin = cluster.add_user("admin", true, &[]).await;
    for owner in [cluster.connect_as(&admin).await, endpoint.clone()] {
        let resolved = resolve(&endpoint, &default_key(&owner).await).await;
        let ResolvedS3Key { user, token, .. } = resolved.unwrap();
        for server in &cluster.servers {
            let mut config = cluster.config_as(token.reveal());
            config.addresses = vec![server.address()];
            let builder = arustio_client::Builder::isolated().config(config);
            let delegate = builder.connect().await.unwrap();
            delegate.write("/data/file", user.clone()).await.unwrap();
            assert_eq!(cluster.object("data/file").unwrap(), user);
            let mounted = cluster.mount(&delegate, "/new", "s3://test-bucket/new");
            assert_eq!(
                mounted.await.unwrap_err().kind(),
                ErrorKind::PermissionDenied
            );

            let client = raw_client(&cluster, server, token.reveal());
            assert_eq!(error_kind(&client, WHO_AM_I).await, None);
            for rpc in [
                CREATE,
                "users.v1.S3KeyService/ListS3Keys",
                "users.v1.S3KeyService/RevokeS3Key",
                "users.v1.S3KeyService/ResolveS3Key",
                "users.v1.UserService/AddUser",
                "users.v1.UserService/CreateConsoleLogin",
                "admin.v1.AdminService/BackUpState",
                "cluster.v1.ClusterService/CreateJoinToken",
                "cluster.v1.ClusterService/RenewCertificate",
                "node.v1.NodeService/Heartbeat",
            ] {
                let kind = error_kind(&client, rpc).await;
                assert_eq!(kind, Some(ErrorKind::PermissionDenied), "{user}: {rpc}");
            }
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn revoking_an_s3_key_or_removing_its_user_takes_effect_on_every_server() {
    let cluster = TestCluster::bootstrapped(3).await;
    let endpoint = cluster.client().await;
    let ann = reader_of_new_mount(&cluster, "ann").await;
    let extra = S3KeyOptions::new().always_new(true);
    let keys = [
        default_key(&ann).await,
        ann.create_s3_key(extra).await.unwrap(),
    ];
    let mut connections = Vec::new();
    for (index, key) in keys.iter().enumerate() {
        let token = resolve(&endpoint, key).await.unwrap().token;
        let connect = |server| (index, raw_client(&cluster, server, token.reveal()));
        connections.extend(cluster.servers.iter().map(connect));
    }
    let assert_valid = async |valid: [bool; 2]| {
        for (index, client) in &connections {
            let expected = (!valid[*index]).then_some(ErrorKind::Unauthenticated);
            assert_eq!(error_kind(client, WHO_AM_I).await, expected);
            assert_eq!(
                resolve(&endpoint, &keys[*index]).await.is_some(),
                valid[*index]
            );
        }
    };
    assert_valid([true, true]).await;
    ann.revoke_s3_key(&keys[0].info.id).await.unwrap();
    assert_valid([false, true]).await;
    assert_ne!(default_key(&ann).await.secret, keys[0].secret);
    cluster.admin().remove_user("ann").await.unwrap();
    cluster.add_user("ann", false, &[]).await;
    assert_valid([false, false]).await;
    assert_eq!(endpoint.list_s3_keys(S3KeyOwners::All).await.unwrap(), []);
}

#[tokio::test(flavor = "multi_thread")]
async fn an_s3_key_does_not_outlive_the_token_that_created_it() {
    let cluster = TestCluster::bootstrapped(3).await;
    let admin = cluster.admin();
    let lasting = reader_of_new_mount(&cluster, "ann").await;
    let lasting_key = default_key(&lasting).await;
    assert_eq!(lasting_key.info.expires, None);
    let token = admin.rotate_token("ann", Some(HOUR), HOUR).await.unwrap();
    for server in &cluster.servers {
        let client = raw_client(&cluster, server, token.reveal());
        for lifetime_millis in [None, Some(u64::MAX), Some(u64::MAX - 1), Some(7_200_000)] {
            let request = wire::CreateS3KeyRequest {
                lifetime_millis,
                not_after: lifetime_millis.and(Some(i64::MAX)),
                ..wire::CreateS3KeyRequest::default()
            };
            let created: wire::CreateS3KeyResponse =
                eventually(|| client.send(CREATE, request.clone())).await;
            let expires = created.key.unwrap().expires;
            assert_eq!(expires, Some(token.expires.unwrap().millis()));
            assert!(created.secret != lasting_key.secret.reveal());
        }
    }
    let operator = NewUser::new("operator").admin(true).token_lifetime(HOUR);
    let token = admin.add_user(&operator).await.unwrap().unwrap();
    let operator = cluster.connect_as(token.reveal()).await;
    let key = operator.create_s3_key(S3KeyOptions::new().user("ann"));
    let info = key.await.unwrap().info;
    assert_eq!((info.expires, info.is_default), (token.expires, false));
}

#[tokio::test(flavor = "multi_thread")]
async fn an_expired_s3_key_is_rejected() {
    let cluster = TestCluster::start().await;
    let endpoint = cluster.client().await;
    // A slow machine needs a longer lifetime to resolve the key before it expires.
    let mut lifetime = Duration::from_millis(200);
    let (key, token) = loop {
        let key = endpoint.create_s3_key(S3KeyOptions::new().lifetime(lifetime));
        let key = key.await.unwrap();
        match resolve(&endpoint, &key).await {
            Some(resolved) => break (key, resolved.token),
            None => lifetime *= 2,
        }
    };
    let failure: Failure = eventually(async || {
        let presented = present(&cluster, token.reveal()).await;
        presented.err().ok_or("the token is still valid")
    })
    .await;
    assert_eq!(failure.kind, ErrorKind::Unauthenticated);
    assert_eq!(resolve(&endpoint, &key).await, None);
}

#[tokio::test(flavor = "multi_thread")]
async fn concurrent_requests_share_one_default_s3_key() {
    let cluster = TestCluster::start().await;
    let ann = reader_of_new_mount(&cluster, "ann").await;
    let requests = (0..40).map(|_| ann.create_s3_key(S3KeyOptions::new()));
    let keys = try_join_all(requests).await.unwrap();
    assert!(keys.iter().all(|key| *key == keys[0]));
    let listed = ann.list_s3_keys(S3KeyOwners::Caller).await.unwrap();
    assert_eq!(listed, [keys[0].info.clone()]);
}

#[tokio::test(flavor = "multi_thread")]
async fn all_s3_keys_are_listed_and_survive_a_key_rotation_and_a_restart() {
    let mut cluster = TestCluster::bootstrapped(1).await;
    let endpoint = cluster.client().await;
    // These keys need two pages of a listing, and several batches of a rotation.
    let mut keys = Vec::new();
    for name in (0..35).map(|number| format!("user{number}")) {
        cluster.add_user(&name, false, &[]).await;
        let requests = (0..30).map(|_| endpoint.create_s3_key(S3KeyOptions::new().user(&name)));
        keys.extend(try_join_all(requests).await.unwrap());
    }
    keys.sort_by(|a, b| a.info.id.cmp(&b.info.id));
    let listed = endpoint.list_s3_keys(S3KeyOwners::All).await.unwrap();
    assert!(listed.iter().eq(keys.iter().map(|key| &key.info)));
    let first = resolve(&endpoint, &keys[0]).await.unwrap();
    cluster.admin().rotate_key().await.unwrap();
    cluster.stop_all().await;
    cluster.start_all().await;

    let endpoint = cluster.client().await;
    for key in keys.iter().step_by(13).chain(keys.last()) {
        assert_eq!(resolve(&endpoint, key).await.unwrap().secret, key.secret);
    }
    assert_eq!(resolve(&endpoint, &keys[0]).await.unwrap(), first);
    assert_eq!(
        present(&cluster, first.token.reveal()).await.unwrap(),
        first.user
    );
}

/// Appends the contents of all regular files under `path` to `bytes`.
fn read_tree(path: &Path, bytes: &mut Vec<u8>) {
    if path.is_dir() {
        for entry in fs::read_dir(path).unwrap() {
            read_tree(&entry.unwrap().path(), bytes);
        }
    } else if path.is_file() {
        bytes.extend(fs::read(path).unwrap());
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn s3_keys_are_audited_and_their_secrets_are_never_stored_or_printed() {
    let mut cluster = TestCluster::group(1, |_| ()).await;
    cluster.servers[0].engine = Engine::Rocks;
    cluster.start_all().await;
    let endpoint = cluster.client().await;
    cluster
        .mount_unprobed(&endpoint, "/data", "s3://test-bucket/")
        .await;
    let ann = user(&cluster, "ann").await;
    let bob = user(&cluster, "bob").await;
    cluster.grant("ann", "/data", Access::Write).await;
    let key = default_key(&ann).await;
    assert_eq!(default_key(&ann).await, key);
    let id = &key.info.id;
    let resolved = resolve(&endpoint, &key).await.unwrap();
    let delegate = cluster.connect_as(resolved.token.reveal()).await;
    delegate.create_dir("/data/dir").await.unwrap();
    bob.revoke_s3_key(id).await.unwrap_err();
    let foreign = S3KeyOptions::new().user("ann");
    bob.create_s3_key(foreign).await.unwrap_err();

    let record = cluster.servers[0]
        .metadata()
        .with_state(|state| state.s3_key(id));
    let debug = format!("{key:?} {resolved:?} {record:?} {delegate:?}");
    let mut backed_up = Vec::new();
    let mut stored = Vec::new();
    let admin = cluster.admin();
    let mut backup = admin.back_up().await.unwrap();
    while let Some(bytes) = backup.next().await.unwrap() {
        backed_up.extend(bytes);
    }
    drop(backup);
    let copy = cluster.servers[0]
        .metadata()
        .copy(HANG_TIMEOUT)
        .await
        .unwrap();
    let config = RocksConfig::default_for(EngineKind::State);
    let scratch = tempfile::tempdir().unwrap();
    let engine = RocksEngine::open(EngineKind::State, scratch.path(), config).unwrap();
    let state = engine.open_copy(copy.dir.path()).unwrap();
    let mut dumped = Vec::new();
    inspect::dump(&*state, EngineKind::State.families(), &mut dumped).unwrap();
    drop((state, copy));
    ann.revoke_s3_key(id).await.unwrap();
    cluster.stop_all().await;
    read_tree(cluster.servers[0].data_dir(), &mut stored);
    // The sealed form is there, so the search below would also find a plaintext secret in the log.
    let sealed = record.unwrap().unwrap().sealed;
    assert!(find(&stored, &sealed).is_some());

    let secret = key.secret.reveal();
    let token = resolved.token.reveal();
    let byte_at = |index: usize| u8::from_str_radix(&secret[2 * index..][..2], 16).unwrap();
    let secret_bytes = Vec::from_iter((0..secret.len() / 2).map(byte_at));
    let token_body = token.parse::<BearerToken>().unwrap().body;
    let token_digits = &token.as_bytes()[token.len() - 40..];
    let secrets = [
        secret.as_bytes(),
        &secret_bytes,
        token_digits,
        &token_body[id.len()..],
    ];
    for (place, bytes, has_id) in [
        ("the Debug output", debug.as_bytes(), true),
        ("the dump", &dumped, true),
        ("the backup", &backed_up, false),
        ("the data directory", &stored, true),
    ] {
        let contains = |part: &[u8]| find(bytes, part).is_some();
        assert_eq!(contains(id.as_bytes()), has_id, "{place}");
        assert!(!secrets.into_iter().any(contains), "{place}");
    }

    let log = fs::read_to_string(cluster.servers[0].data_dir().join("audit.log")).unwrap();
    let summaries = Vec::from_iter(log.lines().map(|line| {
        let record: Value = line.parse().unwrap();
        let fields = ["user", "auth", "action", "target", "outcome"];
        let fields = fields.map(|field| record[field].as_str().unwrap());
        fields.join(" | ").replace(id, "ID")
    }));
    for expected in [
        "ann | token | s3_key.create | ID of ann | ok",
        "ann | token | s3_key.reveal | ID of ann | ok",
        "system | system | s3_key.resolve | ID of ann | ok",
        "ann | s3_key | mkdir | /data/dir | ok",
        "bob | token | s3_key.revoke | ID of ann | denied",
        "bob | token | s3_key.create | ann | denied",
        "ann | token | s3_key.revoke | ID of ann | ok",
    ] {
        let is_recorded = summaries.iter().any(|line| line == expected);
        assert!(is_recorded, "{expected}: {summaries:#?}");
    }
}
