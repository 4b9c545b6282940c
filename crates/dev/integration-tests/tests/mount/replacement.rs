//! Replacing the process of a running mount, and the control channel that coordinates it.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::os::linux::net::SocketAddrExt as _;
use std::os::unix::fs::{FileExt as _, MetadataExt as _};
use std::os::unix::net::{SocketAddr, UnixDatagram, UnixListener, UnixStream};
use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::Duration;

use arustio_testkit::s3::{FaultAction, FaultRule, S3Operation};
use arustio_testkit::test_cluster::{HANG_TIMEOUT, free_address};
use rustix::fs::{FlockOperation, OFlags, flock, openat};
use rustix::io::Errno;
use rustix::process::Signal;

use crate::access::as_user;
use crate::cli_env::CommandOutput;
use crate::failed_publishes::fail_to_write;
use crate::fixture::{
    Cluster, Mount, MountOptions, append, assert_errno, cli_binary, eventually, open_log, read,
    write,
};
use crate::fs::close;
use crate::isolation::{isolated, isolated_as_root, simulated};
use crate::syscalls::fill_after_close;

/// Returns a command that mounts `path` in the background at the mount point of `old`.
fn mount_command(cluster: &Cluster, old: &Mount, path: &str, flags: &[&str]) -> Command {
    let mut command = Command::new(cli_binary());
    command.args(["fuse", "mount"]).args(flags);
    command.env("XDG_CACHE_HOME", old.cache_dir.parent().unwrap());
    cluster.configure(command.arg(&old.dir).arg(path));
    command
}

fn run(mut command: Command) -> CommandOutput {
    CommandOutput::from_output(command.output().unwrap())
}

/// Returns the device number of the mount that now serves the mount point of `mount`.
fn device(mount: &Mount) -> String {
    let found = arustio_fuse::find_mount(&mount.dir).unwrap();
    found.unwrap().device
}

/// Runs `command`, and asserts that it fails with `text` and leaves `old` in place.
#[track_caller]
fn assert_refused(old: &Mount, command: Command, text: &str) {
    let before = device(old);
    let output = run(command);
    assert!(
        output.code != 0 && output.stderr.contains(text),
        "{output:?}"
    );
    assert_eq!(device(old), before);
    fs::metadata(&old.dir).unwrap();
}

#[test]
#[cfg_attr(lacks = "fuse-as-root", ignore = "needs FUSE and root")]
fn a_job_keeps_its_files_lock_and_log_through_three_replacements() {
    isolated_as_root(|| {
        let cluster = Cluster::start();
        cluster.put("samples", "0123");
        let mut mounts = vec![cluster.mount("mount")];
        write(mounts[0].path("lock"), "").unwrap();
        let lock = File::open(mounts[0].path("lock")).unwrap();
        flock(&lock, FlockOperation::LockExclusive).unwrap();
        let samples = File::open(mounts[0].path("samples")).unwrap();
        let mut log = open_log(mounts[0].path("log")).unwrap();
        for round in 1..=3 {
            writeln!(log, "step {round}").unwrap();
            let new = cluster.mount("mount");
            let mut byte = [0];
            samples.read_exact_at(&mut byte, round).unwrap();
            assert_eq!(byte, round.to_string().as_bytes());
            let contender = File::open(new.path("lock")).unwrap();
            assert_ne!(
                contender.metadata().unwrap().dev(),
                lock.metadata().unwrap().dev()
            );
            let contended = flock(&contender, FlockOperation::NonBlockingLockExclusive);
            assert_eq!(contended, Err(Errno::AGAIN));
            mounts.push(new);
        }
        close(log).unwrap();
        drop((lock, samples));
        for replaced in &mut mounts[..3] {
            assert!(replaced.wait_for_exit().success());
        }
        let last = &mut mounts[3];
        assert_eq!(last.shell("flock lock cat log"), "step 1\nstep 2\nstep 3\n");
        last.unmount(&cluster);
        assert_eq!(fs::read_dir(&last.dir).unwrap().count(), 0);
    });
}

