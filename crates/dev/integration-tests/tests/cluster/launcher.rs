//! Tests of the cluster launcher and of the `admin raft` commands.

use std::path::Path;
use std::process::Stdio;

use arustio_testkit::test_cluster::HANG_TIMEOUT;
use serde_json::Value;
use tokio::io::{AsyncBufReadExt as _, BufReader};
use tokio::process::{Child, Command};

use crate::cluster::clients::{run_cli, start};

/// Returns a command that runs the launcher the way `cargo xtask cluster` does.
fn launcher(args: &[&str], dir: &Path) -> Command {
    let server = Path::new(env!("CARGO_BIN_EXE_arustio-server-under-test"));
    let bin = dir.parent().unwrap().join("bin");
    std::fs::create_dir_all(&bin).unwrap();
    let link = bin.join("arustio-server");
    if !link.exists() {
        std::os::unix::fs::symlink(server, link).unwrap();
    }
    let mut command = Command::new(env!("CARGO_BIN_EXE_arustio-cluster"));
    command.arg("--bin-dir").arg(bin).args(args);
    command.arg("--dir").arg(dir);
    command.stdin(Stdio::null()).stdout(Stdio::piped());
    command.stderr(Stdio::piped()).kill_on_drop(true);
    command
}

async fn run(args: &[&str], dir: &Path) -> (bool, String, String) {
    let output = tokio::time::timeout(3 * HANG_TIMEOUT, launcher(args, dir).output());
    let output = output.await.unwrap().unwrap();
    let text = |bytes: Vec<u8>| String::from_utf8(bytes).unwrap();
    (
        output.status.success(),
        text(output.stdout),
        text(output.stderr),
    )
}

fn running(line: &str) -> Vec<(String, bool)> {
    let status: Value = serde_json::from_str(line).unwrap();
    let node = |node: &Value| {
        let name = node["name"].as_str().unwrap().to_owned();
        (name, node["running"].as_bool().unwrap())
    };
    status["nodes"]
        .as_array()
        .unwrap()
        .iter()
        .map(node)
        .collect()
}

#[tokio::test]
async fn launcher_starts_kills_and_purges_a_cluster_without_leftovers() {
    let temp_dir = tempfile::tempdir().unwrap();
    let dir = temp_dir.path().join("cluster");
    let (ok, out, err) = run(&["up", "--meta", "1", "--block", "2", "--detach"], &dir).await;
    assert!(ok, "{err}");
    assert_eq!(out.lines().count(), 1, "{out}");
    let all = ["meta-1", "block-1", "block-2"];
    assert_eq!(running(&out), all.map(|name| (name.to_owned(), true)));

    let (ok, _, err) = run(&["up", "--meta", "1"], &dir).await;
    assert!(!ok && err.contains("cluster down"), "{err}");
    assert!(run(&["kill", "block-1"], &dir).await.0);
    let (ok, _, err) = run(&["kill", "block-1"], &dir).await;
    assert!(!ok && err.contains("is not running"), "{err}");
    let (_, out, _) = run(&["status"], &dir).await;
    assert!(
        running(&out).contains(&("block-1".to_owned(), false)),
        "{out}"
    );
    let (ok, _, err) = run(&["start", "block-1"], &dir).await;
    assert!(ok, "{err}");
    // `down` must also terminate a process that is paused with `SIGSTOP`.
    assert!(run(&["kill", "--signal", "stop", "meta-1"], &dir).await.0);
    let (ok, _, err) = run(&["down", "--purge"], &dir).await;
    assert!(ok, "{err}");
    assert!(!dir.exists());
}

#[tokio::test]
async fn nodes_that_are_started_concurrently_are_all_recorded() {
    let temp_dir = tempfile::tempdir().unwrap();
    let dir = temp_dir.path().join("cluster");
    let (ok, _, err) = run(&["up", "--meta", "3", "--block", "0", "--detach"], &dir).await;
    assert!(ok, "{err}");
    let all = ["meta-1", "meta-2", "meta-3"];
    for name in all {
        assert!(run(&["kill", name], &dir).await.0);
    }
    let start = async |name| run(&["start", name], &dir).await;
    let started = futures::future::join_all(all.map(start)).await;
    let (_, out, _) = run(&["status"], &dir).await;
    assert!(run(&["down", "--purge"], &dir).await.0);
    assert!(started.iter().all(|(ok, _, _)| *ok), "{started:?}");
    assert_eq!(running(&out), all.map(|name| (name.to_owned(), true)));
}

