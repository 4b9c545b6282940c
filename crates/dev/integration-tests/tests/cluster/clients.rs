//! Helpers that start a multi-process cluster and create clients and admin connections for it.

use std::path::Path;
use std::process::Output;

use arustio_admin::Admin;
use arustio_client::{
    Builder, Client, ClientConfig, FileSystem as _, ListOptions, MkdirOptions, Result,
};
use arustio_testkit::cluster::LocalCluster;
use arustio_testkit::test_cluster::{HANG_TIMEOUT, eventually, p};
use futures::TryStreamExt as _;

/// Starts a cluster with `metadata` metadata servers and `block` block nodes.
pub(crate) async fn start(metadata: usize, block: usize) -> LocalCluster {
    let program = Path::new(env!("CARGO_BIN_EXE_arustio-server-under-test"));
    let started = LocalCluster::temporary(program, metadata, block).await;
    started.unwrap()
}

async fn connect(addresses: Vec<String>) -> Client {
    let builder = Builder::isolated().config(config(addresses));
    builder.connect().await.unwrap()
}

fn config(addresses: Vec<String>) -> ClientConfig {
    ClientConfig::new()
        .addresses(addresses)
        .request_timeout(HANG_TIMEOUT)
}

/// Connects a client that is configured with the addresses of all metadata servers.
pub(crate) async fn client(cluster: &LocalCluster) -> Client {
    connect(cluster.plan().metadata()).await
}

/// Connects a client that is configured with only the address of the server named `node`.
pub(crate) async fn client_for_server(cluster: &LocalCluster, node: &str) -> Client {
    let address = cluster.plan().find(node).unwrap().grpc.to_string();
    connect(vec![address]).await
}

pub(crate) fn admin(cluster: &LocalCluster) -> Admin {
    let config = config(cluster.plan().metadata());
    Admin::new(&config).unwrap()
}

/// Waits until a server other than `name` is the leader, and returns the leader's name.
pub(crate) async fn leader_other_than(cluster: &LocalCluster, name: &str) -> String {
    let admin = &admin(cluster);
    eventually(async || {
        let group = admin.group().await.map_err(|error| error.to_string())?;
        let leader = group.leader.map(|leader| format!("meta-{leader}"));
        let leader = leader.filter(|leader| leader != name);
        leader.ok_or_else(|| format!("no leader other than {name:?} has been elected"))
    })
    .await
}

pub(crate) async fn leader(cluster: &LocalCluster) -> String {
    leader_other_than(cluster, "").await
}

/// Runs the CLI with `args` against the cluster and waits for it to exit.
pub(crate) async fn run_cli(cluster: &LocalCluster, args: &[&str]) -> Output {
    let command = tokio::process::Command::new(env!("CARGO_BIN_EXE_arustio-under-test"))
        .args(args)
        .env("ARUSTIO_SERVER", cluster.plan().metadata().join(","))
        .env("XDG_CONFIG_HOME", &cluster.plan().dir)
        .output();
    command.await.unwrap()
}

/// Creates a directory. Fails if it already exists.
pub(crate) async fn create_dir(fs: &Client, path: &str) -> Result<()> {
    let result = fs.mkdir(&p(path), MkdirOptions::default()).await;
    result.map(drop)
}

/// Returns the paths of all entries under `path`, recursively.
pub(crate) async fn list_recursive(fs: &Client, path: &str) -> Vec<String> {
    let options = ListOptions::new().recursive(true);
    let listed: Vec<_> = fs.list(&p(path), options).try_collect().await.unwrap();
    let paths = listed.into_iter().map(|status| status.path.to_string());
    paths.collect()
}
