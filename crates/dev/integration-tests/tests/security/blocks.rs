//! Tests of access control on block nodes, with a hostile frame client and with the library.

mod hostile;

use std::time::{Duration, Instant};

use arustio_admin::JoinRoles;
use arustio_client::{
    Builder, CacheControl as _, Client, ErrorKind, FileReader, LoadOptions, PinOptions,
};
use arustio_frames::boot_id;
use arustio_proto::frame::{FrameOperation, Header, Status};
use arustio_server::{Role, ServerConfig};
use arustio_testkit::s3::Profile;
use arustio_testkit::test_cluster::{
    HANG_TIMEOUT, TestCluster, TestServer, eventually, p, with_timeout,
};
use arustio_types::access::Access;
use arustio_types::cluster::DataEndpoints;
use arustio_types::meta::Command;
use arustio_types::{MountId, token::BLOCK_NAME};
use futures::TryStreamExt as _;
use hostile::{Connection, Probe, Transport, block_token, frames_address, trust};
use rustix::fs::OFlags;
use rustix::process::Uid;
use tokio::io::AsyncReadExt as _;
use tokio::net::{TcpListener, TcpSocket, TcpStream, UdpSocket, UnixListener};

use crate::security::reader_fills::mount_read_only;
use crate::security::readers::audit_log_with;
use crate::security::rpcs::hostile::{RawClient, heartbeat, join_as_block_node};

const LIFETIME: Duration = Duration::from_secs(2);
const UNAUTHENTICATED: Status = Status::Failed(ErrorKind::Unauthenticated);
const DENIED: Status = Status::Failed(ErrorKind::PermissionDenied);
const FILE: &str = "/a/file";
const FILE_BYTES: usize = 100_000;

fn short_tokens(config: &mut ServerConfig) {
    config.metadata.nodes.token_lifetime = LIFETIME;
}

/// A cluster with the mounts `/a` and `/b`, and the uncached file [`FILE`].
struct Fixture {
    cluster: TestCluster,
    admin: Client,
    a: MountId,
    b: MountId,
}

impl Fixture {
    async fn start(configure: impl FnOnce(&mut ServerConfig)) -> Self {
        let cluster = TestCluster::start_with(Profile::Aws, |config| {
            // Nothing is evicted, and writes never wait for the disk tier's startup scan.
            config.block.disk.capacity = Some(arustio_types::ByteSize::default());
            config.block.fill.lease = Duration::from_secs(60);
            configure(config);
        });
        Self::mount(cluster.await).await
    }

    async fn mount(cluster: TestCluster) -> Self {
        cluster.put("a/file", vec![7; FILE_BYTES]);
        let admin = cluster.client().await;
        let mut ids = Vec::new();
        for name in ["a", "b"] {
            let path = format!("/{name}");
            let uri = format!("s3://test-bucket/{name}");
            cluster.mount_unprobed(&admin, &path, &uri).await;
            ids.push(admin.metadata(&path).await.unwrap().mount.unwrap());
        }
        admin.metadata(FILE).await.unwrap();
        Self {
            cluster,
            admin,
            a: ids[0],
            b: ids[1],
        }
    }

    fn server(&self) -> &TestServer {
        &self.cluster.servers[0]
    }

    /// Adds a user with `grants`, and returns their access token.
    async fn user(&self, name: &str, grants: &[(&str, Access)]) -> String {
        let token = self.cluster.add_user(name, false, &[]).await;
        for (path, access) in grants {
            self.cluster.grant(name, path, *access).await;
        }
        token
    }

    async fn block_token(&self, access_token: &str) -> Vec<u8> {
        block_token(self.cluster.config_as(access_token)).await
    }

    /// Connects with the server's local token.
    async fn connect_as_admin(&self) -> Connection {
        let mut connection = Connection::open(self.server(), Transport::Plaintext).await;
        let token = hostile::local_token(self.server());
        assert_eq!(connection.hello(&token).await.0, Status::Ok);
        connection
    }

    /// Presents new block tokens until the node accepts one before it expires, and returns that.
    async fn present(&self, connection: &mut Connection, access_token: &str) -> Vec<u8> {
        with_timeout(async {
            loop {
                let token = self.block_token(access_token).await;
                if connection.hello(&token).await.0 == Status::Ok {
                    return token;
                }
                connection.reconnect_if_closed(self.server()).await;
            }
        })
        .await
    }

