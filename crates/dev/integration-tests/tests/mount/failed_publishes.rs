//! Programs that ignore a failed `close`, and old jobs that close after their successor.

use std::io::{self, Write as _};
use std::os::fd::AsFd as _;
use std::os::unix::fs::FileExt as _;
use std::path::Path;
use std::thread;
use std::time::Duration;

use arustio_testkit::s3::{FaultAction, FaultRule, ListingDate, S3Operation};
use rustix::fs::{FlockOperation, OFlags};
use rustix::io::Errno;

use crate::fixture::{
    Cluster, MIB, Mount, append, assert_errno, eventually, files_under, open, open_log, read, write,
};
use crate::fs::{self, File, close, flock};
use crate::isolation::{isolated, on_both_kernels, simulated};
use crate::syscalls::with_mapping;

/// Longer than a writer may be idle if it is to replace a newer version.
const IDLE: Duration = Duration::from_millis(2_100);

/// Writes `text` to a file while the store rejects uploads.
pub(crate) fn fail_to_write(cluster: &Cluster, mount: &Mount, name: &str, text: &str) {
    let deny = FaultRule::new(FaultAction::Deny).on(S3Operation::PutObject);
    let deny = cluster.s3.faults().add(deny);
    assert_errno(write(mount.path(name), text), Errno::ACCESS);
    cluster.s3.faults().remove(deny);
}

fn sync(path: impl AsRef<Path>) -> io::Result<()> {
    File::open(path)?.sync_all()
}

fn rename(mount: &Mount, from: &str, to: &str) -> io::Result<()> {
    fs::rename(mount.path(from), mount.path(to))
}

#[test]
fn a_file_whose_publish_failed_cannot_be_renamed_linked_or_synced() {
    on_both_kernels(|| {
        let cluster = Cluster::start();
        cluster.put("result", "old");
        let mount = cluster.mount("mount");
        mount.shell("mkdir -p a/b c/d sibling; touch a/b/created");
        for (top, name) in [("a", "a/b/created"), ("c", "c/d/new")] {
            fail_to_write(&cluster, &mount, name, "new");
            for footer in ["", "footer"] {
                append(mount.path(name), footer).unwrap();
                // Python's `shutil.move` copies a file that it cannot rename.
                assert_errno(fs::copy(mount.path(name), mount.path("result")), Errno::IO);
                let file = open_log(mount.path(name)).unwrap();
                assert_errno(file.sync_all(), Errno::IO);
                close(file).unwrap();
                assert_errno(rename(&mount, name, "result"), Errno::IO);
                assert_errno(
                    fs::hard_link(mount.path(name), mount.path("link")),
                    Errno::IO,
                );
                assert_errno(rename(&mount, top, "final"), Errno::IO);
            }
        }
        rename(&mount, "sibling", "final").unwrap();
        assert_eq!(read(mount.path("result")), "old");
        mount.assert_logged("/data/c/d/new was not published");
    });
}

#[test]
fn a_directory_is_not_renamed_after_a_close_in_it_has_timed_out() {
    on_both_kernels(|| {
        let cluster = Cluster::start();
        let mount = cluster.mount_with_option("timeout=2s");
        eventually(|| fs::create_dir_all(mount.path("tmp")));
        let mut file = eventually(|| File::create(mount.path("tmp/result")));
        file.write_all(b"new").unwrap();
        let hang = FaultRule::new(FaultAction::Hang).on(S3Operation::PutObject);
        cluster.s3.faults().add(hang);
        assert_errno(close(file), Errno::IO);
        assert_errno(sync(mount.path("tmp")), Errno::IO);
        rename(&mount, "tmp", "final").unwrap_err();
    });
}

