//! The CSI driver with real FUSE mounts. The tests take the place of kubelet and csi-provisioner.

use std::collections::BTreeMap;
use std::fs::{self, File, Permissions};
use std::io::{ErrorKind, Read as _, Write as _};
use std::os::unix::fs::{FileExt as _, MetadataExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::sync::atomic::{AtomicU32, Ordering};

use arustio_client_core::system_mounts::system_mounts;
use arustio_csi::proto::controller_client::ControllerClient;
use arustio_csi::proto::node_client::NodeClient;
use arustio_csi::proto::volume_capability::access_mode::Mode;
use arustio_csi::proto::volume_capability::{AccessMode, MountVolume};
use arustio_csi::proto::{
    CapacityRange, CreateVolumeRequest, DeleteVolumeRequest, NodePublishVolumeRequest,
    NodeUnpublishVolumeRequest, Volume, VolumeCapability,
};
use arustio_testkit::s3::{FaultAction, FaultRule, S3Operation};
use arustio_testkit::test_cluster::{BUCKET, eventually};
use futures::future::{join_all, try_join_all};
use rustix::process::{Pid, Signal, getpgid, kill_process, kill_process_group};
use tokio::io::AsyncWriteExt as _;
use tokio::process::{Child, Command};
use tonic::transport::{Channel, Endpoint};
use tonic::{Code, Status};

use crate::cli::env::TestEnv;

/// Returns the command `arustio-csi ROLE`, which logs to `csi.log`.
fn command(env: &TestEnv, role: &str) -> Command {
    let mut command = env.program(env!("CARGO_BIN_EXE_arustio-csi-under-test"));
    command.arg(role).kill_on_drop(true);
    let log = File::options()
        .create(true)
        .append(true)
        .open(env.path("csi.log"));
    command.stdout(Stdio::null()).stderr(log.unwrap());
    command
}

/// Starts `arustio-csi ROLE`, after `configure` has completed its command, and connects to it.
async fn start(env: &TestEnv, role: &str, configure: impl Fn(&mut Command)) -> (Child, Channel) {
    let socket = env.path(&format!("{role}.sock"));
    let mut command = command(env, role);
    configure(command.arg("--endpoint").arg(&socket));
    let process = command.spawn().unwrap();
    let endpoint = Endpoint::from_shared(format!("unix://{}", socket.display())).unwrap();
    (process, eventually(|| endpoint.connect()).await)
}

/// The number of user IDs that each test has for its volumes.
const USER_COUNT: u32 = 32;

/// Returns the first of [`USER_COUNT`] IDs that no other test has, because a mounter kills every
/// process with one of its IDs.
fn reserve_users() -> u32 {
    const TESTS_PER_PROCESS: u32 = 24;
    static NEXT_TEST: AtomicU32 = AtomicU32::new(0);
    let test = NEXT_TEST.fetch_add(1, Ordering::Relaxed);
    assert!(test < TESTS_PER_PROCESS);
    // Process IDs are below 2^22.
    500_000_000 + (std::process::id() * TESTS_PER_PROCESS + test) * USER_COUNT
}

/// Starts a mounter, whose private directories are in `cache`.
async fn start_mounter(env: &TestEnv, first_user: u32) -> Child {
    // The users of volumes may have no access to the build directory.
    fs::set_permissions(env.temp_dir.path(), Permissions::from_mode(0o755)).unwrap();
    let arustio = env.path("arustio");
    let program = env!("CARGO_BIN_EXE_arustio-under-test");
    if !arustio.exists() && fs::hard_link(program, &arustio).is_err() {
        // A file that this process has written could still be open in a child of another test.
        let mut copy = Command::new("cp");
        copy.arg(program);
        assert!(copy.arg(&arustio).status().await.unwrap().success());
    }
    let mut command = command(env, "mounter");
    command.arg(format!("--first-user={first_user}"));
    command.arg(format!("--user-count={USER_COUNT}"));
    for (flag, name) in [
        ("--socket", "mounter.sock"),
        ("--state-dir", "state"),
        ("--cache-dir", "cache"),
        ("--arustio", "arustio"),
    ] {
        command.arg(flag).arg(env.path(name));
    }
    command.spawn().unwrap()
}

fn capability() -> VolumeCapability {
    let mode = Mode::MultiNodeMultiWriter.into();
    VolumeCapability {
        mount: Some(MountVolume::default()),
        access_mode: Some(AccessMode { mode }),
    }
}

fn map(key: &str, value: &str) -> BTreeMap<String, String> {
    BTreeMap::from([(key.to_owned(), value.to_owned())])
}

/// A running node driver and its mounter. Its mount points are in the directory `pods`.
struct NodeDriver {
    process: Child,
    mounter: Child,
    first_user: u32,
    client: NodeClient<Channel>,
    pods: PathBuf,
    state: PathBuf,
}

impl NodeDriver {
    async fn start(env: &TestEnv) -> Self {
        let pods = env.path("pods");
        fs::create_dir_all(&pods).unwrap();
        let first_user = reserve_users();
        let mounter = start_mounter(env, first_user).await;
        let (process, client) = Self::start_process(env, &[]).await;
        Self {
            process,
            mounter,
            first_user,
            client,
            pods,
            state: env.path("state"),
        }
    }

    async fn start_process(env: &TestEnv, flags: &[&str]) -> (Child, NodeClient<Channel>) {
        let (process, channel) = start(env, "node", |command| {
            command.args(["--node-name", "node"]).args(flags);
            command.arg("--state-dir").arg(env.path("state"));
            command.arg("--mounter").arg(env.path("mounter.sock"));
        })
        .await;
        (process, NodeClient::new(channel))
    }

    /// Kills the driver, and starts another one with `flags`.
    async fn restart(&mut self, env: &TestEnv, flags: &[&str]) {
        self.process.kill().await.unwrap();
        (self.process, self.client) = Self::start_process(env, flags).await;
    }

    /// Waits until the log of the driver, the mounter and the volumes contains `text`.
    async fn wait_for_log(&self, text: &str) {
        eventually(|| async { self.log().contains(text).then_some(()).ok_or(text) }).await;
    }

    fn request(&self, pod: &str, path: &str, token: &str) -> NodePublishVolumeRequest {
        NodePublishVolumeRequest {
            volume_id: "volume".to_owned(),
            target_path: self.pods.join(pod).display().to_string(),
            volume_capability: Some(capability()),
            readonly: false,
            secrets: map("token", token),
            volume_context: map("path", path),
        }
    }

    async fn send(&self, request: NodePublishVolumeRequest) -> Result<PathBuf, Status> {
        let target = PathBuf::from(&request.target_path);
        self.client.clone().node_publish_volume(request).await?;
        Ok(target)
    }

    async fn publish(&self, pod: &str, path: &str, token: &str) -> Result<PathBuf, Status> {
        self.send(self.request(pod, path, token)).await
    }

    async fn unpublish(&self, pod: &str) -> Result<(), Status> {
        let request = NodeUnpublishVolumeRequest {
            volume_id: "volume".to_owned(),
            target_path: self.pods.join(pod).display().to_string(),
        };
        let mut client = self.client.clone();
        client.node_unpublish_volume(request).await.map(drop)
    }

    fn log(&self) -> String {
        fs::read_to_string(self.state.with_file_name("csi.log")).unwrap()
    }

    fn mounts(&self) -> Vec<PathBuf> {
        let mounts = system_mounts().unwrap().into_iter().map(|mount| mount.path);
        mounts.filter(|path| path.starts_with(&self.pods)).collect()
    }

    /// Asserts that no mount, mount point, record or token remains.
    fn assert_clean(&self) {
        assert_eq!(self.mounts(), Vec::<PathBuf>::new());
        for dir in [&self.pods, &self.state] {
            assert_eq!(fs::read_dir(dir).unwrap().count(), 0, "{dir:?}");
        }
    }
}

impl Drop for NodeDriver {
    fn drop(&mut self) {
        let _killed = self.process.start_kill();
        for mount in self.mounts() {
            let _unmounted = arustio_fuse::unmount(&mount, true);
        }
    }
}

/// Returns the processes that have `target` as an argument, which are those that serve it.
fn fuse_processes(target: &Path) -> Vec<Pid> {
    let serves = |entry: fs::DirEntry| {
        let line = fs::read_to_string(entry.path().join("cmdline")).ok()?;
        line.split('\0').find(|word| Path::new(word) == target)?;
        Pid::from_raw(entry.file_name().to_str()?.parse().ok()?)
    };
    let entries = fs::read_dir("/proc").unwrap();
    entries.flatten().filter_map(serves).collect()
}

#[track_caller]
fn assert_fails<T: std::fmt::Debug>(result: Result<T, Status>, code: Code, text: &str) {
    let error = result.unwrap_err();
    assert_eq!(error.code(), code, "{error}");
    assert!(error.message().contains(text), "{error}");
}

#[tokio::test(flavor = "multi_thread")]
#[cfg_attr(lacks = "fuse-as-root", ignore = "needs FUSE and root")]
async fn each_volume_has_its_own_process_and_only_its_users_grants() {
    let env = TestEnv::mounted().await;
    let ann = env.user_with_grant("ann", &["write"]).await;
    let bob = env.user_with_grant("bob", &["read"]).await;
    let driver = NodeDriver::start(&env).await;
    let mut request = driver.request("writer", "/data", &ann);
    request.volume_context.extend(map("uid", "1000"));
    let writer = driver.send(request).await.unwrap();
    let reader = driver.publish("reader", "/data", &bob).await.unwrap();
    let mut request = driver.request("read-only", "/data", &ann);
    request.readonly = true;
    let read_only = driver.send(request).await.unwrap();

    assert_eq!(fs::metadata(&writer).unwrap().uid(), 1000);
    assert_eq!(fs::metadata(&driver.state).unwrap().mode() & 0o777, 0o700);
    fs::write(writer.join("f"), "data").unwrap();
    for dir in [&reader, &read_only] {
        assert_eq!(fs::read(dir.join("f")).unwrap(), b"data");
        let denied = fs::write(dir.join("g"), "").unwrap_err();
        assert_eq!(denied.kind(), ErrorKind::ReadOnlyFilesystem);
        assert_eq!(fuse_processes(dir).len(), 1);
    }

    // Publishing again refreshes the token, but cannot change the user.
    let rotated = env.run(&["admin", "user", "rotate-token", "ann"]);
    let mut request = driver.request("writer", "/data", &rotated.await.ok());
    request.volume_context.extend(map("uid", "1000"));
    let new_token = request.secrets["token"].clone();
    driver.publish("reader", "/data", &new_token).await.unwrap();
    fs::create_dir(writer.join("revoked")).unwrap_err();
    driver.send(request).await.unwrap();
    eventually(|| async { fs::create_dir(writer.join("refreshed")) }).await;
    // The mount reads its token file again as soon as the server rejects its token.
    env.run(&["admin", "user", "remove", "bob"]).await.ok();
    for _ in 0..2 {
        let denied = File::open(reader.join("f")).unwrap_err();
        assert_eq!(denied.kind(), ErrorKind::PermissionDenied);
    }
}

#[tokio::test(flavor = "multi_thread")]
#[cfg_attr(lacks = "fuse-as-root", ignore = "needs FUSE and root")]
async fn a_failed_publish_explains_itself_and_leaves_nothing_behind() {
    let mut env = TestEnv::mounted().await;
    env.put("/data/file", b"").await;
    let ann = env.user_with_grant("ann", &["read"]).await;
    let eve = env.run(&["admin", "user", "add", "eve"]).await.ok();
    let mut driver = NodeDriver::start(&env).await;
    for (path, token, code, text) in [
        ("/data/../x", &*ann, Code::InvalidArgument, "`path`"),
        ("/data/file", &ann, Code::InvalidArgument, "not a directory"),
        ("/data/none", &ann, Code::NotFound, "does not exist"),
        ("/data", &eve, Code::NotFound, "eve has no grant"),
        ("/", &eve, Code::NotFound, "eve has no grant"),
        ("/data", "junk", Code::Unauthenticated, "valid access token"),
    ] {
        assert_fails(driver.publish("pod", path, token).await, code, text);
        driver.assert_clean();
    }
    env.address = "127.0.0.1:1".to_owned();
    driver.restart(&env, &[]).await;
    let down = driver.publish("pod", "/data", &ann).await;
    assert_fails(down, Code::Unavailable, "cannot reach the metadata servers");
    driver.assert_clean();
    assert!(!driver.log().contains("UnsavedWrites"), "{}", driver.log());
}

#[tokio::test(flavor = "multi_thread")]
#[cfg_attr(lacks = "fuse-as-root", ignore = "needs FUSE and root")]
async fn concurrent_and_repeated_calls_mount_once_and_unpublishing_flushes() {
    let env = TestEnv::mounted().await;
    let delay = ["fs", "set-conf", "/data", "append.delay=1m"];
    env.run(&delay).await.ok();
    let ann = env.user_with_grant("ann", &["write"]).await;
    let driver = NodeDriver::start(&env).await;
    let calls = (0..8).map(|_| driver.publish("pod", "/data", &ann));
    let target = try_join_all(calls).await.unwrap().remove(0);
    assert_eq!(driver.mounts(), std::slice::from_ref(&target));
    let other = driver.publish("pod", "/", &ann).await;
    assert_fails(other, Code::AlreadyExists, "other options");
    let no_token = driver.publish("pod", "/data", "").await;
    assert_fails(no_token, Code::Unavailable, "the key `token`");

    fs::write(target.join("log"), "first,").unwrap();
    let log = File::options().append(true).open(target.join("log"));
    log.unwrap().write_all(b"delayed").unwrap();
    let calls = (0..8).map(|_| driver.unpublish("pod"));
    try_join_all(calls).await.unwrap();
    assert_eq!(fuse_processes(&target), []);
    driver.assert_clean();
    let log = env.run(&["fs", "cat", "/data/log"]).await.ok();
    assert_eq!(log, "first,delayed");
    assert!(!driver.log().contains("UnsavedWrites"), "{}", driver.log());

    // Unpublishing never deletes files, even in a directory that is not a mount point.
    let local = env.file("pods/local/f", b"");
    driver.unpublish("local").await.unwrap_err();
    assert!(Path::new(&local).exists());
}

#[tokio::test(flavor = "multi_thread")]
#[cfg_attr(lacks = "fuse-as-root", ignore = "needs FUSE and root")]
async fn open_files_survive_the_driver_and_a_crashed_mount_is_replaced() {
    let env = TestEnv::mounted().await;
    let ann = env.user_with_grant("ann", &["write"]).await;
    let mut driver = NodeDriver::start(&env).await;
    let target = driver.publish("pod", "/data", &ann).await.unwrap();
    let mut file = File::create(target.join("f")).unwrap();
    file.write_all(b"before,").unwrap();
    driver.restart(&env, &[]).await;
    driver.publish("pod", "/data", &ann).await.unwrap();
    file.write_all(b"after").unwrap();
    file.sync_all().unwrap();
    assert_eq!(driver.mounts().len(), 1);

    file.write_all(b",unsaved").unwrap();
    kill_process(fuse_processes(&target)[0], Signal::KILL).unwrap();
    let mut replaced = eventually(|| async {
        let is_replaced = driver.mounts().len() == 2;
        is_replaced.then_some(()).ok_or("not replaced")?;
        File::open(target.join("f")).map_err(|_| "cannot open")
    })
    .await;
    let mut text = String::new();
    replaced.read_to_string(&mut text).unwrap();
    assert_eq!(text, "before,after");
    let dead = file.write_all_at(b"lost", 0).unwrap_err();
    assert_eq!(dead.kind(), ErrorKind::NotConnected);

    drop((file, replaced));
    driver.unpublish("pod").await.unwrap();
    driver.assert_clean();
    for event in ["MountReplaced", "UnsavedWrites"] {
        assert!(driver.log().contains(event), "{}", driver.log());
    }
}

#[tokio::test(flavor = "multi_thread")]
#[cfg_attr(lacks = "fuse-as-root", ignore = "needs FUSE and root")]
async fn unpublishing_waits_for_moves_and_reports_a_rejected_one() {
    let env = TestEnv::mounted().await;
    env.line("fs set-conf /data write.type=ASYNC_THROUGH")
        .await
        .ok();
    let ann = env.user_with_grant("ann", &["write"]).await;
    let driver = NodeDriver::start(&env).await;
    let faults = env.s3.faults();
    let save = async |pod: &str, fault| {
        let target = driver.publish(pod, "/data", &ann).await.unwrap();
        fs::write(target.join("tmp"), "weights").unwrap();
        faults.add(FaultRule::new(fault).on(S3Operation::CopyObject));
        fs::rename(target.join("tmp"), target.join(pod)).unwrap();
    };
    save("slow", FaultAction::SlowDown).await;
    let recover = async {
        eventually(|| async {
            let is_waiting = driver.log().contains("Waiting for 1 rename");
            is_waiting.then_some(()).ok_or("no progress was reported")
        })
        .await;
        faults.clear();
    };
    let (unpublished, ()) = tokio::join!(driver.unpublish("slow"), recover);
    unpublished.unwrap();
    assert_eq!(env.s3.backdoor().list(BUCKET, ""), ["slow"]);
    assert!(!driver.log().contains("UnsavedWrites"), "{}", driver.log());

    save("rejected", FaultAction::Deny).await;
    driver.unpublish("rejected").await.unwrap();
    assert!(driver.log().contains("UnsavedWrites"), "{}", driver.log());
}

#[tokio::test(flavor = "multi_thread")]
#[cfg_attr(lacks = "fuse-as-root", ignore = "needs FUSE and root")]
async fn unpublishing_reports_a_crashed_mount_that_was_not_replaced() {
    let env = TestEnv::mounted().await;
    let ann = env.user_with_grant("ann", &["write"]).await;
    let driver = NodeDriver::start(&env).await;
    let target = driver.publish("pod", "/data", &ann).await.unwrap();
    // Without the grant, no replacement can start.
    env.run(&["admin", "revoke", "ann", "/data"]).await.ok();
    kill_process(fuse_processes(&target)[0], Signal::KILL).unwrap();
    eventually(|| async {
        let has_failed = driver.log().contains("cannot repair the volume");
        has_failed.then_some(()).ok_or("no repair has failed")
    })
    .await;
    driver.unpublish("pod").await.unwrap();
    driver.assert_clean();
    assert!(driver.log().contains("UnsavedWrites"), "{}", driver.log());
}

#[tokio::test(flavor = "multi_thread")]
#[cfg_attr(lacks = "fuse-as-root", ignore = "needs FUSE and root")]
async fn unpublishing_reports_a_supervisor_that_is_killed_before_its_final_report() {
    let env = TestEnv::mounted().await;
    let ann = env.user_with_grant("ann", &["write"]).await;
    let driver = NodeDriver::start(&env).await;
    let target = driver.publish("pod", "/data", &ann).await.unwrap();
    // The supervisor leads the process group of the FUSE process.
    let supervisor = getpgid(Some(fuse_processes(&target)[0])).unwrap();
    kill_process(supervisor, Signal::STOP).unwrap();
    let kill_after_unmount = async {
        eventually(|| async { driver.mounts().is_empty().then_some(()).ok_or("mounted") }).await;
        kill_process_group(supervisor, Signal::KILL).unwrap();
    };
    let (unpublished, ()) = tokio::join!(driver.unpublish("pod"), kill_after_unmount);
    unpublished.unwrap();
    driver.assert_clean();
    assert!(driver.log().contains("UnsavedWrites"), "{}", driver.log());
}

#[tokio::test(flavor = "multi_thread")]
#[cfg_attr(lacks = "fuse-as-root", ignore = "needs FUSE and root")]
async fn a_volumes_user_cannot_read_or_stop_another_volume() {
    let env = TestEnv::mounted().await;
    let ann = env.user_with_grant("ann", &["write"]).await;
    let driver = NodeDriver::start(&env).await;
    let names = || -> Vec<_> {
        let dirs = fs::read_dir(&driver.state).unwrap();
        dirs.map(|dir| dir.unwrap().file_name()).collect()
    };
    let victim = driver.publish("victim", "/data", &ann).await.unwrap();
    let name = names().remove(0).into_string().unwrap();
    let attacker = driver.publish("attacker", "/data", &ann).await.unwrap();
    let pid_of = |target| fuse_processes(target)[0].as_raw_nonzero();
    let user_of = |target| {
        let status = fs::read_to_string(format!("/proc/{}/status", pid_of(target))).unwrap();
        assert!(status.contains("CapPrm:\t0000000000000000"), "{status}");
        let ids = status.lines().find_map(|line| line.strip_prefix("Uid:\t"));
        ids.unwrap().split('\t').next().unwrap().parse().unwrap()
    };
    let succeeds = async |user: u32, script: &str| {
        let mut shell = Command::new("sh");
        shell.args(["-c", script]).uid(user).gid(user);
        let output = shell.current_dir(env.temp_dir.path()).output().await;
        output.unwrap().status.success()
    };

    let pid = pid_of(&victim);
    for script in [
        format!("cat cache/{name}/token"),
        format!("ls cache/{name}"),
        format!("cat /proc/{pid}/cwd/token"),
        format!("ls /proc/{pid}/fd"),
        format!("kill -0 {pid}"),
    ] {
        assert!(succeeds(user_of(&victim), &script).await, "{script}");
        assert!(!succeeds(user_of(&attacker), &script).await, "{script}");
    }
    for script in [
        format!("cat state/{name}/token"),
        format!("cat /proc/{}/cwd/../{name}/token", pid_of(&attacker)),
        "test -w mounter.sock".to_owned(),
    ] {
        assert!(succeeds(0, &script).await, "{script}");
        assert!(!succeeds(user_of(&attacker), &script).await, "{script}");
    }
}

#[tokio::test(flavor = "multi_thread")]
#[cfg_attr(lacks = "fuse-as-root", ignore = "needs FUSE and root")]
async fn the_processes_and_files_of_a_compromised_volume_are_removed() {
    let env = TestEnv::mounted().await;
    let ann = env.user_with_grant("ann", &["write"]).await;
    // On a disk, removing the directories below can take minutes.
    let in_memory = tempfile::tempdir_in("/dev/shm").unwrap();
    std::os::unix::fs::symlink(&in_memory, env.path("cache")).unwrap();
    let mut driver = NodeDriver::start(&env).await;
    driver.publish("pod", "/data", &ann).await.unwrap();
    let cache_dirs = || fs::read_dir(env.path("cache")).unwrap();
    let cache = cache_dirs().next().unwrap().unwrap().path();
    let user = cache.metadata().unwrap().uid();
    let as_user = |script: &str| {
        let mut shell = Command::new("sh");
        shell.args(["-ec", script]).uid(user).gid(user);
        shell.current_dir(&cache).kill_on_drop(true);
        shell.spawn().unwrap()
    };
    let mut escaped = as_user("exec sleep 1d");
    // This nests 30,000 directories, and removes all permissions from some.
    let mut nest = as_user(
        "deep=$(yes d | head -n 1000 | tr '\\n' /); mkdir tree; touch tree/file
         for _ in $(seq 30); do mkdir -p new/$deep; mv tree new/$deep; mv new tree; done
         chmod 0 tree/d tree; chmod 1500 .",
    );
    assert!(nest.wait().await.unwrap().success());

    driver.unpublish("pod").await.unwrap();
    eventually(|| async { (cache_dirs().count() == 0).then_some(()).ok_or("not empty") }).await;
    assert!(!escaped.wait().await.unwrap().success());
    assert!(driver.mounter.try_wait().unwrap().is_none());
}

#[tokio::test(flavor = "multi_thread")]
#[cfg_attr(lacks = "fuse-as-root", ignore = "needs FUSE and root")]
async fn a_volume_that_exceeds_its_memory_is_replaced_and_others_continue() {
    let env = TestEnv::mounted().await;
    let ann = env.user_with_grant("ann", &["write"]).await;
    let mut driver = NodeDriver::start(&env).await;
    let neighbor = driver.publish("neighbor", "/data", &ann).await.unwrap();
    let mut file = File::create(neighbor.join("f")).unwrap();
    file.write_all(b"before,").unwrap();

    driver.restart(&env, &["--memory-limit=64KiB"]).await;
    driver.publish("greedy", "/data", &ann).await.unwrap();
    driver.wait_for_log("exceed its memory limit").await;
    driver.wait_for_log("MountReplaced").await;

    file.write_all(b"after").unwrap();
    file.sync_all().unwrap();
    let stored = env.run(&["fs", "cat", "/data/f"]).await.ok();
    assert_eq!(stored, "before,after");
}

#[tokio::test(flavor = "multi_thread")]
#[cfg_attr(lacks = "fuse-as-root", ignore = "needs FUSE and root")]
async fn a_mounter_exits_after_sigterm_only_when_its_last_volume_is_unmounted() {
    let env = TestEnv::mounted().await;
    let ann = env.user_with_grant("ann", &["write"]).await;
    let mut driver = NodeDriver::start(&env).await;
    driver.publish("old", "/data", &ann).await.unwrap();
    let mounter = Pid::from_raw(driver.mounter.id().unwrap().cast_signed());
    kill_process(mounter.unwrap(), Signal::TERM).unwrap();
    driver.wait_for_log("exiting when the last volume").await;

    let new = driver.publish("new", "/data", &ann).await.unwrap();
    driver.unpublish("old").await.unwrap();
    fs::write(new.join("f"), "data").unwrap();
    assert!(driver.mounter.try_wait().unwrap().is_none());
    driver.unpublish("new").await.unwrap();
    assert!(driver.mounter.wait().await.unwrap().success());
    assert!(!driver.log().contains("UnsavedWrites"), "{}", driver.log());

    // A volume waits for the next mounter.
    let (next, _mounter) = tokio::join!(
        driver.publish("next", "/data", &ann),
        start_mounter(&env, driver.first_user)
    );
    assert_eq!(fs::read(next.unwrap().join("f")).unwrap(), b"data");
}

#[tokio::test(flavor = "multi_thread")]
#[cfg_attr(lacks = "fuse-as-root", ignore = "needs FUSE and root")]
async fn a_restarted_mounter_reports_the_unsaved_files_of_its_predecessor() {
    let env = TestEnv::mounted().await;
    let ann = env.user_with_grant("ann", &["write"]).await;
    let mut driver = NodeDriver::start(&env).await;
    let target = driver.publish("pod", "/data", &ann).await.unwrap();
    let supervisor = getpgid(Some(fuse_processes(&target)[0])).unwrap();
    // A child of another test could inherit a descriptor of this process, and publish it on `exec`.
    let mut writer = Command::new("dd");
    writer.arg(format!("of={}/f", target.display())).arg("bs=1");
    let writer = writer.stdin(Stdio::piped()).kill_on_drop(true);
    let mut writer = writer.stderr(Stdio::null()).spawn().unwrap();
    let input = writer.stdin.as_mut().unwrap();
    input.write_all(b"x").await.unwrap();
    eventually(|| async {
        let is_written = fs::metadata(target.join("f")).is_ok_and(|file| file.len() == 1);
        is_written.then_some(()).ok_or("nothing was written")
    })
    .await;

    // All processes of a container are killed with its first.
    driver.mounter.kill().await.unwrap();
    kill_process_group(supervisor, Signal::KILL).unwrap();
    driver.mounter = start_mounter(&env, driver.first_user).await;
    driver.wait_for_log("MountReplaced").await;

    writer.kill().await.unwrap();
    driver.unpublish("pod").await.unwrap();
    let log = driver.log();
    assert!(log.contains("1 file(s) may be lost"), "{log}");
}

#[tokio::test(flavor = "multi_thread")]
#[cfg_attr(lacks = "fuse-as-root", ignore = "needs FUSE and root")]
async fn a_pod_cannot_have_more_than_16_volumes() {
    let env = TestEnv::mounted().await;
    let ann = env.user_with_grant("ann", &["read"]).await;
    let driver = NodeDriver::start(&env).await;
    let publish = |volume: usize, pod: &str| {
        let mut request = driver.request(&format!("{pod}-{volume}"), "/data", &ann);
        for field in ["namespace", "name", "uid"] {
            let key = format!("csi.storage.k8s.io/pod.{field}");
            request.volume_context.insert(key, pod.to_owned());
        }
        driver.send(request)
    };
    // Like kubelet, retry after a timeout. Starting this many mounts at once can cause one.
    let publish = |volume: usize, pod: &'static str| {
        eventually(move || async move {
            match publish(volume, pod).await {
                Err(error) if error.code() != Code::ResourceExhausted => Err(error),
                result => Ok(result),
            }
        })
    };
    let results = join_all((0..17).map(|volume| publish(volume, "a"))).await;
    let mut errors: Vec<_> = results.into_iter().filter(Result::is_err).collect();
    assert_eq!(errors.len(), 1, "{errors:?}");
    assert_fails(errors.remove(0), Code::ResourceExhausted, "at most 16");
    publish(0, "b").await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
#[cfg_attr(lacks = "fuse-as-root", ignore = "needs FUSE and root")]
async fn a_volume_whose_mount_point_was_removed_is_cleaned_up() {
    let env = TestEnv::mounted().await;
    let ann = env.user_with_grant("ann", &["write"]).await;
    let mut driver = NodeDriver::start(&env).await;
    let target = driver.publish("pod", "/data", &ann).await.unwrap();
    driver.process.kill().await.unwrap();
    arustio_fuse::unmount(&target, true).unwrap();
    fs::remove_dir(&target).unwrap();
    env.file("state/mount-incomplete/token", b"");
    driver.restart(&env, &[]).await;
    eventually(|| async {
        let remaining = fs::read_dir(&driver.state).unwrap().count();
        (remaining == 0).then_some(()).ok_or("a record remains")
    })
    .await;
    driver.assert_clean();
    // No driver has received the final report.
    assert!(driver.log().contains("UnsavedWrites"), "{}", driver.log());
}

/// A running controller.
struct Provisioner {
    _process: Child,
    client: ControllerClient<Channel>,
}

impl Provisioner {
    async fn start(env: &TestEnv, token: &str) -> Self {
        let (_process, channel) = start(env, "controller", |command| {
            command.env("ARUSTIO_TOKEN", token);
        })
        .await;
        let client = ControllerClient::new(channel);
        Self { _process, client }
    }

    async fn create(&mut self, name: &str, required_bytes: i64) -> Result<Volume, Status> {
        let request = CreateVolumeRequest {
            name: name.to_owned(),
            capacity_range: Some(CapacityRange {
                required_bytes,
                limit_bytes: 0,
            }),
            volume_capabilities: vec![capability()],
            parameters: map("path", "/data/v"),
            volume_content_source: None,
        };
        let created = self.client.create_volume(request).await?;
        Ok(created.into_inner().volume.unwrap())
    }

    async fn delete(&mut self, id: &str) -> Result<(), Status> {
        let volume_id = id.to_owned();
        let request = DeleteVolumeRequest { volume_id };
        self.client.delete_volume(request).await.map(drop)
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn deleting_a_volume_removes_only_the_directory_that_was_created_for_it() {
    let env = TestEnv::mounted().await;
    let token = env.user_with_grant("csi", &["write"]).await;
    let fs = arustio_client::connect(&env.address).await.unwrap();
    let mut controller = Provisioner::start(&env, &token).await;
    let volume = controller.create("pvc-1", 10).await.unwrap();
    assert_eq!(volume.volume_context, map("path", "/data/v/pvc-1"));
    assert_eq!(controller.create("pvc-1", 10).await.unwrap(), volume);
    let larger = controller.create("pvc-1", 20).await;
    assert_fails(larger, Code::AlreadyExists, "capacity");
    let status = fs.metadata("/data/v/pvc-1").await.unwrap();
    assert_eq!(status.mode & 0o777, 0o777);
    let neighbor = controller.create("pvc-10", 10).await.unwrap();
    fs.create_dir_all("/data/v/foreign").await.unwrap();
    let kept = ["/data/f", "/data/v/pvc-10/f", "/data/v/foreign/f"];
    for path in kept.iter().chain(&["/data/v/pvc-1/f"]) {
        fs.write(path, "data").await.unwrap();
    }
    fs.symlink("/data/v/foreign", "/data/v/pvc-1/link")
        .await
        .unwrap();

    for name in ["", "..", "../x", "a/b", ".arustio-volumes"] {
        let created = controller.create(name, 10).await;
        assert_fails(created, Code::InvalidArgument, "invalid volume name");
    }
    let adopted = controller.create("foreign", 10).await;
    assert_fails(adopted, Code::AlreadyExists, "does not own it");
    for id in ["claim:/data/v/foreign", "claim:/data/v", "claim:/data/f"] {
        let deleted = controller.delete(id).await;
        assert_fails(deleted, Code::FailedPrecondition, "does not own it");
    }
    controller.delete("claim:/data").await.unwrap_err();
    for id in [
        "/data/v/pvc-10",
        "claim:/",
        "claim:/data/v/pvc-1/..",
        "claim:/data/v/pvc-1/../pvc-10",
        "claim:/data/v/.arustio-volumes",
        &volume.volume_id,
        &volume.volume_id,
    ] {
        controller.delete(id).await.unwrap();
    }
    for path in ["/data/v/pvc-1", "/data/v/.arustio-volumes/pvc-1"] {
        assert!(!fs.exists(path).await.unwrap(), "{path}");
    }

    // Without its grant, the controller must not mistake the volume for deleted.
    env.run(&["admin", "revoke", "csi", "/data"]).await.ok();
    let denied = controller.delete(&neighbor.volume_id).await;
    assert_fails(denied, Code::PermissionDenied, "arustio admin grant csi");
    for path in kept {
        assert_eq!(fs.read_to_string(path).await.unwrap(), "data");
    }
    fs.close().await.unwrap();
}
