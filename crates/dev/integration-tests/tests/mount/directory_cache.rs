//! A mount serves lookups from cached directories, under a read lease or under `names.ttl`.

use std::fs::{self, File};
use std::io::Write as _;

use rustix::fs::{AtFlags, OFlags, unlinkat};
use rustix::io::Errno;
use rustix::process::Signal;
use tokio::time::Instant;

use crate::fixture::{Cluster, append, assert_errno, eventually, open, read};
use crate::fs::close;
use crate::isolation::isolated;

/// The size of a file that cannot be a symbolic link.
const FILE_BYTES: usize = 4_096;

/// Returns the number of queries that `work` causes, less an allowance for lease renewals and other
/// periodic ones.
fn count_queries(cluster: &Cluster, work: impl FnOnce()) -> u64 {
    let started = Instant::now();
    let before = cluster.requests("query");
    work();
    let queries = cluster.requests("query") - before;
    queries.saturating_sub(8 + started.elapsed().as_millis() as u64 / 50)
}

#[test]
#[cfg_attr(lacks = "fuse", ignore = "needs FUSE")]
fn warm_opens_missing_names_and_du_cost_no_query_per_file() {
    const FILES: u64 = 100;
    /// More than the first reply to `readdir`, which has the attributes of its entries.
    const LISTED_FILES: u64 = 1_000;
    isolated(|| {
        let cluster = Cluster::start();
        for (dir, files) in [("listed", LISTED_FILES), ("opened", FILES)] {
            for number in 0..files {
                cluster.put(&format!("{dir}/{number}"), "x".repeat(FILE_BYTES));
            }
        }
        cluster.cli(&["fs", "set-conf", "/data", "sync.interval=1h"]);
        cluster.cli(&["fs", "sync", "-r", "/data"]);
        let mount = cluster.mount("mount");
        eventually(|| {
            let queries = count_queries(&cluster, || {
                for number in 0..FILES {
                    File::open(mount.path(&format!("opened/{number}"))).unwrap();
                    assert!(!mount.path(&format!("opened/{number}.no")).exists());
                }
            });
            (queries == 0).then_some(()).ok_or(queries)
        });
        // Both directories were synced together, so this one is idle too.
        let queries = count_queries(&cluster, || {
            let lines = mount.shell("du -a listed").lines().count();
            assert_eq!(lines as u64, LISTED_FILES + 1);
        });
        assert!(queries < FILES / 5, "{queries}");
    });
}

#[test]
#[cfg_attr(lacks = "fuse", ignore = "needs FUSE")]
fn a_path_through_a_changing_directory_costs_no_query_and_follows_a_rename() {
    check_path_through_changing_directory("project/", "names.ttl=0s");
}

#[test]
#[cfg_attr(lacks = "fuse", ignore = "needs FUSE")]
fn under_names_ttl_a_path_through_a_changing_root_costs_no_query_and_follows_a_rename() {
    check_path_through_changing_directory("", "names.ttl=1h");
}

/// Opens a file below `prefix`, with `setting`, while another host adds directories there.
fn check_path_through_changing_directory(prefix: &str, setting: &str) {
    const OPENS: u64 = 100;
    isolated(|| {
        let cluster = Cluster::start();
        let content = "x".repeat(FILE_BYTES);
        let key = format!("{prefix}samples/train/f");
        cluster.put(&key, content.clone());
        cluster.cli(&["fs", "set-conf", "/data", "sync.interval=1h", setting]);
        cluster.cli(&["fs", "sync", "-r", "/data"]);
        let mount = cluster.mount("mount");
        let other = cluster.mount("other");
        let sample = mount.path(&key);
        let mut logs = (0..).map(|number| other.path(&format!("{prefix}log{number}")));
        eventually(|| {
            fs::create_dir(logs.next().unwrap()).unwrap();
            let queries = count_queries(&cluster, || {
                for _ in 0..OPENS {
                    File::open(&sample).unwrap();
                }
            });
            (queries == 0).then_some(()).ok_or(queries)
        });
        other.shell(&format!(
            "cd ./{prefix}; mv samples done; mkdir -p samples/train"
        ));
        assert_errno(fs::remove_file(sample), Errno::NOENT);
        assert!(read(mount.path(&format!("{prefix}done/train/f"))) == content);
    });
}

