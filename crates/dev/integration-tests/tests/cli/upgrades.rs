//! Upgrades: this version must open the data directory and restore the backup of every release.
//!
//! Each release has a fixture in `testdata/releases/VERSION`, which never changes once that version
//! is released:
//!
//! ```text
//! data/            the data directory of a single server that was killed
//! metadata.backup  a backup that was taken just before that
//! store.json       the objects in its bucket
//! secrets.json     an access token and an S3 key, which are valid only for this fixture
//! ```
//!
//! `pre-0.1.0` has the formats of commit 8bea0449, and `3498202d` those of that commit, which are
//! migrated. No version has these names, so nothing rewrites them.
//!
//! With `UPDATE_GOLDEN=1`, [`this_version_opens_and_restores_its_own_fixture`] records the fixture of
//! the current version. A later version that adds a kind of record adds it to [`populate`], and
//! checks it only in the fixtures that have it.

use std::collections::{BTreeMap, HashMap};
use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};

use arustio_testkit::direct_s3;
use arustio_testkit::processes::{ACCESS_KEY, SECRET_KEY};
use arustio_testkit::s3::{FaultAction, FaultRule, S3Operation};
use arustio_testkit::test_cluster::{BUCKET, HANG_TIMEOUT, eventually};
use object_store::ObjectStore as _;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use tokio::process::Command;
use tokio::time::timeout;

use super::env::{CommandOutput, TestEnv, server_command};

/// The endpoint that the mounts record. Clients map it to the port of the test's S3 server.
const ENDPOINT: &str = "http://127.0.0.1:1";
const VERSION: &str = env!("CARGO_PKG_VERSION");
const MIGRATED: &str = "3498202d";
const CLIENT_CONFIG: &str = "config/arustio/config.toml";
const CREDENTIALS: &str = "-o access_key_id=env:AWS_ACCESS_KEY_ID \
                           -o secret_access_key=env:AWS_SECRET_ACCESS_KEY";
/// Files that a server does not read, or that it creates again. They are left out to save space.
const OMITTED_FILE_PREFIXES: [&str; 5] = ["LOG", "OPTIONS-", "reserve", "audit.log", "made-"];

#[tokio::test]
async fn the_data_directory_of_every_release_is_opened() {
    for fixture in release_fixtures() {
        check_data_directory(&fixture).await;
    }
}

#[tokio::test]
async fn the_backup_of_every_release_is_restored() {
    for fixture in release_fixtures() {
        check_backup(&fixture).await;
    }
}

/// After a power failure, the state lacks its last writes, and only the log has those commands.
#[tokio::test]
async fn the_unapplied_commands_of_a_migrated_directory_are_applied() {
    /// The length of the state's manifest after the last Raft snapshot.
    const MANIFEST_BYTES_AT_SNAPSHOT: u64 = 2360;
    let fixture = tempfile::tempdir().unwrap();
    copy_dir(&releases_dir().join(MIGRATED), fixture.path());
    let manifest = fixture.path().join("data/meta/state/db/MANIFEST-000045");
    let manifest = fs::File::options().write(true).open(manifest).unwrap();
    manifest.set_len(MANIFEST_BYTES_AT_SNAPSHOT).unwrap();

    let offline = tempfile::tempdir().unwrap();
    copy_dir(&fixture.path().join("data"), offline.path());
    let grants = dump(offline.path(), "access").await;
    assert!(
        grants.contains("alice") && !grants.contains("mounts"),
        "{grants}"
    );
    check_data_directory(fixture.path()).await;
}

