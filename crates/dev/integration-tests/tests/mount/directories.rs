//! Requests are relative to a directory, wherever that directory has moved.

use std::fs::{self, File};
use std::io::{self, Write as _};
use std::os::unix::fs::FileExt as _;
use std::thread;

use arustio_testkit::size::test_size;
use rustix::fs::{AtFlags, Dir, FlockOperation, OFlags, chmodat, flock, openat, statat, unlinkat};
use rustix::io::Errno;

use crate::fixture::{Cluster, assert_errno, eventually, open, read, write};
use crate::isolation::isolated;
use crate::syscalls::close;

fn list(dir: &File) -> Vec<String> {
    let entries = Dir::read_from(dir).unwrap().map(Result::unwrap);
    let names = entries.map(|entry| entry.file_name().to_str().unwrap().to_owned());
    names.filter(|name| !name.starts_with('.')).collect()
}

#[test]
#[cfg_attr(lacks = "fuse", ignore = "needs FUSE")]
fn appends_survive_concurrent_renames_of_their_directory() {
    isolated(|| {
        let renames: usize = test_size(8, 30);
        let cluster = Cluster::start();
        let mount = cluster.mount("mount");
        fs::create_dir(mount.path("d0")).unwrap();
        let dir = File::open(mount.path("d0")).unwrap();
        let append = |name: &str, text: &str| -> io::Result<()> {
            let flags = OFlags::WRONLY | OFlags::CREATE | OFlags::APPEND | OFlags::CLOEXEC;
            let mut file = File::from(openat(&dir, name, flags, 0o644.into())?);
            file.write_all(text.as_bytes())?;
            close(file)
        };
        let names = ["appended", "only-opened"];
        let mut expected = names.map(|name| {
            append(name, "first\n").unwrap();
            "first\n".to_owned()
        });
        thread::scope(|scope| {
            let renamer = scope.spawn(|| {
                for index in 0..renames {
                    let [from, to] = [index, index + 1].map(|n| mount.path(&format!("d{n}")));
                    fs::rename(from, to).unwrap();
                    cluster.report_progress();
                }
            });
            while !renamer.is_finished() {
                let line = format!("{}\n", expected[0].len());
                append(names[0], &line).unwrap();
                expected[0] += &line;
                (0..5).for_each(|_| append(names[1], "").unwrap());
            }
        });
        cluster.wait_until_idle();
        let stored = names.map(|name| cluster.text(&format!("d{renames}/{name}")));
        assert_eq!(stored, expected);
    });
}

#[test]
#[cfg_attr(lacks = "fuse", ignore = "needs FUSE")]
fn directory_moved_by_another_host_can_be_moved_again() {
    isolated(|| {
        let cluster = Cluster::start();
        let here = cluster.mount("here");
        let other = cluster.mount("other");
        here.shell("mkdir new running done new/job; echo state > new/job/f");
        fs::rename(other.path("new/job"), other.path("running/job")).unwrap();
        fs::rename(here.path("running/job"), here.path("done/job")).unwrap();
        assert_eq!(read(other.path("done/job/f")), "state\n");
    });
}

#[test]
#[cfg_attr(lacks = "fuse", ignore = "needs FUSE")]
fn close_publishes_into_the_directory_that_another_host_moved() {
    isolated(|| {
        let cluster = Cluster::start();
        let here = cluster.mount("here");
        let other = cluster.mount("other");
        fs::create_dir(here.path("run")).unwrap();
        let mut file = File::create(here.path("run/result")).unwrap();
        file.write_all(b"old run").unwrap();
        other.shell("mv run run.old; mkdir run; printf 'new run' > run/result");
        close(file).unwrap();
        assert_eq!(read(other.path("run/result")), "new run");
        assert_eq!(read(other.path("run.old/result")), "old run");
    });
}

#[test]
#[cfg_attr(lacks = "fuse", ignore = "needs FUSE")]
fn unlinkat_applies_to_the_directory_that_another_host_moved() {
    isolated(|| {
        let cluster = Cluster::start();
        let here = cluster.mount("here");
        let other = cluster.mount("other");
        here.shell("mkdir job; printf old > job/state");
        let dir = File::open(here.path("job")).unwrap();
        statat(&dir, "state", AtFlags::empty()).unwrap();
        other.shell("mv job job.old; mkdir job; printf new > job/state");
        unlinkat(&dir, "state", AtFlags::empty()).unwrap();
        assert_eq!(read(other.path("job/state")), "new");
        assert!(!other.path("job.old/state").exists());
    });
}

