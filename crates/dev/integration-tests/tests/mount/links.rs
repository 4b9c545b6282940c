//! `link` as an atomic, exclusive copy.

use std::io::Write as _;
use std::os::unix::fs::FileExt as _;
use std::sync::Barrier;
use std::thread;
use std::time::Duration;

use arustio_testkit::s3::{FaultAction, FaultRule, S3Operation};
use bytes::Bytes;
use rustix::io::Errno;

use crate::fixture::{BUCKET, Cluster, MIB, assert_errno, read, write};
use crate::fs::{self, File, close, hard_link};
use crate::isolation::{isolated, isolated_as_root, on_both_kernels};

#[test]
#[cfg_attr(lacks = "fuse", ignore = "needs FUSE")]
fn link_publishes_its_source_and_creates_an_independent_copy_in_the_store() {
    isolated(|| {
        let cluster = Cluster::start();
        let mount = cluster.mount("mount");
        fs::create_dir(mount.path("dir")).unwrap();
        let mut source = File::create_new(mount.path("source")).unwrap();
        source.write_all(b"first").unwrap();
        cluster.s3.stats().reset();
        hard_link(mount.path("source"), mount.path("dir/copy")).unwrap();
        let stats = cluster.s3.stats().snapshot();
        assert_eq!(stats.requests(S3Operation::GetObject), 0);
        assert_ne!(stats.requests(S3Operation::CopyObject), 0);
        assert_eq!(cluster.text("source"), "first");
        assert_eq!(cluster.text("dir/copy"), "first");

        let copy = fs::metadata(mount.path("dir/copy")).unwrap();
        assert_ne!(copy.ino(), source.metadata().unwrap().ino());
        assert_eq!(copy.nlink(), 1);
        source.write_all(b" and second").unwrap();
        close(source).unwrap();
        assert_eq!(read(mount.path("source")), "first and second");
        assert_eq!(read(mount.path("dir/copy")), "first");

        let target = mount.shell("ln -s nowhere one; ln -P one two; readlink two");
        assert_eq!(target.trim(), "nowhere");
    });
}

#[test]
#[cfg_attr(lacks = "fuse-as-root", ignore = "needs FUSE and root")]
fn link_keeps_the_owner_mode_and_mtime_but_not_setuid() {
    isolated_as_root(|| {
        let cluster = Cluster::start();
        let attributes = cluster.mount("mount").shell(
            "echo data > a; chown 1:2 a; chmod 4750 a; touch -d @1000 a; ln a b
             stat -c '%u:%g %a %Y' b",
        );
        assert_eq!(attributes.trim(), "1:2 750 1000");
    });
}

#[test]
fn exactly_one_of_several_hosts_links_to_a_name() {
    on_both_kernels(|| {
        let cluster = Cluster::start();
        let hosts = ["a", "b", "c"].map(|name| (name, cluster.mount(name)));
        for (name, mount) in &hosts {
            write(mount.path(name), name).unwrap();
        }
        let barrier = &Barrier::new(hosts.len());
        let commits = ["0.json", "1.json", "2.json", "3.json"];
        for commit in commits {
            let results = thread::scope(|scope| {
                let threads = hosts.each_ref().map(|(name, mount)| {
                    scope.spawn(move || {
                        barrier.wait();
                        let linked = hard_link(mount.path(name), mount.path(commit));
                        (*name, linked, read(mount.path(commit)))
                    })
                });
                threads.map(|thread| thread.join().unwrap())
            });
            let winner = cluster.text(commit);
            for (name, linked, contents) in results {
                assert_eq!(contents, winner);
                if name == winner {
                    linked.unwrap();
                } else {
                    assert_errno(linked, Errno::EXIST);
                }
            }
            cluster.report_progress();
        }
        hosts[0].1.shell("rm a b c");
        cluster.wait_until_idle();
        assert_eq!(cluster.keys(""), commits);
    });
}

#[test]
fn link_checks_both_names_in_the_store_and_survives_a_lost_response() {
    on_both_kernels(|| {
        let cluster = Cluster::start();
        cluster.cli(&["fs", "set-conf", "/data", "sync.interval=never"]);
        cluster.put_and_sync("source", "old");
        let mount = cluster.mount("mount");
        let link = |name| hard_link(mount.path("source"), mount.path(name));
        assert_eq!(read(mount.path("source")), "old");
        cluster.put("source", "newer");
        link("copy").unwrap();
        assert_eq!(cluster.text("copy"), "newer");

        cluster.put("taken", "external");
        assert_errno(link("taken"), Errno::EXIST);
        assert_eq!(cluster.text("taken"), "external");

        let lost = FaultRule::new(FaultAction::ApplyThenReset).on(S3Operation::CopyObject);
        let rule = cluster.s3.faults().add(lost.times(1));
        link("retried").unwrap();
        assert_eq!(cluster.s3.faults().hits(rule), 1);
        assert_eq!(read(mount.path("retried")), "newer");
    });
}

#[test]
#[cfg_attr(lacks = "fuse", ignore = "needs FUSE")]
fn link_follows_a_directory_that_another_host_has_moved() {
    isolated(|| {
        let cluster = Cluster::start();
        let mount = cluster.mount("mount");
        mount.shell("mkdir tmp; echo data > source");
        let directory = File::open(mount.path("tmp")).unwrap();
        cluster
            .mount("other")
            .shell("mv tmp done; sync .; mkdir tmp");
        let flags = rustix::fs::AtFlags::empty();
        rustix::fs::linkat(&directory, mount.path("source"), &directory, "copy", flags).unwrap();
        assert_eq!(cluster.text("done/copy"), "data\n");
        assert_eq!(cluster.get("tmp/copy"), None);
    });
}

