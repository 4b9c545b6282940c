//! Listed files that are small enough to be symbolic links, or to be fetched by `open`.

use std::io::Read as _;
use std::time::Duration;

use arustio_testkit::s3::{FaultAction, FaultRule, S3Operation};
use arustio_testkit::size::test_size;

use crate::fixture::{BUCKET, Cluster, append, eventually, read};
use crate::fs::{self, truncate};
use crate::isolation::{isolated, on_both_kernels};

/// Returns the number of files per directory. Only a directory with more than 64 is sampled.
fn file_count() -> u64 {
    test_size(80, 200)
}

fn put_labels(cluster: &Cluster, dir: &str) {
    for number in 0..file_count() {
        cluster.put(&format!("{dir}/{number:03}.txt"), "label");
    }
}

fn put_link(cluster: &Cluster, key: &str, target: &'static str) {
    let metadata = [("mode".to_owned(), "41471".to_owned())].into();
    cluster
        .s3
        .backdoor()
        .put_with_metadata(BUCKET, key, target, metadata);
}

fn list_bucket(cluster: &Cluster) {
    cluster.cli(&["fs", "set-conf", "/data", "sync.interval=never"]);
    cluster.cli(&["fs", "sync", "-r", "/data"]);
    cluster.s3.stats().reset();
}

fn requests(cluster: &Cluster, operation: S3Operation) -> u64 {
    cluster.s3.stats().snapshot().requests(operation)
}

#[test]
#[cfg_attr(lacks = "fuse", ignore = "needs FUSE")]
fn a_long_listing_settles_each_small_file_with_a_get_that_caches_it() {
    isolated(|| {
        let cluster = Cluster::start();
        put_labels(&cluster, "set");
        let link = format!("set/{:03}-latest", file_count() - 10);
        put_link(&cluster, &link, "000.txt");
        list_bucket(&cluster);
        let mount = cluster.mount("mount");
        assert!(mount.shell("ls -l set").contains("-latest -> 000.txt"));
        assert_eq!(requests(&cluster, S3Operation::GetObject), file_count() + 1);
        read(mount.path("set/000.txt"));
        assert_eq!(requests(&cluster, S3Operation::GetObject), file_count() + 1);
    });
}

#[test]
#[cfg_attr(lacks = "fuse", ignore = "needs FUSE")]
fn a_listing_shows_a_link_that_is_shorter_than_its_neighbors() {
    isolated(|| {
        let cluster = Cluster::start();
        put_labels(&cluster, "set");
        put_link(&cluster, "set/070.txt", "..");
        list_bucket(&cluster);
        assert!(
            cluster
                .mount("mount")
                .shell("ls -l set")
                .contains("070.txt -> ..")
        );
    });
}

#[test]
#[cfg_attr(lacks = "fuse", ignore = "needs FUSE")]
fn a_link_that_looks_like_its_neighbors_is_followed() {
    isolated(|| {
        let cluster = Cluster::start();
        for dir in ["read", "append", "truncate", "stat", "mirror"] {
            put_labels(&cluster, dir);
            put_link(&cluster, &format!("{dir}/070.txt"), "000.txt");
        }
        list_bucket(&cluster);
        let mount = cluster.mount("mount");
        let scanned_link = |dir: &str| {
            mount.shell(&format!("ls -l {dir}"));
            mount.path(&format!("{dir}/070.txt"))
        };
        assert_eq!(read(scanned_link("read")), "label");
        append(scanned_link("append"), "!").unwrap();
        assert_eq!(cluster.text("append/000.txt"), "label!");
        truncate(&scanned_link("truncate"), 2).unwrap();
        cluster.wait_for_text("truncate/000.txt", "la");
        let link = scanned_link("stat");
        eventually(|| fs::read_link(&link));
        let from = format!("local:{}", mount.path("mirror").display());
        let to = format!("local:{}", cluster.path("copy").display());
        // The mirror syncs a side that it sees through FUSE.
        cluster.put("mirror/new", "new");
        cluster.cli(&["fs", "mirror", "--links", &from, &to]);
        assert_eq!(read(cluster.path("copy/new")), "new");
        assert!(cluster.path("copy/070.txt").is_symlink());
    });
}

#[test]
fn shuffled_cold_reads_cost_one_request_per_file() {
    on_both_kernels(|| {
        let cluster = Cluster::start();
        put_labels(&cluster, "flat");
        for number in 0..file_count() {
            cluster.put(&format!("samples/{number}/label"), "label");
        }
        put_link(&cluster, "samples/latest", "7");
        list_bucket(&cluster);
        cluster.cli(&["fs", "set-conf", "/data", "cache.prefetch=false"]);
        // A slow lookup also tests the store with a `HEAD`.
        let check = FaultRule::new(FaultAction::Delay(Duration::ZERO)).on(S3Operation::HeadObject);
        let checks = cluster.s3.faults().add(check.key_glob("*.arustio-check"));
        let mount = cluster.mount("mount");
        for number in (0..file_count()).map(|index| index * 37 % file_count()) {
            assert_eq!(read(mount.path(&format!("flat/{number:03}.txt"))), "label");
            assert_eq!(
                read(mount.path(&format!("samples/{number}/label"))),
                "label"
            );
        }
        assert_eq!(requests(&cluster, S3Operation::GetObject), 2 * file_count());
        // The first eight reads, and one sample.
        let heads = requests(&cluster, S3Operation::HeadObject);
        let heads = heads.saturating_sub(cluster.s3.faults().hits(checks));
        assert!(heads <= 8 + 16, "{heads}");
        assert_eq!(read(mount.path("samples/latest/label")), "label");
    });
}

#[test]
fn reading_whole_files_prefetches_the_rest_and_reading_headers_does_not() {
    on_both_kernels(|| {
        let cluster = Cluster::start();
        for number in 0..50 {
            cluster.put(&format!("headers/{number}"), vec![0_u8; 200 << 10]);
            cluster.put(&format!("whole/{number}"), vec![0_u8; 8 << 10]);
        }
        // With this file, loading the wrong directory gives another count.
        cluster.put("headers/last", "x");
        list_bucket(&cluster);
        let mount = cluster.mount("mount");
        for number in 0..44 {
            let mut file = fs::File::open(mount.path(&format!("headers/{number}"))).unwrap();
            file.read_exact(&mut [0; 100]).unwrap();
        }
        for number in 0..44 {
            fs::read(mount.path(&format!("whole/{number}"))).unwrap();
        }
        eventually(|| {
            let gets = requests(&cluster, S3Operation::GetObject);
            (gets == 44 + 50).then_some(()).ok_or(gets)
        });
    });
}