    async fn cached_bytes(&self) -> Option<u64> {
        let file = [self.admin.metadata(FILE).await.unwrap()];
        self.admin.cached_bytes(&file).await.unwrap()[0]
    }

    fn audit_log(&self) -> String {
        std::fs::read_to_string(self.server().data_dir().join("audit.log")).unwrap()
    }
}

async fn load(fs: &Client) -> arustio_client::Result<()> {
    let events = fs.load(vec![p(FILE)], LoadOptions::default());
    events.try_for_each(async |_| Ok(())).await
}

/// Reads the whole file, and returns whether it came from the cache.
async fn is_cache_hit(file: &dyn FileReader) -> bool {
    let before = file.stats().cache_bytes;
    // These reads are never sequential, so the handle buffers nothing.
    assert_eq!(
        file.read_at(1, FILE_BYTES).await.unwrap(),
        vec![7; FILE_BYTES - 1]
    );
    file.stats().cache_bytes > before
}

async fn wait_for_cache_hit(file: &dyn FileReader) {
    eventually(async || is_cache_hit(file).await.then_some(()).ok_or("a cache miss")).await;
}

#[tokio::test]
async fn every_frame_operation_needs_its_grant_on_the_mount_of_the_content_id() {
    let fixture = Fixture::start(|_| ()).await;
    let mut callers = vec![
        ("stranger", fixture.user("stranger", &[]).await, None),
        (
            "root",
            fixture.cluster.add_user("root", true, &[]).await,
            Some(Access::Write),
        ),
    ];
    // These users may write to `/b`, which some probes name to get at the blocks of `/a`.
    for (name, access) in [
        ("neighbor", None),
        ("reader", Some(Access::Read)),
        ("writer", Some(Access::Write)),
    ] {
        let mut grants = vec![("/b", Access::Write)];
        grants.extend(access.map(|access| ("/a", access)));
        callers.push((name, fixture.user(name, &grants).await, access));
    }
    let mut admin = fixture.connect_as_admin().await;
    for (name, access_token, access) in callers {
        for transport in [Transport::Tls, Transport::Unix] {
            let mut connection = Connection::open(fixture.server(), transport).await;
            fixture.present(&mut connection, &access_token).await;
            for probe in Probe::ALL {
                let target = admin.prepare(fixture.a, fixture.b).await;
                let status = connection.run(probe, &target).await;
                let case = format!("{name}, {transport:?}, {probe:?}");
                if access >= probe.needed_access() {
                    assert_eq!(status, Some(probe.success(transport)), "{case}");
                } else {
                    assert_eq!(status, Some(DENIED), "{case}");
                    admin.assert_unchanged(&target, &case).await;
                }
                admin.run(Probe::EndLease, &target).await;
            }
        }
    }
    let is_denial = |line: &&str| {
        ["\"reader\"", "frame_remove", "denied"]
            .iter()
            .all(|part| line.contains(part))
    };
    eventually(async || {
        fixture
            .audit_log()
            .lines()
            .find(is_denial)
            .map(drop)
            .ok_or("no record")
    })
    .await;
}

#[tokio::test]
async fn the_loader_of_another_node_can_read_blocks_but_not_change_them() {
    let fixture = Fixture::start(|_| ()).await;
    let tls = join_as_block_node(&fixture.cluster, 77).await;
    let client = RawClient::new(&fixture.server().address(), &tls.block_node_credentials());
    let register = Command::RegisterNode {
        instance: 77,
        address: "node:7411".to_owned(),
        weight: 100,
        data: DataEndpoints::default(),
    };
    client
        .propose(Default::default(), 0, &register)
        .await
        .unwrap();
    let nodes = fixture.cluster.admin().nodes().await.unwrap().nodes;
    let id = nodes.last().unwrap().id().get();
    assert!(
        heartbeat(&client, id - 1, 77)
            .await
            .unwrap()
            .loader_token
            .is_none()
    );
    let token = heartbeat(&client, id, 77)
        .await
        .unwrap()
        .loader_token
        .unwrap()
        .token;

    let mut admin = fixture.connect_as_admin().await;
    let target = admin.prepare(fixture.a, fixture.b).await;
    let mut connection = Connection::open(fixture.server(), Transport::Tls).await;
    assert_eq!(connection.hello(&token).await.0, Status::Ok);
    for probe in Probe::ALL {
        let is_allowed = probe.needed_access() <= Some(Access::Read);
        let expected = if is_allowed {
            probe.success(Transport::Tls)
        } else {
            DENIED
        };
        assert_eq!(
            connection.run(probe, &target).await,
            Some(expected),
            "{probe:?}"
        );
    }
    admin.assert_unchanged(&target, "a loader").await;
}

