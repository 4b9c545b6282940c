//! Runs the conformance suite on the local directory store, and tests behavior specific to it.

mod existing_data;

use std::os::unix::fs::{FileExt as _, PermissionsExt as _, symlink};
use std::os::unix::process::CommandExt as _;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use arustio_types::{
    Classify, ErrorKind, ManualClock, ObjectVersion, SystemClock, Timestamp, UfsKey, WriteId,
};
use bytes::Bytes;
use futures::{StreamExt, TryStreamExt};

use super::permissions;
use super::store::LocalUfs;
use crate::error::Result;
use crate::testing::UfsExt;
use crate::testing::conformance::{self, StoreUnderTest};
use crate::ufs::{
    ObjectEntry, UfsCopyOptions, UfsDeleteOptions, UfsListOptions, UfsReadOptions,
    UfsRenameOptions, UfsWriteOptions, UnderFileSystem as _, WriteMode, Written,
};
use crate::upload::{AbortOptions, CompleteOptions, UfsUploadOptions};

const DEADLINE: Duration = Duration::from_secs(60);

fn temp_store() -> (tempfile::TempDir, LocalUfs) {
    let dir = tempfile::tempdir().unwrap();
    let ufs = LocalUfs::open(dir.path().to_owned(), Arc::new(SystemClock)).unwrap();
    (dir, ufs)
}

fn options(mode: WriteMode) -> UfsWriteOptions {
    UfsWriteOptions::new(mode, WriteId::new(5), DEADLINE)
}

async fn put(ufs: &LocalUfs, key: &str) -> ObjectVersion {
    let written = ufs
        .write(
            &UfsKey::new(key),
            "bytes".into(),
            options(WriteMode::Replace),
        )
        .await;
    written.unwrap().version
}

#[tokio::test]
async fn a_replaced_file_keeps_its_mode() {
    let (dir, ufs) = temp_store();
    let path = dir.path().join("script");
    put(&ufs, "script").await;
    std::fs::set_permissions(&path, std::fs::Permissions::from_mode(0o700)).unwrap();
    put(&ufs, "script").await;
    assert_eq!(path.metadata().unwrap().permissions().mode() & 0o777, 0o700);
}

#[tokio::test]
async fn a_listing_at_the_maximum_depth_holds_few_descriptors() {
    // The deepest key has 4,095 bytes.
    const DEPTH: usize = 2_047;
    let (dir, ufs) = temp_store();
    let mut expected: Vec<_> = (1..=DEPTH).map(|depth| "a/".repeat(depth)).collect();
    // The listing returns to these levels after it has been at the bottom.
    expected.extend([DEPTH, 1_000, 1, 0].map(|depth| "a/".repeat(depth) + "f"));
    let files = &expected[DEPTH..];
    for key in files {
        put(&ufs, key).await;
    }
    let open_directories = || {
        let fds = std::fs::read_dir("/proc/self/fd").unwrap();
        let paths = fds.filter_map(|fd| std::fs::read_link(fd.ok()?.path()).ok());
        paths.filter(|path| path.starts_with(dir.path())).count()
    };
    let mut pages = ufs.list(UfsListOptions::default());
    let mut keys = Vec::new();
    while let Some(page) = pages.try_next().await.unwrap() {
        assert!(open_directories() < 64, "{}", open_directories());
        keys.extend(page.entries.iter().map(|entry| entry.key.to_string()));
    }
    assert!(keys == expected, "{} keys", keys.len());
    // `remove_dir_all` needs one descriptor per level.
    let mut rm = std::process::Command::new("rm");
    assert!(rm.arg("-r").arg(dir.path()).status().unwrap().success());
}

#[tokio::test]
async fn local_store_passes_conformance() {
    let (_dir, ufs) = temp_store();
    conformance::all(&StoreUnderTest::new(Arc::new(ufs.clone()), "")).await;
    let remaining: Vec<_> = ufs
        .list_uploads(&UfsKey::default())
        .try_collect()
        .await
        .unwrap();
    assert!(remaining.is_empty(), "{remaining:?}");
}

#[tokio::test]
async fn local_store_without_xattrs_passes_conformance() {
    let (_dir, ufs) = temp_store();
    let ufs = ufs.without_xattrs();
    assert!(!ufs.capabilities().write_id);
    conformance::all(&StoreUnderTest::new(Arc::new(ufs), "")).await;
}

