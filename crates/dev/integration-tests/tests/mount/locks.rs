//! `flock` and `fcntl` locks, within a mount and across hosts.

use std::io::{self, Seek as _, Write as _};
use std::os::unix::fs::{FileExt as _, MetadataExt as _};
use std::sync::mpsc;
use std::thread;
use std::time::Duration;

use arustio_admin::Admin;
use arustio_client::ClientConfig;
use arustio_testkit::cluster::LocalCluster;
use arustio_testkit::s3::{FaultAction, FaultRule, S3Operation};
use arustio_testkit::size::test_size;
use rustix::fs::FlockOperation::{
    LockExclusive, LockShared, NonBlockingLockExclusive, NonBlockingLockShared, Unlock,
};
use rustix::fs::{FlockOperation, OFlags, fcntl_lock};
use rustix::io::Errno;
use rustix::process::FlockType::{ReadLock, Unlocked, WriteLock};
use rustix::process::{Signal, fcntl_getlk};

use crate::fixture::{
    Cluster, Mount, MountOptions, append, assert_errno, eventually, mounts_see_callers, open,
    open_log, parameter, read, write,
};
use crate::fs::{self, File, close, flock, truncate};
use crate::isolation::{isolated, isolated_as_root, on_both_kernels};
use crate::syscalls::{F_OFD_SETLK, F_OFD_SETLKW, lock_range};

type LockCall = fn(&File, FlockOperation) -> Result<(), Errno>;

fn open_lock(mount: &Mount, name: &str) -> File {
    open(mount.path(name), OFlags::RDWR | OFlags::CREATE).unwrap()
}

/// Opens or creates a file, and waits for its exclusive lock.
fn locked(mount: &Mount, name: &str) -> File {
    let file = open_lock(mount, name);
    flock(&file, LockExclusive).unwrap();
    file
}

#[track_caller]
fn assert_locked(mount: &Mount, name: &str) {
    let file = open_lock(mount, name);
    assert_eq!(flock(&file, NonBlockingLockShared), Err(Errno::AGAIN));
}

fn contents(mut file: &File) -> String {
    file.rewind().unwrap();
    io::read_to_string(file).unwrap()
}

/// Adds one to the number in a file, and returns the result.
fn increment(mount: &Mount, name: &str) -> u64 {
    let count = read(mount.path(name)).parse::<u64>().unwrap() + 1;
    write(mount.path(name), count.to_string()).unwrap();
    count
}

/// Kills the leader, and starts it again when another server has been elected.
fn restart_leader(cluster: &Cluster, group: &mut LocalCluster) {
    let runtime = &cluster.runtime;
    let config = ClientConfig::new().addresses(group.plan().metadata());
    let admin = runtime.block_on(async { Admin::new(&config).unwrap() });
    let leader = || runtime.block_on(admin.group()).ok()?.leader;
    let old = eventually(|| leader().ok_or("no leader"));
    let name = format!("meta-{old}");
    runtime.block_on(group.signal(&name, Signal::KILL)).unwrap();
    eventually(|| {
        // Frequent queries would take CPU time from the election.
        thread::sleep(Duration::from_millis(250));
        leader().filter(|new| *new != old).ok_or("no new leader")
    });
    runtime.block_on(group.start(&name)).unwrap();
}

#[test]
#[cfg_attr(lacks = "fuse", ignore = "needs FUSE")]
fn shared_and_exclusive_locks_apply_across_hosts() {
    isolated(|| {
        let cluster = Cluster::start();
        let here = cluster.mount("here");
        let other = cluster.mount("other");
        let calls: [LockCall; 2] = [
            |file, how| flock(file, how),
            |file, how| fcntl_lock(file, how),
        ];
        for (name, call) in ["flock", "fcntl"].into_iter().zip(calls) {
            // Both hosts create the file.
            let first = open_lock(&here, name);
            let second = open_lock(&other, name);
            call(&first, LockShared).unwrap();
            assert_eq!(cluster.text(name), "");
            call(&second, NonBlockingLockShared).unwrap();
            assert_eq!(call(&second, NonBlockingLockExclusive), Err(Errno::AGAIN));
            call(&first, Unlock).unwrap();
            call(&second, NonBlockingLockExclusive).unwrap();
            assert_eq!(call(&first, NonBlockingLockShared), Err(Errno::AGAIN));
            let held = fcntl_getlk(&first, &ReadLock.into()).unwrap().unwrap();
            assert_eq!(held.typ, WriteLock);
            call(&second, LockShared).unwrap();
            call(&first, LockShared).unwrap();
            thread::scope(|scope| {
                scope.spawn(|| call(&first, LockExclusive).unwrap());
                close(second).unwrap();
            });
            assert_locked(&other, name);
        }
    });
}

