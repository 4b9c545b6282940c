//! The directory store against the suite, and what only it can get wrong.

use std::os::unix::fs::{PermissionsExt as _, symlink};
use std::os::unix::process::CommandExt as _;
use std::time::Duration;

use arustio_types::{Classify, ErrorKind, ManualClock, SystemClock, Timestamp, WriteId};
use futures::TryStreamExt;

use super::*;
use crate::testing::UfsExt;
use crate::testing::conformance::{self, StoreUnderTest};
use crate::ufs::WriteMode;
use crate::upload::CompleteOptions;

const DEADLINE: Duration = Duration::from_secs(60);

fn folder() -> (tempfile::TempDir, LocalUfs) {
    let folder = tempfile::tempdir().unwrap();
    let ufs = LocalUfs::open(folder.path().to_owned(), Arc::new(SystemClock)).unwrap();
    (folder, ufs)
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
    let (folder, ufs) = folder();
    let path = folder.path().join("script");
    put(&ufs, "script").await;
    std::fs::set_permissions(&path, std::fs::Permissions::from_mode(0o700)).unwrap();
    put(&ufs, "script").await;
    assert_eq!(path.metadata().unwrap().permissions().mode() & 0o777, 0o700);
}

#[tokio::test]
async fn t5_a_listing_at_the_maximum_depth_holds_few_descriptors() {
    // The deepest key has 4,095 bytes.
    const DEPTH: usize = 2_047;
    let (folder, ufs) = folder();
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
        paths.filter(|path| path.starts_with(folder.path())).count()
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
    assert!(rm.arg("-r").arg(folder.path()).status().unwrap().success());
}

#[tokio::test]
async fn a_directory_conforms() {
    let (_folder, ufs) = folder();
    conformance::all(&StoreUnderTest::new(Arc::new(ufs.clone()), "")).await;
    let left: Vec<_> = ufs
        .list_uploads(&UfsKey::default())
        .try_collect()
        .await
        .unwrap();
    assert!(left.is_empty(), "{left:?}");
}

#[tokio::test]
async fn a_directory_without_attributes_conforms() {
    let (_folder, ufs) = folder();
    let ufs = ufs.without_attributes();
    assert!(!ufs.capabilities().write_id);
    conformance::all(&StoreUnderTest::new(Arc::new(ufs), "")).await;
}

