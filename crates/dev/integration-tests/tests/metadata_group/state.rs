//! Tests of backing up, verifying and dumping the state of metadata servers.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use arustio_admin::{Admin, BackupStream, Verification};
use arustio_client::{ClientConfig, FsError};
use arustio_meta::MemberIdentity;
use arustio_meta::engine::{
    Batch, Durability, EngineKind, Family, KvEngine, KvEngineExt as _, MemEngine, Scan,
};
use arustio_meta::namespace::Namespace;
use arustio_meta::state_machine::{FeatureLevel, LogEntry, StateMachine as _};
use arustio_meta::store::MetadataStore as _;
use arustio_meta::{backup, inspect};
use arustio_server::Engine;
use arustio_testkit::test_cluster::{HANG_TIMEOUT, TestCluster};
use arustio_types::meta::credential::{Credential, SecretOptions};
use arustio_types::meta::mount::{MountCapabilities, MountSpec};
use arustio_types::meta::{Command, Outcome, Query, QueryResponse, RequestContext};
use arustio_types::{ByteSize, ClusterId, ErrorKind, FsPath, Incarnation, NodeId};
use tokio::runtime::Handle;
use tokio::task::{JoinHandle, spawn_blocking};

use crate::metadata_group::client::{Client, eventually, wait_until_visible};

const SECRET: &str = "a-secret-that-must-not-leak";

fn admin_client(cluster: &TestCluster) -> Admin {
    let config = ClientConfig::new().addresses(cluster.client_config().addresses);
    Admin::new(&config).unwrap()
}

/// Spawns a task that creates directories under `name`. Returns the flag that stops the task, and a
/// handle that yields the number of directories created.
fn spawn_writer(cluster: &TestCluster, name: &str) -> (Arc<AtomicBool>, JoinHandle<u64>) {
    let stop = Arc::new(AtomicBool::new(false));
    let mut client = Client::for_cluster(cluster);
    let stopped = Arc::clone(&stop);
    let base = name.to_owned();
    let runtime = Handle::current();
    let writer_task = spawn_blocking(move || {
        runtime.block_on(async {
            let mut created = 0;
            while !stopped.load(Ordering::Acquire) {
                client.mkdir(&format!("{base}/{created}")).await;
                created += 1;
            }
            created
        })
    });
    (stop, writer_task)
}

async fn read_backup(backup: &mut BackupStream) -> Result<Vec<u8>, FsError> {
    let mut bytes = Vec::new();
    while let Some(chunk) = backup.next().await? {
        bytes.extend_from_slice(&chunk);
    }
    Ok(bytes)
}

/// Restores a backup into an in-memory engine, and returns the resulting namespace.
fn restore_namespace(bytes: &[u8]) -> Namespace {
    let log = MemEngine::new(EngineKind::Log);
    let state = Arc::new(MemEngine::new(EngineKind::State));
    let identity = MemberIdentity {
        cluster: ClusterId::default(),
        incarnation: Incarnation::new(77),
        member: NodeId::new(1),
    };
    let mut reader = bytes;
    let report = backup::restore(&mut reader, &log, &*state, identity).unwrap();
    assert!(
        report.verified.is_consistent(),
        "{:?}",
        report.verified.problems
    );
    let cluster = report.summary.header.cluster;
    Namespace::open(state, cluster, identity.incarnation).unwrap()
}

/// Returns the number of temporary state copies in the data directory `data`.
fn count_state_copies(data: &Path) -> usize {
    let entries = std::fs::read_dir(data.join("meta/snapshots"));
    let names = entries.into_iter().flatten();
    let names = names.map(|entry| entry.unwrap().file_name());
    names
        .filter(|name| name.to_string_lossy().starts_with("copy-"))
        .count()
}