#[test]
#[cfg_attr(lacks = "fuse", ignore = "needs FUSE")]
fn a_directory_sync_and_unmount_each_report_a_failed_publish_once() {
    isolated(|| {
        let cluster = Cluster::start();
        let mut mount = cluster.mount("mount");
        mount.shell("mkdir -p out/part sibling");
        for name in ["out/part/1", "out/part/2"] {
            fail_to_write(&cluster, &mount, name, "new");
        }
        sync(mount.path("sibling")).unwrap();
        assert_errno(sync(mount.path("out")), Errno::IO);
        sync(mount.path("out")).unwrap();
        assert_errno(rename(&mount, "out", "final"), Errno::IO);
        let first = cluster.try_cli(&["fuse", "unmount", mount.dir.to_str().unwrap()]);
        assert!(
            first.code != 0 && first.stderr.contains("written files"),
            "{first:?}"
        );
        mount.unmount(&cluster);
    });
}

#[test]
#[cfg_attr(lacks = "fuse", ignore = "needs FUSE")]
fn a_later_publish_or_delete_clears_a_failed_publish() {
    isolated(|| {
        let cluster = Cluster::start();
        let here = cluster.mount("here");
        let other = cluster.mount("other");
        let cases = [
            (&here, false, "echo 1 > d/f"),
            (&here, false, "echo 1 > g; mv g d/f"),
            (&here, false, "rm d/f"),
            (&here, false, "rm -r d"),
            (&here, true, "rm d/f"),
            (&other, false, "echo 1 > d/f"),
            (&other, false, "rm -r d"),
            (&other, true, "echo 1 > d/f"),
            (&other, true, "rm d/f"),
        ];
        for (top, (mount, existed, script)) in cases.into_iter().enumerate() {
            let name = format!("{top}/d/f");
            fs::create_dir_all(here.path(&format!("{top}/d"))).unwrap();
            if existed {
                write(here.path(&name), "").unwrap();
            }
            fail_to_write(&cluster, &here, &name, "new");
            mount.shell(&format!("cd {top}; {script}"));
            rename(&here, &top.to_string(), &format!("{top}.done")).expect(script);
        }
        sync(&here.dir).unwrap();
    });
}

#[test]
#[cfg_attr(lacks = "fuse", ignore = "needs FUSE")]
fn a_new_file_whose_publish_failed_is_listed_and_unreadable() {
    isolated(|| {
        let cluster = Cluster::start();
        let mount = cluster.mount("mount");
        fail_to_write(&cluster, &mount, "part", "new");
        assert_eq!(mount.shell("ls"), "part\n");
        assert_eq!(fs::metadata(mount.path("part")).unwrap().mtime(), 0);
        assert_errno(File::open(mount.path("part")), Errno::IO);
        let writer = open(mount.path("part"), OFlags::WRONLY).unwrap();
        assert_eq!(
            flock(&writer, FlockOperation::LockExclusive),
            Err(Errno::IO)
        );
        close(writer).unwrap();
        assert_eq!(cluster.get("part"), None);
        write(mount.path("part"), "again").unwrap();
        assert_eq!(cluster.text("part"), "again");

        // An empty file has lost nothing, so the next user creates it.
        fail_to_write(&cluster, &mount, "lock", "");
        mount.shell("flock lock true");
        assert_eq!(cluster.text("lock"), "");
    });
}

#[test]
fn data_written_before_the_disk_filled_up_is_retained() {
    on_both_kernels(|| {
        let cluster = Cluster::start();
        cluster.put("log", "old");
        let mount = cluster.mount_with_option("cache_size=4MiB");
        let mut log = File::create(mount.path("log")).unwrap();
        log.write_all(b"first line").unwrap();
        // Written backward, so that no part can be uploaded early.
        let chunk = vec![7; MIB / 4];
        let fill = |file: &File, chunks| {
            (0..chunks)
                .rev()
                .try_for_each(|it| file.write_all_at(&chunk, it * chunk.len() as u64))
        };
        let oversized = File::create(mount.path("oversized")).unwrap();
        assert_errno(fill(&oversized, 20), Errno::NOSPC);
        assert_errno(log.write_all(&chunk), Errno::NOSPC);
        drop((log, oversized));
        assert_errno(rename(&mount, "log", "final"), Errno::IO);

        // The file that has filled the directory makes room for later ones.
        eventually(|| {
            let next = File::create(mount.path("next"))?;
            fill(&next, 8).and(close(next))
        });
        mount.assert_logged("deleting the incomplete data of /data/oversized");
        mount.assert_staged(b"first line");
        assert_eq!(cluster.text("log"), "old");
    });
}

