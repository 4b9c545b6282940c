//! Tests for the files in `deploy/`. The configuration samples and systemd units are parsed, and
//! `mount.sh` runs against a fake `docker`. `cargo xtask containers` tests with real containers.

#![forbid(unsafe_code)]
#![expect(
    clippy::unwrap_used,
    reason = "test helpers may panic, but clippy only exempts the test functions"
)]

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::process::Command;

use arustio_server::Args;
use arustio_server::config::load;
use clap::Parser as _;

fn deploy_path(name: &str) -> PathBuf {
    let root = concat!(env!("CARGO_MANIFEST_DIR"), "/../../deploy");
    Path::new(root).join(name)
}

fn load_sample(name: &str, variables: &[(&str, &str)]) -> arustio_server::ServerConfig {
    let path = deploy_path(name);
    let args = Args::parse_from(["arustio-server", "--config", path.to_str().unwrap()]);
    let to_owned = |(name, value): &(&str, &str)| ((*name).to_owned(), (*value).to_owned());
    let variables: BTreeMap<String, String> = variables.iter().map(to_owned).collect();
    load(&args, &variables).unwrap().config
}

#[test]
fn the_sample_for_one_machine_is_accepted_and_stays_on_loopback() {
    let config = load_sample("one-machine.toml", &[]);
    assert!(!config.server.insecure);
    config.validate().unwrap();
}

#[test]
fn the_sample_for_three_machines_needs_only_the_advertised_address() {
    let config = load_sample(
        "three-machines.toml",
        &[("ARUSTIO_SERVER__ADVERTISE", "node2")],
    );
    assert_eq!(config.server.listen, "[::]:7411");
    assert_eq!(config.cluster.join.len(), 3);
    assert!(!config.cluster.init && !config.server.insecure);
    config.validate().unwrap();
}

/// Parses a systemd unit into `(section, key, value)` entries, in file order.
fn parse_unit(text: &str) -> Vec<(String, String, String)> {
    let mut section = String::new();
    let mut found = Vec::new();
    for line in text
        .lines()
        .filter(|line| !line.is_empty() && !line.starts_with('#'))
    {
        if let Some(name) = line
            .strip_prefix('[')
            .and_then(|line| line.strip_suffix(']'))
        {
            name.clone_into(&mut section);
            continue;
        }
        let (key, value) = line
            .split_once('=')
            .expect("a unit line should be KEY=VALUE");
        assert!(!section.is_empty(), "{line} is outside any section");
        found.push((section.clone(), key.to_owned(), value.to_owned()));
    }
    found
}

/// Asserts that the server's argument parser accepts every non-empty `ExecStart` line, and returns
/// the number of such lines.
fn check_exec_start_flags(unit: &[(String, String, String)]) -> usize {
    let starts = unit
        .iter()
        .filter(|(_, key, value)| key == "ExecStart" && !value.is_empty());
    let mut seen = 0;
    for (_, _, line) in starts {
        let line = line.replace("$FLAGS", "--init --advertise node1");
        let words: Vec<&str> = line.split_whitespace().collect();
        assert_eq!(words[0], "/usr/local/bin/arustio-server");
        Args::try_parse_from(words).unwrap();
        seen += 1;
    }
    seen
}

#[test]
fn the_systemd_unit_is_sandboxed_and_uses_valid_flags() {
    let unit = parse_unit(
        &std::fs::read_to_string(deploy_path("systemd/arustio-server.service")).unwrap(),
    );
    assert_eq!(check_exec_start_flags(&unit), 1);
    for (key, value) in [
        ("EnvironmentFile", "-/run/arustio-start.env"),
        ("ExecStartPost", "+/bin/rm -f /run/arustio-start.env"),
        ("User", "arustio"),
        ("RemoveIPC", "yes"),
        ("NoNewPrivileges", "yes"),
        ("ProtectSystem", "strict"),
        ("ProtectHome", "yes"),
        ("PrivateDevices", "yes"),
        ("MemoryDenyWriteExecute", "yes"),
        ("CapabilityBoundingSet", ""),
        ("SystemCallFilter", "@system-service"),
        ("RestrictAddressFamilies", "AF_INET AF_INET6 AF_UNIX"),
    ] {
        let present = unit
            .iter()
            .any(|(section, k, v)| section == "Service" && k == key && v == value);
        assert!(present, "{key}={value} is missing");
    }
}

