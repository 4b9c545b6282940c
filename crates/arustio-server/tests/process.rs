//! Tests for the `arustio-server` binary: its `ready:` line, signal handling and exit codes.

#![expect(clippy::unwrap_used, reason = "test helpers may panic")]

use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::TcpStream;
use std::path::Path;
use std::process::{Child, ChildStdout, Command, Output, Stdio};

#[cfg(feature = "rocksdb")]
use arustio_meta::engine::RocksVersion;
use rustix::process::{Pid, Signal, kill_process};

/// A running server process that is killed when this value is dropped.
struct Daemon {
    child: Child,
    out: BufReader<ChildStdout>,
    ready: String,
}

impl Daemon {
    fn start(data: &Path) -> Self {
        Self::spawn(command(data))
    }

    fn spawn(mut command: Command) -> Self {
        let mut child = command.spawn().unwrap();
        let mut out = BufReader::new(child.stdout.take().unwrap());
        let mut ready = String::new();
        out.read_line(&mut ready).unwrap();
        Self { child, out, ready }
    }

    /// Returns the word that follows `name` in the `ready:` line that the server printed at
    /// startup.
    fn word_after(&self, name: &str) -> &str {
        let mut words = self.ready.split_whitespace();
        words.find(|word| *word == name).unwrap();
        words.next().unwrap()
    }

    /// Sends a signal, waits, and returns the exit code and stderr.
    fn stop(mut self, signal: Signal) -> (Option<i32>, String) {
        let pid = Pid::from_child(&self.child);
        kill_process(pid, signal).unwrap();
        let code = self.child.wait().unwrap().code();
        let mut text = String::new();
        let mut err = self.child.stderr.take().unwrap();
        err.read_to_string(&mut text).unwrap();
        let mut rest = String::new();
        self.out.read_to_string(&mut rest).unwrap();
        assert!(
            rest.is_empty(),
            "only the first line should go to stdout: {rest}"
        );
        (code, text)
    }
}

impl Drop for Daemon {
    fn drop(&mut self) {
        // The process has already exited unless the test failed.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

fn command(data: &Path) -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_arustio-server"));
    command
        .env_clear()
        // `cargo xtask test` finds the servers of an interrupted run by this variable.
        .envs(std::env::vars_os().filter(|(name, _)| name == "XTASK_RUN_DIR"))
        .args(["--listen", "127.0.0.1:0", "--data-dir"])
        .arg(data)
        .env("ARUSTIO_BLOCK__DISK__CAPACITY", "64MiB")
        .env("ARUSTIO_BLOCK__MEMORY__CAPACITY", "8MiB")
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped());
    command
}

fn output(data: &Path, extra_args: &[&str]) -> Output {
    command(data).args(extra_args).output().unwrap()
}

#[test]
fn does_not_use_transparent_huge_pages() {
    let dir = tempfile::tempdir().unwrap();
    let daemon = Daemon::start(dir.path());
    let status = std::fs::read_to_string(format!("/proc/{}/status", daemon.child.id())).unwrap();
    assert!(status.contains("THP_enabled:\t0"), "{status}");
}

#[test]
fn prints_its_addresses_and_exits_with_0_on_sigterm_and_sigint() {
    let dir = tempfile::tempdir().unwrap();
    for signal in [Signal::TERM, Signal::INT] {
        let daemon = Daemon::start(dir.path());
        assert!(
            daemon.ready.starts_with("ready: grpc 127.0.0.1:"),
            "{}",
            daemon.ready
        );
        assert_eq!(daemon.word_after("cache"), "8MiB+64MiB");
        assert_eq!(daemon.word_after("8MiB+64MiB"), "(memory+disk)");
        for name in ["grpc", "frames", "http"] {
            TcpStream::connect(daemon.word_after(name)).unwrap();
        }
        assert!(dir.path().join("block.sock").exists());
        let (code, text) = daemon.stop(signal);
        assert_eq!(code, Some(0), "{text}");
        let mut lines = text.lines();
        let is_clean = lines.all(|line| !line.contains("WARN") && !line.contains("ERROR"));
        assert!(is_clean, "{text}");
    }
}

/// Checks that the server exits cleanly while requests are still incomplete. The tasks for those
/// requests still hold the storage engines, and must not use them while the process exits.
#[test]
fn exits_with_0_even_if_clients_never_finish_their_requests() {
    let dir = tempfile::tempdir().unwrap();
    for _ in 0..3 {
        let mut command = command(dir.path());
        command.env("ARUSTIO_SERVER__SHUTDOWN_GRACE", "50ms");
        let daemon = Daemon::spawn(command);
        let mut clients = Vec::new();
        for port in ["grpc", "frames"] {
            for _ in 0..50 {
                let mut client = TcpStream::connect(daemon.word_after(port)).unwrap();
                client.write_all(b"PRI * HT").unwrap();
                clients.push(client);
            }
        }
        let (code, text) = daemon.stop(Signal::TERM);
        assert_eq!(code, Some(0), "{text}");
    }
}

