//! Tests of copying, moving and removing multiple files and whole trees. They check each command's
//! output and the resulting files.
//!
//! The cases come from bugs that users have reported in Arustio and in other systems.

use std::os::unix::fs::{FileTypeExt as _, MetadataExt as _, PermissionsExt as _, symlink};
use std::path::Path;
use std::process::Stdio;

use arustio_testkit::s3::{FaultAction, FaultRule, ObjectAttributes, S3Operation};
use arustio_testkit::size::test_size;
use arustio_testkit::test_cluster::{BUCKET, eventually};
use tokio::io::AsyncWriteExt as _;

use super::env::{CommandOutput, TestEnv};

/// Exit code of a command that succeeded for only some of its files.
const PARTIAL_FAILURE_EXIT_CODE: i32 = 11;

impl TestEnv {
    pub(crate) fn objects(&self) -> Vec<String> {
        self.s3.backdoor().list(BUCKET, "")
    }

    pub(crate) fn object(&self, key: &str) -> String {
        let bytes = self.s3.backdoor().get(BUCKET, key);
        String::from_utf8(bytes.unwrap_or_default().to_vec()).unwrap()
    }

    /// Runs the CLI with the arguments in `line`, which are separated by single spaces. `@` expands
    /// to the test's temporary directory.
    pub(crate) async fn line(&self, line: &str) -> CommandOutput {
        let dir = self.temp_dir.path().to_str().unwrap();
        let args: Vec<String> = line.split(' ').map(|text| text.replace('@', dir)).collect();
        let args: Vec<&str> = args.iter().map(String::as_str).collect();
        self.run(&args).await
    }
}

impl CommandOutput {
    /// Asserts that the command failed partially, with one error line for each string in `failed`,
    /// and that each string appears in an error line.
    #[track_caller]
    pub(crate) fn partially_fails(&self, failed: &[&str]) {
        assert_eq!(self.code, PARTIAL_FAILURE_EXIT_CODE, "{self:?}");
        let errors = self
            .stderr
            .lines()
            .filter(|line| line.starts_with("error["));
        let errors: Vec<&str> = errors.collect();
        assert_eq!(errors.len(), failed.len(), "{self:?}");
        for text in failed {
            assert!(
                errors.iter().any(|line| line.contains(text)),
                "{text}: {self:?}"
            );
        }
    }
}

#[tokio::test]
async fn target_is_treated_as_a_file_or_a_directory_like_in_cp() {
    let env = TestEnv::mounted().await;
    for name in ["monday.csv", "tuesday.csv", "d/in"] {
        env.file(name, name.as_bytes());
    }
    env.line("fs copy-from-local -f @/monday.csv /data/reports/")
        .await
        .ok();
    env.line("fs copy-from-local -f @/tuesday.csv /data/reports/")
        .await
        .ok();
    assert_eq!(env.objects(), ["reports/monday.csv", "reports/tuesday.csv"]);
    // A trailing slash does not turn an existing file into a directory.
    env.line("fs copy-from-local -f @/monday.csv /data/reports/monday.csv/")
        .await
        .fails("NotADirectory", 9, &["monday.csv"]);
    env.line("fs copy-from-local @/monday.csv @/tuesday.csv /data/none")
        .await
        .fails("NotADirectory", 9, &["/data/none", "slash"]);
    // If the target does not exist, it becomes the copy of the tree. If it is an existing
    // directory, the tree is copied into it.
    env.line("fs copy-from-local -r @/d /data/new").await.ok();
    env.line("fs copy-from-local -r @/d /data/new").await.ok();
    env.line("fs mv --wait /data/new/in /data/reports/monday.csv /data/moved/")
        .await
        .ok();
    let expected = [
        "moved/in",
        "moved/monday.csv",
        "new/d/in",
        "reports/tuesday.csv",
    ];
    let files: Vec<String> = env
        .objects()
        .into_iter()
        .filter(|key| !key.ends_with('/'))
        .collect();
    assert_eq!(files, expected);
    env.line("fs mv --wait /data/new/d /data/moved/in /data/both/")
        .await
        .ok();
    assert_eq!(env.object("both/d/in"), "d/in");
    env.line("fs copy-to-local /data/both/d/in @/made/")
        .await
        .ok();
    assert_eq!(std::fs::read(env.path("made/in")).unwrap(), b"d/in");
}

