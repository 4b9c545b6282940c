//! The prefetch policy, on an explicit clock.

use std::ops::Range;

use super::*;

const MOUNT: MountId = MountId::new(1);
const FILE_BYTES: u64 = 100;
const CACHE_FILES: u64 = 10_000_000;

struct Fixture {
    sets: DataSets,
    mount: MountId,
    now: Instant,
}

fn jpegs(dir: &str) -> DataSet {
    DataSet {
        mount: MOUNT,
        dir: dir.parse().unwrap(),
        extension: "jpg".to_owned(),
    }
}

impl Fixture {
    fn new() -> Self {
        Self {
            sets: DataSets::default(),
            mount: MOUNT,
            now: Instant::now(),
        }
    }

    /// Records a miss for each of `numbers`, which replaces the `#` in `pattern`.
    fn miss(&mut self, pattern: &str, numbers: Range<usize>) {
        for number in numbers {
            let path = FsPath::new(&pattern.replace('#', &number.to_string())).unwrap();
            self.sets
                .record_miss(self.mount, &path, None, FILE_BYTES, self.now);
        }
    }

    /// Measures `dir` as having `files` files, and returns whether its load starts.
    fn measure(&mut self, dir: &str, files: u64) -> bool {
        let set = jpegs(dir);
        let limit = self.sets.measurement_limit(&set).unwrap();
        let bytes = Some(files * FILE_BYTES).filter(|bytes| *bytes <= limit.bytes);
        self.sets.record_size(&set, bytes, CACHE_FILES * FILE_BYTES);
        self.sets.load_start(&set).is_some()
    }

    fn scheduled(&mut self) -> Vec<DataSet> {
        self.sets.schedule(self.now)
    }
}

#[test]
fn a_load_needs_32_files_with_one_extension() {
    let mut fixture = Fixture::new();
    fixture.miss("/set/#.jpg", 0..31);
    fixture.miss("/set/#.bin", 0..4);
    assert_eq!(fixture.scheduled(), []);
    fixture.miss("/set/#.jpg", 31..32);
    assert_eq!(fixture.scheduled(), [jpegs("/set")]);
    assert!(!fixture.measure("/set", 0));
    assert!(fixture.measure("/set", 100));
}

#[test]
fn a_large_data_set_starts_at_five_percent_after_a_few_measurements() {
    let mut fixture = Fixture::new();
    let mut measurements = 0;
    let last = (0..20_000).find(|number| {
        fixture.miss("/set/#.jpg", *number..number + 1);
        let is_due = !fixture.scheduled().is_empty();
        measurements += u32::from(is_due);
        is_due && fixture.measure("/set", 200_000)
    });
    assert_eq!(last, Some(9_999));
    assert!(measurements <= 10, "{measurements}");
}

#[test]
fn a_directory_is_a_data_set_only_with_misses_under_four_entries_within_a_minute() {
    let mut fixture = Fixture::new();
    fixture.miss("/table/0/#.jpg", 0..100);
    assert_eq!(fixture.scheduled(), [jpegs("/table/0")]);
    fixture.now += Duration::from_secs(61);
    fixture.miss("/table/#/0.jpg", 1..4);
    assert_eq!(fixture.scheduled(), []);
    fixture.miss("/table/#/0.jpg", 4..5);
    assert_eq!(fixture.scheduled(), [jpegs("/table")]);
}

#[test]
fn a_level_at_which_the_misses_had_few_names_is_loaded_only_for_those() {
    let mut fixture = Fixture::new();
    let selects = |fixture: &Fixture, path: &str| {
        let path = FsPath::new(path).unwrap();
        fixture.sets.selects(&jpegs("/table"), &path)
    };
    // A query engine reads the schema from the first file.
    fixture.miss("/table/day=0/country=#/0.jpg", 0..1);
    for (country, selected) in [(1, 1..2), (2, 1..3), (3, 1..4), (4, 0..10)] {
        fixture.miss(&format!("/table/day=#/country={country}/#.jpg"), 0..40);
        for other in 0..10 {
            let path = format!("/table/day=99/country={other}/99.jpg");
            assert_eq!(
                selects(&fixture, &path),
                selected.contains(&other),
                "{path}"
            );
        }
    }
    assert!(!selects(&fixture, "/table/day=0/country=1/old/0.jpg"));
    fixture.miss("/table/day=#/country=1/old/0.jpg", 0..2);
    assert!(selects(&fixture, "/table/day=9/country=1/old/0.jpg"));
}