#[tokio::test]
async fn a_migration_that_was_killed_at_any_step_is_completed() {
    const FAMILIES: &str = "dentries,inodes,mounts,access,effects,intents,meta";
    let old = releases_dir().join(MIGRATED).join("data");
    let migrated = tempfile::tempdir().unwrap();
    copy_dir(&old, migrated.path());
    let expected = dump(migrated.path(), FAMILIES).await;
    assert!(expected.contains("renamed"), "{expected}");
    let new = migrated.path();
    // The contents of one engine's directory after each step, with their sources.
    let steps: [&[(&str, &Path, &str)]; 4] = [
        &[
            ("ENGINE", &old, "ENGINE"),
            ("db", &old, "db"),
            ("migrating/db", &old, "db"),
        ],
        &[("ENGINE", &old, "ENGINE"), ("db.unmigrated", &old, "db")],
        &[
            ("ENGINE", &old, "ENGINE"),
            ("db.unmigrated", &old, "db"),
            ("db", new, "db"),
        ],
        &[
            ("ENGINE", new, "ENGINE"),
            ("db.unmigrated", &old, "db"),
            ("db", new, "db"),
        ],
    ];
    for (interrupted, other, source) in [("state", "log", old.as_path()), ("log", "state", new)] {
        for step in steps {
            let data = tempfile::tempdir().unwrap();
            let meta = data.path().join("meta");
            copy_file(&old.join("node.json"), &data.path().join("node.json"));
            copy_dir(&source.join("meta").join(other), &meta.join(other));
            for (name, source, source_name) in step.iter().rev() {
                let from = source.join("meta").join(interrupted).join(source_name);
                let copy = if from.is_dir() { copy_dir } else { copy_file };
                copy(&from, &meta.join(interrupted).join(name));
            }
            assert_eq!(dump(data.path(), FAMILIES).await, expected, "{step:?}");
            for leftover in ["migrating", "db.unmigrated"] {
                assert!(!meta.join(interrupted).join(leftover).exists(), "{step:?}");
            }
        }
    }
}

#[tokio::test]
async fn metadata_on_another_disk_stays_there_and_is_not_skipped_while_that_is_detached() {
    let (data, disk) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    copy_dir(&releases_dir().join(MIGRATED).join("data"), data.path());
    let (link, log) = (data.path().join("meta/log"), disk.path().join("log"));
    fs::rename(&link, disk.path().join("detached")).unwrap();
    std::os::unix::fs::symlink(&log, &link).unwrap();
    assert_is_not_migrated(data.path(), "meta/log/ENGINE").await;

    fs::rename(disk.path().join("detached"), &log).unwrap();
    assert!(dump(data.path(), "dentries").await.contains("renamed"));
    assert!(link.is_symlink());
    let format = fs::read_to_string(log.join("ENGINE")).unwrap();
    assert_eq!(format, "arustio-engine log format 1\n");
}

#[tokio::test]
async fn a_directory_that_an_earlier_server_is_using_is_not_migrated() {
    let data = tempfile::tempdir().unwrap();
    copy_dir(&releases_dir().join(MIGRATED).join("data"), data.path());
    let lock = fs::File::open(data.path().join("server.lock")).unwrap();
    lock.lock().unwrap();
    assert_is_not_migrated(data.path(), "another server").await;
}

async fn assert_is_not_migrated(data: &Path, cause: &str) {
    let output = timeout(HANG_TIMEOUT, server_command(data).output()).await;
    let output = CommandOutput::from_output(output.unwrap().unwrap());
    assert!(output.stderr.contains(cause), "{output:?}");
    assert_eq!(read_json::<Value>(&data.join("node.json"))["format"], 2);
}

/// Returns the records of `families` in the data directory of a stopped server.
async fn dump(data: &Path, families: &str) -> String {
    let mut dump = server_command(data);
    dump.args(["metadata", "dump", "--family", families]);
    CommandOutput::from_output(dump.output().await.unwrap()).ok()
}

#[tokio::test]
async fn this_version_opens_and_restores_its_own_fixture() {
    let fixture = tempfile::tempdir().unwrap();
    record_fixture(fixture.path()).await;
    check_data_directory(fixture.path()).await;
    check_backup(fixture.path()).await;
    if std::env::var_os("UPDATE_GOLDEN").is_some() {
        let target = releases_dir().join(VERSION);
        if target.exists() {
            fs::remove_dir_all(&target).unwrap();
        }
        copy_dir(fixture.path(), &target);
    }
}