#[tokio::test]
async fn copy_rejects_colliding_targets_and_copying_a_tree_into_itself() {
    let env = TestEnv::mounted().await;
    env.file("a/x", b"first");
    env.file("b/x", b"second");
    let output = env
        .line("fs copy-from-local -f @/a/x @/b/x /data/to/")
        .await;
    output.partially_fails(&["b/x"]);
    assert_eq!(env.object("to/x"), "first");
    env.line("fs cp -r /data/to /data/to/deep")
        .await
        .fails("InvalidArgument", 2, &["/data/to"]);
    env.line("fs mount /local file://@/a").await.ok();
    env.line("fs copy-from-local -r @/a /local/sub")
        .await
        .fails("InvalidArgument", 2, &["/local/sub"]);
    env.line("fs copy-to-local -f /local/x @/a/x")
        .await
        .fails("InvalidArgument", 2, &["a/x"]);
    assert_eq!(std::fs::read(env.path("a/x")).unwrap(), b"first");
}

#[tokio::test]
async fn tree_copy_continues_after_bad_entries_and_reports_them() {
    let env = TestEnv::mounted().await;
    for number in 0..30 {
        env.file(&format!("tree/{number:02}"), b"x");
    }
    symlink("nowhere", env.path("tree/dangling")).unwrap();
    symlink("loop", env.path("tree/loop")).unwrap();
    symlink(".", env.path("tree/itself")).unwrap();
    rustix::fs::mkfifoat(rustix::fs::CWD, env.path("tree/pipe"), 0o600.into()).unwrap();
    let output = env.line("fs copy-from-local -r @/tree /data/tree").await;
    output.partially_fails(&["dangling", "loop", "itself", "pipe"]);
    assert_eq!(env.objects().len(), 30, "{:?}", env.objects());
    // A bucket can contain keys that are not valid paths.
    for key in ["tree/a//b", "tree/../c"] {
        env.s3.backdoor().put(BUCKET, key, "x");
    }
    let output = env.line("fs copy-to-local -r /data/tree @/back").await;
    output.partially_fails(&["tree/a//b", "tree/../c"]);
    // The first of the two keys still implies a directory.
    assert_eq!(std::fs::read_dir(env.path("back")).unwrap().count(), 31);
    env.line("fs rm -r /data/tree")
        .await
        .partially_fails(&["a//b", "../c"]);
    assert_eq!(env.objects(), ["tree/../c", "tree/a//b"]);
}

#[tokio::test]
async fn small_file_in_a_new_tree_costs_one_store_request() {
    let env = TestEnv::mounted().await;
    let files = test_size(42, 300);
    for number in 0..files {
        env.file(
            &format!("tree/{}/{}/{number}", number % 7, number % 3),
            b"x",
        );
    }
    env.s3.stats().reset();
    env.line("fs copy-from-local -r @/tree /data/tree")
        .await
        .ok();
    let stats = env.s3.stats().snapshot();
    assert_eq!(stats.requests(S3Operation::PutObject), files);
    // The extra requests are one sync of the tree's path, and one to find keys that are not valid
    // paths.
    assert!(stats.total().requests < files + 10, "{stats:?}");
}

#[tokio::test]
async fn rm_removes_existing_paths_even_if_others_are_missing() {
    let env = TestEnv::mounted().await;
    for path in ["/data/a", "/data/b", "/data/c"] {
        env.put(path, b"x").await;
    }
    env.line("fs rm /data/a /data/none /data/b")
        .await
        .partially_fails(&["/data/none"]);
    assert_eq!(env.objects(), ["c"]);
    env.line("fs rm /data/none")
        .await
        .fails("NotFound", 3, &["/data/none"]);
    env.line("fs rm -f /data/none /data/c").await.ok();
    assert!(env.objects().is_empty());
}

#[tokio::test]
async fn object_created_since_the_last_sync_is_replaced_only_with_force() {
    let env = TestEnv::mounted().await;
    env.put("/data/d/a", b"ours").await;
    env.line("fs ls /data/d").await.ok();
    for key in ["d/b", "d/c"] {
        env.s3.backdoor().put(BUCKET, key, "theirs");
    }
    for name in ["b", "c"] {
        env.file(name, b"ours");
    }
    env.line("fs copy-from-local @/b /data/d/b")
        .await
        .fails("AlreadyExists", 4, &["/data/d/b"]);
    assert_eq!(env.object("d/b"), "theirs");
    assert_eq!(env.line("fs cat /data/d/b").await.ok(), "theirs");
    env.line("fs copy-from-local -f @/b @/c /data/d/")
        .await
        .ok();
    assert_eq!([env.object("d/b"), env.object("d/c")], ["ours", "ours"]);
}