async fn wait_until_no_state_copies(data: &Path) {
    eventually("the copy is removed", async || {
        (count_state_copies(data) == 0).then_some(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn backup_under_load_contains_everything_acknowledged_before_it() {
    let mut cluster = TestCluster::bootstrapped(3).await;
    let mut client = Client::for_cluster(&cluster);
    let (stop, writer_task) = spawn_writer(&cluster, "/load");
    for number in 0..20 {
        client.mkdir(&format!("/before/{number}")).await;
        let mut backup = admin_client(&cluster).back_up().await.unwrap();
        let bytes = read_backup(&mut backup).await.unwrap();
        let summary = backup.completed().unwrap().clone();
        assert_eq!(summary.bytes, bytes.len() as u64);
        for member in &cluster.servers {
            assert_eq!(count_state_copies(member.data_dir()), 0);
        }
        let state = restore_namespace(&bytes);
        let path = FsPath::new(&format!("/before/{number}")).unwrap();
        let response = state
            .query(Query::Stat {
                path,
                guards: Vec::new(),
                headers: false,
            })
            .unwrap();
        assert!(matches!(response, QueryResponse::Status(_)), "{response:?}");
    }
    stop.store(true, Ordering::Release);
    assert!(writer_task.await.unwrap() > 0);
    cluster.stop_all().await;
}

/// Starts a server whose state spans several backup chunks, with a low `snapshot_rate` so that
/// backups are slow.
async fn cluster_with_slow_backups() -> TestCluster {
    let mut cluster = TestCluster::group(1, |_| ()).await;
    cluster.servers[0].start().await;
    cluster.stop_all().await;
    let Engine::Retained { state, .. } = &cluster.servers[0].engine else {
        panic!("expected the test engine");
    };
    let mut batch = Batch::new();
    for number in 0..40_u8 {
        batch.put(Family::Settings, [b'x', number], vec![number; 100 << 10]);
    }
    state.write(batch, Durability::Synced).unwrap();
    let mut config = cluster.servers[0].config.clone();
    config.metadata.raft.snapshot_rate = ByteSize::kib(64);
    cluster.servers[0].open_with(config).await.unwrap();
    cluster.servers[0].ready().await.unwrap();
    cluster
}

#[tokio::test(flavor = "multi_thread")]
async fn canceled_backup_is_cleaned_up_and_the_next_one_can_start() {
    let mut cluster = cluster_with_slow_backups().await;
    let admin = admin_client(&cluster);
    let data = cluster.servers[0].data_dir().to_owned();
    let mut backup = admin.back_up().await.unwrap();
    assert_eq!(backup.next().await.unwrap().unwrap().len(), 1 << 20);
    assert_eq!(count_state_copies(&data), 1);
    let error = admin.back_up().await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Conflict);
    assert!(error.message().contains("in progress"), "{error}");
    // The server keeps serving other requests during a backup.
    Client::for_cluster(&cluster).mkdir("/meanwhile").await;
    drop(backup);
    wait_until_no_state_copies(&data).await;
    eventually("the next backup starts", async || {
        admin.back_up().await.ok().map(drop)
    })
    .await;
    wait_until_no_state_copies(&data).await;
    cluster.stop_all().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn server_shutdown_aborts_a_backup_and_removes_its_state_copy() {
    let mut cluster = cluster_with_slow_backups().await;
    let admin = admin_client(&cluster);
    let mut backup = admin.back_up().await.unwrap();
    backup.next().await.unwrap();
    let stopped = tokio::time::timeout(HANG_TIMEOUT, cluster.stop_all());
    stopped.await.expect("the backup blocked the shutdown");
    let error = read_backup(&mut backup).await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Unavailable, "{error}");
    assert_eq!(count_state_copies(cluster.servers[0].data_dir()), 0);
    let error = admin_client(&cluster).back_up().await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Unavailable, "{error}");
    assert!(error.message().contains("cannot reach"), "{error}");
}

async fn verify_all(cluster: &TestCluster) -> Verification {
    let verification = admin_client(cluster).verify(None, 20, |_, _| {}).await;
    verification.unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn verify_passes_for_identical_members_when_idle_and_under_load() {
    let mut cluster = TestCluster::bootstrapped(3).await;
    Client::for_cluster(&cluster).mkdir("/a/b").await;
    for server in &cluster.servers {
        wait_until_visible(server, "/a/b").await;
    }
    let verification = verify_all(&cluster).await;
    verification.verdict().unwrap();
    for check in &verification.members {
        let report = check.report.as_ref().unwrap();
        assert_eq!((report.files, report.directories), (0, 3));
        assert_eq!(report.problem_count(), 0);
    }
    let (stop, writer_task) = spawn_writer(&cluster, "/load");
    for _ in 0..5 {
        let verification = verify_all(&cluster).await;
        verification.verdict().unwrap();
        let checksums = verification.compared.unwrap().unwrap();
        assert!(
            checksums.agree() && checksums.hashes.len() == 3,
            "{checksums:?}"
        );
    }
    stop.store(true, Ordering::Release);
    assert!(writer_task.await.unwrap() > 0);
    let admin = admin_client(&cluster);
    let only = admin.verify(Some(NodeId::new(2)), 20, |_, _| {});
    let only = only.await.unwrap();
    only.verdict().unwrap();
    assert_eq!(only.members.len(), 1);
    assert!(only.compared.is_none());
    cluster.stop_all().await;
}

/// Waits until every member has applied the leader's commit index. An entry that a quorum has
/// acknowledged may reach the last member later.
async fn wait_until_all_applied(cluster: &TestCluster) {
    let leader = cluster.leader().await;
    let commit = cluster.servers[leader].metadata().status().commit;
    eventually(
        "all members have applied the committed entries",
        async || {
            let applied = cluster.servers.iter();
            let mut applied = applied.map(|member| member.metadata().status().applied);
            applied.all(|applied| applied >= commit).then_some(())
        },
    )
    .await;
}

/// Stops a follower, applies `change` to its state engine, and restarts it. Returns its member ID.
async fn tamper_with_follower(
    cluster: &mut TestCluster,
    change: impl FnOnce(&Arc<dyn KvEngine>),
) -> NodeId {
    wait_until_all_applied(cluster).await;
    let index = cluster.follower().await;
    cluster.servers[index].stop().await;
    let Engine::Retained { state, .. } = &cluster.servers[index].engine else {
        panic!("expected the test engine");
    };
    change(state);
    cluster.servers[index].start().await;
    NodeId::new(cluster.servers[index].member_id())
}

#[tokio::test(flavor = "multi_thread")]
async fn verify_detects_a_damaged_record_and_reports_its_member() {
    let mut cluster = TestCluster::bootstrapped(3).await;
    Client::for_cluster(&cluster).mkdir("/a/b").await;
    let damaged_member = tamper_with_follower(&mut cluster, |state| {
        let names = state.scan_to_vec(Family::Dentries, Scan::all()).unwrap();
        let mut batch = Batch::new();
        batch.delete(Family::Dentries, names.last().unwrap().0.clone());
        state.write(batch, Durability::Synced).unwrap();
    })
    .await;
    let verification = verify_all(&cluster).await;
    for check in &verification.members {
        let problem_count = check.report.as_ref().unwrap().problem_count();
        assert_eq!(problem_count > 0, check.id == damaged_member, "{check:?}");
    }
    let error = verification.verdict().unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Corrupt);
    let expected_text = format!("member {damaged_member} has");
    assert!(error.message().contains(&expected_text), "{error}");
    cluster.stop_all().await;
}

/// Applies an extra command at the state's current log position, through the normal apply path. The
/// resulting state is internally consistent but differs from that of the other members.
fn diverge(state: &Arc<dyn KvEngine>, cluster: ClusterId, incarnation: Incarnation) {
    let mut namespace = Namespace::open(Arc::clone(state), cluster, incarnation).unwrap();
    let open = Command::OpenSession {
        nonce: 99,
        ttl: std::time::Duration::from_secs(300),
    };
    let payload = Namespace::encode(&RequestContext::default(), &open);
    let applied = namespace.applied();
    let entry = LogEntry {
        position: applied.position,
        time: applied.time,
        payload: &payload,
        level: FeatureLevel::FIRST,
        members: None,
    };
    namespace.apply(&[entry]).unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn verify_reports_a_diverged_member_when_idle_and_under_load() {
    let mut cluster = TestCluster::bootstrapped(3).await;
    Client::for_cluster(&cluster).mkdir("/a").await;
    let identity = cluster.servers[0].metadata().identity();
    let damaged_member = tamper_with_follower(&mut cluster, |state| {
        diverge(state, identity.cluster, identity.incarnation)
    })
    .await;
    let assert_member_reported = |verification: &Verification| {
        let error = verification.verdict().unwrap_err();
        assert_eq!(error.kind(), ErrorKind::Corrupt, "{error}");
        let expected_text = format!("versus member {damaged_member}.");
        assert!(error.message().contains(&expected_text), "{error}");
        let checksums = verification.compared.as_ref().unwrap().as_ref().unwrap();
        assert_eq!(checksums.groups()[1], [damaged_member]);
    };
    wait_until_all_applied(&cluster).await;
    assert_member_reported(&verify_all(&cluster).await);
    let (stop, writer_task) = spawn_writer(&cluster, "/load");
    for _ in 0..3 {
        assert_member_reported(&verify_all(&cluster).await);
    }
    stop.store(true, Ordering::Release);
    writer_task.await.unwrap();
    cluster.stop_all().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn verify_reports_a_stopped_member_and_checks_the_others() {
    let mut cluster = TestCluster::bootstrapped(3).await;
    Client::for_cluster(&cluster).mkdir("/a").await;
    let index = cluster.follower().await;
    cluster.servers[index].stop().await;
    let verification = verify_all(&cluster).await;
    let error = verification.verdict().unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Unavailable);
    let member_id = cluster.servers[index].member_id();
    assert!(
        error.to_string().contains(&format!("member {member_id}")),
        "{error}"
    );
    let checked = verification
        .members
        .iter()
        .filter(|check| check.report.is_ok());
    assert_eq!(checked.count(), 2);
    let admin = admin_client(&cluster);
    let none = admin.verify(Some(NodeId::new(9)), 20, |_, _| {});
    assert_eq!(none.await.unwrap_err().kind(), ErrorKind::NotFound);
    cluster.stop_all().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn dump_of_a_stopped_member_shows_its_records_and_no_secrets() {
    let mut cluster = TestCluster::bootstrapped(3).await;
    let mut client = Client::for_cluster(&cluster);
    let secrets = [("secret_access_key".to_owned(), SECRET.to_owned())];
    let mount = Command::Mount(MountSpec {
        path: FsPath::new("/data").unwrap(),
        uri: "s3://bucket/prefix".to_owned(),
        options: [].into(),
        credential: Credential::Clear(SecretOptions::new(secrets.into())),
        readonly: true,
        bound_to: None,
        capabilities: MountCapabilities::default(),
    });
    let mounted = client.propose(&mount).await;
    assert!(matches!(mounted, Outcome::Mounted { .. }), "{mounted:?}");
    client.mkdir("/seen/now").await;
    for server in &cluster.servers {
        wait_until_visible(server, "/seen/now").await;
    }
    cluster.stop_all().await;
    let hex: String = SECRET.bytes().map(|byte| format!("{byte:02x}")).collect();
    for server in &cluster.servers {
        let Engine::Retained { state, .. } = &server.engine else {
            panic!("the engines do not outlive the server");
        };
        let mut dumped = Vec::new();
        inspect::dump(&**state, EngineKind::State.families(), &mut dumped).unwrap();
        let text = String::from_utf8(dumped).unwrap();
        assert!(text.contains(r#""name":"now""#) && text.contains("s3://bucket/prefix"));
        assert!(text.contains(r#""family":"credentials""#), "{text}");
        assert!(!text.contains(SECRET) && !text.contains(&hex), "{text}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn single_member_can_be_verified_without_a_leader() {
    let mut cluster = TestCluster::bootstrapped(3).await;
    Client::for_cluster(&cluster).mkdir("/a").await;
    let survivor = cluster.follower().await;
    wait_until_visible(&cluster.servers[survivor], "/a").await;
    for index in (0..3).filter(|index| *index != survivor) {
        cluster.servers[index].stop().await;
    }
    let admin = admin_client(&cluster);
    let member_id = NodeId::new(cluster.servers[survivor].member_id());
    let verification = admin.verify(Some(member_id), 20, |_, _| {}).await.unwrap();
    verification.verdict().unwrap();
    cluster.stop_all().await;
}
