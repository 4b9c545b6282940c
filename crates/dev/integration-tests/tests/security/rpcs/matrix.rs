//! Sends one request as every kind of caller, to the leader and to a follower.
//!
//! By default, the callers of a row alternate between the two servers. The exhaustive variant sends
//! every request to both.

use std::collections::{BTreeSet, HashMap};
use std::fs;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use arustio_proto::failure::Failure;
use arustio_server::ServerTls;
use arustio_testkit::size::test_size;
use arustio_testkit::test_cluster::{TestCluster, TestServer, eventually};
use arustio_types::ErrorKind;
use arustio_types::access::Access;
use parking_lot::Mutex;
use prost::Message;

use super::hostile::{RawClient, anonymous, join_as_block_node};

/// The data directory that the block node's certificate names.
pub(super) const NODE_INSTANCE: u128 = 77;

/// A column of the matrix. The requests target the mount `/a`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(super) enum Caller {
    Anonymous,
    /// A former administrator and writer of `/a`.
    Removed,
    /// A block node that uses its certificate as a metadata server would, to forward a request.
    Impostor,
    BlockNode,
    NoGrant,
    /// A writer of `/b`.
    OtherWriter,
    Reader,
    Writer,
    Admin,
    /// A metadata server.
    Member,
}

const CALLERS: [Caller; 10] = [
    Caller::Anonymous,
    Caller::Removed,
    Caller::Impostor,
    Caller::BlockNode,
    Caller::NoGrant,
    Caller::OtherWriter,
    Caller::Reader,
    Caller::Writer,
    Caller::Admin,
    Caller::Member,
];

/// One cell of the matrix: a caller's connection to one server.
pub(super) struct Cell<'a> {
    pub(super) client: RawClient,
    pub(super) server: &'a TestServer,
    rpc: &'a str,
}

impl Cell<'_> {
    /// Sends `message` to the RPC of the row.
    pub(super) async fn send<R: Message + Default + 'static>(
        &self,
        message: impl Message + 'static,
    ) -> Result<R, Failure> {
        self.client.send(self.rpc, message).await
    }

    /// Sends `message` to the RPC of the row, for which any response shows that it was allowed.
    pub(super) async fn call(&self, message: impl Message + 'static) -> Result<bool, Failure> {
        self.send(message).await.map(|()| true)
    }
}

/// A group of three servers with the file `/a/file`, the mount `/b`, and every kind of caller.
pub(super) struct Matrix {
    pub(super) cluster: TestCluster,
    tokens: Vec<(Caller, String)>,
    node: Arc<ServerTls>,
    /// The open connections, by caller and member ID.
    connections: Mutex<HashMap<(Caller, u64), RawClient>>,
    started_rows: AtomicUsize,
    tested_rpcs: Mutex<BTreeSet<String>>,
    mismatches: Mutex<Vec<String>>,
}

impl Matrix {
    pub(super) async fn start() -> Self {
        let cluster = TestCluster::bootstrapped(3).await;
        let root = cluster.client().await;
        for name in ["a", "b"] {
            cluster.put(&format!("{name}/file"), name);
            let path = format!("/{name}");
            let uri = format!("s3://test-bucket/{name}");
            cluster.mount_unprobed(&root, &path, &uri).await;
        }
        let mut tokens = Vec::new();
        for (caller, name, grant) in [
            (Caller::Removed, "removed", Some(("/a", Access::Write))),
            (Caller::NoGrant, "nogrant", None),
            (Caller::OtherWriter, "other", Some(("/b", Access::Write))),
            (Caller::Reader, "reader", Some(("/a", Access::Read))),
            (Caller::Writer, "writer", Some(("/a", Access::Write))),
            (Caller::Admin, "admin", None),
        ] {
            let is_admin = matches!(caller, Caller::Admin | Caller::Removed);
            tokens.push((caller, cluster.add_user(name, is_admin, &[]).await));
            if let Some((path, access)) = grant {
                cluster.grant(name, path, access).await;
            }
        }
        cluster.admin().remove_user("removed").await.unwrap();
        Self {
            node: join_as_block_node(&cluster, NODE_INSTANCE).await,
            cluster,
            tokens,
            connections: Mutex::default(),
            started_rows: AtomicUsize::new(0),
            tested_rpcs: Mutex::default(),
            mismatches: Mutex::default(),
        }
    }

    pub(super) fn connect(&self, caller: Caller, server: &TestServer) -> RawClient {
        // A key rotation ends the connections of members.
        if caller == Caller::Member {
            return self.open(caller, server);
        }
        let mut connections = self.connections.lock();
        let entry = connections.entry((caller, server.member_id()));
        entry.or_insert_with(|| self.open(caller, server)).clone()
    }