#[tokio::test]
async fn copy_fails_if_the_source_changes_during_the_upload() {
    let env = TestEnv::mounted().await;
    let local = env.file("growing", &vec![1; 40 << 20]);
    // The copy reads only its first part until the upload has started.
    let slow = FaultRule::new(FaultAction::SlowDown).on(S3Operation::CreateMultipartUpload);
    let rule = env.s3.faults().add(slow);
    let child = env.spawn(&["fs", "copy-from-local", &local, "/data/f"]);
    eventually(async || match env.s3.faults().hits(rule) {
        0 => Err("the upload has not started".to_owned()),
        _ => Ok(()),
    })
    .await;
    let mut file = std::fs::File::options().append(true).open(&local).unwrap();
    std::io::Write::write_all(&mut file, b"more").unwrap();
    env.s3.faults().remove(rule);
    let output = child.wait_with_output().await.unwrap();
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert_eq!(output.status.code(), Some(6), "{stderr}");
    assert!(
        stderr.contains("growing") && stderr.contains("was modified"),
        "{stderr}"
    );
    assert!(env.objects().is_empty());
}

#[tokio::test]
async fn copy_supports_pipes_and_does_not_replace_device_files() {
    let env = TestEnv::mounted().await;
    for source in ["-", "/dev/stdin"] {
        let mut command = env.command();
        command.args(["fs", "copy-from-local", "-f", source, "/data/dump"]);
        command
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped());
        let mut child = command.spawn().unwrap();
        let mut input = child.stdin.take().unwrap();
        input.write_all(source.as_bytes()).await.unwrap();
        drop(input);
        let output = child.wait_with_output().await.unwrap();
        assert!(output.status.success(), "{output:?}");
        assert_eq!(env.object("dump"), source);
    }
    assert_eq!(
        env.line("fs copy-to-local /data/dump -").await.ok(),
        "/dev/stdin"
    );
    let null = Path::new("/dev/null");
    env.line("fs copy-to-local -f /data/dump /dev/null")
        .await
        .ok();
    assert!(
        std::fs::metadata(null)
            .unwrap()
            .file_type()
            .is_char_device()
    );
}

#[tokio::test]
async fn copy_preserves_mode_and_mtime_and_a_replaced_file_keeps_its_mode() {
    let env = TestEnv::mounted().await;
    let local = env.file("script", b"#!/bin/sh\n");
    let chmod = |path: &str, mode| {
        std::fs::set_permissions(path, std::fs::Permissions::from_mode(mode)).unwrap();
    };
    chmod(&local, 0o750);
    let long_ago = std::time::UNIX_EPOCH + std::time::Duration::from_secs(1_000_000_000);
    std::fs::File::open(&local)
        .unwrap()
        .set_modified(long_ago)
        .unwrap();
    env.line("fs copy-from-local @/script /data/script")
        .await
        .ok();
    let listed = env.line("fs ls -l /data").await.ok();
    assert!(
        listed.starts_with("-rwxr-x---") && listed.contains("2001-09-0"),
        "{listed}"
    );
    env.line("fs copy-to-local /data/script @/back").await.ok();
    let back = std::fs::metadata(env.path("back")).unwrap();
    assert_eq!((back.mode() & 0o777, back.mtime()), (0o750, 1_000_000_000));
    // In both directions, a replaced file keeps its previous mode.
    chmod(&local, 0o644);
    env.line("fs copy-from-local -f @/script /data/script")
        .await
        .ok();
    assert!(
        env.line("fs ls -l /data")
            .await
            .ok()
            .starts_with("-rwxr-x---")
    );
    chmod(env.path("back").to_str().unwrap(), 0o600);
    env.line("fs copy-to-local -f /data/script @/back")
        .await
        .ok();
    assert_eq!(
        std::fs::metadata(env.path("back")).unwrap().mode() & 0o777,
        0o600
    );
}

