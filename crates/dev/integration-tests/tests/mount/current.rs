//! With default settings, programs on a mount see what the store has.

use arustio_testkit::s3::S3Operation;
use rustix::fs::{Dir, FileType};
use rustix::io::Errno;

use crate::fixture::{BUCKET, Cluster, assert_errno, read};
use crate::fs::{self, File};
use crate::isolation::{isolated, on_both_kernels};

#[test]
#[cfg_attr(lacks = "fuse", ignore = "needs FUSE")]
fn a_move_off_the_mount_takes_the_files_that_were_added_after_a_listing() {
    isolated(|| {
        let cluster = Cluster::start();
        cluster.put("out/day/a", "first");
        let mount = cluster.mount("mount");
        assert_eq!(mount.shell("find out -type f").trim(), "out/day/a");
        cluster.put("out/day/a", "replaced");
        cluster.put("out/day/b", "added");
        cluster.put("out/next/c", "added");
        let local = cluster.path("local");
        mount.shell(&format!("mv out {}", local.display()));
        let copies = ["day/a", "day/b", "next/c"].map(|name| read(local.join(name)));
        assert_eq!(copies, ["replaced", "added", "added"]);
        assert_eq!(cluster.keys("out"), [""; 0]);
    });
}

#[test]
#[cfg_attr(lacks = "fuse", ignore = "needs FUSE")]
fn an_open_and_the_stat_of_a_marker_check_the_store() {
    isolated(|| {
        let cluster = Cluster::start();
        let mount = cluster.mount("mount");
        for version in ["one", "two", "a longer one", ""] {
            cluster.put("run/latest", version);
            assert_eq!(read(mount.path("run/latest")), version);
            assert!(!fs::exists(mount.path("run/_SUCCESS")));
            cluster.put("run/_SUCCESS", "");
            assert!(fs::exists(mount.path("run/_SUCCESS")));
            cluster.s3.backdoor().delete(BUCKET, "run/_SUCCESS");
        }
        // The kernel caches listed entries.
        for version in ["listed", "newer!"] {
            cluster.put("run/listed", version);
            assert_eq!(read(mount.path("run/listed")), version);
            assert_eq!(fs::read_dir(mount.path("run")).unwrap().count(), 2);
        }
        cluster.s3.backdoor().delete(BUCKET, "run/latest");
        assert_errno(File::open(mount.path("run/latest")), Errno::NOENT);
    });
}

#[test]
#[cfg_attr(lacks = "fuse", ignore = "needs FUSE")]
fn a_link_among_small_files_has_no_type_until_one_get_has_settled_it() {
    isolated(|| {
        let cluster = Cluster::start();
        for number in 20..90 {
            cluster.put(&format!("d/{number:02}"), "text");
        }
        let link = [("mode".to_owned(), "41471".to_owned())].into();
        (cluster.s3.backdoor()).put_with_metadata(BUCKET, "d/77", "00", link);
        let [first, second] = ["first", "second"].map(|name| cluster.mount(name));
        let listed_type = |mount: &crate::fixture::Mount| {
            let dir = Dir::new(File::open(mount.path("d")).unwrap()).unwrap();
            let mut entries = dir.map(Result::unwrap);
            let entry = entries.find(|entry| entry.file_name() == c"77");
            entry.unwrap().file_type()
        };
        assert!(first.path("d").is_dir());
        cluster.s3.stats().reset();
        assert_eq!(listed_type(&first), FileType::Unknown);
        let stats = cluster.s3.stats().snapshot();
        assert_eq!(stats.requests(S3Operation::ListObjectsV2), 1);

        assert_eq!(first.shell("find d -type l").trim(), "d/77");
        cluster.s3.stats().reset();
        assert_eq!(second.shell("find d -type l").trim(), "d/77");
        assert_eq!(listed_type(&second), FileType::Symlink);
        assert_eq!(
            fs::read_link(second.path("d/77")).unwrap().as_os_str(),
            "00"
        );
        let stats = cluster.s3.stats().snapshot();
        // Only a check of the link itself can read an object again.
        assert!(stats.requests(S3Operation::GetObject) <= 3, "{stats:?}");
    });
}

#[test]
fn an_open_follows_the_current_target_of_a_link() {
    on_both_kernels(|| {
        let cluster = Cluster::start();
        let mount = cluster.mount("mount");
        for step in ["1", "2", "10"] {
            cluster.put(&format!("{step}/weights"), step);
            let link = [("mode".to_owned(), "41471".to_owned())].into();
            (cluster.s3.backdoor()).put_with_metadata(BUCKET, "latest", step, link);
            assert_eq!(read(mount.path("latest/weights")), step);
        }
    });
}

#[test]
#[cfg_attr(lacks = "fuse", ignore = "needs FUSE")]
fn cp_copies_a_file_that_was_replaced_after_its_last_use() {
    isolated(|| {
        let cluster = Cluster::start();
        let mount = cluster.mount("mount");
        let local = cluster.path("local");
        let mut open = None;
        for (index, length) in [5, 5, 300_000, 300_000, 7, 9].into_iter().enumerate() {
            let version = index.to_string().repeat(length);
            cluster.put("latest", version.clone());
            if open.is_none() {
                mount.shell(&format!("cp latest {}", local.display()));
                assert_eq!(read(&local), version);
            }
            assert_eq!(read(mount.path("latest")), version);
            if length == 7 {
                open = Some(File::open(mount.path("latest")).unwrap());
            }
        }
        assert_eq!(std::io::read_to_string(open.unwrap()).unwrap(), "4444444");
    });
}

#[test]
#[cfg_attr(lacks = "fuse", ignore = "needs FUSE")]
fn a_walk_that_stats_each_directory_first_shares_its_listings() {
    isolated(|| {
        let cluster = Cluster::start();
        for number in 0..150 {
            cluster.put(&format!("set/{number:03}/f"), "");
        }
        let mount = cluster.mount("mount");
        cluster.s3.stats().reset();
        let entries = fs::read_dir(mount.path("set")).unwrap();
        let dirs = Vec::from_iter(entries.map(|entry| entry.unwrap().path()));
        for dir in dirs.iter().rev() {
            assert!(dir.symlink_metadata().unwrap().is_dir());
        }
        for dir in &dirs {
            assert_eq!(fs::read_dir(dir).unwrap().count(), 1);
        }
        let stats = cluster.s3.stats().snapshot();
        let listings = stats.requests(S3Operation::ListObjectsV2);
        assert!(listings <= 30, "{stats:?}");
    });
}
