//! Namespace operations of several clients are linearizable. Also tests deleting and moving
//! directories in a local store.

use std::collections::HashMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use arustio_client::{
    Builder, Client, CreateOptions, DeleteOptions, ErrorKind, FileSystem as _, MountControl as _,
    MountRequest, RenameOptions, Result, StatOptions,
};
use arustio_meta::testing::history::{self, CallOutcome, linearizable};
use arustio_testkit::s3::Profile;
use arustio_testkit::size::test_size;
use arustio_testkit::test_cluster::{TestCluster, p, with_timeout};
use arustio_types::meta::setting::{PathConf, SyncInterval};
use arustio_types::{ContentId, SystemClock};
use arustio_ufs::local::LocalUfs;
use arustio_ufs::registry::{OpenRequest, UfsProvider, UfsRegistry};
use arustio_ufs::uri::Scheme;
use arustio_ufs::{UfsError, UnderFileSystem};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use crate::client::clients::FileSystemExt as _;
use crate::client::quick_clusters::mounted_as;

const PATHS: [&str; 3] = ["/data/a", "/data/b", "/data/d/c"];
const CLIENTS: u64 = 4;
const SYNC_ALWAYS: SyncInterval = SyncInterval::Every(Duration::ZERO);
/// A dummy content ID for a `Create` call that has not run yet. It is replaced with the ID of the
/// new file's content when the call returns.
const PLACEHOLDER_CONTENT: ContentId = ContentId::new(0);

type Call = history::Call<ContentId>;
type Event = history::Event<ContentId>;

fn random_call(rng: &mut StdRng) -> Call {
    let path = rng.random_range(0..PATHS.len());
    match rng.random_range(0..10) {
        0..3 => Call::Create(path, PLACEHOLDER_CONTENT),
        3..6 => Call::Stat(path),
        6..8 => Call::Delete(path),
        _ => Call::Rename(
            path,
            (path + rng.random_range(1..PATHS.len())) % PATHS.len(),
        ),
    }
}

async fn create_file(fs: &Client, path: &str) -> Result<ContentId> {
    let mut writer = fs.create_with(&p(path), CreateOptions::default()).await?;
    writer.write("bytes".into()).await?;
    Ok(writer.commit().await?.content)
}

/// Executes `call` and returns it with its outcome. A successful `Create` is returned with the
/// content id of the new file.
async fn execute(fs: &Client, call: Call) -> (Call, CallOutcome<ContentId>) {
    let path = |index: usize| p(PATHS[index]);
    let result = match call {
        Call::Create(at, _) => match create_file(fs, PATHS[at]).await {
            Ok(content) => return (Call::Create(at, content), CallOutcome::Done),
            Err(error) => Err(error),
        },
        Call::Stat(at) => {
            let seen = fs.stat(&path(at), StatOptions::default()).await;
            seen.map(|status| {
                CallOutcome::Seen(status.content_id().expect("every test path is a file"))
            })
        }
        Call::Delete(at) => {
            let removed = fs.delete(&path(at), DeleteOptions::default()).await;
            removed.map(|_| CallOutcome::Done)
        }
        Call::Rename(from, to) => {
            let from = path(from);
            let to = path(to);
            let moved = fs.rename_with(&from, &to, RenameOptions::default()).await;
            moved.map(|_| CallOutcome::Done)
        }
        Call::Write(..) | Call::Replace(..) | Call::List => panic!("{call:?} is never generated"),
    };
    let outcome = result.unwrap_or_else(|error| match error.kind() {
        ErrorKind::NotFound => CallOutcome::NotFound,
        ErrorKind::AlreadyExists => CallOutcome::Exists,
        // A conflict means that the call had no effect.
        ErrorKind::Conflict => CallOutcome::NoEffect,
        _ => panic!("{call:?}: {error}"),
    });
    (call, outcome)
}

async fn run_random_calls(fs: Client, seed: u64, clock: Arc<AtomicU64>) -> Vec<Event> {
    let mut rng = StdRng::seed_from_u64(seed);
    let mut events = Vec::new();
    for _ in 0..test_size(8, 16) {
        let call = random_call(&mut rng);
        let called = clock.fetch_add(1, Ordering::SeqCst);
        let (call, outcome) = execute(&fs, call).await;
        let returned = clock.fetch_add(1, Ordering::SeqCst);
        events.push(Event {
            call,
            outcome,
            called,
            returned,
        });
    }
    events
}

