//! Tests of the `admin metadata` commands: backing up and verifying running servers, and
//! restoring a backup.

use std::path::Path;
use std::process::{Output, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use arustio_client::{Builder, Client, FileSystem as _, MkdirOptions, StatOptions};
use arustio_testkit::cluster::{LocalCluster, ServerProcess};
use arustio_testkit::processes::Process;
use arustio_testkit::test_cluster::{HANG_TIMEOUT, eventually, p};
use futures::StreamExt as _;
use futures::stream;
use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;
use tempfile::TempDir;
use tokio::process::Command;
use tokio::time::timeout;

use crate::cluster::clients::{client, create_dir, leader, run_cli, start};

fn text(bytes: &[u8]) -> String {
    String::from_utf8(bytes.to_vec()).unwrap()
}

/// Asserts that the command failed with the exit code `code` and the error kind `kind`, and returns
/// its stderr.
#[track_caller]
fn assert_failed(output: &Output, code: i32, kind: &str) -> String {
    let printed = text(&output.stderr);
    assert_eq!(output.status.code(), Some(code), "{printed}");
    assert!(printed.contains(&format!("error[{kind}]: ")), "{printed}");
    printed
}

#[track_caller]
fn assert_succeeded(output: &Output) -> String {
    assert!(output.status.success(), "{}", text(&output.stderr));
    text(&output.stdout)
}

fn file_names(dir: &Path) -> Vec<String> {
    let file_names = std::fs::read_dir(dir).into_iter().flatten();
    let file_names = file_names.map(|entry| entry.unwrap().file_name());
    file_names.map(|name| name.into_string().unwrap()).collect()
}

/// Returns a temporary directory and the path of a backup file in it.
fn backup_target() -> (TempDir, String) {
    let temp_dir = tempfile::tempdir().unwrap();
    let file = temp_dir.path().join("metadata.backup");
    let file = file.to_str().unwrap().to_owned();
    (temp_dir, file)
}

/// Starts a standalone metadata server on the data directory `data`. Returns the process, which is
/// killed on drop, and its gRPC address.
async fn daemon(data: &Path) -> (Process, String) {
    let mut command = Command::new(env!("CARGO_BIN_EXE_arustio-server-under-test"));
    ServerProcess::configure(&mut command, data);
    command.args(["--role", "metadata"]);
    let server = ServerProcess::spawn(&mut command).await.unwrap();
    (server.process, server.grpc)
}

async fn run_offline(data: &Path, args: &[&str]) -> Output {
    let mut command = Command::new(env!("CARGO_BIN_EXE_arustio-server-under-test"));
    command.arg("--data-dir").arg(data).args(args);
    command.env_remove("ARUSTIO_CONFIG").output().await.unwrap()
}

/// Creates directories until `stop` is set, and returns how many it created.
async fn write(fs: Client, stop: Arc<AtomicBool>) -> usize {
    create_dir(&fs, "/load").await.unwrap();
    let mut created = 0;
    while !stop.load(Ordering::Acquire) {
        create_dir(&fs, &format!("/load/{created}")).await.unwrap();
        created += 1;
    }
    fs.close().await.unwrap();
    created
}

#[tokio::test(flavor = "multi_thread")]
async fn backup_under_load_restores_everything_acknowledged_before_it() {
    let cluster = start(3, 0).await;
    let fs = client(&cluster).await;
    create_dir(&fs, "/before").await.unwrap();
    let stop = Arc::new(AtomicBool::new(false));
    let writer_task = tokio::spawn(write(client(&cluster).await, Arc::clone(&stop)));
    for number in 0..50 {
        create_dir(&fs, &format!("/before/{number}")).await.unwrap();
    }
    let (temp_dir, file) = backup_target();
    let args = ["--json", "admin", "metadata", "backup", &file];
    let summary = assert_succeeded(&run_cli(&cluster, &args).await);
    stop.store(true, Ordering::Release);
    assert!(writer_task.await.unwrap() > 0);
    let summary: Value = serde_json::from_str(&summary).unwrap();
    let bytes = std::fs::metadata(&file).unwrap().len();
    assert_eq!(summary["bytes"], bytes);
    assert!(summary["records"].as_u64().unwrap() > 50, "{summary}");
    assert_eq!(file_names(temp_dir.path()), ["metadata.backup"]);
    let again = run_cli(&cluster, &["admin", "metadata", "backup", &file]).await;
    assert_failed(&again, 4, "AlreadyExists");
    assert_eq!(std::fs::metadata(&file).unwrap().len(), bytes);

    let data = temp_dir.path().join("data");
    assert_succeeded(&run_offline(&data, &["metadata", "restore", &file]).await);
    assert_succeeded(&run_offline(&data, &["metadata", "verify"]).await);
    let dumped = assert_succeeded(&run_offline(&data, &["metadata", "dump"]).await);
    let records: Vec<Value> = dumped.lines().map(|line| line.parse().unwrap()).collect();
    assert!(
        records
            .iter()
            .any(|record| record["key"]["name"] == "before"),
        "{dumped}"
    );
    let (_daemon, address) = daemon(&data).await;
    let restored = Builder::isolated()
        .addresses([address])
        .connect()
        .await
        .unwrap();
    for number in 0..50 {
        let path = p(&format!("/before/{number}"));
        restored.stat(&path, StatOptions::default()).await.unwrap();
    }
    restored.close().await.unwrap();
    fs.close().await.unwrap();
}

#[tokio::test]
async fn failed_backup_reports_the_reason_and_leaves_no_file() {
    let mut cluster = start(1, 0).await;
    let (temp_dir, file) = backup_target();
    let in_missing_dir = temp_dir.path().join("no/such/directory/file");
    let args = [
        "admin",
        "metadata",
        "backup",
        in_missing_dir.to_str().unwrap(),
    ];
    assert_failed(&run_cli(&cluster, &args).await, 3, "NotFound");
    let plain = temp_dir.path().join("plain");
    std::fs::write(&plain, "x").unwrap();
    let under_file = plain.join("file");
    let args = ["admin", "metadata", "backup", under_file.to_str().unwrap()];
    assert_failed(&run_cli(&cluster, &args).await, 9, "NotADirectory");
    std::fs::remove_file(&plain).unwrap();

    // A file size limit of zero simulates a full disk.
    let mut full = Command::new("sh");
    let script = "trap '' XFSZ; ulimit -f 0; exec \"$@\"";
    let arustio = env!("CARGO_BIN_EXE_arustio-under-test");
    full.args([
        "-c", script, "sh", arustio, "admin", "metadata", "backup", &file,
    ]);
    full.env("ARUSTIO_SERVER", cluster.plan().metadata().join(","));
    let full = full.output().await.unwrap();
    assert!(!full.status.success());
    let printed = text(&full.stderr);
    assert!(printed.contains("File too large"), "{printed}");
    assert_eq!(file_names(temp_dir.path()), [""; 0]);

    cluster.down().await.unwrap();
    for subcommand in [&["backup", file.as_str()][..], &["verify"]] {
        let args = [&["admin", "metadata"], subcommand].concat();
        let printed = assert_failed(&run_cli(&cluster, &args).await, 7, "Unavailable");
        assert!(printed.contains("cannot reach"), "{printed}");
    }
    assert_eq!(file_names(temp_dir.path()), [""; 0]);
}

/// Starts a server whose state spans more than one backup chunk, with a low `snapshot_rate` so that
/// backups are slow.
async fn cluster_with_slow_backups() -> LocalCluster {
    let mut cluster = start(1, 0).await;
    let fs = client(&cluster).await;
    // Long names and deep paths make the state large with few commands.
    let names = (0..313).map(|number| format!("/{number}-{}", "x".repeat(240)).repeat(16));
    stream::iter(names)
        .for_each_concurrent(64, |name| {
            let fs = &fs;
            let options = MkdirOptions::new().parents(true);
            async move {
                fs.mkdir(&p(&name), options).await.unwrap();
            }
        })
        .await;
    fs.close().await.unwrap();
    cluster.signal("meta-1", Signal::TERM).await.unwrap();
    let config = &cluster.plan().find("meta-1").unwrap().config;
    let mut settings = std::fs::read_to_string(config).unwrap();
    settings.push_str("\n[metadata.raft]\nsnapshot_rate = \"64KiB\"\n");
    std::fs::write(config, settings).unwrap();
    cluster.start("meta-1").await.unwrap();
    cluster
}

#[tokio::test(flavor = "multi_thread")]
async fn backup_leaves_no_files_after_ctrl_c_or_a_server_crash() {
    let mut cluster = cluster_with_slow_backups().await;
    let (temp_dir, file) = backup_target();
    let server = cluster.plan().metadata().join(",");
    let data = cluster.plan().find("meta-1").unwrap().data.clone();
    let snapshots = data.join("meta/snapshots");
    let start_backup = || {
        let mut command = Command::new(env!("CARGO_BIN_EXE_arustio-under-test"));
        command.args(["admin", "metadata", "backup", &file]);
        command.env("ARUSTIO_SERVER", &server).kill_on_drop(true);
        command.stderr(Stdio::piped()).spawn().unwrap()
    };
    let first_chunk_written = async || {
        let entries = std::fs::read_dir(temp_dir.path()).unwrap().flatten();
        let mut sizes = entries.filter_map(|entry| entry.metadata().ok());
        let chunk = sizes.find(|metadata| metadata.len() >= 1 << 20);
        chunk.ok_or("the first chunk is not written")
    };
    let interrupted = start_backup();
    eventually(first_chunk_written).await;
    assert_eq!(file_names(&snapshots).len(), 1);
    let pid = i32::try_from(interrupted.id().unwrap()).unwrap();
    kill_process(Pid::from_raw(pid).unwrap(), Signal::INT).unwrap();
    let output = timeout(HANG_TIMEOUT, interrupted.wait_with_output())
        .await
        .unwrap();
    assert_eq!(output.unwrap().status.code(), Some(130));
    assert_eq!(file_names(temp_dir.path()), [""; 0]);
    eventually(async || {
        let is_removed = file_names(&snapshots).is_empty();
        is_removed
            .then_some(())
            .ok_or("the server still has its copy")
    })
    .await;

    let orphaned = start_backup();
    eventually(first_chunk_written).await;
    cluster.signal("meta-1", Signal::KILL).await.unwrap();
    let output = timeout(HANG_TIMEOUT, orphaned.wait_with_output())
        .await
        .unwrap();
    assert_failed(&output.unwrap(), 7, "Unavailable");
    assert_eq!(file_names(temp_dir.path()), [""; 0]);
    // On startup, the server removes the copy that it left behind when it was killed.
    cluster.start("meta-1").await.unwrap();
    assert_eq!(file_names(&snapshots), [""; 0]);
}

#[tokio::test(flavor = "multi_thread")]
async fn verify_works_on_running_servers() {
    let mut cluster = start(3, 0).await;
    let fs = client(&cluster).await;
    create_dir(&fs, "/a").await.unwrap();
    create_dir(&fs, "/a/b").await.unwrap();
    let printed = assert_succeeded(&run_cli(&cluster, &["admin", "metadata", "verify"]).await);
    assert!(printed.contains("member 1 at 127.0.0.1:"), "{printed}");
    assert_eq!(
        printed.matches(": consistent at log index").count(),
        3,
        "{printed}"
    );
    assert!(
        printed.contains("members 1, 2, 3 have identical state at log index"),
        "{printed}"
    );
    let args = ["--json", "admin", "metadata", "verify", "--member", "2"];
    let printed = assert_succeeded(&run_cli(&cluster, &args).await);
    let report: Value = serde_json::from_str(&printed).unwrap();
    assert_eq!(report["member"], 2);
    assert_eq!(report["sound"], true);
    assert_eq!(report["sum"].as_str().unwrap().len(), 32);

    let leader = leader(&cluster).await;
    let victim = ["meta-1", "meta-2", "meta-3"];
    let victim = victim.into_iter().find(|name| *name != leader).unwrap();
    cluster.signal(victim, Signal::KILL).await.unwrap();
    let output = run_cli(&cluster, &["admin", "metadata", "verify"]).await;
    assert_failed(&output, 7, "Unavailable");
    let printed = text(&output.stdout);
    assert_eq!(
        printed.matches(": consistent at log index").count(),
        2,
        "{printed}"
    );
    assert!(printed.contains("not checked: "), "{printed}");
    fs.close().await.unwrap();
}