#[tokio::test]
async fn external_files_are_objects_and_symlinks_are_not_followed() {
    let (dir, ufs) = temp_store();
    std::fs::create_dir_all(dir.path().join("a/b")).unwrap();
    std::fs::write(dir.path().join("a/b/c.txt"), "theirs").unwrap();
    std::fs::write(dir.path().join("a.txt"), "theirs").unwrap();
    symlink("/etc", dir.path().join("out")).unwrap();
    symlink("a.txt", dir.path().join("in")).unwrap();
    let pages: Vec<_> = ufs
        .list(UfsListOptions::all(""))
        .try_collect()
        .await
        .unwrap();
    let keys: Vec<_> = pages[0]
        .entries
        .iter()
        .map(|entry| entry.key.as_str())
        .collect();
    assert_eq!(keys, ["a.txt", "a/", "a/b/", "a/b/c.txt", "in", "out"]);
    let link = &pages[0].entries[4];
    assert_eq!(link.target.as_deref(), Some("a.txt"));
    assert_eq!(
        ufs.head(&link.key).await.unwrap().unwrap().version,
        link.version
    );
    let read = ufs.read_bytes(&link.key, UfsReadOptions::default()).await;
    assert_eq!(read.unwrap(), "a.txt");
    put(&ufs, "in").await;
    assert_eq!(std::fs::read(dir.path().join("a.txt")).unwrap(), b"theirs");
    for key in ["out/passwd", "out/", "../x", "a//b", ".arustio-tmp/lock"] {
        assert!(
            ufs.head(&UfsKey::new(key)).await.unwrap().is_none(),
            "{key}"
        );
    }
    let key = UfsKey::new("out/x");
    let write = ufs.write(&key, "x".into(), options(WriteMode::CreateOnly));
    assert_eq!(write.await.unwrap_err().kind(), ErrorKind::InvalidArgument);
}

#[tokio::test]
async fn a_new_file_is_marked_as_recently_modified() {
    let (dir, ufs) = temp_store();
    put(&ufs, "k").await;
    let key = UfsKey::new("k");
    assert!(ufs.head(&key).await.unwrap().unwrap().recently_modified);
    let future_clock = ManualClock::new(Timestamp::from_millis(i64::MAX / 2));
    let ufs = LocalUfs::open(dir.path().to_owned(), Arc::new(future_clock)).unwrap();
    assert!(!ufs.head(&key).await.unwrap().unwrap().recently_modified);
}

#[tokio::test]
async fn modifying_a_file_in_place_makes_a_running_read_stale() {
    let (dir, ufs) = temp_store();
    let path = dir.path().join("k");
    std::fs::write(&path, vec![b'a'; 3 << 20]).unwrap();
    let read = ufs
        .read(&UfsKey::new("k"), UfsReadOptions::default())
        .await
        .unwrap();
    let mut body = read.body;
    let first = body.next().await.unwrap().unwrap();
    assert!(first.iter().all(|byte| *byte == b'a'));
    std::fs::write(&path, vec![b'b'; 4 << 20]).unwrap();
    let error = body.next().await.unwrap().unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Stale);
}

#[tokio::test]
async fn a_crashed_writers_upload_is_listed_by_key_and_aborted() {
    let (dir, ufs) = temp_store();
    let begin = UfsUploadOptions::new(WriteId::new(0xdead), DEADLINE);
    let upload = ufs.begin_upload(&UfsKey::new("d/k"), begin).await.unwrap();
    upload.put_part(1, "half".into(), DEADLINE).await.unwrap();
    std::mem::forget(upload);
    let reopened = LocalUfs::open(dir.path().to_owned(), Arc::new(SystemClock)).unwrap();
    let key = UfsKey::new("d/k");
    let found: Vec<_> = reopened.list_uploads(&key).try_collect().await.unwrap();
    assert_eq!(found.len(), 1);
    assert_eq!(found[0].write_id, Some(WriteId::new(0xdead)));
    let options = AbortOptions { deadline: DEADLINE };
    reopened
        .abort_upload(&key, &found[0].id, options)
        .await
        .unwrap();
    let remaining: Vec<_> = reopened.list_uploads(&key).try_collect().await.unwrap();
    assert!(remaining.is_empty());
    assert!(reopened.head(&key).await.unwrap().is_none());
}

#[tokio::test]
async fn parts_of_any_sizes_and_order_become_one_object() {
    let (_dir, ufs) = temp_store();
    for lengths in [
        vec![4, 4, 4, 2],
        vec![3, 5, 1],
        vec![1, 9],
        vec![0, 3, 0, 2],
    ] {
        let key = UfsKey::new(&format!("{lengths:?}"));
        let begin = UfsUploadOptions::new(WriteId::new(1), DEADLINE);
        let upload = ufs.begin_upload(&key, begin).await.unwrap();
        for (index, length) in lengths.iter().enumerate().rev() {
            let bytes = Bytes::from(vec![b'a' + index as u8; *length]);
            upload
                .put_part(index as u32 + 1, bytes.into(), DEADLINE)
                .await
                .unwrap();
        }
        let options = CompleteOptions::new(WriteMode::CreateOnly, DEADLINE);
        upload.complete(options).await.unwrap();
        let whole = lengths.iter().enumerate();
        let whole: Vec<u8> = whole.flat_map(|(i, n)| vec![b'a' + i as u8; *n]).collect();
        let read = ufs
            .read_bytes(&key, UfsReadOptions::default())
            .await
            .unwrap();
        assert_eq!(read, whole, "{lengths:?}");
    }
}