#[tokio::test]
async fn newer_formats_are_rejected_with_advice() {
    let fixture = releases_dir().join(VERSION);
    for (file, newer) in [
        (
            "node.json",
            r#"{"format": 99, "member": {"layout": "new"}}"#,
        ),
        ("meta/log/ENGINE", "arustio-engine log format 99\n"),
        ("meta/state/ENGINE", "arustio-engine state format 99\n"),
    ] {
        let data = tempfile::tempdir().unwrap();
        copy_dir(&fixture.join("data"), data.path());
        let path = data.path().join(file);
        fs::write(&path, newer).unwrap();
        assert_rejects_format_99(&mut server_command(data.path())).await;
        assert_eq!(fs::read_to_string(path).unwrap(), newer);
    }

    let dir = tempfile::tempdir().unwrap();
    let mut backup = fs::read(fixture.join("metadata.backup")).unwrap();
    backup[8..12].copy_from_slice(&99_u32.to_be_bytes());
    let path = dir.path().join("newer.backup");
    fs::write(&path, backup).unwrap();
    let data = dir.path().join("data");
    assert_rejects_format_99(
        server_command(&data)
            .args(["metadata", "restore"])
            .arg(path),
    )
    .await;
    assert!(!data.exists());
}

async fn assert_rejects_format_99(command: &mut Command) {
    let output = timeout(HANG_TIMEOUT, command.output()).await.unwrap();
    let output = CommandOutput::from_output(output.unwrap());
    assert_ne!(output.code, 0, "{output:?}");
    assert!(output.stderr.contains("format 99"), "{output:?}");
    assert!(output.stderr.contains("a newer release"), "{output:?}");
}

async fn check_data_directory(fixture: &Path) {
    let mut env = stopped_env_with_store(fixture).await;
    copy_dir(&fixture.join("data"), &env.path("data"));
    env.start_again().await;
    let secrets = read_json::<Value>(&fixture.join("secrets.json"));
    check_pending_operations(&env).await;
    settle_move_and_delete(&env).await;
    check_s3_key(&env, &secrets["s3_key"]).await;
    check_contents_and_write(&mut env, &secrets).await;
}

async fn check_backup(fixture: &Path) {
    let mut env = stopped_env_with_store(fixture).await;
    let data = env.path("data");
    fs::create_dir(&data).unwrap();
    copy_file(&fixture.join("data/cluster.key"), &data.join("cluster.key"));
    let mut restore = server_command(&data);
    restore.args(["metadata", "restore"]);
    restore.arg(fixture.join("metadata.backup"));
    env.finish(restore).await.ok();
    env.start_again().await;
    check_pending_operations(&env).await;
    cli(&env, &format!("fs update-mount /data {CREDENTIALS}")).await;
    cli(&env, "fs pending --confirm /own").await;
    let secrets = read_json::<Value>(&fixture.join("secrets.json"));
    check_contents_and_write(&mut env, &secrets).await;
}

async fn check_pending_operations(env: &TestEnv) {
    let pending = cli(env, "fs pending").await;
    for name in ["moved", "deleted", "unfinished"] {
        assert!(pending.contains(name), "{name} is missing: {pending}");
    }
    assert_eq!(object(env, "own/moved"), None);
}

/// Repeats `fs pending --settle`, which skips an operation that still has a lease. A command that
/// exits while it retries an operation in the background keeps that lease until it expires.
async fn settle_move_and_delete(env: &TestEnv) {
    eventually(async || {
        let report = cli(env, "fs pending --settle").await;
        let pending = cli(env, "fs pending").await;
        if pending.lines().any(|line| line.starts_with("effect")) {
            return Err(format!("{report}{pending}"));
        }
        Ok(())
    })
    .await;
}