#[test]
#[cfg_attr(lacks = "fuse-as-root", ignore = "needs FUSE and root")]
fn a_working_directory_resolves_relative_paths_but_has_no_absolute_path() {
    isolated_as_root(|| {
        let cluster = Cluster::start();
        cluster.put("run/f", "old");
        let mut old = cluster.mount("mount");
        std::env::set_current_dir(old.path("run")).unwrap();
        let new = cluster.mount("mount");
        write("g", read("f")).unwrap();
        assert_eq!(read(new.path("run/g")), "old");
        assert_errno(std::env::current_dir(), Errno::NOENT);
        assert_errno(fs::rename("g", new.path("run/h")), Errno::XDEV);

        std::env::set_current_dir(new.path("run")).unwrap();
        assert_eq!(std::env::current_dir().unwrap(), new.path("run"));
        assert!(old.wait_for_exit().success());
    });
}

#[test]
#[cfg_attr(lacks = "fuse-as-root", ignore = "needs FUSE and root")]
fn absolute_paths_never_fail_or_reach_the_local_directory() {
    isolated_as_root(|| {
        let cluster = Cluster::start();
        cluster.put("d/f", "sample");
        let mut mounts = vec![cluster.mount("mount")];
        let sample = mounts[0].path("d/f");
        let is_done = AtomicBool::new(false);
        let replaced = thread::scope(|scope| {
            scope.spawn(|| {
                while !is_done.load(Ordering::Relaxed) {
                    assert_eq!(read(&sample), "sample");
                }
            });
            let replaced = scope.spawn(|| mounts.extend([(); 2].map(|()| cluster.mount("mount"))));
            let replaced = replaced.join();
            is_done.store(true, Ordering::Relaxed);
            replaced
        });
        replaced.unwrap();
    });
}

#[test]
#[cfg_attr(lacks = "fuse-as-root", ignore = "needs FUSE and root")]
fn a_replacement_waits_for_a_checkpoint_and_publishes_delayed_appends() {
    isolated_as_root(|| {
        let cluster = Cluster::start();
        cluster.cli(&["fs", "set-conf", "/data", "append.delay=1m"]);
        let mut old = cluster.mount("mount");
        append(old.path("events"), "1").unwrap();
        append(old.path("events"), "2").unwrap();
        let mut checkpoint = File::create(old.path("model.tmp")).unwrap();
        checkpoint.write_all(b"wei").unwrap();
        let before = device(&old);
        let mut command = mount_command(&cluster, &old, "/data", &[]);
        let mut replacement = command.stdout(Stdio::null()).spawn().unwrap();
        old.assert_logged("a replacement waits");
        assert_eq!(device(&old), before);
        append(old.path("events"), "3").unwrap();
        assert_eq!(cluster.text("events"), "123");
        checkpoint.write_all(b"ghts").unwrap();
        close(checkpoint).unwrap();

        assert!(replacement.wait().unwrap().success());
        assert_ne!(device(&old), before);
        fs::rename(old.path("model.tmp"), old.path("model")).unwrap();
        assert_eq!(old.shell("cat model events"), "weights123");
        old.unmount(&cluster);
    });
}

#[test]
#[cfg_attr(lacks = "fuse-as-root", ignore = "needs FUSE and root")]
fn unpublished_files_are_named_and_block_a_replacement_unless_it_is_forced() {
    isolated_as_root(|| {
        let cluster = Cluster::start();
        let mut old = cluster.mount("mount");
        let replace = |flags| mount_command(&cluster, &old, "/data", flags);
        fail_to_write(&cluster, &old, "failed", "lost");
        assert_refused(&old, replace(&[]), "delete them: /data/failed");
        fs::remove_file(old.path("failed")).unwrap();

        let mut output = File::create(old.path("output")).unwrap();
        output.write_all(b"first").unwrap();
        // The short timeout also applies to the requests with which the new process starts.
        eventually(|| {
            let refused = run(replace(&["-o", "timeout=1s"]));
            assert_ne!(refused.code, 0);
            let is_named = refused.stderr.contains("retry later: /data/output");
            is_named.then_some(()).ok_or(refused)
        });
        run(replace(&["--force"])).ok();
        output.write_all(b" second").unwrap();
        close(output).unwrap();
        assert_eq!(cluster.text("output"), "first second");
        old.unmount(&cluster);
    });
}

