//! File identity: inode numbers, and open or cached files whose names change.

use std::io::{Read as _, Write as _};
use std::os::unix::fs::DirEntryExt as _;
use std::thread;
use std::time::Duration;

use arustio_testkit::s3::{FaultAction, FaultRule};
use arustio_testkit::size::test_size;
use rustix::io::Errno;

use crate::fixture::{BUCKET, Cluster, MIB, append, random_bytes, read, write};
use crate::fs::{self, File, close};
use crate::isolation::{isolated, on_both_kernels, simulated, verify_mapped};

#[test]
fn identical_objects_under_two_names_are_two_files() {
    on_both_kernels(|| {
        let cluster = Cluster::start();
        let mount = cluster.mount("mount");
        // The same key and bytes give the same content id.
        let create_twins = |key: &str, moved: &str| {
            cluster.put_and_sync(key, "original");
            fs::rename(mount.path(key), mount.path(moved)).unwrap();
            cluster.wait_until_idle();
            cluster.put_and_sync(key, "original");
        };

        create_twins("conf", "conf.bak");
        let mut file = File::create(mount.path("conf")).unwrap();
        file.write_all(b"edited").unwrap();
        let backup = fs::metadata(mount.path("conf.bak")).unwrap();
        assert_ne!(backup.ino(), file.metadata().unwrap().ino());
        close(file).unwrap();
        assert_eq!(cluster.text("conf"), "edited");
        assert_eq!(cluster.text("conf.bak"), "original");

        // The kernel ignores a rename between two names of one inode.
        create_twins("inbox", "done");
        fs::rename(mount.path("inbox"), mount.path("done")).unwrap();
        assert!(!fs::exists(mount.path("inbox")));
    });
}

#[test]
#[cfg_attr(lacks = "fuse", ignore = "needs FUSE")]
fn inode_number_survives_rename_append_and_remount() {
    isolated(|| {
        let cluster = Cluster::start();
        cluster.put_and_sync("imported", "a");
        let mut mount = cluster.mount("mount");
        let created = File::create(mount.path("created")).unwrap();
        let imported = fs::metadata(mount.path("imported")).unwrap();
        let inodes = [created.metadata().unwrap().ino(), imported.ino()];
        close(created).unwrap();
        for name in ["created", "imported"] {
            append(mount.path(name), "b").unwrap();
            fs::rename(mount.path(name), mount.path(&format!("{name}.1"))).unwrap();
            append(mount.path(&format!("{name}.1")), "c").unwrap();
        }
        let current = |dir: &std::path::Path| {
            ["created.1", "imported.1"].map(|name| fs::metadata(dir.join(name)).unwrap().ino())
        };
        assert_eq!(current(&mount.dir), inodes);
        mount.unmount(&cluster);
        assert_eq!(current(&cluster.mount("again").dir), inodes);
    });
}

#[test]
#[cfg_attr(lacks = "fuse", ignore = "needs FUSE")]
fn listings_report_the_same_inode_numbers_as_stat() {
    isolated(|| {
        let cluster = Cluster::start();
        // The kernel switches from READDIRPLUS to READDIR in a long listing.
        let count = test_size(1100, 2000);
        for index in 0..count {
            cluster.put(&format!("wide/{index:04}"), "");
        }
        let mount = cluster.mount("mount");
        write(mount.path("wide/new"), "x").unwrap();
        let entries: Vec<_> = fs::read_dir(mount.path("wide")).unwrap().collect();
        assert_eq!(entries.len(), count + 1);
        for entry in entries
            .into_iter()
            .map(Result::unwrap)
            .step_by(test_size(50, 1))
        {
            let stat = fs::metadata(entry.path()).unwrap();
            assert_eq!(entry.ino(), stat.ino(), "{entry:?}");
            cluster.report_progress();
        }
    });
}

#[test]
fn file_rewritten_by_another_host_is_a_new_inode() {
    on_both_kernels(|| {
        let cluster = Cluster::start();
        let here = cluster.mount("here");
        let other = cluster.mount("other");
        write(other.path("f"), "old").unwrap();
        let old = File::open(here.path("f")).unwrap();
        write(other.path("f"), "newer").unwrap();
        let new = File::open(here.path("f")).unwrap();
        assert_ne!(old.metadata().unwrap().ino(), new.metadata().unwrap().ino());
        assert_eq!(std::io::read_to_string(new).unwrap(), "newer");
        assert_eq!(std::io::read_to_string(old).unwrap(), "old");
    });
}

#[test]
#[cfg_attr(lacks = "fuse", ignore = "needs FUSE")]
fn cached_names_follow_a_rename() {
    isolated(|| {
        let cluster = Cluster::start();
        cluster.cli(&["fs", "mkdir", "/data/static", "/data/plain"]);
        cluster.cli(&["fs", "set-conf", "/data/static", "names.ttl=1h"]);
        let mount = cluster.mount("mount");
        for dir in ["static", "plain"] {
            let modes = mount.shell(&format!(
                "cd {dir}; echo one > a; cat a > /dev/null; ls -l > /dev/null; mv a b
                 echo precious > a; echo two > b; ls -l > /dev/null; mv b c; echo new > b
                 chmod 600 c; stat -c %a a b c"
            ));
            assert_eq!(modes, "644\n644\n600\n", "{dir}");
            cluster.wait_until_idle();
            let stored = ["a", "b", "c"].map(|name| cluster.text(&format!("{dir}/{name}")));
            assert_eq!(stored, ["precious\n", "new\n", "two\n"], "{dir}");
        }
    });
}

