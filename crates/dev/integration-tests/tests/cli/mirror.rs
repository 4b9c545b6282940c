//! Tree commands must not lose or expose data.

use std::fs::{self, File, Permissions};
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _, symlink};
use std::os::unix::net::UnixListener;
use std::time::{Duration, UNIX_EPOCH};

use arustio_testkit::s3::{FaultAction, FaultRule, S3Operation};
use arustio_testkit::test_cluster::{BUCKET, eventually};

use super::env::TestEnv;

#[tokio::test]
async fn mirror_does_not_follow_links_in_the_target() {
    let env = TestEnv::mounted().await;
    env.s3.backdoor().put(BUCKET, "v2/model", "model");
    env.file("outside/thesis", b"mine");
    env.line("fs mirror /data local:@/to").await.ok();
    symlink("../outside", env.path("to/home")).unwrap();
    symlink("v2", env.path("to/latest")).unwrap();
    env.line("fs mirror --delete --exclude *.tmp /data local:@/to")
        .await
        .ok();
    assert_eq!(fs::read_dir(env.path("to")).unwrap().count(), 1);
    assert!(env.path("to/v2/model").exists());

    env.s3.backdoor().put(BUCKET, "logs/today", "log");
    symlink("../outside", env.path("to/logs")).unwrap();
    for filter in ["", " --include today"] {
        let line = format!("fs mirror --delete{filter} /data local:@/to");
        let output = env.line(&line).await;
        assert!(
            output.code != 0 && output.stderr.contains("symbolic link"),
            "{output:?}"
        );
    }
    assert_eq!(fs::read_dir(env.path("outside")).unwrap().count(), 1);
    assert!(env.path("outside/thesis").exists());
}

#[tokio::test]
async fn mirror_does_not_enter_a_mount_in_the_target() {
    let env = TestEnv::mounted().await;
    env.file("src/f", b"x");
    env.file("disk/kept", b"x");
    env.put("/data/d/extra", b"x").await;
    env.line("fs mount /data/d/disk file://@/disk").await.ok();
    for filter in [" --exclude *.tmp", ""] {
        let line = format!("fs mirror --delete{filter} local:@/src /data");
        env.line(&line).await.ok();
        assert!(env.path("disk/kept").exists());
        assert_eq!(env.objects(), ["f"]);
    }
    env.file("src/d/disk/new", b"x");
    env.line("fs mirror --delete local:@/src /data")
        .await
        .partially_fails(&["another mount"]);
    assert!(!env.path("disk/new").exists());
}

#[tokio::test]
async fn a_dry_run_does_not_list_directories_that_are_kept() {
    let env = TestEnv::mounted().await;
    env.file("src/f", b"x");
    env.file("disk/kept", b"x");
    for key in ["a/b/extra", "c/d/kept.tmp", "c/e/extra"] {
        env.s3.backdoor().put(BUCKET, key, "x");
    }
    env.line("fs mount /data/a/b/disk file://@/disk").await.ok();
    for dry_run in [" --dry-run", ""] {
        let line = format!("fs mirror -v --delete --exclude *.tmp{dry_run} local:@/src /data");
        let output = env.line(&line).await;
        let printed = format!("{}{}", output.stdout, output.stderr);
        output.ok();
        let removals = printed
            .lines()
            .filter_map(|line| line.split_once("remove "));
        let mut removed: Vec<_> = removals.map(|(_, path)| path).collect();
        removed.sort_unstable();
        let expected = ["/data/a/b/extra", "/data/c/e", "/data/c/e/extra"];
        assert_eq!(removed, expected, "{line}: {printed}");
    }
}