#[test]
#[cfg_attr(lacks = "fuse-as-root", ignore = "needs FUSE and root")]
fn a_replacement_waits_for_renames_and_only_replaces_the_mount_that_it_has_checked() {
    isolated_as_root(|| {
        let cluster = Cluster::start();
        cluster.move_in_background();
        cluster.put("tmp", "result");
        let mut old = cluster.mount("mount");
        let slow_down = FaultRule::new(FaultAction::SlowDown).on(S3Operation::CopyObject);
        cluster.s3.faults().add(slow_down);
        old.shell("mv tmp out");
        let root = File::open(&old.dir).unwrap();
        let mut command = mount_command(&cluster, &old, "/data", &[]);
        let waiting = command.stderr(Stdio::piped()).spawn().unwrap();
        old.assert_logged("has paused new writers");

        run(mount_command(&cluster, &old, "/data", &["--force"])).ok();
        let forced = device(&old);
        cluster.s3.faults().clear();
        let refused = CommandOutput::from_output(waiting.wait_with_output().unwrap());
        assert!(refused.stderr.contains("has replaced"), "{refused:?}");
        assert_eq!(device(&old), forced);
        assert_eq!(cluster.text("out"), "result");
        drop(root);
        old.unmount(&cluster);
    });
}

#[test]
#[cfg_attr(lacks = "fuse-as-root", ignore = "needs FUSE and root")]
fn a_replaced_process_delays_no_append_and_its_open_files_prevent_an_unmount() {
    isolated_as_root(|| {
        let cluster = Cluster::start();
        cluster.cli(&["fs", "set-conf", "/data", "append.delay=1m"]);
        let old = cluster.mount("mount");
        let root = File::open(&old.dir).unwrap();
        let mut log = open_log(old.path("log")).unwrap();
        log.write_all(b"1").unwrap();
        let _between = cluster.mount("mount");
        let mut new = cluster.mount("mount");
        assert_eq!(read(new.path("log")), "1");
        log.write_all(b"2").unwrap();
        close(log).unwrap();
        assert_eq!(cluster.text("log"), "12");

        let flags = OFlags::WRONLY | OFlags::CREATE | OFlags::TRUNC | OFlags::CLOEXEC;
        let mut output = File::from(openat(&root, "output", flags, 0o644.into()).unwrap());
        let unmount = ["fuse", "unmount", new.dir.to_str().unwrap()];
        output.write_all(b"unsaved").unwrap();
        let refused = cluster.try_cli(&unmount);
        assert!(refused.stderr.contains("/data/output open"), "{refused:?}");
        let deny = FaultRule::new(FaultAction::Deny).on(S3Operation::PutObject);
        cluster.s3.faults().add(deny);
        output.sync_all().unwrap_err();
        for _ in 0..2 {
            assert_ne!(cluster.try_cli(&unmount).code, 0);
        }
        cluster.s3.faults().clear();
        close(output).unwrap();
        new.unmount(&cluster);
    });
}