#[test]
fn close_of_a_replaced_file_never_overwrites_its_replacement() {
    on_both_kernels(|| {
        let cluster = Cluster::start();
        let mount = cluster.mount("mount");
        let path = mount.path("f");
        let replacement = mount.path("new");
        let requests = || cluster.s3.stats().snapshot().total().requests;
        // Close during each of the rename's store requests. All must give the same result.
        for request in 0..8 {
            write(&replacement, "replacement").unwrap();
            let mut file = File::create(&path).unwrap();
            file.write_all(b"replaced").unwrap();
            let delay = FaultAction::Delay(Duration::from_millis(30));
            cluster.s3.faults().add(FaultRule::new(delay));
            cluster.s3.stats().reset();
            thread::scope(|scope| {
                let rename = scope.spawn(|| fs::rename(&replacement, &path).unwrap());
                while requests() < request && !rename.is_finished() {
                    thread::sleep(Duration::from_millis(1));
                }
                close(file).unwrap();
            });
            cluster.s3.faults().clear();
            assert_eq!(read(&path), "replacement", "request {request}");
        }
        cluster.wait_until_idle();
        assert_eq!(cluster.text("f"), "replacement");
    });
}

#[test]
#[cfg_attr(lacks = "fuse", ignore = "needs FUSE")]
fn uncached_file_stays_readable_after_this_mount_replaces_or_unlinks_it() {
    isolated(|| {
        let cluster = Cluster::start();
        let mount = cluster.mount("mount");
        for (seed, (unlink, mapped)) in (0..).zip([(false, false), (true, true)]) {
            // Larger than any read-ahead that the first read can start.
            let name = format!("f{seed}");
            let content = random_bytes(seed, test_size(4, 48) * MIB);
            cluster.put_and_sync(&name, content.clone());
            let mut file = File::open(mount.path(&name)).unwrap();
            let mut bytes = vec![0; 4096];
            file.read_exact(&mut bytes).unwrap();
            if unlink {
                fs::remove_file(mount.path(&name)).unwrap();
            } else {
                write(mount.path("new"), "new").unwrap();
                fs::rename(mount.path("new"), mount.path(&name)).unwrap();
            }
            cluster.wait_until_idle();
            if mapped {
                verify_mapped(&file, &content).unwrap();
            } else {
                file.read_to_end(&mut bytes).unwrap();
                assert!(bytes == content);
            }
        }
    });
}

#[test]
#[cfg_attr(lacks = "fuse", ignore = "needs FUSE")]
fn object_changed_in_the_bucket_after_a_listing_is_usable() {
    isolated(|| {
        let cluster = Cluster::start();
        // `ls -l` would cache files under 4 KiB.
        let sizes = [
            ("small", 5_000),
            ("large", 5 * MIB),
            ("log", 3),
            ("gone", 5_000),
        ];
        for (name, size) in sizes {
            cluster.put(name, vec![b'a'; size]);
        }
        // The mount must refresh its metadata because the store reports a newer version.
        cluster.cli(&["fs", "set-conf", "/data", "sync.interval=1h"]);
        let mount = cluster.mount("mount");
        mount.shell("ls -l");
        for (name, size) in sizes {
            cluster.put(name, vec![b'b'; size + 1]);
        }
        cluster.s3.backdoor().delete(BUCKET, "gone");

        assert_eq!(read(mount.path("small")), "b".repeat(5_001));
        // The first handle on a large file may already be bound to the old version.
        let large = fs::read(mount.path("large")).or_else(|_| fs::read(mount.path("large")));
        assert!(large.unwrap() == vec![b'b'; 5 * MIB + 1]);
        append(mount.path("log"), "!").unwrap();
        assert_eq!(cluster.text("log"), "bbbb!");
        let error = fs::read(mount.path("gone")).unwrap_err();
        assert_eq!(error.kind(), std::io::ErrorKind::NotFound);
    });
}

#[test]
fn a_rename_fails_if_another_host_makes_the_same_one_between_its_lookups() {
    simulated(|| {
        let cluster = Cluster::start();
        let (here, other) = (cluster.mount("here"), cluster.mount("other"));
        other.shell("mkdir -p queue/directory taken; echo job > queue/file");
        for name in ["file", "directory"] {
            let [from, to] = ["queue", "taken"].map(|dir| format!("{dir}/{name}"));
            let win = || fs::rename(other.path(&from), other.path(&to)).unwrap();
            let kernel = &here.simulation().unwrap().kernel;
            assert_eq!(kernel.rename_around(&from, &to, win), Err(Errno::NOENT));
        }
        assert_eq!(here.shell("ls taken"), "directory\nfile\n");
    });
}