#[test]
fn a_second_server_on_the_same_data_dir_reports_the_first_ones_pid() {
    let dir = tempfile::tempdir().unwrap();
    let daemon = Daemon::start(dir.path());
    let second = output(dir.path(), &[]);
    let text = String::from_utf8(second.stderr).unwrap();
    assert_eq!(second.status.code(), Some(6), "{text}");
    assert!(text.contains("error[Conflict]: "), "{text}");
    assert!(text.contains(&daemon.child.id().to_string()), "{text}");
    daemon.stop(Signal::TERM);
}

#[test]
fn restarts_after_sigkill() {
    let dir = tempfile::tempdir().unwrap();
    let daemon = Daemon::start(dir.path());
    daemon.stop(Signal::KILL);
    let daemon = Daemon::start(dir.path());
    assert!(daemon.ready.starts_with("ready: "), "{}", daemon.ready);
    assert_eq!(daemon.stop(Signal::TERM).0, Some(0));
}

#[test]
fn print_config_shows_sources_and_invalid_settings_are_rejected() {
    let dir = tempfile::tempdir().unwrap();
    let printed = output(dir.path(), &["--print-config"]);
    assert!(printed.status.success());
    let text = String::from_utf8(printed.stdout).unwrap();
    let variable = "capacity = \"64MiB\"  # environment ARUSTIO_BLOCK__DISK__CAPACITY";
    assert!(text.contains(variable), "{text}");
    assert!(!dir.path().join("node.json").exists());

    let mut wrong = command(dir.path());
    let wrong = wrong.env("ARUSTIO_SERVER__LITSEN", "x").output().unwrap();
    let text = String::from_utf8(wrong.stderr).unwrap();
    assert_eq!(wrong.status.code(), Some(2), "{text}");
    assert!(text.contains("did you mean `listen`?"), "{text}");

    let bad_port = output(dir.path(), &["--http-listen", "0.0.0.0:web"]);
    let text = String::from_utf8(bad_port.stderr).unwrap();
    assert_eq!(bad_port.status.code(), Some(2), "{text}");
    assert!(text.contains("HOST:PORT"), "{text}");
}

#[test]
fn prints_its_version() {
    let dir = tempfile::tempdir().unwrap();
    let version = output(dir.path(), &["--version"]);
    let text = String::from_utf8(version.stdout).unwrap();
    #[cfg(feature = "rocksdb")]
    let engine = format!("RocksDB {}", RocksVersion::linked().unwrap());
    #[cfg(not(feature = "rocksdb"))]
    let engine = "in-memory metadata";
    let expected = format!("arustio-server {} ({engine})\n", env!("CARGO_PKG_VERSION"));
    assert_eq!(text, expected);
}

fn code_and_output(output: &Output) -> (Option<i32>, String) {
    let text = [&output.stdout[..], &output.stderr[..]].concat();
    (output.status.code(), String::from_utf8(text).unwrap())
}

