//! The CLI and running FUSE mounts after a change of tokens, grants or credentials.

use std::fs::{self, File};
use std::io::Write as _;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use arustio_auth::ca::{CertificateAuthority, LeafKey};
use arustio_auth::keys::ClusterKey;
use arustio_server::{Role, ServerConfig};
use arustio_testkit::cluster::ServerProcess;
use arustio_testkit::test_cluster::{BUCKET, TestServer, eventually};
use arustio_transport::tls::{Trust, provider};
use arustio_types::token::{BearerToken, METADATA_NAME};
use arustio_types::{SystemClock, WallClock as _};
use serde_json::{Value, json};
use tokio::net::{TcpListener, TcpStream};
use tokio::process::Command;
use tokio_rustls::TlsAcceptor;

use crate::cli::env::{CommandOutput, TestEnv, server_command};

/// Runs a command line with the server's local token, even if a login is stored.
async fn as_root(env: &TestEnv, line: &str) -> CommandOutput {
    let mut command = env.command();
    command.env("XDG_CONFIG_HOME", env.path("root"));
    command.args([
        "--config",
        &env.file("root.toml", b"connect_timeout = \"60s\""),
    ]);
    command.args(line.split(' '));
    env.finish(command).await
}

async fn login(env: &TestEnv, token: &str) {
    let file = env.file("token", token.as_bytes());
    env.run(&["login", "--token-file", &file]).await.ok();
}

#[tokio::test(flavor = "multi_thread")]
#[cfg_attr(lacks = "fuse", ignore = "needs FUSE")]
async fn a_mount_follows_a_new_login_of_its_user_but_not_of_another() {
    let env = TestEnv::mounted().await;
    login(&env, &env.user_with_grant("ann", &["write"]).await).await;
    let _mount = env.fuse_as(None, "mount", &[]).await;
    let mut file = File::create(env.path("mount/f")).unwrap();
    file.write_all(b"data").unwrap();
    let rotated = as_root(&env, "admin user rotate-token ann").await.ok();
    login(&env, &rotated).await;
    file.sync_all().unwrap();
    drop(file);
    assert_eq!(as_root(&env, "fs cat /data/f").await.ok(), "data");

    // A rejected token makes the mount read its token file immediately.
    let admin = as_root(&env, "admin user add ops --admin").await.ok();
    login(&env, &admin).await;
    as_root(&env, "admin user remove ann").await.ok();
    for _ in 0..2 {
        let denied = File::open(env.path("mount/f")).unwrap_err();
        assert_eq!(denied.kind(), std::io::ErrorKind::PermissionDenied);
    }
    let tokens = || fs::read_dir(env.path("config/arustio/login.d")).unwrap();
    assert_eq!(tokens().count(), 1);
    env.run(&["logout"]).await.ok();
    assert_eq!(tokens().count(), 0);
}