#[test]
fn a_load_stops_within_ten_seconds_of_the_last_miss_and_resumes_after_the_next() {
    let mut fixture = Fixture::new();
    let set = jpegs("/set");
    fixture.miss("/set/#.jpg", 0..50);
    assert!(fixture.measure("/set", 1_000));
    fixture.now += Duration::from_secs(5);
    assert_eq!(fixture.scheduled(), [jpegs("/set")]);
    fixture.now += Duration::from_secs(1);
    assert_eq!(fixture.scheduled(), []);
    fixture.miss("/set/#.jpg", 700..701);
    assert_eq!(fixture.scheduled(), [jpegs("/set")]);
    assert_eq!(
        fixture.sets.load_start(&set).unwrap().name(),
        Some("700.jpg")
    );

    fixture.now += RETENTION;
    fixture.miss("/set/#.jpg", 900..920);
    assert_eq!(fixture.scheduled(), []);
}

#[test]
fn nested_loads_together_stay_within_16_times_the_bytes_read() {
    for order in [["/set", "/set/0"], ["/set/0", "/set"]] {
        let mut fixture = Fixture::new();
        fixture.miss("/set/0/#.jpg", 0..40);
        fixture.miss("/set/#/0.jpg", 1..11);
        let mut fetched = 50 * FILE_BYTES;
        for set in order.map(jpegs) {
            let credit = fixture.sets.credit(&set);
            fixture.sets.spend(&set, credit);
            fetched += credit;
        }
        assert_eq!(fetched, 16 * 50 * FILE_BYTES);
    }
}

#[test]
fn a_tree_is_loaded_as_a_whole_and_not_at_all_if_it_exceeds_the_cache() {
    let bytes = 500 * FILE_BYTES;
    for (spare_bytes, expected) in [(bytes, vec![jpegs("/set")]), (bytes / 10, vec![])] {
        let mut fixture = Fixture::new();
        fixture.miss("/set/0/#.jpg", 0..40);
        fixture.miss("/set/#/0.jpg", 1..4);
        fixture
            .sets
            .record_size(&jpegs("/set"), Some(bytes), spare_bytes);
        assert_eq!(fixture.scheduled(), expected);
    }
}

#[test]
fn a_failed_or_completed_load_runs_again_only_after_many_new_misses() {
    let mut fixture = Fixture::new();
    fixture.miss("/set/#.jpg", 0..100);
    assert!(fixture.measure("/set", 1_000));
    fixture.sets.record_failure(&jpegs("/set"));
    fixture.miss("/set/#.jpg", 100..125);
    assert_eq!(fixture.scheduled(), []);
    fixture.miss("/set/#.jpg", 125..126);
    assert_eq!(fixture.scheduled(), [jpegs("/set")]);
    fixture.sets.record_completion(&jpegs("/set"));
    fixture.miss("/set/#.jpg", 0..49);
    assert!(!fixture.measure("/set", 1_000));
}

#[test]
fn a_flood_of_misses_is_bounded_and_spares_its_own_root_and_other_mounts() {
    let mut fixture = Fixture::new();
    let other = MountId::new(2);
    fixture.mount = other;
    fixture.miss("/other/#.jpg", 0..32);
    fixture.mount = MOUNT;
    let count = MAX_RECORDS / 7;
    fixture.miss("/set/#/a/b/c/d/e/f/g/0.jpg", 0..count);
    assert!(fixture.sets.records.len() <= MAX_RECORDS);
    assert_eq!(
        fixture.sets.records[&jpegs("/set")].missed_files,
        count as u64
    );
    for extension in 0..20 {
        fixture.miss(&format!("/set/#.{extension}"), 0..32);
    }
    let huge = FsPath::new("/set/huge.jpg").unwrap();
    fixture
        .sets
        .record_miss(MOUNT, &huge, None, u64::MAX, fixture.now);
    assert!(fixture.measure("/set", 1_000));
    assert!(fixture.scheduled().iter().any(|set| set.mount == other));
}

#[test]
fn a_data_set_has_only_the_storage_classes_that_were_read_and_no_archive() {
    let mut fixture = Fixture::new();
    let classes = [None, Some("GLACIER_IR"), Some("GLACIER")];
    let included = |sets: &DataSets| classes.map(|class| sets.has_class(&jpegs("/set"), class));
    fixture.miss("/set/#.jpg", 0..32);
    assert_eq!(included(&fixture.sets), [true, false, false]);
    let path = FsPath::new("/set/old.jpg").unwrap();
    for class in classes {
        fixture
            .sets
            .record_miss(MOUNT, &path, class, 1, fixture.now);
    }
    assert_eq!(included(&fixture.sets), [true, true, false]);
}
