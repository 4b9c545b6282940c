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
    dir.retain(disk);
    path
}

#[test]
fn m5_unpublished_files_of_an_exited_mount_are_reported_for_a_week() {
    let (base, now) = (tempfile::tempdir().unwrap(), SystemClock.now());
    let (first, _) = open(base.path(), "first", now);
    let file = retain(&first, "/data/a", b"precious");
    retain(&first, "/data/empty", b"");
    assert_eq!(
        open(base.path(), "second", now).1,
        [],
        "it is still running"
    );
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
    let (base, now) = (tempfile::tempdir().unwrap(), SystemClock.now());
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
    dir.reclaim_retained();
    assert_eq!(dir.space.available(), 70);
    fs::remove_file(path).unwrap();
    dir.reclaim_retained();
    assert_eq!(dir.space.available(), 100);
}