#[test]
#[cfg_attr(lacks = "fuse", ignore = "needs FUSE")]
fn without_a_quorum_names_ttl_serves_its_tree_but_no_sibling() {
    isolated(|| {
        let mut cluster = Cluster::start();
        let mut group = cluster.use_metadata_group();
        let content = "x".repeat(FILE_BYTES);
        for key in ["train/a", "train/b", "sibling"] {
            cluster.put(key, content.clone());
        }
        cluster.cli(&["fs", "sync", "-r", "/data"]);
        cluster.cli(&["fs", "set-conf", "/data/train", "names.ttl=1h"]);
        // The timeouts are longer than the client's wait before it uses the cache without a lease.
        let config = cluster.path("config/arustio/config.toml");
        fs::write(
            config,
            "connect_timeout = \"5s\"\nrequest_timeout = \"5s\"\n",
        )
        .unwrap();
        let mount = cluster.mount_with_option("timeout=5s");
        // On a slow machine, any call that sends a request can time out.
        let use_train = || {
            let text = eventually(|| fs::read_to_string(mount.path("train/a")));
            assert!(text == content);
            let entries = eventually(|| {
                let entries = fs::read_dir(mount.path("train"))?;
                entries.collect::<Result<Vec<_>, _>>()
            });
            assert_eq!(entries.len(), 2);
        };
        use_train();
        use_train();
        eventually(|| fs::read(mount.path("sibling")));

        for name in ["meta-1", "meta-2"] {
            let killed = group.signal(name, Signal::KILL);
            cluster.runtime.block_on(killed).unwrap();
        }
        cluster.report_progress();
        // The failing call outlasts the lease and the kernel's cache.
        let error = eventually(|| File::open(mount.path("sibling")).err().ok_or("served"));
        assert_ne!(Errno::from_io_error(&error), Some(Errno::NOENT));
        cluster.report_progress();
        assert!(eventually(|| fs::read_to_string(mount.path("train/a"))) == content);
        assert!(mount.path("train/b").is_file(), "it was only listed");
        // `mv` and `rsync` would destroy data if these two were outdated.
        let listed = fs::read_dir(mount.path("train")).and_then(|mut it| it.next().transpose());
        assert!(listed.is_err());
        cluster.report_progress();
        let error = File::open(mount.path("train/missing")).unwrap_err();
        assert_ne!(Errno::from_io_error(&error), Some(Errno::NOENT));
    });
}

#[test]
#[cfg_attr(lacks = "fuse", ignore = "needs FUSE")]
fn under_names_ttl_a_write_at_the_end_follows_the_appends_of_another_host() {
    isolated(|| {
        let cluster = Cluster::start();
        cluster.cli(&["fs", "set-conf", "/data", "names.ttl=1h"]);
        let here = cluster.mount("here");
        let other = cluster.mount("other");
        other.shell("printf one > log");
        assert_eq!(read(here.path("log")), "one");
        other.shell("printf two >> log");
        let mut file = open(here.path("log"), OFlags::RDWR).unwrap();
        std::io::Seek::seek(&mut file, std::io::SeekFrom::End(0)).unwrap();
        file.write_all(b"six").unwrap();
        close(file).unwrap();
        assert_eq!(cluster.text("log"), "onetwosix");
    });
}

