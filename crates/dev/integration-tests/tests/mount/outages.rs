//! Store outages, dead writers and expired leases.

use std::io::{self, Write as _};
use std::thread;
use std::time::Duration;

use arustio_testkit::s3::{FaultAction, FaultRule, S3Operation};
use arustio_testkit::size::test_size;
use rustix::fs::OFlags;
use rustix::io::Errno;
use rustix::process::Signal;

use crate::fixture::{
    BUCKET, Cluster, MIB, MountOptions, append, assert_errno, eventually, open_log, parameter,
    random_bytes, read, write,
};
use crate::fs::{self, File, close, symlink};
use crate::isolation::{isolated, on_both_kernels};

/// Starts one system call of each kind while every store request fails with `action`, and checks
/// that all succeed once the outage ends. A file grows from 9 to `large_mib` MiB during the outage.
fn assert_calls_outlast(action: FaultAction, large_mib: usize) {
    let outage = Duration::from_secs(parameter("ARUSTIO_MOUNT_OUTAGE_SECS", 3));
    let cluster = Cluster::start();
    // One directory per call, because the kernel locks a directory while it changes.
    for dir in "cold unlisted unlink rename mkdir symlink append".split(' ') {
        cluster.put(&format!("{dir}/f"), "old");
    }
    let mount = cluster.mount("mount");
    mount.shell("ls cold unlink rename mkdir symlink append");
    let content = random_bytes(0, large_mib * MIB);
    let mut small = File::create(mount.path("small")).unwrap();
    small.write_all(b"small").unwrap();
    let mut large = File::create(mount.path("large")).unwrap();
    large.write_all(&content[..9 * MIB]).unwrap();

    let rule = cluster.s3.faults().add(FaultRule::new(action));
    thread::scope(|scope| {
        scope.spawn(|| close(small).unwrap());
        scope.spawn(|| {
            large.write_all(&content[9 * MIB..]).unwrap();
            close(large).unwrap();
        });
        scope.spawn(|| assert_eq!(read(mount.path("cold/f")), "old"));
        scope.spawn(|| assert_eq!(fs::read_dir(mount.path("unlisted")).unwrap().count(), 1));
        scope.spawn(|| fs::remove_file(mount.path("unlink/f")).unwrap());
        scope.spawn(|| fs::rename(mount.path("rename/f"), mount.path("rename/g")).unwrap());
        scope.spawn(|| fs::create_dir(mount.path("mkdir/d")).unwrap());
        scope.spawn(|| symlink("f", mount.path("symlink/link")).unwrap());
        scope.spawn(|| append(mount.path("append/f"), " and new").unwrap());
        thread::sleep(outage);
        cluster.report_progress();
        assert!(cluster.s3.faults().remove(rule) > Some(0));
    });

    cluster.wait_until_idle();
    assert_eq!(cluster.text("small"), "small");
    assert!(cluster.get("large").unwrap() == content);
    assert_eq!(cluster.get("unlink/f"), None);
    assert_eq!(cluster.get("rename/f"), None);
    assert_eq!(cluster.text("rename/g"), "old");
    assert_eq!(cluster.keys("mkdir/d"), ["mkdir/d/"]);
    assert_eq!(cluster.text("symlink/link"), "f");
    assert_eq!(cluster.text("append/f"), "old and new");
    assert_eq!(cluster.s3.backdoor().uploads(BUCKET), []);
}

#[test]
#[cfg_attr(lacks = "fuse", ignore = "needs FUSE")]
fn calls_outlast_a_store_that_responds_503() {
    isolated(|| assert_calls_outlast(FaultAction::SlowDown, 17));
}

#[test]
#[cfg_attr(lacks = "fuse", ignore = "needs FUSE")]
fn calls_outlast_a_store_that_resets_every_connection() {
    isolated(|| assert_calls_outlast(FaultAction::Reset, test_size(10, 17)));
}

#[test]
fn new_log_keeps_its_name_while_its_background_publish_is_retried() {
    on_both_kernels(|| {
        let cluster = Cluster::start();
        let mount = cluster.mount("mount");
        let faults = cluster.s3.faults();
        let rule = faults.add(FaultRule::new(FaultAction::SlowDown).on(S3Operation::PutObject));
        let mut log = open_log(mount.path("log")).unwrap();
        log.write_all(b"one\n").unwrap();
        // Every request gets three attempts, so a fourth shows that the timeout applies.
        eventually(|| (faults.hits(rule) > 3).then_some(()).ok_or("not retried"));
        assert_eq!(read(mount.path("log")), "one\n");
        faults.remove(rule);
        append(mount.path("log"), "two\n").unwrap();
        log.write_all(b"three\n").unwrap();
        close(log).unwrap();
        assert_eq!(cluster.text("log"), "one\ntwo\nthree\n");
    });
}