#[test]
#[cfg_attr(lacks = "fuse", ignore = "needs FUSE")]
fn byte_ranges_are_arbitrated_within_a_mount() {
    isolated(|| {
        let cluster = Cluster::start();
        let here = cluster.mount("here");
        let other = cluster.mount("other");
        let files = [(); 2].map(|()| open_lock(&here, "db"));
        let try_lock = |file, bytes| lock_range(file, F_OFD_SETLK, WriteLock, bytes);
        try_lock(&files[0], 0..10).unwrap();
        try_lock(&files[1], 10..20).unwrap();
        assert_errno(try_lock(&files[1], 9..11), Errno::AGAIN);
        let remote = open_lock(&other, "db");
        assert_errno(try_lock(&remote, 30..40), Errno::AGAIN);

        // Each holder waits for the other's range.
        let extend = |file| {
            let locked = lock_range(file, F_OFD_SETLKW, WriteLock, 0..20);
            lock_range(file, F_OFD_SETLK, Unlocked, 0..20).unwrap();
            locked.err().and_then(|error| Errno::from_io_error(&error))
        };
        thread::scope(|scope| {
            let first = scope.spawn(|| extend(&files[0]));
            let second = extend(&files[1]);
            assert_eq!(first.join().unwrap().xor(second), Some(Errno::DEADLK));
        });
    });
}

#[test]
#[cfg_attr(lacks = "fuse", ignore = "needs FUSE")]
fn transactions_of_a_database_send_no_request_until_another_host_wants_its_lock() {
    isolated(|| {
        let cluster = Cluster::start();
        let here = cluster.mount("here");
        let other = cluster.mount("other");
        let db = open_lock(&here, "db");
        let transaction = || {
            for kind in [ReadLock, WriteLock, ReadLock, Unlocked] {
                lock_range(&db, F_OFD_SETLK, kind, 100..200).unwrap();
            }
        };
        transaction();
        db.write_all_at(b"rows", 0).unwrap();
        cluster.signal_server(Signal::STOP);
        (0..100).for_each(|_| transaction());
        cluster.signal_server(Signal::CONT);
        assert_eq!(cluster.text("db"), "");
        let _lock = eventually(|| {
            let file = open_lock(&other, "db");
            flock(&file, NonBlockingLockShared).map(|()| file)
        });
        assert_eq!(read(other.path("db")), "rows");
    });
}

#[test]
#[cfg_attr(lacks = "fuse", ignore = "needs FUSE")]
fn lock_survives_a_rewrite_and_a_rename() {
    isolated(|| {
        let cluster = Cluster::start();
        let here = cluster.mount("here");
        let other = cluster.mount("other");
        let _held = locked(&here, "a");
        for (mount, script, name) in [
            (&here, "echo 1 > a", "a"),
            (&other, "echo 2 > a", "a"),
            (&here, "mv a b", "b"),
            (&other, "mv b c", "c"),
        ] {
            mount.shell(script);
            assert_locked(&here, name);
            assert_locked(&other, name);
        }
    });
}

#[test]
#[cfg_attr(lacks = "fuse", ignore = "needs FUSE")]
fn locking_an_outdated_descriptor_shows_the_current_contents() {
    isolated(|| {
        let cluster = Cluster::start();
        let here = cluster.mount("here");
        let other = cluster.mount("other");
        for old in ["", "old", "longer"] {
            write(here.path("f"), old).unwrap();
            let outdated = open_lock(&here, "f");
            assert_eq!(io::read_to_string(&outdated).unwrap(), old);
            write(other.path("f"), "one").unwrap();
            let holder = locked(&other, "f");
            holder.write_all_at(b"two", 0).unwrap();
            flock(&holder, Unlock).unwrap();
            flock(&outdated, NonBlockingLockExclusive).unwrap();
            assert_eq!(outdated.metadata().unwrap().nlink(), 1);
            assert_eq!(contents(&outdated), "two");
            let by_name = here.path("f").metadata().unwrap();
            assert_eq!(outdated.metadata().unwrap().ino(), by_name.ino());
            assert_eq!(read(here.path("f")), "two");
        }

        // An append leaves the descriptor current.
        let file = open_lock(&here, "f");
        append(other.path("f"), " more").unwrap();
        flock(&file, LockExclusive).unwrap();
        assert_eq!(io::read_to_string(&file).unwrap(), "two more");
        file.write_all_at(b"six", 0).unwrap();
        close(file).unwrap();
        assert_eq!(cluster.text("f"), "six more");
    });
}