#[test]
fn link_of_a_large_file_outlasts_the_timeout_while_the_store_copies_parts() {
    on_both_kernels(|| {
        const PARTS: u64 = 129;
        const SIZE: u64 = PARTS * 64 * MIB as u64;
        let cluster = Cluster::start();
        let bucket = cluster.s3.backdoor();
        let extents = [0, SIZE / 2 + 16, SIZE - 4].map(|offset| (offset, Bytes::from("data")));
        bucket.put_sparse(BUCKET, "source", SIZE, &extents);
        let mount = cluster.mount_with_option("timeout=4s");
        // At most 32 parts are in flight, so the copy outlasts the timeout and its grace period.
        let slow = FaultRule::new(FaultAction::Delay(Duration::from_secs(2)));
        let faults = cluster.s3.faults();
        faults.add(slow.on(S3Operation::UploadPartCopy));
        hard_link(mount.path("source"), mount.path("copy")).unwrap();

        assert_eq!(fs::metadata(mount.path("copy")).unwrap().len(), SIZE);
        assert_eq!(bucket.extents(BUCKET, "copy").unwrap(), extents);
        let stats = cluster.s3.stats().snapshot();
        assert!(stats.requests(S3Operation::UploadPartCopy) >= PARTS);
        assert_eq!(stats.of(S3Operation::GetObject).bytes_out, 0);
    });
}

#[test]
#[cfg_attr(lacks = "fuse", ignore = "needs FUSE")]
fn link_accepts_read_only_files_and_packages_with_an_objects_directory() {
    isolated(|| {
        let cluster = Cluster::start();
        let mode = cluster.mount("mount").shell(
            "mkdir -p cache/objects; echo data | tee cache/LICENSE > cache/objects/base.py
             chmod 444 cache/LICENSE; cp -rl cache venv; stat -c %a venv/LICENSE",
        );
        assert_eq!(mode.trim(), "444");
        assert_eq!(cluster.text("venv/LICENSE"), "data\n");
        assert_eq!(cluster.text("venv/objects/base.py"), "data\n");
    });
}

#[test]
fn link_copies_a_large_file_in_a_local_store_but_not_between_stores() {
    on_both_kernels(|| {
        const SIZE: u64 = 70 * MIB as u64;
        let cluster = Cluster::start();
        let store = cluster.path("store");
        fs::create_dir(&store).unwrap();
        let large = File::create(store.join("large")).unwrap();
        large.write_all_at(b"end", SIZE - 3).unwrap();
        let uri = format!("file://{}", store.display());
        cluster.cli(&["fs", "mount", "/data/local", &uri]);
        let mount = cluster.mount("mount");
        mount.shell("mkdir local/dir; echo data > file");
        let link = |from, to| hard_link(mount.path(from), mount.path(to));

        assert_errno(link("file", "local/copy"), Errno::XDEV);
        assert_errno(link("file", "local/dir/copy"), Errno::XDEV);
        assert_errno(link("local/large", "copy"), Errno::XDEV);
        assert_eq!(cluster.get("copy"), None);
        link("local/large", "local/copy").unwrap();
        let [source, copy] = ["large", "copy"].map(|name| fs::read(store.join(name)).unwrap());
        assert!(source == copy);
    });
}

#[test]
#[cfg_attr(lacks = "fuse", ignore = "needs FUSE")]
fn git_clones_a_repository_whose_first_file_is_writable() {
    isolated(|| {
        let cluster = Cluster::start();
        // `git fsck` looks up hundreds of missing names.
        cluster.cli(&["fs", "set-conf", "/data", "sync.interval=1m"]);
        let mount = cluster.mount("mount");
        // After a repack, the first file that `git clone` links is `objects/info/packs`.
        mount.shell(
            "export GIT_CONFIG_GLOBAL=/dev/null
             git init -q --template= ../repository
             git -C ../repository -c user.name=n -c user.email=n@m commit -qm one --allow-empty
             git -C ../repository repack -qad
             cp -r ../repository/.git origin",
        );
        cluster.report_progress();
        mount.shell("git clone -q --bare --template= origin clone");
        cluster.report_progress();
        mount.shell("git --git-dir=clone fsck");
    });
}

#[test]
fn writer_gets_an_error_if_link_and_unlink_leave_its_data_without_a_name() {
    on_both_kernels(|| {
        let cluster = Cluster::start();
        let mount = cluster.mount("mount");
        let link_and_unlink = |name, in_between: &[u8]| {
            let mut file = File::create_new(mount.path("source")).unwrap();
            file.write_all(b"1").unwrap();
            hard_link(mount.path("source"), mount.path(name)).unwrap();
            file.write_all(in_between).unwrap();
            fs::remove_file(mount.path("source")).unwrap();
            assert_eq!(cluster.text(name), "1");
            file
        };
        close(link_and_unlink("complete", b"")).unwrap();
        assert_errno(link_and_unlink("after", b"").write(b"2"), Errno::STALE);
        let file = link_and_unlink("between", b"2");
        assert_errno(file.sync_all(), Errno::STALE);
        assert_errno(close(file), Errno::STALE);
    });
}
