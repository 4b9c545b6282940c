//! Another host changes a file or directory while this one has it open or cached.

use std::io::{Read as _, Write as _};
use std::os::unix::fs::{FileExt as _, PermissionsExt as _};
use std::thread;
use std::time::Duration;

use arustio_testkit::s3::{FaultAction, FaultRule, S3Operation};
use arustio_testkit::size::test_size;
use rustix::fs::{FlockOperation, OFlags, RawDir};
use rustix::io::Errno;
use rustix::process::Signal;

use crate::fixture::{
    BUCKET, Cluster, MIB, Mount, MountOptions, append, assert_errno, eventually, open, open_log,
    random_bytes, read, write,
};
use crate::fs::{self, File, Permissions, close, flock};
use crate::isolation::{isolated, isolated_as_root, on_both_kernels, verify_mapped};

fn mode(mount: &Mount, name: &str) -> u32 {
    fs::metadata(mount.path(name)).unwrap().mode() & 0o777
}

#[test]
#[cfg_attr(lacks = "fuse", ignore = "needs FUSE")]
fn rename_moves_the_directory_that_has_the_name_now() {
    isolated(|| {
        let cluster = Cluster::start();
        cluster.cli(&["fs", "set-conf", "/data", "names.ttl=1h"]);
        let here = cluster.mount("here");
        let other = cluster.mount("other");
        here.shell("mkdir d; echo old > d/keep; stat d");
        other.shell("mv d archive; mkdir d; echo new > d/keep");
        fs::rename(here.path("d"), here.path("trash")).unwrap();
        fs::remove_file(here.path("trash/keep")).unwrap();
        cluster.wait_until_idle();
        assert_eq!(cluster.text("archive/keep"), "old\n");
    });
}

#[test]
#[cfg_attr(lacks = "fuse", ignore = "needs FUSE")]
fn a_mapping_survives_a_rename_and_a_replacement_in_a_versioned_bucket() {
    isolated(|| {
        let cluster = Cluster::start();
        let here = cluster.mount("here");
        let other = cluster.mount("other");
        // Larger than the files that `open` fetches completely.
        let content = random_bytes(1, test_size(3 * MIB / 2, 8 * MIB));
        let check = |name: &str, change: &str| {
            cluster.put_and_sync(name, content.clone());
            let file = File::open(here.path(name)).unwrap();
            other.shell(change);
            cluster.wait_until_idle();
            verify_mapped(&file, &content).unwrap();
        };
        check("renamed", "mv renamed previous");
        check("a/f", "mv a b; mv b/f b/g");
        cluster.s3.backdoor().enable_versioning(BUCKET);
        check("replaced", "echo new > tmp; mv tmp replaced");
        check("deleted", "rm deleted");

        // An open never gets an earlier version from the store.
        cluster.put_and_sync("outdated", content.clone());
        cluster.put("outdated", "new");
        assert_eq!(read(here.path("outdated")), "new");
    });
}

#[test]
fn remote_append_keeps_the_inode_and_fails_an_older_edit() {
    on_both_kernels(|| {
        let cluster = Cluster::start();
        let here = cluster.mount("here");
        let other = cluster.mount("other");
        write(other.path("f"), "one").unwrap();
        let editor = open(here.path("f"), OFlags::RDWR).unwrap();
        flock(&editor, FlockOperation::LockExclusive).unwrap();
        append(other.path("f"), " two").unwrap();
        let second = File::open(here.path("f")).unwrap();
        let locked = flock(&second, FlockOperation::NonBlockingLockExclusive);
        assert_eq!(locked, Err(Errno::WOULDBLOCK));
        editor.write_all_at(b" lost", 3).unwrap();
        assert_errno(close(editor), Errno::STALE);
        assert_eq!(cluster.text("f"), "one two");
    });
}