#[tokio::test]
async fn a_writer_cannot_change_the_blocks_of_a_read_only_mount() {
    let fixture = Fixture::start(|_| ()).await;
    let mount = mount_read_only(&fixture.cluster, "/models").await;
    let grants = [("/models", Access::Write), ("/b", Access::Write)];
    let token = fixture.user("writer", &grants).await;
    let mut admin = fixture.connect_as_admin().await;
    let target = admin.prepare(mount, fixture.b).await;
    let mut connection = Connection::open(fixture.server(), Transport::Tls).await;
    fixture.present(&mut connection, &token).await;
    for probe in Probe::ALL {
        let is_denied = connection.run(probe, &target).await == Some(DENIED);
        assert_eq!(
            is_denied,
            probe.needed_access() == Some(Access::Write),
            "{probe:?}"
        );
    }
    admin.assert_unchanged(&target, "a read-only mount").await;
}

#[tokio::test]
async fn a_discard_is_audited_and_removes_a_block_that_was_written_under_another_mount() {
    let fixture = Fixture::start(|_| ()).await;
    let mut connection = fixture.connect_as_admin().await;
    let target = connection.prepare(fixture.a, fixture.b).await;
    for status in [Status::Ok, Status::AlreadyPresent] {
        assert_eq!(connection.run(Probe::Write, &target).await, Some(status));
    }
    fixture.admin.free(&p("/a")).await.unwrap();
    assert_eq!(
        connection.run(Probe::Write, &target).await,
        Some(Status::Ok)
    );
    audit_log_with(&fixture.cluster, &["cache.discard"]).await;
}

#[test]
fn the_probes_cover_every_frame_operation() {
    for operation in FrameOperation::ALL {
        let is_probed = Probe::ALL
            .iter()
            .any(|probe| probe.operation() == operation);
        // `Hello` has its own tests.
        assert!(
            is_probed || operation == FrameOperation::Hello,
            "{operation:?}"
        );
    }
}

#[tokio::test]
async fn a_connection_without_a_valid_token_can_do_nothing() {
    let fixture = Fixture::start(short_tokens).await;
    let foreign = Fixture::start(|_| ()).await;
    let root = fixture.cluster.add_user("root", true, &[]).await;
    let expired = fixture.block_token(&root).await;
    let mut forged = fixture
        .block_token(&fixture.user("stranger", &[]).await)
        .await;
    // This byte makes the holder an administrator.
    forged[53] = 1;
    tokio::time::sleep(LIFETIME).await;
    let foreign_token = block_token(foreign.cluster.client_config()).await;
    let mut admin = fixture.connect_as_admin().await;
    let target = admin.prepare(fixture.a, fixture.b).await;
    for (token, reason) in [
        (Vec::new(), "token"),
        (root.clone().into_bytes(), "token"),
        (hostile::local_token(foreign.server()), "token"),
        (expired[..40].to_vec(), "truncated"),
        (forged, "invalid signature"),
        (expired.clone(), "expired"),
        (foreign_token, "another cluster"),
    ] {
        for transport in [Transport::Tls, Transport::Unix] {
            let mut connection = Connection::open(fixture.server(), transport).await;
            let (status, message) = connection.hello(&token).await;
            assert_eq!(status, UNAUTHENTICATED, "{reason}");
            assert!(message.contains(reason), "{reason}: {message}");
            for probe in Probe::ALL {
                assert_eq!(connection.run(probe, &target).await, None, "{probe:?}");
            }
        }
    }
    for probe in Probe::ALL {
        let mut connection = Connection::open(fixture.server(), Transport::Unix).await;
        let not_hello = Some(Status::Failed(ErrorKind::InvalidArgument));
        assert_eq!(connection.run(probe, &target).await, not_hello, "{probe:?}");
    }
    // Another block node's certificate is no substitute for a token.
    let node = join_as_block_node(&fixture.cluster, 77).await;
    let node = node.block_node_credentials().trust().unwrap();
    let socket = TcpStream::connect(frames_address(fixture.server())).await;
    let stream = node.connect(socket.unwrap(), BLOCK_NAME).await.unwrap();
    let mut connection = Connection::over(stream, Transport::Tls);
    assert_eq!(connection.hello(&[]).await.0, UNAUTHENTICATED);
    for probe in Probe::ALL {
        assert_eq!(connection.run(probe, &target).await, None, "{probe:?}");
    }
    admin.assert_unchanged(&target, "no valid token").await;
    let mut connection = Connection::open(fixture.server(), Transport::Tls).await;
    fixture.present(&mut connection, &root).await;
    assert!(!fixture.audit_log().contains(&root));
}

