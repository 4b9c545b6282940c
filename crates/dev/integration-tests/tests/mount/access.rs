//! A conflict with another host never gives a user more access than `open` would.

use std::fs::{self, File, Permissions};
use std::io::{self, Write as _};
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _, chown, fchown};
use std::thread;
use std::time::UNIX_EPOCH;

use arustio_testkit::s3::{FaultAction, FaultRule, S3Operation};
use rustix::fs::OFlags;
use rustix::io::Errno;
use rustix::process::{Gid, Uid};
use rustix::thread::{set_thread_gid, set_thread_groups, set_thread_uid};

use crate::fixture::{Cluster, Mount, MountOptions, assert_errno, eventually, open_log, write};
use crate::fs::close;
use crate::isolation::isolated_as_root;

const USER: u32 = 61_234;
/// A supplementary group of [`USER`].
pub(crate) const GROUP: u32 = 61_235;
const APPEND: OFlags = OFlags::RDWR.union(OFlags::APPEND);

/// Runs `test` with two mounts of a directory in which every user can create files.
fn with_two_hosts(test: fn(&Cluster, &Mount, &Mount)) {
    isolated_as_root(move || {
        let cluster = Cluster::start();
        let options = MountOptions {
            options: &["allow_other"],
            ..MountOptions::default()
        };
        let here = cluster.mount_with("here", &options);
        let other = cluster.mount("other");
        here.shell("mkdir -m 777 d");
        test(&cluster, &here, &other);
    });
}

/// Runs `call` on a thread with the credentials of [`USER`].
pub(crate) fn as_user<T: Send>(call: impl FnOnce() -> io::Result<T> + Send) -> io::Result<T> {
    let run = || {
        set_thread_groups(&[Gid::from_raw(GROUP)])?;
        set_thread_gid(Gid::from_raw(USER))?;
        set_thread_uid(Uid::from_raw(USER))?;
        call()
    };
    thread::scope(|scope| scope.spawn(run).join().unwrap())
}

/// Opens `d/f` as [`USER`].
fn open_as_user(mount: &Mount, flags: OFlags) -> io::Result<File> {
    let directory = File::open(mount.path("d"))?;
    let flags = flags | OFlags::CLOEXEC;
    as_user(|| Ok(rustix::fs::openat(&directory, "f", flags, 0o666.into())?.into()))
}

/// Creates a file with `text` and `mode`, owned by root and [`GROUP`], and renames it over `d/f`.
fn replace(mount: &Mount, text: &str, mode: u32) {
    let new = mount.path("d/new");
    write(&new, text).unwrap();
    chown(&new, None, Some(GROUP)).unwrap();
    fs::set_permissions(&new, Permissions::from_mode(mode)).unwrap();
    fs::rename(new, mount.path("d/f")).unwrap();
}

#[test]
#[cfg_attr(lacks = "fuse-as-root", ignore = "needs FUSE and root")]
fn new_file_keeps_its_owner_and_excludes_descriptors_of_the_file_that_it_replaces() {
    with_two_hosts(|cluster, here, other| {
        let mut private = File::create(other.path("d/f")).unwrap();
        private
            .set_permissions(Permissions::from_mode(0o600))
            .unwrap();
        private.write_all(b"secret").unwrap();
        let mut older = open_as_user(here, APPEND | OFlags::CREATE).unwrap();
        older.sync_all().unwrap();
        close(private).unwrap();
        assert_eq!(fs::metadata(other.path("d/f")).unwrap().uid(), 0);
        older.write_all(b"more").unwrap();
        assert_errno(close(older), Errno::STALE);
        assert_eq!(cluster.text("d/f"), "secret");
    });
}

#[test]
#[cfg_attr(lacks = "fuse-as-root", ignore = "needs FUSE and root")]
fn descriptor_from_before_a_chmod_has_no_access_to_the_next_private_file() {
    with_two_hosts(|cluster, here, other| {
        replace(other, "public", 0o666);
        let mut older = open_as_user(here, APPEND).unwrap();
        other.shell("chmod 600 d/f");
        eventually(|| {
            let mode = older.metadata().unwrap().mode() & 0o777;
            (mode == 0o600).then_some(()).ok_or(mode)
        });
        replace(other, "secret", 0o600);
        cluster.wait_until_idle();
        older.write_all(b"more").unwrap();
        assert_errno(close(older), Errno::STALE);
        assert_eq!(cluster.text("d/f"), "secret");
    });
}

