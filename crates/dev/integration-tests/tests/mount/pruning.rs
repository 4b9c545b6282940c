//! A directory that only runs out of keys stays usable for the processes that are in it.

use std::io::Write as _;

use rustix::mount::{UnmountFlags, mount_bind, unmount};

use crate::fixture::{BUCKET, Cluster, MountOptions, read, write};
use crate::fs::{self, File, close};
use crate::isolation::{isolated, isolated_as_root, on_both_kernels};

/// Deletes `key` in the bucket, and with it the directories that have no other key.
fn consume(cluster: &Cluster, key: &str) {
    cluster.s3.backdoor().delete(BUCKET, key);
    cluster.cli(&["fs", "sync", "-r", "/data"]);
}

#[test]
#[cfg_attr(lacks = "fuse", ignore = "needs FUSE")]
fn a_file_is_stored_although_its_directories_have_run_out_of_keys() {
    isolated(|| {
        let cluster = Cluster::start();
        let mount = cluster.mount("mount");
        for case in ["synced", "unsynced", "cli", "refilled", "visited"] {
            let key = |name: &str| format!("{case}/day/{name}");
            cluster.put_and_sync(&key("old"), "old");
            mount.shell(&format!("chmod 750 {case}/day"));
            let mut file = File::create(mount.path(&key("new"))).unwrap();
            file.write_all(b"new").unwrap();
            match case {
                "unsynced" => assert!(cluster.s3.backdoor().delete(BUCKET, &key("old"))),
                "cli" => drop(cluster.cli(&["fs", "rm", &format!("/data/{}", key("old"))])),
                _ => {}
            }
            if case != "unsynced" {
                consume(&cluster, &key("old"));
            }
            match case {
                "refilled" => cluster.put_and_sync(&key("other"), "other"),
                "visited" => assert_eq!(
                    mount.shell("ls visited/day; cat visited/day/new"),
                    "new\nnew"
                ),
                _ => {}
            }
            close(file).expect(case);
            assert_eq!(cluster.text(&key("new")), "new", "{case}");
        }
        let other = cluster.mount("other");
        assert_eq!(
            fs::metadata(other.path("synced/day")).unwrap().mode() & 0o777,
            0o750
        );
    });
}

#[test]
fn a_file_is_stored_although_its_real_directory_was_pruned() {
    on_both_kernels(|| {
        let cluster = Cluster::start();
        let store = cluster.path("store");
        fs::create_dir_all(store.join("day")).unwrap();
        fs::write(store.join("day/old"), "old").unwrap();
        cluster.cli(&[
            "fs",
            "mount",
            "/disk",
            &format!("file://{}", store.display()),
        ]);
        let options = MountOptions {
            root: Some("/disk"),
            ..MountOptions::default()
        };
        let mount = cluster.mount_with("mount", &options);
        let mut file = File::create(mount.path("day/new")).unwrap();
        file.write_all(b"new").unwrap();
        fs::remove_dir_all(store.join("day")).unwrap();
        cluster.cli(&["fs", "sync", "-r", "/disk"]);
        close(file).unwrap();
        assert_eq!(read(store.join("day/new")), "new");
    });
}

#[test]
fn a_mounted_directory_without_keys_is_empty_and_accepts_files() {
    on_both_kernels(|| {
        let cluster = Cluster::start();
        cluster.put("queue/in/old", "old");
        let options = MountOptions {
            root: Some("/data/queue/in"),
            ..MountOptions::default()
        };
        let mount = cluster.mount_with("mount", &options);
        consume(&cluster, "queue/in/old");
        assert_eq!(mount.shell("ls"), "");
        assert_eq!(cluster.keys(""), [""; 0]);
        write(mount.path("new"), "new").unwrap();
        assert_eq!(cluster.text("queue/in/new"), "new");
    });
}

#[test]
#[cfg_attr(lacks = "fuse-as-root", ignore = "needs FUSE and root")]
fn a_bind_mount_outlives_the_keys_of_its_directory() {
    isolated_as_root(|| {
        let cluster = Cluster::start();
        cluster.put("in/first", "first");
        let mount = cluster.mount("mount");
        let volume = cluster.path("volume");
        fs::create_dir(&volume).unwrap();
        mount_bind(mount.path("in"), &volume).unwrap();
        let count = || fs::read_dir(&volume).map(Iterator::count).ok();

        consume(&cluster, "in/first");
        let without_keys = count();
        let keys = cluster.keys("");
        cluster.put_and_sync("in/second", "second");
        let second = fs::read_to_string(volume.join("second"));
        consume(&cluster, "in/second");
        let written = write(volume.join("third"), "third");
        unmount(&volume, UnmountFlags::DETACH).unwrap();

        assert_eq!(without_keys, Some(0));
        assert_eq!(keys, [""; 0]);
        assert_eq!(second.unwrap(), "second");
        written.unwrap();
        assert_eq!(read(mount.path("in/third")), "third");
    });
}