#[test]
#[cfg_attr(lacks = "fuse", ignore = "needs FUSE")]
fn an_idle_writer_does_not_replace_its_successors_file() {
    isolated(|| {
        let cluster = Cluster::start();
        cluster.cli(&["fs", "set-conf", "/data", "sync.interval=1h"]);
        cluster.s3.faults().set_listing_date(ListingDate::Current);
        for name in ["existing", "unsynced", "external"] {
            cluster.put(name, "old");
        }
        let here = cluster.mount("here");
        let other = cluster.mount("other");
        here.shell("ls -l");
        cluster.put("unsynced", "predecessor");
        let start = |name| {
            let mut file = File::create(here.path(name)).unwrap();
            file.write_all(name.as_bytes()).unwrap();
            (name, file)
        };
        let replaced = ["streamed", "new", "existing", "external"].map(start);
        let [(_, mut active), (_, unsynced), (_, alone)] =
            ["active", "unsynced", "alone"].map(start);
        for name in ["streamed", "new", "existing", "active"] {
            write(other.path(name), "successor").unwrap();
        }
        // This upload starts from the successor's version, so its commit meets no conflict.
        (&replaced[0].1).write_all(&vec![0; 9 * MIB]).unwrap();
        eventually(|| match cluster.cli(&["fs", "pending"]) {
            pending if pending.contains("streamed") => Ok(()),
            pending => Err(pending),
        });
        // No child process may inherit this file: in a PID namespace, its `close` would publish it.
        let mapped = open(
            here.path("mapped"),
            OFlags::RDWR | OFlags::CREATE | OFlags::TRUNC,
        )
        .unwrap();
        mapped.set_len(1).unwrap();
        write(other.path("mapped"), "successor").unwrap();
        here.pass_time(IDLE);
        cluster.put("external", "successor");

        for (name, file) in replaced {
            assert_errno(close(file), Errno::STALE);
            assert_eq!(cluster.text(name), "successor", "{name}");
        }
        assert_errno(
            with_mapping(mapped.as_fd(), true, |bytes| bytes.fill(1)),
            Errno::STALE,
        );
        here.assert_staged(b"existing");
        active.write_all(b" again").unwrap();
        for (file, name, text) in [
            (active, "active", "active again"),
            (unsynced, "unsynced", "unsynced"),
            (alone, "alone", "alone"),
        ] {
            close(file).unwrap();
            assert_eq!(cluster.text(name), text);
        }
    });
}

#[test]
fn a_close_after_an_outage_uploads_the_failed_parts_again() {
    on_both_kernels(|| {
        let cluster = Cluster::start();
        let mount = cluster.mount_with_option("timeout=3s");
        let mut file = eventually(|| File::create(mount.path("large")));
        let faults = cluster.s3.faults();
        let rule = faults.add(FaultRule::new(FaultAction::SlowDown).on(S3Operation::UploadPart));
        file.write_all(&vec![1; 16 * MIB]).unwrap();
        eventually(|| (faults.hits(rule) > 0).then_some(()).ok_or("no upload"));
        // The part's retries end in the background, which nothing reports.
        thread::sleep(Duration::from_secs(5));
        faults.clear();
        close(file).unwrap();
        assert_eq!(cluster.get("large").unwrap().len(), 16 * MIB);
    });
}

