//! A rename returns when its objects have moved. With `ASYNC_THROUGH`, `fsync` and unmounting wait for
//! that instead, and report failures.

use std::io::{self, Write as _};
use std::path::Path;
use std::thread;
use std::time::Duration;

use arustio_testkit::s3::{FaultAction, FaultRule, S3Operation};
use rustix::io::Errno;
use rustix::process::Signal;

use crate::fixture::{BUCKET, Cluster, MountOptions, assert_errno, eventually, write};
use crate::fs::{self, File};
use crate::isolation::{isolated, on_both_kernels};

/// More than the attempts of one store request, so the client has had to wait and retry.
const FAILED_COPIES: u64 = 6;

fn sync(directory: impl AsRef<Path>) -> io::Result<()> {
    File::open(directory)?.sync_all()
}

fn fail_copies(action: FaultAction) -> FaultRule {
    FaultRule::new(action).on(S3Operation::CopyObject)
}

/// Runs `job` while copies to `prefix` fail for some time, and returns the keys of the bucket at the
/// moment when it ends.
fn keys_after(cluster: &Cluster, prefix: &str, job: impl FnOnce() + Send) -> Vec<String> {
    let faults = cluster.s3.faults();
    let rule = faults.add(fail_copies(FaultAction::SlowDown).key_prefix(prefix));
    let bucket = cluster.s3.backdoor();
    thread::scope(|scope| {
        let job = scope.spawn(|| {
            job();
            bucket.list(BUCKET, "")
        });
        eventually(|| {
            let is_due = faults.hits(rule) >= FAILED_COPIES || job.is_finished();
            is_due.then_some(()).ok_or("no copy was retried")
        });
        faults.remove(rule);
        job.join().unwrap()
    })
}

/// Returns the message of the health reason `code`, if the cluster has that reason.
fn health_reason(cluster: &Cluster, code: &str) -> Option<String> {
    // Limits the processes that polling starts. A mount reports its health only every 5 seconds.
    thread::sleep(Duration::from_secs(1));
    let report = cluster.try_cli(&["--json", "admin", "report"]).stdout;
    let report: serde_json::Value = serde_json::from_str(&report).unwrap();
    let mut reasons = report["reasons"].as_array().unwrap().iter();
    let reason = reasons.find(|reason| reason["code"] == code)?;
    reason["message"].as_str().map(str::to_owned)
}

#[test]
fn a_rename_returns_when_its_objects_have_moved() {
    on_both_kernels(|| {
        let cluster = Cluster::start();
        cluster.put("out/0.tmp", "rows");
        let mount = cluster.mount("mount");
        let job = || drop(mount.shell("mv out/0.tmp out/0; : > out/_SUCCESS"));
        assert_eq!(keys_after(&cluster, "out/", job), ["out/0", "out/_SUCCESS"]);

        let job = || drop(mount.shell("mv out prev"));
        assert_eq!(
            keys_after(&cluster, "prev/", job),
            ["prev/0", "prev/_SUCCESS"]
        );
    });
}

#[test]
fn a_rename_that_the_store_rejects_fails_and_keeps_both_files() {
    on_both_kernels(|| {
        let cluster = Cluster::start();
        cluster.put("tmp", "new");
        cluster.put("model", "old");
        let mount = cluster.mount("mount");
        cluster.s3.faults().add(fail_copies(FaultAction::Deny));
        assert_errno(
            fs::rename(mount.path("tmp"), mount.path("model")),
            Errno::ACCESS,
        );
        assert_eq!(mount.shell("cat tmp model"), "newold");
        assert_eq!(cluster.cli(&["fs", "pending"]), "");

        cluster.s3.faults().clear();
        mount.shell("mv tmp model");
        assert_eq!(cluster.text("model"), "new");
    });
}

#[test]
fn a_rename_outlasts_the_timeout_while_its_parts_are_copied() {
    on_both_kernels(|| {
        const SIZE: u64 = 8 << 30;
        let cluster = Cluster::start();
        let bucket = cluster.s3.backdoor();
        bucket.put_sparse(BUCKET, "tmp", SIZE, &[]);
        let mount = cluster.mount_with_option("timeout=2s");
        let slow = FaultRule::new(FaultAction::Delay(Duration::from_secs(1)));
        cluster
            .s3
            .faults()
            .add(slow.on(S3Operation::UploadPartCopy));
        fs::rename(mount.path("tmp"), mount.path("model")).unwrap();
        assert_eq!(cluster.keys(""), ["model"]);
    });
}

