//! A delete or a replacement does not destroy a version that the mount's last read has missed.

use std::io::{self, Write as _};
use std::path::Path;
use std::process::Command;

use rustix::fs::OFlags;
use rustix::io::Errno;

use crate::fixture::{BUCKET, Cluster, assert_errno, open, read, write};
use crate::fs::{self, File, close, truncate};
use crate::isolation::{isolated, on_both_kernels};

type Destroy = fn(&Path) -> io::Result<()>;

const WAYS: [(&str, Destroy); 5] = [
    ("unlink", |path| fs::remove_file(path)),
    ("rename", |path| {
        let temporary = path.with_extension("tmp");
        write(&temporary, "edited").unwrap();
        fs::rename(temporary, path)
    }),
    ("rewrite", |path| write(path, "edited")),
    ("truncate", |path| truncate(path, 0)),
    ("ftruncate", |path| {
        let file = open(path, OFlags::WRONLY)?;
        file.set_len(0)?;
        close(file)
    }),
];

fn start() -> Cluster {
    let cluster = Cluster::start();
    cluster.cli(&["fs", "set-conf", "/data", "sync.interval=1h"]);
    cluster
}

#[test]
fn destroying_a_file_fails_once_after_a_stale_read_whichever_client_finds_the_change() {
    on_both_kernels(|| {
        let cluster = start();
        let mount = cluster.mount("mount");
        for (way, destroy) in WAYS {
            for is_synced in [false, true] {
                let name = format!("{way}-{is_synced}");
                let path = mount.path(&name);
                write(&path, "old").unwrap();
                assert_eq!(read(&path), "old");
                cluster.put(&name, "corrected");
                if is_synced {
                    cluster.cli(&["fs", "sync", "/data"]);
                    assert_eq!(fs::metadata(&path).unwrap().len(), 9);
                }
                let failed = destroy(&path).map_err(|error| Errno::from_io_error(&error));
                assert_eq!(failed, Err(Some(Errno::STALE)), "{name}");
                assert_eq!(cluster.text(&name), "corrected", "{name}");

                destroy(&path).expect(&name);
                cluster.wait_until_idle();
                assert_ne!(cluster.get(&name), Some("corrected".into()), "{name}");
            }
        }
    });
}

#[test]
fn a_file_that_was_read_again_or_written_through_arustio_is_destroyed_as_before() {
    on_both_kernels(|| {
        let cluster = start();
        let here = cluster.mount("here");
        let other = cluster.mount("other");
        for (name, destroy) in WAYS {
            let path = here.path(name);
            cluster.put_and_sync(name, "old");
            assert_eq!(read(&path), "old");
            write(other.path(name), "another host's").unwrap();
            destroy(&path).expect(name);

            cluster.wait_until_idle();
            write(&path, "old").unwrap();
            assert_eq!(read(&path), "old");
            cluster.put_and_sync(name, "new");
            assert_eq!(read(&path), "new");
            destroy(&path).expect(name);
        }
        cluster.put_and_sync("unread", "old");
        fs::metadata(here.path("unread")).unwrap();
        cluster.put("unread", "new");
        fs::remove_file(here.path("unread")).unwrap();
        assert_eq!(cluster.get("unread"), None);
    });
}

#[test]
#[cfg_attr(lacks = "fuse", ignore = "needs FUSE")]
fn sed_and_mv_to_a_local_disk_keep_the_version_that_they_have_not_read() {
    isolated(|| {
        let cluster = start();
        let mount = cluster.mount("mount");
        // `shutil.move` and `cp -f` fall back to another operation after any error.
        let fallbacks = "cp d/f new; mv new d/f || cp -f new d/f";
        for script in [
            "sed -i s/old/edited/ d/f",
            "mv d/f ../file",
            "mv d ../tree",
            fallbacks,
        ] {
            mount.shell("mkdir -p d; echo old > d/f; cat d/*");
            cluster.put("d/f", "corrected");
            let mut command = Command::new("bash");
            command.args(["-c", script]).current_dir(&mount.dir);
            assert!(!command.output().unwrap().status.success(), "{script}");
            assert_eq!(cluster.text("d/f"), "corrected", "{script}");
            assert_eq!(read(mount.path("d/f")), "corrected", "{script}");
        }
    });
}