#[tokio::test]
async fn a_source_mount_without_files_counts_as_empty() {
    let env = TestEnv::start().await;
    for (store, path) in [("top", "/all"), ("disk", "/all/d"), ("inner", "/all/d/n")] {
        env.file(&format!("{store}/sub/f"), b"x");
        let mount = format!("fs mount {path} file://@/{store}");
        env.line(&mount).await.ok();
    }
    let mirror = "fs mirror --delete /all local:@/copy";
    env.file("full/f", b"x");
    env.line("fs mount /all/full file://@/full").await.ok();
    for (store, copy) in [("disk", "d/"), ("top", ""), ("inner", "d/n/")] {
        env.line(mirror).await.ok();
        // An empty subdirectory and the files of the other mounts remain.
        fs::remove_file(env.path(&format!("{store}/sub/f"))).unwrap();
        env.line(mirror).await.partially_fails(&["--force"]);
        let copy = env.path(&format!("copy/{copy}sub/f"));
        assert!(copy.exists(), "{store}");
        env.line(&format!("{mirror} --force")).await.ok();
        assert!(!copy.exists(), "{store}");
    }
}

#[tokio::test]
async fn a_missing_store_is_not_an_empty_directory() {
    let env = TestEnv::start().await;
    env.s3.backdoor().put(BUCKET, "k", "x");
    env.mount("/all/bucket", "s3://test-bucket").await.ok();
    for name in ["disk", "home"] {
        env.file(&format!("{name}/f"), b"x");
        env.line(&format!("fs mount /all/{name} file://@/{name}"))
            .await
            .ok();
    }
    env.line("fs set-conf /all sync.interval=0").await.ok();
    env.line("fs mirror /all local:@/copy").await.ok();
    let mirror = "fs mirror --delete /all local:@/copy";
    let all_fail = async || {
        for line in [
            mirror,
            "fs ls -R /all",
            "fs find /all",
            "fs copy-to-local -r -f /all @/other",
        ] {
            let output = env.line(line).await;
            assert!(
                output.code != 0 && output.stderr.contains("[Unavailable]"),
                "{line}: {output:?}"
            );
        }
    };
    fs::rename(env.path("disk"), env.path("away")).unwrap();
    all_fail().await;
    // An unmounted disk leaves an empty directory.
    fs::create_dir(env.path("disk")).unwrap();
    env.line(mirror).await.partially_fails(&["--force"]);
    env.s3.backdoor().delete(BUCKET, "k");
    assert!(env.s3.backdoor().delete_bucket(BUCKET));
    all_fail().await;
    env.line("fs sync -r /all/bucket")
        .await
        .fails("Unavailable", 7, &[BUCKET]);
    assert!(env.path("copy/disk/f").exists() && env.path("copy/bucket/k").exists());
}

#[tokio::test]
async fn mirror_detects_changes_that_keep_the_size() {
    let env = TestEnv::mounted().await;
    for (name, seconds) in [("current", 2000), ("older", 1000), ("sibling", 1000)] {
        let file = File::open(env.file("f", &name.as_bytes()[..5])).unwrap();
        file.set_modified(UNIX_EPOCH + Duration::from_secs(seconds))
            .unwrap();
        env.line(&format!("fs copy-from-local @/f /data/m/{name}"))
            .await
            .ok();
    }
    let mirror = async || {
        env.line("fs mirror --delete /data/m local:@/copy")
            .await
            .ok();
        fs::read_to_string(env.path("copy/current")).unwrap()
    };
    assert_eq!(mirror().await, "curre");
    // First an older mtime, then the same one.
    for name in ["older", "sibling"] {
        env.line(&format!("fs mv -f --wait /data/m/{name} /data/m/current"))
            .await
            .ok();
        assert_eq!(mirror().await, name[..5]);
    }
    env.file("copy/current", b"edits");
    env.file("copy/new", b"n");
    env.s3.backdoor().put(BUCKET, "m/new", "n");
    assert_eq!(mirror().await, "sibli");
    assert!(env.path("copy/new").exists());

    env.s3.backdoor().put(BUCKET, "m/current", "edits");
    env.line("fs mirror local:@/copy /data/m").await.ok();
    assert_eq!(env.object("m/current"), "sibli");
}