async fn record_history(profile: Profile, interval: SyncInterval, seed: u64) -> Vec<Event> {
    let (cluster, fs) = mounted_as(profile).await;
    fs.create_dir_all("/data/d").await.unwrap();
    let conf = PathConf {
        sync_interval: Some(interval),
        ..PathConf::default()
    };
    fs.set_conf(&p("/data"), conf, Vec::new()).await.unwrap();
    let clock = Arc::new(AtomicU64::new(0));
    let mut tasks = Vec::new();
    for client in 0..CLIENTS {
        let fs = cluster.client().await;
        let clock = Arc::clone(&clock);
        tasks.push(tokio::spawn(run_random_calls(
            fs,
            seed * CLIENTS + client,
            clock,
        )));
    }
    let mut events = Vec::new();
    for task in tasks {
        events.extend(with_timeout(task).await.unwrap());
    }
    fs.wait_until_no_pending_ops().await;
    assert_bucket_matches_namespace(&cluster, &fs).await;
    events
}

/// Asserts that the bucket contains exactly the entries that the namespace shows. Call this when no
/// operations are pending.
async fn assert_bucket_matches_namespace(cluster: &TestCluster, fs: &Client) {
    let mut shown = Vec::new();
    for (path, content) in fs.tree("/data").await {
        shown.push(match content {
            Some(_) => path,
            None => format!("{path}/"),
        });
    }
    shown.sort();
    assert_eq!(cluster.keys(), shown);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn histories_of_four_clients_are_linearizable() {
    let first: u64 = rand::random();
    let rounds = [
        (Profile::Aws, SyncInterval::Never),
        (Profile::Aws, SYNC_ALWAYS),
        (Profile::Minio, SYNC_ALWAYS),
    ];
    for (round, (profile, interval)) in rounds.into_iter().enumerate() {
        let seed = first.wrapping_add(round as u64) >> 8;
        println!("seed {seed}");
        let events = record_history(profile, interval, seed).await;
        let is_conflict = |event: &&Event| event.outcome == CallOutcome::NoEffect;
        let conflicts = events.iter().filter(is_conflict).count();
        assert!(
            conflicts * 4 < events.len(),
            "mostly conflicts: {events:#?}"
        );
        assert!(
            linearizable(PATHS.len(), &events),
            "seed {seed}: the history is not linearizable: {events:#?}"
        );
    }
}

#[tokio::test]
async fn acknowledged_changes_are_immediately_visible_to_other_clients() {
    let (cluster, one) = TestCluster::mounted().await;
    let two = cluster.client().await;
    let mut contents = HashMap::new();
    for i in 0..test_size(2, 8) {
        let path = format!("/data/d/f{i}");
        let moved = format!("/data/d/g{i}");
        // The second client first checks that neither path exists.
        assert!(!two.exists(&path).await.unwrap() && !two.exists(&moved).await.unwrap());
        let created = one.write_new(&path, &path).await.unwrap();
        contents.insert(moved.clone(), created.content);
        assert_eq!(two.read_to_string(&path).await.unwrap(), path);
        assert!(two.names("/data/d").await.contains(&format!("f{i}")));
        two.mv(&path, &moved).await.unwrap();
        assert!(!one.exists(&path).await.unwrap());
        assert_eq!(one.read_to_string(&moved).await.unwrap(), path);
        if i % 2 == 0 {
            one.rm(&moved).await.unwrap();
            assert!(!two.exists(&moved).await.unwrap());
            contents.remove(&moved);
        }
    }
    for (path, content) in contents {
        let status = two.stat(&p(&path), StatOptions::default()).await.unwrap();
        assert_eq!(
            status.content_id(),
            Some(content),
            "a rename should keep the content id"
        );
    }
}

#[tokio::test]
async fn a_removed_tree_leaves_no_directory_in_a_local_store() {
    let (_cluster, fs) = TestCluster::mounted().await;
    let store = tempfile::tempdir().unwrap();
    let uri = format!("file://{}", store.path().display());
    let mount = MountRequest::new(p("/local"), &uri);
    fs.mount(mount).await.unwrap();
    fs.create_dir_all("/local/c/a/b").await.unwrap();
    fs.create_dir_all("/local/c/z/y/x").await.unwrap();
    fs.write_new("/local/c/a/b/f", "x").await.unwrap();
    // Sync, so that the namespace records each directory as it exists in the store.
    fs.sync_all("/local").await;
    fs.rm_r("/local/c").await.unwrap();
    assert!(!store.path().join("c").exists());
    fs.sync_all("/local").await;
    assert!(!fs.exists("/local/c").await.unwrap());
}

/// Checks that removing a large tree leaves no directory in a local store. The tree's listing spans
/// several pages, so a directory can be on a different page than its contents.
#[tokio::test]
async fn a_large_removed_tree_leaves_no_directory_in_a_local_store() {
    let (_cluster, fs) = TestCluster::mounted().await;
    let store = tempfile::tempdir().unwrap();
    for outer in 0..30 {
        let dir = store.path().join(format!("c/{outer}/in"));
        std::fs::create_dir_all(&dir).unwrap();
        for inner in 0..40 {
            std::fs::write(dir.join(inner.to_string()), "x").unwrap();
        }
    }
    let uri = format!("file://{}", store.path().display());
    let mount = MountRequest::new(p("/local"), &uri);
    fs.mount(mount).await.unwrap();
    fs.sync_all("/local").await;
    fs.rm_r("/local/c").await.unwrap();
    assert!(!store.path().join("c").exists());
    fs.wait_until_no_pending_ops().await;
}

/// Checks that removing a tree from a local store also deletes implicit directories. The store
/// creates these as the parents of a written file, without a request to create a directory.
#[tokio::test]
async fn a_removed_tree_leaves_no_directory_that_files_were_written_into() {
    let (_cluster, fs) = TestCluster::mounted().await;
    let store = tempfile::tempdir().unwrap();
    let uri = format!("file://{}", store.path().display());
    fs.mount(MountRequest::new(p("/local"), &uri))
        .await
        .unwrap();
    let options = CreateOptions::new().parents(true);
    for path in ["c/a/in/f", "c/a/in/g", "c/z/y/x/f", "d/kept"] {
        let path = p(&format!("/local/{path}"));
        let mut writer = fs.create_with(&path, options.clone()).await.unwrap();
        writer.write("bytes".into()).await.unwrap();
        writer.commit().await.unwrap();
    }
    fs.rm_r("/local/c").await.unwrap();
    assert!(!store.path().join("c").exists());
    assert!(store.path().join("d/kept").exists());
    fs.sync_all("/local").await;
    assert!(!fs.exists("/local/c").await.unwrap());
    fs.wait_until_no_pending_ops().await;
}

/// Opens local directories as if their file system had no extended attributes.
#[derive(Debug, Default)]
struct NoXattrProvider {
    opens: AtomicU64,
}

impl UfsProvider for NoXattrProvider {
    fn open(&self, request: &OpenRequest) -> Result<Arc<dyn UnderFileSystem>, UfsError> {
        self.opens.fetch_add(1, Ordering::Relaxed);
        let root = PathBuf::from(format!("/{}", request.uri.path()));
        let ufs = LocalUfs::open(root, Arc::new(SystemClock))?;
        Ok(Arc::new(ufs.without_xattrs()))
    }
}

#[tokio::test]
async fn concurrent_first_calls_share_one_open_store() {
    let (cluster, admin) = TestCluster::mounted().await;
    let store = tempfile::tempdir().unwrap();
    let uri = format!("file://{}", store.path().display());
    admin
        .mount(MountRequest::new(p("/local"), &uri))
        .await
        .unwrap();
    let provider = Arc::new(NoXattrProvider::default());
    let registry = UfsRegistry::new(1).with(Scheme::File, Arc::<NoXattrProvider>::clone(&provider));
    let builder = Builder::isolated().config(cluster.client_config());
    // With several threads, each of them may open the store.
    let builder = builder.runtime(tokio::runtime::Handle::current());
    let fs = builder
        .registry(Arc::new(registry))
        .connect()
        .await
        .unwrap();
    let writes = (0..8).map(|number| fs.write(format!("/local/{number}"), "x"));
    futures::future::try_join_all(writes).await.unwrap();
    assert_eq!(provider.opens.load(Ordering::Relaxed), 1);
    fs.close().await.unwrap();
}

#[tokio::test]
async fn move_completes_in_a_store_that_cannot_record_write_ids() {
    let cluster = TestCluster::start().await;
    let registry =
        Arc::new(UfsRegistry::new(1).with(Scheme::File, Arc::new(NoXattrProvider::default())));
    let builder = Builder::isolated()
        .config(cluster.client_config())
        .registry(registry);
    let fs = builder.connect().await.unwrap();
    let store = tempfile::tempdir().unwrap();
    let uri = format!("file://{}", store.path().display());
    let mount = MountRequest::new(p("/local"), &uri);
    let mounted = fs.mount(mount).await.unwrap();
    let line = mounted.entry.spec.capabilities.line;
    assert!(line.contains("do not store a write ID"), "{line}");
    fs.write_new("/local/d/a", "moved").await.unwrap();
    fs.mv("/local/d/a", "/local/b").await.unwrap();
    fs.mv("/local/d", "/local/e").await.unwrap();
    fs.sync_all("/local").await;
    assert_eq!(fs.names("/local").await, ["b", "e"]);
    assert_eq!(fs.read_to_string("/local/b").await.unwrap(), "moved");
    assert!(!store.path().join("d").exists());
    fs.wait_until_no_pending_ops().await;
}
