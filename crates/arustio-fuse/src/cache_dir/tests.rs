//! Tests of the cache directory.

use arustio_types::{SystemClock, WallClock as _};

use super::*;

fn open(base: &Path, name: &str, now: Timestamp) -> (CacheDir, Vec<UnpublishedFile>) {
    CacheDir::open(base, name, Some(100), now).unwrap()
}

fn retain(dir: &CacheDir, target: &str, data: &[u8]) -> PathBuf {
    let (mut disk, file) = dir.create_staging(target).unwrap();
    write_at(&file, 0, data).unwrap();
    disk.space.set(data.len() as u64);
    let path = disk.path.clone();
    dir.retain(disk, target, false, None);
    path
}

#[test]
fn unpublished_files_of_an_exited_mount_are_reported_for_a_week() {
    let base = tempfile::tempdir().unwrap();
    let now = SystemClock.now();
    let (first, _) = open(base.path(), "first", now);
    let file = retain(&first, "/data/a", b"precious");
    retain(&first, "/data/empty", b"");
    assert_eq!(
        open(base.path(), "second", now).1,
        [],
        "it is still running"
    );
    let _inherited_by_a_child = first.journal.lock().lock.try_clone().unwrap();
    drop(first);
    let path = "/data/a".to_owned();
    assert_eq!(
        open(base.path(), "third", now).1,
        [UnpublishedFile { path, file }]
    );
    assert_eq!(open(base.path(), "fourth", now.plus(RETENTION * 2)).1, []);
    assert_eq!(fs::read_dir(base.path()).unwrap().count(), 0);
}

#[test]
fn the_journal_is_compacted_and_tolerates_a_truncated_line() {
    let base = tempfile::tempdir().unwrap();
    let now = SystemClock.now();
    let (dir, _) = open(base.path(), "first", now);
    retain(&dir, "/data/a", b"precious");
    for _ in 0..MAX_JOURNAL_LINES + 10 {
        let (disk, file) = dir.create_staging("/data/b").unwrap();
        dir.recycle(disk, &file);
    }
    assert!(fs::metadata(dir.path.join(JOURNAL)).unwrap().len() < 1_000);
    dir.journal.lock().file.write_all(b"9\t\"/\xc3").unwrap();
    drop(dir);
    assert_eq!(open(base.path(), "second", now).1[0].path, "/data/a");
}

#[test]
fn a_deleted_directory_is_created_again_with_its_open_files() {
    let base = tempfile::tempdir().unwrap();
    let (dir, _) = open(&base.path().join("x"), "mount", SystemClock.now());
    let (mut disk, file) = dir.create_staging("/data/a").unwrap();
    write_at(&file, 0, b"precious").unwrap();
    fs::remove_dir_all(base.path().join("x")).unwrap();
    dir.restore(&mut disk, &file, "/data/a").unwrap();
    assert_eq!(fs::read(&disk.path).unwrap(), b"precious");
    dir.create_cached().unwrap();
}

#[test]
fn a_retained_file_counts_against_the_limit_until_it_is_deleted() {
    let base = tempfile::tempdir().unwrap();
    let (dir, _) = open(base.path(), "mount", SystemClock.now());
    let path = retain(&dir, "/data/a", &[1; 30]);
    dir.reclaim_retained(Timestamp::default());
    assert_eq!(dir.space.available(), 70);
    fs::remove_file(path).unwrap();
    dir.reclaim_retained(Timestamp::default());
    assert_eq!(dir.space.available(), 100);
}

#[test]
fn only_the_original_lock_file_of_a_killed_mount_names_a_dead_client() {
    let base = tempfile::tempdir().unwrap();
    let now = SystemClock.now();
    let dead_clients = || open(base.path(), "next", now).0.dead_clients.clone();
    let holder = LeaseHolder::new(arustio_types::ClientId::new(7), Duration::from_secs(20));
    let (first, _) = open(base.path(), "first", now);
    first.record_client(holder).unwrap();
    retain(&first, "/data/a", b"keeps the directory");
    let lock = first.path.join(LOCK);
    let copy = base.path().join("copy");
    let line = fs::read(&lock).unwrap();
    fs::create_dir(&copy).unwrap();
    fs::copy(&lock, copy.join(LOCK)).unwrap();
    assert_eq!(dead_clients(), [], "it is still running");
    drop(first);
    assert_eq!(dead_clients(), [], "it was unmounted");
    fs::write(&lock, line).unwrap();
    assert_eq!(dead_clients(), [holder]);
}

#[test]
fn a_directory_of_format_1_is_recovered_and_a_newer_one_is_left_alone() {
    // This journal never changes.
    const SAMPLE: &str = "7\t\"/data/old\"\n7\t\"/data/a b\"\n";
    let now = SystemClock.now();
    let left_with = |header: &str| {
        let base = tempfile::tempdir().unwrap();
        let dir = base.path().join("exited");
        fs::create_dir(&dir).unwrap();
        let journal = [header, SAMPLE].concat();
        for (name, text) in [("lock", ""), ("names", &journal), ("7", "precious")] {
            fs::write(dir.join(name), text).unwrap();
        }
        base
    };
    for header in ["", "format 1\n"] {
        let base = left_with(header);
        let (dir, unpublished) = open(base.path(), "next", now);
        assert_eq!(unpublished[0].path, "/data/a b");
        assert_eq!(fs::read(dir.path.join("names")).unwrap(), b"format 1\n");
    }
    let base = left_with("format 6\n");
    assert_eq!(open(base.path(), "next", now.plus(RETENTION * 2)).1, []);
    assert!(base.path().join("exited/7").exists());
}

#[test]
fn an_oversized_attempt_is_discarded_before_the_whole_one_that_it_follows() {
    let base = tempfile::tempdir().unwrap();
    let (dir, _) = CacheDir::open(base.path(), "mount", Some(100), Timestamp::default()).unwrap();
    let sequel = Superseded::default();
    sequel.set(Sequel::Partial);
    let paths = [(false, Some(sequel)), (true, None)].map(|(is_cut_short, superseded)| {
        let (mut disk, _) = dir.create_staging("/data/checkpoint").unwrap();
        disk.space.set(40);
        let path = disk.path.clone();
        dir.retain(disk, "/data/checkpoint", is_cut_short, superseded);
        path
    });
    for remaining in [[true, false], [false, false]] {
        assert!(dir.discard_retained());
        assert_eq!(paths.each_ref().map(|it| it.exists()), remaining);
    }
    assert!(!dir.discard_retained());
}