/// A shell script that stands in for `docker`. It simulates the command to run in the container,
/// which it finds at the end of its arguments. A simulated mount accepts only the user `test-user`
/// with the password `right`. The file `$CLUSTER` holds the simulated cluster's only valid token.
const FAKE_DOCKER: &str = r#"#!/bin/sh
echo "$*" >>"$CALLS"
case "$*" in
*"health --ready") exit 0 ;;
*'$MINIO_ROOT_USER"') printf test-user; exit 0 ;;
*'$MINIO_ROOT_PASSWORD"') printf right; exit 0 ;;
*"arustio whoami") [ "$ARUSTIO_TOKEN" = "$(cat "$CLUSTER")" ] && exit 0 || exit 5 ;;
*"admin user add "* | *"admin user rotate-token "*)
    case "$*" in *" add "*) [ ! -e "$CLUSTER" ] || exit 4 ;; esac
    echo "token-$(wc -l <"$CALLS")." >"$CLUSTER"
    echo "{\"name\":\"host\",\"token\":\"$(cat "$CLUSTER")\"}"
    exit 0 ;;
*"admin raft list --json") printf '{"address":"%s","id":1}\n' a:7411 b:7411; exit 0 ;;
*"fs mount"*) ;;
*) echo "not played: $*" >&2; exit 2 ;;
esac
refuse() {
    echo "error[$1]: cannot mount /data: the store said $2"
    exit "$3"
}
case "$*" in *--check*) checks=yes ;; *) checks= ;; esac
if [ -z "$checks" ] && [ -n "$STANDS" ]; then
    echo "already mounted: s3://arustio on /data (rw)"
    exit 0
fi
[ -z "$SILENT" ] || refuse Unavailable nothing 7
[ "$ACCESS_KEY_ID" = test-user ] || refuse Unauthenticated InvalidAccessKeyId 5
[ "$SECRET_ACCESS_KEY" = right ] || refuse Unauthenticated SignatureDoesNotMatch 5
[ -n "$checks" ] || echo "mounted s3://arustio on /data (rw)"
"#;

const TOKEN_FILE: &str = "config/arustio/compose.token";
const LOGIN_FILE: &str = "config/arustio/login.toml";

/// A fake `docker-compose` that implements `ps -q SERVICE`.
const FAKE_COMPOSE: &str = "#!/bin/sh\necho \"container-of-$3\"\n";

/// A fake `arustio` that implements `login --server ADDRESSES`.
const FAKE_CLI: &str = r#"#!/bin/sh
echo "$*" >>"$CALLS"
cat >"$XDG_CONFIG_HOME/arustio/stored"
echo 'token_file = "stored"' >"$XDG_CONFIG_HOME/arustio/login.toml"
echo "logged in to $3"
"#;

/// Runs the real `mount.sh` with fake `docker`, `docker-compose` and `arustio` commands.
struct MountScript {
    dir: tempfile::TempDir,
}

impl MountScript {
    fn new() -> Self {
        use std::os::unix::fs::PermissionsExt as _;
        let dir = tempfile::tempdir().unwrap();
        for (name, text) in [
            ("docker", FAKE_DOCKER),
            ("docker-compose", FAKE_COMPOSE),
            ("arustio", FAKE_CLI),
        ] {
            let path = dir.path().join(name);
            std::fs::write(&path, text).unwrap();
            std::fs::set_permissions(&path, std::fs::Permissions::from_mode(0o755)).unwrap();
        }
        Self { dir }
    }

    /// Runs the script with these environment variables. Returns its exit code, and its stdout
    /// followed by its stderr.
    fn run(&self, variables: &[(&str, &str)]) -> (Option<i32>, String) {
        let old_path = std::env::var("PATH").unwrap();
        let path = format!("{}:{old_path}", self.dir.path().display());
        let mut command = Command::new(deploy_path("local/mount.sh"));
        command.env("PATH", path).env("CALLS", self.calls());
        command.env("CLUSTER", self.path("cluster"));
        command.env("XDG_CONFIG_HOME", self.path("config"));
        for name in [
            "MINIO_ROOT_USER",
            "MINIO_ROOT_PASSWORD",
            "ARUSTIO_CLI",
            "STANDS",
            "SILENT",
        ] {
            command.env_remove(name);
        }
        let output = command.envs(variables.iter().copied()).output().unwrap();
        let text = [output.stdout, output.stderr].concat();
        (output.status.code(), String::from_utf8(text).unwrap())
    }

    /// Returns the path of the file in which the fake `docker` logs its command lines.
    fn calls(&self) -> PathBuf {
        self.path("calls")
    }

    fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    fn read(&self, name: &str) -> String {
        std::fs::read_to_string(self.path(name)).unwrap()
    }