/// Checks that the server can still decrypt the key's secret.
async fn check_s3_key(env: &TestEnv, key: &Value) {
    let endpoint = &cli_json(env, "s3 credentials --user alice").await["endpoint"];
    let id = text(&key["access_key_id"]);
    let secret = text(&key["secret_access_key"]);
    let bucket = direct_s3::bucket(text(endpoint), "data", id, secret).unwrap();
    let listing = bucket.list_with_delimiter(Some(&"dir".into())).await;
    let last = listing.unwrap().objects.pop().unwrap();
    assert_eq!(last.location.as_ref(), "dir/renamed");
}

/// Checks what [`populate`] has created, after the pending move and delete have been executed.
async fn check_contents_and_write(env: &mut TestEnv, secrets: &Value) {
    assert_eq!(object(env, "own/moved").as_deref(), Some("source"));
    assert_eq!(env.s3.backdoor().list(BUCKET, "own/"), ["own/moved"]);
    assert_eq!(cli(env, "fs ls /own").await, "moved\n");
    assert_eq!(cli(env, "fs ls /").await, "archive/\ndata/\nown/\nplain/\n");
    let entries = "dir/\nempty/\nexternal\nlink\nprivate\n";
    assert_eq!(cli(env, "fs ls /data").await, entries);
    for (command, expected) in [
        (
            "fs stat /data/private",
            json!({"type": "file", "size": 7, "mode": "0600", "owner": "alice", "group": "team"}),
        ),
        (
            "fs stat /data/link",
            json!({"type": "link", "target": "private"}),
        ),
        ("fs stat /data/empty", json!({"type": "directory"})),
        ("fs list", json!({"path": "/archive", "readonly": true})),
        ("fs pins", json!({"path": "/data/dir"})),
        (
            "fs get-conf /data",
            json!({"key": "sync.interval", "value": "never"}),
        ),
        (
            "fs get-conf /data",
            json!({"key": "cache.quota", "value": "1GiB"}),
        ),
        (
            "admin user list",
            json!({"name": "alice", "groups": ["team"]}),
        ),
        ("admin user list", json!({"name": "bob", "blocked": true})),
        (
            "admin grants",
            json!({"name": "group:team", "path": "/archive", "access": "read"}),
        ),
    ] {
        let output = cli(env, &format!("--json {command}")).await;
        let fields = expected.as_object().unwrap();
        let mut rows = output.lines().map(|line| line.parse::<Value>().unwrap());
        let found = rows.any(|row| fields.iter().all(|(key, value)| row[key] == *value));
        assert!(found, "{command} lacks {expected}: {output}");
    }
    assert!(cli(env, "fs list -v").await.contains("audit_opens"));

    // The token names the cluster's CA, and its user gets the mount's encrypted credentials.
    let as_alice = async |env: &TestEnv, arguments: &[&str]| {
        let mut command = env.command();
        command.env("ARUSTIO_TOKEN", text(&secrets["token"]));
        command.args(arguments);
        env.finish(command).await
    };
    for (path, contents) in [
        ("/data/private", "private"),
        ("/data/dir/renamed", "written"),
        ("/data/external", "external"),
    ] {
        assert_eq!(as_alice(env, &["fs", "cat", path]).await.ok(), contents);
    }
    assert_ne!(as_alice(env, &["fs", "ls", "/own"]).await.code, 0);
    let new = env.file("new", b"new");
    let upload = ["fs", "copy-from-local", &new, "/data/new"];
    as_alice(env, &upload).await.ok();
    cli(env, "fs mv --wait /data/new /data/dir/new").await;
    assert_eq!(object(env, "data/dir/new").as_deref(), Some("new"));

    env.restart().await;
    assert_eq!(cli(env, "fs ls /data/dir").await, "new\nrenamed\n");
    cli(env, "admin metadata verify").await;
}

