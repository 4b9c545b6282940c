//! When written data is published, and what it may replace.

use std::io::{Seek as _, SeekFrom, Write as _};
use std::path::Path;
use std::process::{Command, Stdio};
use std::thread;

use arustio_testkit::s3::{FaultAction, FaultRule, S3Operation};
use rustix::fs::OFlags;
use rustix::io::Errno;
use rustix::mount::UnmountFlags;
use rustix::process::Signal;

use crate::fixture::{
    Cluster, MIB, Mount, MountOptions, append, assert_errno, eventually, mounts_see_callers, open,
    read, write,
};
use crate::fs::{self, File, close, truncate};
use crate::isolation::{isolated, isolated_as_root, on_both_kernels, simulated};

#[test]
fn create_without_truncate_keeps_what_another_host_stored_since_open() {
    on_both_kernels(|| {
        let cluster = Cluster::start();
        let here = cluster.mount("here");
        let other = cluster.mount("other");
        for (name, flags, text) in [
            ("touch", OFlags::WRONLY, ""),
            ("flock", OFlags::RDONLY, ""),
            ("append", OFlags::WRONLY | OFlags::APPEND, " and more"),
        ] {
            let mut file = open(here.path(name), flags | OFlags::CREATE).unwrap();
            write(other.path(name), "results").unwrap();
            file.write_all(text.as_bytes()).unwrap();
            close(file).unwrap();
            assert_eq!(cluster.text(name), format!("results{text}"), "{name}");
            assert_eq!(read(here.path(name)), format!("results{text}"), "{name}");
        }

        let mut file = open(here.path("edit"), OFlags::WRONLY | OFlags::CREATE).unwrap();
        file.write_all(b"mine").unwrap();
        write(other.path("edit"), "results").unwrap();
        assert_errno(close(file), Errno::STALE);
        assert_eq!(cluster.text("edit"), "results");
        here.assert_staged(b"mine");
    });
}

#[test]
fn create_without_truncate_keeps_an_object_that_is_not_synced_yet() {
    on_both_kernels(|| {
        let cluster = Cluster::start();
        cluster.cli(&["fs", "set-conf", "/data", "sync.interval=1h"]);
        let mount = cluster.mount("mount");
        assert_eq!(mount.shell("ls"), "");
        cluster.put("touched", "theirs\n");
        cluster.put("appended", "theirs\n");
        mount.shell("touch touched; echo more >> appended");
        assert_eq!(cluster.text("touched"), "theirs\n");
        assert_eq!(cluster.text("appended"), "theirs\nmore\n");
    });
}

#[test]
fn truncating_open_replaces_any_version_while_an_older_handle_is_open() {
    on_both_kernels(|| {
        let cluster = Cluster::start();
        let here = cluster.mount("here");
        let other = cluster.mount("other");
        write(here.path("f"), "first").unwrap();
        let older = open(here.path("f"), OFlags::RDWR).unwrap();
        let mut file = File::create(here.path("f")).unwrap();
        file.write_all(b"la").unwrap();
        write(other.path("f"), "second").unwrap();
        close(older).unwrap();
        // A writer that has been idle would not replace the other host's version.
        file.write_all(b"st").unwrap();
        close(file).unwrap();
        assert_eq!(cluster.text("f"), "last");
    });
}

#[test]
fn close_publishes_while_a_file_is_open_on_another_mount() {
    on_both_kernels(|| {
        let cluster = Cluster::start();
        let here = cluster.mount("here");
        let other = cluster.mount("other");
        // Refusing the upload shows that `close` itself waits for it.
        let deny = FaultRule::new(FaultAction::Deny).on(S3Operation::PutObject);
        cluster.s3.faults().add(deny.key_prefix("denied"));
        let mut denied = File::create(here.path("denied")).unwrap();
        let unrelated = File::create(other.path("unrelated")).unwrap();
        denied.write_all(b"results").unwrap();
        assert_errno(close(denied), Errno::ACCESS);
        close(unrelated).unwrap();

        // The same file has the same inode number on both mounts.
        write(here.path("f"), "old").unwrap();
        let same_inode = open(other.path("f"), OFlags::RDWR).unwrap();
        write(here.path("f"), "new").unwrap();
        assert_eq!(cluster.text("f"), "new");
        close(same_inode).unwrap();
    });
}