#[test]
#[cfg_attr(lacks = "fuse", ignore = "needs FUSE")]
fn next_holder_sees_what_the_previous_one_changed_despite_caches() {
    isolated(|| {
        let cluster = Cluster::start();
        cluster.cli(&["fs", "set-conf", "/data", "names.ttl=1h", "append.delay=1h"]);
        let here = cluster.mount("here");
        let other = cluster.mount("other");
        other.shell("mkdir dir; touch lock; for f in gone log open sized; do echo 1 > $f; done");
        let _reader = File::open(here.path("open")).unwrap();
        here.shell("ls -l; cat gone log open sized");
        let lock = locked(&other, "lock");
        other.shell("rm -r dir gone; echo 2 >> log; echo 3 > open; echo 44 > sized; touch new");
        drop(lock);
        let _lock = locked(&here, "lock");
        assert!(!fs::exists(here.path("gone")) && !fs::exists(here.path("dir")));
        assert_eq!(here.path("sized").metadata().unwrap().len(), 3);
        assert_eq!(
            here.shell("echo $(cat log open) *").trim(),
            "1 2 3 lock log new open sized"
        );
    });
}

#[test]
fn lock_file_that_is_deleted_and_created_again_is_another_file() {
    on_both_kernels(|| {
        let cluster = Cluster::start();
        let here = cluster.mount("here");
        let other = cluster.mount("other");
        let holder = locked(&here, "lock");
        let waiter = File::create(other.path("lock")).unwrap();
        fs::remove_file(here.path("lock")).unwrap();
        let _successor = locked(&here, "lock");
        drop(holder);
        flock(&waiter, LockExclusive).unwrap();
        assert_eq!(waiter.metadata().unwrap().nlink(), 0);
        assert_locked(&other, "lock");

        // Polling with `O_TRUNC`, as filelock does, writes nothing.
        let puts = cluster.s3.faults().add(
            FaultRule::new(FaultAction::Deny)
                .on(S3Operation::PutObject)
                .key_prefix("lock"),
        );
        let poller = File::create(other.path("lock")).unwrap();
        assert_eq!(flock(&poller, NonBlockingLockExclusive), Err(Errno::AGAIN));
        close(poller).unwrap();
        close(waiter).unwrap();
        assert_eq!(cluster.s3.faults().hits(puts), 0);
    });
}

#[test]
#[cfg_attr(lacks = "fuse", ignore = "needs FUSE")]
fn killed_holder_releases_its_lock_after_its_files_are_published() {
    isolated(|| {
        let cluster = Cluster::start();
        let here = cluster.mount("here");
        let other = cluster.mount("other");
        write(here.path("lock"), "").unwrap();
        let slow = FaultAction::Delay(Duration::from_secs(2));
        cluster.s3.faults().add(
            FaultRule::new(slow)
                .on(S3Operation::PutObject)
                .key_prefix("data"),
        );
        here.shell("(exec 5< lock; flock 5; exec 6> data; printf a >&6; kill -9 $BASHPID) || true");
        let _lock = locked(&other, "lock");
        assert_eq!(cluster.text("data"), "a");
    });
}

