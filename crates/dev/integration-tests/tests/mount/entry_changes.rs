//! The store requests of `unlink`, `rename` and `mkdir`, and what they do after external changes.

use std::os::unix::fs::PermissionsExt as _;
use std::thread;
use std::time::Duration;

use arustio_testkit::processes::{ACCESS_KEY, SECRET_KEY};
use arustio_testkit::s3::{FaultAction, FaultRule, Profile, S3Operation, S3Server};
use rustix::fs::{CWD, OFlags, RenameFlags, renameat_with};
use rustix::io::Errno;
use rustix::process::Signal;

use crate::fixture::{Cluster, Mount, MountOptions, assert_errno, eventually, open, read, write};
use crate::fs::{self, close};
use crate::isolation::{isolated, on_both_kernels};

#[derive(Debug, PartialEq, Eq)]
struct Requests {
    heads: u64,
    lists: u64,
    deletes: u64,
}

/// Returns the requests that `work` causes. Counts only the `HEAD` requests for keys that start with
/// `d`, because a slow lookup also tests the store with one.
fn count_requests(s3: &S3Server, work: impl FnOnce()) -> Requests {
    let heads = FaultRule::new(FaultAction::Delay(Duration::ZERO)).on(S3Operation::HeadObject);
    let heads = s3.faults().add(heads.key_prefix("d"));
    s3.stats().reset();
    work();
    let requests = s3.stats().snapshot();
    Requests {
        heads: s3.faults().remove(heads).unwrap(),
        lists: requests.requests(S3Operation::ListObjectsV2),
        deletes: requests.requests(S3Operation::DeleteObject),
    }
}

/// Returns a cluster whose metadata does not expire during a test, and a mount with the directory `d`.
fn start() -> (Cluster, Mount) {
    let cluster = Cluster::start();
    cluster.cli(&["fs", "set-conf", "/data", "sync.interval=1h"]);
    let mount = cluster.mount("mount");
    fs::create_dir(mount.path("d")).unwrap();
    (cluster, mount)
}

#[test]
fn unlink_is_one_conditional_delete() {
    on_both_kernels(|| {
        let (cluster, mount) = start();
        for is_read in [false, true] {
            write(mount.path("d/f"), "old").unwrap();
            if is_read {
                read(mount.path("d/f"));
            }
            let unlink = || fs::remove_file(mount.path("d/f")).unwrap();
            let expected = Requests {
                heads: is_read.into(),
                lists: 0,
                deletes: 1,
            };
            assert_eq!(count_requests(&cluster.s3, unlink), expected);
            assert_eq!(cluster.keys(""), ["d/"]);
        }
    });
}

#[test]
fn unlink_is_a_head_and_a_delete_if_the_store_ignores_the_condition() {
    on_both_kernels(|| {
        let cluster = Cluster::start();
        let minio = S3Server::builder().profile(Profile::Minio);
        let minio = minio.credentials(ACCESS_KEY, SECRET_KEY).bucket("minio");
        let minio = cluster.runtime.block_on(minio.start()).unwrap();
        let command = format!(
            "fs mount -o access_key_id={ACCESS_KEY} -o secret_access_key={SECRET_KEY} \
             -o endpoint={} /minio s3://minio",
            minio.endpoint()
        );
        cluster.cli(&command.split(' ').collect::<Vec<_>>());
        cluster.cli(&["fs", "set-conf", "/minio", "sync.interval=1h"]);
        let options = MountOptions {
            root: Some("/minio"),
            ..MountOptions::default()
        };
        let mount = cluster.mount_with("mount", &options);
        mount.shell("mkdir d; echo old > d/f; echo old > d/read; cat d/read");
        let requests = count_requests(&minio, || fs::remove_file(mount.path("d/f")).unwrap());
        let expected = Requests {
            heads: 1,
            lists: 0,
            deletes: 1,
        };
        assert_eq!(requests, expected);

        minio.backdoor().put("minio", "d/read", "corrected");
        assert_errno(fs::remove_file(mount.path("d/read")), Errno::STALE);
        assert_eq!(read(mount.path("d/read")), "corrected");
    });
}

