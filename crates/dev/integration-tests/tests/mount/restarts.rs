//! Restarting a mount never exposes the local directory under it.

use std::fs::{self, File};
use std::io::Write as _;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::Duration;

use arustio_testkit::s3::{FaultAction, FaultRule, S3Operation};
use rustix::io::Errno;
use rustix::process::Signal;

use crate::fixture::{Cluster, MountOptions, assert_errno, write};
use crate::isolation::{isolated, isolated_as_root};
use crate::syscalls::{close, fill_after_close};

#[test]
#[cfg_attr(lacks = "fuse", ignore = "needs FUSE")]
fn a_terminated_mount_fails_writes_until_it_is_mounted_again() {
    isolated(|| {
        let cluster = Cluster::start();
        let mut old = cluster.mount("mount");
        let mut open = File::create(old.path("open")).unwrap();
        old.signal(Signal::TERM);
        old.assert_logged("received SIGTERM");
        open.write_all(b"finished").unwrap();
        write(old.path("during"), "stored").unwrap();
        close(open).unwrap();
        assert!(old.wait_for_exit().success());
        assert_eq!(cluster.keys(""), ["during", "open"]);
        assert_errno(fs::create_dir(old.path("run")), Errno::NOTCONN);

        let failed = cluster.try_cli(&["fuse", "mount", old.dir.to_str().unwrap(), "/missing"]);
        assert_ne!(failed.code, 0);
        assert_errno(fs::create_dir(old.path("run")), Errno::NOTCONN);

        let options = MountOptions {
            options: &["X-mount.mkdir", "ro"],
            ..MountOptions::default()
        };
        let mut new = cluster.mount_with("mount", &options);
        assert_eq!(new.shell("cat open"), "finished");
        assert_errno(fs::create_dir(new.path("run")), Errno::ROFS);
        new.unmount(&cluster);
        assert_eq!(fs::read_dir(&new.dir).unwrap().count(), 0);
    });
}

#[test]
#[cfg_attr(lacks = "fuse-as-root", ignore = "needs FUSE and root")]
fn no_write_reaches_the_local_directory_while_a_mount_is_replaced() {
    isolated_as_root(|| {
        let cluster = Cluster::start();
        let mut mounts = vec![cluster.mount("mount")];
        let run = mounts[0].path("run");
        let is_done = AtomicBool::new(false);
        let restarted = thread::scope(|scope| {
            scope.spawn(|| {
                while !is_done.load(Ordering::Relaxed) {
                    let _exists_or_fails = fs::create_dir(&run);
                }
            });
            let restarts = scope.spawn(|| {
                for signal in [Signal::TERM, Signal::KILL, Signal::TERM] {
                    let last = mounts.last_mut().unwrap();
                    last.signal(signal);
                    last.wait_for_exit();
                    mounts.push(cluster.mount("mount"));
                }
            });
            let restarted = restarts.join();
            is_done.store(true, Ordering::Relaxed);
            restarted
        });
        restarted.unwrap();
        let last = mounts.last_mut().unwrap();
        last.unmount(&cluster);
        assert_eq!(fs::read_dir(&last.dir).unwrap().count(), 0);
    });
}

#[test]
#[cfg_attr(lacks = "fuse", ignore = "needs FUSE")]
fn ctrl_c_unmounts_and_so_does_sigterm_on_request() {
    isolated(|| {
        let cluster = Cluster::start();
        for (signal, option) in [(Signal::INT, "rw"), (Signal::TERM, "unmount_on_stop")] {
            let options = MountOptions {
                options: &[option],
                ..MountOptions::default()
            };
            let mut mount = cluster.mount_with("mount", &options);
            mount.signal(signal);
            assert!(mount.wait_for_exit().success());
            assert!(!arustio_fuse::is_mounted(&mount.dir).unwrap());
        }
    });
}

#[test]
#[cfg_attr(lacks = "fuse", ignore = "needs FUSE")]
fn a_stopping_mount_finishes_the_upload_of_an_unmapped_file() {
    isolated(|| {
        let cluster = Cluster::start();
        let mut mount = cluster.mount("mount");
        let mut file = File::create_new(mount.path("array")).unwrap();
        file.write_all(b"0000").unwrap();
        let delay = FaultRule::new(FaultAction::Delay(Duration::from_secs(2)));
        fill_after_close(file, b'1', || {
            cluster.s3.faults().add(delay.on(S3Operation::PutObject));
        })
        .unwrap();
        mount.signal(Signal::TERM);
        assert!(mount.wait_for_exit().success());
        assert_eq!(cluster.text("array"), "1111");
        // A single request completes even if the mount abandons the file, unlike a large upload.
        assert!(!mount.log().contains("cannot publish"));
    });
}