#[tokio::test]
async fn directory_modes_are_copied_and_temporary_files_are_private() {
    let env = TestEnv::mounted().await;
    let chmod = |name: &str, mode| {
        fs::set_permissions(env.path(name), Permissions::from_mode(mode)).unwrap()
    };
    let mode = |name: &str| fs::metadata(env.path(name)).unwrap().mode() & 0o777;
    env.file("src/private/f", b"secret");
    fs::create_dir(env.path("src/readonly")).unwrap();
    fs::create_dir(env.path("src/shared")).unwrap();
    let allowed_by_umask = mode("src/shared");
    let modes = [
        ("", 0o750),
        ("private", 0o700),
        ("readonly", 0o555),
        ("shared", 0o1777),
    ];
    for (name, bits) in modes {
        chmod(&format!("src/{name}"), bits);
    }
    env.line("fs copy-from-local -r @/src /data/a").await.ok();
    env.line("fs mirror /data/a /data/b").await.ok();
    env.line("fs copy-to-local -r /data/b @/copy").await.ok();
    env.line("fs mirror --include f /data/b local:@/part")
        .await
        .ok();
    assert_eq!(mode("part/private"), 0o700);
    for (name, bits) in modes {
        let expected = (bits | 0o700) & 0o755 & allowed_by_umask;
        assert_eq!(mode(&format!("copy/{name}")), expected, "{name}");
    }

    env.s3
        .faults()
        .add(FaultRule::new(FaultAction::Hang).on(S3Operation::GetObject));
    let target = format!("local:{}", env.path("stuck").display());
    let _mirror = env.spawn(&["fs", "mirror", "--no-cache", "/data/b", &target]);
    let temporary = eventually(async || {
        let mut entries = fs::read_dir(env.path("stuck/private")).map_err(|_| "no directory")?;
        entries.next().ok_or("no temporary file")
    });
    let temporary = temporary.await.unwrap().metadata().unwrap();
    assert_eq!(
        (temporary.mode() & 0o777, mode("stuck/private")),
        (0o600, 0o700)
    );
}

#[tokio::test]
async fn du_skips_a_directory_that_is_deleted_after_it_was_listed() {
    let env = TestEnv::mounted().await;
    for key in ["d/gone/f", "d/kept/f"] {
        env.s3.backdoor().put(BUCKET, key, "x");
    }
    for depth in [1, 2] {
        env.s3.backdoor().put(BUCKET, "d/gone/f", "x");
        env.line("fs sync /data/d").await.ok();
        // The listing of the parent is cached, but the directory's own entry is revalidated.
        env.line("fs set-conf /data/d/gone sync.interval=0")
            .await
            .ok();
        env.s3.backdoor().delete(BUCKET, "d/gone/f");
        let out = env
            .line(&format!("fs du --no-cached -d {depth} /data/d"))
            .await
            .ok();
        assert!(out.ends_with("1\t/data/d/kept\n1\t/data/d\n"), "{out}");
    }
}

#[tokio::test]
async fn du_prints_its_maximum_depth_on_a_small_stack() {
    let env = TestEnv::mounted().await;
    env.s3
        .backdoor()
        .put(BUCKET, &format!("{}f", "a/".repeat(255)), "x");
    env.line("fs sync -r /data").await.ok();
    // Any command of an unoptimized build needs about half of this stack.
    let mut command = env.program("sh");
    command.args([
        "-c",
        "ulimit -s 2048 && exec \"$0\" fs du --no-cached --stale-ok -d 255 /data",
    ]);
    command.arg(env!("CARGO_BIN_EXE_arustio-under-test"));
    assert_eq!(env.finish(command).await.ok().lines().count(), 256);
}

#[tokio::test]
async fn an_emptied_source_below_a_mount_root_counts_as_empty() {
    let env = TestEnv::start().await;
    env.file("outer/sub/own", b"x");
    env.file("inner/f", b"x");
    env.line("fs mount /s file://@/outer").await.ok();
    env.line("fs mount /s/sub/n file://@/inner").await.ok();
    let mirror = "fs mirror --delete /s/sub local:@/copy";
    env.line(mirror).await.ok();
    fs::remove_file(env.path("outer/sub/own")).unwrap();
    env.line(mirror).await.partially_fails(&["--force"]);
    assert!(env.path("copy/own").exists());
}