#[tokio::test]
async fn a_revoked_grant_ends_on_a_connection_that_stays_open() {
    let fixture = Fixture::start(short_tokens).await;
    let alice = fixture
        .user("alice", &[("/a", Access::Write), ("/b", Access::Write)])
        .await;
    let mut admin = fixture.connect_as_admin().await;
    let target = admin.prepare(fixture.a, fixture.b).await;
    let mut connections = Vec::new();
    for transport in [Transport::Tls, Transport::Unix] {
        let mut connection = Connection::open(fixture.server(), transport).await;
        let mut token = fixture.present(&mut connection, &alice).await;
        while connection.run(Probe::Read, &target).await == Some(UNAUTHENTICATED) {
            token = fixture.present(&mut connection, &alice).await;
        }
        connections.push((connection, token));
    }
    fixture.cluster.revoke("alice", "/a").await;
    tokio::time::sleep(LIFETIME).await;
    for (mut connection, old_token) in connections {
        assert_eq!(connection.hello(&old_token).await.0, UNAUTHENTICATED);
        for probe in Probe::ALL
            .into_iter()
            .filter(|probe| probe.needed_access().is_some())
        {
            assert_eq!(
                connection.run(probe, &target).await,
                Some(UNAUTHENTICATED),
                "{probe:?}"
            );
        }
        let mut status = Some(UNAUTHENTICATED);
        while status == Some(UNAUTHENTICATED) {
            fixture.present(&mut connection, &alice).await;
            status = connection.run(Probe::Read, &target).await;
        }
        assert_eq!(status, Some(DENIED));
    }
    admin.assert_unchanged(&target, "revoked").await;
}

#[tokio::test]
async fn a_removed_user_can_send_no_frame_once_the_token_has_expired() {
    let fixture = Fixture::start(short_tokens).await;
    let alice = fixture.user("alice", &[("/a", Access::Write)]).await;
    let mut admin = fixture.connect_as_admin().await;
    let target = admin.prepare(fixture.a, fixture.b).await;
    let mut connections = Vec::new();
    for transport in [Transport::Tls, Transport::Unix] {
        let mut connection = Connection::open(fixture.server(), transport).await;
        let token = fixture.present(&mut connection, &alice).await;
        connections.push((connection, token));
    }
    fixture.cluster.admin().remove_user("alice").await.unwrap();
    tokio::time::sleep(LIFETIME).await;
    for (mut connection, token) in connections {
        for probe in Probe::ALL {
            let expected = probe
                .needed_access()
                .map_or(Status::Ok, |_| UNAUTHENTICATED);
            let status = connection.run(probe, &target).await;
            assert_eq!(status, Some(expected), "{probe:?}");
        }
        assert_eq!(connection.hello(&token).await.0, UNAUTHENTICATED);
    }
    admin.assert_unchanged(&target, "removed").await;
}