#[test]
fn writer_follows_a_local_rename_after_another_host_moved_its_directory() {
    on_both_kernels(|| {
        let cluster = Cluster::start();
        let here = cluster.mount("here");
        let other = cluster.mount("other");
        fs::create_dir(here.path("d")).unwrap();
        let mut file = File::create(here.path("d/f")).unwrap();
        file.write_all(b"1").unwrap();
        file.sync_all().unwrap();
        fs::rename(other.path("d"), other.path("e")).unwrap();
        fs::rename(here.path("e/f"), here.path("e/g")).unwrap();
        file.write_all(b"2").unwrap();
        close(file).unwrap();
        assert_eq!(other.shell("ls e; cat e/g"), "g\n12");
    });
}

#[test]
fn file_keeps_a_chmod_when_another_host_rotates_it() {
    on_both_kernels(|| {
        let cluster = Cluster::start();
        let here = cluster.mount("here");
        let other = cluster.mount("other");
        for (name, flag) in [("appended", OFlags::APPEND), ("replaced", OFlags::TRUNC)] {
            let mut file = open(here.path(name), OFlags::WRONLY | OFlags::CREATE | flag).unwrap();
            file.write_all(b"public").unwrap();
            file.sync_all().unwrap();
            file.set_permissions(Permissions::from_mode(0o600)).unwrap();
            fs::rename(other.path(name), other.path("rotated")).unwrap();
            file.write_all(b"secret").unwrap();
            close(file).unwrap();
            assert_eq!(mode(&other, name), 0o600, "{name}");
        }
    });
}

#[test]
#[cfg_attr(lacks = "fuse-as-root", ignore = "needs FUSE and root")]
fn new_file_does_not_adopt_a_file_that_its_user_may_not_open() {
    assert_private_file_is_protected(OFlags::empty());
}

#[test]
#[cfg_attr(lacks = "fuse-as-root", ignore = "needs FUSE and root")]
fn new_file_does_not_replace_a_file_that_its_user_may_not_open() {
    assert_private_file_is_protected(OFlags::TRUNC);
}

fn assert_private_file_is_protected(extra_flags: OFlags) {
    isolated_as_root(move || {
        let cluster = Cluster::start();
        let options = MountOptions {
            options: &["allow_other"],
            ..MountOptions::default()
        };
        let here = cluster.mount_with("here", &options);
        let other = cluster.mount("other");
        here.shell("mkdir -m 1777 shared");
        let directory = File::open(here.path("shared")).unwrap();
        let mut file = thread::scope(|scope| {
            let as_nobody = scope.spawn(|| {
                rustix::thread::set_thread_uid(rustix::process::Uid::from_raw(65_534)).unwrap();
                let flags = OFlags::RDWR | OFlags::CREATE | OFlags::CLOEXEC | extra_flags;
                File::from(rustix::fs::openat(&directory, "f", flags, 0o644.into()).unwrap())
            });
            as_nobody.join().unwrap()
        });
        let flags = OFlags::WRONLY | OFlags::CREATE | OFlags::CLOEXEC;
        let private = rustix::fs::open(other.path("shared/f"), flags, 0o600.into());
        let mut private = File::from(private.unwrap());
        private.write_all(b"secret").unwrap();
        close(private).unwrap();

        assert_errno(file.sync_all(), Errno::STALE);
        assert_eq!(file.read(&mut [0; 6]).unwrap(), 0);
        assert_eq!(cluster.text("shared/f"), "secret");
    });
}

#[test]
fn exclusive_file_stays_reserved_when_its_directory_is_renamed() {
    on_both_kernels(|| {
        let cluster = Cluster::start();
        let here = cluster.mount("here");
        let other = cluster.mount("other");
        fs::create_dir(here.path("d")).unwrap();
        let lock = File::create_new(here.path("d/lock")).unwrap();
        fs::rename(here.path("d"), here.path("e")).unwrap();
        assert_errno(File::create_new(other.path("e/lock")), Errno::EXIST);
        close(lock).unwrap();
    });
}

