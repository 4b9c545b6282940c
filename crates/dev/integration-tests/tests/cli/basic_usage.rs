//! Tests of the basic workflow (mount, write, read) and of the output of the subcommands.

use arustio_testkit::s3::{FaultAction, FaultRule, Profile, S3Operation};
use arustio_testkit::size::test_size;
use arustio_testkit::test_cluster::BUCKET;

use super::env::TestEnv;

fn pattern(length: usize) -> Vec<u8> {
    let period: Vec<u8> = (0..251_u32).map(|i| (i * 31 % 251) as u8).collect();
    let mut bytes = period.repeat(length.div_ceil(period.len()));
    bytes.truncate(length);
    bytes
}

#[tokio::test]
async fn the_three_commands_of_the_readme_work_as_written() {
    let env = TestEnv::start().await;
    env.mount("/data", "s3a://test-bucket").await.ok();
    let listed = env.run(&["fs", "list"]).await.ok();
    assert_eq!(listed, "s3://test-bucket on /data (rw)\n");

    let content = pattern(20 << 20);
    env.s3
        .backdoor()
        .put(BUCKET, "bigfile.bin", content.clone());
    let target = env.path("some/where/bigfile.bin");
    let command = [
        "fs",
        "copy-to-local",
        "/data/bigfile.bin",
        target.to_str().unwrap(),
    ];
    env.run(&command).await.ok();
    assert!(std::fs::read(&target).unwrap() == content);
}

#[tokio::test]
async fn mounting_warns_if_the_store_ignores_preconditions() {
    for (profile, warns) in [(Profile::Minio, false), (Profile::NoPreconditions, true)] {
        let env = TestEnv::with_profile(profile).await;
        let output = env.mount("/data", "s3://test-bucket").await;
        let has_warning = output.stderr.contains("not enforce conditional writes");
        assert_eq!((output.code, has_warning), (0, warns), "{output:?}");
    }
}

#[tokio::test]
async fn file_is_stored_under_its_own_path_in_aws_and_minio() {
    for profile in [Profile::Aws, Profile::Minio] {
        let env = TestEnv::with_profile(profile).await;
        env.mount("/data", "s3://test-bucket/below").await.ok();
        // The file has more than one part.
        let content = pattern(test_size(9, 20) << 20);
        let local = env.file("big", &content);
        env.run(&["fs", "copy-from-local", &local, "/data/d/big"])
            .await
            .ok();
        let stored = env.s3.backdoor().get(BUCKET, "below/d/big").unwrap();
        assert!(stored == content);
        env.run(&["fs", "mv", "--wait", "/data/d/big", "/data/moved"])
            .await
            .ok();
        let objects = env.s3.backdoor().list(BUCKET, "");
        assert!(objects.contains(&"below/moved".to_owned()), "{objects:?}");
        assert!(!objects.contains(&"below/d/big".to_owned()), "{objects:?}");
        env.run(&["fs", "rm", "-r", "/data/moved", "/data/d"])
            .await
            .ok();
        assert_eq!(env.s3.backdoor().list(BUCKET, ""), Vec::<String>::new());
    }
}

#[tokio::test]
async fn second_read_is_a_cache_hit_and_sends_no_get_to_the_store() {
    let env = TestEnv::mounted().await;
    let content = pattern(10 << 20);
    env.s3.backdoor().put(BUCKET, "f", content.clone());
    let cold = env.run(&["fs", "cat", "-v", "/data/f"]).await;
    assert!(
        cold.stderr.contains("10 MiB from store, 1 request"),
        "{}",
        cold.stderr
    );
    let before = env.s3.stats().snapshot().requests(S3Operation::GetObject);
    let warm = env.run(&["fs", "cat", "-v", "/data/f"]).await;
    assert!(
        warm.stderr
            .contains("10 MiB: 10 MiB from cache, 0 B from store, 0 requests"),
        "{}",
        warm.stderr
    );
    let after = env.s3.stats().snapshot().requests(S3Operation::GetObject);
    assert_eq!(before, after);
    let listed = env.run(&["fs", "ls", "-l", "/data"]).await.ok();
    assert!(listed.contains(" 100% f\n"), "{listed}");
    let freed = env.run(&["fs", "free", "/data/f"]).await.ok();
    assert_eq!(freed, "/data/f: freed 10 MiB from 1 file\n");
    let listed = env.run(&["--json", "fs", "ls", "/data"]).await.ok();
    assert!(listed.contains("\"cached_bytes\":0"), "{listed}");
}