#[test]
fn an_offline_backup_can_only_be_restored_into_an_empty_data_dir() {
    let old = tempfile::tempdir().unwrap();
    let new = tempfile::tempdir().unwrap();
    Daemon::start(old.path()).stop(Signal::TERM);
    let file = new.path().join("metadata.backup");
    let file = file.to_str().unwrap();
    let (code, text) = code_and_output(&output(old.path(), &["metadata", "backup", file]));
    assert_eq!(code, Some(0), "{text}");
    let (code, text) = code_and_output(&output(old.path(), &["metadata", "verify"]));
    assert_eq!(code, Some(0), "{text}");
    assert!(text.starts_with("consistent: inodes: 1,"), "{text}");
    let dumped = output(old.path(), &["metadata", "dump", "--family", "nodes,meta"]);
    let (code, text) = code_and_output(&dumped);
    assert_eq!(code, Some(0), "{text}");
    assert!(text.contains(r#""family":"nodes""#), "{text}");
    let (_, closed_pipe) = std::io::pipe().unwrap();
    let mut unread = command(old.path());
    unread.args(["metadata", "dump"]).stdout(closed_pipe);
    let (code, text) = code_and_output(&unread.output().unwrap());
    assert_eq!(code, Some(0), "{text}");

    let (code, text) = code_and_output(&output(old.path(), &["metadata", "restore", file]));
    assert_eq!(code, Some(4), "{text}");
    assert!(text.contains("empty data directory"), "{text}");

    let data = new.path().join("data");
    let (code, text) = code_and_output(&output(&data, &["metadata", "restore", file]));
    assert_eq!(code, Some(0), "{text}");
    assert!(text.contains("start it with: arustio-server"), "{text}");
    let (code, text) = code_and_output(&output(&data, &["metadata", "verify"]));
    assert_eq!(code, Some(0), "{text}");
    let daemon = Daemon::start(&data);
    assert!(daemon.ready.starts_with("ready: "), "{}", daemon.ready);
    let busy = output(&data, &["metadata", "verify"]);
    assert_eq!(code_and_output(&busy).0, Some(6));
    assert_eq!(daemon.stop(Signal::TERM).0, Some(0));

    let backup_bytes = std::fs::read(file).unwrap();
    std::fs::write(file, &backup_bytes[..backup_bytes.len() - 1]).unwrap();
    let third = new.path().join("third");
    let (code, text) = code_and_output(&output(&third, &["metadata", "restore", file]));
    assert_eq!(code, Some(1), "{text}");
    assert!(text.contains("truncated"), "{text}");
    assert!(!third.exists());
}

#[test]
fn make_key_creates_a_private_file_and_never_overwrites_it() {
    use std::os::unix::fs::PermissionsExt as _;
    let dir = tempfile::tempdir().unwrap();
    let key = dir.path().join("shared.key");
    let make = || output(dir.path(), &["--make-key", key.to_str().unwrap()]);
    assert!(make().status.success());
    let key_bytes = std::fs::read(&key).unwrap();
    let mode = std::fs::metadata(&key).unwrap().permissions().mode();
    assert_eq!(mode & 0o777, 0o600);
    assert!(
        !dir.path().join("node.json").exists(),
        "--make-key should not start the server"
    );
    let again = make();
    let text = String::from_utf8(again.stderr).unwrap();
    assert_eq!(again.status.code(), Some(4), "{text}");
    assert!(text.contains("error[AlreadyExists]"), "{text}");
    assert!(text.contains("already exists"), "{text}");
    assert_eq!(std::fs::read(&key).unwrap(), key_bytes);
}

#[test]
fn join_token_replaces_its_output_with_a_private_file_and_prints_nothing() {
    use std::os::unix::fs::PermissionsExt as _;
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("block.token");
    std::fs::write(&file, "an older token").unwrap();
    let written = write_block_token(dir.path(), &file);
    assert_eq!((written.stdout.len(), written.stderr.len()), (0, 0));
    let token = std::fs::read_to_string(&file).unwrap();
    assert!(token.starts_with("arustio_join_"), "{token}");
    let mode = std::fs::metadata(&file).unwrap().permissions().mode();
    assert_eq!(mode & 0o777, 0o600);
}

/// Creates a cluster key in `dir`, and writes a join token for it to `file`.
fn write_block_token(dir: &Path, file: &Path) -> Output {
    let key = dir.join("shared.key");
    let key = key.to_str().unwrap();
    let file = file.to_str().unwrap();
    assert!(output(dir, &["--make-key", key]).status.success());
    let written = output(dir, &["join-token", "--key-file", key, "--output", file]);
    assert!(written.status.success(), "{written:?}");
    written
}

#[test]
fn a_block_node_that_starts_before_its_cluster_does_not_begin_with_a_warning() {
    let dir = tempfile::tempdir().unwrap();
    let token = dir.path().join("block.token");
    write_block_token(dir.path(), &token);
    let mut waiting = command(dir.path());
    waiting.args(["--role", "block", "--join", "127.0.0.1:1", "--token-file"]);
    let mut child = waiting.arg(&token).spawn().unwrap();
    let mut lines = BufReader::new(child.stderr.take().unwrap()).lines();
    let line = lines.find_map(|line| line.ok().filter(|line| line.contains("waiting to join")));
    child.kill().unwrap();
    child.wait().unwrap();
    let line = line.unwrap();
    assert!(line.contains("INFO"), "{line}");
    assert!(line.contains("127.0.0.1:1"), "{line}");
}

#[test]
fn a_server_waiting_for_peers_logs_why_and_exits_with_0_on_sigterm() {
    let dir = tempfile::tempdir().unwrap();
    let key = dir.path().join("shared.key");
    assert!(
        output(dir.path(), &["--make-key", key.to_str().unwrap()])
            .status
            .success()
    );
    let mut waiting = command(dir.path());
    waiting.args(["--member", "1", "--members", "1=127.0.0.1:1,2=127.0.0.1:2"]);
    let mut child = waiting.arg("--key-file").arg(&key).spawn().unwrap();
    let mut err = BufReader::new(child.stderr.take().unwrap());
    let mut text = String::new();
    while !text.contains("member 2 at 127.0.0.1:2 is not responding") {
        assert_ne!(err.read_line(&mut text).unwrap(), 0, "{text}");
    }
    assert!(text.contains("even number"), "{text}");
    kill_process(Pid::from_child(&child), Signal::TERM).unwrap();
    assert_eq!(child.wait().unwrap().code(), Some(0));
}