/// Closes `file`, and suspends the process of the `suspended` mount while its upload of the object
/// `f` is in flight. Waits until the server's crash recovery has completed the write, and calls
/// `while_suspended`. Then resumes the mount and returns the result of `close`.
fn close_in_doubt(
    cluster: &Cluster,
    [suspended, other]: [&Mount; 2],
    mut file: File,
    close: fn(File) -> std::io::Result<()>,
    while_suspended: impl FnOnce(),
) -> std::io::Result<()> {
    let faults = cluster.s3.faults();
    file.write_all(b"record").unwrap();
    let delayed = FaultAction::DelayApply(Duration::from_secs(3));
    let rule = faults.add(FaultRule::new(delayed).on(S3Operation::PutObject));
    thread::scope(|scope| {
        let closing = scope.spawn(|| close(file));
        eventually(|| (faults.hits(rule) > 0).then_some(()).ok_or("no PUT"));
        suspended.signal(Signal::STOP);
        faults.remove(rule);
        cluster.wait_until_idle();
        assert_eq!(read(other.path("f")), "record");
        while_suspended();
        suspended.signal(Signal::CONT);
        closing.join().unwrap()
    })
}

#[test]
#[cfg_attr(lacks = "fuse", ignore = "needs FUSE")]
fn append_in_doubt_is_not_repeated_after_the_log_is_rotated() {
    check_rotation_during_append(close);
}

#[test]
#[cfg_attr(lacks = "fuse", ignore = "needs FUSE")]
fn a_timer_that_expires_during_a_failing_fsync_does_not_repeat_the_append() {
    check_rotation_during_append(|log| {
        assert_errno(log.sync_all(), Errno::IO);
        close(log)
    });
}

/// Checks that `close` fails and stores nothing more, if a new log is rotated while it is in doubt.
fn check_rotation_during_append(close: fn(File) -> std::io::Result<()>) {
    isolated(|| {
        let cluster = Cluster::start();
        let other = cluster.mount("other");
        cluster.set_session_ttl("5s");
        let here = cluster.mount("here");
        let rotate = || {
            fs::rename(other.path("f"), other.path("f.1")).unwrap();
            cluster.wait_until_idle();
        };
        let log = open_log(here.path("f")).unwrap();
        let closed = close_in_doubt(&cluster, [&here, &other], log, close, rotate);
        assert_errno(closed, Errno::IO);
        cluster.wait_until_idle();
        assert_eq!(cluster.keys(""), ["f.1"]);
    });
}

#[test]
#[cfg_attr(lacks = "fuse", ignore = "needs FUSE")]
fn private_file_that_recovery_publishes_over_a_public_one_stays_private() {
    isolated(|| {
        let cluster = Cluster::start();
        let other = cluster.mount("other");
        cluster.set_session_ttl("5s");
        let here = cluster.mount("here");
        let file = File::create(here.path("f")).unwrap();
        file.set_permissions(Permissions::from_mode(0o600)).unwrap();
        write(other.path("f"), "public").unwrap();
        let check = || assert_eq!(mode(&other, "f"), 0o600);
        close_in_doubt(&cluster, [&here, &other], file, close, check).unwrap();
        assert_eq!(mode(&other, "f"), 0o600);
    });
}

#[test]
#[cfg_attr(lacks = "fuse", ignore = "needs FUSE")]
fn offsets_stay_valid_while_entries_are_deleted_and_listed_again() {
    isolated(|| {
        let cluster = Cluster::start();
        let name = |index: usize| format!("{index:04}{}", "x".repeat(200));
        // One call returns at most 18 of these entries.
        let total = test_size(40, 100);
        (0..total).for_each(|index| cluster.put(&format!("d/{}", name(index)), ""));
        let mount = cluster.mount("mount");
        let count = || fs::read_dir(mount.path("d")).unwrap().count();
        assert_eq!(count(), total);

        let mut buffer = [std::mem::MaybeUninit::uninit(); 4_096];
        let mut entries = RawDir::new(File::open(mount.path("d")).unwrap(), &mut buffer);
        let mut seen = 0;
        while let Some(entry) = entries.next() {
            let name = entry.unwrap().file_name().to_str().unwrap().to_owned();
            if !name.starts_with('.') {
                fs::remove_file(mount.path(&format!("d/{name}"))).unwrap();
                seen += 1;
                assert_eq!(count(), total - seen);
                cluster.report_progress();
            }
        }
        assert_eq!(seen, total);
    });
}