#[test]
fn a_rewrite_keeps_a_direct_change_that_arrives_before_its_close() {
    on_both_kernels(|| {
        let cluster = start();
        let mount = cluster.mount("mount");
        cluster.put_and_sync("f", "old");
        assert_eq!(read(mount.path("f")), "old");
        let mut file = File::create(mount.path("f")).unwrap();
        file.write_all(b"edited").unwrap();
        cluster.put("f", "corrected");
        assert_errno(file.sync_all(), Errno::STALE);
        assert_errno(close(file), Errno::STALE);
        assert_eq!(cluster.text("f"), "corrected");
        mount.assert_staged(b"edited");
        write(mount.path("f"), "again").unwrap();

        // A producer deletes the file before it writes the next version.
        assert_eq!(read(mount.path("f")), "again");
        cluster.s3.backdoor().delete(BUCKET, "f");
        cluster.cli(&["fs", "sync", "/data"]);
        let mut file = File::create(mount.path("f")).unwrap();
        file.write_all(b"edited").unwrap();
        cluster.put("f", "next");
        assert_errno(close(file), Errno::STALE);
        assert_eq!(cluster.text("f"), "next");
    });
}

#[test]
fn an_editor_keeps_the_backup_of_a_version_that_it_has_not_read() {
    on_both_kernels(|| {
        let cluster = start();
        let here = cluster.mount("here");
        let other = cluster.mount("other");
        let save = || {
            here.shell("mv f backup; echo edited > f; sync .");
            fs::remove_file(here.path("backup"))
        };
        here.shell("echo old > f; cat f");
        cluster.put("f", "corrected");
        assert_errno(save(), Errno::STALE);
        assert_eq!(cluster.text("backup"), "corrected");
        fs::remove_file(here.path("backup")).unwrap();

        here.shell("cat f");
        save().unwrap();
        here.shell("cat f");
        write(other.path("f"), "another host's").unwrap();
        save().unwrap();
    });
}

#[test]
#[cfg_attr(lacks = "fuse", ignore = "needs FUSE")]
fn a_stale_read_outlasts_any_number_of_directory_renames() {
    isolated(|| {
        let cluster = start();
        let mount = cluster.mount("mount");
        mount.shell("mkdir d; echo old > d/f; cat d/f");
        cluster.put("d/f", "corrected");
        mount.shell("mv d backup; sync .");
        mount.shell("mkdir e0; for i in $(seq 70); do mv e$((i - 1)) e$i; done");
        assert_errno(fs::remove_file(mount.path("backup/f")), Errno::STALE);
        assert_eq!(cluster.text("backup/f"), "corrected");
        fs::remove_file(mount.path("backup/f")).unwrap();
    });
}

#[test]
#[cfg_attr(lacks = "fuse", ignore = "needs FUSE")]
fn a_marker_is_not_seen_before_its_parts() {
    isolated(|| {
        let cluster = start();
        cluster.put("out/day=1/part-0", "rows");
        let mount = cluster.mount("mount");
        let count_parts = || fs::read_dir(mount.path("out/day=1")).unwrap().count();
        assert_eq!(count_parts(), 1);
        assert!(!fs::exists(mount.path("out/day=1/part-1")));
        for key in ["out/day=1/part-1", "out/day=1/part-2", "out/_SUCCESS"] {
            cluster.put(key, "rows");
        }
        assert!(fs::exists(mount.path("out/_SUCCESS")));
        assert!(fs::exists(mount.path("out/day=1/part-1")));
        assert_eq!(count_parts(), 3);
    });
}