#[tokio::test]
async fn a_block_only_node_enforces_grants_and_records_its_denials() {
    let fixture = Fixture::start(|config| config.server.role = vec![Role::Metadata]).await;
    let cluster = &fixture.cluster;
    let admin = cluster.admin();
    let join = admin
        .create_join_token(JoinRoles::Block, HANG_TIMEOUT)
        .await;
    let mut node = cluster.block_node(|config| {
        config.cluster.token = Some(join.unwrap().token.into());
        config.block.disk.capacity = Some(arustio_types::ByteSize::default());
    });
    node.start().await;
    let root = cluster.add_user("root", true, &[]).await;
    let reader = fixture.user("reader", &[("/a", Access::Read)]).await;
    // The node can verify tokens only after its first heartbeat.
    let connect = async |access_token: &str| {
        eventually(async || {
            let mut connection = Connection::open(&node, Transport::Tls).await;
            let token = fixture.block_token(access_token).await;
            let (status, message) = connection.hello(&token).await;
            (status == Status::Ok).then_some(connection).ok_or(message)
        })
        .await
    };
    let target = connect(&root).await.prepare(fixture.a, fixture.b).await;
    let mut connection = connect(&reader).await;
    assert_eq!(connection.run(Probe::Read, &target).await, Some(Status::Ok));
    assert_eq!(connection.run(Probe::Write, &target).await, Some(DENIED));
    drop(connection);
    let mut anonymous = Connection::open(&node, Transport::Tls).await;
    assert_eq!(anonymous.hello(root.as_bytes()).await.0, UNAUTHENTICATED);
    drop(anonymous);
    node.stop().await;

    let log = std::fs::read_to_string(node.data_dir().join("audit.log")).unwrap();
    let records: Vec<serde_json::Value> = log.lines().map(|line| line.parse().unwrap()).collect();
    let actions_of = |user: &str| -> Vec<_> {
        let denials = (records.iter())
            .filter(|record| record["user"] == user && record["outcome"] == "denied");
        denials.map(|record| &record["action"]).collect()
    };
    assert_eq!(actions_of("reader"), ["frame_write"], "{log}");
    assert!(!actions_of("anonymous").is_empty(), "{log}");
    assert!(!log.contains(&root));
}

/// Returns a socket whose listener the kernel reports as the user `uid`.
fn listen_as(uid: u32, path: &std::path::Path) -> std::io::Result<UnixListener> {
    let socket = std::os::unix::net::UnixListener::bind(path)?;
    socket.set_nonblocking(true)?;
    // The kernel records the credentials of the thread that has last called `listen`.
    let listen = || {
        rustix::thread::set_thread_uid(Uid::from_raw(uid))?;
        rustix::net::listen(&socket, 16)
    };
    std::thread::scope(|scope| scope.spawn(listen).join().unwrap())?;
    UnixListener::from_std(socket)
}

#[tokio::test]
#[cfg_attr(lacks = "root", ignore = "needs root")]
async fn a_block_node_cannot_get_a_local_token_through_a_socket_that_it_registers() {
    const INSTANCE: u128 = 77;
    const OTHER_USER: u32 = 54_321;
    let dir = tempfile::tempdir().unwrap();
    let foreign = listen_as(OTHER_USER, &dir.path().join("foreign"));
    let foreign = foreign.expect("only root can listen as another user");
    let own = UnixListener::bind(dir.path().join("own")).unwrap();
    let fixture = Fixture::start(|config| config.server.role = vec![Role::Metadata]).await;
    let cluster = &fixture.cluster;
    let address = fixture.server().address();
    let certificate = join_as_block_node(cluster, INSTANCE).await;
    let node = RawClient::new(&address, &certificate.block_node_credentials());
    // The socket of the client's own user shows that the attack reaches the check.
    for (listener, name, gets_token) in [(foreign, "foreign", false), (own, "own", true)] {
        let register = Command::RegisterNode {
            instance: INSTANCE,
            address: "node:7411".to_owned(),
            weight: 100,
            data: DataEndpoints {
                // Clients select the local token by this address, which is the metadata server's.
                frames: Some(address.clone()),
                socket: Some(dir.path().join(name).display().to_string()),
                host: boot_id(),
                socket_owner: Some(OTHER_USER),
                is_s3_server: false,
            },
        };
        let id = node.register(&register).await;
        let read = async {
            loop {
                heartbeat(&node, id, INSTANCE).await.unwrap();
                let builder = Builder::new().config(cluster.client_config());
                builder.connect().await.unwrap().read(FILE).await.unwrap();
            }
        };
        let receive = async {
            let (mut socket, _) = listener.accept().await.unwrap();
            let mut received = Vec::new();
            loop {
                let is_closed = socket.read_buf(&mut received).await.unwrap() == 0;
                let has_token = String::from_utf8_lossy(&received).contains("arustio_local_");
                if is_closed || has_token {
                    return has_token;
                }
            }
        };
        let has_token = with_timeout(Box::pin(async {
            tokio::select! {
                has_token = receive => has_token,
                never = read => never,
            }
        }));
        assert_eq!(has_token.await, gets_token, "{name}");
    }
}