#[test]
#[cfg_attr(lacks = "fuse-as-root", ignore = "needs FUSE and root")]
fn a_refused_replacement_leaves_the_report_of_a_lost_rename_to_the_application() {
    isolated_as_root(|| {
        let cluster = Cluster::start();
        cluster.move_in_background();
        cluster.put("tmp", "result");
        let old = cluster.mount("mount");
        let slow_down = FaultRule::new(FaultAction::SlowDown).on(S3Operation::CopyObject);
        cluster.s3.faults().add(slow_down);
        old.shell("mv tmp out");
        cluster.put("tmp", "external");
        cluster.s3.faults().clear();
        eventually(|| fs::metadata(old.path("out")).err().ok_or("not lost yet"));
        eventually(|| {
            let refused = run(mount_command(
                &cluster,
                &old,
                "/data",
                &["-o", "timeout=1s"],
            ));
            assert_ne!(refused.code, 0);
            let is_named = refused.stderr.contains("1 rename(s)");
            is_named.then_some(()).ok_or(refused)
        });
        File::open(&old.dir).unwrap().sync_all().unwrap_err();
    });
}

#[test]
#[cfg_attr(lacks = "fuse-as-root", ignore = "needs FUSE and root")]
fn files_that_are_started_during_a_replacement_are_visible_by_path_while_open() {
    isolated_as_root(|| {
        let cluster = Cluster::start();
        let mut old = cluster.mount("mount");
        // Each writer has a directory, because the kernel locks it during a create.
        old.shell("mkdir a b");
        let is_done = AtomicBool::new(false);
        let write_files = |dir: &str| {
            let paths = (0..).map(|number| old.path(&format!("{dir}/{number}")));
            for path in paths.take_while(|_| !is_done.load(Ordering::Relaxed)) {
                let mut file = File::create_new(&path).unwrap();
                file.write_all(b"data").unwrap();
                thread::sleep(Duration::from_millis(50));
                assert_eq!(fs::metadata(&path).unwrap().len(), 4);
                close(file).unwrap();
            }
        };
        let replace = || run(mount_command(&cluster, &old, "/data", &[]));
        let outputs = thread::scope(|scope| {
            for dir in ["a", "b"] {
                scope.spawn(move || write_files(dir));
            }
            let outputs = [replace(), replace()];
            is_done.store(true, Ordering::Relaxed);
            outputs
        });
        for output in outputs {
            output.ok();
        }
        old.unmount(&cluster);
    });
}

#[test]
#[cfg_attr(lacks = "fuse-as-root", ignore = "needs FUSE and root")]
fn a_replacement_that_cannot_start_leaves_the_old_mount_running() {
    isolated_as_root(|| {
        let cluster = Cluster::start();
        cluster.put("d/f", "");
        let old = cluster.mount("mount");
        for (path, option, text) in [
            ("/data/d", "rw", "/data is already mounted"),
            ("/data", "nonsense", "unknown option"),
            ("/data", "cache_dir=/dev/null/d", "/dev/null/d"),
            ("/data", "metrics_address=192.0.2.1:1", "a free port"),
        ] {
            let command = mount_command(&cluster, &old, path, &["-o", option]);
            assert_refused(&old, command, text);
        }

        let replace = mount_command(&cluster, &old, "/data", &[]);
        let mut unprivileged = Command::new("setpriv");
        unprivileged.args(["--bounding-set", "-sys_admin"]);
        unprivileged.arg(replace.get_program());
        unprivileged.args(replace.get_args());
        cluster.configure(unprivileged.env("XDG_CACHE_HOME", cluster.path("cache")));
        assert_refused(&old, unprivileged, "needs root and Linux 6.5");

        old.shell("mount -t tmpfs none d");
        assert_refused(&old, replace, "would also detach");
    });
}