#[test]
fn a_failed_file_cannot_be_read_or_copied_whatever_version_the_store_has() {
    on_both_kernels(|| {
        let cluster = Cluster::start();
        let mount = cluster.mount("mount");
        for (name, text) in [("rewritten", "whole"), ("emptied", "")] {
            write(mount.path(name), "half").unwrap();
            fail_to_write(&cluster, &mount, name, text);
            assert_errno(File::open(mount.path(name)), Errno::IO);
            assert_errno(open(mount.path(name), OFlags::RDWR), Errno::IO);

            let mut log = open_log(mount.path(name)).unwrap();
            log.write_all(b" and a footer").unwrap();
            assert_errno(File::open(mount.path(name)), Errno::IO);
            close(log).unwrap();
            assert_errno(fs::copy(mount.path(name), mount.path("result")), Errno::IO);
            assert_errno(rename(&mount, name, "result"), Errno::IO);

            write(mount.path(name), "again").unwrap();
            assert_eq!(read(mount.path(name)), "again");
        }
        assert_eq!(cluster.get("result"), None);
    });
}

#[test]
fn the_version_that_has_won_a_conflict_can_be_read_and_edited() {
    on_both_kernels(|| {
        let cluster = Cluster::start();
        let (here, other) = (cluster.mount("here"), cluster.mount("other"));
        write(here.path("f"), "old").unwrap();
        let start_edit = || {
            let file = open(here.path("f"), OFlags::RDWR).unwrap();
            file.write_all_at(b"X", 0).unwrap();
            file
        };
        let file = start_edit();
        write(other.path("f"), "new").unwrap();
        assert_errno(close(file), Errno::STALE);
        assert_eq!(read(here.path("f")), "new");
        here.assert_staged(b"Xld");
        close(start_edit()).unwrap();
        assert_eq!(cluster.text("f"), "Xew");
    });
}

#[test]
fn a_file_whose_edit_has_failed_can_be_edited_again_but_not_copied() {
    on_both_kernels(|| {
        let cluster = Cluster::start();
        cluster.put("counter", "1");
        let mount = cluster.mount("mount");
        let increment = || {
            let file = open(mount.path("counter"), OFlags::RDWR)?;
            let mut digit = [0];
            file.read_exact_at(&mut digit, 0)?;
            file.write_all_at(&[digit[0] + 1], 0)?;
            close(file)
        };
        let deny = FaultRule::new(FaultAction::Deny).on(S3Operation::PutObject);
        cluster.s3.faults().add(deny);
        assert_errno(increment(), Errno::ACCESS);
        cluster.s3.faults().clear();
        assert_errno(File::open(mount.path("counter")), Errno::IO);
        increment().unwrap();
        assert_eq!(read(mount.path("counter")), "2");
    });
}

/// Waits until the files that `mount` retains have exactly these `contents`.
#[track_caller]
fn assert_retained(mount: &Mount, contents: &[&str]) {
    eventually(|| {
        let mut files = files_under(&mount.cache_dir.join("staging"));
        files.retain(|it| !it.ends_with("names") && !it.ends_with("lock"));
        let mut found: Vec<_> = files.iter().flat_map(fs::read_to_string).collect();
        found.retain(|it| !it.is_empty());
        found.sort();
        (found == contents).then_some(()).ok_or(found)
    });
}

#[test]
fn only_the_newest_attempt_is_retained_until_its_name_changes_or_for_a_week() {
    simulated(|| {
        let cluster = Cluster::start();
        let mount = cluster.mount("mount");
        for name in ["deleted", "expired", "published"] {
            for attempt in 1..=3 {
                fail_to_write(&cluster, &mount, name, &format!("{name} {attempt}"));
            }
        }
        assert_retained(&mount, &["deleted 3", "expired 3", "published 3"]);
        fs::remove_file(mount.path("deleted")).unwrap();
        write(mount.path("published"), "stored").unwrap();
        assert_retained(&mount, &["expired 3"]);
        mount.pass_time(Duration::from_hours(7 * 24 + 1));
        assert_retained(&mount, &[]);
    });
}