#[tokio::test]
async fn a_readers_descriptor_is_not_writable() {
    let fixture = Fixture::start(|_| ()).await;
    let reader = fixture.user("reader", &[("/a", Access::Read)]).await;
    let target = fixture
        .connect_as_admin()
        .await
        .prepare(fixture.a, fixture.b)
        .await;
    let mut connection = Connection::open(fixture.server(), Transport::Unix).await;
    fixture.present(&mut connection, &reader).await;
    assert_eq!(connection.run(Probe::Pass, &target).await, Some(Status::Ok));
    let file = connection.descriptors.take().unwrap();
    assert_eq!(rustix::io::pread(&file, &mut [0; 1][..], 0), Ok(1));
    assert_eq!(
        rustix::fs::fcntl_getfl(&file).unwrap() & OFlags::ACCMODE,
        OFlags::RDONLY
    );
    let path = format!("/proc/self/fd/{}", std::os::fd::AsRawFd::as_raw_fd(&file));
    if let Ok(reopened) = std::fs::OpenOptions::new().write(true).open(path) {
        rustix::io::pwrite(&reopened, b"x", 0).unwrap_err();
        reopened.set_len(0).unwrap_err();
    }
}

#[tokio::test]
async fn plaintext_is_served_only_to_loopback_peers_with_the_local_token() {
    let fixture = Fixture::start(|_| ()).await;
    let server = fixture.server();
    let local_token = hostile::local_token(fixture.server());
    let admin_token = block_token(fixture.cluster.client_config()).await;
    let mut loopback = Connection::open(server, Transport::Plaintext).await;
    assert_eq!(loopback.hello(&local_token).await.0, Status::Ok);
    assert_eq!(loopback.hello(&admin_token).await.0, UNAUTHENTICATED);

    // Connecting a UDP socket sends nothing, and selects this host's address on the default route.
    let route = UdpSocket::bind("0.0.0.0:0").await.unwrap();
    route
        .connect("203.0.113.1:9")
        .await
        .expect("this test needs a default route");
    let connect_from_outside = async || {
        let socket = TcpSocket::new_v4().unwrap();
        socket
            .bind((route.local_addr().unwrap().ip(), 0).into())
            .unwrap();
        socket.connect(frames_address(server)).await.unwrap()
    };
    for (token, over_tls) in [(&local_token, UNAUTHENTICATED), (&admin_token, Status::Ok)] {
        let mut plaintext = Connection::over(connect_from_outside().await, Transport::Plaintext);
        let (status, message) = plaintext.hello(token).await;
        assert_eq!(status, UNAUTHENTICATED);
        assert!(message.contains("requires TLS"), "{message}");
        let stream = trust(server)
            .connect(connect_from_outside().await, BLOCK_NAME)
            .await;
        let mut tls = Connection::over(stream.unwrap(), Transport::Tls);
        assert_eq!(tls.hello(token).await.0, over_tls);
    }
}

#[tokio::test]
async fn an_insecure_node_rejects_tls_with_a_reason_and_serves_plaintext() {
    let fixture = Fixture::start(|config| config.server.insecure = true).await;
    let socket = TcpStream::connect(frames_address(fixture.server()))
        .await
        .unwrap();
    let error = trust(fixture.server())
        .connect(socket, BLOCK_NAME)
        .await
        .unwrap_err();
    assert!(error.to_string().contains("--insecure"), "{error}");
    let mut connection = Connection::open(fixture.server(), Transport::Plaintext).await;
    assert_eq!(connection.hello(&[]).await.0, Status::Ok);
    load(&fixture.admin).await.unwrap();
    assert!(is_cache_hit(&*fixture.admin.open(FILE).await.unwrap()).await);
}

#[tokio::test]
async fn an_impostor_on_a_loopback_port_gets_no_token_and_reads_use_the_store() {
    let impostor = TcpListener::bind("127.0.0.1:0").await.unwrap();
    // A server that was killed may have left its local token for this port.
    for dir in arustio_transport::token::user_token_dirs() {
        let name = format!("{}.token", impostor.local_addr().unwrap());
        let _usually_missing = std::fs::remove_file(dir.join(name));
    }
    let address = impostor.local_addr().unwrap().to_string();
    let fixture = Fixture::start(|config| config.frames.advertise = Some(address)).await;
    let alice = fixture.user("alice", &[("/a", Access::Write)]).await;
    let (first_bytes, mut received) = tokio::sync::mpsc::unbounded_channel();
    let listening = tokio::spawn(async move {
        loop {
            let (mut socket, _) = impostor.accept().await.unwrap();
            first_bytes.send(socket.read_u8().await.ok()).unwrap();
        }
    });
    for fs in [&fixture.cluster.connect_as(&alice).await, &fixture.admin] {
        assert!(!is_cache_hit(&*fs.open(FILE).await.unwrap()).await);
        let tls_handshake = 22;
        assert_eq!(
            with_timeout(received.recv()).await,
            Some(Some(tls_handshake))
        );
    }
    listening.abort();
}