#[test]
#[cfg_attr(lacks = "fuse", ignore = "needs FUSE")]
fn killed_paused_or_partitioned_mount_loses_its_locks_and_cannot_write() {
    isolated(|| {
        let cluster = Cluster::start();
        let other = cluster.mount("other");
        other.shell("touch clean dirty dead; echo 0 > reopened");
        cluster.set_session_ttl("3s");
        let paused = cluster.mount("paused");
        let killed = cluster.mount("killed");
        let outdated = File::open(paused.path("reopened")).unwrap();
        write(other.path("reopened"), "1").unwrap();
        flock(&outdated, LockExclusive).unwrap();
        let reopened = File::create(paused.path("reopened")).unwrap();
        let mut dirty = File::create(paused.path("dirty")).unwrap();
        dirty.write_all(b"stale").unwrap();
        flock(&dirty, LockExclusive).unwrap();
        let clean = locked(&paused, "clean");
        let _dead = locked(&killed, "dead");
        paused.signal(Signal::STOP);
        killed.signal(Signal::KILL);
        let taken = ["clean", "dirty", "dead"].map(|name| locked(&other, name));
        taken[1].write_all_at(b"new", 0).unwrap();
        taken[1].sync_all().unwrap();
        paused.signal(Signal::CONT);
        for file in [&dirty, &clean] {
            assert_errno(file.write_at(b"x", 0), Errno::IO);
            assert_eq!(flock(file, LockExclusive), Err(Errno::IO));
            assert_errno(file.set_len(1), Errno::IO);
        }
        assert_eq!(read(paused.path("dirty")), "new");
        assert_errno(close(dirty), Errno::IO);
        assert_eq!(cluster.text("dirty"), "new");
        if mounts_see_callers() {
            assert_errno(close(reopened), Errno::IO);
        } else {
            // A mere truncation is published after `close` has returned.
            drop(reopened);
            paused.assert_logged("cannot publish /data/reopened");
        }
        assert_eq!(cluster.text("reopened"), "1");
        paused.assert_staged(b"stale");
        drop((taken, clean, outdated));

        // A mount that cannot reach the server stops writing by itself.
        let file = File::create(paused.path("dirty")).unwrap();
        flock(&file, LockExclusive).unwrap();
        cluster.signal_server(Signal::STOP);
        let (sender, results) = mpsc::sync_channel(0);
        thread::scope(|scope| {
            scope.spawn(|| while sender.send(file.write_at(b"x", 0)).is_ok() {});
            eventually(|| match results.recv_timeout(Duration::from_secs(1)) {
                Ok(Ok(_)) => Err("the lease is valid"),
                _ => Ok(()),
            });
            cluster.signal_server(Signal::CONT);
            drop(results);
        });
        // A lease as short as this one may or may not survive the pause.
        if close(file).is_ok() {
            assert_eq!(cluster.text("dirty"), "x");
        }
    });
}

#[test]
#[cfg_attr(lacks = "fuse", ignore = "needs FUSE")]
fn many_locks_are_held_together_and_all_released() {
    isolated(|| {
        let cluster = Cluster::start();
        let here = cluster.mount("here");
        let other = cluster.mount("other");
        // A mount releases up to 32 locks concurrently.
        let count: i64 = parameter("ARUSTIO_MOUNT_LOCKS", test_size(36, 100));
        let names: Vec<_> = (0..count).map(|index| index.to_string()).collect();
        let lock_all = |mount| -> Vec<_> {
            let files = names.iter().map(|name| locked(mount, name));
            files.inspect(|_| cluster.report_progress()).collect()
        };
        let held = lock_all(&here);
        for start in (0..count).map(|index| index * 2) {
            lock_range(&held[0], F_OFD_SETLK, WriteLock, start..start + 1).unwrap();
        }
        for name in names.iter().step_by(33) {
            assert_locked(&other, name);
        }
        drop(held);
        lock_all(&other);
    });
}

#[test]
#[cfg_attr(lacks = "fuse", ignore = "needs FUSE")]
fn four_hosts_lose_no_increment_through_leader_failures() {
    isolated(|| {
        let per_host: u64 = parameter("ARUSTIO_MOUNT_INCREMENTS", test_size(24_u64, 60)) / 4;
        let mut cluster = Cluster::start();
        let mut group = cluster.use_metadata_group();
        let mounts = ["a", "b", "c", "d"].map(|name| cluster.mount(name));
        mounts[0].shell("printf 0 > lock; printf 0 > counter");
        let (sender, milestones) = mpsc::channel();
        let cluster = &cluster;
        thread::scope(|scope| {
            for mount in &mounts {
                let sender = sender.clone();
                scope.spawn(move || {
                    for _ in 0..per_host {
                        let _lock = locked(mount, "lock");
                        let count = increment(mount, "counter");
                        if count % (per_host * 2) == per_host {
                            sender.send(()).unwrap();
                        }
                        assert_eq!(increment(mount, "lock"), count);
                        cluster.report_progress();
                    }
                });
            }
            drop(sender);
            for () in milestones {
                restart_leader(cluster, &mut group);
            }
        });
        assert_eq!(cluster.text("counter"), (per_host * 4).to_string());
    });
}