#[test]
#[cfg_attr(lacks = "fuse", ignore = "needs FUSE")]
fn directory_moved_into_its_own_former_path_stays_usable() {
    isolated(|| {
        let cluster = Cluster::start();
        cluster.put("d/f", "x");
        let mount = cluster.mount("mount");
        mount.limit_memory();
        let dir = File::open(mount.path("d")).unwrap();
        let open_listing = Dir::read_from(&dir).unwrap();
        cluster.cli(&["fs", "mv", "--wait", "/data/d", "/data/t"]);
        cluster.cli(&["fs", "mkdir", "/data/d"]);
        cluster.cli(&["fs", "mv", "--wait", "/data/t", "/data/d/v1"]);

        let mut entries = open_listing.map(Result::unwrap);
        assert!(entries.all(|entry| entry.file_name() != c"v1"));
        assert_eq!(list(&dir), ["f"]);
        eventually(|| fs::metadata(mount.path("d/v1/f")));
        assert_eq!(list(&dir), ["f"]);
        assert_eq!(read(mount.path("d/v1/f")), "x");
    });
}

#[test]
#[cfg_attr(lacks = "fuse", ignore = "needs FUSE")]
fn close_in_a_deleted_directory_fails_and_keeps_the_staging_file() {
    isolated(|| {
        let cluster = Cluster::start();
        let mount = cluster.mount("mount");
        fs::create_dir(mount.path("gone")).unwrap();
        let mut file = File::create(mount.path("gone/f")).unwrap();
        file.write_all(b"results").unwrap();
        cluster.cli(&["fs", "rm", "-r", "/data/gone"]);
        assert_errno(close(file), Errno::STALE);
        assert_eq!(cluster.keys(""), [""; 0]);
        mount.assert_staged(b"results");
        mount.assert_logged("gone/f");
    });
}

#[test]
#[cfg_attr(lacks = "fuse", ignore = "needs FUSE")]
fn directory_with_an_unpublished_file_is_not_empty() {
    isolated(|| {
        let cluster = Cluster::start();
        let mount = cluster.mount("mount");
        fs::create_dir(mount.path("d")).unwrap();
        let file = File::create(mount.path("d/f")).unwrap();
        assert_errno(fs::remove_dir(mount.path("d")), Errno::NOTEMPTY);
        write(mount.path("d/f"), "x").unwrap();
        close(file).unwrap();
        assert_eq!(cluster.text("d/f"), "x");
    });
}

#[test]
#[cfg_attr(lacks = "fuse", ignore = "needs FUSE")]
fn locks_and_unpublished_data_follow_a_directory_that_another_host_moved() {
    isolated(|| {
        let cluster = Cluster::start();
        let here = cluster.mount("here");
        let other = cluster.mount("other");
        here.shell("mkdir -p old/sub; printf a > old/sub/db");
        let mut db = open(here.path("old/sub/db"), OFlags::RDWR).unwrap();
        flock(&db, FlockOperation::LockExclusive).unwrap();
        db.write_all(b"changed").unwrap();
        // A listing lets the kernel cache the entry.
        here.shell("ls -l old/sub");
        other.shell("mv old new");
        let second = File::open(here.path("new/sub/db")).unwrap();
        let locked = flock(&second, FlockOperation::NonBlockingLockExclusive);
        assert_eq!(locked, Err(Errno::WOULDBLOCK));
        assert_eq!(io::read_to_string(&second).unwrap(), "changed");
        close(db).unwrap();
        assert_eq!(read(other.path("new/sub/db")), "changed");
    });
}

#[test]
#[cfg_attr(lacks = "fuse", ignore = "needs FUSE")]
fn name_that_is_removed_under_one_inode_of_a_moved_directory_is_gone_under_the_other() {
    isolated(|| {
        let cluster = Cluster::start();
        cluster.cli(&["fs", "set-conf", "/data", "names.ttl=1h"]);
        let here = cluster.mount("here");
        let other = cluster.mount("other");
        here.shell("mkdir old; printf a > old/renamed; printf b > old/deleted; cat old/*");
        let old = File::open(here.path("old")).unwrap();
        let files = ["old/renamed", "old/deleted"].map(|name| File::open(here.path(name)).unwrap());
        flock(&files[0], FlockOperation::LockExclusive).unwrap();
        other.shell("mv old new");
        here.shell("mv new/renamed new/target; rm new/deleted");
        for name in ["renamed", "deleted"] {
            let opened = openat(&old, name, OFlags::WRONLY | OFlags::TRUNC, 0.into());
            assert_eq!(opened.err(), Some(Errno::NOENT), "{name}");
            let changed = chmodat(&old, name, 0o666.into(), AtFlags::empty());
            assert_eq!(changed, Err(Errno::NOENT), "{name}");
        }
        let second = File::open(here.path("new/target")).unwrap();
        let locked = flock(&second, FlockOperation::NonBlockingLockExclusive);
        assert_eq!(locked, Err(Errno::WOULDBLOCK));
        assert_eq!(read(here.path("new/target")), "a");
    });
}