#[tokio::test]
async fn only_an_administrator_can_free_pinned_data() {
    let fixture = Fixture::start(|config| {
        config.metadata.nodes.heartbeat = Duration::from_millis(50);
    })
    .await;
    let grants = [("/a", Access::Write), ("/b", Access::Write)];
    let token = fixture.user("writer", &grants).await;
    let fs = fixture.cluster.connect_as(&token).await;
    let admin = &fixture.admin;
    admin.pin(&p(FILE), PinOptions::new()).await.unwrap();
    load(admin).await.unwrap();
    for path in [FILE, "/a"] {
        let error = fs.free(&p(path)).await.unwrap_err();
        assert_eq!(error.kind(), ErrorKind::PermissionDenied);
        assert!(error.to_string().contains("pinned"), "{error}");
    }
    assert_eq!(fs.free(&p("/b")).await.unwrap().unreachable, 0);
    assert_eq!(fixture.cached_bytes().await, Some(FILE_BYTES as u64));

    admin.free(&p(FILE)).await.unwrap();
    assert_eq!(fixture.cached_bytes().await, Some(0));
}

#[tokio::test]
async fn a_plain_reader_uses_the_cache_but_never_tries_to_change_it() {
    let fixture = Fixture::start(|_| ()).await;
    let token = fixture.user("reader", &[("/a", Access::Read)]).await;
    let fs = fixture.cluster.connect_as(&token).await;
    let file = fs.open(FILE).await.unwrap();
    assert!(!is_cache_hit(&*file).await);
    assert_eq!(file.stats().fills, 0);
    load(&fs).await.unwrap();
    assert!(is_cache_hit(&*file).await);
    let errors = [
        fs.free(&p(FILE)).await.unwrap_err(),
        fs.free(&p("/a")).await.unwrap_err(),
    ];
    for error in errors {
        assert_eq!(error.kind(), ErrorKind::PermissionDenied);
        assert!(error.to_string().contains("write grant"), "{error}");
    }
    assert_eq!(fixture.cached_bytes().await, Some(FILE_BYTES as u64));

    // The new grant works immediately, on the connections that are already open.
    fixture.cluster.grant("reader", "/a", Access::Write).await;
    assert_eq!(fs.free(&p(FILE)).await.unwrap().unreachable, 0);
    assert_eq!(fixture.cached_bytes().await, Some(0));
    load(&fs).await.unwrap();
    assert_eq!(fixture.cached_bytes().await, Some(FILE_BYTES as u64));

    // Records are written in order, so this denial follows any that the client has caused.
    Connection::open(fixture.server(), Transport::Unix)
        .await
        .hello(&[])
        .await;
    let log = eventually(async || {
        Some(fixture.audit_log())
            .filter(|log| log.contains("frame_"))
            .ok_or("no record")
    })
    .await;
    let denials: Vec<_> = log.lines().filter(|line| line.contains("frame_")).collect();
    assert!(denials.iter().all(|line| !line.contains("reader")), "{log}");
}

#[tokio::test]
async fn a_large_file_is_filled_and_read_over_tls() {
    let fixture = Fixture::start(|_| ()).await;
    let period = Vec::from_iter((0..251 * 256_u32).map(|at| (at / 251) as u8));
    let mut data = period.repeat(312);
    data.truncate(20_000_003);
    fixture.cluster.put("b/large", data.clone());
    let token = fixture.user("alice", &[("/b", Access::Write)]).await;
    let fs = fixture.cluster.connect_as(&token).await;
    let events = fs.load(vec![p("/b/large")], LoadOptions::default());
    events.try_for_each(async |_| Ok(())).await.unwrap();
    let file = fs.open("/b/large").await.unwrap();
    assert!(file.read_at(0, data.len()).await.unwrap() == data);
    assert_eq!(file.stats().cache_bytes, data.len() as u64);
}