#[test]
fn close_fails_after_the_timeout_keeps_the_data_and_releases_the_name() {
    on_both_kernels(|| {
        let cluster = Cluster::start();
        cluster.put("report", "old");
        let options = MountOptions {
            options: &["timeout=5s"],
            ..MountOptions::default()
        };
        let here = cluster.mount_with("here", &options);
        let other = cluster.mount("other");
        let mut file = File::create(here.path("report")).unwrap();
        file.write_all(b"precious").unwrap();
        cluster.s3.faults().add(FaultRule::new(FaultAction::Reset));
        assert_errno(close(file), Errno::IO);
        assert_eq!(cluster.text("report"), "old");
        here.assert_staged(b"precious");
        here.assert_logged("report");

        cluster.s3.faults().clear();
        // The publish may have continued in the background, and `open` waits for it.
        eventually(|| fs::open(here.path("report"), OFlags::WRONLY));
        cluster.wait_until_idle();
        write(other.path("report"), "other").unwrap();
        assert_eq!(read(here.path("report")), "other");
    });
}

#[test]
fn upload_that_the_store_lost_restarts_from_the_staging_file() {
    on_both_kernels(|| {
        let cluster = Cluster::start();
        let mount = cluster.mount("mount");
        let store = cluster.s3.backdoor();
        let content = random_bytes(0, test_size(17, 20) * MIB);
        let mut file = File::create(mount.path("f")).unwrap();
        file.write_all(&content).unwrap();
        let upload = eventually(|| store.uploads(BUCKET).pop().ok_or("no upload"));
        assert!(store.abort_upload(BUCKET, "f", &upload.upload_id));
        close(file).unwrap();
        assert!(cluster.get("f").unwrap() == content);
    });
}

#[test]
fn rename_onto_a_dead_writers_name_returns_ebusy_and_unblocks_other_names() {
    on_both_kernels(|| {
        let cluster = Cluster::start();
        let options = MountOptions {
            options: &["timeout=10s"],
            ..MountOptions::default()
        };
        let here = cluster.mount_with("here", &options);
        here.shell("mkdir new out x y; echo 1 > new/f; echo 2 > x/f; echo 3 > out/other");
        // The dead writer's lease outlasts the test.
        cluster.set_session_ttl("10m");
        let dead = cluster.mount("dead");
        let _held = File::create_new(dead.path("out/f")).unwrap();
        drop(dead);
        thread::scope(|scope| {
            let blocked = scope.spawn(|| fs::rename(here.path("new/f"), here.path("out/f")));
            // These may queue behind the kernel's directory locks until the rename gives up.
            while !blocked.is_finished() {
                assert_eq!(read(here.path("out/other")), "3\n");
                write(here.path("out/new"), "4").unwrap();
                fs::rename(here.path("x/f"), here.path("y/f")).unwrap();
                fs::rename(here.path("y/f"), here.path("x/f")).unwrap();
            }
            assert_errno(blocked.join().unwrap(), Errno::BUSY);
        });
        assert_eq!(read(here.path("new/f")), "1\n");
    });
}

#[test]
fn a_dead_or_hung_writer_does_not_block_a_restarted_job() {
    on_both_kernels(|| {
        let cluster = Cluster::start();
        let here = cluster.mount("here");
        here.shell("mkdir run");
        // The predecessors' leases outlast the test.
        cluster.set_session_ttl("10m");
        let hung = cluster.mount("hung");
        let dead = cluster.mount("dead");
        let _open = [&hung, &dead].map(|mount| {
            let mut file = File::create(mount.path("run/model.tmp")).unwrap();
            file.write_all(&vec![0; 16 * MIB]).unwrap();
            file
        });
        eventually(|| match cluster.s3.backdoor().uploads(BUCKET).len() {
            2 => Ok(()),
            count => Err(count),
        });
        drop(dead);
        write(here.path("run/model.tmp"), "new").unwrap();
        fs::rename(here.path("run/model.tmp"), here.path("run/model")).unwrap();
        fs::rename(here.path("run"), here.path("done")).unwrap();
        assert_eq!(read(here.path("done/model")), "new");
        fs::create_dir(here.path("run")).unwrap();
        fs::remove_dir_all(here.path("run")).unwrap();
    });
}

#[test]
#[cfg_attr(lacks = "fuse", ignore = "needs FUSE")]
fn a_call_waits_beyond_the_timeout_for_the_claim_of_a_dead_writer() {
    isolated(|| {
        let cluster = Cluster::start();
        let options = MountOptions {
            options: &["timeout=16s"],
            ..MountOptions::default()
        };
        let here = cluster.mount_with("here", &options);
        here.shell("mkdir run");
        cluster.set_session_ttl("20s");
        let dead = cluster.mount("dead");
        let faults = cluster.s3.faults();
        let put = faults.add(
            FaultRule::new(FaultAction::Hang)
                .on(S3Operation::PutObject)
                .times(1),
        );
        let path = dead.path("run/model");
        let writer = thread::spawn(move || write(path, "old"));
        eventually(|| (faults.hits(put) == 1).then_some(()).ok_or("no request"));
        dead.signal(Signal::KILL);
        writer.join().unwrap().unwrap_err();
        // Only a rename has a shorter limit.
        let rename = || fs::rename(here.path("run"), here.path("done"));
        assert_errno(rename(), Errno::BUSY);
        fs::create_dir(here.path("run/model")).unwrap();
        rename().unwrap();
    });
}