/// Creates records of every kind that the CLI can create. Some are only in table files, and the
/// others also in the Raft log. Returns the secrets that were issued.
async fn populate(env: &mut TestEnv) -> Value {
    env.s3.backdoor().put(BUCKET, "data/external", "external");
    let local = env.path("local");
    for name in ["private", "written", "source", "deleted", "unfinished"] {
        env.file(&format!("local/{name}"), name.as_bytes());
    }
    std::os::unix::fs::symlink("private", local.join("link")).unwrap();
    let mount = |name| format!("fs mount /{name} s3://{BUCKET}/{name} -o endpoint={ENDPOINT}");
    let options = "-o share_credentials=true -o audit_opens=true";
    for command in [
        &format!("{} {CREDENTIALS} {options}", mount("data")),
        &format!("{} {CREDENTIALS} --read-only", mount("archive")),
        // The server cannot finish the pending operations of a mount that has no credentials.
        &mount("own"),
        "fs sync -r /data",
        "fs set-conf /data sync.interval=never cache.quota=1GiB",
        "fs mkdir /plain /data/empty /data/dir",
        "fs copy-from-local local/private local/written /data/",
        "fs copy-from-local --links local/link /data/link",
        "fs copy-from-local local/source local/deleted /own/",
        "admin user add bob --expires never",
        "admin user block bob",
        "admin join-token --role block",
    ] {
        cli(env, command).await;
    }
    let user = cli_json(env, "admin user add alice --group team --expires never").await;
    let s3_key = cli_json(env, "s3 credentials --user alice").await;
    env.restart().await;
    for command in [
        "admin raft snapshot",
        "admin grant alice /data write",
        "admin grant group:team /archive read",
        "fs chown alice:team /data/private",
        "fs chmod 600 /data/private",
        "fs mv --wait /data/written /data/dir/renamed",
        "fs pin --no-load /data/dir",
    ] {
        cli(env, command).await;
    }
    leave_pending_operations(env).await;
    json!({"token": user["token"], "s3_key": s3_key})
}

/// Leaves a move and a delete that have failed in the store, and the write of a killed client.
async fn leave_pending_operations(env: &TestEnv) {
    let config = fs::read_to_string(env.path(CLIENT_CONFIG)).unwrap();
    let config = format!("store_timeout = \"0s\"\n{config}");
    env.file("no-retries.toml", config.as_bytes());
    let faults = env.s3.faults();
    for operation in [
        S3Operation::CopyObject,
        S3Operation::DeleteObject,
        S3Operation::DeleteObjects,
    ] {
        faults.add(FaultRule::new(FaultAction::InternalError).on(operation));
    }
    for arguments in ["fs mv --wait /own/source /own/moved", "fs rm /own/deleted"] {
        let arguments = format!("--config no-retries.toml {arguments}");
        let output = env.finish(cli_command(env, &arguments)).await;
        assert_ne!(output.code, 0, "{output:?}");
    }
    let hang = faults.add(FaultRule::new(FaultAction::Hang).on(S3Operation::PutObject));
    let mut writer = cli_command(env, "fs copy-from-local local/unfinished /own/");
    let mut writer = writer.spawn().unwrap();
    eventually(async || (faults.hits(hang) > 0).then_some(()).ok_or("no PUT")).await;
    writer.kill().await.unwrap();
}

/// An object in `store.json`.
#[derive(Serialize, Deserialize)]
struct StoredObject {
    contents: String,
    metadata: BTreeMap<String, String>,
}

async fn record_fixture(fixture: &Path) {
    let mut env = TestEnv::start().await;
    map_endpoint(&env);
    let secrets = populate(&mut env).await;
    cli(&env, "admin metadata backup metadata.backup").await;
    env.kill().await;
    copy_dir(&env.path("data"), &fixture.join("data"));
    copy_file(
        &env.path("metadata.backup"),
        &fixture.join("metadata.backup"),
    );
    write_json(&fixture.join("secrets.json"), &secrets);
    let store = env.s3.backdoor();
    let objects = store.list(BUCKET, "").into_iter().map(|key| {
        let metadata = store.stat(BUCKET, &key).unwrap().metadata;
        let stored = StoredObject {
            contents: object(&env, &key).unwrap(),
            metadata: metadata.into_iter().collect(),
        };
        (key, stored)
    });
    let objects: BTreeMap<_, _> = objects.collect();
    write_json(&fixture.join("store.json"), &objects);
}

