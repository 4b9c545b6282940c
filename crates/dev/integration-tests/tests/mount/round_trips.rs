//! The number of requests that small files and small reads cost.

use std::collections::BTreeMap;
use std::os::fd::AsFd as _;
use std::os::unix::fs::MetadataExt as _;
use std::time::Duration;
use std::{fs, thread};

use arustio_testkit::s3::{FaultAction, FaultRule, S3Operation};
use rustix::process::Signal;
use tokio::time::Instant;

use crate::fixture::{Cluster, MIB, Mount, eventually, random_bytes, read, write};
use crate::isolation::isolated;
use crate::syscalls::with_mapping;

const FILES: u64 = 60;
/// The size of a file that cannot be a symbolic link.
const FILE_BYTES: usize = 4_096;

/// Mounts a bucket of `count` files whose metadata needs no store request.
fn mount_files(cluster: &Cluster, count: u64) -> Mount {
    for number in 0..count {
        cluster.put(&format!("{number:04}"), "x".repeat(FILE_BYTES));
    }
    cluster.cli(&["fs", "set-conf", "/data", "sync.interval=never"]);
    cluster.cli(&["fs", "sync", "-r", "/data"]);
    cluster.mount("mount")
}

/// Returns the number of queries that `work` causes, less an allowance for periodic ones.
fn count_queries(cluster: &Cluster, work: impl FnOnce()) -> u64 {
    let started = Instant::now();
    let before = cluster.requests("query");
    work();
    let queries = cluster.requests("query") - before;
    queries.saturating_sub(8 + 4 * started.elapsed().as_secs())
}

#[test]
#[cfg_attr(lacks = "fuse", ignore = "needs FUSE")]
fn reading_a_small_file_costs_one_query_and_one_get() {
    isolated(|| {
        let cluster = Cluster::start();
        let mount = mount_files(&cluster, 2 * FILES);
        cluster.cli(&["fs", "set-conf", "/data", "cache.prefetch=false"]);
        cluster.s3.stats().reset();
        let queries = count_queries(&cluster, || {
            for number in 0..FILES {
                assert_eq!(read(mount.path(&format!("{number:04}"))).len(), FILE_BYTES);
            }
        });
        assert!(queries <= FILES, "{queries}");
        let requests = cluster.s3.stats().snapshot();
        assert_eq!(requests.requests(S3Operation::GetObject), FILES);
    });
}

#[test]
#[cfg_attr(lacks = "fuse", ignore = "needs FUSE")]
fn a_job_that_reads_whole_files_of_a_few_megabytes_sends_one_get_for_each() {
    isolated(|| {
        let cluster = Cluster::start();
        let content = random_bytes(0, 2 * MIB + 7);
        for name in ["a", "b", "c", "d"] {
            cluster.put(name, content.clone());
        }
        let mount = cluster.mount("mount");
        let gets = ["a", "b", "c", "d"].map(|name| {
            cluster.s3.stats().reset();
            assert!(fs::read(mount.path(name)).unwrap() == content);
            let requests = cluster.s3.stats().snapshot();
            requests.requests(S3Operation::GetObject)
        });
        assert_eq!(gets[2..], [1, 1]);
    });
}

#[test]
#[cfg_attr(lacks = "fuse", ignore = "needs FUSE")]
fn removing_a_directory_does_not_cost_a_listing_per_file() {
    const COUNT: u64 = 100;
    isolated(|| {
        let cluster = Cluster::start();
        for number in 0..COUNT {
            cluster.put(&format!("dir/{number}"), "x");
        }
        let mount = cluster.mount("mount");
        cluster.s3.stats().reset();
        fs::remove_dir_all(mount.path("dir")).unwrap();
        let requests = cluster.s3.stats().snapshot();
        assert!(requests.requests(S3Operation::DeleteObject) >= COUNT);
        let listings = requests.requests(S3Operation::ListObjectsV2);
        assert!(listings < COUNT / 5, "{listings}");
    });
}

#[test]
#[cfg_attr(lacks = "fuse", ignore = "needs FUSE")]
fn reading_a_file_of_a_few_megabytes_costs_about_two_gets() {
    const COUNT: u64 = 10;
    isolated(|| {
        let cluster = Cluster::start();
        let content = "x".repeat(2_800_000);
        for number in 0..COUNT {
            cluster.put(&number.to_string(), content.clone());
        }
        let mount = cluster.mount("mount");
        cluster.s3.stats().reset();
        for number in 0..COUNT {
            assert!(read(mount.path(&number.to_string())) == content);
        }
        let requests = cluster.s3.stats().snapshot();
        let gets = requests.requests(S3Operation::GetObject);
        assert!(gets < 3 * COUNT, "{gets}");
    });
}

