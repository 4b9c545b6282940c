//! The documented procedures after a cluster key was lost or stolen, a backup was restored, or a
//! majority was lost.

use std::fs;
use std::sync::Arc;

use arustio_auth::rotation::StoredKeys;
use arustio_proto::node::v1::HeartbeatRequest;
use arustio_proto::node::v1::node_service_client::NodeServiceClient;
use arustio_proto::users::v1::WhoAmIRequest;
use arustio_proto::users::v1::user_service_client::UserServiceClient;
use arustio_server::{Keys, ServerConfig, ServerTls};
use arustio_testkit::test_cluster::{eventually, with_timeout};
use arustio_types::SystemClock;
use serde_json::Value;
use tokio::net::TcpListener;

use crate::security::machine::{CLI, CLIENT_CONFIG, Machine, SERVER, finish};

impl Machine {
    fn key_file(&self) -> String {
        fs::read_to_string(self.data("cluster.key")).unwrap()
    }

    /// Stops the server, moves its data directory to `old`, and restores the file `backup`. Returns
    /// the output of the restore.
    async fn restore(&mut self, keep_key: bool) -> String {
        self.kill().await;
        let old = self.home.path().join("old");
        fs::rename(self.data(""), &old).unwrap();
        if keep_key {
            fs::create_dir(self.data("")).unwrap();
            fs::copy(old.join("cluster.key"), self.data("cluster.key")).unwrap();
        }
        self.run(SERVER, "metadata restore backup").await.unwrap()
    }

    /// Returns whether the holder of the key file `text` is accepted as a member, and whether it is
    /// accepted as a block node.
    async fn accepts(&self, text: &str) -> (bool, bool) {
        let keys = Arc::new(Keys::new(StoredKeys::parse(text).unwrap().ring()));
        let settings = ServerConfig::ephemeral(self.home.path());
        let tls =
            ServerTls::for_metadata_server(keys, &settings.tls_settings(), Arc::new(SystemClock))
                .unwrap();
        let mut users = UserServiceClient::new(self.channel(&tls.member_credentials()));
        let mut nodes = NodeServiceClient::new(self.channel(&tls.block_node_credentials()));
        (
            users.who_am_i(WhoAmIRequest {}).await.is_ok(),
            nodes.heartbeat(HeartbeatRequest::default()).await.is_ok(),
        )
    }
}

#[tokio::test]
async fn the_first_member_does_not_replace_a_lost_key() {
    let (mut one, token) = Machine::init().await;
    let mut two = Machine::new();
    two.start(&two.join_flags(&one, &token)).await;
    one.kill().await;
    fs::remove_file(one.data("cluster.key")).unwrap();
    for flags in ["", "--init"] {
        one.assert_rejected(flags, "Copy it from another metadata server")
            .await;
        assert!(!one.data("cluster.key").exists());
    }
    fs::copy(two.data("cluster.key"), one.data("cluster.key")).unwrap();
    one.start("").await;
    let removed = one.cli("admin raft remove 2").await;
    assert!(removed.contains("arustio admin rotate-key"), "{removed}");
}

#[tokio::test]
async fn a_restore_without_the_key_excludes_a_thief_that_followed_a_rotation() {
    let (mut one, token) = Machine::init().await;
    one.cli("fs mkdir /kept").await;
    let first = one.key_file();
    // The thief's own member receives the rotated key.
    let mut thief = Machine::new();
    thief.start(&thief.join_flags(&one, &token)).await;
    one.cli("admin rotate-key").await;
    let rotated = thief.key_file();
    assert_eq!(one.accepts(&rotated).await, (true, true));
    // The first key still yields the CA, which certifies block nodes.
    assert_eq!(one.accepts(&first).await, (false, true));

    one.cli("admin metadata backup backup").await;
    let report = one.restore(false).await;
    assert!(report.contains("a new cluster key and CA"), "{report}");
    one.start(&format!("--init --advertise {}", one.host)).await;
    assert!(one.cli("fs ls /").await.contains("kept"));
    one.wait_for_members(&[(1, &one, "voter")]).await;
    assert_eq!(one.accepts(&one.key_file()).await, (true, true));
    for stolen in [first, rotated] {
        assert_eq!(one.accepts(&stolen).await, (false, false));
    }
}