#[test]
fn scattered_writes_are_charged_by_the_blocks_that_they_use() {
    on_both_kernels(|| {
        let cluster = Cluster::start();
        let mount = cluster.mount_with_option("cache_size=4MiB");
        let file = File::create(mount.path("sparse")).unwrap();
        let written = (1..2_000).try_for_each(|block| file.write_all_at(b"x", block * 8_192));
        assert_errno(written, Errno::NOSPC);
    });
}

#[test]
fn chmod_while_parts_are_released_never_corrupts_the_file() {
    on_both_kernels(|| {
        let cluster = Cluster::start();
        let mount = cluster.mount_with_option("cache_size=12MiB");
        let content = random_bytes(0, test_size(14, 40) * MIB);
        let file = File::create(mount.path("f")).unwrap();
        (&file).write_all(&content[..10 * MIB]).unwrap();
        thread::scope(|scope| {
            // Writing another file makes the mount release the uploaded part of the first one.
            let pressure = scope.spawn(|| write(mount.path("g"), &content[..6 * MIB]).unwrap());
            file.set_permissions(Permissions::from_mode(0o600)).unwrap();
            pressure.join().unwrap();
        });
        (&file).write_all(&content[10 * MIB..]).unwrap();
        close(file).unwrap();
        assert!(cluster.get("f").unwrap() == content);
        assert_eq!(mode(&mount, "f"), 0o600);
    });
}

#[test]
fn edit_fails_after_the_file_of_another_host_was_adopted() {
    on_both_kernels(|| {
        let cluster = Cluster::start();
        let here = cluster.mount("here");
        let other = cluster.mount("other");
        let mut file = open(here.path("f"), OFlags::RDWR | OFlags::CREATE).unwrap();
        write(other.path("f"), "theirs").unwrap();
        file.sync_all().unwrap();
        file.write_all(b"my").unwrap();
        assert_errno(close(file), Errno::STALE);
        assert_eq!(cluster.text("f"), "theirs");
    });
}

#[test]
fn write_that_rebases_delayed_appends_does_not_deadlock() {
    on_both_kernels(|| {
        let cluster = Cluster::start();
        cluster.put("f", "first ");
        cluster.cli(&["fs", "set-conf", "/data", "append.delay=10m"]);
        let here = cluster.mount("here");
        let other = cluster.mount("other");
        append(here.path("f"), "here").unwrap();
        let mut log = open_log(other.path("f")).unwrap();
        log.write_all(b"other ").unwrap();
        log.sync_all().unwrap();
        let editor = open(here.path("f"), OFlags::RDWR).unwrap();
        editor.write_all_at(b"F", 0).unwrap();
        assert_errno(close(editor), Errno::STALE);
        assert_eq!(cluster.text("f"), "first other here");
    });
}

#[test]
fn delayed_appends_stay_visible_and_ordered_after_a_failed_close() {
    on_both_kernels(|| {
        let cluster = Cluster::start();
        cluster.put("f", "0");
        cluster.cli(&["fs", "set-conf", "/data", "append.delay=10m"]);
        let mount = cluster.mount_with_option("timeout=2s");
        append(mount.path("f"), "1").unwrap();
        let faults = cluster.s3.faults();
        let rule = faults.add(FaultRule::new(FaultAction::SlowDown).on(S3Operation::PutObject));
        let log = open_log(mount.path("f")).unwrap();
        assert_errno(log.sync_all(), Errno::IO);
        assert_errno(close(log), Errno::IO);
        assert_eq!(read(mount.path("f")), "01");
        faults.remove(rule);
        cluster.wait_for_text("f", "01");
    });
}