#[test]
#[cfg_attr(lacks = "fuse-as-root", ignore = "needs FUSE and root")]
fn a_replaced_process_releases_its_port_and_does_not_unmount_its_successor() {
    isolated_as_root(|| {
        let cluster = Cluster::start();
        cluster.put("f", "");
        let address = free_address();
        let option = format!("metrics_address={address}");
        let options = MountOptions {
            options: &[&option],
            ..MountOptions::default()
        };
        let mut old = cluster.mount_with("mount", &options);
        let _open = File::open(old.path("f")).unwrap();
        let new = cluster.mount_with("mount", &options);
        eventually(|| {
            let mut stream = TcpStream::connect(&address)?;
            stream.write_all(b"GET /metrics HTTP/1.0\r\n\r\n")?;
            let text = std::io::read_to_string(stream)?;
            let is_new = text.contains("arustio_fuse_open_files 0");
            is_new.then_some(()).ok_or(std::io::Error::other(text))
        });

        old.signal(Signal::INT);
        old.assert_logged("stopping the detached mount");
        old.signal(Signal::INT);
        assert!(old.wait_for_exit().success());
        assert_eq!(new.shell("ls"), "f\n");
    });
}

#[test]
#[cfg_attr(lacks = "fuse-as-root", ignore = "needs FUSE and root")]
fn a_reload_reports_the_new_main_process_to_systemd() {
    isolated_as_root(|| {
        let cluster = Cluster::start();
        let mut old = cluster.mount("mount");
        let systemd = UnixDatagram::bind(cluster.path("notify")).unwrap();
        systemd.set_read_timeout(Some(HANG_TIMEOUT)).unwrap();
        let mut reload = mount_command(&cluster, &old, "/data", &["--systemd"]);
        reload.env("NOTIFY_SOCKET", cluster.path("notify"));
        reload.stdout(Stdio::null()).stderr(Stdio::null());
        assert!(reload.status().unwrap().success());

        let mut message = [0; 64];
        let length = systemd.recv(&mut message).unwrap();
        let message = std::str::from_utf8(&message[..length]).unwrap();
        let pid = message.strip_prefix("READY=1\nMAINPID=").unwrap();
        assert!(read(format!("/proc/{pid}/cmdline")).contains("--detached"));
        let by_hand = mount_command(&cluster, &old, "/data", &[]);
        assert_refused(&old, by_hand, "systemctl reload");
        old.unmount(&cluster);
    });
}

#[test]
#[cfg_attr(lacks = "fuse-as-root", ignore = "needs FUSE and root")]
fn another_user_can_neither_use_nor_imitate_the_control_channel() {
    isolated_as_root(|| {
        let cluster = Cluster::start();
        let mut mount = cluster.mount_with_option("allow_other");
        let prefix = format!("arustio-fuse/{}/", device(&mount));
        let sockets = read("/proc/net/unix");
        let names = sockets.lines().filter_map(|line| line.split_once(" @"));
        let names = names.filter(|(_, name)| name.starts_with(&prefix));
        // The process of an earlier mount with this device number may still be exiting.
        let responses = names.filter_map(|(_, name)| {
            let address = SocketAddr::from_abstract_name(name).unwrap();
            let mut stream = as_user(|| UnixStream::connect_addr(&address)).ok()?;
            let _may_be_closed = stream.write_all(b"\"Status\"\n");
            let mut response = String::new();
            let _may_be_reset = stream.read_to_string(&mut response);
            Some(response).filter(|it| !it.is_empty())
        });
        assert_eq!(
            BTreeSet::from_iter(responses),
            ["false\n".to_owned()].into()
        );

        // These never respond, and their names sort as the newest.
        let imitate = |suffix| {
            let address = SocketAddr::from_abstract_name(format!("{prefix}f{suffix}"))?;
            as_user(|| UnixListener::bind_addr(&address))
        };
        let _imitations: Vec<_> = (0..50).map(|suffix| imitate(suffix).unwrap()).collect();
        mount.unmount(&cluster);
    });
}

#[test]
#[cfg_attr(lacks = "fuse", ignore = "needs FUSE")]
fn a_mount_without_pending_changes_is_unmounted_while_the_server_is_down() {
    isolated(|| {
        let cluster = Cluster::start();
        let mount = cluster.mount_with_option("timeout=24h");
        mount.shell("echo 1 > f; mv f g; sync .; touch h");
        cluster.signal_server(Signal::KILL);
        cluster.cli(&["fuse", "unmount", mount.dir.to_str().unwrap()]);
        assert!(!arustio_fuse::is_mounted(&mount.dir).unwrap());
    });
}

