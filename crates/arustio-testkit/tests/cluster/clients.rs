//! Clients of a cluster of real processes, and its operator.

use std::path::Path;
use std::process::Output;

use arustio_client::admin::Admin;
use arustio_client::entropy::Entropy;
use arustio_client::{
    ArustioFileSystem, Builder, ClientConfig, FileSystem, ListOptions, MkdirOptions, Result,
};
use arustio_testkit::cluster::LocalCluster;
use arustio_testkit::test_cluster::{HANG_TIMEOUT, eventually, p};
use futures::TryStreamExt as _;

/// So many metadata servers and block nodes.
pub(crate) async fn start(metadata: usize, block: usize) -> LocalCluster {
    let program = Path::new(env!("CARGO_BIN_EXE_arustio-server-under-test"));
    let started = LocalCluster::temporary(program, metadata, block).await;
    started.unwrap()
}

async fn connect(addresses: Vec<String>) -> ArustioFileSystem {
    let builder = Builder::new().config(config(addresses));
    builder.connect().await.unwrap()
}

fn config(addresses: Vec<String>) -> ClientConfig {
    ClientConfig {
        addresses,
        request_timeout: HANG_TIMEOUT,
        ..ClientConfig::default()
    }
}

/// A client that knows all servers.
pub(crate) async fn client(cluster: &LocalCluster) -> ArustioFileSystem {
    connect(cluster.plan().metadata()).await
}

/// A client that was told of one server only.
pub(crate) async fn client_of(cluster: &LocalCluster, node: &str) -> ArustioFileSystem {
    let address = cluster.plan().find(node).unwrap().grpc.to_string();
    connect(vec![address]).await
}

pub(crate) fn admin(cluster: &LocalCluster) -> Admin {
    let config = config(cluster.plan().metadata());
    Admin::new(&config, Entropy::from_seed(1)).unwrap()
}

/// Waits until somebody leads whose name is not this one.
pub(crate) async fn leader_other_than(cluster: &LocalCluster, name: &str) -> String {
    let admin = &admin(cluster);
    eventually(async || {
        let group = admin.group().await.map_err(|error| error.to_string())?;
        let leader = group.leader.map(|leader| format!("meta-{leader}"));
        let leader = leader.filter(|leader| leader != name);
        leader.ok_or_else(|| format!("nobody else than {name:?} leads"))
    })
    .await
}

pub(crate) async fn leader(cluster: &LocalCluster) -> String {
    leader_other_than(cluster, "").await
}

/// The command, as an operator types it.
pub(crate) async fn command(cluster: &LocalCluster, words: &[&str]) -> Output {
    let command = tokio::process::Command::new(env!("CARGO_BIN_EXE_arustio-under-test"))
        .args(words)
        .env("ARUSTIO_SERVER", cluster.plan().metadata().join(","))
        .env("XDG_CONFIG_HOME", &cluster.plan().dir)
        .output();
    command.await.unwrap()
}

/// Makes a directory that must not be there yet.
pub(crate) async fn make(fs: &ArustioFileSystem, path: &str) -> Result<()> {
    let made = fs.mkdir(&p(path), MkdirOptions::default()).await;
    made.map(drop)
}

/// Everything below a path, as names.
pub(crate) async fn below(fs: &ArustioFileSystem, path: &str) -> Vec<String> {
    let options = ListOptions {
        recursive: true,
        ..ListOptions::default()
    };
    let listed: Vec<_> = fs.list(&p(path), options).try_collect().await.unwrap();
    let paths = listed.into_iter().map(|status| status.path.to_string());
    paths.collect()
}
