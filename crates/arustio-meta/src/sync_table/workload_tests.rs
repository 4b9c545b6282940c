//! Replays minutes of reads against the table with a simulated clock, and counts the requests that
//! its plans cost. The simulated client follows each plan on a bucket whose keys are numbered.

use arustio_types::FsPath;
use arustio_types::meta::bulk::BulkClasses;
use arustio_types::meta::setting::SyncInterval;
use arustio_types::meta::sync::{ListedRange, SyncLookup, SyncUnit};
use arustio_types::meta::{FileKind, FileStatus, FreshnessInfo, QueryResponse};
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};

use super::demand::PAGE_KEYS;
use super::tests::{MOUNT, at};
use super::*;

const MINUTE: Duration = Duration::from_secs(60);
const INDEX: LogIndex = LogIndex::new(1);

/// What a series of reads has cost.
#[derive(Debug, Default)]
struct Bill {
    reads: usize,
    heads: usize,
    lists: usize,
    /// The number of reads that waited for the store.
    waits: usize,
    oldest_served: Duration,
}

impl Bill {
    /// Returns the price relative to one `GET` per read.
    fn cost(&self) -> f64 {
        (self.heads as f64 + 12.5 * self.lists as f64) / self.reads as f64
    }
}

struct Job {
    table: SyncTable,
    files: usize,
    files_per_dir: usize,
    has_explicit_interval: bool,
    millis: u64,
    rng: StdRng,
    bill: Bill,
}

impl Job {
    /// Starts with a leader that has no records, as after an election.
    fn new(files: usize, files_per_dir: usize) -> Self {
        Self {
            table: SyncTable::new(SyncLimits::default(), 1),
            files,
            files_per_dir,
            has_explicit_interval: false,
            millis: 0,
            rng: StdRng::seed_from_u64(1),
            bill: Bill::default(),
        }
    }

    fn key(&self, file: usize) -> String {
        format!("/data/set/{:09}/{file:09}", file / self.files_per_dir)
    }

    /// Returns the number of files that sort before `key`.
    fn rank(&self, key: &str) -> usize {
        let mut range = 0..self.files;
        while !range.is_empty() {
            let middle = range.start.midpoint(range.end);
            if self.key(middle).as_str() < key {
                range.start = middle + 1;
            } else {
                range.end = middle;
            }
        }
        range.start
    }

    /// Reads `rate` random files per second, out of `distinct` evenly spaced ones.
    fn run(&mut self, seconds: u64, rate: u64, distinct: usize) -> Bill {
        let start = self.millis;
        for read in 1..=seconds * rate {
            self.millis = start + read * 1_000 / rate;
            let file = self.rng.random_range(0..distinct) * (self.files / distinct);
            self.read(file);
        }
        std::mem::take(&mut self.bill)
    }

    fn read(&mut self, file: usize) {
        let freshness = self.stat(file, self.millis);
        let max_age = freshness.max_age().unwrap();
        self.bill.reads += 1;
        if freshness.is_fresh() {
            self.bill.oldest_served = self.bill.oldest_served.max(freshness.age.unwrap());
            if freshness.refresh_ahead {
                self.sync(file, max_age / 2);
            }
        } else {
            self.bill.waits += 1;
            self.sync(file, max_age);
            assert!(self.stat(file, self.millis).is_fresh());
        }
    }

    fn dir_of(&self, file: usize) -> InodeId {
        InodeId::new((file / self.files_per_dir) as u64)
    }

    fn stat(&self, file: usize, queried_at: u64) -> FreshnessInfo {
        let mut status = FileStatus::new(
            FsPath::new(&self.key(file)).unwrap(),
            InodeId::new(0),
            FileKind::File,
        );
        status.mount = Some(MOUNT);
        status.freshness = Some(FreshnessInfo {
            interval: SyncInterval::DEFAULT,
            extended_interval: (!self.has_explicit_interval).then_some(Duration::ZERO),
            refresh_ahead: false,
            bulk: BulkClasses::default(),
            listing_age: None,
            age: None,
            dir: Some(self.dir_of(file)),
            names_ttl: Duration::ZERO,
            append_delay: Duration::ZERO,
            read_only: false,
        });
        let mut response = QueryResponse::Status(status);
        self.table.add_ages(
            &mut response,
            at(queried_at).elapsed,
            at(self.millis).elapsed,
        );
        match response {
            QueryResponse::Status(status) => status.freshness.unwrap(),
            other => panic!("{other:?}"),
        }
    }

    fn request(&self, file: usize, max_age: Duration) -> SyncRequest {
        let path = FsPath::new(&self.key(file)).unwrap();
        let mut request = SyncRequest::new(
            SyncTarget::entry(self.dir_of(file), path.name().unwrap()),
            Some(max_age),
        );
        request.lookup = Some(SyncLookup {
            path,
            kind: LookupKind::File,
            unloaded_since: None,
            unit: Some(SyncUnit::Range),
            walk_depth: None,
            is_recursive: false,
            elapsed: Duration::ZERO,
        });
        request
    }