/// Checks that a file is uploaded to the bucket only at its last close. Opens the file with
/// `create`, writes half of it, and calls `interrupt`, which must not trigger an upload. Then
/// writes the rest and closes the file.
fn assert_only_last_close_publishes(
    cluster: &Cluster,
    mount: &Mount,
    create: impl Fn(&Path) -> File,
    interrupt: impl Fn(&Path),
) {
    let path = mount.path("f");
    write(&path, "old and whole").unwrap();
    let mut file = create(&path);
    file.write_all(b"half").unwrap();
    interrupt(&path);
    // RELEASE is asynchronous. Give a publish that it wrongly started the time to finish.
    write(mount.path("barrier"), "x").unwrap();
    assert_eq!(cluster.text("f"), "old and whole");
    file.write_all(b" and the rest").unwrap();
    close(file).unwrap();
    assert_eq!(cluster.text("f"), "half and the rest");
}

fn create(path: &Path) -> File {
    File::create(path).unwrap()
}

fn start_child(_: &Path) {
    assert!(Command::new("true").status().unwrap().success());
}

#[test]
#[cfg_attr(lacks = "fuse", ignore = "needs FUSE")]
fn only_the_last_close_of_a_process_publishes() {
    isolated(|| {
        let cluster = Cluster::start();
        let mount = cluster.mount("mount");
        assert_only_last_close_publishes(&cluster, &mount, create, start_child);

        let in_thread = |path: &Path| thread::scope(|s| s.spawn(|| create(path)).join().unwrap());
        assert_only_last_close_publishes(&cluster, &mount, in_thread, start_child);

        let reopen = |path: &Path| close(open(path, OFlags::RDWR).unwrap()).unwrap();
        if mounts_see_callers() {
            assert_only_last_close_publishes(&cluster, &mount, create, reopen);
        } else {
            // Any `close` by the writing process may be its last.
            let mut file = create(&mount.path("f"));
            file.write_all(b"half").unwrap();
            close(file.try_clone().unwrap()).unwrap();
            assert_eq!(cluster.text("f"), "half");
        }

        let many = (0..1100).map(|_| File::open("/dev/null").unwrap());
        let _many: Vec<_> = many.collect();
        assert_only_last_close_publishes(&cluster, &mount, create, start_child);
    });
}

#[test]
#[cfg_attr(lacks = "fuse", ignore = "needs FUSE")]
fn a_duplicate_that_execve_closes_neither_blocks_nor_publishes() {
    isolated(|| {
        let cluster = Cluster::start();
        cluster.put("f", "old");
        let mount = cluster.mount("mount");
        // The shell saves its output in a close-on-exec descriptor during the redirection.
        let script = "exec >f 3>&1; \
                      { exec sh -c 'touch ../started; read go; echo new >&3'; } >/dev/null";
        let mut command = Command::new("bash");
        command.args(["-c", script]);
        command.current_dir(&mount.dir).stdin(Stdio::piped());
        let mut job = command.spawn().unwrap();
        eventually(|| cluster.path("started").metadata());
        assert_eq!(cluster.text("f"), "old");
        // Waiting closes the job's input.
        assert!(job.wait().unwrap().success());
        assert_eq!(cluster.text("f"), "new\n");
    });
}

fn assert_shutdown_keeps_both_versions(shut_down: impl FnOnce(&Mount)) {
    let cluster = Cluster::start();
    cluster.put("f", "old and whole");
    let mut mount = cluster.mount("mount");
    let mut file = File::create(mount.path("f")).unwrap();
    file.write_all(b"half").unwrap();
    shut_down(&mount);
    mount.wait_for_exit();
    assert!(close(file).is_err());
    assert_eq!(cluster.text("f"), "old and whole");
    mount.assert_staged(b"half");
}

#[test]
#[cfg_attr(lacks = "fuse", ignore = "needs FUSE")]
fn sigterm_neither_publishes_nor_deletes_an_unclosed_file() {
    isolated(|| assert_shutdown_keeps_both_versions(|mount| mount.signal(Signal::TERM)));
}

#[test]
#[cfg_attr(lacks = "fuse-as-root", ignore = "needs FUSE and root")]
fn forced_unmount_neither_publishes_nor_deletes_an_unclosed_file() {
    isolated_as_root(|| {
        assert_shutdown_keeps_both_versions(|mount| {
            // This aborts the connection, even though the open file makes it return EBUSY.
            let _busy = rustix::mount::unmount(&mount.dir, UnmountFlags::FORCE);
        });
    });
}

