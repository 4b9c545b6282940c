//! Signals to callers that wait for the store, and the timeout of such a wait.

use std::fs::{self, File};
use std::io::{BufRead as _, BufReader, Write as _};
use std::os::unix::process::ExitStatusExt as _;
use std::process::{Child, Command, Stdio};
use std::thread;
use std::time::Duration;

use arustio_testkit::s3::{FaultAction, FaultRule, S3Operation};
use rustix::fs::OFlags;
use rustix::io::Errno;
use rustix::process::{Pid, Signal, kill_process};
use tokio::signal::unix::SignalKind;

use crate::fixture::{
    BUCKET, Cluster, MIB, Mount, MountOptions, assert_errno, eventually, open, random_bytes, read,
};
use crate::fs::close;
use crate::isolation::isolated;
use crate::syscalls::signal_thread;

/// Mounts with a timeout that outlasts the test, so that only a signal can end a wait.
fn mount_without_timeout(cluster: &Cluster) -> Mount {
    let options = MountOptions {
        options: &["timeout=1h"],
        ..MountOptions::default()
    };
    cluster.mount_with("mount", &options)
}

fn spawn(mount: &Mount, script: &str) -> Child {
    let mut command = Command::new("bash");
    command.args(["-ec", script]).current_dir(&mount.dir);
    command.stdin(Stdio::piped()).stdout(Stdio::piped());
    command.spawn().unwrap()
}

fn fail(operation: S3Operation) -> FaultRule {
    FaultRule::new(FaultAction::SlowDown).on(operation)
}

/// Starts `script`, and returns once one of its requests has matched `rule`.
fn spawn_blocked(cluster: &Cluster, mount: &Mount, script: &str, rule: FaultRule) -> Child {
    let faults = cluster.s3.faults();
    let rule = faults.add(rule);
    let child = spawn(mount, script);
    eventually(|| (faults.hits(rule) > 0).then_some(()).ok_or(script));
    child
}

/// Sends `signal` to all `children`, and waits until it has ended them.
fn assert_ended_by<const N: usize>(signal: Signal, children: [Child; N]) {
    for child in &children {
        kill_process(Pid::from_child(child), signal).unwrap();
    }
    for (index, mut child) in children.into_iter().enumerate() {
        let status = eventually(|| child.try_wait().unwrap().ok_or(index));
        assert_eq!(status.signal(), Some(signal.as_raw()), "child {index}");
    }
}

#[test]
#[cfg_attr(lacks = "fuse", ignore = "needs FUSE")]
fn waiting_callers_can_be_killed_and_their_changes_complete() {
    isolated(|| {
        let cluster = Cluster::start();
        for dir in ["open", "close", "mkdir", "edit", "list"] {
            cluster.put(&format!("{dir}/f"), "old");
        }
        let mount = mount_without_timeout(&cluster);
        // A stat after a listing would cache the files that have to be downloaded.
        mount.shell("ls -l . close mkdir");
        let get = |key: &str| fail(S3Operation::GetObject).key_prefix(key);
        let put = |key: &str| fail(S3Operation::PutObject).key_prefix(key);
        let calls = [
            ("exec cat open/f", get("open/")),
            ("printf new > close/f", put("close/")),
            ("exec mkdir mkdir/d", put("mkdir/")),
            ("printf X 1<> edit/f", get("edit/")),
            ("exec ls list", fail(S3Operation::ListObjectsV2)),
        ];
        let children = calls.map(|(script, rule)| spawn_blocked(&cluster, &mount, script, rule));
        assert_ended_by(Signal::KILL, children);

        cluster.s3.faults().clear();
        cluster.wait_for_text("close/f", "new");
        cluster.wait_for_text("mkdir/d/", "");
        assert_eq!(read(mount.path("open/f")), "old");
        assert_eq!(mount.shell("ls list"), "f\n");
        // The killed write had not started. This one waits for the same download.
        mount.shell("printf Y | dd of=edit/f bs=1 seek=2 conv=notrunc status=none");
        assert_eq!(cluster.text("edit/f"), "olY");
    });
}

#[test]
#[cfg_attr(lacks = "fuse", ignore = "needs FUSE")]
fn a_killed_link_of_a_large_file_releases_its_directory_and_completes() {
    isolated(|| {
        const SIZE: u64 = 128 * MIB as u64;
        let cluster = Cluster::start();
        let bucket = cluster.s3.backdoor();
        bucket.put_sparse(BUCKET, "source", SIZE, &[]);
        let mount = mount_without_timeout(&cluster);
        let rule = fail(S3Operation::UploadPartCopy);
        let child = spawn_blocked(&cluster, &mount, "exec ln source copy", rule);
        assert_ended_by(Signal::KILL, [child]);
        mount.shell("echo data > other");
        assert!(bucket.stat(BUCKET, "copy").is_none());

        cluster.s3.faults().clear();
        assert_eq!(eventually(|| fs::metadata(mount.path("copy"))).len(), SIZE);
        assert_eq!(bucket.uploads(BUCKET), []);
    });
}