#[tokio::test]
async fn mirror_copies_changes_and_deletes_only_files_known_to_be_missing() {
    let env = TestEnv::mounted().await;
    for name in ["same", "changes", "d/one", "d/two", "keep.log"] {
        env.file(&format!("src/{name}"), name.as_bytes());
    }
    std::fs::create_dir(env.path("src/empty")).unwrap();
    let mirror = "fs mirror local:@/src /data/copy";
    assert!(env.line(mirror).await.ok().starts_with("5 files"));
    assert!(
        env.line(mirror)
            .await
            .ok()
            .contains("5 unchanged, 0 removed")
    );

    env.file("src/changes", b"is longer now");
    std::fs::remove_dir_all(env.path("src/d")).unwrap();
    let dry_run = env.line(&format!("{mirror} --delete --dry-run")).await;
    assert!(
        dry_run.stderr.contains("copy /data/copy/changes"),
        "{dry_run:?}"
    );
    assert!(
        dry_run.stderr.contains("remove /data/copy/d\n"),
        "{dry_run:?}"
    );
    assert_eq!(env.object("copy/d/one"), "d/one");
    // An exclude pattern applies to both the source and the target.
    std::fs::remove_file(env.path("src/keep.log")).unwrap();
    env.line(&format!("{mirror} --delete --exclude *.log"))
        .await
        .ok();
    let files: Vec<String> = env
        .objects()
        .into_iter()
        .filter(|key| !key.ends_with('/'))
        .collect();
    assert_eq!(files, ["copy/changes", "copy/keep.log", "copy/same"]);
    assert_eq!(env.object("copy/changes"), "is longer now");

    // An unreadable part of the source may contain the files that appear to be deleted.
    symlink("nowhere", env.path("src/dangling")).unwrap();
    let output = env.line(&format!("{mirror} --delete")).await;
    output.partially_fails(&["dangling", "1 extra entry was not deleted"]);
    assert!(output.stderr.ends_with("\n1 of 3 failed\n"), "{output:?}");
    let output = env.line(&format!("{mirror} --delete --json")).await;
    for field in ["\"failed\":1,", "\"not_removed\":1,"] {
        assert!(output.stdout.contains(field), "{output:?}");
    }
    assert_eq!(env.object("copy/keep.log"), "keep.log");
    // An unmounted disk looks like an empty directory.
    std::fs::remove_dir_all(env.path("src")).unwrap();
    env.line(&format!("{mirror} --delete"))
        .await
        .fails("NotFound", 3, &["src"]);
    std::fs::create_dir(env.path("src")).unwrap();
    env.line(&format!("{mirror} --delete"))
        .await
        .fails("NotEmpty", 9, &["--force"]);
    env.line(&format!("{mirror} --delete --force")).await.ok();
    assert_eq!(env.line("fs ls /data/copy").await.ok(), "");
}

#[tokio::test]
async fn local_path_without_its_prefix_gets_a_hint() {
    let env = TestEnv::mounted().await;
    env.put("/data/s/f", b"x").await;
    env.file("src/f", b"x");
    for (line, local, kind, code) in [
        ("fs mirror @/src /data/t", "src", "NotFound", 3),
        ("fs cp @/src/f /data/t", "src/f", "NotFound", 3),
        ("fs mirror /data/s @/out", "out", "Unsupported", 9),
        ("fs cp /data/s/f @/copy", "copy", "Unsupported", 9),
    ] {
        let hint = format!("write local:{}", env.path(local).display());
        env.line(line).await.fails(kind, code, &[&hint]);
    }
    for line in [
        "fs mirror /data/s /not-on-this-machine",
        "fs mirror /data/none-such @/out",
        "fs mirror local:@/none /data/t",
    ] {
        let output = env.line(line).await;
        assert_ne!(output.code, 0, "{output:?}");
        assert!(!output.stderr.contains("write local:"), "{output:?}");
    }
}

#[tokio::test]
async fn mirror_with_include_creates_only_directories_that_receive_a_file() {
    let env = TestEnv::mounted().await;
    for name in ["a/x.csv", "a/deep/y.csv", "b/z.log", "c/only/z.log"] {
        env.file(&format!("src/{name}"), b"x");
    }
    std::fs::create_dir(env.path("src/empty")).unwrap();
    for filter in ["--include *.csv", "--include *.csv --exclude *.log"] {
        for target in ["/data/copy", "local:@/copy"] {
            let line = format!("fs mirror {filter} local:@/src {target}");
            assert!(env.line(&line).await.ok().starts_with("2 files"), "{line}");
        }
        assert_eq!(env.objects(), ["copy/a/deep/y.csv", "copy/a/x.csv"]);
        assert_eq!(std::fs::read_dir(env.path("copy")).unwrap().count(), 1);
        env.line("fs rm -r /data/copy").await.ok();
        std::fs::remove_dir_all(env.path("copy")).unwrap();
    }
}