#[test]
fn truncate_by_name_is_published_while_a_reader_has_the_file_open() {
    on_both_kernels(|| {
        let cluster = Cluster::start();
        let mount = cluster.mount("mount");
        let mut file = File::create(mount.path("f")).unwrap();
        file.write_all(b"header\nsecret\n").unwrap();
        let reader = File::open(mount.path("f")).unwrap();
        close(file).unwrap();
        truncate(&mount.path("f"), 7).unwrap();
        assert_eq!(cluster.text("f"), "header\n");
        close(reader).unwrap();
        assert_eq!(read(mount.path("f")), "header\n");
    });
}

#[test]
fn rename_publishes_unpublished_writes_first() {
    on_both_kernels(|| {
        let cluster = Cluster::start();
        let here = cluster.mount("here");
        let other = cluster.mount("other");
        let mut file = File::create(here.path("temporary")).unwrap();
        file.write_all(b"first").unwrap();
        fs::rename(here.path("temporary"), here.path("final")).unwrap();
        assert_eq!(read(other.path("final")), "first");
        file.write_all(b" second").unwrap();
        close(file).unwrap();
        assert_eq!(read(other.path("final")), "first second");
        assert!(!fs::exists(other.path("temporary")));
    });
}

#[test]
fn writes_to_an_unlinked_file_are_not_cached_as_its_stored_version() {
    on_both_kernels(|| {
        let cluster = Cluster::start();
        let content = b"good".repeat(500_000);
        cluster.put("f", content.clone());
        let mount = cluster.mount("mount");
        let mut file = open(mount.path("f"), OFlags::RDWR).unwrap();
        file.write_all(b"JUNK").unwrap();
        fs::remove_file(mount.path("f")).unwrap();
        close(file).unwrap();
        cluster.wait_until_idle();
        cluster.put_and_sync("f", content.clone());
        assert!(fs::read(mount.path("f")).unwrap() == content);
    });
}

#[test]
fn failed_unlink_does_not_discard_writes() {
    on_both_kernels(|| {
        let cluster = Cluster::start();
        cluster.put("f", "old");
        let mount = cluster.mount("mount");
        let mut file = open(mount.path("f"), OFlags::RDWR).unwrap();
        file.write_all(b"new").unwrap();
        let deny = FaultRule::new(FaultAction::Deny).on(S3Operation::DeleteObject);
        cluster.s3.faults().add(deny.on(S3Operation::DeleteObjects));
        assert_errno(fs::remove_file(mount.path("f")), Errno::ACCESS);
        close(file).unwrap();
        assert_eq!(cluster.text("f"), "new");
        assert_eq!(read(mount.path("f")), "new");
    });
}

#[test]
fn a_directory_swap_does_not_wait_for_the_objects_to_move() {
    on_both_kernels(|| {
        let cluster = Cluster::start();
        cluster.move_in_background();
        cluster.put("current/model", "one");
        cluster.put("new/model", "two");
        let mount = cluster.mount("mount");
        let outage = FaultRule::new(FaultAction::SlowDown).on(S3Operation::CopyObject);
        cluster.s3.faults().add(outage);
        mount.shell("mv -T current old && mv -T new current");
        assert_eq!(mount.shell("ls").trim(), "current\nold");
        assert_eq!(read(mount.path("current/model")), "two");
        assert_eq!(read(mount.path("old/model")), "one");
        assert_eq!(cluster.text("current/model"), "one");
        cluster.s3.faults().clear();
        cluster.wait_until_idle();
        assert_eq!(cluster.keys(""), ["current/model", "old/model"]);
        assert_eq!(cluster.text("current/model"), "two");
        assert_eq!(cluster.text("old/model"), "one");
    });
}

/// Mounts the cluster and renames `f` to `f.bak`, which the store rejects.
fn mount_with_rejected_move(cluster: &Cluster) -> Mount {
    cluster.move_in_background();
    cluster.put("f", "original");
    let mount = cluster.mount("mount");
    let deny = FaultRule::new(FaultAction::Deny).on(S3Operation::CopyObject);
    cluster.s3.faults().add(deny);
    fs::rename(mount.path("f"), mount.path("f.bak")).unwrap();
    mount
}