#[tokio::test]
async fn completing_an_upload_can_be_retried_after_a_failed_precondition() {
    let (dir, ufs) = temp_store();
    let key = UfsKey::new("k");
    let begin = UfsUploadOptions::new(WriteId::new(1), DEADLINE);
    let upload = ufs.begin_upload(&key, begin).await.unwrap();
    // Send the short last part first, which forces the parts to be reassembled on completion.
    for (number, bytes) in [(3, "c"), (2, "bbbb"), (1, "aaaa")] {
        upload
            .put_part(number, bytes.into(), DEADLINE)
            .await
            .unwrap();
    }
    std::fs::write(dir.path().join("k"), "in the way").unwrap();
    let complete = || upload.complete(CompleteOptions::new(WriteMode::CreateOnly, DEADLINE));
    let error = complete().await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::AlreadyExists);
    std::fs::remove_file(dir.path().join("k")).unwrap();
    complete().await.unwrap();
    let read = std::fs::read_to_string(dir.path().join("k")).unwrap();
    assert_eq!(read, "aaaabbbbc");
}

#[tokio::test]
async fn nothing_becomes_visible_after_the_deadline() {
    let (_dir, ufs) = temp_store();
    let late = UfsWriteOptions::new(WriteMode::CreateOnly, WriteId::new(1), Duration::ZERO);
    let error = ufs
        .write(&UfsKey::new("k"), "x".into(), late)
        .await
        .unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Timeout);
    assert!(
        !error.in_doubt(),
        "a write abandoned before its commit must not be in doubt"
    );
    assert!(ufs.head(&UfsKey::new("k")).await.unwrap().is_none());
}

#[tokio::test]
async fn non_utf8_names_are_reported_as_skipped() {
    use std::os::unix::ffi::OsStrExt;
    let (dir, ufs) = temp_store();
    let name = std::ffi::OsStr::from_bytes(b"bad\xff");
    std::fs::write(dir.path().join(name), "x").unwrap();
    let page = ufs.list_level(&UfsKey::default()).await.unwrap();
    assert!(page.entries.is_empty());
    assert_eq!(page.skipped[0].reason, "the name is not UTF-8");
}

#[tokio::test]
async fn opening_a_missing_root_directory_fails() {
    let missing = LocalUfs::open(PathBuf::from("/nowhere/at/all"), Arc::new(SystemClock));
    let error = missing.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::NotFound);
    assert!(
        error.to_string().contains("the directory /nowhere/at/all"),
        "{error}"
    );
}

#[tokio::test]
async fn paginated_recursive_listing_is_complete_and_sorted() {
    let (_dir, ufs) = temp_store();
    for number in 0..30 {
        put(&ufs, &format!("d{}/s{}/f{number}", number % 3, number % 2)).await;
    }
    let mut keys: Vec<UfsKey> = Vec::new();
    let mut after = None;
    loop {
        let options = UfsListOptions {
            limit: Some(7),
            start_after: after.clone(),
            ..UfsListOptions::default()
        };
        let pages: Vec<_> = ufs.list(options).try_collect().await.unwrap();
        let page = pages.last().unwrap();
        keys.extend(page.entries.iter().map(|entry| entry.key.clone()));
        after.clone_from(&page.next);
        if after.is_none() {
            break;
        }
    }
    let whole: Vec<_> = ufs
        .list_entries(UfsListOptions::default())
        .try_collect()
        .await
        .unwrap();
    let whole: Vec<_> = whole.into_iter().map(|entry| entry.key).collect();
    assert_eq!(keys, whole);
    assert!(whole.is_sorted());
    assert_eq!(
        whole.len(),
        30 + 3 + 6,
        "expected 30 files, 3 directories and 6 subdirectories"
    );
}