/// Starts a proxy for `server` that terminates TLS with a CA of its own. Returns the proxy's address
/// and the fingerprint of that CA.
async fn start_proxy(server: String, trust: Trust) -> (String, String) {
    let ca = CertificateAuthority::member(&ClusterKey::new([7; 32]));
    let key = LeafKey::generate().unwrap();
    let leaf = ca.issue(METADATA_NAME, &key.public_key(), SystemClock.now());
    let chain = vec![leaf.unwrap(), ca.certificate().clone()];
    let mut config = rustls::ServerConfig::builder_with_provider(provider())
        .with_protocol_versions(&[&rustls::version::TLS13])
        .unwrap()
        .with_no_client_auth()
        .with_single_cert(chain, key.private_key())
        .unwrap();
    config.alpn_protocols = vec![b"h2".to_vec()];
    let acceptor = TlsAcceptor::from(Arc::new(config));
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    tokio::spawn(async move {
        while let Ok((client, _)) = listener.accept().await {
            let client = acceptor.accept(client);
            let server = server.clone();
            let trust = trust.clone();
            tokio::spawn(async move {
                let server = trust.connect(TcpStream::connect(server).await?, METADATA_NAME);
                let (mut client, mut server) = tokio::try_join!(client, server)?;
                tokio::io::copy_bidirectional(&mut client, &mut server).await
            });
        }
    });
    (address, ca.fingerprint().to_string())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_login_fails_if_the_server_reports_a_ca_that_it_does_not_use() {
    let env = TestEnv::mounted().await;
    let token = env.user_with_grant("ann", &["write"]).await;
    let token_file = env.file("token", token.as_bytes());
    let trust = Trust::from_fingerprint(token.trim().parse::<BearerToken>().unwrap().ca);
    let (proxy, ca) = start_proxy(env.address.clone(), trust).await;
    let through_proxy = async |verb| {
        let mut command = env.command();
        command.env("ARUSTIO_CA", &ca);
        command.args([verb, "--server", &proxy, "--token-file", &token_file]);
        env.finish(command).await
    };
    assert!(through_proxy("whoami").await.ok().contains("ann"));
    let output = through_proxy("login").await;
    output.fails("Unauthenticated", 5, &["not issued by the cluster's CA"]);
    assert!(!env.path("config/arustio/login.d").exists());
}

#[tokio::test(flavor = "multi_thread")]
#[cfg_attr(lacks = "fuse", ignore = "needs FUSE")]
async fn a_mount_follows_its_grant_from_write_to_read_and_back() {
    let env = TestEnv::mounted().await;
    env.s3.backdoor().put(BUCKET, "dir/f", "");
    let token = env.user_with_grant("ann", &["write"]).await;
    let mount = env.fuse_as(Some(&token), "mount", &[]).await;
    assert_eq!(mount.stdout_of("echo 1 > a; ls").await, "a\ndir");
    as_root(&env, "admin grant ann /data read").await.ok();
    assert_eq!(mount.stdout_of("ls dir; cat a").await, "f\n1");
    assert_ne!(mount.run("mkdir new").await.code, 0);
    as_root(&env, "admin grant ann /data write").await.ok();
    // The kernel caches the attributes of the directory briefly.
    let script = "until mkdir -p new; do sleep 0.1; done; echo 2 > new/b; cat new/b";
    assert_eq!(mount.stdout_of(script).await, "2");
}

/// Unmounts a mount that runs in the background.
struct Unmount(PathBuf);

impl Drop for Unmount {
    fn drop(&mut self) {
        let _unmounted = arustio_fuse::unmount(&self.0, true);
    }
}

#[tokio::test(flavor = "multi_thread")]
#[cfg_attr(lacks = "fuse", ignore = "needs FUSE")]
async fn a_write_that_fails_after_a_revocation_logs_that_cause() {
    let env = TestEnv::mounted().await;
    let token = env.user_with_grant("ann", &["write"]).await;
    let dir = Unmount(env.path("mount"));
    let mut command = env.command();
    command.env("ARUSTIO_TOKEN", token);
    command.env("XDG_CACHE_HOME", env.path("cache"));
    command.args(["fuse", "mount", "-o", "X-mount.mkdir"]);
    command.arg(&dir.0);
    env.finish(command).await.ok();
    let mut file = File::create(dir.0.join("data/f")).unwrap();
    file.write_all(b"data").unwrap();
    let printed = as_root(&env, "admin revoke ann /data").await.ok();
    let lifetime = ServerConfig::default().metadata.nodes.token_lifetime;
    assert_eq!(lifetime, Duration::from_secs(180));
    assert!(printed.contains("within 3 minutes"), "{printed}");
    file.sync_all().unwrap_err();
    eventually(async || {
        let log = fs::read_to_string(env.path("cache/arustio/mount.log")).unwrap();
        log.contains("was revoked").then_some(()).ok_or(log)
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn user_set_changes_only_the_properties_that_it_names() {
    let env = TestEnv::start().await;
    let add = "admin user add ann --group a --expires 1h";
    as_root(&env, add).await.ok();
    for (flags, admin, groups) in [
        ("--admin", true, json!(["a"])),
        ("--group b,c", true, json!(["b", "c"])),
        ("--no-admin --no-groups", false, json!([])),
    ] {
        let set = format!("admin user set ann {flags}");
        as_root(&env, &set).await.ok();
        let listed = as_root(&env, "admin user list --json").await.ok();
        let user: Value = listed.parse().unwrap();
        assert_eq!((&user["admin"], &user["groups"]), (&json!(admin), &groups));
    }
    for flags in ["", " --admin --no-admin", " --group a --no-groups"] {
        let set = format!("admin user set ann{flags}");
        assert_eq!(as_root(&env, &set).await.code, 2);
    }
    let rotate = "admin user rotate-token ann --expires never --json";
    let rotated: Value = as_root(&env, rotate).await.ok().parse().unwrap();
    assert_eq!(rotated["expires"], Value::Null);
}

#[tokio::test(flavor = "multi_thread")]
async fn mount_list_shows_a_credential_that_a_restore_has_omitted() {
    let mut env = TestEnv::mounted().await;
    let backup = env.path("backup");
    let data = env.path("restored");
    let backup = backup.to_str().unwrap();
    env.run(&["admin", "metadata", "backup", backup]).await.ok();
    let mut restore = Command::new(env!("CARGO_BIN_EXE_arustio-server-under-test"));
    restore.arg("--data-dir").arg(&data);
    restore.args(["metadata", "restore", backup]);
    env.finish(restore).await.ok();
    let server = ServerProcess::spawn(&mut server_command(&data))
        .await
        .unwrap();
    env.address = server.grpc.clone();
    let listed = env.run(&["fs", "list", "-v"]).await.ok();
    assert!(listed.contains("credential: missing"), "{listed}");
    let update =
        "fs update-mount /data -o access_key_id=minioadmin -o secret_access_key=minioadmin";
    as_root(&env, update).await.ok();
    let listed = env.run(&["fs", "list", "-v"]).await.ok();
    assert!(listed.contains("credential: set"), "{listed}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_block_node_reports_that_a_metadata_server_is_needed() {
    let env = TestEnv::start().await;
    let mut node = TestServer::new(|config| {
        config.server.role = vec![Role::Block];
        config.server.insecure = true;
        config.cluster.metadata = vec!["127.0.0.1:1".to_owned()];
    });
    node.open().await.unwrap();
    let config = env.file("timeout.toml", b"request_timeout = \"10s\"\n");
    let arguments = ["--config", &config, "--server", &node.address(), "whoami"];
    let output = env.run(&arguments).await;
    assert!(!output.stderr.contains("gRPC port"), "{output:?}");
    output.fails(
        "Unavailable",
        7,
        &["is a block node", "needs a metadata server"],
    );
}
