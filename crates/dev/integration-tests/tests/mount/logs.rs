//! Appends from several hosts, following a log, and `append.delay`.

use std::io::Write as _;
use std::process::{Command, Stdio};
use std::thread;

use arustio_testkit::s3::{FaultAction, FaultRule, S3Operation};
use arustio_testkit::size::test_size;
use rustix::io::Errno;

use crate::fixture::{Cluster, Mount, append, assert_errno, eventually, open_log, read};
use crate::fs::{self, File, close};
use crate::isolation::{isolated, on_both_kernels};

#[test]
fn concurrent_appends_from_two_hosts_each_appear_once_and_in_order() {
    on_both_kernels(|| {
        let cluster = Cluster::start();
        let mounts = ["x", "y"].map(|host| (host, cluster.mount(host)));
        let count: usize = test_size(10, 40);
        let lines = move |host| (0..count).map(move |index| format!("{host}{index}\n"));
        let append_lines = |host, mount: &Mount| {
            for line in lines(host) {
                append(mount.path("log"), &line).unwrap();
                cluster.report_progress();
            }
        };
        thread::scope(|scope| {
            for (host, mount) in &mounts {
                scope.spawn(|| append_lines(*host, mount));
            }
        });
        let log = cluster.text("log");
        for (host, _) in &mounts {
            let own = log.split_inclusive('\n').filter(|l| l.starts_with(host));
            assert_eq!(own.collect::<String>(), lines(host).collect::<String>());
        }
        assert_eq!(log.lines().count(), 2 * count);
    });
}

#[test]
fn open_log_is_still_published_after_another_host_appends() {
    on_both_kernels(|| {
        let cluster = Cluster::start();
        let here = cluster.mount("here");
        let other = cluster.mount("other");
        let mut log = open_log(here.path("log")).unwrap();
        log.write_all(b"first\n").unwrap();
        log.sync_all().unwrap();
        append(other.path("log"), "note\n").unwrap();
        log.write_all(b"second\n").unwrap();
        cluster.wait_for_text("log", "first\nnote\nsecond\n");
        log.write_all(b"third\n").unwrap();
        close(log).unwrap();
        assert_eq!(read(other.path("log")), "first\nnote\nsecond\nthird\n");
    });
}

#[test]
fn append_recreates_a_log_that_another_host_rotated_or_deleted() {
    on_both_kernels(|| {
        let cluster = Cluster::start();
        let here = cluster.mount("here");
        let other = cluster.mount("other");
        let mut log = open_log(here.path("log")).unwrap();
        let mut append = |line: &str| {
            log.write_all(line.as_bytes()).unwrap();
            log.sync_all().unwrap();
        };
        append("first\n");
        fs::rename(other.path("log"), other.path("log.1")).unwrap();
        append("second\n");
        assert_eq!(read(other.path("log")), "second\n");
        fs::remove_file(other.path("log")).unwrap();
        append("third\n");
        assert_eq!(read(other.path("log")), "third\n");
        assert_eq!(read(other.path("log.1")), "first\n");
    });
}

#[test]
fn append_whose_response_is_lost_appears_once() {
    on_both_kernels(|| {
        let cluster = Cluster::start();
        let mount = cluster.mount("mount");
        append(mount.path("log"), "first\n").unwrap();
        let lose = FaultRule::new(FaultAction::ApplyThenReset).on(S3Operation::PutObject);
        let lose = cluster.s3.faults().add(lose.times(1));
        append(mount.path("log"), "second\n").unwrap();
        assert_eq!(cluster.s3.faults().hits(lose), 1);
        assert_eq!(cluster.text("log"), "first\nsecond\n");
    });
}

#[test]
fn append_in_doubt_spares_an_object_that_only_the_store_has() {
    on_both_kernels(|| {
        let cluster = Cluster::start();
        let mount = cluster.mount("mount");
        let mut log = open_log(mount.path("log")).unwrap();
        cluster.put("log", "external\n");
        log.write_all(b"appended\n").unwrap();
        let reset = FaultRule::new(FaultAction::Reset).on(S3Operation::PutObject);
        cluster.s3.faults().add(reset.times(1));
        assert_errno(close(log), Errno::IO);
        assert_eq!(read(mount.path("log")), "external\n");
    });
}