#[test]
fn failed_write_to_an_open_log_does_not_block_other_processes() {
    on_both_kernels(|| {
        let cluster = Cluster::start();
        cluster.put("log", "1\n");
        let mount = cluster.mount_with_option("cache_size=4MiB");
        let mut log = open_log(mount.path("log")).unwrap();
        let filler = File::create(mount.path("filler")).unwrap();
        fs::remove_file(mount.path("filler")).unwrap();
        assert_errno(
            (0..2_000).try_for_each(|_| (&filler).write_all(&[1; 4_096])),
            Errno::NOSPC,
        );
        assert_errno(log.write_all(&[1; 8_192]), Errno::NOSPC);
        drop(filler);
        eventually(|| append(mount.path("log"), "2\n"));
        assert_errno(close(log), Errno::NOSPC);
        assert_eq!(cluster.text("log"), "1\n2\n");
    });
}

#[test]
fn large_file_streams_after_a_bucket_write_or_a_delayed_append() {
    on_both_kernels(|| {
        let cluster = Cluster::start();
        cluster.cli(&["fs", "set-conf", "/data", "append.delay=10m"]);
        let mount = cluster.mount_with_option(test_size("cache_size=4MiB", "cache_size=12MiB"));
        // Larger than the cache, and than one part.
        let content = random_bytes(0, test_size(9, 30) * MIB);
        write(mount.path("f"), "old").unwrap();
        cluster.put("f", "newer");
        write(mount.path("f"), &content).unwrap();
        assert!(cluster.get("f").unwrap() == content);

        append(mount.path("log"), "head").unwrap();
        let mut log = open_log(mount.path("log")).unwrap();
        log.write_all(&content).unwrap();
        close(log).unwrap();
        assert!(cluster.get("log").unwrap() == [b"head", &content[..]].concat());
    });
}

#[test]
#[cfg_attr(lacks = "fuse", ignore = "needs FUSE")]
fn every_close_that_succeeds_before_sigterm_ends_the_mount_is_published() {
    isolated(|| {
        let cluster = Cluster::start();
        cluster.cli(&["fs", "set-conf", "/data", "append.delay=10m"]);
        let mut mount = cluster.mount("mount");
        let root = File::open(&mount.dir).unwrap();
        let append_one = || {
            let flags = OFlags::WRONLY | OFlags::CREATE | OFlags::APPEND | OFlags::CLOEXEC;
            let mut log = File::from(rustix::fs::openat(&root, "log", flags, 0o644.into())?);
            log.write_all(b"x")?;
            close(log)
        };
        append_one().unwrap();
        mount.signal(Signal::TERM);
        let closed = 1 + (0..1_000_000).take_while(|_| append_one().is_ok()).count();
        mount.wait_for_exit();
        assert!(cluster.text("log").len() >= closed);
    });
}

#[test]
#[cfg_attr(lacks = "fuse", ignore = "needs FUSE")]
fn a_lock_on_one_file_does_not_invalidate_the_size_of_another_locked_file() {
    isolated(|| {
        let cluster = Cluster::start();
        cluster.cli(&["fs", "set-conf", "/data", "names.ttl=1h"]);
        let here = cluster.mount("here");
        let other = cluster.mount("other");
        // The kernel's attributes also expire after a second, so a slower attempt is repeated.
        let mut attempt = 0;
        eventually(|| {
            attempt += 1;
            let names = ["first", "second", "unlocked"].map(|it| format!("{it}{attempt}"));
            other.shell(&format!("printf 1 | tee {}", names.join(" ")));
            let [first, second, unlocked] = names.map(|it| File::open(here.path(&it)).unwrap());
            flock(&first, FlockOperation::LockExclusive).unwrap();
            let sizes = || [&first, &unlocked].map(|file| file.metadata().unwrap().len());
            assert_eq!(sizes(), [1, 1]);
            // These appends reveal whose size the kernel requests again. An invalidation during the
            // holder's own request would cut its read short.
            other.shell(&format!("printf 2 | tee -a {{first,unlocked}}{attempt}"));
            flock(&second, FlockOperation::LockExclusive).unwrap();
            let [first_size, unlocked_size] = sizes();
            assert_eq!(unlocked_size, 2);
            (first_size == 1).then_some(()).ok_or(first_size)
        });
    });
}