#[test]
#[cfg_attr(lacks = "fuse", ignore = "needs FUSE")]
fn names_ttl_allows_outdated_reads_but_no_outdated_directories_or_writes() {
    isolated(|| {
        let cluster = Cluster::start();
        cluster.cli(&["fs", "set-conf", "/data", "names.ttl=1h"]);
        let here = cluster.mount("here");
        let other = cluster.mount("other");
        other.shell("mkdir d; printf old | tee d/{appended,deleted,edited,read}");
        here.shell("ls -l d; cat d/*; test ! -e d/added");
        other.shell("printf newer | tee d/{added,appended,edited,read}; rm d/deleted");
        assert_eq!(read(here.path("d/read")), "old");
        assert_eq!(read(here.path("d/added")), "newer");

        append(here.path("d/appended"), "!").unwrap();
        assert_eq!(cluster.text("d/appended"), "newer!");
        let mut edited = open(here.path("d/edited"), OFlags::WRONLY).unwrap();
        edited.write_all(b"N").unwrap();
        close(edited).unwrap();
        assert_eq!(cluster.text("d/edited"), "Newer");
        assert_eq!(here.shell("ls d"), "added\nappended\nedited\nread\n");

        other.shell("mv d archive");
        assert_errno(fs::metadata(here.path("d")), Errno::NOENT);
        here.shell("rm -rf d");
        other.shell("mkdir d");
        assert_errno(File::open(here.path("d/added")), Errno::NOENT);
        here.shell("rm -r d");
        cluster.wait_until_idle();
        for name in ["added", "read"] {
            assert_eq!(cluster.text(&format!("archive/{name}")), "newer");
        }
    });
}

#[test]
#[cfg_attr(lacks = "fuse", ignore = "needs FUSE")]
fn under_names_ttl_a_write_follows_the_current_target_of_a_link() {
    isolated(|| {
        let cluster = Cluster::start();
        cluster.cli(&["fs", "set-conf", "/data", "names.ttl=1h"]);
        let here = cluster.mount("here");
        let other = cluster.mount("other");
        other.shell("printf old | tee blue green; ln -s blue next");
        assert_eq!(read(here.path("next")), "old");
        other.shell("ln -sfn green next");
        here.shell("printf new > next");
        assert_eq!(cluster.text("blue"), "old");
        assert_eq!(cluster.text("green"), "new");
    });
}

#[test]
#[cfg_attr(lacks = "fuse", ignore = "needs FUSE")]
fn under_names_ttl_an_outdated_read_does_not_destroy_a_newer_version() {
    isolated(|| {
        let cluster = Cluster::start();
        cluster.cli(&["fs", "set-conf", "/data", "names.ttl=1h"]);
        let here = cluster.mount("here");
        let other = cluster.mount("other");
        other.shell("printf one | tee appended edited own replaced");
        here.shell("cat appended edited own replaced");
        other.shell("printf two | tee -a appended edited; printf two > replaced");
        for name in ["appended", "replaced"] {
            assert_eq!(read(here.path(name)), "one");
            assert_errno(fs::remove_file(here.path(name)), Errno::STALE);
        }
        here.shell("! sed -i s/one/six/ edited");
        let kept = ["appended", "edited", "replaced"].map(|key| cluster.text(key));
        assert_eq!(kept, ["onetwo", "onetwo", "two"]);

        assert_eq!(read(here.path("appended")), "onetwo");
        here.shell("rm appended; printf two >> own; rm own");
    });
}

#[test]
#[cfg_attr(lacks = "fuse", ignore = "needs FUSE")]
fn a_directory_that_was_opened_during_an_outage_is_not_followed_to_its_new_name() {
    isolated(|| {
        let cluster = Cluster::start();
        cluster.cli(&["fs", "set-conf", "/data", "names.ttl=1h"]);
        let here = cluster.mount("here");
        let other = cluster.mount("other");
        other.shell("mkdir tmp; printf saved > tmp/shard");
        assert_eq!(read(here.path("tmp/shard")), "saved");
        other.shell("mv tmp step-1; sync .");

        cluster.signal_server(Signal::STOP);
        let opened = open(here.path("tmp"), OFlags::PATH);
        cluster.signal_server(Signal::CONT);
        let directory = opened.unwrap();
        let remove = || unlinkat(&directory, "shard", AtFlags::empty());
        assert_eq!(remove(), Err(Errno::STALE));
        assert_eq!(read(here.path("step-1/shard")), "saved");
        assert_eq!(remove(), Err(Errno::STALE));
    });
}
