//! The pending operations and the clients of a cluster that is restored from a backup.

use std::collections::BTreeMap;
use std::sync::Arc;

use arustio_client::types::meta::Command;
use arustio_client::{
    Client, ErrorKind, FileSystem as _, HeldDecision, ListOptions, MountControl as _, ObjectsMove,
    PendingKind, RecoveryControl as _, RecoveryScanState, RenameOptions,
};
use arustio_meta::backup;
use arustio_server::Engine;
use arustio_testkit::s3::{FaultAction, FaultRule, Profile, S3Operation};
use arustio_testkit::size::test_size;
use arustio_testkit::test_cluster::{BUCKET, TestCluster, TestServer, p};
use arustio_types::Timestamp;
use futures::TryStreamExt as _;
use parking_lot::Mutex;

use crate::client::clients::{FileSystemExt as _, assert_fails, client_with_hook};

const SERVER: &str = env!("CARGO_BIN_EXE_arustio-server-under-test");

/// The number of files in a directory whose move is recorded as one effect.
const LARGE_DIRECTORY: usize = 260;

/// Each change, as the path that it removes, the new path of a move, and the number of files under
/// the path if that is a directory.
const CHANGES: [(&str, Option<&str>, usize); 5] = [
    ("file", None, 0),
    ("table", None, 40),
    ("model.tmp", Some("model"), 0),
    ("small", Some("small.old"), 3),
    ("large", Some("large.old"), LARGE_DIRECTORY),
];

/// A cluster that has completed one change, and a backup in which that change is still pending.
struct Scenario {
    cluster: TestCluster,
    backup: Arc<Mutex<Vec<u8>>>,
    /// The keys that the change has removed. Each object had its own key as its content.
    keys: Vec<String>,
}

impl Scenario {
    /// Returns a cluster, and a client that takes a backup when it has recorded a delete or rename.
    async fn start() -> (Self, Client) {
        let engine = Engine::retained();
        let Engine::Retained { state, .. } = engine.clone() else {
            panic!("{engine:?} is not retained");
        };
        let mut cluster = TestCluster::start_with(Profile::Aws, |_| ()).await;
        successor(&mut cluster, engine).await.start().await;
        let backup = Arc::new(Mutex::new(Vec::new()));
        let written = Arc::clone(&backup);
        // The only client waits for this hook, so the state does not change during the backup.
        let fs = client_with_hook(&cluster, move |command| {
            if matches!(command, Command::Rename(_) | Command::Delete(_)) {
                let mut bytes = Vec::new();
                backup::write(&*state, &mut bytes, Timestamp::default()).unwrap();
                *written.lock() = bytes;
            }
        });
        let fs = fs.await;
        let uri = format!("s3://{BUCKET}");
        cluster.mount_unprobed(&fs, "/data", &uri).await;
        let scenario = Self {
            cluster,
            backup,
            keys: Vec::new(),
        };
        (scenario, fs)
    }

    async fn new(from: &str, to: Option<&str>, files: usize) -> Self {
        let (scenario, fs) = Self::start().await;
        let cluster = &scenario.cluster;
        let mut keys: Vec<_> = (0..files).map(|n| format!("{from}/{n:03}")).collect();
        let from = format!("/data/{from}");
        if files == 0 {
            keys.push(from["/data/".len()..].to_owned());
            fs.write_new(&from, &keys[0]).await.unwrap();
        } else {
            keys.iter().for_each(|key| cluster.put(key, key.clone()));
        }
        match to {
            Some(to) => fs.mv(&from, &format!("/data/{to}")).await.unwrap(),
            None => drop(fs.rm_r(&from).await.unwrap()),
        }
        fs.close().await.unwrap();
        Self { keys, ..scenario }
    }

    /// Writes the removed objects again, with the same bytes.
    fn rewrite(&self) {
        for key in &self.keys {
            self.cluster.put(key, key.clone());
        }
    }

    /// Replaces the server by a restored one at the same address, and returns a new client.
    async fn restore(&mut self) -> Client {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&file, &*self.backup.lock()).unwrap();
        let server = successor(&mut self.cluster, Engine::Rocks).await;
        let mut restore = tokio::process::Command::new(SERVER);
        restore
            .env_remove("ARUSTIO_CONFIG")
            .env_remove("AWS_CA_BUNDLE");
        restore.arg("--data-dir").arg(server.data_dir());
        restore.args(["metadata", "restore"]).arg(file.path());
        let output = restore.output().await.unwrap();
        assert!(output.status.success(), "{output:?}");
        server.start().await;
        let fs = self.cluster.client().await;
        let mount = self
            .cluster
            .mount_request("/data", &format!("s3://{BUCKET}"));
        fs.update_mount(mount).await.unwrap();
        fs
    }

    /// Stops the server, because RocksDB aborts a process that exits while a database is closing.
    async fn stop(mut self) {
        self.cluster.servers[0].stop().await;
    }

    fn objects(&self) -> BTreeMap<String, String> {
        let keys = self.cluster.keys().into_iter();
        keys.filter_map(|key| Some((key.clone(), self.cluster.object(&key)?)))
            .collect()
    }
}