#[test]
#[cfg_attr(lacks = "fuse", ignore = "needs FUSE")]
fn unlock_publishes_a_closed_file_that_has_another_writer() {
    isolated(|| {
        let cluster = Cluster::start();
        let here = cluster.mount("here");
        write(here.path("counter"), "1").unwrap();
        let _idle = open_log(here.path("counter")).unwrap();
        let lock = locked(&here, "lock");
        increment(&here, "counter");
        let unfinished = File::create(here.path("unfinished")).unwrap();
        close(unfinished.try_clone().unwrap()).unwrap();
        flock(&lock, Unlock).unwrap();
        assert_eq!(cluster.text("counter"), "2");
        // A mount that cannot see the remaining descriptor has published the new file at `close`.
        assert_eq!(cluster.get("unfinished").is_none(), mounts_see_callers());
    });
}

#[test]
fn lock_through_an_outdated_descriptor_covers_the_reopened_file() {
    on_both_kernels(|| {
        let cluster = Cluster::start();
        let here = cluster.mount("here");
        let other = cluster.mount("other");
        write(other.path("f"), "0").unwrap();
        for text in ["opened before", "opened after"] {
            let outdated = File::open(here.path("f")).unwrap();
            write(other.path("f"), "1").unwrap();
            let reopen = || File::create(here.path("f")).unwrap();
            let early = (text == "opened before").then(reopen);
            flock(&outdated, LockExclusive).unwrap();
            let mut file = early.unwrap_or_else(reopen);
            file.write_all(text.as_bytes()).unwrap();
            flock(&outdated, Unlock).unwrap();
            assert_eq!(cluster.text("f"), text);
        }
    });
}

#[test]
fn truncation_replaces_the_holders_newer_data_only_if_its_lock_is_granted() {
    on_both_kernels(|| {
        let cluster = Cluster::start();
        let here = cluster.mount("here");
        let other = cluster.mount("other");
        write(here.path("existing"), "old").unwrap();
        for (name, expected) in [("new", "result"), ("existing", "result"), ("retried", "x")] {
            let [mut holder, mut loser] =
                [&here, &other].map(|it| File::create(it.path(name)).unwrap());
            flock(&holder, LockExclusive).unwrap();
            holder.write_all(b"result").unwrap();
            holder.sync_all().unwrap();
            assert_eq!(flock(&loser, NonBlockingLockExclusive), Err(Errno::AGAIN));
            close(holder).unwrap();
            if name == "retried" {
                flock(&loser, LockExclusive).unwrap();
                loser.write_all(b"x").unwrap();
            }
            close(loser).unwrap();
            assert_eq!(cluster.text(name), expected);
            assert_eq!(read(other.path(name)), expected);
        }
    });
}

#[test]
fn waiters_truncation_of_an_empty_file_applies_when_it_gets_the_lock() {
    on_both_kernels(|| {
        let cluster = Cluster::start();
        let here = cluster.mount("here");
        let other = cluster.mount("other");
        let mut holder = File::create(here.path("f")).unwrap();
        flock(&holder, LockExclusive).unwrap();
        holder.write_all(b"result").unwrap();
        let mut waiter = File::create(other.path("f")).unwrap();
        assert_eq!(flock(&waiter, NonBlockingLockExclusive), Err(Errno::AGAIN));
        close(holder).unwrap();
        flock(&waiter, LockExclusive).unwrap();
        waiter.write_all(b"x").unwrap();
        close(waiter).unwrap();
        assert_eq!(cluster.text("f"), "x");

        // A holder's truncation does not apply again at its next lock.
        let holder = File::create(here.path("g")).unwrap();
        flock(&holder, LockExclusive).unwrap();
        holder.set_len(0).unwrap();
        flock(&holder, Unlock).unwrap();
        write(other.path("g"), "kept").unwrap();
        flock(&holder, LockExclusive).unwrap();
        assert_eq!(read(here.path("g")), "kept");
    });
}

