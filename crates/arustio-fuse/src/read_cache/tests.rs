//! Tests of the read cache.

use arustio_types::Timestamp;

use super::*;
use crate::cache_dir::read_at;

fn cache(limit: u64) -> (tempfile::TempDir, Arc<ReadCache>) {
    let base = tempfile::tempdir().unwrap();
    let (dir, _) = CacheDir::open(base.path(), "mount", Some(limit), Timestamp::default()).unwrap();
    (base, Arc::new(ReadCache::new(Arc::new(dir), true)))
}

fn key(id: u64) -> FileKey {
    FileKey {
        mount: Some(MountId::new(1)),
        id: FileId::new(id),
    }
}

fn add(cache: &Arc<ReadCache>, id: u64, data: &'static str) -> io::Result<()> {
    let fill = cache.start_fill(key(id), data.len() as u64);
    fill.ok_or(Errno::FBIG)?.write(0, &[data.into()])
}

#[test]
fn a_file_is_cached_only_when_it_is_complete() {
    let (_base, cache) = cache(100);
    let id = key(2);
    let fill = cache.start_fill(id, 4).unwrap();
    fill.write(2, &["cd".into()]).unwrap();
    assert!(cache.open(id, 4).is_none());
    fill.write(0, &["a".into(), "b".into()]).unwrap();
    let cached = cache.open(id, 4).unwrap();
    assert_eq!(read_at(&cached.file, 0, 9).unwrap(), "abcd");
    assert!(cache.open(id, 5).is_none(), "a longer version");

    let abandoned = cache.start_fill(key(3), 4).unwrap();
    abandoned.write(0, &["ab".into()]).unwrap();
    drop(abandoned);
    assert_eq!(cache.dir.space.available(), 96);
}

#[test]
fn the_same_file_id_in_another_mount_is_a_cache_miss() {
    let (_base, cache) = cache(100);
    add(&cache, 2, "data").unwrap();
    let mount = Some(MountId::new(2));
    assert!(cache.open(FileKey { mount, ..key(2) }, 4).is_none());
    assert!(cache.open(key(2), 4).is_some());
}

#[test]
fn the_least_recently_used_closed_file_is_evicted() {
    let (_base, cache) = cache(12);
    let open = |id| cache.open(key(id), 4);
    (1..=3).for_each(|id| add(&cache, id, "data").unwrap());
    let _pinned = open(1).unwrap();
    open(3).unwrap();
    open(2).unwrap();
    add(&cache, 4, "data").unwrap();
    assert_eq!([1, 2, 3].map(|id| open(id).is_some()), [true, true, false]);
    assert!(add(&cache, 5, "ten bytes.").is_err(), "file 1 is open");
    assert!(add(&cache, 6, "above the size limit").is_err());
}

#[test]
fn a_file_is_not_taken_while_another_reader_has_it() {
    let (_base, cache) = cache(100);
    let id = key(2);
    add(&cache, 2, "ab").unwrap();
    let own = cache.open(id, 2).unwrap();
    let other = cache.open(id, 2).unwrap();
    assert!(cache.take(id, 2, Some(&own)).is_none());
    drop(other);
    assert!(cache.take(id, 2, None).is_none());
    assert!(cache.take(id, 2, Some(&own)).is_some());
    assert!(cache.open(id, 2).is_none());
}

/// A cached file that the kernel may have mapped must never become a staging file for writes.
/// Staging files are reused, so the mapping would show another user's data.
#[test]
fn a_backing_file_can_grow_but_is_never_taken() {
    let (_base, cache) = cache(100);
    let id = key(2);
    add(&cache, 2, "ab").unwrap();
    let mut reader = cache.open(id, 2).unwrap();
    cache.mark_as_backing_file(&reader);
    cache.extend(&mut reader, b"c").unwrap();
    drop(reader);
    assert!(cache.take(id, 3, None).is_none());
    assert_eq!(
        read_at(&cache.open(id, 3).unwrap().file, 0, 9).unwrap(),
        "abc"
    );
}

#[test]
fn a_file_that_another_process_deleted_is_a_cache_miss() {
    let (base, cache) = cache(100);
    add(&cache, 2, "data").unwrap();
    std::fs::remove_dir_all(base.path().join("mount")).unwrap();
    assert!(cache.open(key(2), 4).is_none());
    assert_eq!(cache.dir.space.available(), 100);
}

#[test]
fn a_file_that_another_process_modified_is_dropped() {
    let (_base, cache) = cache(100);
    let id = key(2);
    add(&cache, 2, "ab").unwrap();
    let path = cache
        .index
        .lock()
        .entries
        .peek(&id)
        .unwrap()
        .disk
        .path
        .clone();
    let other = OpenOptions::new().write(true).open(path).unwrap();
    write_at(&other, 0, b"x").unwrap();
    // The clock need not have advanced since the file was added.
    other.set_modified(SystemTime::UNIX_EPOCH).unwrap();
    assert!(cache.take(id, 2, None).is_none());
    assert!(cache.open(id, 2).is_none());
}