#[tokio::test]
async fn tree_is_unchanged_after_upload_and_download() {
    let env = TestEnv::mounted().await;
    let mut expected = Vec::new();
    let files = test_size(12, 40);
    for i in 0..files {
        let name = format!("tree/d{}/größe {i}.txt", i % 4);
        env.file(&name, &pattern(i * 40 / files * 997));
        expected.push((name, pattern(i * 40 / files * 997)));
    }
    std::fs::create_dir(env.path("tree/empty")).unwrap();
    let local = env.path("tree");
    let command = [
        "fs",
        "copyFromLocal",
        "-r",
        local.to_str().unwrap(),
        "/data/tree",
    ];
    env.run(&command).await.ok();
    let listed = env.run(&["fs", "ls", "-R", "/data/tree"]).await.ok();
    assert_eq!(listed.lines().count(), files + 5, "{listed}");
    let back = env.path("back");
    std::fs::create_dir(&back).unwrap();
    let command = [
        "fs",
        "copyToLocal",
        "-r",
        "/data/tree",
        back.to_str().unwrap(),
    ];
    env.run(&command).await.ok();
    for (name, content) in expected {
        assert!(
            std::fs::read(back.join(&name)).unwrap() == content,
            "{name}"
        );
    }
    assert!(back.join("tree/empty").is_dir());
    let counted = env.run(&["--json", "fs", "count", "/data/tree"]).await.ok();
    assert!(counted.contains(&format!("\"files\":{files}")), "{counted}");
}

#[tokio::test]
async fn copies_inside_the_namespace_cross_mounts() {
    let env = TestEnv::mounted().await;
    let local = env.path("ufs");
    std::fs::create_dir(&local).unwrap();
    let uri = format!("file://{}", local.display());
    env.run(&["fs", "mount", "/local", &uri]).await.ok();
    env.put("/data/d/f", b"hello").await;
    env.run(&["fs", "cp", "-r", "/data/d", "/local/e"])
        .await
        .ok();
    assert_eq!(std::fs::read(local.join("e/f")).unwrap(), b"hello");
    env.run(&["fs", "mv", "/data/d/f", "/local/g"]).await.fails(
        "Unsupported",
        9,
        &["/data/d/f", "cp"],
    );
}

#[tokio::test]
async fn head_tail_checksum_stat_test_touch_and_du_print_the_expected_output() {
    let env = TestEnv::mounted().await;
    env.put("/data/f", b"0123456789").await;
    assert_eq!(
        env.run(&["fs", "head", "-c", "3", "/data/f"]).await.ok(),
        "012"
    );
    assert_eq!(
        env.run(&["fs", "tail", "-c", "3", "/data/f"]).await.ok(),
        "789"
    );
    let checksum = env.run(&["fs", "checksum", "/data/f"]).await.ok();
    let expected = "84d89877f0d4041efb6bf91a16f0248f2fd573e6af05c19f96bedb9f882f7882";
    assert!(checksum.starts_with(expected), "{checksum}");
    assert_eq!(env.run(&["fs", "test", "-f", "/data/f"]).await.code, 0);
    assert_eq!(env.run(&["fs", "test", "-d", "/data/f"]).await.code, 1);
    assert_eq!(env.run(&["fs", "test", "-e", "/data/none"]).await.code, 1);
    env.run(&["fs", "touch", "/data/new"]).await.ok();
    assert_eq!(env.run(&["fs", "cat", "/data/new"]).await.ok(), "");
    let usage = env.run(&["fs", "du", "-s", "/data"]).await.ok();
    assert_eq!(usage, "10\t10 (100%)\t/data\n");
    let stat = env.run(&["--json", "fs", "stat", "/data/f"]).await.ok();
    for field in [
        "\"path\":\"/data/f\"",
        "\"size\":10",
        "\"persisted\":\"PERSISTED\"",
    ] {
        assert!(stat.contains(field), "{stat}");
    }
    let long = env.run(&["fs", "ls", "-lh", "/data"]).await.ok();
    assert!(long.contains(" 10 B 20"), "{long}");
}

