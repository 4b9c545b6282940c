//! Test clusters with a Raft group of several metadata servers.

use std::net::TcpListener;
use std::sync::atomic::{AtomicU16, Ordering};

use arustio_meta::store::{MetadataStore as _, RaftRole};
use arustio_server::{Engine, Role, Server, ServerConfig, data_dir};

use super::{HANG_TIMEOUT, TestCluster, TestServer, eventually};
use crate::s3::Profile;

impl TestCluster {
    /// Creates `count` metadata servers with the same member list and cluster key, without starting
    /// them.
    pub async fn group(count: u64, configure: impl Fn(&mut ServerConfig)) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let key = dir.path().join("cluster.key");
        data_dir::create_key_file(&key).unwrap();
        let mut servers: Vec<_> = (1..=count).map(TestServer::member).collect();
        let listed = |server: &TestServer| format!("{}={}", server.member_id(), server.address());
        let listed: Vec<_> = servers.iter().map(listed).collect();
        for server in &mut servers {
            server.config.cluster.members.clone_from(&listed);
            server.config.cluster.key_file = Some(key.clone());
            configure(&mut server.config);
        }
        Self::from_servers(Profile::Aws, servers, Some(dir)).await
    }

    /// Starts `count` metadata servers and waits until they have bootstrapped a group.
    pub async fn bootstrapped(count: u64) -> Self {
        let mut cluster = Self::group(count, |_| ()).await;
        cluster.start_all().await;
        cluster
    }

    /// Adds a metadata server with the first server's member list and cluster key, without starting
    /// it. It is not a member until it has been added to the group.
    pub fn add_server(&mut self, member_id: u64) {
        let mut server = TestServer::member(member_id);
        let first = &self.servers[0].config;
        server
            .config
            .cluster
            .members
            .clone_from(&first.cluster.members);
        server
            .config
            .cluster
            .key_file
            .clone_from(&first.cluster.key_file);
        server.config.metadata.clone_from(&first.metadata);
        self.servers.push(server);
    }

    /// Starts all servers, and waits until they are ready.
    pub async fn start_all(&mut self) {
        for server in &mut self.servers {
            server.open().await.unwrap();
        }
        for server in &mut self.servers {
            server.ready().await.unwrap();
        }
    }

    /// Stops all running servers, one at a time.
    pub async fn stop_all(&mut self) {
        for server in &mut self.servers {
            server.stop().await;
        }
    }

    /// Waits for a leader and returns its index in `servers`.
    pub async fn leader(&self) -> usize {
        eventually(async || {
            let is_leader = |server: &TestServer| {
                let metadata = server.running.as_ref().and_then(Server::metadata);
                metadata.is_some_and(|metadata| metadata.status().role == RaftRole::Leader)
            };
            self.servers
                .iter()
                .position(is_leader)
                .ok_or("there is no leader")
        })
        .await
    }

    /// Returns the index in `servers` of a running server that is not the leader.
    pub async fn follower(&self) -> usize {
        let leader = self.leader().await;
        let running = |index: &usize| *index != leader && self.servers[*index].running.is_some();
        (0..self.servers.len()).find(running).unwrap()
    }
}

impl TestServer {
    /// Creates a metadata server with this member ID. Its metadata survives restarts of the server.
    fn member(member_id: u64) -> Self {
        let mut server = Self::new(|config| {
            config.server.role = vec![Role::Metadata];
            config.server.listen = free_address();
            // With a grace period longer than the test timeout, anything that blocks shutdown fails
            // the test.
            config.server.shutdown_grace = 10 * HANG_TIMEOUT;
            config.cluster.member = Some(member_id);
        });
        server.engine = Engine::retained();
        server
    }

    /// Returns the server's member ID. Panics if none is configured.
    pub fn member_id(&self) -> u64 {
        self.config.cluster.member.unwrap()
    }
}

/// Returns a free address on a loopback IP derived from this process's ID. It avoids 127.0.0.1, so
/// that an outgoing connection cannot take the port while a server is down.
pub fn free_address() -> String {
    static NEXT: AtomicU16 = AtomicU16::new(1);
    let [_, _, high, low] = std::process::id().to_be_bytes();
    let number = NEXT.fetch_add(1, Ordering::Relaxed);
    let host = format!("127.{}.{}.{}", 64 + high % 128, low, number % 250 + 1);
    let listener = TcpListener::bind((host.as_str(), 0)).unwrap();
    listener.local_addr().unwrap().to_string()
}