#[test]
fn a_write_does_not_wait_to_replace_the_source_of_a_rejected_move() {
    on_both_kernels(|| {
        let cluster = Cluster::start();
        let mount = mount_with_rejected_move(&cluster);
        // A retry would replace the file as soon as an operator restores it.
        assert_errno(write(mount.path("f"), "new"), Errno::ACCESS);
        mount.assert_staged(b"new");
        let undone = cluster.try_cli(&["--json", "fs", "pending", "--undo", "/data/f.bak"]);
        assert_eq!(undone.code, 0, "{undone:?}");
        assert!(undone.stdout.contains(r#""restored":["/data/f"]"#));
        assert_eq!(read(mount.path("f")), "original");
        assert_eq!(cluster.text("f"), "original");
    });
}

#[test]
fn settle_does_not_expose_the_source_of_a_rejected_move_to_an_open_file() {
    on_both_kernels(|| {
        let cluster = Cluster::start();
        let mount = mount_with_rejected_move(&cluster);
        let mut file = File::create(mount.path("f")).unwrap();
        file.write_all(b"new").unwrap();
        assert_errno(file.sync_all(), Errno::ACCESS);
        // The command fails once it has been able to claim the move.
        eventually(|| match cluster.try_cli(&["fs", "pending", "--settle"]) {
            output if output.code == 0 => Err("the move is in progress"),
            _ => Ok(()),
        });
        assert_errno(close(file), Errno::ACCESS);
        assert_eq!(read(mount.path("f.bak")), "original");
    });
}

#[test]
fn open_for_writing_fails_where_no_file_can_be_stored() {
    on_both_kernels(|| {
        let cluster = Cluster::start();
        cluster.put("old", "old");
        cluster.mount_bucket("/readonly", &["--readonly"]);
        let options = MountOptions {
            root: Some("/"),
            ..MountOptions::default()
        };
        let mount = cluster.mount_with("mount", &options);
        assert_errno(File::create(mount.path("readonly/new")), Errno::ROFS);
        for flags in [OFlags::APPEND, OFlags::TRUNC, OFlags::empty()] {
            let opened = open(mount.path("readonly/old"), OFlags::WRONLY | flags);
            assert_errno(opened, Errno::ROFS);
        }
        File::create(mount.path("outside-every-store")).unwrap_err();
        assert_eq!(read(mount.path("readonly/old")), "old");
    });
}

#[test]
#[cfg_attr(lacks = "fuse", ignore = "needs FUSE")]
fn an_open_just_after_a_listing_sees_what_another_host_has_appended() {
    isolated(|| {
        let cluster = Cluster::start();
        let here = cluster.mount("here");
        let other = cluster.mount("other");
        let list_and_append = |dir: &str, first: &str| {
            let name = format!("{dir}/f");
            fs::create_dir(other.path(dir)).unwrap();
            write(other.path(&name), first).unwrap();
            assert_eq!(fs::read_dir(here.path(dir)).unwrap().count(), 1);
            append(other.path(&name), "last ").unwrap();
            here.path(&name)
        };
        assert_eq!(read(list_and_append("read", "first ")), "first last ");
        assert_eq!(read(list_and_append("empty", "")), "last ");

        // Unlike `read`, `sendfile` trusts the size that the kernel has, even if it has expired.
        let source = File::open(list_and_append("sent", "first ")).unwrap();
        let copy = File::create(cluster.path("copy")).unwrap();
        while rustix::fs::sendfile(&copy, &source, None, 100).unwrap() > 0 {}
        assert_eq!(read(cluster.path("copy")), "first last ");

        let mut file = open(list_and_append("edited", "first "), OFlags::RDWR).unwrap();
        file.seek(SeekFrom::End(0)).unwrap();
        file.write_all(b"mine").unwrap();
        close(file).unwrap();
        assert_eq!(cluster.text("edited/f"), "first last mine");
    });
}

#[test]
fn a_synchronous_write_is_stored_when_it_returns() {
    on_both_kernels(|| {
        let cluster = Cluster::start();
        let mount = cluster.mount("mount");
        let modes = [
            OFlags::WRONLY,
            OFlags::RDWR,
            OFlags::WRONLY | OFlags::APPEND,
        ];
        for flags in modes
            .into_iter()
            .flat_map(|mode| [mode | OFlags::SYNC, mode | OFlags::DSYNC])
        {
            let name = format!("{:o}", flags.bits());
            let mut file = open(mount.path(&name), flags | OFlags::CREATE | OFlags::TRUNC).unwrap();
            for stored in ["a", "aa"] {
                file.write_all(b"a").unwrap();
                assert_eq!(cluster.text(&name), stored, "{flags:?}");
            }
        }

        let flags = OFlags::WRONLY | OFlags::CREATE | OFlags::SYNC;
        let mut file = open(mount.path("denied"), flags).unwrap();
        cluster
            .s3
            .faults()
            .add(FaultRule::new(FaultAction::Deny).on(S3Operation::PutObject));
        assert_errno(file.write_all(b"a"), Errno::ACCESS);
    });
}

#[test]
#[cfg_attr(lacks = "fuse", ignore = "needs FUSE")]
fn a_size_that_no_store_accepts_is_rejected() {
    const PETABYTE: u64 = 1 << 50;
    isolated(|| {
        let cluster = Cluster::start();
        let mount = cluster.mount("mount");
        mount.limit_memory();
        write(mount.path("f"), "old").unwrap();
        let mut file = open(mount.path("f"), OFlags::RDWR).unwrap();
        assert_errno(file.set_len(PETABYTE), Errno::FBIG);
        let allocated =
            rustix::fs::fallocate(&file, rustix::fs::FallocateFlags::empty(), 0, PETABYTE);
        assert_eq!(allocated, Err(Errno::FBIG));
        file.write_all(b"new").unwrap();
        file.sync_all().unwrap();

        // After a failed write, the file does not replace the stored version.
        file.write_all(b"er").unwrap();
        file.seek(SeekFrom::Start(PETABYTE)).unwrap();
        assert_errno(file.write_all(b"x"), Errno::FBIG);
        assert_errno(close(file), Errno::FBIG);
        assert_eq!(cluster.text("f"), "new");
    });
}

/// Closes a sparse file `f` of `size` bytes while the store accepts none of its parts, and calls
/// `remove` during that upload. Returns the result of `close` after the store has recovered.
fn close_during(
    cluster: &Cluster,
    mount: &Mount,
    size: u64,
    remove: impl FnOnce(),
) -> std::io::Result<()> {
    let faults = cluster.s3.faults();
    let rule = faults.add(FaultRule::new(FaultAction::SlowDown).on(S3Operation::UploadPart));
    let file = File::create(mount.path("f")).unwrap();
    file.set_len(size).unwrap();
    thread::scope(|scope| {
        let closing = scope.spawn(|| close(file));
        eventually(|| (faults.hits(rule) > 0).then_some(()).ok_or("no upload"));
        remove();
        faults.clear();
        closing.join().unwrap()
    })
}

#[test]
fn an_unlink_or_a_rename_over_a_file_cancels_its_upload() {
    on_both_kernels(|| {
        const SIZE: u64 = 50 << 30;
        let cluster = Cluster::start();
        cluster.cli(&["fs", "set-conf", "/data", "write.type=THROUGH"]);
        let mount = cluster.mount("mount");
        let unlink = || fs::remove_file(mount.path("f")).unwrap();
        close_during(&cluster, &mount, SIZE, unlink).unwrap();
        assert_eq!(cluster.get("f"), None);

        write(mount.path("new"), "small").unwrap();
        let rename = || fs::rename(mount.path("new"), mount.path("f")).unwrap();
        close_during(&cluster, &mount, SIZE, rename).unwrap();
        cluster.wait_until_idle();
        assert_eq!(cluster.text("f"), "small");
    });
}

#[test]
fn a_file_is_published_if_the_unlink_that_has_canceled_its_upload_fails() {
    simulated(|| {
        // More than the mount buffers.
        const SIZE: usize = 80 * MIB;
        let cluster = Cluster::start();
        cluster.put("f", "old");
        cluster.cli(&["fs", "set-conf", "/data", "write.type=THROUGH"]);
        let mount = cluster.mount("mount");
        let deny = FaultRule::new(FaultAction::Deny).on(S3Operation::DeleteObject);
        cluster.s3.faults().add(deny.on(S3Operation::DeleteObjects));
        let unlink = || assert_errno(fs::remove_file(mount.path("f")), Errno::ACCESS);
        close_during(&cluster, &mount, SIZE as u64, unlink).unwrap();
        assert_eq!(cluster.get("f").unwrap().len(), SIZE);
    });
}