#[test]
#[cfg_attr(lacks = "fuse", ignore = "needs FUSE")]
fn file_that_is_created_under_both_inodes_of_a_moved_directory_is_one_file() {
    isolated(|| {
        let cluster = Cluster::start();
        let here = cluster.mount("here");
        let other = cluster.mount("other");
        fs::create_dir(here.path("old")).unwrap();
        let old = File::open(here.path("old")).unwrap();
        other.shell("mv old new");
        let new = File::open(here.path("new")).unwrap();
        let append_under_lock = |dir: &File, name: &str| {
            let flags = OFlags::RDWR | OFlags::CREATE | OFlags::CLOEXEC;
            let file = File::from(openat(dir, name, flags, 0o644.into()).unwrap());
            flock(&file, FlockOperation::LockExclusive).unwrap();
            let end = file.metadata().unwrap().len();
            file.write_all_at(b"x", end).unwrap();
            close(file).unwrap();
        };
        for name in (0..test_size(10_usize, 50)).map(|index| index.to_string()) {
            thread::scope(|scope| {
                scope.spawn(|| append_under_lock(&old, &name));
                append_under_lock(&new, &name);
            });
            assert_eq!(cluster.text(&format!("new/{name}")), "xx");
            cluster.report_progress();
        }
    });
}

#[test]
#[cfg_attr(lacks = "fuse", ignore = "needs FUSE")]
fn a_change_by_path_applies_to_the_directory_that_has_replaced_a_rotated_one() {
    isolated(|| {
        let cluster = Cluster::start();
        // The mount then keeps the old files. The kernel keeps the old directories for a second.
        cluster.cli(&["fs", "set-conf", "/data", "names.ttl=1h"]);
        let here = cluster.mount("here");
        let other = cluster.mount("other");
        let changes = [
            ("echo changed > $d/f", "f=changed;"),
            ("echo changed >> $d/f", "f=new;changed;"),
            ("echo changed > $d/g", "f=new; g=changed;"),
            ("unlink $d/f", ""),
            ("mv $d/f $d/g", "g=new;"),
            ("mkdir $d/g", "f=new; g="),
            ("ln -s f $d/g", "f=new; g=f"),
        ];
        for (index, (change, expected)) in changes.into_iter().enumerate() {
            let mut depths = [(format!("a{index}"), "."), (format!("b{index}"), "sub")];
            depths.rotate_left(index % 2);
            for (rotated, below) in depths.into_iter().take(test_size(1, 2)) {
                cluster.report_progress();
                let d = format!("d={rotated}/{below}");
                here.shell(&format!("{d}; mkdir -p $d; echo old > $d/f; ls -l $d"));
                other.shell(&format!(
                    "{d}; mv {rotated} {rotated}-done; mkdir -p $d; echo new > $d/f"
                ));
                here.shell(&format!("{d}; {change}"));
                cluster.wait_until_idle();
                let contents = |dir: &str| {
                    let keys = cluster.keys(&format!("{dir}/"));
                    let is_entry = |key: &&String| key.trim_end_matches('/').ends_with(['f', 'g']);
                    let entries = keys.iter().filter(is_entry).map(|key| {
                        let name = key.trim_end_matches('/').rsplit('/').next().unwrap();
                        format!("{name}={}", cluster.text(key).replace('\n', ";"))
                    });
                    entries.collect::<Vec<_>>().join(" ")
                };
                assert_eq!(contents(&format!("{rotated}-done")), "f=old;", "{change}");
                assert_eq!(contents(&rotated), expected, "{change}");
            }
        }
    });
}

#[test]
#[cfg_attr(lacks = "fuse", ignore = "needs FUSE")]
fn a_change_through_a_descriptor_does_not_hide_the_rotation_from_one_by_path() {
    isolated(|| {
        let cluster = Cluster::start();
        cluster.cli(&["fs", "set-conf", "/data", "names.ttl=1h"]);
        let here = cluster.mount("here");
        here.shell("mkdir tmp");
        let dir = File::open(here.path("tmp")).unwrap();
        cluster.cli(&["fs", "mv", "--wait", "/data/tmp", "/data/done"]);
        cluster.cli(&["fs", "mkdir", "/data/tmp"]);
        for _ in 0..2 {
            let flags = OFlags::WRONLY | OFlags::CREATE | OFlags::TRUNC | OFlags::CLOEXEC;
            let mut file = File::from(openat(&dir, "f", flags, 0o644.into()).unwrap());
            file.write_all(b"by descriptor").unwrap();
            close(file).unwrap();
        }
        write(here.path("tmp/f"), "by path").unwrap();
        assert_eq!(cluster.text("done/f"), "by descriptor");
        assert_eq!(cluster.text("tmp/f"), "by path");
    });
}