#[test]
fn failed_attempts_do_not_fill_the_cache_directory() {
    on_both_kernels(|| {
        let cluster = Cluster::start();
        let mount = cluster.mount_with_option("cache_size=8MiB");
        let checkpoint = "x".repeat(MIB);
        for _ in 0..12 {
            fail_to_write(&cluster, &mount, "checkpoint", &checkpoint);
        }
        write(mount.path("other"), &checkpoint).unwrap();
    });
}

#[test]
fn data_stays_retained_if_its_close_has_succeeded_or_its_file_was_deleted_first() {
    simulated(|| {
        let cluster = Cluster::start();
        cluster.cli(&["fs", "set-conf", "/data", "append.delay=100ms"]);
        let (here, other) = (cluster.mount("here"), cluster.mount("other"));
        let deny = FaultRule::new(FaultAction::Deny).on(S3Operation::PutObject);
        cluster.s3.faults().add(deny);
        append(here.path("log"), "acknowledged").unwrap();
        eventually(|| fs::read(here.path("log")).err().ok_or("not rejected yet"));
        fail_to_write(&cluster, &here, "marker", "superseded");
        cluster.s3.faults().clear();

        write(here.path("edited"), "old").unwrap();
        let file = open(here.path("edited"), OFlags::RDWR).unwrap();
        file.write_all_at(b"new", 0).unwrap();
        fs::remove_file(other.path("edited")).unwrap();
        assert_errno(close(file), Errno::STALE);
        assert!(!fs::exists(here.path("edited")));
        for name in ["log", "marker"] {
            write(here.path(name), "later").unwrap();
        }
        assert_retained(&here, &["acknowledged", "new"]);
    });
}

#[test]
fn an_append_or_an_empty_attempt_leaves_retained_data_until_its_space_is_needed() {
    simulated(|| {
        let cluster = Cluster::start();
        let mount = cluster.mount_with_option("cache_size=4MiB");
        for text in ["complete", ""] {
            fail_to_write(&cluster, &mount, "checkpoint", text);
        }
        fail_to_write(&cluster, &mount, "marker", "superseded");
        let deny = FaultRule::new(FaultAction::Deny).on(S3Operation::PutObject);
        cluster.s3.faults().add(deny);
        for line in ["first", "second"] {
            assert_errno(append(mount.path("log"), line), Errno::ACCESS);
        }
        for _ in 0..6 {
            assert_errno(
                append(mount.path("large"), &"x".repeat(MIB / 2)),
                Errno::ACCESS,
            );
        }
        cluster.s3.faults().clear();
        let mut log = open(mount.path("log"), OFlags::RDWR | OFlags::APPEND).unwrap();
        log.write_all(b"third").unwrap();
        close(log).unwrap();
        append(mount.path("large"), "x").unwrap();
        fs::remove_file(mount.path("marker")).unwrap();
        let large = "x".repeat(MIB / 2);
        assert_retained(
            &mount,
            &[&["complete", "first", "second"], &[&*large; 6][..]].concat(),
        );

        // Written backward, so that no part can be uploaded early.
        let file = File::create(mount.path("next")).unwrap();
        for offset in (0..6).rev().map(|it| it * large.len() as u64) {
            file.write_all_at(large.as_bytes(), offset).unwrap();
        }
        close(file).unwrap();
    });
}

#[test]
fn a_file_stays_readable_if_its_first_write_has_failed() {
    on_both_kernels(|| {
        let cluster = Cluster::start();
        cluster.put("f", vec![1; 5 * MIB]);
        let mount = cluster.mount_with_option("cache_size=4MiB");
        let file = open(mount.path("f"), OFlags::WRONLY).unwrap();
        assert_errno(file.write_all_at(b"x", 0), Errno::NOSPC);
        assert_errno(close(file), Errno::NOSPC);
        assert!(fs::read(mount.path("f")).unwrap() == vec![1; 5 * MIB]);
    });
}