#[test]
#[cfg_attr(lacks = "fuse", ignore = "needs FUSE")]
fn unlink_deletes_a_replaced_object_or_leaves_the_file_with_its_mode() {
    isolated(|| {
        let (cluster, mount) = start();
        mount.shell("umask 077; echo old | tee d/unread d/read; cat d/read");
        cluster.put("d/unread", "new");
        cluster.put("d/read", "new");
        fs::remove_file(mount.path("d/unread")).unwrap();
        assert_errno(fs::remove_file(mount.path("d/read")), Errno::STALE);
        assert_eq!(cluster.keys(""), ["d/", "d/read"]);
        let metadata = fs::metadata(mount.path("d/read")).unwrap();
        assert_eq!(metadata.permissions().mode() & 0o777, 0o600);
    });
}

#[test]
fn unlink_of_a_replaced_object_spares_the_next_write_of_another_host() {
    on_both_kernels(|| {
        let (cluster, mount) = start();
        let other = cluster.mount("other");
        write(mount.path("d/f"), "old").unwrap();
        cluster.put("d/f", "external");
        let delay = FaultRule::new(FaultAction::Delay(Duration::from_millis(300)));
        let faults = cluster.s3.faults();
        let deletes = faults.add(delay.on(S3Operation::DeleteObject));
        let path = mount.path("d/f");
        let unlink = thread::spawn(move || fs::remove_file(path));
        eventually(|| (faults.hits(deletes) > 0).then_some(()).ok_or("no delete"));
        write(other.path("d/f"), "new").unwrap();
        unlink.join().unwrap().unwrap();
        cluster.wait_until_idle();
        assert_eq!(cluster.text("d/f"), "new");
    });
}

#[test]
fn a_name_can_be_created_again_immediately_after_its_unlink() {
    on_both_kernels(|| {
        let (cluster, mount) = start();
        let path = mount.path("d/f");
        write(&path, "same").unwrap();
        for loses_response in [false, true] {
            if loses_response {
                let lost = FaultRule::new(FaultAction::ApplyThenReset);
                let lost = lost.on(S3Operation::DeleteObject).times(1);
                cluster.s3.faults().add(lost);
            }
            fs::remove_file(&path).unwrap();
            assert_eq!(cluster.get("d/f"), None);
            write(&path, "same").unwrap();
            cluster.wait_until_idle();
            assert_eq!(cluster.text("d/f"), "same");
        }
    });
}

#[test]
fn a_retried_unlink_spares_an_identical_rewrite_and_fails() {
    on_both_kernels(|| {
        let (cluster, mount) = start();
        let path = mount.path("d/f");
        write(&path, "same").unwrap();
        let faults = cluster.s3.faults();
        let slow_down = |operation| FaultRule::new(FaultAction::SlowDown).on(operation);
        faults.add(slow_down(S3Operation::DeleteObject).times(1));
        let heads = faults.add(slow_down(S3Operation::HeadObject).key_prefix("d/f"));
        let unlink = thread::spawn(move || fs::remove_file(path));
        eventually(|| (faults.hits(heads) > 0).then_some(()).ok_or("no retry"));
        cluster.put("d/f", "same");
        faults.remove(heads);
        assert_errno(unlink.join().unwrap(), Errno::BUSY);
        assert_eq!(cluster.text("d/f"), "same");
        assert_eq!(read(mount.path("d/f")), "same");
    });
}

#[test]
#[cfg_attr(lacks = "fuse", ignore = "needs FUSE")]
fn the_unlink_of_a_killed_mount_is_completed_and_spares_an_identical_rewrite() {
    isolated(|| {
        let cluster = Cluster::start();
        cluster.set_session_ttl("5s");
        let mount = cluster.mount("mount");
        // One directory per call, because the kernel locks a directory while it changes.
        mount.shell("mkdir a b; printf same | tee a/f b/f");
        let faults = cluster.s3.faults();
        let hang = FaultRule::new(FaultAction::Hang).on(S3Operation::DeleteObject);
        let hang = faults.add(hang.times(2));
        let unlinks = ["a/f", "b/f"].map(|name| {
            let path = mount.path(name);
            thread::spawn(move || fs::remove_file(path))
        });
        eventually(|| (faults.hits(hang) == 2).then_some(()).ok_or("no deletes"));
        cluster.put("b/f", "same");
        mount.signal(Signal::KILL);
        for unlink in unlinks {
            unlink.join().unwrap().unwrap_err();
        }
        cluster.wait_until_idle();
        assert_eq!(cluster.keys(""), ["a/", "b/", "b/f"]);
    });
}