#[tokio::test]
async fn after_the_ca_is_replaced_users_need_its_fingerprint_or_a_new_token() {
    let (mut one, _) = Machine::init().await;
    let old_token = one.cli("admin user add ann").await;
    one.cli("admin metadata backup backup").await;
    one.restore(false).await;
    one.start(&format!("--init --advertise {}", one.host)).await;

    let identity: Value = one.cli("whoami --json").await.parse().unwrap();
    let new_ca = identity["ca"].as_str().unwrap();
    let client = Machine::new();
    let whoami = async |token: &str, ca: Option<&str>| {
        let mut command = client.command(CLI, "whoami");
        command.env("ARUSTIO_SERVER", one.address());
        command.envs(ca.map(|ca| ("ARUSTIO_CA", ca)));
        finish(command.env("ARUSTIO_TOKEN", token)).await
    };
    let error = whoami(&old_token, None).await.unwrap_err();
    assert!(error.contains("another cluster"), "{error}");
    whoami(&old_token, Some(new_ca)).await.unwrap();
    let new_token = one.cli("admin user rotate-token ann").await;
    assert!(whoami(&new_token, None).await.unwrap().contains("ann"));
    let error = whoami(&old_token, Some(new_ca)).await.unwrap_err();
    assert!(error.contains("Unauthenticated"), "{error}");
}

#[tokio::test]
async fn a_restore_with_the_key_reports_that_removed_block_nodes_return() {
    let (mut one, token) = Machine::init().await;
    let mut cache = Machine::new();
    cache
        .start(&(cache.join_flags(&one, &token) + " --role block"))
        .await;
    one.wait_for_nodes(&[(1, &one, "serves"), (2, &cache, "serves")])
        .await;
    one.cli("admin metadata backup backup").await;
    cache.kill().await;
    one.cli("admin node remove 2").await;

    let report = one.restore(true).await;
    assert!(report.contains("can register again"), "{report}");
    one.start(&format!("--init --advertise {}", one.host)).await;
    cache.start("").await;
    eventually(async || {
        let log = cache.read("stderr");
        let is_registered = log.contains("registered with the cluster");
        is_registered.then_some(()).ok_or(log)
    })
    .await;
    one.cli("admin node remove 2").await;
    with_timeout(cache.server.take().unwrap().wait())
        .await
        .unwrap();
    cache.assert_rejected("", "was removed").await;
}

/// Starts three voters with the member IDs 1 to 3.
async fn three_voters() -> [Machine; 3] {
    let (one, token) = Machine::init().await;
    let [mut two, mut three] = [(); 2].map(|()| Machine::new());
    two.start(&two.join_flags(&one, &token)).await;
    three.start(&three.join_flags(&one, &token)).await;
    let voters = [(1, &one, "voter"), (2, &two, "voter"), (3, &three, "voter")];
    one.wait_for_members(&voters).await;
    [one, two, three]
}