/// Returns an environment with the fixture's objects in its bucket, and no data directory.
async fn stopped_env_with_store(fixture: &Path) -> TestEnv {
    let mut env = TestEnv::start().await;
    env.kill().await;
    fs::remove_dir_all(env.path("data")).unwrap();
    map_endpoint(&env);
    let objects: BTreeMap<String, StoredObject> = read_json(&fixture.join("store.json"));
    for (key, object) in objects {
        let metadata = HashMap::from_iter(object.metadata);
        let store = env.s3.backdoor();
        store.put_with_metadata(BUCKET, &key, object.contents, metadata);
    }
    env
}

fn map_endpoint(env: &TestEnv) {
    let path = env.path(CLIENT_CONFIG);
    let config = fs::read_to_string(&path).unwrap();
    let map = format!("{ENDPOINT:?} = {:?}", env.s3.endpoint());
    fs::write(path, format!("{config}[ufs.endpoint_map]\n{map}\n")).unwrap();
}

fn releases_dir() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("testdata/releases")
}

fn release_fixtures() -> impl Iterator<Item = PathBuf> {
    assert!(
        releases_dir().join(VERSION).is_dir(),
        "version {VERSION} has no fixture; record it as \"Releasing\" in CONTRIBUTING.md describes"
    );
    assert!(releases_dir().join("pre-0.1.0").is_dir());
    let entries = fs::read_dir(releases_dir()).unwrap();
    entries.map(|entry| entry.unwrap().path())
}

/// Returns a CLI command of an administrator who has credentials for the store.
fn cli_command(env: &TestEnv, arguments: &str) -> Command {
    let mut command = env.command();
    command.args(arguments.split_whitespace());
    command.env("AWS_ACCESS_KEY_ID", ACCESS_KEY);
    command.env("AWS_SECRET_ACCESS_KEY", SECRET_KEY);
    command.current_dir(env.temp_dir.path());
    command
}

async fn cli(env: &TestEnv, arguments: &str) -> String {
    let output = env.finish(cli_command(env, arguments)).await;
    assert_eq!(output.code, 0, "{arguments}: {output:?}");
    output.stdout
}

async fn cli_json(env: &TestEnv, arguments: &str) -> Value {
    let output = cli(env, &format!("--json {arguments}")).await;
    output.parse().unwrap()
}

fn object(env: &TestEnv, key: &str) -> Option<String> {
    let bytes = env.s3.backdoor().get(BUCKET, key)?;
    Some(String::from_utf8(bytes.to_vec()).unwrap())
}

fn text(value: &Value) -> &str {
    value.as_str().unwrap()
}

fn read_json<T: serde::de::DeserializeOwned>(path: &Path) -> T {
    serde_json::from_slice(&fs::read(path).unwrap()).unwrap()
}

fn write_json(path: &Path, value: &impl Serialize) {
    fs::write(path, serde_json::to_string_pretty(value).unwrap() + "\n").unwrap();
}

/// Copies the regular files under `from`, except for those in [`OMITTED_FILE_PREFIXES`].
fn copy_dir(from: &Path, to: &Path) {
    for entry in fs::read_dir(from).unwrap() {
        let entry = entry.unwrap();
        let name = entry.file_name().into_string().unwrap();
        if OMITTED_FILE_PREFIXES.iter().any(|p| name.starts_with(p)) {
            continue;
        }
        if entry.path().is_dir() {
            copy_dir(&entry.path(), &to.join(name));
        } else if entry.path().is_file() {
            fs::create_dir_all(to).unwrap();
            copy_file(&entry.path(), &to.join(name));
        }
    }
}

/// Copies a file and makes it private. Git does not record modes, and a server rejects a key file
/// that other users can read.
fn copy_file(from: &Path, to: &Path) {
    fs::copy(from, to).unwrap();
    fs::set_permissions(to, Permissions::from_mode(0o600)).unwrap();
}