#[test]
#[cfg_attr(lacks = "fuse", ignore = "needs FUSE")]
fn consecutive_creates_cost_one_query_each_and_leave_exact_directory_times() {
    isolated(|| {
        let cluster = Cluster::start();
        let mount = mount_files(&cluster, 1);
        let queries = count_queries(&cluster, || {
            for number in 0..FILES {
                // A second commit in the same millisecond would cost a query.
                thread::sleep(Duration::from_millis(2));
                write(mount.path(&format!("new-{number}")), "data").unwrap();
            }
        });
        assert!(queries <= FILES, "{queries}");
        let times = |mount: &Mount| {
            let directory = fs::metadata(&mount.dir).unwrap();
            let changed = (directory.ctime(), directory.ctime_nsec());
            (directory.modified().unwrap(), changed)
        };
        assert_eq!(times(&mount), times(&cluster.mount("other")));

        // The namespace advances an mtime in the future, instead of setting it to the commit's time.
        mount.shell("touch -d tomorrow .; echo data > last");
        assert_eq!(times(&mount), times(&cluster.mount("third")));
    });
}

#[test]
#[cfg_attr(lacks = "fuse", ignore = "needs FUSE")]
fn overlapping_creates_cost_one_query_each() {
    isolated(|| {
        let cluster = Cluster::start();
        let mount = mount_files(&cluster, 1);
        let modified = |mount: &Mount| fs::metadata(&mount.dir).unwrap().modified().unwrap();
        write(mount.path("first"), "data").unwrap();
        let initial = modified(&mount);
        assert_eq!(initial, modified(&cluster.mount("other")));

        let faults = cluster.s3.faults();
        let hang = FaultRule::new(FaultAction::Hang).on(S3Operation::PutObject);
        let hang = faults.add(hang.key_prefix("slow"));
        let slow = mount.path("slow");
        let writer = thread::spawn(move || write(slow, "data"));
        eventually(|| (faults.hits(hang) > 0).then_some(()).ok_or("no upload"));
        let queries = count_queries(&cluster, || {
            for number in 0..FILES {
                write(mount.path(&format!("new-{number}")), "data").unwrap();
            }
        });
        assert!(queries <= FILES, "{queries}");
        assert!(modified(&mount) > initial);
        mount.signal(Signal::KILL);
        writer.join().unwrap().unwrap_err();
    });
}

#[test]
#[cfg_attr(lacks = "fuse", ignore = "needs FUSE")]
fn a_listing_costs_a_query_per_page_and_does_not_undo_changes_to_prepared_entries() {
    isolated(|| {
        let cluster = Cluster::start();
        let mount = mount_files(&cluster, 1_200);
        let mut listing = fs::read_dir(&mount.dir).unwrap();
        listing.next().unwrap().unwrap().metadata().unwrap();
        // These entries are not in the first reply.
        fs::remove_file(mount.path("0900")).unwrap();
        fs::rename(mount.path("0901"), mount.path("0902")).unwrap();
        write(mount.path("0903"), "new").unwrap();
        let sizes: BTreeMap<_, _> = listing
            .map(Result::unwrap)
            .map(|entry| (entry.path(), entry.metadata().unwrap().len()))
            .collect();
        assert_eq!(sizes.len(), 1_197);
        assert_eq!(sizes[&mount.path("0903")], 3);
        assert_eq!(read(mount.path("0902")).len(), FILE_BYTES);

        let list = || assert_eq!(fs::read_dir(&mount.dir).unwrap().count(), 1_198);
        let queries = count_queries(&cluster, list);
        assert!(queries <= 3, "{queries}");
    });
}

/// This is how Hugging Face `datasets` opens an Arrow stream.
#[test]
#[cfg_attr(lacks = "fuse", ignore = "needs FUSE")]
fn skipping_through_the_record_headers_of_a_mapping_fetches_the_next_records() {
    isolated(|| {
        const RECORD_BYTES: usize = 2_000_000;
        let cluster = Cluster::start();
        cluster.put("stream", vec![1_u8; 24 * MIB]);
        let mount = cluster.mount("mount");
        let file = fs::File::open(mount.path("stream")).unwrap();
        let read_headers = |bytes: &mut [u8]| {
            for record in 0..6 {
                assert_eq!(bytes[record * RECORD_BYTES], 1);
            }
            eventually(|| {
                let stats = cluster.s3.stats().snapshot();
                let fetched = stats.of(S3Operation::GetObject).bytes_out as usize;
                (fetched >= 8 * RECORD_BYTES).then_some(()).ok_or(fetched)
            });
        };
        with_mapping(file.as_fd(), false, read_headers).unwrap();
    });
}