    fn sync(&mut self, file: usize, max_age: Duration) {
        let now = at(self.millis);
        let mut request = self.request(file, max_age);
        let SyncLockResult::Acquired { ticket, plan, .. } =
            self.table.acquire(MOUNT, &request, INDEX, now)
        else {
            panic!("the lock was not granted");
        };
        let mut completion = SyncCompletion::default();
        if let SyncPlan::Range { range, key, .. } = plan {
            let first = self.list(range.clone());
            let second =
                (first.range.to <= key).then(|| self.list(PathRange { from: key, ..range }));
            request.progress.ranges = [first].into_iter().chain(second).collect();
            request.keep = Some(ticket);
            self.table.acquire(MOUNT, &request, INDEX, now);
        } else {
            self.bill.heads += 1;
            completion.complete = true;
        }
        self.table.finish(ticket, &completion, INDEX, now);
    }

    fn list(&mut self, mut range: PathRange) -> ListedRange {
        self.bill.lists += 1;
        let first = self.rank(&range.from);
        let keys = self.rank(&range.to) - first;
        if keys > PAGE_KEYS {
            range.to = self.key(first + PAGE_KEYS - 1) + "\0";
        }
        ListedRange {
            range,
            keys: keys.min(PAGE_KEYS),
            delay: Duration::ZERO,
        }
    }
}

#[test]
fn sustained_reads_do_not_wait_and_cost_a_tenth_of_having_no_cache_in_any_layout() {
    const FILES: usize = 100_000;
    for files_per_dir in [1, 5, 1_280, FILES] {
        let mut job = Job::new(FILES, files_per_dir);
        let first = job.run(20, 400, FILES);
        assert!(first.lists <= 160 && first.heads <= 24, "{first:?}");
        let later = job.run(100, 400, FILES);
        assert!(later.cost() <= 0.1 && later.waits <= 40, "{later:?}");
        assert!(later.oldest_served <= MINUTE, "{later:?}");
    }
}

#[test]
fn only_a_large_working_set_in_use_extends_the_default_interval() {
    const FILES: usize = 1_280_000;
    let mut job = Job::new(FILES, 1_280);
    let first = job.run(60, 400, FILES);
    assert!(first.lists <= 2_000 && first.heads <= 100, "{first:?}");
    let later = job.run(720, 400, FILES);
    assert!(
        later.cost() <= 0.1 && later.waits <= later.reads / 100,
        "{later:?}"
    );
    assert!(
        later.oldest_served > 10 * MINUTE && later.oldest_served < 13 * MINUTE,
        "{later:?}"
    );

    job.has_explicit_interval = true;
    assert_eq!(job.stat(7, job.millis).max_age(), Some(MINUTE));
    job.has_explicit_interval = false;
    job.millis += 121_000;
    job.read(7);
    assert_eq!((job.bill.heads, job.bill.lists), (1, 0));
}

#[test]
fn ten_files_in_a_huge_bucket_are_renewed_ahead_and_never_cause_a_listing() {
    for files_per_dir in [1, 1_000, 100_000_000] {
        let bill = Job::new(100_000_000, files_per_dir).run(300, 20, 10);
        assert_eq!((bill.lists, bill.waits), (0, 10));
        assert!(bill.heads <= 60 && bill.oldest_served <= MINUTE, "{bill:?}");
    }
}

#[test]
fn a_directory_does_not_renew_a_range_that_is_not_in_demand() {
    const FILES: usize = 1_280_000;
    let mut job = Job::new(FILES, 2);
    job.run(10, 10, FILES);
    job.read(7);
    let mut request = job.request(7, MINUTE);
    let lookup = request.lookup.as_mut().unwrap();
    lookup.path = lookup.path.parent().unwrap();
    lookup.kind = LookupKind::Directory;
    match job.table.acquire(MOUNT, &request, INDEX, at(75_000)) {
        SyncLockResult::Acquired { plan, .. } => assert_eq!(plan, SyncPlan::Target),
        other => panic!("{other:?}"),
    }
}

#[test]
fn scattered_reads_in_a_huge_bucket_stop_scanning_for_each_file() {
    const FILES: usize = 900_000_000;
    let mut job = Job::new(FILES, 1_000);
    job.run(10, 400, FILES);
    let later = job.run(10, 400, FILES);
    assert!(later.cost() < 3.5, "{later:?}");
}

#[test]
fn a_range_is_renewed_in_time_although_its_first_client_dies() {
    let mut job = Job::new(500, 10);
    job.run(50, 100, 500);
    job.millis += 500;
    let abandoned = job
        .table
        .acquire(MOUNT, &job.request(0, MINUTE / 2), INDEX, at(job.millis));
    assert!(matches!(
        abandoned,
        SyncLockResult::Acquired {
            plan: SyncPlan::Range { .. },
            ..
        }
    ));
    assert_eq!(job.run(4, 100, 500).lists, 0);
    let later = job.run(20, 100, 500);
    assert_eq!((later.lists, later.waits), (1, 0));
}

#[test]
fn a_sync_that_ends_during_a_query_does_not_make_its_response_fresh() {
    let mut job = Job::new(1, 1);
    job.millis = 10;
    job.read(0);
    assert!(job.stat(0, 10).is_fresh() && !job.stat(0, 9).is_fresh());
}