#[test]
#[cfg_attr(lacks = "fuse", ignore = "needs FUSE")]
fn commands_skip_the_exiting_processes_of_earlier_mounts_with_the_same_device_number() {
    isolated(|| {
        let cluster = Cluster::start();
        let mut mount = cluster.mount("mount");
        // These claim to have started just after the host did, and never respond.
        let bind = |nanos: u64| {
            let name = format!("arustio-fuse/{}/{nanos:024x}", device(&mount));
            UnixListener::bind_addr(&SocketAddr::from_abstract_name(name).unwrap()).unwrap()
        };
        let earlier: Vec<_> = (0..50).map(bind).collect();
        cluster.cli(&["fuse", "status", mount.dir.to_str().unwrap()]);
        // Another test's mount may get this device number next.
        drop(earlier);
        mount.unmount(&cluster);
    });
}

#[test]
#[cfg_attr(lacks = "fuse-as-root", ignore = "needs FUSE and root")]
fn a_synced_or_mapped_file_blocks_a_replacement() {
    isolated_as_root(|| {
        let cluster = Cluster::start();
        let old = cluster.mount("mount");
        let assert_blocked_by = |name: &str| {
            // The short timeout also applies to the requests with which the new process starts.
            eventually(|| {
                let flags = ["-o", "timeout=1s"];
                let refused = run(mount_command(&cluster, &old, "/data", &flags));
                assert_ne!(refused.code, 0);
                let is_named = refused
                    .stderr
                    .contains(&format!("retry later: /data/{name}"));
                is_named.then_some(()).ok_or(refused)
            });
        };
        let mut file = File::create_new(old.path("f")).unwrap();
        file.write_all(b"0000").unwrap();
        file.sync_all().unwrap();
        assert_blocked_by("f");
        fill_after_close(file, b'1', || assert_blocked_by("f")).unwrap();
        cluster.wait_for_text("f", "1111");
    });
}

#[test]
fn a_replaced_process_does_not_recreate_a_name_whose_file_has_gone() {
    simulated(|| {
        let cluster = Cluster::start();
        let (old, new) = (cluster.mount("old"), cluster.mount("new"));
        let names = ["deleted", "renamed", "rotated", "kept"];
        let logs = names.map(|name| open_log(old.path(name)).unwrap());
        let monitor = &old.simulation().unwrap().monitor;
        monitor.set_replaced();
        cluster.runtime.block_on(monitor.publish_appends());
        new.shell("rm deleted; mv renamed out; mv rotated log.1; touch rotated; echo new >> kept");
        for (name, mut log) in names.into_iter().zip(logs) {
            log.write_all(b"old").unwrap();
            match name {
                "kept" => close(log).unwrap(),
                _ => assert_errno(close(log), Errno::STALE),
            }
        }
        assert_eq!(cluster.keys(""), ["kept", "log.1", "out", "rotated"]);
        assert_eq!(new.shell("cat rotated kept"), "new\nold");
    });
}

#[test]
#[cfg_attr(lacks = "fuse-as-root", ignore = "needs FUSE and root")]
fn a_restart_does_not_detach_a_mount_inside_the_dead_one() {
    isolated_as_root(|| {
        let cluster = Cluster::start();
        let mut old = cluster.mount("mount");
        old.shell("mkdir scratch; mount -t tmpfs none scratch");
        old.signal(Signal::KILL);
        old.wait_for_exit();
        let refused = run(mount_command(&cluster, &old, "/data", &[]));
        assert!(refused.stderr.contains("mount/scratch; run"), "{refused:?}");

        cluster.cli(&["fuse", "unmount", "--lazy", old.dir.to_str().unwrap()]);
        assert_eq!(cluster.mount("mount").shell("ls"), "scratch\n");
    });
}
