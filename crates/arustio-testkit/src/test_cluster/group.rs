//! Metadata servers that found a group together.

use std::net::TcpListener;
use std::sync::atomic::{AtomicU16, Ordering};

use arustio_meta::namespace::limits::Limits;
use arustio_meta::store::{MetadataStore as _, RaftRole};
use arustio_server::{Engine, Role, Server, ServerConfig, data_dir};

use super::{LIMIT, TestCluster, TestServer, eventually};
use crate::s3::Profile;

impl TestCluster {
    /// Metadata servers that were given one list; they do not run yet.
    pub async fn group(count: u64, change: impl Fn(&mut ServerConfig)) -> Self {
        let folder = tempfile::tempdir().unwrap();
        let key = folder.path().join("cluster.key");
        data_dir::create_key_file(&key).unwrap();
        let mut servers: Vec<_> = (1..=count).map(TestServer::member).collect();
        let listed = |server: &TestServer| format!("{}={}", server.number(), server.address());
        let listed: Vec<_> = servers.iter().map(listed).collect();
        for server in &mut servers {
            server.config.cluster.members.clone_from(&listed);
            server.config.cluster.key_file = Some(key.clone());
            change(&mut server.config);
        }
        Self::of(Profile::Aws, servers, Some(folder)).await
    }

    /// Metadata servers that have founded a group.
    pub async fn founded(count: u64) -> Self {
        let mut cluster = Self::group(count, |_| ()).await;
        cluster.start_all().await;
        cluster
    }

    /// Another metadata server, with the list and the key of the first one. It does not run yet, and
    /// is no member before the group has taken it in.
    pub fn add_server(&mut self, number: u64) {
        let mut server = TestServer::member(number);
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

    /// Starts all servers and waits until the group is at rest: they take requests, and each has heard
    /// which rules the others know. They say that after they are ready, and it changes the membership.
    pub async fn start_all(&mut self) {
        for server in &mut self.servers {
            server.open().await.unwrap();
        }
        for server in &mut self.servers {
            server.ready().await.unwrap();
        }
        for server in &self.servers {
            eventually(async || match server.metadata().membership().level {
                Limits::NEWEST => Ok(()),
                older => Err(format!("{} follows {older:?}", server.address())),
            })
            .await;
        }
    }

    /// Stops those that run, one after the other.
    pub async fn stop_all(&mut self) {
        for server in &mut self.servers {
            server.stop().await;
        }
    }

    /// Which running server leads.
    pub async fn leader(&self) -> usize {
        eventually(async || {
            let leads = |server: &TestServer| {
                let metadata = server.running.as_ref().and_then(Server::metadata);
                metadata.is_some_and(|metadata| metadata.status().role == RaftRole::Leader)
            };
            self.servers.iter().position(leads).ok_or("nobody leads")
        })
        .await
    }

    /// A running server that does not lead.
    pub async fn follower(&self) -> usize {
        let leader = self.leader().await;
        let running = |at: &usize| *at != leader && self.servers[*at].running.is_some();
        (0..self.servers.len()).find(running).unwrap()
    }
}

impl TestServer {
    /// A metadata server that is to be a member of a group under this number. What it holds outlives
    /// a restart.
    fn member(number: u64) -> Self {
        let mut server = Self::new(|config| {
            config.server.role = vec![Role::Metadata];
            config.server.listen = free_address();
            // Who holds up the end shows.
            config.server.shutdown_grace = 10 * LIMIT;
            config.cluster.member = Some(number);
        });
        server.engine = Engine::retained();
        server
    }

    /// Its number among the metadata servers.
    pub fn number(&self) -> u64 {
        self.config.cluster.member.unwrap()
    }
}

/// An address of this process alone: other addresses of loopback than everybody's, so that no
/// outgoing connection takes the port while a server is down.
pub fn free_address() -> String {
    static NEXT: AtomicU16 = AtomicU16::new(1);
    let [_, _, high, low] = std::process::id().to_be_bytes();
    let number = NEXT.fetch_add(1, Ordering::Relaxed);
    let host = format!("127.{}.{}.{}", 64 + high % 128, low, number % 250 + 1);
    let listener = TcpListener::bind((host.as_str(), 0)).unwrap();
    listener.local_addr().unwrap().to_string()
}