#[test]
#[cfg_attr(lacks = "fuse-as-root", ignore = "needs FUSE and root")]
fn log_that_is_being_rebased_onto_a_private_file_cannot_be_opened() {
    with_two_hosts(|cluster, here, other| {
        replace(other, "public", 0o644);
        let mut log = open_log(here.path("d/f")).unwrap();

        replace(other, "a longer secret", 0o600);
        cluster.wait_until_idle();
        let faults = cluster.s3.faults();
        let rule = faults.add(FaultRule::new(FaultAction::SlowDown).on(S3Operation::PutObject));
        log.write_all(b"!").unwrap();
        thread::scope(|scope| {
            let closing = scope.spawn(|| close(log));
            eventually(|| (faults.hits(rule) > 0).then_some(()).ok_or("no PUT"));
            let opened = open_as_user(here, OFlags::RDONLY);
            faults.remove(rule);
            assert_errno(opened, Errno::ACCESS);
            closing.join().unwrap().unwrap();
        });
        assert_eq!(cluster.text("d/f"), "a longer secret!");
    });
}

#[test]
#[cfg_attr(lacks = "fuse-as-root", ignore = "needs FUSE and root")]
fn append_follows_a_new_file_that_a_supplementary_group_may_write() {
    with_two_hosts(|cluster, here, other| {
        replace(other, "old", 0o666);
        let mut log = open_as_user(here, APPEND).unwrap();
        replace(other, "new", 0o660);
        log.write_all(b" line").unwrap();
        close(log).unwrap();
        assert_eq!(cluster.text("d/f"), "new line");
    });
}

#[test]
#[cfg_attr(lacks = "fuse-as-root", ignore = "needs FUSE and root")]
fn creator_cannot_chmod_the_file_of_another_user_that_it_adopted() {
    with_two_hosts(|_, here, other| {
        let file = open_as_user(here, OFlags::RDONLY | OFlags::CREATE).unwrap();
        replace(other, "root's", 0o644);
        file.sync_all().unwrap();
        let chmod = || file.set_permissions(Permissions::from_mode(0o666));
        assert_errno(as_user(chmod), Errno::PERM);
        assert_eq!(other.shell("stat -c %a d/f"), "644\n");
    });
}

#[test]
#[cfg_attr(lacks = "fuse-as-root", ignore = "needs FUSE and root")]
fn former_owner_cannot_chmod_through_an_old_descriptor() {
    with_two_hosts(|_, here, other| {
        let file = open_as_user(here, OFlags::RDWR | OFlags::CREATE).unwrap();
        file.sync_all().unwrap();
        other.shell("chown 0 d/f; chmod 600 d/f");

        let chmod = || file.set_permissions(Permissions::from_mode(0o4777));
        assert_errno(as_user(chmod), Errno::PERM);
        assert_eq!(other.shell("stat -c %a d/f"), "600\n");
    });
}

fn chmod_as_user(file: &File, mode: u32) -> io::Result<()> {
    as_user(|| file.set_permissions(Permissions::from_mode(mode)))
}

/// Returns the mode and uid of `d/f` in the namespace.
fn stored_permissions(mount: &Mount) -> String {
    mount.shell("cat d/f > /dev/null; stat --cached=never -c '%a %u' d/f")
}

#[test]
#[cfg_attr(lacks = "fuse-as-root", ignore = "needs FUSE and root")]
fn write_by_a_former_owner_does_not_restore_the_old_mode() {
    with_two_hosts(|_, here, other| {
        let mut file = open_as_user(here, OFlags::RDWR | OFlags::CREATE).unwrap();
        file.sync_all().unwrap();
        chmod_as_user(&file, 0o4777).unwrap();
        other.shell("chown 0 d/f; chmod 600 d/f");
        as_user(|| file.write_all(b"x")).unwrap();
        as_user(|| fchown(&file, None, None)).unwrap();
        close(file).unwrap();
        assert_eq!(stored_permissions(other), "600 0\n");
    });
}

#[test]
#[cfg_attr(lacks = "fuse-as-root", ignore = "needs FUSE and root")]
fn change_to_a_file_with_unpublished_data_does_not_undo_a_later_one() {
    with_two_hosts(|_, here, other| {
        let mut file = open_as_user(here, APPEND | OFlags::CREATE).unwrap();
        file.sync_all().unwrap();
        file.write_all(b"line").unwrap();
        write(other.path("d/f"), "rewritten").unwrap();
        as_user(|| fchown(&file, Some(USER), None)).unwrap();
        chmod_as_user(&file, 0o777).unwrap();
        assert_eq!(stored_permissions(other), format!("777 {USER}\n"));
        other.shell(&format!("chown 0:{GROUP} d/f; chmod 660 d/f"));
        close(file).unwrap();
        assert_eq!(stored_permissions(other), "660 0\n");
    });
}