#[tokio::test]
async fn mv_does_not_move_into_a_directory_that_the_store_no_longer_has() {
    use arustio_testkit::test_cluster::BUCKET;

    let env = TestEnv::mounted().await;
    let store = env.s3.backdoor();
    store.put(BUCKET, "current/old", "x");
    store.put(BUCKET, "next/new", "y");
    env.line("fs sync -r /data").await.ok();
    store.delete(BUCKET, "current/old");
    env.line("fs mv --wait /data/next /data/current").await.ok();
    assert_eq!(store.get(BUCKET, "current/new").unwrap(), "y");
}

#[tokio::test]
async fn mv_fails_if_it_cannot_check_whether_its_target_is_still_a_directory() {
    use arustio_fake_s3::{FaultAction, FaultRule, S3Operation};
    use arustio_testkit::test_cluster::BUCKET;

    let env = TestEnv::mounted().await;
    let store = env.s3.backdoor();
    store.put(BUCKET, "current/old", "x");
    store.put(BUCKET, "next/new", "y");
    env.line("fs sync -r /data").await.ok();
    store.delete(BUCKET, "current/old");
    let deny = FaultRule::new(FaultAction::Deny).on(S3Operation::ListObjectsV2);
    env.s3.faults().add(deny.times(1));
    env.line("fs mv --wait /data/next /data/current").await;
    assert_eq!(store.get(BUCKET, "next/new").unwrap(), "y");
}

#[tokio::test]
async fn cp_lists_each_directory_once_in_a_store_that_is_listed_by_directory() {
    use arustio_fake_s3::S3Operation;
    use arustio_testkit::test_cluster::BUCKET;

    let env = TestEnv::mounted().await;
    // An empty bucket cannot confirm its order without the probe.
    env.line("fs update-mount /data -o probe=false").await.ok();
    for dir in 0..20 {
        env.s3.backdoor().put(BUCKET, &format!("tree/{dir}/f"), "x");
    }
    env.s3.stats().reset();
    let target = tempfile::tempdir().unwrap();
    let command = format!("fs cp -r /data/tree local:{}", target.path().display());
    env.line(&command).await.ok();
    assert!(target.path().join("tree/19/f").is_file());
    let listings = env
        .s3
        .stats()
        .snapshot()
        .requests(S3Operation::ListObjectsV2);
    assert!((21..30).contains(&listings), "{listings}");
}

#[tokio::test]
async fn mv_returns_when_the_objects_have_moved_and_fails_if_the_store_rejects_that() {
    let env = TestEnv::mounted().await;
    let bucket = env.s3.backdoor();
    bucket.put(BUCKET, "out/part", "rows");
    assert_eq!(env.line("fs mv /data/out /data/prev").await.code, 0);
    assert_eq!(bucket.list(BUCKET, ""), ["prev/part"]);

    let deny = FaultRule::new(FaultAction::Deny).on(S3Operation::CopyObject);
    env.s3.faults().add(deny);
    let rejected = env.line("fs mv /data/prev/part /data/prev/other").await;
    assert!(rejected.stderr.contains("was restored"), "{rejected:?}");
    assert_ne!(rejected.code, 0);
    env.line("fs set-conf /data write.type=ASYNC_THROUGH")
        .await
        .ok();
    let rejected = env
        .line("fs mv --wait /data/prev/part /data/prev/other")
        .await;
    assert_ne!(rejected.code, 0, "{rejected:?}");
    assert_eq!(env.line("ls /data/prev").await.ok(), "part\n");
}