#[test]
fn a_rename_onto_the_name_of_a_dead_writer_fails_with_ebusy() {
    on_both_kernels(|| {
        let cluster = Cluster::start();
        // The lease outlasts the test.
        cluster.set_session_ttl("10m");
        cluster.put("tmp", "new");
        let dead = cluster.mount("dead");
        let held = File::create_new(dead.path("model")).unwrap();
        drop((dead, held));
        // So does the wait of other calls.
        let mount = cluster.mount_with_option("timeout=10m");
        assert_errno(
            fs::rename(mount.path("tmp"), mount.path("model")),
            Errno::BUSY,
        );
        mount.shell("mv tmp other");
    });
}

#[test]
#[cfg_attr(lacks = "fuse", ignore = "needs FUSE")]
fn fsync_of_a_directory_waits_for_the_moves_into_and_below_it() {
    isolated(|| {
        let cluster = Cluster::start();
        cluster.move_in_background();
        for key in ["out/0.tmp", "out/day/1.tmp"] {
            cluster.put(key, "rows");
        }
        let mount = cluster.mount("mount");
        let job =
            || drop(mount.shell("cd out; mv 0.tmp 0; mv day/1.tmp day/1; sync .; : > _SUCCESS"));
        assert_eq!(
            keys_after(&cluster, "out/day/", job),
            ["out/0", "out/_SUCCESS", "out/day/1"]
        );

        let job = || drop(mount.shell("cd out/day; mv ../../out ../../done; sync ."));
        let keys = keys_after(&cluster, "done/day/", job);
        assert!(keys.contains(&"done/day/1".to_owned()), "{keys:?}");
    });
}

#[test]
fn fsync_waits_for_every_batch_of_a_large_directory() {
    on_both_kernels(|| {
        let cluster = Cluster::start();
        cluster.move_in_background();
        let keys = |dir: &str| Vec::from_iter((100..400).map(|n| format!("{dir}/{n}")));
        for key in keys("tmp") {
            cluster.put(&key, "");
        }
        let mount = cluster.mount("mount");
        let job = || drop(mount.shell("mv tmp done; sync ."));
        assert_eq!(keys_after(&cluster, "done/399", job), keys("done"));
    });
}

#[test]
fn fsync_waits_for_a_move_that_is_queued_behind_one_of_another_host() {
    on_both_kernels(|| {
        let cluster = Cluster::start();
        cluster.move_in_background();
        cluster.put("current/f", "first");
        cluster.put("new/g", "second");
        let here = cluster.mount("here");
        let other = cluster.mount("other");
        let job = || {
            other.shell("mv current old");
            here.shell("mv new current; sync current");
        };
        assert_eq!(keys_after(&cluster, "old/", job), ["current/g", "old/f"]);
    });
}

#[test]
#[cfg_attr(lacks = "fuse", ignore = "needs FUSE")]
fn a_rejected_move_fails_fsync_and_unmount_until_the_store_accepts_it() {
    isolated(|| {
        let cluster = Cluster::start();
        cluster.move_in_background();
        cluster.put("d/tmp", "weights");
        cluster.put("other/f", "");
        let mut mount = cluster.mount("mount");
        cluster.s3.faults().add(fail_copies(FaultAction::Deny));
        mount.shell("mv d/tmp d/model");
        assert_errno(sync(mount.path("d")), Errno::ACCESS);
        sync(mount.path("other")).unwrap();
        let unmounted = cluster.try_cli(&["fuse", "unmount", mount.dir.to_str().unwrap()]);
        assert!(
            unmounted.stderr.contains("not reached the store"),
            "{unmounted:?}"
        );
        assert!(arustio_fuse::is_mounted(&mount.dir).unwrap());

        cluster.s3.faults().clear();
        mount.unmount(&cluster);
        assert_eq!(cluster.keys("d/"), ["d/model"]);
    });
}