#[tokio::test]
async fn path_settings_are_inherited_and_changing_them_keeps_the_data() {
    let env = TestEnv::mounted().await;
    let content = pattern(3 << 20);
    let local = env.file("three", &content);
    env.run(&["fs", "copy-from-local", &local, "/data/d/f"])
        .await
        .ok();
    env.run(&[
        "fs",
        "setConf",
        "/data",
        "block.size=1MiB",
        "writetype=THROUGH",
    ])
    .await
    .ok();
    let conf = env.run(&["fs", "get-conf", "/data/d"]).await.ok();
    assert!(
        conf.contains("block.size=1MiB (inherited from /data)"),
        "{conf}"
    );
    assert!(conf.contains("sync.interval=1m (default)"), "{conf}");
    let back = env.path("back");
    env.run(&["fs", "copy-to-local", "/data/d/f", back.to_str().unwrap()])
        .await
        .ok();
    assert!(std::fs::read(&back).unwrap() == content);
    env.run(&["fs", "set-conf", "/data", "--unset", "block.size"])
        .await
        .ok();
    let direct_conf = env.run(&["fs", "get-conf", "/data"]).await.ok();
    assert!(
        direct_conf.contains("write.type=THROUGH (set here)"),
        "{direct_conf}"
    );
    let json = ["fs", "get-conf", "--json", "/data/d", "write.type"];
    let line = env.run(&json).await.ok();
    let value: serde_json::Value = serde_json::from_str(&line).unwrap();
    assert_eq!(value["origin"], "inherited");
    assert_eq!(value["from"], "/data");
    let size = env
        .run(&["fs", "get-conf", "/data", "block.size"])
        .await
        .ok();
    assert_eq!(size, "4MiB\n");
}

#[tokio::test]
async fn change_in_the_bucket_is_visible_immediately_after_a_sync() {
    let env = TestEnv::mounted().await;
    env.s3.backdoor().put(BUCKET, "d/f", "one");
    assert_eq!(env.run(&["fs", "cat", "/data/d/f"]).await.ok(), "one");
    env.s3.backdoor().put(BUCKET, "d/f", "two!");
    env.s3.backdoor().put(BUCKET, "d/g", "new");
    env.run(&["fs", "sync", "/data/d"]).await.ok();
    assert_eq!(env.run(&["fs", "cat", "/data/d/f"]).await.ok(), "two!");
    assert_eq!(env.run(&["fs", "ls", "/data/d"]).await.ok(), "f\ng\n");
    env.s3.backdoor().delete(BUCKET, "d/f");
    env.run(&["fs", "sync", "/data/d"]).await.ok();
    assert_eq!(env.run(&["fs", "ls", "/data/d"]).await.ok(), "g\n");
}

#[tokio::test]
async fn stale_ok_returns_cached_metadata_without_store_requests() {
    let env = TestEnv::mounted().await;
    env.put("/data/d/f", b"12345").await;
    env.run(&["fs", "ls", "-R", "/data"]).await.ok();
    env.s3.backdoor().put(BUCKET, "d/new", "67");
    env.s3.backdoor().put(BUCKET, "e/new", "89");
    let fail_all_rule = env.s3.faults().add(FaultRule::new(FaultAction::SlowDown));
    let run = async |subcommand, path| env.run(&["fs", subcommand, "--stale-ok", path]).await;
    assert_eq!(run("ls", "/data").await.ok(), "d/\n");
    assert_eq!(run("ls", "/data/d").await.ok(), "f\n");
    let status = run("stat", "/data/d/f").await.ok();
    assert!(status.contains("size: 5\n"), "{status}");
    let usage = run("du", "/data").await.ok();
    assert_eq!(usage, "5\t5 (100%)\t/data/d\n5\t5 (100%)\t/data\n");
    let counted = run("count", "/data").await.ok();
    assert!(counted.contains("1 files"), "{counted}");
    run("stat", "/data/d/new")
        .await
        .fails("NotFound", 3, &["/data/d/new"]);
    run("ls", "/data/e")
        .await
        .fails("NotFound", 3, &["/data/e"]);
    assert_eq!(env.s3.faults().hits(fail_all_rule), 0);
    env.s3.faults().clear();
    env.run(&["fs", "sync", "-r", "/data"]).await.ok();
    assert_eq!(run("ls", "/data/d").await.ok(), "f\nnew\n");
    assert_eq!(run("ls", "/data/e").await.ok(), "new\n");
}