#[tokio::test]
async fn mv_prints_one_notice_that_objects_move_in_the_background() {
    let env = TestEnv::mounted().await;
    env.line("fs set-conf /data write.type=ASYNC_THROUGH")
        .await
        .ok();
    for name in ["a", "b", "c", "d"] {
        env.put(&format!("/data/{name}"), b"x").await;
    }
    let output = env.line("fs mv /data/a /data/b /data/c /data/to/").await;
    assert_eq!(
        output.stderr.matches("being moved in the store").count(),
        1,
        "{output:?}"
    );
    // A slow machine also prints that it is waiting for the new directory's marker.
    let notices = output
        .stderr
        .lines()
        .filter(|line| !line.starts_with("waiting for"));
    assert_eq!(notices.count(), 1, "{output:?}");
    output.ok();
    let quiet = env.line("-q fs mv /data/d /data/to/").await;
    assert_eq!(quiet.stderr, "");
    assert_eq!(env.line("ls /data/to").await.ok(), "a\nb\nc\nd\n");
}

#[tokio::test]
async fn mirror_to_local_disk_compares_contents_with_the_checksum_flag() {
    let env = TestEnv::mounted().await;
    env.s3.backdoor().put(BUCKET, "src/a", "one");
    env.s3.backdoor().put(BUCKET, "src/d/b", "two");
    let mirror = "fs mirror /data/src local:@/copy";
    env.line(mirror).await.ok();
    assert!(env.line(mirror).await.ok().contains("2 unchanged"));
    // Change the content, but keep the size and mtime.
    let copy = env.path("copy/a");
    let time = std::fs::metadata(&copy).unwrap().modified().unwrap();
    std::fs::write(&copy, "eno").unwrap();
    std::fs::File::open(&copy)
        .unwrap()
        .set_modified(time)
        .unwrap();
    assert!(env.line(mirror).await.ok().contains("2 unchanged"));
    assert!(
        env.line(&format!("{mirror} --checksum"))
            .await
            .ok()
            .contains("1 unchanged")
    );
    assert_eq!(std::fs::read(&copy).unwrap(), b"one");
    env.line("fs sync /data/src /data/copy")
        .await
        .fails("InvalidArgument", 2, &["mirror"]);
}

#[tokio::test]
async fn globs_expand_to_matching_paths_unless_the_literal_path_exists() {
    let env = TestEnv::mounted().await;
    for key in ["a/1.md", "a/2.txt", "b/1.md", "b/c/3.md", "*"] {
        env.s3.backdoor().put(BUCKET, key, key);
    }
    for (line, expected) in [
        ("fs cat /data/*/1.md", "a/1.mdb/1.md"),
        ("fs cat /data/**/?.md", "a/1.mdb/1.mdb/c/3.md"),
        ("fs cat /data/*", "*"),
        (r"fs cat /data/\*", "*"),
        ("ls /data/a/*.txt", "/data/a/2.txt\n"),
    ] {
        assert_eq!(env.line(line).await.ok(), expected, "{line}");
    }
    // A trailing slash matches only directories, as in a shell.
    env.line("fs rm -r /data/b/*/ /data/a/*/")
        .await
        .partially_fails(&["/data/a/*/"]);
    env.line("fs rm -r /data/a/1.md/")
        .await
        .fails("NotADirectory", 9, &["/data/a/1.md"]);
    assert_eq!(env.objects(), ["*", "a/1.md", "a/2.txt", "b/1.md"]);
    env.line("fs cat /data/*.none")
        .await
        .fails("NotFound", 3, &["/data/*.none"]);
    env.line("fs rm /data/b/*.md /data/a/1*").await.ok();
    assert_eq!(env.objects(), ["*", "a/2.txt"]);
}

#[tokio::test]
async fn syntax_from_other_tools_works_or_gets_a_suggestion() {
    let env = TestEnv::mounted().await;
    env.put("/data/f", b"one\ntwo\nthree\n").await;
    env.put("/data/d/g", b"x").await;
    for (line, expected) in [
        ("ls", "data/\n"),
        ("ls -a /data", "d/\nf\n"),
        ("fs head -n 2 /data/f", "one\ntwo\n"),
        ("fs tail -n 1 /data/f", "three\n"),
        ("fs tail -n 9 /data/f", "one\ntwo\nthree\n"),
        ("du --no-cached --max-depth=0 /data", "15\t/data\n"),
        ("find /data -name *g -type f", "/data/d/g\n"),
    ] {
        assert_eq!(env.line(line).await.ok(), expected, "{line}");
    }
    for (line, text) in [
        ("put a /data/a", "copy-from-local"),
        ("fs get /data/f .", "copy-to-local"),
        ("mount /x s3://b", "arustio fs mount"),
    ] {
        let output = env.line(line).await;
        assert!(
            output.code == 2 && output.stderr.contains(text),
            "{line}: {output:?}"
        );
    }
    let local = env.file("local.txt", b"x");
    let mut command = env.command();
    command.current_dir(Path::new(&local).parent().unwrap());
    command.args(["fs", "cp", "local.txt", "/data/new/"]);
    env.finish(command)
        .await
        .fails("InvalidPath", 2, &["copy-from-local"]);
}