#[test]
#[cfg_attr(lacks = "fuse", ignore = "needs FUSE")]
fn a_killed_rename_releases_its_directory_and_completes() {
    isolated(|| {
        let cluster = Cluster::start();
        cluster.put("tmp", "weights");
        let mount = mount_without_timeout(&cluster);
        let rule = fail(S3Operation::CopyObject);
        let child = spawn_blocked(&cluster, &mount, "exec mv tmp model", rule);
        assert_ended_by(Signal::KILL, [child]);
        mount.shell("echo data > other");
        assert_eq!(cluster.cli(&["fs", "cat", "/data/model"]), "weights");

        cluster.s3.faults().clear();
        cluster.wait_until_idle();
        assert_eq!(cluster.keys(""), ["model", "other"]);
        assert_eq!(mount.shell("cat model"), "weights");
    });
}

#[test]
#[cfg_attr(lacks = "fuse", ignore = "needs FUSE")]
fn only_a_normal_exit_waits_until_its_open_files_are_published() {
    isolated(|| {
        let cluster = Cluster::start();
        let mount = mount_without_timeout(&cluster);
        let rule = fail(S3Operation::PutObject);
        let mut exiting = spawn_blocked(&cluster, &mount, "exec 3> c; printf 3 >&3", rule);
        let script = "exec 3> a 4> b; printf 1 >&3; printf 2 >&4; echo; read";
        let mut killed = spawn(&mount, script);
        let mut output = BufReader::new(killed.stdout.take().unwrap());
        output.read_line(&mut String::new()).unwrap();
        assert_ended_by(Signal::TERM, [killed]);
        assert_eq!(exiting.try_wait().unwrap(), None);

        cluster.s3.faults().clear();
        assert!(exiting.wait().unwrap().success());
        assert_eq!(cluster.text("c"), "3");
        cluster.wait_for_text("a", "1");
        cluster.wait_for_text("b", "2");
    });
}

#[test]
#[cfg_attr(lacks = "fuse", ignore = "needs FUSE")]
fn a_signal_every_millisecond_interrupts_no_call_of_a_copy() {
    isolated(|| {
        let cluster = Cluster::start();
        let content = random_bytes(0, 2 * MIB);
        cluster.put("source", content.clone());
        let mount = cluster.mount("mount");
        // The mount checks the signals of the caller several times during this request.
        let slow = FaultRule::new(FaultAction::Delay(Duration::from_millis(1_500)));
        cluster.s3.faults().add(slow.on(S3Operation::PutObject));
        let handle_alarms = async { tokio::signal::unix::signal(SignalKind::alarm()) };
        let _handler = cluster.runtime.block_on(handle_alarms).unwrap();
        let dir = mount.dir.clone();
        // Unlike `std::io::copy`, these calls do not retry after `EINTR`.
        let copy = thread::spawn(move || {
            let source = open(dir.join("source"), OFlags::RDONLY).unwrap();
            let target = open(dir.join("copy"), OFlags::WRONLY | OFlags::CREATE).unwrap();
            let mut buffer = vec![0; 16 << 10];
            while let length @ 1.. = rustix::io::read(&source, &mut buffer[..]).unwrap() {
                assert_eq!(rustix::io::write(&target, &buffer[..length]), Ok(length));
            }
            close(target).unwrap();
        });
        while !copy.is_finished() {
            signal_thread(&copy, Signal::ALARM);
            thread::sleep(Duration::from_millis(1));
        }
        copy.join().unwrap();
        assert!(cluster.get("copy").unwrap() == content);
    });
}

#[test]
#[cfg_attr(lacks = "fuse", ignore = "needs FUSE")]
fn close_times_out_while_its_request_hangs_and_another_store_works() {
    isolated(|| {
        let cluster = Cluster::start();
        let local = cluster.path("store");
        fs::create_dir(&local).unwrap();
        cluster.cli(&[
            "fs",
            "mount",
            "/local",
            &format!("file://{}", local.display()),
        ]);
        let options = MountOptions {
            options: &["timeout=2s"],
            root: Some("/"),
            ..MountOptions::default()
        };
        let mount = cluster.mount_with("mount", &options);
        let hang = FaultRule::new(FaultAction::Hang).on(S3Operation::PutObject);
        cluster.s3.faults().add(hang);
        let mut names = (0..).map(|number| mount.path(&format!("data/{number}")));
        // On a slow machine, an earlier step can use up the timeout.
        eventually(|| {
            let mut file = File::create(names.next().unwrap())?;
            file.write_all(b"data")?;
            let closing = thread::spawn(|| close(file));
            while !closing.is_finished() {
                let _may_time_out = fs::write(mount.path("local/f"), "progress");
                thread::sleep(Duration::from_millis(250));
            }
            assert_errno(closing.join().unwrap(), Errno::IO);
            let is_logged = mount.log().contains("failed after 2s without progress");
            is_logged
                .then_some(())
                .ok_or(std::io::Error::other("another error"))
        });
    });
}

#[test]
#[cfg_attr(lacks = "fuse", ignore = "needs FUSE")]
fn unlock_does_not_wait_for_a_killed_call_that_predates_the_lock() {
    isolated(|| {
        let cluster = Cluster::start();
        let mount = mount_without_timeout(&cluster);
        let rule = fail(S3Operation::PutObject).key_prefix("slow");
        let child = spawn_blocked(&cluster, &mount, "printf 1 > slow", rule);
        assert_ended_by(Signal::KILL, [child]);
        mount.shell("exec 5> lock; flock 5; flock -u 5");
        cluster.s3.faults().clear();
        cluster.wait_for_text("slow", "1");
    });
}