/// Checks that a listing succeeds even if one of its directories is unreadable. Root can read any
/// directory, so when run as root this test reruns itself as an unprivileged user.
#[tokio::test]
async fn an_unreadable_directory_does_not_break_the_listing() {
    if rustix::process::geteuid().is_root() {
        return rerun_unprivileged("an_unreadable_directory_does_not_break_the_listing");
    }
    let (dir, ufs) = temp_store();
    for key in ["a/f", "a/locked/f", "lost+found/f", "z/f"] {
        put(&ufs, key).await;
    }
    let mode = |name: &str, mode: u32| {
        let mode = std::fs::Permissions::from_mode(mode);
        std::fs::set_permissions(dir.path().join(name), mode).unwrap();
    };
    let locked = ["a/locked", "lost+found"];
    locked.iter().for_each(|name| mode(name, 0));
    let whole: Vec<_> = ufs
        .list(UfsListOptions::all(""))
        .try_collect()
        .await
        .unwrap();
    let keys = whole[0].entries.iter().map(|entry| entry.key.as_str());
    assert_eq!(keys.collect::<Vec<_>>(), ["a/", "a/f", "z/", "z/f"]);
    let skipped = whole[0].skipped.iter().map(|skipped| skipped.name.as_str());
    let mut skipped: Vec<_> = skipped.collect();
    skipped.sort_unstable();
    assert_eq!(skipped, locked);
    let level = ufs.list_level(&UfsKey::default()).await.unwrap();
    assert_eq!(level.common_prefixes, ["a/", "z/"].map(UfsKey::new));
    // Listing the unreadable directory itself returns the permission error.
    let listing = ufs.list_level(&UfsKey::new("lost+found/")).await;
    assert_eq!(listing.unwrap_err().kind(), ErrorKind::PermissionDenied);
    locked.iter().for_each(|name| mode(name, 0o700));
}

#[tokio::test]
async fn a_read_only_file_can_be_renamed() {
    if rustix::process::geteuid().is_root() {
        return rerun_unprivileged("a_read_only_file_can_be_renamed");
    }
    let (dir, ufs) = temp_store();
    std::fs::write(dir.path().join("a"), "for reading").unwrap();
    let readonly = std::fs::Permissions::from_mode(0o444);
    std::fs::set_permissions(dir.path().join("a"), readonly).unwrap();
    let from = UfsKey::new("a");
    let to = UfsKey::new("d/b");
    let source = ufs.head(&from).await.unwrap().unwrap();
    let options = UfsRenameOptions {
        source_version: source.version,
        mode: WriteMode::CreateOnly,
        write_id: WriteId::new(3),
        deadline: DEADLINE,
    };
    let moved = ufs.rename(&from, &to, options).await.unwrap();
    let target_entry = ufs.head(&to).await.unwrap().unwrap();
    assert_eq!(
        (target_entry.version, target_entry.size),
        (moved.version, 11)
    );
    assert!(ufs.head(&from).await.unwrap().is_none());
}

#[tokio::test]
async fn a_rename_that_is_not_permitted_keeps_the_version_of_its_source() {
    if rustix::process::geteuid().is_root() {
        return rerun_unprivileged(
            "a_rename_that_is_not_permitted_keeps_the_version_of_its_source",
        );
    }
    let (dir, ufs) = temp_store();
    let from = UfsKey::new("from/f");
    let to = UfsKey::new("to/f");
    put(&ufs, "to/other").await;
    put(&ufs, "from/f").await;
    let before = ufs.head(&from).await.unwrap().unwrap();
    for locked in ["from", "to"] {
        let set_mode = |mode| {
            let mode = std::fs::Permissions::from_mode(mode);
            std::fs::set_permissions(dir.path().join(locked), mode).unwrap();
        };
        set_mode(0o555);
        let options = UfsRenameOptions {
            source_version: before.version.clone(),
            mode: WriteMode::CreateOnly,
            write_id: WriteId::new(3),
            deadline: DEADLINE,
        };
        let error = ufs.rename(&from, &to, options).await.unwrap_err();
        set_mode(0o755);
        assert_eq!(error.kind(), ErrorKind::PermissionDenied, "{error}");
        let after = ufs.head(&from).await.unwrap().unwrap();
        assert_eq!(
            (&after.version, after.write_id),
            (&before.version, before.write_id)
        );
    }
}

fn rerun_unprivileged(test: &str) {
    const UNPRIVILEGED_ID: u32 = 65534;
    // Copy the test binary to a directory where any user can read, write and execute.
    let dir = tempfile::tempdir().unwrap();
    let world_writable = std::fs::Permissions::from_mode(0o777);
    std::fs::set_permissions(dir.path(), world_writable).unwrap();
    let test_binary = dir.path().join("tests");
    // Another process writes the copy. A child that a concurrent test forks would inherit this
    // process's descriptor, and the kernel does not execute a file that is open for writing.
    let copied = std::process::Command::new("install")
        .args([std::env::current_exe().unwrap(), test_binary.clone()])
        .status();
    assert!(copied.unwrap().success());
    let (_, module) = module_path!().split_once("::").unwrap();
    let run = std::process::Command::new(&test_binary)
        .args(["--exact", &format!("{module}::{test}")])
        .env("TMPDIR", dir.path())
        .current_dir(dir.path())
        .uid(UNPRIVILEGED_ID)
        .gid(UNPRIVILEGED_ID)
        .output()
        .expect("cannot run the test binary as an unprivileged user");
    let stdout = String::from_utf8_lossy(&run.stdout);
    assert!(stdout.contains("1 passed"), "{stdout}");
}