#[tokio::test]
async fn recovery_is_rejected_while_another_member_runs_and_changes_nothing() {
    let [mut one, mut two, mut three] = three_voters().await;
    // Member 2 stores this entry, and with it the addresses of all members.
    three.kill().await;
    one.cli("fs mkdir /before").await;
    two.assert_rejected("metadata recover", "is in use").await;
    three.start("").await;
    two.kill().await;
    let identity = fs::read(two.data("node.json")).unwrap();
    let error = two.run(SERVER, "metadata recover").await.unwrap_err();
    for expected in [
        "nothing was changed",
        &format!("member 1 at {}", one.address()),
        &format!("member 3 at {}", three.address()),
        "start this server instead",
        "log ends at entry",
    ] {
        assert!(error.contains(expected), "{error}");
    }
    assert!(!two.data("meta/recovering").exists());

    // One other member is enough, even if this server cannot authenticate it.
    one.kill().await;
    two.assert_rejected("metadata recover --force", "member 3 at")
        .await;
    let key = two.key_file();
    fs::write(two.data("cluster.key"), "ab".repeat(32)).unwrap();
    two.assert_rejected("metadata recover", "different cluster key")
        .await;
    fs::write(two.data("cluster.key"), key).unwrap();

    three.kill().await;
    let report = two.run(SERVER, "metadata recover --dry-run").await.unwrap();
    assert!(report.contains("can be recovered"), "{report}");
    assert_eq!(fs::read(two.data("node.json")).unwrap(), identity);
    tokio::join!(two.start(""), three.start(""));
    two.cli("fs mkdir /after").await;
}

#[tokio::test]
async fn recovery_needs_force_if_a_member_cannot_be_checked() {
    let (mut one, _) = Machine::init().await;
    one.kill().await;
    // The kernel accepts connections for a paused process in the same way.
    let paused = TcpListener::bind(one.address()).await.unwrap();
    one.assert_rejected("metadata recover", "add --force").await;
    drop(paused);

    // Linux fails a TCP connection to a multicast address as it does one without a route.
    let recover = async |arguments| {
        let mut command = one.command(SERVER, arguments);
        finish(command.env("ARUSTIO_CLUSTER__JOIN", "224.0.0.1:7411")).await
    };
    let error = recover("metadata recover").await.unwrap_err();
    assert!(error.contains("add --force"), "{error}");
    let report = recover("metadata recover --force").await.unwrap();
    assert!(report.contains("may be running at 224.0.0.1"), "{report}");
}

#[tokio::test]
async fn a_survivor_keeps_its_secrets_and_stops_the_old_members() {
    let [mut one, mut two, mut three] = three_voters().await;
    one.cli("admin rotate-key").await;
    // Member 2 must store every entry that is acknowledged from now on.
    three.kill().await;
    let user_token = one.cli("admin user add ann").await;
    one.cli("fs mkdir /kept").await;
    one.kill().await;
    two.kill().await;

    let report = two.run(SERVER, "metadata recover").await.unwrap();
    assert!(report.starts_with("recovered member 2 "), "{report}");
    assert!(report.contains("last change was at 2"), "{report}");
    // An operator who has not seen the report runs the command again.
    two.run(SERVER, "metadata recover").await.unwrap();
    two.start("").await;
    assert!(two.cli("fs ls /").await.contains("kept"));
    let user = two.cli_as(&user_token, "whoami").await.unwrap();
    assert!(user.contains("ann"), "{user}");

    let reason = "the cluster was recovered without it";
    tokio::join!(
        one.assert_rejected("", reason),
        three.assert_rejected("", reason)
    );
    one.assert_rejected("metadata recover", "already been recovered")
        .await;

    let token = two.cli("admin join-token --role metadata").await;
    let [mut four, mut five] = [(); 2].map(|()| Machine::new());
    four.start(&four.join_flags(&two, &token)).await;
    five.start(&five.join_flags(&two, &token)).await;
    let voters = [(2, &two, "voter"), (4, &four, "voter"), (5, &five, "voter")];
    two.wait_for_members(&voters).await;
}

#[tokio::test]
async fn a_manual_backup_to_a_store_refers_to_the_setting() {
    let (one, _) = Machine::init().await;
    let mut backup = one.command(CLI, "admin metadata backup s3://bucket/backup");
    backup.env("ARUSTIO_CONFIG", CLIENT_CONFIG);
    let error = finish(&mut backup).await.unwrap_err();
    assert!(error.contains("backup.location"), "{error}");
}