#[tokio::test]
async fn an_excluded_directory_is_neither_copied_nor_deleted() {
    let env = TestEnv::mounted().await;
    for name in [
        "src/a",
        "src/.git/new",
        "src/d/cache/f",
        "to/.git/HEAD",
        "to/cache/f",
        "to/extra",
    ] {
        env.file(name, b"x");
    }
    fs::create_dir(env.path("to/.git/refs")).unwrap();
    // This would be an error if the walk entered the directory.
    symlink("nowhere", env.path("src/.git/dangling")).unwrap();
    env.line("fs mirror local:@/to /data/to").await.ok();
    for target in ["local:@/to", "/data/to"] {
        let line =
            format!("fs mirror --delete --exclude .git --exclude /cache local:@/src {target}");
        let out = env.line(&line).await.ok();
        assert_eq!(out, "2 files (2 B) copied, 0 unchanged, 1 removed\n");
    }
    for kept in [".git/HEAD", ".git/refs", "cache/f", "d/cache/f"] {
        assert!(env.path(&format!("to/{kept}")).exists(), "{kept}");
        env.line(&format!("fs stat /data/to/{kept}")).await.ok();
    }
}

#[tokio::test]
async fn exclude_keeps_empty_directories_and_skips_entries_that_cannot_be_copied() {
    let env = TestEnv::mounted().await;
    for name in ["src/a", "src/logs/x.tmp", "to/was-file", "to/extra"] {
        env.file(name, b"x");
    }
    for dir in ["src/empty", "src/was-file", "src/d/skipped.tmp"] {
        fs::create_dir_all(env.path(dir)).unwrap();
    }
    env.line("fs mirror local:@/to /data/to").await.ok();
    symlink("nowhere", env.path("src/dangling.tmp")).unwrap();
    let not_utf8 = <std::ffi::OsStr as std::os::unix::ffi::OsStrExt>::from_bytes(b"caf\xe9.tmp");
    fs::write(env.path("src").join(not_utf8), "x").unwrap();
    let _sockets =
        ["src/s.tmp", "to/t.tmp"].map(|name| UnixListener::bind(env.path(name)).unwrap());
    for target in ["local:@/to", "/data/to"] {
        let line = format!("fs mirror --delete --exclude *.tmp local:@/src {target}");
        let out = env.line(&line).await.ok();
        assert_eq!(out, "1 file (1 B) copied, 0 unchanged, 2 removed\n");
    }
    for dir in ["empty", "was-file", "logs", "d"] {
        let entries = fs::read_dir(env.path(&format!("to/{dir}"))).unwrap();
        assert_eq!(entries.count(), 0, "{dir}");
        assert_eq!(env.line(&format!("fs ls /data/to/{dir}")).await.ok(), "");
    }
    assert!(env.path("to/t.tmp").exists());
}

#[tokio::test]
async fn mirror_rejects_a_followed_link_that_leads_into_the_target() {
    for leads_to in ["to", "to/d", "to/d/f"] {
        let env = TestEnv::start().await;
        for name in ["src/a", "to/d/f"] {
            env.file(name, b"x");
        }
        symlink(env.path(leads_to), env.path("src/link")).unwrap();
        let mirror = "fs mirror --delete local:@/src local:@/to";
        let output = env.line(mirror).await;
        assert!(
            output.code != 0 && output.stderr.contains("overlaps"),
            "{output:?}"
        );
        assert!(env.path("to/d/f").exists() && !env.path("to/link").exists());
        env.line(&format!("{mirror} --exclude link")).await.ok();
    }
}

