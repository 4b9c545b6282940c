//! A mount that cannot see its callers, as on Kubernetes, behaves like one on the host.
//!
//! The kernel reports the process id 0 for a caller outside the mount's PID namespace.

use std::fs::{self, File};
use std::io::{self, Write as _};
use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::sync::Barrier;
use std::thread;
use std::time::Duration;

use arustio_testkit::s3::{FaultAction, FaultRule, RuleId, S3Operation};
use arustio_testkit::size::test_size;
use rustix::fs::{Mode, OFlags, openat};

use crate::fixture::{
    Cluster, Mount, MountOptions, PID_NAMESPACE, append, eventually, open_log, read, write,
};
use crate::fs::close;
use crate::isolation::isolated_as_root;

#[test]
#[cfg_attr(lacks = "fuse-as-root", ignore = "needs FUSE and root")]
fn write_tests_pass_in_a_pid_namespace() {
    run_in_pid_namespace(test_size(
        "publishing::",
        "publishing:: failed_publishes:: interference:: links:: logs:: outages:: stale_reads::",
    ));
}

#[test]
#[cfg_attr(lacks = "fuse-as-root", ignore = "needs FUSE and root")]
fn lock_tests_pass_in_a_pid_namespace() {
    let quick = "locks:: --skip leader_failures --skip many_locks";
    run_in_pid_namespace(test_size(quick, "locks::"));
}

/// Runs the tests of this binary that `filters` select, with each mount in its own PID namespace.
fn run_in_pid_namespace(filters: &str) {
    let mut command = Command::new(std::env::current_exe().unwrap());
    command.args(filters.split(' ')).arg("--test-threads=2");
    let output = command.env(PID_NAMESPACE, "1").output().unwrap();
    let stdout = String::from_utf8_lossy(&output.stdout);
    let stderr = String::from_utf8_lossy(&output.stderr);
    for line in stdout.lines().chain(stderr.lines()) {
        eprintln!("| {line}");
    }
    assert!(
        output.status.success(),
        "to replay one of the failed tests above, run it with {PID_NAMESPACE}=1"
    );
    for module in filters.split(' ').filter(|filter| filter.ends_with("::")) {
        assert!(stdout.contains(module), "no test of {module} has run");
    }
}

fn mount_in_container(cluster: &Cluster, name: &str) -> Mount {
    let options = MountOptions {
        pid_namespace: true,
        ..MountOptions::default()
    };
    cluster.mount_with(name, &options)
}

#[test]
#[cfg_attr(lacks = "fuse-as-root", ignore = "needs FUSE and root")]
fn a_listing_is_not_a_part_of_another_callers_walk() {
    isolated_as_root(|| {
        let cluster = Cluster::start();
        for number in 10..40 {
            cluster.put(&format!("tree/{number}/old"), "");
        }
        let mount = mount_in_container(&cluster, "mount");
        let count = |dir: &str| fs::read_dir(mount.path(dir)).unwrap().count();
        assert_eq!(count("tree"), 30);
        for number in 10..39 {
            assert_eq!(count(&format!("tree/{number}")), 1);
        }
        cluster.put("tree/39/new", "");
        assert_eq!(mount.shell("ls tree/39").lines().count(), 2);
    });
}

/// Returns a rule whose hits are the uploads of `key`.
fn count_uploads(cluster: &Cluster, key: &str) -> RuleId {
    let rule = FaultRule::new(FaultAction::Delay(Duration::ZERO)).on(S3Operation::PutObject);
    cluster.s3.faults().add(rule.key_glob(key))
}

#[test]
#[cfg_attr(lacks = "fuse-as-root", ignore = "needs FUSE and root")]
fn redirection_keeps_the_stored_file_while_its_job_runs() {
    isolated_as_root(|| {
        let cluster = Cluster::start();
        cluster.put("result", "old");
        let mount = mount_in_container(&cluster, "mount");
        let uploads = count_uploads(&cluster, "result");
        let mut command = Command::new("bash");
        command.args(["-c", "(touch ../started; read go; echo new) > result"]);
        command.current_dir(&mount.dir).stdin(Stdio::piped());
        let mut job = command.spawn().unwrap();
        eventually(|| cluster.path("started").metadata());
        assert_eq!(cluster.text("result"), "old");
        // Waiting closes the job's input.
        assert!(job.wait().unwrap().success());
        assert_eq!(cluster.text("result"), "new\n");
        assert_eq!(cluster.s3.faults().hits(uploads), 1);

        // A job without output still empties the file.
        mount.shell("true > result");
        assert_eq!(read(mount.path("result")), "");
        cluster.wait_for_text("result", "");
    });
}

#[test]
#[cfg_attr(lacks = "fuse-as-root", ignore = "needs FUSE and root")]
fn subprocess_does_not_empty_a_file_that_its_parent_has_opened() {
    isolated_as_root(|| {
        let cluster = Cluster::start();
        cluster.put("result", "old");
        let mount = mount_in_container(&cluster, "mount");
        let uploads = count_uploads(&cluster, "result");
        let mut file = File::create(mount.path("result")).unwrap();
        // The child closes its copy of the descriptor at `exec`.
        mount.shell("true");
        assert_eq!(cluster.text("result"), "old");
        file.write_all(b"new").unwrap();
        close(file).unwrap();
        assert_eq!(cluster.text("result"), "new");
        assert_eq!(cluster.s3.faults().hits(uploads), 1);
    });
}

