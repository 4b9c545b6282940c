//! Requests are relative to a directory, wherever that directory has moved.

use std::io::{self, Write as _};
use std::os::fd::AsRawFd as _;
use std::os::unix::fs::FileExt as _;
use std::sync::atomic::{AtomicU64, Ordering};
use std::thread;
use std::time::Duration;

use arustio_testkit::s3::{FaultAction, FaultRule, S3Operation};
use arustio_testkit::size::test_size;
use rustix::fs::{AtFlags, Dir, FlockOperation, OFlags, chmodat, openat, statat, unlinkat};
use rustix::io::Errno;

use crate::fixture::{Cluster, assert_errno, eventually, open, open_log, read, write};
use crate::fs::{self, File, close, flock};
use crate::isolation::{isolated, on_both_kernels, simulated};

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
fn directory_moved_by_another_host_can_be_moved_again() {
    on_both_kernels(|| {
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
fn close_publishes_into_the_directory_that_another_host_moved() {
    on_both_kernels(|| {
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
        assert!(!fs::exists(other.path("job.old/state")));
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
fn close_in_a_deleted_directory_fails_and_keeps_the_staging_file() {
    on_both_kernels(|| {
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
fn directory_with_an_unpublished_file_is_not_empty() {
    on_both_kernels(|| {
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
        // The mount then keeps the old files.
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

#[test]
#[cfg_attr(lacks = "fuse", ignore = "needs FUSE")]
fn programs_that_open_or_enter_a_directory_spare_the_one_that_was_rotated_away() {
    isolated(|| {
        let cluster = Cluster::start();
        let here = cluster.mount("here");
        let other = cluster.mount("other");
        here.shell("echo new > f");
        let jobs = [
            "rm -r $d",
            "cd $d; rm -rf sub",
            "mkdir $d/sub; cp f $d/sub/",
            "chmod 700 $d",
            "cat $d-done/sub/f; mkdir -p $d/sub; echo new > $d/sub/f",
        ];
        for (index, job) in jobs.into_iter().enumerate() {
            cluster.report_progress();
            let [tmp, done] = [format!("d{index}"), format!("d{index}-done")];
            here.shell(&format!(
                "mkdir -m 755 {tmp} {tmp}/sub; echo old > {tmp}/sub/f"
            ));
            here.cache_directories(&format!("{tmp}/sub"));
            fs::rename(other.path(&tmp), other.path(&done)).unwrap();
            fs::create_dir(other.path(&tmp)).unwrap();
            here.shell(&format!("d={tmp}; {job}"));
            let state = here.shell(&format!("stat -c %a {done}; cat {done}/sub/f"));
            assert_eq!(state, "755\nold\n", "{job}");
        }
    });
}

#[test]
#[cfg_attr(lacks = "fuse", ignore = "needs FUSE")]
fn a_rotated_directory_keeps_a_file_that_is_still_being_written() {
    isolated(|| {
        let cluster = Cluster::start();
        let here = cluster.mount("here");
        let other = cluster.mount("other");
        here.shell("mkdir tmp; echo old > tmp/f");
        let mut log = open_log(here.path("tmp/f")).unwrap();
        log.write_all(b"more\n").unwrap();
        here.cache_directories("tmp");
        fs::rename(other.path("tmp"), other.path("done")).unwrap();
        fs::create_dir(other.path("tmp")).unwrap();
        write(here.path("tmp/f"), "new\n").unwrap();
        close(log).unwrap();
        assert_eq!(other.shell("cat done/f tmp/f"), "old\nmore\nnew\n");
    });
}

#[test]
#[cfg_attr(lacks = "fuse", ignore = "needs FUSE")]
fn a_listed_link_is_not_followed_after_another_host_has_replaced_it() {
    isolated(|| {
        let cluster = Cluster::start();
        let here = cluster.mount("here");
        let other = cluster.mount("other");
        here.shell("mkdir one two; echo old > one/f; ln -s one latest");
        other.shell("ln -s two next");
        here.shell("ls -l");
        fs::rename(other.path("next"), other.path("latest")).unwrap();
        write(here.path("latest/f"), "new\n").unwrap();
        assert_eq!(other.shell("cat one/f two/f"), "old\nnew\n");
    });
}

#[test]
#[cfg_attr(lacks = "fuse", ignore = "needs FUSE")]
fn a_subdirectory_that_returns_to_its_old_path_has_left_its_rotated_parent() {
    /// The lookups after which the next one watches the location of the subdirectory.
    const LOOKUPS: usize = 31;
    isolated(|| {
        let cluster = Cluster::start();
        let here = cluster.mount("here");
        let other = cluster.mount("other");
        other.shell("mkdir -p tmp/sub; echo old > tmp/sub/f");
        let dir = File::open(here.path("tmp")).unwrap();
        for _ in 0..=LOOKUPS {
            statat(&dir, "sub", AtFlags::empty()).unwrap();
        }
        fs::rename(other.path("tmp"), other.path("done")).unwrap();
        fs::create_dir(other.path("tmp")).unwrap();
        fs::rename(other.path("done/sub"), other.path("tmp/sub")).unwrap();
        assert_eq!(unlinkat(&dir, "sub/f", AtFlags::empty()), Err(Errno::NOENT));
        assert_eq!(read(other.path("tmp/sub/f")), "old\n");
    });
}

#[test]
#[cfg_attr(lacks = "fuse", ignore = "needs FUSE")]
fn a_lookup_during_a_local_rename_leaves_the_directory_reachable() {
    isolated(|| {
        let cluster = Cluster::start();
        cluster.move_in_background();
        let mount = cluster.mount("mount");
        let faults = cluster.s3.faults();
        let rule = faults.add(FaultRule::new(FaultAction::SlowDown).on(S3Operation::CopyObject));
        // The second rename waits until the objects of the first have moved.
        mount.shell("mkdir a; echo data > a/f; mv a b");
        let dir = File::open(mount.path("b")).unwrap();
        let lookups = AtomicU64::new(0);
        thread::scope(|scope| {
            scope.spawn(|| fs::rename(mount.path("b"), mount.path("c")).unwrap());
            scope.spawn(|| {
                while fs::exists(mount.path("b")) {
                    lookups.fetch_add(1, Ordering::Relaxed);
                }
            });
            eventually(|| {
                let before = lookups.load(Ordering::Relaxed);
                thread::sleep(Duration::from_millis(200));
                let is_waiting = lookups.load(Ordering::Relaxed) == before;
                is_waiting
                    .then_some(())
                    .ok_or("no lookup waits for the rename")
            });
            faults.remove(rule);
        });
        // Like `getcwd`, this shows whether the kernel has dropped the entry.
        let path = fs::read_link(format!("/proc/self/fd/{}", dir.as_raw_fd()));
        assert_eq!(path.unwrap(), mount.path("c"));
    });
}

#[test]
fn calls_in_a_directory_that_another_host_has_deleted_fail_with_enoent() {
    on_both_kernels(|| {
        let cluster = Cluster::start();
        let (here, other) = (cluster.mount("here"), cluster.mount("other"));
        other.shell("mkdir -p checkpoint/rank; echo 1 > checkpoint/rank/f");
        let directory = File::open(here.path("checkpoint/rank")).unwrap();
        other.shell("rm -r checkpoint");
        for _ in 0..2 {
            assert_eq!(fs::unlink_at(&directory, "f"), Err(Errno::NOENT));
            assert!(directory.metadata().unwrap().is_dir());
            other.shell("mkdir -p checkpoint/rank; echo 2 > checkpoint/rank/f");
        }
        assert_eq!(read(here.path("checkpoint/rank/f")), "2\n");
    });
}

#[test]
fn a_directory_whose_store_is_unmounted_does_not_look_empty() {
    simulated(|| {
        let cluster = Cluster::start();
        cluster.put("d/f", "data");
        let mount = cluster.mount("mount");
        let File::Simulated(directory) = File::open(mount.path("d")).unwrap() else {
            unreachable!("the mount is simulated");
        };
        cluster.cli(&["fs", "unmount", "--force", "/data"]);
        // The C library takes `ENOENT` for the end of a listing.
        assert_eq!(directory.list(), Err(Errno::STALE));
    });
}
