//! Servers that could never work in a cluster are rejected before they become members.

use std::path::Path;
use std::time::Duration;

use arustio_admin::{Admin, JoinRoles};
use arustio_server::ServerConfig;
use arustio_testkit::test_cluster::{TestServer, client_config, with_timeout};
use arustio_types::token::{BLOCK_NAME, METADATA_NAME};

use super::certificates::{ExternalCa, use_files};
use super::fixtures::start;

fn admin_of(server: &TestServer) -> Admin {
    Admin::new(&client_config(vec![server.address()])).unwrap()
}

/// Starts a metadata server that joins `leader`, without waiting until it is ready.
async fn join(
    leader: &TestServer,
    configure: impl FnOnce(&mut ServerConfig),
) -> Result<TestServer, String> {
    let admin = admin_of(leader);
    let issued = admin.create_join_token(JoinRoles::Metadata, Duration::from_secs(3_600));
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&file, issued.await.unwrap().token).unwrap();
    let mut server = TestServer::new(configure);
    server.config.cluster.join = vec![leader.address()];
    server.config.cluster.token_file = Some(file.path().to_owned());
    let opened = with_timeout(Box::pin(server.open())).await;
    opened.map(|()| server).map_err(|error| error.to_string())
}

async fn assert_not_added(
    leader: &TestServer,
    configure: impl FnOnce(&mut ServerConfig),
    expected: &str,
) {
    let error = join(leader, configure).await.unwrap_err();
    assert!(error.contains(expected), "{error}");
    assert_eq!(leader.metadata().membership().members.len(), 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_server_joins_a_cluster_with_certificate_files_only_with_files_of_its_ca() {
    let [dir, foreign, empty] = [(); 3].map(|()| tempfile::tempdir().unwrap());
    let names = [METADATA_NAME, BLOCK_NAME];
    ExternalCa::new().write(dir.path(), &names);
    ExternalCa::new().write(foreign.path(), &names);
    let files = |dir: &Path| {
        let dir = dir.to_owned();
        move |config: &mut ServerConfig| use_files(config, &dir)
    };
    let leader = start(files(dir.path())).await;
    assert_not_added(&leader, |_| (), "set tls.cert_file").await;
    assert_not_added(&leader, files(foreign.path()), "tls.ca_file has the CA").await;
    assert_not_added(&leader, files(empty.path()), "tls.cert_file").await;

    let mut joined = join(&leader, files(dir.path())).await.unwrap();
    joined.ready().await.unwrap();
    joined.stop().await;
    let error = admin_of(&leader).rotate_key().await.unwrap_err();
    let advice = "arustio admin raft remove 2";
    assert!(error.to_string().contains(advice), "{error}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_loopback_address_cannot_join_a_cluster_on_other_addresses() {
    let advertise = |host: &'static str| {
        move |config: &mut ServerConfig| config.server.advertise = Some(format!("{host}:7411"))
    };
    let leader = start(advertise("192.0.2.1")).await;
    for host in ["localhost", "127.0.0.2", "[::1]"] {
        assert_not_added(&leader, advertise(host), "is a loopback address").await;
    }
}