#[test]
#[cfg_attr(lacks = "fuse-as-root", ignore = "needs FUSE and root")]
fn pollers_neither_upload_the_lock_file_nor_starve_its_holder() {
    isolated_as_root(|| {
        let cluster = Cluster::start();
        cluster.put("count", "0\n");
        let mounts = ["here", "other"].map(|name| mount_in_container(&cluster, name));
        let uploads = count_uploads(&cluster, "lock");
        let increments: u32 = test_size(2, 10);
        let increment = "until (flock -n 9 && n=$(< count) && echo $((n + 1)) > count) 9> lock; do
                             ls -d . > /dev/null # Ends the loop if the watchdog has killed the mount.
                             sleep 0.05
                         done";
        let run_poller = |mount: &Mount| {
            for _ in 0..increments {
                mount.shell(increment);
                cluster.report_progress();
            }
        };
        thread::scope(|scope| {
            for mount in mounts.iter().chain(&mounts) {
                scope.spawn(|| run_poller(mount));
            }
        });
        assert_eq!(cluster.text("count"), format!("{}\n", 4 * increments));
        // Each poller may try to create the file.
        let uploads = cluster.s3.faults().hits(uploads);
        assert!(uploads <= 4, "{uploads} uploads of the lock file");
    });
}

#[test]
#[cfg_attr(lacks = "fuse-as-root", ignore = "needs FUSE and root")]
fn a_truncation_never_erases_another_hosts_later_write() {
    isolated_as_root(|| {
        let cluster = Cluster::start();
        cluster.put("file", "old");
        cluster.put("log", "old");
        let here = mount_in_container(&cluster, "here");
        let other = cluster.mount("other");
        // The second writer holds back the release, and with it the truncation.
        let writer = File::options().write(true).open(here.path("file")).unwrap();
        write(here.path("file"), "").unwrap();
        write(other.path("file"), "new").unwrap();
        close(writer).unwrap();
        here.assert_logged("its version is kept");
        eventually(|| File::open(here.path("file"))?.sync_all());
        assert_eq!(cluster.text("file"), "new");

        let writer = File::options().write(true).open(here.path("file")).unwrap();
        write(here.path("file"), "").unwrap();
        append(other.path("file"), "appended").unwrap();
        close(writer).unwrap();
        cluster.wait_for_text("file", "appended");

        let mut log = open_log(here.path("log")).unwrap();
        write(here.path("log"), "").unwrap();
        append(other.path("log"), "other ").unwrap();
        log.write_all(b"here").unwrap();
        close(log).unwrap();
        assert_eq!(cluster.text("log"), "other here");
    });
}

#[test]
#[cfg_attr(lacks = "fuse-as-root", ignore = "needs FUSE and root")]
fn concurrent_calls_by_path_spare_the_directory_that_was_rotated_away() {
    isolated_as_root(|| {
        let cluster = Cluster::start();
        let here = mount_in_container(&cluster, "here");
        let other = cluster.mount("other");
        let calls: [fn(PathBuf) -> io::Result<()>; 4] = [
            |dir| write(dir.join("f"), "new"),
            |dir| write(dir.join("g"), "new"),
            |dir| fs::remove_file(dir.join("f")),
            fs::remove_dir_all,
        ];
        for (index, call) in calls.into_iter().enumerate() {
            cluster.report_progress();
            let [tmp, done] = ["tmp", "done"].map(|name| format!("{name}{index}"));
            fs::create_dir(here.path(&tmp)).unwrap();
            write(here.path(&format!("{tmp}/f")), "old").unwrap();
            here.cache_directories(&tmp);
            fs::rename(other.path(&tmp), other.path(&done)).unwrap();
            fs::create_dir(other.path(&tmp)).unwrap();
            call_together(|| {
                if let Err(error) = call(here.path(&tmp)) {
                    assert_eq!(error.kind(), io::ErrorKind::NotFound, "{tmp}: {error}");
                }
            });
            let contents = other.shell(&format!("ls {done}; cat {done}/f"));
            assert_eq!(contents, "f\nold", "{done}");
        }
    });
}

#[test]
#[cfg_attr(lacks = "fuse-as-root", ignore = "needs FUSE and root")]
fn concurrent_calls_through_a_descriptor_follow_a_rotated_directory() {
    isolated_as_root(|| {
        let cluster = Cluster::start();
        let here = mount_in_container(&cluster, "here");
        here.shell("mkdir tmp; echo old > tmp/f");
        let dir = File::open(here.path("tmp")).unwrap();
        cluster.cli(&["fs", "mv", "--wait", "/data/tmp", "/data/done"]);
        cluster.cli(&["fs", "mkdir", "/data/tmp"]);
        call_together(|| {
            let file = openat(&dir, "f", OFlags::CLOEXEC, Mode::empty()).unwrap();
            assert_eq!(io::read_to_string(File::from(file)).unwrap(), "old\n");
        });
    });
}

/// Runs `call` on several threads at the same time.
fn call_together(call: impl Fn() + Sync) {
    const THREADS: usize = 4;
    let barrier = Barrier::new(THREADS);
    thread::scope(|scope| {
        for _ in 0..THREADS {
            scope.spawn(|| {
                barrier.wait();
                call();
            });
        }
    });
}