#[tokio::test]
async fn delete_replaces_files_with_directories_and_the_reverse() {
    let env = TestEnv::mounted().await;
    for name in ["to/d/sub/x.log", "to/empty", "to/f", "src/d", "src/f/sub/x"] {
        env.file(name, b"x");
    }
    fs::create_dir(env.path("src/empty")).unwrap();
    env.line("fs mirror local:@/to /data/to").await.ok();
    for target in ["local:@/to", "/data/to"] {
        let mirror = async |flags: &str| {
            let line = format!("fs mirror{flags} local:@/src {target}");
            env.line(&line).await
        };
        for flags in ["", " --dry-run"] {
            let output = mirror(flags).await;
            assert_ne!(output.code, 0);
            assert_eq!(
                output.stderr.matches("replace it (--delete)").count(),
                3,
                "{output:?}"
            );
            let output = mirror(&format!("{flags} --delete --exclude *.log")).await;
            assert!(
                output.code != 0 && output.stderr.contains("d/sub/x.log is excluded"),
                "{output:?}"
            );
            assert!(output.stdout.contains("unchanged, 0 "), "{output:?}");
        }
        let predicted = mirror(" --delete --dry-run").await.ok();
        assert!(predicted.starts_with("2 files (2 B)"), "{predicted}");
        assert_eq!(
            mirror(" --delete").await.ok(),
            predicted.replace("would be ", "")
        );
        assert!(
            mirror(" --delete")
                .await
                .ok()
                .ends_with("2 unchanged, 0 removed\n")
        );
    }
    assert!(env.path("to/empty").is_dir());
    assert_eq!(env.line("fs ls /data/to/empty").await.ok(), "");
    assert_eq!(env.object("to/d"), "x");
    assert_eq!(env.object("to/f/sub/x"), "x");
}

#[tokio::test]
async fn mirror_rejects_an_empty_local_path() {
    let env = TestEnv::mounted().await;
    env.put("/data/f", b"x").await;
    let mut command = env.command();
    command.args(["fs", "mirror", "/data", "local:"]);
    command.current_dir(env.temp_dir.path());
    env.finish(command).await.fails("NotFound", 3, &["empty"]);
    assert!(!env.path("f").exists());
}

#[tokio::test]
async fn a_mirror_that_deletes_rejects_a_link_to_a_directory() {
    let env = TestEnv::mounted().await;
    for name in ["disk/backup", "src/f", "to/old"] {
        env.file(name, b"x");
    }
    symlink("../disk", env.path("src/a")).unwrap();
    env.line("fs mirror local:@/src local:@/to").await.ok();
    fs::remove_file(env.path("disk/backup")).unwrap();
    let line = "fs mirror --delete local:@/src local:@/to";
    for line in [line, &format!("{line} --force")] {
        let output = env.line(line).await;
        assert!(
            output.code != 0 && output.stderr.contains("symbolic link to a directory"),
            "{output:?}"
        );
        assert!(env.path("to/a/backup").exists() && env.path("to/old").exists());
    }
    env.line(&format!("{line} --exclude a")).await.ok();
    assert!(env.path("to/a/backup").exists() && !env.path("to/old").exists());
}

#[tokio::test]
async fn an_empty_mount_whose_copy_has_only_excluded_files_does_not_prevent_deletion() {
    let env = TestEnv::mounted().await;
    env.put("/data/f", b"x").await;
    fs::create_dir(env.path("disk")).unwrap();
    env.line("fs mount /data/disk file://@/disk").await.ok();
    env.file("to/disk/sub/x.log", b"x");
    env.file("to/old", b"x");
    env.line("fs mirror --delete --exclude *.log /data local:@/to")
        .await
        .ok();
    assert!(env.path("to/disk/sub/x.log").exists() && !env.path("to/old").exists());
}

#[tokio::test]
async fn include_deletes_only_the_directories_that_it_empties_or_replaces() {
    let env = TestEnv::mounted().await;
    for name in ["src/was_dir.txt", "to/gone/sub/a.txt", "to/mixed/a.txt"] {
        env.file(name, b"x");
    }
    for name in [
        "to/spool/incoming",
        "to/mixed/empty",
        "to/was_dir.txt/empty",
    ] {
        fs::create_dir_all(env.path(name)).unwrap();
    }
    env.line("fs mirror --delete --include *.txt local:@/src local:@/to")
        .await
        .ok();
    assert!(env.path("to/spool/incoming").exists() && env.path("to/mixed/empty").exists());
    assert!(!env.path("to/gone").exists() && !env.path("to/mixed/a.txt").exists());
    assert!(env.path("to/was_dir.txt").is_file());
}