#[tokio::test]
async fn foreground_launcher_stops_its_servers_on_sigterm() {
    let temp_dir = tempfile::tempdir().unwrap();
    let dir = temp_dir.path().join("cluster");
    let mut up = launcher(&["up", "--meta", "1", "--block", "0"], &dir);
    let mut up: Child = up.spawn().unwrap();
    let mut lines = BufReader::new(up.stdout.take().unwrap()).lines();
    let line = tokio::time::timeout(3 * HANG_TIMEOUT, lines.next_line());
    let line = line.await.unwrap().unwrap().unwrap();
    assert_eq!(running(&line), [("meta-1".to_owned(), true)]);
    let pid = rustix::process::Pid::from_raw(i32::try_from(up.id().unwrap()).unwrap()).unwrap();
    rustix::process::kill_process(pid, rustix::process::Signal::TERM).unwrap();
    let status = tokio::time::timeout(HANG_TIMEOUT, up.wait())
        .await
        .unwrap()
        .unwrap();
    assert!(status.success());
    let (_, out, _) = run(&["status"], &dir).await;
    assert_eq!(running(&out), [("meta-1".to_owned(), false)]);
}

#[tokio::test]
async fn launcher_prints_the_log_tail_of_a_server_that_fails_to_start() {
    let temp_dir = tempfile::tempdir().unwrap();
    let dir = temp_dir.path().join("cluster");
    let mut command = launcher(&["up", "--meta", "1", "--block", "0"], &dir);
    command.env("ARUSTIO_BLOCK__DISK__MIN_FREE", "nonsense");
    let output = tokio::time::timeout(HANG_TIMEOUT, command.output())
        .await
        .unwrap();
    let output = output.unwrap();
    let err = String::from_utf8(output.stderr).unwrap();
    assert!(!output.status.success());
    assert!(err.contains("meta-1") && err.contains("nonsense"), "{err}");
}

#[tokio::test]
async fn admin_raft_lists_the_group_and_rejects_invalid_changes() {
    let cluster = start(1, 0).await;
    let output = run_cli(&cluster, &["admin", "raft", "list"]).await;
    let text = String::from_utf8(output.stdout).unwrap();
    assert!(output.status.success(), "{text}");
    assert!(text.starts_with("ID  ADDRESS"), "{text}");
    assert!(
        text.contains("leader") && text.contains("Reported by member 1"),
        "{text}"
    );
    let output = run_cli(&cluster, &["--json", "admin", "raft", "list"]).await;
    let line: Value = serde_json::from_slice(&output.stdout).unwrap();
    assert_eq!(line["role"], "leader");
    assert_eq!(line["state"], "answers");

    let output = run_cli(&cluster, &["admin", "raft", "remove", "1"]).await;
    let text = String::from_utf8(output.stderr).unwrap();
    assert_eq!(output.status.code(), Some(6), "{text}");
    assert!(
        text.starts_with("error[Conflict]: cannot remove the member: "),
        "{text}"
    );
    let output = run_cli(&cluster, &["admin", "raft", "promote", "9"]).await;
    assert_eq!(output.status.code(), Some(3));
    let output = run_cli(&cluster, &["admin", "raft", "add", "0", "h:1"]).await;
    assert_eq!(output.status.code(), Some(2));
    let output = run_cli(&cluster, &["admin", "raft", "snapshot"]).await;
    assert!(
        output.status.success(),
        "{}",
        String::from_utf8_lossy(&output.stderr)
    );
}

#[tokio::test]
async fn admin_command_fails_before_the_request_timeout_if_no_server_runs() {
    let mut cluster = start(1, 0).await;
    cluster.down().await.unwrap();
    let config = cluster.plan().dir.join("patient.toml");
    std::fs::write(&config, "request_timeout = \"1h\"\n").unwrap();
    let args = [
        "--config",
        config.to_str().unwrap(),
        "admin",
        "raft",
        "list",
    ];
    let output = tokio::time::timeout(HANG_TIMEOUT, run_cli(&cluster, &args)).await;
    let output = output.unwrap();
    let text = String::from_utf8(output.stderr).unwrap();
    assert_eq!(output.status.code(), Some(7), "{text}");
    assert!(text.contains("cannot reach 127.0.0.1:"), "{text}");
}