#[test]
#[cfg_attr(lacks = "fuse", ignore = "needs FUSE")]
fn tail_on_another_host_prints_each_line_once() {
    isolated(|| {
        let cluster = Cluster::start();
        let here = cluster.mount("here");
        let other = cluster.mount("other");
        let mut expected = "line 0\n".to_owned();
        append(here.path("log"), &expected).unwrap();
        let mut tails = ["-f", "-F"].map(|follow| {
            let output = cluster.path(&format!("tail{follow}"));
            let mut command = Command::new("tail");
            command.args([
                follow,
                "-s",
                "0.05",
                "--pid",
                &std::process::id().to_string(),
            ]);
            command.arg(other.path("log")).stderr(Stdio::null());
            let tail = command.stdout(File::create(&output).unwrap()).spawn();
            (tail.unwrap(), output)
        });
        for index in 1..4 {
            for (_, output) in &tails {
                eventually(|| match read(output) {
                    text if text == expected => Ok(()),
                    text => Err(text),
                });
            }
            let line = format!("line {index}\n");
            append(here.path("log"), &line).unwrap();
            expected += &line;
        }
        for (tail, _) in &mut tails {
            tail.kill().unwrap();
            tail.wait().unwrap();
        }
    });
}

#[test]
fn repeated_append_to_a_small_file_costs_one_head_and_one_put() {
    on_both_kernels(|| {
        let cluster = Cluster::start();
        cluster.cli(&["fs", "set-conf", "/data", "sync.interval=1h"]);
        cluster.put("log", "0\n");
        let mount = cluster.mount("mount");
        append(mount.path("log"), "1\n").unwrap();
        cluster.s3.stats().reset();
        (0..10).for_each(|_| append(mount.path("log"), "2\n").unwrap());
        let stats = cluster.s3.stats().snapshot();
        let requests = (
            stats.requests(S3Operation::PutObject),
            stats.requests(S3Operation::HeadObject),
            stats.total().requests,
        );
        assert_eq!(requests, (10, 10, 20), "{stats:?}");
    });
}

#[test]
fn appends_continue_while_an_upload_hangs() {
    on_both_kernels(|| {
        let cluster = Cluster::start();
        cluster.put("log", "0");
        cluster.cli(&["fs", "set-conf", "/data", "append.delay=100ms"]);
        let mount = cluster.mount("mount");
        let faults = cluster.s3.faults();
        let rule = faults.add(FaultRule::new(FaultAction::SlowDown).on(S3Operation::PutObject));
        append(mount.path("log"), "1").unwrap();
        eventually(|| (faults.hits(rule) > 0).then_some(()).ok_or("no upload"));
        append(mount.path("log"), "2").unwrap();
        assert_eq!(read(mount.path("log")), "012");
        faults.remove(rule);
        cluster.wait_for_text("log", "012");
    });
}

/// Appends to a log before and after an outage has left its background upload in doubt. `recovered`
/// runs when the store is back. Returns the stored log.
fn log_through_an_outage(cluster: &Cluster, recovered: impl FnOnce()) -> String {
    let mount = cluster.mount_with_option("timeout=2s");
    let mut log = eventually(|| open_log(mount.path("log")));
    let faults = cluster.s3.faults();
    let rule = faults.add(FaultRule::new(FaultAction::Reset).on(S3Operation::PutObject));
    log.write_all(b"before ").unwrap();
    eventually(|| (faults.hits(rule) > 0).then_some(()).ok_or("no upload"));
    faults.add(FaultRule::new(FaultAction::Reset));
    mount.assert_logged("cannot publish /data/log");
    log.write_all(b"after").unwrap();
    faults.clear();
    recovered();
    eventually(|| log.sync_all());
    cluster.text("log")
}

#[test]
fn a_new_log_outlasts_an_outage_that_is_longer_than_the_timeout() {
    on_both_kernels(|| {
        assert_eq!(
            log_through_an_outage(&Cluster::start(), || ()),
            "before after"
        )
    });
}

#[test]
fn a_log_outlasts_an_outage_after_which_another_host_appends_first() {
    on_both_kernels(|| {
        let cluster = Cluster::start();
        let other = cluster.mount("other");
        append(other.path("log"), "first ").unwrap();
        let log = log_through_an_outage(&cluster, || {
            append(other.path("log"), "a longer note ").unwrap()
        });
        assert_eq!(log.replacen("a longer note ", "", 1), "first before after");
        assert!(log.contains("note"));
    });
}