    fn open(&self, caller: Caller, server: &TestServer) -> RawClient {
        let token = self.tokens.iter().find(|(owner, _)| *owner == caller);
        let credentials = match (caller, token) {
            (_, Some((_, token))) => self.cluster.config_as(token).credentials().unwrap(),
            (Caller::BlockNode | Caller::Impostor, _) => self.node.block_node_credentials(),
            (Caller::Member, _) => server.server().tls().unwrap().member_credentials(),
            _ => anonymous(&self.cluster),
        };
        let mut client = RawClient::new(&server.address(), &credentials);
        client.claims_forwarding = caller == Caller::Impostor;
        client
    }

    /// Runs one row. `expected` has a letter for each [`Caller`], in order, and spaces are ignored:
    ///
    /// - `A`: allowed. `request` returns `true`.
    /// - `H`: hidden. The request has no effect or the response omits the target, and `request`
    ///   returns `false`. Or it fails as for a missing target, with `NotFound` or `Stale`.
    /// - `D`, `U`, `I`: `PermissionDenied`, `Unauthenticated` and `InvalidArgument`.
    pub(super) async fn row(
        &self,
        rpc: &str,
        expected: &str,
        request: impl AsyncFn(&Cell<'_>) -> Result<bool, Failure>,
    ) {
        if expected.contains('A') {
            self.tested_rpcs.lock().insert(rpc.to_owned());
        }
        let send = async |caller, index: usize| {
            let server = &self.cluster.servers[index];
            let client = self.connect(caller, server);
            Box::pin(request(&Cell {
                client,
                server,
                rpc,
            }))
            .await
        };
        let leader = self.cluster.leader().await;
        let follower = self.cluster.follower().await;
        let row = self.started_rows.fetch_add(1, Ordering::Relaxed);
        let step = test_size(2, 1);
        for (route, index, shift) in [("the leader", leader, 0), ("a follower", follower, 1)] {
            let expected = expected.replace(' ', "");
            assert_eq!(expected.len(), CALLERS.len(), "{rpc}");
            let cells = CALLERS.into_iter().zip(expected.chars());
            for (caller, expected) in cells.skip((row + shift) % step).step_by(step) {
                let result = Box::pin(eventually(async || {
                    let mut result = send(caller, index).await;
                    // The requests that only members send are not forwarded.
                    if caller == Caller::Member && result.as_ref().is_err_and(|e| e.not_leader) {
                        result = send(caller, self.cluster.leader().await).await;
                    }
                    match result {
                        Err(failure) if is_transient(&failure) => {
                            Err(format!("{rpc} as {caller:?}: {failure}"))
                        }
                        result => Ok(result),
                    }
                }));
                let result = result.await;
                if letter(&result) != expected {
                    self.mismatches.lock().push(format!(
                        "{rpc} as {caller:?} to {route}: expected {expected}, got {result:?}"
                    ));
                }
            }
        }
    }

    /// Panics if a result was unexpected, or if an RPC has no row in which it is allowed.
    pub(super) async fn finish(mut self) {
        let mismatches = self.mismatches.into_inner();
        assert!(mismatches.is_empty(), "{mismatches:#?}");
        let mut declared = BTreeSet::new();
        let root = Path::new(env!("CARGO_MANIFEST_DIR"));
        collect_rpcs(&root.join("../../../proto/proto"), &mut declared);
        let tested = self.tested_rpcs.into_inner();
        let missing: Vec<_> = declared.symmetric_difference(&tested).collect();
        assert!(missing.is_empty(), "add a row for each of {missing:?}");
        drop(self.connections);
        self.cluster.stop_all().await;
    }
}

/// Returns whether a request may have failed only because of an election or a slow machine.
fn is_transient(failure: &Failure) -> bool {
    failure.undecided || matches!(failure.kind, ErrorKind::Unavailable | ErrorKind::Timeout)
}

fn letter(result: &Result<bool, Failure>) -> char {
    match result.as_ref().map_err(|failure| failure.kind) {
        Ok(true) => 'A',
        Ok(false) | Err(ErrorKind::NotFound | ErrorKind::Stale) => 'H',
        Err(ErrorKind::PermissionDenied) => 'D',
        Err(ErrorKind::Unauthenticated) => 'U',
        Err(ErrorKind::InvalidArgument) => 'I',
        Err(_) => '?',
    }
}

/// Adds the name of each RPC in the `.proto` files under `path`, without the leading `arustio.`.
pub(super) fn collect_rpcs(path: &Path, rpcs: &mut BTreeSet<String>) {
    if path.is_dir() {
        for entry in fs::read_dir(path).unwrap() {
            collect_rpcs(&entry.unwrap().path(), rpcs);
        }
        return;
    }
    let text = fs::read_to_string(path).unwrap();
    let code = text.lines().filter_map(|line| line.split("//").next());
    let words = code.flat_map(|line| line.split([' ', '\t', '(', ';', '{']));
    let words: Vec<_> = words.filter(|word| !word.is_empty()).collect();
    let mut package = "";
    let mut service = "";
    for pair in words.windows(2) {
        match pair[0] {
            "package" => package = pair[1].trim_start_matches("arustio."),
            "service" => service = pair[1],
            "rpc" => rpcs.extend([format!("{package}.{service}/{}", pair[1])]),
            _ => {}
        }
    }
}