#[tokio::test]
async fn symlinks_are_preserved_on_request_and_always_within_the_namespace() {
    let env = TestEnv::mounted().await;
    env.file("tree/d/a", b"bytes");
    let links = [("dangling", "nowhere"), ("itself", "."), ("d/l", "a")];
    for (name, target) in links {
        symlink(target, env.path("tree").join(name)).unwrap();
    }
    env.line("fs copy-from-local -r --links @/tree /data/tree")
        .await
        .ok();
    assert_eq!(env.object("tree/d/l"), "a");
    let shown = env.line("fs ls -l /data/tree").await.ok();
    let line = shown.lines().find(|line| line.contains("dangling"));
    let line = line.unwrap();
    assert!(line.starts_with("lrwxrwxrwx "), "{shown}");
    assert!(line.ends_with(" dangling -> nowhere"), "{shown}");
    let stat = env.line("--json fs stat /data/tree/d/l").await.ok();
    let stat: serde_json::Value = serde_json::from_str(&stat).unwrap();
    assert_eq!(
        (&stat["type"], &stat["target"]),
        (&"link".into(), &"a".into())
    );
    let found = env.line("fs find /data/tree -type l").await.ok();
    assert_eq!(found.lines().count(), links.len(), "{found}");

    env.line("fs cp -r /data/tree /data/copy").await.ok();
    // Without `--links` the copy would have to follow the links, which the namespace never does.
    let output = env.line("fs copy-to-local -r /data/copy @/half").await;
    output.partially_fails(&["copy/dangling", "copy/itself", "copy/d/l"]);
    env.line("fs copy-to-local -r --links /data/copy @/back")
        .await
        .ok();
    for (name, target) in links {
        let link = std::fs::read_link(env.path("back").join(name));
        assert_eq!(link.unwrap().to_str(), Some(target));
    }
    std::fs::remove_file(env.path("back/itself")).unwrap();
    symlink("d", env.path("back/itself")).unwrap();
    let output = env.line("fs mirror --links local:@/back /data/copy").await;
    assert!(output.ok().contains("1 file (1 B) copied, 3 unchanged"));
    assert_eq!(env.object("copy/itself"), "d");
}

#[tokio::test]
async fn copy_never_writes_through_a_symlink_created_by_an_earlier_copy() {
    let env = TestEnv::mounted().await;
    let theirs = env.file("outside/file", b"theirs");
    std::fs::create_dir(env.path("tree")).unwrap();
    symlink(env.path("outside"), env.path("tree/dir")).unwrap();
    symlink(&theirs, env.path("tree/file")).unwrap();
    env.line("fs copy-from-local -r --links @/tree /data/tree")
        .await
        .ok();
    std::fs::create_dir(env.path("back")).unwrap();
    let copy = "fs copy-to-local -r -f --links /data/tree @/back";
    env.line(copy).await.ok();
    // Replace the two links in the source with a directory and a file.
    env.line("fs rm /data/tree/dir").await.ok();
    for path in ["dir/file", "dir/new/file", "file"] {
        env.put(&format!("/data/tree/{path}"), b"ours").await;
    }
    env.line("fs mkdir /data/tree/dir/empty").await.ok();
    env.line(copy)
        .await
        .partially_fails(&["back/tree/dir", "back/tree/dir", "back/tree/dir"]);
    // The target of the tree's top directory can also be a link.
    symlink(env.path("outside"), env.path("back/other")).unwrap();
    env.put("/data/other/file", b"ours").await;
    env.line("fs copy-to-local -r -f --links /data/other @/back")
        .await
        .fails("NotADirectory", 9, &["back/other"]);
    assert_eq!(std::fs::read(&theirs).unwrap(), b"theirs");
    assert_eq!(std::fs::read_dir(env.path("outside")).unwrap().count(), 1);
    let file = env.path("back/tree/file");
    assert!(
        !file.is_symlink(),
        "the link should be replaced like a regular file"
    );
    assert_eq!(std::fs::read(file).unwrap(), b"ours");
}