#[test]
#[cfg_attr(lacks = "fuse", ignore = "needs FUSE")]
fn a_stalled_move_fails_fsync_and_the_exit_of_the_mount() {
    isolated(|| {
        let cluster = Cluster::start();
        cluster.move_in_background();
        cluster.put("tmp", "weights");
        let options = MountOptions {
            options: &["timeout=2s"],
            ..MountOptions::default()
        };
        let mut mount = cluster.mount_with("mount", &options);
        cluster.s3.faults().add(fail_copies(FaultAction::Hang));
        mount.shell("mv tmp model");
        assert_errno(sync(&mount.dir), Errno::IO);
        mount.assert_logged("no progress");
        mount.signal(Signal::TERM);
        assert!(!mount.wait_for_exit().success());
    });
}

#[test]
fn fsync_fails_once_if_a_file_was_lost_during_its_move() {
    on_both_kernels(|| {
        let cluster = Cluster::start();
        cluster.move_in_background();
        cluster.put("tmp", "weights");
        let mount = cluster.mount("mount");
        cluster.s3.faults().add(fail_copies(FaultAction::SlowDown));
        mount.shell("mv tmp model");
        cluster.s3.backdoor().delete(BUCKET, "tmp");
        cluster.s3.faults().clear();
        assert_errno(sync(&mount.dir), Errno::STALE);
        sync(&mount.dir).unwrap();
    });
}

#[test]
fn fsync_fails_once_if_an_operator_has_undone_the_move() {
    on_both_kernels(|| {
        let cluster = Cluster::start();
        cluster.move_in_background();
        cluster.put("tmp", "weights");
        let mount = cluster.mount("mount");
        cluster.s3.faults().add(fail_copies(FaultAction::Deny));
        mount.shell("mv tmp model");
        cluster.cli(&["fs", "pending", "--undo", "/data/model"]);
        assert_errno(sync(&mount.dir), Errno::STALE);

        cluster.s3.faults().clear();
        mount.shell("mv tmp model; sync .");
        assert_eq!(cluster.text("model"), "weights");
    });
}

#[test]
#[cfg_attr(lacks = "fuse", ignore = "needs FUSE")]
fn unmounting_and_sigterm_wait_for_all_moves() {
    isolated(|| {
        let cluster = Cluster::start();
        cluster.move_in_background();
        cluster.put("d/tmp", "weights");
        let mount = cluster.mount("unmounted");
        let job = || {
            mount.shell("mv d/tmp d/model");
            cluster.cli(&["fuse", "unmount", mount.dir.to_str().unwrap()]);
        };
        assert_eq!(keys_after(&cluster, "d/", job), ["d/model"]);

        // The background move gives up on a rejection, so only the exiting mount can finish it.
        let mut mount = cluster.mount("terminated");
        cluster.s3.faults().add(fail_copies(FaultAction::Deny));
        mount.shell("mv d/model d/final");
        eventually(|| {
            let pending = cluster.cli(&["fs", "pending"]);
            pending.contains("--undo").then_some(()).ok_or(pending)
        });
        cluster.s3.faults().clear();
        mount.signal(Signal::TERM);
        assert!(mount.wait_for_exit().success());
        assert_eq!(cluster.keys(""), ["d/final"]);
    });
}

#[test]
fn a_failed_publish_degrades_health_until_it_succeeds_or_its_staging_file_is_deleted() {
    on_both_kernels(|| {
        let cluster = Cluster::start();
        let mount = cluster.mount("mount");
        let reason = || health_reason(&cluster, "publish_failed");
        let deny = FaultRule::new(FaultAction::Deny).on(S3Operation::PutObject);
        cluster.s3.faults().add(deny);
        assert_errno(write(mount.path("closed"), "results"), Errno::ACCESS);
        let mut open = File::create(mount.path("open")).unwrap();
        open.write_all(b"more").unwrap();
        assert_errno(open.sync_all(), Errno::ACCESS);
        let message = eventually(|| {
            let reason = reason().filter(|it| it.contains("/data/closed, one of 2 files"));
            reason.ok_or("not both files are reported")
        });
        let staging_file = message.rsplit(' ').next().unwrap();
        assert_eq!(fs::read(staging_file).unwrap(), b"results");

        cluster.s3.faults().clear();
        open.sync_all().unwrap();
        fs::remove_file(staging_file).unwrap();
        eventually(|| reason().map_or(Ok(()), Err));
    });
}