#[test]
fn waiters_truncation_does_not_apply_to_another_descriptors_lock() {
    on_both_kernels(|| {
        let cluster = Cluster::start();
        let here = cluster.mount("here");
        let other = cluster.mount("other");
        write(here.path("f"), "old").unwrap();
        let mut holder = File::create(here.path("f")).unwrap();
        flock(&holder, LockExclusive).unwrap();
        let waiter = File::create(other.path("f")).unwrap();
        assert_eq!(flock(&waiter, NonBlockingLockExclusive), Err(Errno::AGAIN));
        holder.write_all(b"result").unwrap();
        close(holder).unwrap();
        let mut appender = open_log(other.path("f")).unwrap();
        flock(&appender, LockExclusive).unwrap();
        appender.write_all(b"x").unwrap();
        flock(&appender, Unlock).unwrap();
        close(waiter).unwrap();
        assert_eq!(cluster.text("f"), "resultx");
    });
}

#[test]
#[cfg_attr(lacks = "fuse", ignore = "needs FUSE")]
fn next_holder_follows_a_replaced_symbolic_link() {
    isolated(|| {
        let cluster = Cluster::start();
        cluster.cli(&["fs", "set-conf", "/data", "names.ttl=1h"]);
        let here = cluster.mount("here");
        let other = cluster.mount("other");
        other.shell("printf 1 > one; printf 2 > two; ln -s one current");
        assert_eq!(read(here.path("current")), "1");
        other.shell("flock lock ln -sf two current");
        let _lock = locked(&here, "lock");
        assert_eq!(read(here.path("current")), "2");
    });
}

#[test]
fn lock_is_kept_until_delayed_appends_are_published() {
    on_both_kernels(|| {
        let cluster = Cluster::start();
        cluster.cli(&["fs", "set-conf", "/data", "append.delay=1h"]);
        let options = MountOptions {
            options: &["timeout=2s"],
            ..MountOptions::default()
        };
        let here = cluster.mount_with("here", &options);
        let other = cluster.mount("other");
        other.shell("touch lock; printf 1 > log");
        // On a slow machine, any call that sends a request can time out.
        let lock = eventually(|| File::open(here.path("lock")));
        eventually(|| flock(&lock, LockExclusive));
        let outage = FaultRule::new(FaultAction::SlowDown).key_prefix("log");
        cluster.s3.faults().add(outage.on(S3Operation::PutObject));
        eventually(|| append(here.path("log"), "2"));
        assert_eq!(flock(&lock, Unlock), Err(Errno::IO));
        assert_locked(&other, "lock");
        cluster.s3.faults().clear();
        let _lock = locked(&other, "lock");
        assert_eq!(read(other.path("log")), "12");
    });
}

#[test]
#[cfg_attr(lacks = "fuse", ignore = "needs FUSE")]
fn locks_of_a_read_only_mount_are_local() {
    isolated(|| {
        let cluster = Cluster::start();
        let writer = cluster.mount("writer");
        write(writer.path("f"), "data").unwrap();
        let options = MountOptions {
            options: &["ro"],
            ..MountOptions::default()
        };
        let reader = cluster.mount_with("reader", &options);
        let [first, second] = [(); 2].map(|()| File::open(reader.path("f")).unwrap());
        write(writer.path("f"), "new").unwrap();
        flock(&first, LockShared).unwrap();
        assert_eq!(contents(&first), "new");
        assert_eq!(flock(&second, NonBlockingLockExclusive), Err(Errno::AGAIN));
        flock(&open_lock(&writer, "f"), NonBlockingLockExclusive).unwrap();
    });
}

#[test]
#[cfg_attr(lacks = "fuse", ignore = "needs FUSE")]
fn a_handled_signal_interrupts_a_wait_for_a_lock() {
    isolated(|| {
        let cluster = Cluster::start();
        let here = cluster.mount("here");
        let other = cluster.mount("other");
        let holder = locked(&here, "lock");
        for mount in [&here, &other] {
            // `flock` uses this exit code only if its timer makes the call fail with `EINTR`.
            let code = mount.shell("flock -w 0.5 -E 42 lock true || echo $?");
            assert_eq!(code.trim(), "42");
        }
        close(holder).unwrap();
        cluster.mount("third").shell("flock lock true");
    });
}