/// Replaces the server by an empty one with `engine` at the same address, and returns it unstarted.
async fn successor(cluster: &mut TestCluster, engine: Engine) -> &mut TestServer {
    let server = &mut cluster.servers[0];
    let address = server.address();
    server.stop().await;
    *server = TestServer::new(|config| {
        config.server.listen = address;
        config.frames.listen = Some("127.0.0.1:0".to_owned());
        config.s3.listen = Some("127.0.0.1:0".to_owned());
    });
    server.engine = engine;
    server
}

/// Asserts that the files under `/data` are exactly `objects`. A quick run compares every path and
/// size, but reads only a sample of a large set.
async fn assert_files(fs: &Client, objects: &BTreeMap<String, String>) {
    let entries = fs.list(&p("/data"), ListOptions::new().recursive(true));
    let entries: Vec<_> = entries.try_collect().await.unwrap();
    let files = entries.iter().filter(|entry| !entry.is_dir());
    let sizes: BTreeMap<_, _> = files
        .map(|file| (file.path.to_string(), file.size))
        .collect();
    let expected: BTreeMap<_, _> = objects
        .iter()
        .map(|(key, text)| (format!("/data/{key}"), text.len() as u64))
        .collect();
    assert_eq!(sizes, expected);
    for (key, text) in objects.iter().step_by(test_size(objects.len() / 8 + 1, 1)) {
        let read = fs.read_to_string(format!("/data/{key}")).await;
        assert_eq!(read.unwrap(), *text, "{key}");
    }
}

#[tokio::test]
async fn a_restore_holds_deletes_and_moves_and_discarding_them_leaves_the_store_alone() {
    for (from, to, count) in CHANGES {
        let mut scenario = Scenario::new(from, to, count).await;
        scenario.rewrite();
        let objects = scenario.objects();
        let fs = scenario.restore().await;
        let mut scan = RecoveryScanState::default();
        for _ in 0..2 {
            assert_eq!(fs.run_pending(&mut scan, 100).await.unwrap().seen, 0);
        }
        let settled = fs.settle_pending().await.unwrap();
        assert_eq!(settled.finished, 0);
        assert!(settled.failed[0].contains("--confirm"), "{settled:?}");
        let pending = fs.pending_ops().await;
        assert!(pending.iter().all(|item| item.kind == PendingKind::Held));

        let path = format!("/data/{}", scenario.keys[0]);
        let error = assert_fails(fs.overwrite(&path, "x").await, ErrorKind::PermissionDenied);
        assert!(error.message().contains("--discard"), "{error}");
        let elsewhere = fs.decide_held(&p("/data/x"), HeldDecision::Discard).await;
        assert_fails(elsewhere, ErrorKind::NotFound);

        let report = fs.decide_held(&p("/"), HeldDecision::Discard).await;
        assert_eq!(report.unwrap().finished, pending.len(), "{from}");
        assert_eq!(fs.pending_ops().await, [], "{from}");
        assert_eq!(scenario.objects(), objects, "{from}");
        assert_files(&fs, &objects).await;
        fs.overwrite(&path, "x").await.unwrap();
        scenario.stop().await;
    }
}

#[tokio::test]
async fn confirming_a_change_that_was_completed_spares_the_objects_written_since() {
    for (from, to, count) in CHANGES {
        let mut scenario = Scenario::new(from, to, count).await;
        // A move that is taken over deletes single objects, and compares the time in a
        // listing with that of a `HEAD`, which the store may have rounded up or down.
        if to.is_some() && count > 0 {
            tokio::time::sleep(std::time::Duration::from_secs(2)).await;
        }
        scenario.rewrite();
        let objects = scenario.objects();
        let fs = scenario.restore().await;
        let report = fs.decide_held(&p("/data"), HeldDecision::Confirm).await;
        assert_eq!(report.unwrap().failed, [""; 0], "{from}");
        assert_eq!(fs.pending_ops().await, [], "{from}");
        assert_eq!(scenario.objects(), objects, "{from}");
        fs.sync_all("/data").await;
        assert_files(&fs, &objects).await;
        scenario.stop().await;
    }
}