#[tokio::test]
async fn invalid_keys_are_reported_and_do_not_affect_other_files() {
    let env = TestEnv::mounted().await;
    for key in ["good", "a//b", "x/../y", "./z", "both", "both/inside"] {
        env.s3.backdoor().put(BUCKET, key, "x");
    }
    let long = "n".repeat(256);
    env.s3.backdoor().put(BUCKET, &long, "x");
    let listed = env.run(&["fs", "ls", "-R", "/data"]).await.ok();
    assert!(listed.lines().any(|l| l == "good"), "{listed}");
    assert!(listed.lines().any(|l| l == "both/"), "{listed}");
    assert!(listed.lines().any(|l| l == "both/inside"), "{listed}");
    let report = env.run(&["fs", "sync", "--report", "/data"]).await.ok();
    for key in ["a//b", "x/../y", "./z", "both", &long] {
        let reported = report.lines().any(|l| l.split('\t').next() == Some(key));
        assert!(reported, "{key} is missing from the report:\n{report}");
    }
    assert!(!report.contains("good"), "{report}");
}

#[tokio::test]
async fn secret_never_appears_in_output() {
    let env = TestEnv::start().await;
    let mounted = env.mount("/data", "s3://test-bucket").await;
    assert!(
        mounted.stderr.contains("visible in the process list"),
        "{mounted:?}"
    );
    for command in [
        &["fs", "list", "-v"][..],
        &["--json", "fs", "list", "-v"][..],
    ] {
        let shown = env.run(command).await;
        assert!(!shown.stdout.contains("minioadmin"), "{shown:?}");
        assert!(!shown.stderr.contains("minioadmin"), "{shown:?}");
    }
    let key = env.path("data/cluster.key");
    let mode =
        std::os::unix::fs::PermissionsExt::mode(&std::fs::metadata(key).unwrap().permissions());
    assert_eq!(mode & 0o777, 0o600);
}

#[tokio::test]
async fn mount_list_shows_capabilities_and_the_time_of_the_last_sync() {
    let env = TestEnv::mounted().await;
    let listed = env.run(&["fs", "list", "-v"]).await.ok();
    assert!(!listed.contains("last listed"), "{listed}");
    env.run(&["fs", "ls", "/data"]).await.ok();
    for command in [&["fs", "list", "-v"], &["fs", "mount", "-v"]] {
        let listed = env.run(command).await.ok();
        for expected_text in [
            "capabilities: ",
            "credential: set",
            "endpoint=",
            "last listed: ",
        ] {
            assert!(
                listed.contains(expected_text),
                "{expected_text} is missing: {listed}"
            );
        }
        assert!(listed.contains("s ago\n"), "{listed}");
    }
}

#[tokio::test]
async fn update_mount_keeps_options_that_are_not_specified() {
    let env = TestEnv::mounted().await;
    env.put("/data/f", b"content").await;
    env.run(&["fs", "update-mount", "--readonly", "/data"])
        .await
        .ok();
    assert_eq!(env.run(&["fs", "cat", "/data/f"]).await.ok(), "content");
    let listed = env.run(&["fs", "list"]).await.ok();
    assert_eq!(listed, "s3://test-bucket on /data (ro)\n");
    // Changing one option leaves the mount's other settings unchanged.
    let key = ["fs", "update-mount", "-o", "path_style=true", "/data"];
    let updated = env.run(&key).await.ok();
    assert!(updated.contains("(ro)"), "{updated}");
    let writable = ["fs", "update-mount", "--readonly=false", "/data"];
    let updated = env.run(&writable).await.ok();
    assert_eq!(updated, "updated s3://test-bucket on /data (rw)\n");
    env.put("/data/g", b"content").await;
    let wrong = "secret_access_key=env:NOT_THE_SECRET";
    let mut command = env.command();
    command.env("NOT_THE_SECRET", "something else");
    command.args(["fs", "update-mount", "-o", wrong, "/data"]);
    let output = command.output().await.unwrap();
    assert_eq!(output.status.code(), Some(5), "{output:?}");
    // The rejected update changed nothing.
    env.run(&["fs", "sync", "/data"]).await.ok();
}

#[tokio::test]
async fn mount_without_keys_uses_the_default_credential_chain() {
    let env = TestEnv::start().await;
    env.s3.backdoor().put(BUCKET, "f", "content");
    let endpoint = format!("endpoint={}", env.s3.endpoint());
    let run = async |arguments: &[&str]| {
        let mut command = env.command();
        command.env("AWS_ACCESS_KEY_ID", "minioadmin");
        command.env("AWS_SECRET_ACCESS_KEY", "minioadmin");
        command.args(arguments).output().await.unwrap()
    };
    let mounted = run(&["fs", "mount", "-o", &endpoint, "/data", "s3://test-bucket"]).await;
    assert!(mounted.status.success(), "{mounted:?}");
    let read = run(&["fs", "cat", "/data/f"]).await;
    assert_eq!(read.stdout, b"content", "{read:?}");
}