#[test]
#[cfg_attr(lacks = "fuse", ignore = "needs FUSE")]
fn descriptors_that_stay_open_update_a_counter_under_its_own_lock() {
    isolated(|| {
        let cluster = Cluster::start();
        let here = cluster.mount("here");
        let other = cluster.mount("other");
        // Each mount has two inodes of the file.
        let files = [
            (&here, &other),
            (&here, &other),
            (&other, &here),
            (&other, &here),
        ]
        .map(|(mount, writer)| {
            write(writer.path("counter"), "0").unwrap();
            open_lock(mount, "counter")
        });
        let add_one = |file: &File| {
            let count = contents(file).parse::<u64>().unwrap() + 1;
            file.write_all_at(count.to_string().as_bytes(), 0).unwrap();
        };
        for file in &files {
            flock(file, LockExclusive).unwrap();
            add_one(file);
            flock(file, Unlock).unwrap();
        }
        for file in [0, 1, 0, 2].map(|index| &files[index]) {
            lock_range(file, F_OFD_SETLKW, WriteLock, 0..1).unwrap();
            add_one(file);
            lock_range(file, F_OFD_SETLK, Unlocked, 0..1).unwrap();
        }
        for file in files {
            close(file).unwrap();
        }
        assert_eq!(cluster.text("counter"), "8");
    });
}

#[test]
#[cfg_attr(lacks = "fuse", ignore = "needs FUSE")]
fn shells_update_a_counter_under_its_own_lock() {
    isolated(|| {
        let cluster = Cluster::start();
        let here = cluster.mount("here");
        let other = cluster.mount("other");
        here.shell("echo 0 > n");
        let script = "flock n sh -c 'v=$(cat n); echo $((v + 1)) > n'
            (flock 9; read v <&9; echo $((v + 1)) > n) 9<> n
            (flock 9; v=$(cat n); echo $((v + 1)) > n) 9>> n";
        thread::scope(|scope| {
            for mount in [&here, &other, &here, &other] {
                scope.spawn(move || mount.shell(script));
            }
        });
        cluster.wait_for_text("n", "12\n");
    });
}

#[test]
fn a_lock_merges_earlier_appends_and_rejects_an_earlier_edit() {
    on_both_kernels(|| {
        let cluster = Cluster::start();
        let here = cluster.mount("here");
        let other = cluster.mount("other");
        other.shell("printf old > log; printf old > edited");
        let mut log = open(here.path("log"), OFlags::RDWR | OFlags::APPEND).unwrap();
        log.write_all(b"!").unwrap();
        let edited = open_lock(&here, "edited");
        edited.write_all_at(b"x", 0).unwrap();
        // In a PID namespace, a child would publish the edit by closing its inherited descriptor.
        write(other.path("log"), "new").unwrap();
        write(other.path("edited"), "new").unwrap();
        flock(&log, LockExclusive).unwrap();
        // The timer of the log may have published the append before the rewrite.
        assert!(contents(&log).starts_with("new"));
        assert_eq!(contents(&log), cluster.text("log"));
        assert_eq!(flock(&edited, LockExclusive), Err(Errno::STALE));
        assert_eq!(contents(&locked(&here, "edited")), "new");
        here.assert_staged(b"xld");
    });
}

#[test]
#[cfg_attr(lacks = "fuse", ignore = "needs FUSE")]
fn a_lock_on_a_directory_is_local() {
    isolated(|| {
        let cluster = Cluster::start();
        let here = cluster.mount("here");
        let other = cluster.mount("other");
        let [first, second, remote] = [&here, &here, &other].map(|it| File::open(&it.dir).unwrap());
        flock(&first, LockExclusive).unwrap();
        assert_eq!(flock(&second, NonBlockingLockExclusive), Err(Errno::AGAIN));
        flock(&remote, NonBlockingLockExclusive).unwrap();
    });
}

#[test]
#[cfg_attr(lacks = "fuse", ignore = "needs FUSE")]
fn a_long_wait_is_logged_with_its_path_and_holder() {
    isolated(|| {
        let cluster = Cluster::start();
        let here = cluster.mount("here");
        let other = cluster.mount("other");
        let host = here.shell("uname -n");
        thread::scope(|scope| {
            let _holder = locked(&here, "lock.mdb");
            scope.spawn(|| drop(locked(&here, "lock.mdb")));
            scope.spawn(|| fcntl_lock(open_lock(&other, "lock.mdb"), LockShared).unwrap());
            other.assert_logged("waiting for the lock on /data/lock.mdb");
            other.assert_logged(&format!("held by host {:?}", host.trim()));
            if mounts_see_callers() {
                here.assert_logged(&format!("held by process {}", std::process::id()));
            } else {
                here.assert_logged("held by a process on this mount");
            }
        });
    });
}