#[test]
#[cfg_attr(lacks = "fuse", ignore = "needs FUSE")]
fn mount_suspended_beyond_its_lease_resumes_without_overwriting_a_new_lock_file() {
    isolated(|| {
        let cluster = Cluster::start();
        let other = cluster.mount("other");
        cluster.set_session_ttl("5s");
        let suspended = cluster.mount("suspended");
        write(suspended.path("closed"), "acknowledged").unwrap();
        let content = random_bytes(0, 10 * MIB);
        let mut upload = File::create(suspended.path("upload")).unwrap();
        upload.write_all(&content).unwrap();
        let mut lock = File::create_new(suspended.path("lock")).unwrap();
        lock.write_all(b"loser").unwrap();

        // No process may start from here on: it would block in `close` of the inherited files.
        suspended.signal(Signal::STOP);
        let mut winner = eventually(|| File::create_new(other.path("lock")));
        winner.write_all(b"winner").unwrap();
        close(winner).unwrap();
        suspended.signal(Signal::CONT);

        let lost = close(lock).unwrap_err().kind();
        use io::ErrorKind::{AlreadyExists, StaleNetworkFileHandle};
        assert!(
            matches!(lost, AlreadyExists | StaleNetworkFileHandle),
            "{lost}"
        );
        suspended.assert_logged("/lock");
        assert_eq!(cluster.text("lock"), "winner");
        close(upload).unwrap();
        assert!(cluster.get("upload").unwrap() == content);
        append(suspended.path("closed"), " twice").unwrap();
        assert_eq!(read(other.path("closed")), "acknowledged twice");
    });
}

#[test]
#[cfg_attr(lacks = "fuse", ignore = "needs FUSE")]
fn new_mount_edits_a_file_that_the_dead_mount_stored_but_did_not_commit() {
    isolated(|| {
        for exists in [true, false] {
            let cluster = Cluster::start();
            let dead = cluster.mount("mount");
            if exists {
                write(dead.path("f"), "old").unwrap();
            }
            let faults = cluster.s3.faults();
            let path = dead.path("f");
            let mut file = File::create(&path).unwrap();
            file.write_all(b"new").unwrap();
            let lost_response = FaultRule::new(FaultAction::ApplyThenReset);
            faults.add(lost_response.on(S3Operation::PutObject).times(1));
            faults.add(FaultRule::new(FaultAction::Hang).on(S3Operation::PutObject));
            thread::scope(|scope| {
                scope.spawn(|| close(file));
                eventually(|| cluster.get("f").filter(|f| f == "new").ok_or("not stored"));
                dead.signal(Signal::KILL);
            });
            drop(dead);
            faults.clear();

            let _mount = cluster.mount("mount");
            let mut options = std::fs::File::options();
            let mut file = options
                .write(true)
                .create(true)
                .truncate(false)
                .open(&path)
                .unwrap();
            file.write_all(b"f").unwrap();
            close(file).unwrap();
            assert_eq!(cluster.text("f"), "few");
        }
    });
}

#[test]
#[cfg_attr(lacks = "fuse", ignore = "needs FUSE")]
fn new_mount_ends_the_session_of_the_dead_mount_in_its_cache_directory() {
    isolated(|| {
        let cluster = Cluster::start();
        // The lease outlasts the test.
        cluster.set_session_ttl("10m");
        let dead = cluster.mount("mount");
        let held = File::create_new(dead.path("f")).unwrap();
        drop((dead, held));
        assert_ne!(cluster.cli(&["fs", "pending"]), "");
        let mount = cluster.mount("mount");
        close(File::create_new(mount.path("f")).unwrap()).unwrap();
    });
}

#[test]
fn lookup_of_an_unknown_name_spends_the_timeout_once() {
    on_both_kernels(|| {
        let cluster = Cluster::start();
        cluster.put("dir/known", "x");
        let options = MountOptions {
            options: &["timeout=5s"],
            ..MountOptions::default()
        };
        let mount = cluster.mount_with("mount", &options);
        assert_eq!(read(mount.path("dir/known")), "x");
        let faults = cluster.s3.faults();
        // The first error arrives so late that the mount would take it for a suspended process.
        let slow = FaultRule::new(FaultAction::Delay(Duration::from_secs(2)));
        let slow = faults.add(slow.key_prefix("dir/unknown").times(1));
        let rule = faults.add(FaultRule::new(FaultAction::SlowDown).key_prefix("dir/unknown"));
        faults.add(FaultRule::new(FaultAction::SlowDown));
        assert_errno(fs::metadata(mount.path("dir/unknown")), Errno::IO);
        eventually(|| (faults.hits(slow) == 1).then_some(()).ok_or("no request"));
        // At most ten attempts fit into the timeout.
        assert!(faults.hits(rule) <= 10, "{}", faults.hits(rule));
    });
}