#[tokio::test]
async fn confirming_discards_a_move_whose_objects_were_written_since() {
    for has_destination in [true, false] {
        let mut scenario = Scenario::new("model.tmp", Some("model"), 0).await;
        // Stores report the time of a write in seconds.
        tokio::time::sleep(std::time::Duration::from_secs(2)).await;
        scenario.rewrite();
        if has_destination {
            scenario.cluster.put("model", "a newer model");
        } else {
            assert!(scenario.cluster.bucket().delete(BUCKET, "model"));
        }
        let objects = scenario.objects();
        let fs = scenario.restore().await;
        let report = fs.decide_held(&p("/data"), HeldDecision::Confirm).await;
        assert!(report.unwrap().failed[0].contains("discarded"));
        assert_eq!(fs.pending_ops().await, []);
        assert_eq!(scenario.objects(), objects);
        assert_files(&fs, &objects).await;
        scenario.stop().await;
    }
}

#[tokio::test]
async fn the_files_of_a_held_move_are_readable_from_either_key() {
    for (from, to, count) in CHANGES {
        let Some(to) = to else { continue };
        let mut scenario = Scenario::new(from, Some(to), count).await;
        let fs = scenario.restore().await;
        for (number, key) in scenario.keys.iter().take(2).enumerate() {
            let new_key = key.replacen(from, to, 1);
            if number == 1 {
                scenario.cluster.put(key, key.clone());
                assert!(scenario.cluster.bucket().delete(BUCKET, &new_key));
            }
            let read = fs.read_to_string(format!("/data/{new_key}")).await;
            assert_eq!(read.unwrap(), *key);
        }
        if let Some(key) = scenario.keys.get(2) {
            // Another writer's object is not the file, even with the same size.
            let new_key = key.replacen(from, to, 1);
            scenario.cluster.put(&new_key, "x".repeat(key.len()));
            assert_fails(fs.read(format!("/data/{new_key}")).await, ErrorKind::Stale);
        }
        scenario.stop().await;
    }
}

#[tokio::test]
async fn a_held_directory_swap_can_be_confirmed_or_discarded() {
    for (decision, dirs) in [
        (HeldDecision::Confirm, ["old", "current"]),
        (HeldDecision::Discard, ["current", "new"]),
    ] {
        let (mut scenario, fs) = Scenario::start().await;
        let keys = ["current/a", "current/b", "new/b", "new/c"];
        for key in keys {
            scenario.cluster.put(key, key);
        }
        let copies = FaultRule::new(FaultAction::Hang).on(S3Operation::CopyObject);
        scenario.cluster.fault(copies.key_prefix("old/"));
        let options = RenameOptions::new().objects(ObjectsMove::ByClient);
        for (from, to) in [
            ("/data/current", "/data/old"),
            ("/data/new", "/data/current"),
        ] {
            let renamed = fs.rename_with(&p(from), &p(to), options.clone()).await;
            renamed.unwrap();
        }
        let fs = scenario.restore().await;
        assert_eq!(fs.read_to_string("/data/current/b").await.unwrap(), "new/b");
        scenario.cluster.put("other/a", "other/a");
        let queued = fs
            .rename_with(&p("/data/other"), &p("/data/new"), options)
            .await;
        assert_fails(queued, ErrorKind::PermissionDenied);
        fs.rm_r("/data/other").await.unwrap();

        scenario.cluster.s3.faults().clear();
        let report = fs.decide_held(&p("/data"), decision).await.unwrap();
        assert_eq!(report.failed, [""; 0], "{decision:?}");
        fs.take_over_all().await;
        let expected = keys.into_iter().enumerate().map(|(index, key)| {
            let name = &key[key.len() - 1..];
            (format!("{}/{name}", dirs[index / 2]), key.to_owned())
        });
        let expected: BTreeMap<_, _> = expected.collect();
        assert_eq!(scenario.objects(), expected);
        assert_files(&fs, &expected).await;
        scenario.stop().await;
    }
}

#[tokio::test]
async fn a_client_from_before_a_restore_fails_before_it_accepts_data() {
    let mut scenario = Scenario::new("file", None, 0).await;
    let old = scenario.cluster.client().await;
    old.write_new("/data/kept", "x").await.unwrap();
    scenario.restore().await;
    let error = assert_fails(old.metadata("/data/new").await, ErrorKind::Stale);
    assert!(error.message().contains("restarting"), "{error}");
    assert_fails(old.open("/data/kept").await.map(drop), ErrorKind::Stale);
    scenario.stop().await;
}