#[test]
#[cfg_attr(lacks = "fuse-as-root", ignore = "needs FUSE and root")]
fn chmod_by_root_applies_after_another_host_rewrote_the_file_and_changed_its_owner() {
    with_two_hosts(|_, here, other| {
        replace(other, "old", 0o600);
        let mut file = File::create(here.path("d/f")).unwrap();
        other.shell("echo other > d/f; chown 77 d/f");
        // A writer that has been idle would not replace the other host's version.
        file.write_all(b"here").unwrap();
        file.set_permissions(Permissions::from_mode(0o750)).unwrap();
        close(file).unwrap();
        assert_eq!(stored_permissions(other), "750 77\n");
    });
}

#[test]
#[cfg_attr(lacks = "fuse-as-root", ignore = "needs FUSE and root")]
fn owner_cannot_set_setgid_for_a_group_that_another_host_assigned() {
    with_two_hosts(|_, here, other| {
        let file = open_as_user(here, OFlags::RDWR | OFlags::CREATE).unwrap();
        file.sync_all().unwrap();
        other.shell("chgrp 0 d/f");
        chmod_as_user(&file, 0o2755).unwrap();
        assert_eq!(stored_permissions(other), format!("755 {USER}\n"));
    });
}

#[test]
#[cfg_attr(lacks = "fuse-as-root", ignore = "needs FUSE and root")]
fn setuid_applies_only_to_the_contents_that_it_was_set_for() {
    with_two_hosts(|_, here, other| {
        let mut file = open_as_user(here, OFlags::RDWR | OFlags::CREATE).unwrap();
        file.sync_all().unwrap();
        as_user(|| file.write_all(b"unreviewed")).unwrap();
        other.shell("chown 0 d/f; chmod 4755 d/f");
        close(file).unwrap();
        assert_eq!(stored_permissions(other), "755 0\n");
        // `cp -p` sets the mode before it closes the file.
        for script in ["cp -p d/source d/f", "rm d/f; cp -p d/source d/f"] {
            here.shell("echo new > d/source; chmod 4755 d/source");
            here.shell(script);
            assert_eq!(stored_permissions(other), "4755 0\n", "{script}");
        }
    });
}

#[test]
#[cfg_attr(lacks = "fuse-as-root", ignore = "needs FUSE and root")]
fn creator_cannot_set_the_time_of_the_file_of_another_user_that_it_adopted() {
    with_two_hosts(|_, here, other| {
        let file = open_as_user(here, OFlags::RDONLY | OFlags::CREATE).unwrap();
        as_user(|| file.set_modified(UNIX_EPOCH)).unwrap();
        replace(other, "root's", 0o644);
        close(file).unwrap();
        assert_ne!(other.shell("stat --cached=never -c %Y d/f"), "0\n");
    });
}

#[test]
#[cfg_attr(lacks = "fuse-as-root", ignore = "needs FUSE and root")]
fn owner_and_time_of_a_symbolic_link_and_a_directory_can_be_changed() {
    with_two_hosts(|_, here, other| {
        here.shell("cd d; ln -s x link; mkdir dir; chown -h 77 link dir; touch -hd @1000 link dir");
        let shown = other.shell("stat -c '%u %Y' d/link d/dir");
        assert_eq!(shown, "77 1000\n77 1000\n");
    });
}

#[test]
#[cfg_attr(lacks = "fuse-as-root", ignore = "needs FUSE and root")]
fn wider_mode_never_applies_to_the_previous_contents() {
    with_two_hosts(|cluster, here, other| {
        replace(other, "secret", 0o600);
        let mut file = File::create(here.path("d/f")).unwrap();
        file.write_all(b"public").unwrap();
        file.set_permissions(Permissions::from_mode(0o4755))
            .unwrap();
        assert_eq!(stored_permissions(other), "4755 0\n");
        assert_eq!(cluster.text("d/f"), "public");
        other.shell("chmod u-s d/f");
        close(file).unwrap();
        assert_eq!(stored_permissions(other), "755 0\n");
    });
}

#[test]
#[cfg_attr(lacks = "fuse-as-root", ignore = "needs FUSE and root")]
fn narrower_mode_applies_without_publishing_the_file() {
    with_two_hosts(|cluster, here, other| {
        replace(other, "old", 0o644);
        let file = File::create(here.path("d/f")).unwrap();
        file.set_permissions(Permissions::from_mode(0o600)).unwrap();
        eventually(|| {
            let mode = fs::metadata(other.path("d/f")).unwrap().mode() & 0o777;
            (mode == 0o600).then_some(()).ok_or(mode)
        });
        assert_eq!(cluster.text("d/f"), "old");
    });
}