#[tokio::test]
async fn a_file_of_somebody_else_is_an_object_and_links_are_not() {
    let (folder, ufs) = folder();
    std::fs::create_dir_all(folder.path().join("a/b")).unwrap();
    std::fs::write(folder.path().join("a/b/c.txt"), "theirs").unwrap();
    std::fs::write(folder.path().join("a.txt"), "theirs").unwrap();
    symlink("/etc", folder.path().join("out")).unwrap();
    symlink("a.txt", folder.path().join("in")).unwrap();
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
    assert_eq!(keys, ["a.txt", "a/", "a/b/", "a/b/c.txt"]);
    let mut skipped: Vec<_> = pages[0].skipped.iter().map(|s| s.name.as_str()).collect();
    skipped.sort_unstable();
    assert_eq!(skipped, ["in", "out"]);
    for key in ["out/passwd", "in", "../x", "a//b", ".arustio-tmp/lock"] {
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
async fn u8_a_fresh_identity_is_young() {
    let (folder, ufs) = folder();
    put(&ufs, "k").await;
    let key = UfsKey::new("k");
    assert!(ufs.head(&key).await.unwrap().unwrap().young);
    let later = ManualClock::new(Timestamp::from_millis(i64::MAX / 2));
    let ufs = LocalUfs::open(folder.path().to_owned(), Arc::new(later)).unwrap();
    assert!(!ufs.head(&key).await.unwrap().unwrap().young);
}

#[tokio::test]
async fn r1_a_file_that_is_changed_in_place_while_it_is_read_is_stale() {
    let (folder, ufs) = folder();
    let path = folder.path().join("k");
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
async fn w3_what_a_dead_writer_left_is_found_by_its_key_and_removed() {
    let (folder, ufs) = folder();
    let begin = UploadOptions::new(WriteId::new(0xdead), DEADLINE);
    let upload = ufs.begin_upload(&UfsKey::new("d/k"), begin).await.unwrap();
    upload.put_part(1, "half".into(), DEADLINE).await.unwrap();
    std::mem::forget(upload);
    let again = LocalUfs::open(folder.path().to_owned(), Arc::new(SystemClock)).unwrap();
    let key = UfsKey::new("d/k");
    let found: Vec<_> = again.list_uploads(&key).try_collect().await.unwrap();
    assert_eq!(found.len(), 1);
    assert_eq!(found[0].write_id, Some(WriteId::new(0xdead)));
    let options = AbortOptions { deadline: DEADLINE };
    again
        .abort_upload(&key, &found[0].id, options)
        .await
        .unwrap();
    let left: Vec<_> = again.list_uploads(&key).try_collect().await.unwrap();
    assert!(left.is_empty());
    assert!(again.head(&key).await.unwrap().is_none());
}

#[tokio::test]
async fn parts_of_any_sizes_and_order_become_one_object() {
    let (_folder, ufs) = folder();
    for lengths in [
        vec![4, 4, 4, 2],
        vec![3, 5, 1],
        vec![1, 9],
        vec![0, 3, 0, 2],
    ] {
        let key = UfsKey::new(&format!("{lengths:?}"));
        let begin = UploadOptions::new(WriteId::new(1), DEADLINE);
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
async fn an_upload_that_could_not_be_completed_at_once_can_be_completed_again() {
    let (folder, ufs) = folder();
    let key = UfsKey::new("k");
    let begin = UploadOptions::new(WriteId::new(1), DEADLINE);
    let upload = ufs.begin_upload(&key, begin).await.unwrap();
    // The last one comes first, so that all have to be put together.
    for (number, bytes) in [(3, "c"), (2, "bbbb"), (1, "aaaa")] {
        upload
            .put_part(number, bytes.into(), DEADLINE)
            .await
            .unwrap();
    }
    std::fs::write(folder.path().join("k"), "in the way").unwrap();
    let complete = || upload.complete(CompleteOptions::new(WriteMode::CreateOnly, DEADLINE));
    let taken = complete().await.unwrap_err();
    assert_eq!(taken.kind(), ErrorKind::AlreadyExists);
    std::fs::remove_file(folder.path().join("k")).unwrap();
    complete().await.unwrap();
    let read = std::fs::read_to_string(folder.path().join("k")).unwrap();
    assert_eq!(read, "aaaabbbbc");
}

#[tokio::test]
async fn p5_nothing_becomes_visible_after_the_deadline() {
    let (_folder, ufs) = folder();
    let late = UfsWriteOptions::new(WriteMode::CreateOnly, WriteId::new(1), Duration::ZERO);
    let error = ufs
        .write(&UfsKey::new("k"), "x".into(), late)
        .await
        .unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Timeout);
    assert!(!error.unanswered(), "it was given up, not lost");
    assert!(ufs.head(&UfsKey::new("k")).await.unwrap().is_none());
}

#[tokio::test]
async fn u3_names_that_are_not_utf8_are_told() {
    use std::os::unix::ffi::OsStrExt;
    let (folder, ufs) = folder();
    let name = std::ffi::OsStr::from_bytes(b"bad\xff");
    std::fs::write(folder.path().join(name), "x").unwrap();
    let page = ufs.list_level(&UfsKey::default()).await.unwrap();
    assert!(page.entries.is_empty());
    assert_eq!(page.skipped[0].reason, "the name is not UTF-8");
}

#[tokio::test]
async fn a_missing_directory_is_said_at_once() {
    let missing = LocalUfs::open(PathBuf::from("/nowhere/at/all"), Arc::new(SystemClock));
    let error = missing.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::NotFound);
    assert!(
        error.to_string().contains("the directory /nowhere/at/all"),
        "{error}"
    );
}

#[tokio::test]
async fn a_long_recursive_listing_comes_in_pages_and_in_order() {
    let (_folder, ufs) = folder();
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
        "files, directories, directories in them"
    );
}

/// Runs itself once more where this is root, who may read everything: as nobody.
#[tokio::test]
async fn u3_a_directory_that_may_not_be_read_breaks_none_of_its_neighbours() {
    if rustix::process::geteuid().is_root() {
        return as_nobody("u3_a_directory_that_may_not_be_read_breaks_none_of_its_neighbours");
    }
    let (folder, ufs) = folder();
    for key in ["a/f", "a/locked/f", "lost+found/f", "z/f"] {
        put(&ufs, key).await;
    }
    let mode = |name: &str, mode: u32| {
        let mode = std::fs::Permissions::from_mode(mode);
        std::fs::set_permissions(folder.path().join(name), mode).unwrap();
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
    // Who asks for that very directory is told why it is not listed.
    let asked = ufs.list_level(&UfsKey::new("lost+found/")).await;
    assert_eq!(asked.unwrap_err().kind(), ErrorKind::PermissionDenied);
    locked.iter().for_each(|name| mode(name, 0o700));
}

#[tokio::test]
async fn u4_a_file_that_may_not_be_written_is_moved_all_the_same() {
    if rustix::process::geteuid().is_root() {
        return as_nobody("u4_a_file_that_may_not_be_written_is_moved_all_the_same");
    }
    let (folder, ufs) = folder();
    std::fs::write(folder.path().join("a"), "for reading").unwrap();
    let readonly = std::fs::Permissions::from_mode(0o444);
    std::fs::set_permissions(folder.path().join("a"), readonly).unwrap();
    let (from, to) = (UfsKey::new("a"), UfsKey::new("d/b"));
    let source = ufs.head(&from).await.unwrap().unwrap();
    let options = UfsRenameOptions {
        source_version: source.version,
        mode: WriteMode::CreateOnly,
        write_id: WriteId::new(3),
        deadline: DEADLINE,
    };
    let moved = ufs.rename(&from, &to, options).await.unwrap();
    let there = ufs.head(&to).await.unwrap().unwrap();
    assert_eq!((there.version, there.size), (moved.version, 11));
    assert!(ufs.head(&from).await.unwrap().is_none());
}

fn as_nobody(test: &str) {
    const NOBODY: u32 = 65534;
    // Where anybody may read, write and run something.
    let folder = tempfile::tempdir().unwrap();
    let open = std::fs::Permissions::from_mode(0o777);
    std::fs::set_permissions(folder.path(), open).unwrap();
    let program = folder.path().join("tests");
    std::fs::copy(std::env::current_exe().unwrap(), &program).unwrap();
    let (_, module) = module_path!().split_once("::").unwrap();
    let run = std::process::Command::new(&program)
        .args(["--exact", &format!("{module}::{test}")])
        .env("TMPDIR", folder.path())
        .current_dir(folder.path())
        .uid(NOBODY)
        .gid(NOBODY)
        .output();
    match run {
        Ok(run) => {
            let said = String::from_utf8_lossy(&run.stdout);
            assert!(said.contains("1 passed"), "{said}");
        }
        Err(error) => eprintln!("{test}: skipped, nobody cannot run a program here: {error}"),
    }
}