#[tokio::test]
async fn an_open_file_survives_renewals_and_leaves_the_cache_after_a_revocation() {
    let fixture = Fixture::start(short_tokens).await;
    let token = fixture.user("alice", &[("/a", Access::Write)]).await;
    load(&fixture.admin).await.unwrap();
    let mut files = Vec::new();
    // The first client reads over TLS, and the second through descriptors.
    for builder in [Builder::isolated(), Builder::new()] {
        let config = fixture.cluster.config_as(&token);
        let fs = builder.config(config).connect().await.unwrap();
        files.push((fs.open(FILE).await.unwrap(), fs));
    }
    let started = Instant::now();
    while started.elapsed() < 2 * LIFETIME {
        for (file, _) in &files {
            wait_for_cache_hit(&**file).await;
        }
        tokio::time::sleep(LIFETIME / 10).await;
    }
    fixture.cluster.revoke("alice", "/a").await;
    tokio::time::sleep(LIFETIME).await;
    for (file, _) in &files {
        // The read succeeds for as long as the client's credential for the store does.
        let before = file.stats().cache_bytes;
        let _ = file.read_at(1, FILE_BYTES).await;
        assert_eq!(file.stats().cache_bytes, before);
    }
}

#[tokio::test]
async fn clients_keep_using_the_cache_after_a_leader_change_and_a_node_restart() {
    let mut cluster = TestCluster::group(3, |config| config.server.role.push(Role::Block)).await;
    cluster.start_all().await;
    let mut fixture = Fixture::mount(cluster).await;
    let alice = fixture.user("alice", &[("/a", Access::Write)]).await;
    let fs = fixture.cluster.connect_as(&alice).await;
    let file = fs.open(FILE).await.unwrap();
    wait_for_cache_hit(&*file).await;
    let old_token = fixture.block_token(&alice).await;
    let old_leader = fixture.cluster.leader().await;
    for index in [old_leader, (old_leader + 1) % 3, (old_leader + 2) % 3] {
        fixture.cluster.servers[index].stop().await;
        fixture.cluster.servers[index].start().await;
    }
    // No running node has seen the clock of the first leader's process.
    let mut connection = Connection::open(fixture.server(), Transport::Tls).await;
    assert_eq!(connection.hello(&old_token).await.0, UNAUTHENTICATED);
    let ping = connection
        .request(Header::request(FrameOperation::Ping, 0), &[])
        .await;
    assert!(ping.is_none());
    wait_for_cache_hit(&*file).await;
}

#[tokio::test]
async fn connection_limit_is_named_over_tls_and_in_the_health() {
    let fixture = Fixture::start(|config| config.frames.connections = Some(1)).await;
    let _only = fixture.connect_as_admin().await;
    let token = fixture
        .block_token(&fixture.user("reader", &[]).await)
        .await;
    let mut surplus = Connection::open(fixture.server(), Transport::Tls).await;
    let (status, reason) = surplus.hello(&token).await;
    assert_eq!(status, Status::Busy);
    assert!(reason.contains("frames.connections"), "{reason}");
    eventually(async || {
        let health = fixture.cluster.admin().health().await.unwrap();
        let codes: Vec<_> = health.reasons.iter().map(|reason| reason.code).collect();
        codes
            .contains(&"connection_limit")
            .then_some(())
            .ok_or(codes.join(", "))
    })
    .await;
}

#[tokio::test]
async fn stalled_writes_fill_only_the_buffer_of_their_user() {
    let buffer = arustio_types::ByteSize::kib(64);
    let fixture = Fixture::start(|config| {
        config.frames.transfer_buffer = buffer;
        config.frames.stall_timeout = 10 * HANG_TIMEOUT;
    })
    .await;
    let connect = async |token: &str| {
        let mut connection = Connection::open(fixture.server(), Transport::Tls).await;
        fixture.present(&mut connection, token).await;
        connection
    };
    let eve = fixture.user("eve", &[("/a", Access::Write)]).await;
    let ann = fixture.user("ann", &[("/a", Access::Write)]).await;
    let mut admin = fixture.connect_as_admin().await;
    let target = admin.prepare(fixture.a, fixture.a).await;
    let full = admin.uploaded_bytes().await + buffer.get();
    let mut stalled = [connect(&eve).await, connect(&eve).await];
    for connection in &mut stalled {
        connection.start_write(&target).await;
    }
    with_timeout(async { while admin.uploaded_bytes().await < full {} }).await;
    for (token, expected) in [(&eve, Status::Busy), (&ann, Status::Ok)] {
        let status = connect(token).await.run(Probe::Write, &target).await;
        assert_eq!(status, Some(expected));
    }
}