#[tokio::test]
async fn removing_a_tree_reports_a_file_hidden_by_a_directory() {
    for line in ["fs rm -r /data/t/d", "fs mirror --delete local:@/t /data/t"] {
        let env = TestEnv::mounted().await;
        env.file("t/kept", b"x");
        for key in ["t/d/both", "t/d/both/inside"] {
            env.s3.backdoor().put(BUCKET, key, "x");
        }
        env.line(line).await.partially_fails(&["t/d/both"]);
        assert_eq!(env.s3.backdoor().list(BUCKET, "t/d"), ["t/d/both"]);
    }
}

#[tokio::test]
async fn copy_with_no_cache_bypasses_the_cache() {
    let env = TestEnv::mounted().await;
    env.file("t/f", b"bytes");
    for (line, expected_gets) in [
        ("fs copy-from-local --no-cache -r @/t /data/t", 0),
        ("fs mirror --no-cache /data/t local:@/a", 1),
        ("fs copy-to-local /data/t/f @/b", 1),
        ("fs copy-to-local --no-cache /data/t/f @/c", 1),
    ] {
        env.s3.stats().reset();
        env.line(line).await.ok();
        let stats = env.s3.stats().snapshot();
        assert_eq!(
            stats.requests(S3Operation::GetObject),
            expected_gets,
            "{line}"
        );
    }
}

#[tokio::test]
async fn cp_and_mirror_copy_in_the_store_and_keep_headers_and_tags() {
    let env = TestEnv::mounted().await;
    let bucket = env.s3.backdoor();
    let attributes = ObjectAttributes {
        content_encoding: Some("gzip".to_owned()),
        metadata: [("schema".to_owned(), "7".to_owned())].into(),
        tags: [("retain".to_owned(), "forever".to_owned())].into(),
        ..ObjectAttributes::default()
    };
    bucket.put_with_attributes(BUCKET, "source/f", "bytes", attributes.clone());
    env.s3.stats().reset();
    env.line("fs cp /data/source/f /data/copied").await.ok();
    env.line("fs mirror /data/source /data/mirrored").await.ok();
    for key in ["copied", "mirrored/f"] {
        let mut stored = bucket.attributes(BUCKET, key).unwrap();
        stored.metadata.remove("arustio-write-id");
        assert_eq!(stored, attributes);
        assert_eq!(env.object(key), "bytes");
    }
    assert_eq!(
        env.s3.stats().snapshot().requests(S3Operation::GetObject),
        0
    );
}

#[tokio::test]
async fn pending_shows_the_progress_of_a_rename() {
    let env = TestEnv::mounted().await;
    env.s3.backdoor().put_sparse(BUCKET, "a", 1 << 30, &[]);
    let busy = FaultRule::new(FaultAction::SlowDown).on(S3Operation::UploadPartCopy);
    env.s3.faults().add(busy.skip(4));
    let mut mover = env.spawn(&["fs", "mv", "--wait", "/data/a", "/data/b"]);
    eventually(async || {
        let json = env.line("--json fs pending").await.ok();
        let has_progress = json.contains(r#""copied_bytes":268435456"#)
            && json.contains(r#""total_bytes":1073741824"#);
        has_progress.then_some(()).ok_or(json)
    })
    .await;
    let text = env.line("fs pending").await.ok();
    assert!(text.contains("copied 256"), "{text}");
    env.s3.faults().clear();
    assert!(mover.wait().await.unwrap().success());
    assert_eq!(env.objects(), ["b"]);
}

#[tokio::test]
async fn a_download_revalidates_a_fully_cached_source() {
    let env = TestEnv::mounted().await;
    env.s3.backdoor().put(BUCKET, "t/f", "old");
    for (line, copy, newer) in [
        ("fs copy-to-local /data/t/f @/file", "file", "second"),
        ("fs copy-to-local -r /data/t @/tree", "tree/f", "third"),
    ] {
        env.line("fs load /data/t").await.ok();
        env.s3.backdoor().put(BUCKET, "t/f", newer);
        env.line(line).await.ok();
        assert_eq!(std::fs::read_to_string(env.path(copy)).unwrap(), newer);
    }
}