#[test]
#[cfg_attr(lacks = "fuse", ignore = "needs FUSE")]
fn a_lost_lock_stops_its_mount_from_replacing_files_until_it_is_closed() {
    isolated(|| {
        let cluster = Cluster::start();
        let other = cluster.mount("other");
        other.shell("touch lock; for f in counter late log; do printf 1 > $f; done");
        cluster.set_session_ttl("3s");
        let paused = cluster.mount("paused");
        let lock = locked(&paused, "lock");
        paused.signal(Signal::STOP);
        // A child would block in `close` of the inherited lock file.
        let successor = locked(&other, "lock");
        write(other.path("counter"), "55").unwrap();
        drop(successor);
        paused.signal(Signal::CONT);
        let counter = paused.path("counter");
        assert_errno(write(&counter, "stale"), Errno::IO);
        paused.assert_staged(b"stale");
        assert_errno(truncate(&counter, 1), Errno::IO);
        paused.shell("printf 2 >> log; printf new > temporary; mv temporary new");
        assert_errno(fs::rename(paused.path("new"), &counter), Errno::IO);
        let stored = ["counter", "log", "new"].map(|name| cluster.text(name));
        assert_eq!(stored, ["55", "12", "new"]);
        paused.assert_logged("lost the lock on /data/lock");

        // A process that exits can close its lock before its data.
        let mut late = File::create(paused.path("late")).unwrap();
        late.write_all(b"written without the lock").unwrap();
        close(lock).unwrap();
        eventually(|| write(&counter, "56"));
        assert_errno(close(late), Errno::IO);
        assert_eq!(cluster.text("late"), "1");
        paused.assert_staged(b"written without the lock");
    });
}

#[test]
#[cfg_attr(lacks = "fuse", ignore = "needs FUSE")]
fn a_lock_that_is_closed_before_its_loss_is_confirmed_still_fences_its_data() {
    isolated(|| {
        let cluster = Cluster::start();
        let other = cluster.mount("other");
        other.shell("touch lock; for f in counter; do printf 1 > $f; done");
        cluster.set_session_ttl("3s");
        let paused = cluster.mount("paused");
        let lock = File::open(paused.path("lock")).unwrap();
        flock(&lock, LockExclusive).unwrap();
        let mut counter = File::create(paused.path("counter")).unwrap();
        counter.write_all(b"stale").unwrap();
        paused.signal(Signal::STOP);
        let _successor = locked(&other, "lock");
        cluster.signal_server(Signal::STOP);
        drop(lock);
        paused.signal(Signal::CONT);
        // The kernel sends this request after the lock's `RELEASE`.
        rustix::fs::fstatfs(&counter).unwrap();
        cluster.signal_server(Signal::CONT);
        assert_errno(close(counter), Errno::IO);
        assert_eq!(cluster.text("counter"), "1");
    });
}

#[test]
#[cfg_attr(lacks = "fuse-as-root", ignore = "needs FUSE and root")]
fn pollers_in_containers_neither_upload_the_lock_file_nor_starve_its_holder() {
    isolated_as_root(|| {
        let cluster = Cluster::start();
        let options = MountOptions {
            pid_namespace: true,
            ..MountOptions::default()
        };
        let mounts = ["here", "other"].map(|name| cluster.mount_with(name, &options));
        mounts[0].shell("touch lock; echo 0 > n");
        let puts = FaultRule::new(FaultAction::Delay(Duration::ZERO)).on(S3Operation::PutObject);
        let puts = cluster.s3.faults().add(puts.key_prefix("lock"));
        let holder = locked(&mounts[0], "lock");
        let poller = File::create(mounts[0].path("lock")).unwrap();
        flock(&holder, Unlock).unwrap();
        assert_eq!(cluster.s3.faults().hits(puts), 0);
        drop((holder, poller));
        let script = "for i in 1 2; do
            until (flock -n 9 || exit 1; v=$(cat n); echo $((v + 1)) > n) 9> lock; do sleep 0.1; done
        done";
        thread::scope(|scope| {
            for mount in mounts.iter().chain(&mounts) {
                scope.spawn(move || mount.shell(script));
            }
        });
        assert_eq!(cluster.text("n"), "8\n");
        assert_eq!(cluster.s3.faults().hits(puts), 0);
    });
}