    /// Runs the script, and asserts that the CLI is logged in with the cluster's current token.
    /// Returns that token.
    fn run_and_expect_login(&self) -> String {
        let (code, text) = self.run(&[]);
        assert_eq!(code, Some(0), "{text}");
        let token = self.read("cluster");
        assert!(!text.contains(token.trim()), "{text}");
        assert_eq!(self.read(TOKEN_FILE), token);
        assert_eq!(self.read(LOGIN_FILE), "token_file = \"stored\"\n");
        assert_eq!(self.read("config/arustio/stored"), token);
        token
    }
}

#[test]
fn mount_sh_mounts_the_bucket_and_prints_the_mount() {
    let script = MountScript::new();
    let (code, text) = script.run(&[]);
    assert_eq!(code, Some(0), "{text}");
    assert_eq!(
        text,
        "mounted s3://arustio on /data (rw)\nlogged in to a:7411,b:7411\n"
    );
    let (code, text) = script.run(&[("STANDS", "yes")]);
    assert_eq!(code, Some(0), "{text}");
    assert_eq!(text, "is mounted: s3://arustio on /data (rw)\n");
    let calls = std::fs::read_to_string(script.calls()).unwrap();
    assert!(
        !calls.contains("right") && !calls.contains(script.read("cluster").trim()),
        "a secret was passed on a command line"
    );
}

#[test]
fn mount_sh_names_the_wrong_credential_even_if_already_mounted() {
    let script = MountScript::new();
    for already_mounted in ["", "yes"] {
        for (name, value) in [
            ("MINIO_ROOT_USER", "no-such-user"),
            ("MINIO_ROOT_PASSWORD", "not-the-password"),
        ] {
            let (code, text) = script.run(&[("STANDS", already_mounted), (name, value)]);
            assert_eq!(code, Some(1), "{text}");
            assert_eq!(text.lines().count(), 1, "{text}");
            assert!(text.contains("wrong credentials"), "{text}");
            assert!(text.contains(name), "{text}");
            assert!(!text.contains("not-the-password"), "{text}");
        }
    }
}

#[test]
fn mount_sh_times_out_if_the_store_does_not_respond() {
    let (code, text) = MountScript::new().run(&[("SILENT", "yes"), ("ARUSTIO_WAIT", "0")]);
    assert_eq!(code, Some(1), "{text}");
    assert!(text.contains("waiting for MinIO at"), "{text}");
    assert!(text.contains("gave up after 0 s"), "{text}");
}

#[test]
fn mount_sh_replaces_its_token_only_if_it_no_longer_works() {
    use std::os::unix::fs::PermissionsExt as _;
    let script = MountScript::new();
    let first = script.run_and_expect_login();
    let file = std::fs::metadata(script.path(TOKEN_FILE)).unwrap();
    assert_eq!(file.permissions().mode() & 0o777, 0o600);
    assert_eq!(script.run_and_expect_login(), first);

    // `arustio logout`
    std::fs::remove_file(script.path(LOGIN_FILE)).unwrap();
    assert_eq!(script.run_and_expect_login(), first);

    // `docker-compose down --volumes`
    std::fs::remove_file(script.path("cluster")).unwrap();
    let second = script.run_and_expect_login();
    assert_ne!(second, first);

    // The user exists, but its token is lost.
    std::fs::remove_dir_all(script.path("config")).unwrap();
    assert_ne!(script.run_and_expect_login(), second);
}

#[test]
fn mount_sh_keeps_the_login_of_another_cluster() {
    let script = MountScript::new();
    std::fs::create_dir_all(script.path("config/arustio")).unwrap();
    std::fs::write(script.path(LOGIN_FILE), "production").unwrap();
    for _ in 0..2 {
        let (code, text) = script.run(&[]);
        assert_eq!(code, Some(0), "{text}");
        assert!(text.contains("another cluster"), "{text}");
        assert!(text.contains("ARUSTIO_SERVER=a:7411,b:7411 "), "{text}");
        assert_eq!(script.read(LOGIN_FILE), "production");
    }
}

#[test]
fn mount_sh_succeeds_without_a_cli_or_a_configuration_directory() {
    let script = MountScript::new();
    let (code, text) = script.run(&[("ARUSTIO_CLI", "not-installed")]);
    assert_eq!(code, Some(0), "{text}");
    assert!(text.contains("ARUSTIO_TOKEN_FILE="), "{text}");
    assert_eq!(script.read(TOKEN_FILE), script.read("cluster"));

    let (code, text) = script.run(&[("XDG_CONFIG_HOME", "/dev/null")]);
    assert_eq!(code, Some(0), "{text}");
    assert!(text.contains("has no access"), "{text}");
}