#[test]
fn an_append_whose_close_fails_in_an_outage_leaves_no_gap() {
    on_both_kernels(|| {
        let cluster = Cluster::start();
        cluster.put("log", "0");
        let mount = cluster.mount_with_option("timeout=2s");
        let mut log = eventually(|| open_log(mount.path("log")));
        cluster
            .s3
            .faults()
            .add(FaultRule::new(FaultAction::SlowDown).on(S3Operation::PutObject));
        log.write_all(b"1").unwrap();
        assert_errno(close(log), Errno::IO);
        cluster.s3.faults().clear();
        eventually(|| open_log(mount.path("log")))
            .write_all(b"2")
            .unwrap();
        cluster.wait_for_text("log", "012");
    });
}

#[test]
fn an_append_whose_close_has_failed_does_not_join_a_successors_file() {
    on_both_kernels(|| {
        let cluster = Cluster::start();
        cluster.put("log", "0");
        let mount = cluster.mount_with_option("timeout=2s");
        let mut log = eventually(|| open_log(mount.path("log")));
        cluster
            .s3
            .faults()
            .add(FaultRule::new(FaultAction::SlowDown).on(S3Operation::PutObject));
        log.write_all(b"1").unwrap();
        assert_errno(close(log), Errno::IO);
        cluster.put("log", "successor");
        // The asynchronous release precedes the end of a second attempt.
        eventually(|| {
            mount
                .log()
                .matches("cannot publish")
                .nth(1)
                .map(drop)
                .ok_or("not retried")
        });
        cluster.s3.faults().clear();
        mount.assert_logged("another client has created, changed");
        assert_eq!(cluster.text("log"), "successor");
    });
}

#[test]
fn rejected_background_publish_fails_the_next_write() {
    on_both_kernels(|| {
        let cluster = Cluster::start();
        let mount = cluster.mount("mount");
        let deny = FaultRule::new(FaultAction::Deny).on(S3Operation::PutObject);
        cluster.s3.faults().add(deny);
        let mut log = open_log(mount.path("app.log")).unwrap();
        log.write_all(b"first\n").unwrap();
        mount.assert_logged("app.log");
        let failed = eventually(|| log.write_all(b"more\n").err().ok_or("write succeeded"));
        assert_errno(Err::<(), _>(failed), Errno::ACCESS);
    });
}

#[test]
#[cfg_attr(lacks = "fuse", ignore = "needs FUSE")]
fn append_delay_batches_reopened_appends_until_unmount() {
    isolated(|| {
        let cluster = Cluster::start();
        cluster.cli(&["fs", "set-conf", "/data", "append.delay=10m"]);
        let mut mount = cluster.mount("mount");
        cluster.s3.stats().reset();
        let records: Vec<_> = (0..200).map(|index| format!("{index:042}\n")).collect();
        for record in &records {
            append(mount.path("events"), record).unwrap();
        }
        assert_eq!(read(mount.path("events")), records.concat());
        cluster.cli(&["fuse", "unmount", mount.dir.to_str().unwrap()]);
        assert_eq!(cluster.text("events"), records.concat());
        mount.wait_for_exit();
        let stats = cluster.s3.stats().snapshot();
        assert!(stats.total().requests <= 60, "{stats:?}");
    });
}

#[test]
fn delayed_append_is_published_by_fsync_or_after_the_delay() {
    on_both_kernels(|| {
        let cluster = Cluster::start();
        cluster.cli(&["fs", "mkdir", "/data/long", "/data/short"]);
        cluster.cli(&["fs", "set-conf", "/data/long", "append.delay=10m"]);
        cluster.cli(&["fs", "set-conf", "/data/short", "append.delay=1s"]);
        let mount = cluster.mount("mount");

        append(mount.path("long/log"), "first\n").unwrap();
        append(mount.path("long/log"), "second\n").unwrap();
        assert_ne!(
            cluster.get("long/log").unwrap_or_default(),
            "first\nsecond\n"
        );
        open_log(mount.path("long/log"))
            .unwrap()
            .sync_all()
            .unwrap();
        assert_eq!(cluster.text("long/log"), "first\nsecond\n");

        append(mount.path("short/log"), "line\n").unwrap();
        cluster.wait_for_text("short/log", "line\n");
    });
}