#[test]
fn renaming_a_temporary_file_sends_no_list() {
    on_both_kernels(|| {
        let (cluster, mount) = start();
        // The first rename creates its destination, and the second replaces it.
        for temporary in ["d/.first", "d/.second"] {
            let requests = count_requests(&cluster.s3, || {
                // These are the flags of `mkstemp`, so the file counts as read.
                let flags = OFlags::RDWR | OFlags::CREATE | OFlags::EXCL;
                close(open(mount.path(temporary), flags).unwrap()).unwrap();
                fs::rename(mount.path(temporary), mount.path("d/f")).unwrap();
                cluster.wait_until_idle();
            });
            // One `HEAD` for each name, one for the copy and one for the delete.
            let expected = Requests {
                heads: 4,
                lists: 0,
                deletes: 1,
            };
            assert_eq!(requests, expected, "{temporary}");
        }
        assert_eq!(cluster.keys(""), ["d/", "d/f"]);
    });
}

#[test]
fn a_rename_checks_both_names_concurrently() {
    on_both_kernels(|| {
        let (cluster, mount) = start();
        write(mount.path("d/from"), "data").unwrap();
        let faults = cluster.s3.faults();
        let rules = ["d/from", "d/to"].map(|key| {
            let rule = FaultRule::new(FaultAction::SlowDown).on(S3Operation::HeadObject);
            faults.add(rule.key_prefix(key))
        });
        let from = mount.path("d/from");
        let to = mount.path("d/to");
        let rename = thread::spawn(move || fs::rename(from, to));
        eventually(|| {
            let hits = rules.map(|rule| faults.hits(rule));
            (!hits.contains(&0)).then_some(()).ok_or(hits)
        });
        faults.clear();
        rename.join().unwrap().unwrap();
    });
}

#[test]
#[cfg_attr(lacks = "fuse", ignore = "needs FUSE")]
fn a_rename_finds_external_objects_at_both_names_and_leaves_those_under_them() {
    isolated(|| {
        let (cluster, mount) = start();
        let from = mount.path("d/from");
        let to = mount.path("d/to");
        write(&from, "old").unwrap();
        cluster.put("d/from", "new");
        cluster.put("d/to", "external");
        let renamed = renameat_with(CWD, &from, CWD, &to, RenameFlags::NOREPLACE);
        assert_eq!(renamed, Err(Errno::EXIST));
        assert_eq!(cluster.text("d/to"), "external");

        cluster.put("d/from/part", "rows");
        fs::rename(&from, &to).unwrap();
        cluster.wait_until_idle();
        assert_eq!(cluster.text("d/to"), "new");
        assert_eq!(cluster.keys(""), ["d/", "d/from/part", "d/to"]);
    });
}

#[test]
fn mkdir_probes_once_and_its_directory_counts_as_listed() {
    on_both_kernels(|| {
        let (cluster, mount) = start();
        let requests = count_requests(&cluster.s3, || {
            fs::create_dir(mount.path("d/e")).unwrap();
            assert!(!fs::exists(mount.path("d/e/missing")));
            write(mount.path("d/e/f"), "data").unwrap();
            assert_eq!(mount.shell("ls d/e"), "f\n");
        });
        let expected = Requests {
            heads: 1,
            lists: 1,
            deletes: 0,
        };
        assert_eq!(requests, expected);

        // The listing of `d` does not replace the probe.
        cluster.put("d/taken/f", "external");
        assert_errno(fs::create_dir(mount.path("d/taken")), Errno::EXIST);
    });
}
